//! Commands that change the phase of a migration, such as `start`, `pause` and `rollback`.

use berth_client::{Client, v1};
use berth_core::counted;
use berth_core::risk::RiskKind;
use berth_json::migration::{MigrationChange, done, number, wave_members};
use berth_json::names;
use berth_json::progress::{caveats, traffic_caveat};
use berth_json::risk::Risk;
use berth_ops::action::{self, Action, Context};
use berth_ops::review::Review;
use clap::Args;

use super::consent::AcceptArgs;
use super::plan::ListPlanner;
use super::{NameArgs, next, review, stragglers};
use crate::device::WriteArgs;
use crate::failure::{EXIT_DONE, Failure};
use crate::observations;
use crate::screen::{Format, Screen};

/// Flags shared by the commands that change a migration.
#[derive(Debug, Args)]
pub(super) struct StepArgs {
    #[command(flatten)]
    pub(super) migration: NameArgs,
    /// Fail unless the migration was last changed at this revision; 0 disables the check
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub(super) if_revision: u64,
    #[command(flatten)]
    pub(super) write: WriteArgs,
}

#[derive(Debug, Args)]
pub(super) struct StartArgs {
    #[command(flatten)]
    pub(super) step: StepArgs,
    /// Start even if Berth cannot control the DPS assignment of some members; DPS may assign them to other
    /// hubs
    #[arg(long)]
    pub(super) accept_no_lever: bool,
    #[command(flatten)]
    pub(super) accept: AcceptArgs,
}

#[derive(Debug, Args)]
pub(super) struct ReleaseArgs {
    #[command(flatten)]
    pub(super) step: StepArgs,
    /// Fail unless this is the next wave (numbered from 0)
    #[arg(long)]
    pub(super) wave: Option<u32>,
    #[command(flatten)]
    pub(super) accept: AcceptArgs,
}

#[derive(Debug, Args)]
pub(super) struct AcceptingArgs {
    #[command(flatten)]
    pub(super) step: StepArgs,
    #[command(flatten)]
    pub(super) accept: AcceptArgs,
}

#[derive(Debug, Args)]
pub(super) struct CompleteArgs {
    #[command(flatten)]
    pub(super) step: StepArgs,
    /// Maximum number of members that have not settled or, in a rollback, returned; they are recorded as
    /// stragglers, and lose their queued messages and modules if they move later; revoked members do not count
    #[arg(long, value_name = "DEVICES", default_value_t = 0)]
    pub(super) stragglers: u64,
}

/// Returns the fields that the write flags set.
pub(super) fn context(name: &str, write: &WriteArgs) -> Context {
    let WriteArgs { reason, request_id, dry_run } = write.clone();
    Context { name: name.to_owned(), request_id, reason, dry_run, expected_revision: 0 }
}

pub(super) async fn run(
    client: &Client,
    step: StepArgs,
    mut action: Action,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let (name, dry_run) = (step.migration.name.as_str(), step.write.dry_run);
    if let Action::Release { wave: wave @ None, .. } = &mut action {
        *wave = Some(next_wave(client, name).await?);
    }
    let mut reviewed = None;
    if matches!(action, Action::Start { .. } | Action::Seal) {
        // A plan has a long timeout, but an unreachable cluster must fail within the usual one.
        let phase = read(client, name).await?.phase();
        let accept = if let Action::Start { accept, .. } = &action { &accept[..] } else { &[] };
        let review = Review::of_staged(&ListPlanner::new(client, None), name, accept).await;
        // In any other phase, the start is a retry, or fails for a plainer reason.
        if let (v1::MigrationPhase::Staged, Action::Start { accept_no_lever, .. }) = (phase, &action) {
            review::refuse(&review, review.before_start(), screen)?;
            if let Err(error) = review.refuse_without_lever(name, *accept_no_lever) {
                return Err(next::without_lever(name, Failure::refused(error.to_string())));
            }
        }
        reviewed = Some(review);
    }
    if matches!(action, Action::Forget { .. }) {
        stragglers::warn(client, name, screen).await;
    }
    let context = Context { expected_revision: step.if_revision, ..context(name, &step.write) };
    let outcome = match action.clone().run(client, context).await {
        Ok(outcome) => outcome,
        Err(error) => return Err(next::explain(client, name, &action, error).await),
    };
    if let Some(reviewed) = &reviewed {
        review::report(reviewed, screen);
    }
    if matches!(action, Action::Cancel) && !dry_run && screen.format == Format::Table {
        let findings = observations::read(client, name).await.findings;
        findings.iter().for_each(|finding| screen.print_diagnostic(&format!("warning: {}", finding.text)));
        screen.close_with(&Vec::from_iter(findings.iter().map(Risk::new)));
    }
    if matches!(action, Action::Complete { .. }) {
        let mut observed = observations::read(client, name).await;
        observed.findings.retain(|finding| finding.is(RiskKind::LeftBehind));
        if !observed.findings.is_empty() {
            observations::print_findings(&observed, screen)?;
        }
    }
    match action {
        Action::Cancel | Action::RollBack(_) => next::warn_of_cordon(outcome.migration.as_ref(), screen),
        // Otherwise the result shows the caveat.
        Action::Complete { .. } if dry_run => {
            if let Some(caveat) = traffic_caveat(&read(client, name).await?) {
                screen.print_diagnostic(&format!("warning: {caveat}"));
            }
        }
        Action::Release { wave: Some(wave), .. } if dry_run && screen.format == Format::Table => {
            let migration = read(client, name).await?;
            let devices = migration.waves.get(wave as usize).map_or(0, |entry| wave_members(entry).0);
            screen.print_text(&format!(
                "{name}: wave {wave} ({}) would be released",
                counted(devices, "device")
            ))?;
            return Ok(EXIT_DONE);
        }
        _ => {}
    }
    print_result(name, &outcome.done, dry_run, outcome.header.as_ref(), outcome.migration.as_ref(), screen)
}

/// Returns the first unreleased wave. If there is none, suggests another command.
async fn next_wave(client: &Client, name: &str) -> Result<u32, Failure> {
    let migration = read(client, name).await?;
    let released = action::next_wave(&migration);
    if released as usize == migration.waves.len() {
        let phase = names::migration_phase(migration.phase);
        let failure = Failure::refused(format!(
            "migration {} is {phase}: all waves are already released",
            number(name)
        ));
        return Err(next::advise(&migration, false, failure));
    }
    Ok(released)
}

pub(super) async fn read(client: &Client, name: &str) -> Result<v1::Migration, Failure> {
    Ok(berth_ops::read::migration(client, name).await?)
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
        let is_completing = migration.is_some_and(|after| after.phase() == v1::MigrationPhase::Completing);
        let done = if done == done::COMPLETED && is_completing { "completing" } else { describe_done(done) };
        match migration {
            _ if dry_run => screen.print_text(&format!("{name}: would be {done}"))?,
            Some(migration) => {
                let phase = names::migration_phase(migration.phase);
                screen.print_text(&format!(
                    "{name}: {done}; phase {phase} at revision {}",
                    migration.revision
                ))?;
                caveats(migration)
                    .iter()
                    .try_for_each(|caveat| screen.print_text(&format!("Note: {caveat}")))?;
                next::print(migration, screen)?;
            }
            None => screen.print_text(&format!("{name}: {done}"))?,
        }
        return Ok(EXIT_DONE);
    }
    screen.print_object(&MigrationChange::new(name, done, dry_run, header, migration))?;
    Ok(EXIT_DONE)
}
