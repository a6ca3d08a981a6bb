//! `berth migrate status` and `list`.

use berth_client::{Client, v1};
use berth_json::format::nonzero;
use berth_json::migration::{ListedMigration, MigrationStatus, may_be_blocked};
use berth_json::names::words;
use berth_ops::read;
use clap::Args;

use super::{NameArgs, render, waiting};
use crate::failure::{EXIT_DONE, Failure};
use crate::options::ReadArgs;
use crate::screen::{Format, Screen};
use crate::table::{Column, cell};
use crate::{observations, parse};

const PAGE_SIZE: u32 = 100;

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

const COLUMNS: [Column<ListedMigration>; 11] = [
    Column::new("MIGRATION", |row| cell(&row.migration.name)),
    Column::new("NAME", |row| cell(&row.migration.display_name)),
    Column::new("PHASE", |row| {
        let blocked = if row.blocker.is_some() { " (blocked)" } else { "" };
        let waiting = if row.awaits_operator { " (waiting for an operator)" } else { "" };
        let stalled = if row.stalled { " (stalled)" } else { "" };
        Some(format!("{}{blocked}{stalled}{waiting}", row.migration.phase))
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
    let observed = observations::read(client, &migration.name).await;
    if screen.format == Format::Table {
        waiting.iter_mut().for_each(|group| group.reason = screen.stderr().with_flags(&group.reason));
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
    let mut migrations = Vec::new();
    loop {
        let remaining = limit - migrations.len() as u64;
        request.page_size = u32::try_from(remaining).unwrap_or(PAGE_SIZE).min(PAGE_SIZE);
        let page = client.migrations(request.clone()).await?;
        migrations.extend(page.migrations);
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() || migrations.len() as u64 >= limit {
            break;
        }
    }
    let mut observed = v1::GetObservationsResponse::default();
    if migrations.iter().any(may_be_blocked) {
        match read::verdicts(&client.with_deadline(observations::TIMEOUT)).await {
            Ok(verdicts) => observed = verdicts,
            Err(_) => screen.print_diagnostic(
                "warning: the migrations were not checked for blockers and stalls; see `berth migrate status N`",
            ),
        }
    }
    let rows = Vec::from_iter(migrations.iter().map(|migration| ListedMigration::new(migration, &observed)));
    screen.print_list(&COLUMNS, &rows)?;
    Ok(EXIT_DONE)
}
