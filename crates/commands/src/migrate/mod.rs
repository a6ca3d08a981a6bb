//! `berth migrate` and `berth evacuate`: populations of devices on their way from hub to hub.

mod create;
mod evacuate;
mod hub_limit;
pub(crate) mod ids;
mod look;
pub(crate) mod mappings;
mod next;
mod plan;
mod ramp;
mod stage;
mod tell;
mod traffic;
mod verbs;
mod waiting;
mod watch;

use clap::{Args, Subcommand};

use crate::failure::Failure;
use crate::options::Common;
use crate::parse;
use crate::screen::Screen;

pub use evacuate::{EvacuateArgs, run as evacuate};

/// Flags of `berth migrate`.
#[derive(Debug, Args)]
pub struct MigrateArgs {
    #[command(subcommand)]
    command: MigrateCommand,
}

#[derive(Debug, Subcommand)]
enum MigrateCommand {
    /// Preview a migration: members, conflicts, duration and cost
    Plan(Box<plan::PlanArgs>),
    /// Create a migration; with device IDs, also stage and seal it
    Create(Box<create::CreateArgs>),
    /// Add members and reserve capacity for them at the target
    Stage(stage::StageArgs),
    /// Finalize the member list
    Seal(verbs::StepArgs),
    /// Start the first wave
    Start(verbs::StartArgs),
    /// Start the next wave
    Release(verbs::ReleaseArgs),
    /// Pause a migration; no new moves start until it is resumed
    Pause(verbs::StepArgs),
    /// Resume a paused migration
    Resume(verbs::StepArgs),
    /// Cancel a migration that has not started, and release its members
    Cancel(verbs::StepArgs),
    /// Return the members to their source hubs
    Rollback(verbs::RollBackArgs),
    /// Complete a migration irreversibly, or end a rollback that cannot return all members
    Complete(verbs::CompleteArgs),
    /// Delete a finished migration, its member list and its history
    Forget(verbs::StepArgs),
    /// List migrations
    List(look::ListArgs),
    /// Show a migration's progress and possible next steps
    #[command(aliases = ["get", "show"])]
    Status(look::StatusArgs),
    /// List members with their phase or outcome
    Members(look::MembersArgs),
    /// Show progress until the migration ends, pauses or only awaits automatic completion
    #[command(after_help = "\
Exit codes: 0 if all members moved, 1 if the migration is paused, rolled back or cancelled.")]
    Watch(NameArgs),
}

/// Identifies a migration.
#[derive(Debug, Clone, Args)]
struct NameArgs {
    /// Migration number or name, such as 17 or migrations/17
    #[arg(value_name = "MIGRATION", value_parser = parse::migration)]
    name: String,
}

pub async fn run(common: &Common, args: MigrateArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    match args.command {
        MigrateCommand::Plan(args) => plan::run(&client, *args, screen).await,
        MigrateCommand::Create(args) => create::run(&client, *args, screen).await,
        MigrateCommand::Stage(args) => stage::run(&client, args, screen).await,
        MigrateCommand::Seal(args) => verbs::seal(&client, args, screen).await,
        MigrateCommand::Start(args) => verbs::start(&client, args, screen).await,
        MigrateCommand::Release(args) => verbs::release(&client, args, screen).await,
        MigrateCommand::Pause(args) => verbs::pause(&client, args, screen).await,
        MigrateCommand::Resume(args) => verbs::resume(&client, args, screen).await,
        MigrateCommand::Cancel(args) => verbs::cancel(&client, args, screen).await,
        MigrateCommand::Rollback(args) => verbs::roll_back(&client, args, screen).await,
        MigrateCommand::Complete(args) => verbs::complete(&client, args, screen).await,
        MigrateCommand::Forget(args) => verbs::forget(&client, args, screen).await,
        MigrateCommand::List(args) => look::list(&client, args, screen).await,
        MigrateCommand::Status(args) => look::status(&client, args, screen).await,
        MigrateCommand::Members(args) => look::members(&client, args, screen).await,
        MigrateCommand::Watch(args) => watch::run(&client, args.name, screen).await,
    }
}
