//! Commands that change the phase of a migration, such as `start`, `pause` and `rollback`.

use berth_client::{Client, Error, v1};
use berth_json::migration::{MigrationChange, done};
use clap::Args;
use serde_json::json;

use super::{NameArgs, next, render};
use crate::device::WriteArgs;
use crate::failure::{EXIT_DONE, Failure};
use crate::present;
use crate::screen::{Format, Screen};

/// Flags shared by the commands that change a migration.
#[derive(Debug, Args)]
pub(super) struct StepArgs {
    #[command(flatten)]
    migration: NameArgs,
    /// Fail unless the migration was last changed at this revision; 0 disables the check
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    if_revision: u64,
    #[command(flatten)]
    write: WriteArgs,
}

#[derive(Debug, Args)]
pub(super) struct StartArgs {
    #[command(flatten)]
    step: StepArgs,
    /// Start even if Berth cannot control the DPS assignment of some members; DPS may assign them to other
    /// hubs
    #[arg(long)]
    accept_no_lever: bool,
}

#[derive(Debug, Args)]
pub(super) struct ReleaseArgs {
    #[command(flatten)]
    step: StepArgs,
    /// Fail unless this is the next wave (numbered from 0)
    #[arg(long)]
    wave: Option<u32>,
}

#[derive(Debug, Args)]
pub(super) struct RollBackArgs {
    #[command(flatten)]
    step: StepArgs,
    /// Switch all mappings to the source immediately, without waiting for devices to re-register
    #[arg(long)]
    now: bool,
}

#[derive(Debug, Args)]
pub(super) struct CompleteArgs {
    #[command(flatten)]
    step: StepArgs,
    /// Maximum number of members that have not settled or, in a rollback, returned; they are recorded as
    /// stragglers
    #[arg(long, value_name = "DEVICES", default_value_t = 0)]
    stragglers: u64,
}

/// Builds a request from the shared flags and the given fields.
macro_rules! step {
    ($request:ident, $step:ident $(, $field:ident: $value:expr)*) => {
        v1::$request {
            request_id: $step.write.request_id.clone(),
            reason: $step.write.reason.clone(),
            validate_only: $step.write.dry_run,
            name: $step.migration.name.clone(),
            expected_revision: $step.if_revision,
            $($field: $value,)*
        }
    };
}

/// Defines commands that take only the shared flags.
macro_rules! simple_actions {
    ($($verb:ident: $call:ident($request:ident), $done:expr;)+) => {$(
        pub(super) async fn $verb(
            client: &Client,
            step: StepArgs,
            screen: &mut Screen,
        ) -> Result<u8, Failure> {
            let response = client.$call(step!($request, step)).await;
            let response = with_hint(client, &step, response).await?;
            print_step(&step, $done, response.header.as_ref(), response.migration.as_ref(), screen)
        }
    )+};
}

simple_actions! {
    seal: seal_migration(SealMigrationRequest), done::SEALED;
    pause: pause_migration(PauseMigrationRequest), done::PAUSED;
    resume: resume_migration(ResumeMigrationRequest), done::RESUMED;
}

pub(super) async fn cancel(client: &Client, step: StepArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let response = client.cancel_migration(step!(CancelMigrationRequest, step)).await;
    let response = with_hint(client, &step, response).await?;
    next::warn_of_cordon(response.migration.as_ref(), screen);
    let done = done::cancelled(response.migration.as_ref());
    print_step(&step, done, response.header.as_ref(), response.migration.as_ref(), screen)
}

pub(super) async fn start(client: &Client, args: StartArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let step = args.step;
    let request = step!(StartMigrationRequest, step, accept_no_lever: args.accept_no_lever);
    let response = with_hint(client, &step, client.start_migration(request).await).await?;
    print_step(&step, done::STARTED, response.header.as_ref(), response.migration.as_ref(), screen)
}

pub(super) async fn release(client: &Client, args: ReleaseArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let step = args.step;
    let wave = match args.wave {
        Some(wave) => wave,
        None => next_wave(client, &step).await?,
    };
    let response = client.release_wave(step!(ReleaseWaveRequest, step, wave: wave)).await;
    let response = with_hint(client, &step, response).await?;
    if step.write.dry_run && screen.format == Format::Table {
        let migration = read(client, &step.migration.name).await?;
        let entry = migration.waves.get(usize::try_from(wave).unwrap_or(usize::MAX));
        let devices = entry.map_or(0, |entry| render::wave_members(entry).0);
        screen
            .print_text(&format!("{}: wave {wave} ({devices} devices) would be released", migration.name))?;
        return Ok(EXIT_DONE);
    }
    let done = done::released(wave);
    print_step(&step, &done, response.header.as_ref(), response.migration.as_ref(), screen)
}

