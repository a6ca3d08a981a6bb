//! `berth migrate create`: creates a migration. Listed devices are also staged and sealed.

use berth_client::{Client, v1};
use berth_json::migration::done;
use berth_json::plan::ENROLLMENTS_MAX;
use berth_ops::action::accepts_members;
use clap::Args;

use super::ids::IdList;
use super::run::Run;
use super::spec::SpecArgs;
use super::stage::{OnError, Staging};
use super::{actions, plan, target, warnings};
use crate::device::WriteArgs;
use crate::failure::Failure;
use crate::prompt;
use crate::screen::{Format, Screen};
use crate::signals::Signals;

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
    /// Fail if a target hub drops telemetry, or if the target check cannot finish
    #[arg(long)]
    require_target: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    write: WriteArgs,
}

/// `run` is set for `berth migrate run`.
pub(super) async fn run(
    client: &Client,
    args: CreateArgs,
    mut run: Option<Run>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let (dry_run, on_error, write) = (args.write.dry_run, args.on_error, args.write);
    let disconnect = args.spec.ramp.nudge.disconnect();
    if let Some(disconnect) = disconnect {
        disconnect.check(client).await?;
    }
    let (spec, listed) = args.spec.into_spec(client, screen).await?;
    if let Some(ids) = listed.as_ref().filter(|_| dry_run || on_error == OnError::Stop) {
        validate_ids(ids, dry_run && run.is_none(), screen)?;
    }
    // A plan has a long timeout, but an unreachable cluster must fail within the usual one.
    berth_ops::read::capacity(client, v1::GetCapacityRequest::default()).await?;
    let enrollments_max = if run.is_some() { ENROLLMENTS_MAX } else { 0 };
    let start = v1::PlanMigrationStart { spec: Some(spec.clone()), enrollments_max, ..Default::default() };
    let planned = plan::request(client, start, disconnect, listed.as_ref()).await;
    let (mut warnings, checks) = match planned {
        Ok((ref response, _)) => response
            .plan
            .as_ref()
            .map(|plan| (warnings::warnings(plan), &plan.target_checks[..]))
            .unwrap_or_default(),
        Err(error) if args.require_target => return Err(error.into()),
        // A list may be too long to plan and still be valid. Creation reports an invalid spec.
        Err(ref error) => {
            (vec![format!("the target and its device limit were not checked: {error}")], &[][..])
        }
    };
    let asks = target::needs_consent(checks, args.require_target)? || run.is_some();
    // A retry under the same request ID would find its devices in its own migration.
    if let Some(ids) = &listed
        && let Ok((response, _)) = &planned
        && (!dry_run || run.is_some())
        && on_error == OnError::Stop
        && write.request_id.is_empty()
    {
        let staging = Staging { client, name: "", ids, on_error, write: &write, is_new: true };
        staging.preflight(&spec, response.clone(), screen).await?;
    }
    if let Some(run) = &mut run {
        let plan = plan::describe(client, planned?, listed.as_ref()).await?;
        run.review(&spec, &plan, screen)?;
        warnings.retain(|warning| screen.format != Format::Table || !plan.warnings.contains(warning));
    }
    if !dry_run
        && prompt::should_ask(args.yes, screen)
        && (asks || warnings.iter().any(|warning| warnings::loses_twins(warning)))
    {
        warnings::report(std::mem::take(&mut warnings), screen);
        let question = if run.is_some() { "Move the devices now?" } else { "Create the migration?" };
        prompt::confirm(question, "migration", screen).await?;
    }
    // From here on, `run` must name the migration when it is interrupted.
    let run = run.filter(|_| !dry_run).map(|run| Signals::new().map(|signals| (run, signals))).transpose()?;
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
    let staging =
        migration.filter(|found| accepts_members(found)).zip(listed.as_ref()).map(|(found, ids)| Staging {
            client,
            name: &found.name,
            ids,
            on_error,
            write: &write,
            is_new: found.population == 0,
        });
    if let Some(((run, signals), migration)) = run.zip(migration) {
        return run.follow(client, migration, staging, &write, signals, screen).await;
    }
    match (migration, staging) {
        // A retry with the same request ID returns the first outcome, but that migration may have been
        // deleted.
        (None, _) if !dry_run => Err(Failure::refused(
            "the migration created with this request ID no longer exists, because its devices were \
             rejected or it was deleted; omit --request-id or use a new one",
        )),
        (_, Some(staging)) => staging.run(true, screen).await,
        (migration, _) => {
            let name = migration.map_or("the migration", |migration| &migration.name);
            actions::print_result(name, done::CREATED, dry_run, header, migration, screen)
        }
    }
}

/// Rejects malformed IDs before anything is written.
fn validate_ids(ids: &IdList, dry_run: bool, screen: &mut Screen) -> Result<(), Failure> {
    let advice = ", so nothing was written; fix them, or skip them with --on-error continue";
    let (valid, source) = (ids.validate(advice, screen)?, ids.source_name());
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
