//! `berth migrate status`, `list` and `members`.

use berth_client::{Client, v1};
use berth_json::format::{each, nonzero};
use berth_json::migration::{ListedMigration, Member, MigrationStatus, is_running, number};
use berth_json::names::{UNCONFIRMED, describe_straggler, words};
use clap::Args;

use super::{NameArgs, render, waiting};
use crate::failure::{EXIT_DONE, Failure};
use crate::listing::Listing;
use crate::options::ReadArgs;
use crate::screen::{Format, Screen};
use crate::table::{Column, cell};
use crate::{observations, parse};

const PAGE_SIZE: u32 = 100;
const MEMBERS_PAGE_SIZE: u32 = 5_000;

#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    migration: NameArgs,
    /// Show all settings, waves, history and reasons for waiting
    #[arg(long, short)]
    verbose: bool,
    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// Only migrations in this phase, such as moving or rolled-back
    #[arg(long, value_parser = parse::migration_phase)]
    phase: Option<v1::MigrationPhase>,
    /// Only migrations that have not ended
    #[arg(long)]
    open: bool,
    /// Maximum number of migrations to list; 0 lists all
    #[arg(long, default_value_t = 0)]
    limit: u64,
    #[command(flatten)]
    read: ReadArgs,
}

#[derive(Debug, Args)]
pub(super) struct MembersArgs {
    #[command(flatten)]
    migration: NameArgs,
    /// List members in this phase: staged, instructed, arrived (switched, not confirmed) or settled (repeatable;
    /// adds to --outcome)
    #[arg(long = "phase", value_parser = parse::member_phase)]
    phases: Vec<v1::MemberPhase>,
    /// List members that left with this outcome, such as straggler or changed-elsewhere (repeatable; adds to
    /// --phase)
    #[arg(long = "outcome", value_parser = parse::member_outcome)]
    outcomes: Vec<v1::MemberOutcome>,
    /// Maximum number of members to list; 0 lists all
    #[arg(long, default_value_t = 0)]
    limit: u64,
    #[command(flatten)]
    read: ReadArgs,
}

const COLUMNS: [Column<ListedMigration>; 11] = [
    Column::new("MIGRATION", |row| cell(&row.migration.name)),
    Column::new("NAME", |row| cell(&row.migration.display_name)),
    Column::new("PHASE", |row| {
        let blocked = if row.blocker.is_some() { " (blocked)" } else { "" };
        let waiting = if row.awaits_operator { " (waiting for an operator)" } else { "" };
        Some(format!("{}{blocked}{waiting}", row.migration.phase))
    }),
    Column::new("MODE", |row| Some(words(row.migration.spec.as_ref()?.mode))),
    Column::new("TO", |row| cell(&row.migration.spec.as_ref()?.target)),
    Column::new("MEMBERS", |row| cell(&row.migration.population)),
    Column::new("SWITCHED", |row| cell(&row.migration.progress.switched)),
    Column::new("CONFIRMED", |row| cell(&row.migration.progress.confirmed)),
    Column::new("SINCE", |row| cell(&row.since)),
    Column::new("REVISION", |row| cell(&row.migration.revision)),
    Column::optional("UNREACHABLE", |row| cell(&nonzero(row.migration.unreachable))),
];

const MEMBER_COLUMNS: [Column<Member>; 10] = [
    Column::new("DEVICE", |member| cell(&member.device_id)),
    Column::new("WAVE", |member| cell(&member.wave)),
    Column::new("FROM", |member| cell(&member.from)),
    Column::new("TO", |member| cell(&member.to)),
    Column::new("PHASE", |member| {
        let phase = member.phase?;
        if phase.number() == i32::from(v1::MemberPhase::Arrived) {
            cell(UNCONFIRMED)
        } else {
            Some(words(phase))
        }
    }),
    Column::new("OUTCOME", |member| member.outcome.map(words)),
    Column::new("REASON", |member| cell(&describe_straggler(member.reason?.number().try_into().ok()?))),
    Column::new("HUB", |member| cell(&member.hub)),
    Column::new("EPOCH", |member| cell(&member.epoch)),
    Column::new("BLOCKED BY", |member| cell(&member.hindrance)),
];

pub(super) async fn status(client: &Client, args: StatusArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let request = v1::GetMigrationRequest {
        name: args.migration.name,
        consistency: Some(args.read.consistency.clone()),
    };
    let mut response = client.migration(request).await?;
    let migration = response
        .migration
        .take()
        .ok_or_else(|| Failure::refused("invalid response: the migration is missing"))?;
    let mut waiting = waiting::reasons(client, &migration, args.read.consistency).await;
    waiting.iter_mut().for_each(|group| group.reason = screen.stderr().with_flags(&group.reason));
    let observed = observations::read(client, &migration.name).await;
    if screen.format == Format::Table {
        render::print_status(
            &migration,
            &waiting,
            &observed,
            response.awaited_quota.as_ref(),
            args.verbose,
            screen,
        )?;
        return Ok(EXIT_DONE);
    }
    screen.print_object(&MigrationStatus::new(&migration, waiting, &response, &observed))?;
    Ok(EXIT_DONE)
}

pub(super) async fn list(client: &Client, args: ListArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let limit = if args.limit == 0 { u64::MAX } else { args.limit };
    let mut request = v1::ListMigrationsRequest {
        phase: args.phase.unwrap_or_default().into(),
        open: args.open,
        consistency: Some(args.read.consistency),
        ..Default::default()
    };
    // The cluster stores at most 4,096 migrations, which bounds this list.
    let mut rows = Vec::new();
    let mut has_running = false;
    loop {
        let remaining = limit - rows.len() as u64;
        request.page_size = u32::try_from(remaining).unwrap_or(PAGE_SIZE).min(PAGE_SIZE);
        let page = client.migrations(request.clone()).await?;
        has_running |= page.migrations.iter().any(is_running);
        rows.extend(page.migrations.iter().map(ListedMigration::new));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || rows.len() as u64 >= limit {
            break;
        }
    }
    if has_running {
        let mut blockers = waiting::blockers(client, screen).await;
        for row in &mut rows {
            row.blocker = blockers.remove(number(&row.migration.name));
        }
    }
    screen.print_list(&COLUMNS, &rows)?;
    Ok(EXIT_DONE)
}

pub(super) async fn members(client: &Client, args: MembersArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let mut listing = Listing::new(&MEMBER_COLUMNS, args.limit, screen);
    let mut pages = client.members(v1::ListMembersRequest {
        parent: args.migration.name,
        page_size: listing.page_size(MEMBERS_PAGE_SIZE),
        phases: args.phases.into_iter().map(i32::from).collect(),
        outcomes: args.outcomes.into_iter().map(i32::from).collect(),
        consistency: Some(args.read.consistency),
        ..Default::default()
    });
    while !listing.is_full()
        && let Some(page) = pages.next().await?
    {
        listing.add_page(each(&page.members, Member::new))?;
    }
    listing.finish()?;
    Ok(EXIT_DONE)
}
