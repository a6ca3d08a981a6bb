//! `berth migrate create`: creates a migration. Listed devices are also staged and sealed.

use berth_client::{Client, v1};
use berth_json::migration::done;
use berth_ops::action::accepts_members;
use clap::Args;

use super::ids::IdList;
use super::spec::SpecArgs;
use super::stage::{OnError, Staging};
use super::{actions, warnings};
use crate::device::WriteArgs;
use crate::failure::Failure;
use crate::prompt;
use crate::screen::Screen;

/// Flags of `berth migrate create`.
#[derive(Debug, Args)]
#[command(after_help = "\
List devices by ID or with --ids-file, or use selectors such as --hub and --label. Listed devices are
staged and sealed immediately. Selectors are evaluated at staging, and all of them must match.
Each --wave takes members that are not in an earlier wave. Any remaining members form a final wave.
The exit code is 1 if any device was rejected.")]
pub(super) struct CreateArgs {
    #[command(flatten)]
    spec: SpecArgs,
    /// Display name of the migration
    #[arg(long, default_value = "", hide_default_value = true)]
    name: String,
    /// Token from `berth migrate plan`; fail if the plan is stale
    #[arg(long, value_name = "TOKEN", default_value = "", hide_default_value = true)]
    plan: String,
    /// Action if a listed device is rejected
    #[arg(long, default_value = "stop")]
    on_error: OnError,
    /// Do not ask for confirmation on a terminal if the move overwrites twins that survived an outage
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    write: WriteArgs,
}

pub(super) async fn run(client: &Client, args: CreateArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (dry_run, on_error, write) = (args.write.dry_run, args.on_error, args.write);
    let disconnect = args.spec.ramp.nudge.disconnect();
    if let Some(disconnect) = disconnect {
        disconnect.check(client).await?;
    }
    let (spec, listed) = args.spec.into_spec(client, screen).await?;
    if let Some(ids) = listed.as_ref().filter(|_| dry_run || on_error == OnError::Stop) {
        validate_ids(ids, dry_run, screen)?;
    }
    let mut warnings = warnings::check(client, spec.clone(), listed.as_ref()).await?;
    // A retry under the same request ID would find its devices in its own migration.
    if let Some(ids) = &listed
        && !dry_run
        && on_error == OnError::Stop
        && write.request_id.is_empty()
    {
        let staging = Staging { client, name: "", ids, on_error, write: &write, is_new: true };
        staging.preflight(&spec, screen).await?;
    }
    if !dry_run
        && prompt::should_ask(args.yes, screen)
        && warnings.iter().any(|warning| warnings::loses_twins(warning))
    {
        warnings::report(std::mem::take(&mut warnings), screen);
        prompt::confirm("Create the migration?", "migration", screen).await?;
    }
    let request = v1::CreateMigrationRequest {
        request_id: write.request_id.clone(),
        reason: write.reason.clone(),
        validate_only: dry_run,
        display_name: args.name,
        spec: Some(spec),
        plan_token: args.plan,
    };
    let mut response = client.create_migration(request).await?;
    if let Some((disconnect, migration)) = disconnect.zip(response.migration.as_mut()) {
        disconnect.set(client, migration).await?;
    }
    warnings::report(warnings, screen);
    let (header, migration) = (response.header.as_ref(), response.migration.as_ref());
    match (migration, listed) {
        // A retry with the same request ID returns the first outcome, but that migration may have been
        // deleted.
        (None, _) if !dry_run => Err(Failure::refused(
            "the migration created with this request ID no longer exists, because its devices were \
             rejected or it was deleted; omit --request-id or use a new one",
        )),
        (Some(migration), Some(ids)) if accepts_members(migration) => {
            let (name, is_new) = (migration.name.as_str(), migration.population == 0);
            let staging = Staging { client, name, ids: &ids, on_error, write: &write, is_new };
            staging.run(true, screen).await
        }
        (migration, _) => {
            let name = migration.map_or("the migration", |migration| &migration.name);
            actions::print_result(name, done::CREATED, dry_run, header, migration, screen)
        }
    }
}

/// Rejects malformed IDs before anything is written.
fn validate_ids(ids: &IdList, dry_run: bool, screen: &mut Screen) -> Result<(), Failure> {
    let mut invalid = 0_u64;
    let valid = ids.scan(|line| {
        invalid += 1;
        screen.print_note(&format!("{}: {}", ids.location(line.line), line.problem));
    })?;
    let source = ids.source_name();
    if invalid > 0 {
        return Err(Failure::refused(format!(
            "{invalid} of {} lines in {source} are not valid device IDs, so nothing was written; fix \
             them, or skip them with --on-error continue",
            invalid + valid
        )));
    }
    if valid == 0 {
        return Err(Failure::refused(format!("{source} lists no devices; write one ID per line")));
    }
    if dry_run {
        screen.print_note(&format!(
            "{valid} device IDs in {source} are well-formed; use `berth migrate plan` to check that the \
             devices can be moved"
        ));
    }
    Ok(())
}
