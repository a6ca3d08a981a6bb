//! Looking at migrations: one, all of them, the members of one.

use berth_client::{Client, v1};
use clap::Args;
use serde_json::{Value, json};

use super::{NameArgs, tell, waiting};
use crate::failure::{EXIT_DONE, Failure};
use crate::listing::Listing;
use crate::options::ReadArgs;
use crate::parse;
use crate::present;
use crate::screen::{Column, Format, Screen};

/// Migrations a page of a list.
const PAGE_SIZE: u32 = 100;
/// Members a page of a list, where no limit asks for fewer.
const MEMBERS_PAGE_SIZE: u32 = 5_000;

#[derive(Debug, Args)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    migration: NameArgs,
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
    /// List members in this phase: staged, instructed, arrived or settled (repeatable; adds to --outcome)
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

const COLUMNS: [Column; 8] = [
    Column("MIGRATION", "/name"),
    Column("CALLED", "/display_name"),
    Column("PHASE", "/phase"),
    Column("MODE", "/spec/mode"),
    Column("TO", "/spec/target"),
    Column("MEMBERS", "/population"),
    Column("SINCE", "/since"),
    Column("REVISION", "/revision"),
];

const MEMBER_COLUMNS: [Column; 10] = [
    Column("DEVICE", "/device_id"),
    Column("WAVE", "/wave"),
    Column("FROM", "/from"),
    Column("TO", "/to"),
    Column("PHASE", "/phase"),
    Column("OUTCOME", "/outcome"),
    Column("REASON", "/reason"),
    Column("HUB", "/hub"),
    Column("EPOCH", "/epoch"),
    Column("HINDERED BY", "/hindrance"),
];

pub(super) async fn status(client: &Client, args: StatusArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let request = v1::GetMigrationRequest {
        name: args.migration.name,
        consistency: Some(args.read.consistency.clone()),
    };
    let answer = client.migration(request).await?;
    let migration = answer.migration.ok_or_else(|| Failure::refused("the answer tells of no migration"))?;
    let waiting = waiting::reasons(client, &migration, args.read.consistency).await;
    if screen.format == Format::Table {
        tell::draw(&migration, &waiting, screen)?;
        return Ok(EXIT_DONE);
    }
    let mut row = tell::migration(&migration);
    row["waiting"] = waiting.into();
    row["header"] = present::header(answer.header.as_ref());
    screen.one(&row)?;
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
    // At most 4,096 migrations are kept.
    let mut rows: Vec<Value> = Vec::new();
    loop {
        let left = limit - rows.len() as u64;
        request.page_size = u32::try_from(left).unwrap_or(PAGE_SIZE).min(PAGE_SIZE);
        let page = client.migrations(request.clone()).await?;
        rows.extend(page.migrations.iter().map(|told| {
            let mut row = tell::migration(told);
            let since = told.history.last().and_then(|change| change.time.as_ref());
            row["since"] = since.map(ToString::to_string).into();
            row
        }));
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || rows.len() as u64 >= limit {
            screen.list(&COLUMNS, &rows)?;
            return Ok(EXIT_DONE);
        }
    }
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
        listing.put(&page.members, member)?;
    }
    listing.end()?;
    Ok(EXIT_DONE)
}

fn member(told: &v1::MigrationMember) -> Value {
    json!({
        "device_id": told.device_id,
        "wave": told.wave,
        "from": told.from,
        "to": told.to,
        "phase": if told.phase == 0 { Value::Null } else { present::member_phase(told.phase).into() },
        "outcome": if told.outcome == 0 { Value::Null } else { present::member_outcome(told.outcome).into() },
        "reason": match told.straggler_reason {
            0 => Value::Null,
            reason => present::straggler_reason(reason).into(),
        },
        "hub": present::text(&told.hub),
        "epoch": if told.epoch == 0 { Value::Null } else { told.epoch.into() },
        "hindrance": present::text(&told.hindrance),
    })
}
