//! `berth migrate`, `berth evacuate` and `berth balance`: move groups of devices between hubs.

mod actions;
pub mod balance;
mod consent;
mod create;
mod evacuate;
pub(crate) mod ids;
mod inspect;
pub(crate) mod mappings;
mod members;
mod next;
mod nudge;
mod plan;
mod ramp;
mod render;
mod review;
mod rollback;
mod run;
mod spec;
mod stage;
mod stragglers;
mod traffic;
mod waiting;
mod watch;

use berth_ops::action::Action;
use clap::{Args, Subcommand};

use crate::failure::Failure;
use crate::options::GlobalArgs;
use crate::parse;
use crate::screen::Screen;
use watch::Goal;

pub(crate) use evacuate::resolve_place;
pub use evacuate::{EvacuateArgs, run as evacuate};

/// Flags of `berth migrate`.
#[derive(Debug, Args)]
pub struct MigrateArgs {
    #[command(subcommand)]
    command: MigrateCommand,
}

#[derive(Debug, Subcommand)]
enum MigrateCommand {
    /// Move devices: plan, create, start and watch a migration
    Run(Box<run::RunArgs>),
    /// Preview a migration: members, conflicts, duration and cost
    Plan(Box<plan::PlanArgs>),
    /// Create a migration; with device IDs, also stage and seal it
    Create(Box<create::CreateArgs>),
    /// Add members and reserve capacity for them at the target
    Stage(stage::StageArgs),
    /// Finalize the member list
    Seal(actions::StepArgs),
    /// Start the first wave
    Start(actions::StartArgs),
    /// Start the next wave
    Release(actions::ReleaseArgs),
    /// Pause a migration; no new moves start until it is resumed
    Pause(actions::StepArgs),
    /// Resume a paused migration, or with --accept release the members that wait for consent
    Resume(actions::AcceptingArgs),
    /// Cancel a migration that has not started, and release its members
    Cancel(actions::StepArgs),
    /// Return the members to their source hubs
    Rollback(rollback::RollBackArgs),
    /// Set how the members that have not moved yet are asked to register again
    Nudge(nudge::SetNudgeArgs),
    /// Complete a migration irreversibly, or end a rollback that cannot return all members
    Complete(actions::CompleteArgs),
    /// Delete a finished migration, its member list and its history
    ///
    /// Keep a migration while it has left devices at an offline hub. Without it, apps can get "not found" for them.
    /// The evacuation of a lost source is refused while that hub has a twin that waits, a device, or the enabled identity
    /// of a revoked device, unless you accept that.
    Forget(actions::AcceptingArgs),
    /// List migrations
    List(inspect::ListArgs),
    /// Show a migration's progress and possible next steps
    #[command(aliases = ["get", "show"])]
    Status(inspect::StatusArgs),
    /// List members with their phase or outcome
    Members(members::MembersArgs),
    /// Show progress until the migration ends, pauses or only awaits automatic completion
    #[command(after_help = "\
Exit codes: 0 if the migration is completed or only awaits automatic completion, and Azure has confirmed every member
that it can confirm. 1 if it has stragglers, or is paused, rolled back or cancelled. In a script, also 1 once it waits
only for members whose risks are not accepted. Members that have left, and those without DPS, cause only a warning.
In an immediate rollback, the command exits with 1 once the enrollments are restored, each first nudge has ended and no
device has returned for 15 s. With --require-confirmed, it waits until the rollback ends.")]
    Watch(WatchArgs),
}

#[derive(Debug, Args)]
struct WatchArgs {
    #[command(flatten)]
    migration: NameArgs,
    /// Also exit with 1 if members have left, or have no DPS that could confirm them
    #[arg(long)]
    require_confirmed: bool,
    /// Wait for a rollback or cancellation, and exit with 0 only if every member is back
    #[arg(long, conflicts_with = "require_confirmed")]
    rollback: bool,
    /// Show all settings, waves and history at the end
    #[arg(long, short)]
    verbose: bool,
}

/// Identifies a migration.
#[derive(Debug, Clone, Args)]
struct NameArgs {
    /// Migration number or name, such as 17 or migrations/17
    #[arg(value_name = "MIGRATION", value_parser = parse::migration)]
    name: String,
}

pub async fn run(common: &GlobalArgs, args: MigrateArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let (step, action) = match args.command {
        MigrateCommand::Run(args) => return run::run(&client, *args, screen).await,
        MigrateCommand::Plan(args) => return plan::run(&client, *args, screen).await,
        MigrateCommand::Create(args) => return create::run(&client, *args, screen).await,
        MigrateCommand::Stage(args) => return stage::run(&client, args, screen).await,
        MigrateCommand::List(args) => return inspect::list(&client, args, screen).await,
        MigrateCommand::Status(args) => return inspect::status(&client, args, screen).await,
        MigrateCommand::Members(args) => return members::run(&client, args, screen).await,
        MigrateCommand::Watch(args) => {
            let goal = if args.rollback {
                Goal::Undone
            } else if args.require_confirmed {
                Goal::ConfirmedEnd
            } else {
                Goal::End
            };
            return watch::run(&client, &args.migration.name, goal, args.verbose, screen).await;
        }
        MigrateCommand::Seal(step) => (step, Action::Seal),
        MigrateCommand::Start(args) => {
            (args.step, Action::Start { accept_no_lever: args.accept_no_lever, accept: args.accept.names() })
        }
        MigrateCommand::Release(args) => {
            (args.step, Action::Release { wave: args.wave, accept: args.accept.names() })
        }
        MigrateCommand::Pause(step) => (step, Action::Pause),
        MigrateCommand::Resume(args) => (args.step, Action::Resume { accept: args.accept.names() }),
        MigrateCommand::Cancel(step) => (step, Action::Cancel),
        MigrateCommand::Rollback(args) => return rollback::run(&client, args, screen).await,
        MigrateCommand::Nudge(args) => args.into_action(),
        MigrateCommand::Complete(args) => (args.step, Action::Complete { stragglers_max: args.stragglers }),
        MigrateCommand::Forget(args) => (args.step, Action::Forget { accept: args.accept.names() }),
    };
    actions::run(&client, step, action, screen).await
}
