//! The verbs: what takes a migration a step further.

use berth_client::{Client, Error, v1};
use clap::Args;
use serde_json::json;

use super::{NameArgs, next, tell};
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

/// Fills the fields that the requests of all verbs have.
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

/// A verb that takes nothing but what every verb takes.
macro_rules! plain {
    ($($verb:ident: $call:ident($request:ident), $done:literal;)+) => {$(
        pub(super) async fn $verb(
            client: &Client,
            step: StepArgs,
            screen: &mut Screen,
        ) -> Result<u8, Failure> {
            let answer = client.$call(step!($request, step)).await;
            let answer = understood(client, &step, answer).await?;
            tell(&step, $done, answer.header.as_ref(), answer.migration.as_ref(), screen)
        }
    )+};
}

plain! {
    seal: seal_migration(SealMigrationRequest), "sealed";
    pause: pause_migration(PauseMigrationRequest), "paused";
    resume: resume_migration(ResumeMigrationRequest), "resumed";
}

pub(super) async fn cancel(client: &Client, step: StepArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let answer = client.cancel_migration(step!(CancelMigrationRequest, step)).await;
    let answer = understood(client, &step, answer).await?;
    next::warn_of_cordon(answer.migration.as_ref(), screen);
    let is_returning = |told: &v1::Migration| told.phase() == v1::MigrationPhase::RollingBack;
    let done = match answer.migration.as_ref().is_some_and(is_returning) {
        true => "cancelled, and ends once DPS names the hubs of its members again",
        false => "cancelled",
    };
    tell(&step, done, answer.header.as_ref(), answer.migration.as_ref(), screen)
}

pub(super) async fn start(client: &Client, args: StartArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let step = args.step;
    let request = step!(StartMigrationRequest, step, accept_no_lever: args.accept_no_lever);
    let answer = understood(client, &step, client.start_migration(request).await).await?;
    tell(&step, "started", answer.header.as_ref(), answer.migration.as_ref(), screen)
}

pub(super) async fn release(client: &Client, args: ReleaseArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let step = args.step;
    let wave = match args.wave {
        Some(wave) => wave,
        None => next_wave(client, &step).await?,
    };
    let answer = client.release_wave(step!(ReleaseWaveRequest, step, wave: wave)).await;
    let answer = understood(client, &step, answer).await?;
    if step.write.dry_run && screen.format == Format::Table {
        let migration = read(client, &step.migration.name).await?;
        let of = migration.waves.get(usize::try_from(wave).unwrap_or(usize::MAX));
        let devices = of.map_or(0, |of| tell::wave_members(of).0);
        screen
            .say(&format!("{}: wave {wave} with its {devices} devices would be released", migration.name))?;
        return Ok(EXIT_DONE);
    }
    let done = format!("wave {wave} released");
    tell(&step, &done, answer.header.as_ref(), answer.migration.as_ref(), screen)
}

/// The first wave that is not on its way. Where somebody else releases it meanwhile, the request comes out of turn.
async fn next_wave(client: &Client, step: &StepArgs) -> Result<u32, Failure> {
    let migration = read(client, &step.migration.name).await?;
    let released = migration.waves.iter().take_while(|wave| wave.released).count();
    if released == migration.waves.len() {
        let phase = present::migration_phase(migration.phase);
        let failure = Failure::refused(format!(
            "migration {} is {phase}: all its {released} waves are released already",
            tell::number(&migration.name)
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
    let answer = client.roll_back_migration(step!(RollBackMigrationRequest, step, at_once: args.now)).await;
    let answer = understood(client, &step, answer).await?;
    next::warn_of_cordon(answer.migration.as_ref(), screen);
    tell(&step, "on its way back", answer.header.as_ref(), answer.migration.as_ref(), screen)
}

pub(super) async fn complete(
    client: &Client,
    args: CompleteArgs,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let step = args.step;
    let request = step!(CompleteMigrationRequest, step, stragglers_max: args.stragglers);
    let answer = understood(client, &step, client.complete_migration(request).await).await?;
    let is_returning = |told: &v1::Migration| told.phase() == v1::MigrationPhase::RollingBack;
    let done = match answer.migration.as_ref().is_some_and(is_returning) {
        true => "its rollback may end with stragglers",
        false => "completed",
    };
    tell(&step, done, answer.header.as_ref(), answer.migration.as_ref(), screen)
}

pub(super) async fn forget(client: &Client, step: StepArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let answer = client.forget_migration(step!(ForgetMigrationRequest, step)).await;
    let answer = understood(client, &step, answer).await?;
    tell(&step, "forgotten", answer.header.as_ref(), None, screen)
}

/// An answer, or a failure that says what could be done instead.
async fn understood<T>(client: &Client, step: &StepArgs, answer: Result<T, Error>) -> Result<T, Failure> {
    match answer {
        Ok(answer) => Ok(answer),
        Err(error) => Err(next::explain(client, &step.migration.name, error).await),
    }
}

/// Reads a migration.
pub(super) async fn read(client: &Client, name: &str) -> Result<v1::Migration, Failure> {
    let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
    let answer = client.migration(request).await?;
    answer.migration.ok_or_else(|| Failure::refused("the answer tells of no migration"))
}

fn tell(
    step: &StepArgs,
    done: &str,
    header: Option<&v1::ResponseHeader>,
    migration: Option<&v1::Migration>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    told(&step.migration.name, done, step.write.dry_run, header, migration, screen)
}

/// Tells what was done with a migration, and what may come next.
pub(super) fn told(
    name: &str,
    done: &str,
    dry_run: bool,
    header: Option<&v1::ResponseHeader>,
    migration: Option<&v1::Migration>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    if screen.format == Format::Table {
        match migration {
            _ if dry_run => screen.say(&format!("{name}: would be {done}"))?,
            Some(migration) => {
                let phase = present::migration_phase(migration.phase);
                screen.say(&format!("{name}: {done}; it is {phase} at revision {}", migration.revision))?;
                next::say(migration, screen)?;
            }
            None => screen.say(&format!("{name}: {done}"))?,
        }
        return Ok(EXIT_DONE);
    }
    let mut row = migration.map_or_else(|| json!({ "name": name }), tell::migration);
    row["done"] = done.into();
    row["dry_run"] = dry_run.into();
    row["header"] = present::header(header);
    screen.one(&row)?;
    Ok(EXIT_DONE)
}
