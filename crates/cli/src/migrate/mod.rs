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

use crate::args::Common;
use crate::failure::Failure;
use crate::parse;
use crate::screen::Screen;

pub(crate) use evacuate::{EvacuateArgs, run as evacuate};

/// Flags of `berth migrate`.
#[derive(Debug, Args)]
pub(crate) struct MigrateArgs {
    #[command(subcommand)]
    command: MigrateCommand,
}

#[derive(Debug, Subcommand)]
enum MigrateCommand {
    /// Say what it would do and take; nothing is written
    Plan(Box<plan::PlanArgs>),
    /// Write a migration down; with device IDs, stage and seal them too
    Create(Box<create::CreateArgs>),
    /// Choose its members, and keep seats for them at the target
    Stage(stage::StageArgs),
    /// Say that its population is complete
    Seal(verbs::StepArgs),
    /// Begin with its first wave
    Start(verbs::StartArgs),
    /// Begin with its next wave
    Release(verbs::ReleaseArgs),
    /// Begin nothing new until it is resumed
    Pause(verbs::StepArgs),
    /// Go on where it was paused
    Resume(verbs::StepArgs),
    /// Let its members go before anything was moved
    Cancel(verbs::StepArgs),
    /// Bring its members back to where they were
    Rollback(verbs::RollBackArgs),
    /// End it for good: it cannot be rolled back any more; or end a rollback that cannot bring all members back
    Complete(verbs::CompleteArgs),
    /// Forget one that has ended, its members and its history
    Forget(verbs::StepArgs),
    /// List migrations
    List(look::ListArgs),
    /// Say how far it is, and what can be done with it
    #[command(aliases = ["get", "show"])]
    Status(look::StatusArgs),
    /// List its members, with how far they are or how they left
    Members(look::MembersArgs),
    /// Follow it until it has ended, is paused, or only waits to be completed by itself
    #[command(
        after_help = "Exit codes: 0 where all have moved, 1 where it is paused, rolled back or cancelled."
    )]
    Watch(NameArgs),
}

/// Which migration.
#[derive(Debug, Clone, Args)]
struct NameArgs {
    /// The migration: its number, such as 17, or migrations/17
    #[arg(value_name = "MIGRATION", value_parser = parse::migration)]
    name: String,
}

pub(crate) async fn run(common: &Common, args: MigrateArgs, screen: &mut Screen) -> Result<u8, Failure> {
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