/// Returns the first unreleased wave. If another caller releases it first, the cluster rejects our request.
async fn next_wave(client: &Client, step: &StepArgs) -> Result<u32, Failure> {
    let migration = read(client, &step.migration.name).await?;
    let released = migration.waves.iter().take_while(|wave| wave.released).count();
    if released == migration.waves.len() {
        let phase = present::migration_phase(migration.phase);
        let failure = Failure::refused(format!(
            "migration {} is {phase}: all {released} waves are already released",
            render::number(&migration.name)
        ));
        return Err(next::advise(&migration, false, failure));
    }
    Ok(u32::try_from(released).unwrap_or(u32::MAX))
}

pub(super) async fn roll_back(
    client: &Client,
    args: RollBackArgs,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let step = args.step;
    let response = client.roll_back_migration(step!(RollBackMigrationRequest, step, at_once: args.now)).await;
    let response = with_hint(client, &step, response).await?;
    next::warn_of_cordon(response.migration.as_ref(), screen);
    print_step(&step, done::ROLLING_BACK, response.header.as_ref(), response.migration.as_ref(), screen)
}

pub(super) async fn complete(
    client: &Client,
    args: CompleteArgs,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let step = args.step;
    let request = step!(CompleteMigrationRequest, step, stragglers_max: args.stragglers);
    let response = with_hint(client, &step, client.complete_migration(request).await).await?;
    let done = done::completed(response.migration.as_ref());
    print_step(&step, done, response.header.as_ref(), response.migration.as_ref(), screen)
}

pub(super) async fn forget(client: &Client, step: StepArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let response = client.forget_migration(step!(ForgetMigrationRequest, step)).await;
    let response = with_hint(client, &step, response).await?;
    print_step(&step, done::FORGOTTEN, response.header.as_ref(), None, screen)
}

/// Adds a suggested command to an error.
async fn with_hint<T>(client: &Client, step: &StepArgs, result: Result<T, Error>) -> Result<T, Failure> {
    match result {
        Ok(response) => Ok(response),
        Err(error) => Err(next::explain(client, &step.migration.name, error).await),
    }
}

pub(super) async fn read(client: &Client, name: &str) -> Result<v1::Migration, Failure> {
    let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
    let response = client.migration(request).await?;
    response.migration.ok_or_else(|| Failure::refused("invalid response: the migration is missing"))
}

fn print_step(
    step: &StepArgs,
    done: &str,
    header: Option<&v1::ResponseHeader>,
    migration: Option<&v1::Migration>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    print_result(&step.migration.name, done, step.write.dry_run, header, migration, screen)
}

/// Returns the table text for a value of the JSON field `done`. Scripts depend on those values, so they are fixed.
fn describe_done(done: &str) -> &str {
    match done {
        done::CREATED => "created",
        done::EVACUATING => "evacuation started",
        done::SELECTING => "the leader is still selecting members",
        done::CANCELLING => "cancelled; restoring the DPS enrollments",
        done::ROLLING_BACK => "rolling back",
        done::ENDING_ROLLBACK => "ending the rollback with stragglers",
        done::FORGOTTEN => "deleted",
        other => other,
    }
}

/// Prints the outcome of an action and the next steps.
pub(super) fn print_result(
    name: &str,
    done: &str,
    dry_run: bool,
    header: Option<&v1::ResponseHeader>,
    migration: Option<&v1::Migration>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    if screen.format == Format::Table {
        let done = describe_done(done);
        match migration {
            _ if dry_run => screen.print_text(&format!("{name}: would be {done}"))?,
            Some(migration) => {
                let phase = present::migration_phase(migration.phase);
                screen.print_text(&format!(
                    "{name}: {done}; phase {phase} at revision {}",
                    migration.revision
                ))?;
                next::print(migration, screen)?;
            }
            None => screen.print_text(&format!("{name}: {done}"))?,
        }
        return Ok(EXIT_DONE);
    }
    screen.print_object(&json!(MigrationChange::new(name, done, dry_run, header, migration)))?;
    Ok(EXIT_DONE)
}
