//! `berth migrate rollback`: shows what a rollback will do to the devices, and starts it.

use berth_client::Client;
use berth_json::migration::{RollbackPlan, number};
use berth_ops::action::{Action, Context, RollbackInput};
use berth_ops::review::Review;
use clap::Args;

use super::actions::{self, StepArgs};
use super::consent::{self, AcceptArgs};
use super::nudge::NudgeArgs;
use super::plan::text::format_millis;
use super::{next, review};
use crate::failure::Failure;
use crate::prompt;
use crate::screen::{Format, Screen};

#[derive(Debug, Args)]
#[command(after_help = "\
The lookups of a handover, and of an evacuation with --source-lost, follow each device home, unless you pass --now.
Those of any other cut-over return at once, unless you pass --follow.
Devices that are still on the target are then unreachable until they register again.
On a terminal, the command shows its plan and asks for confirmation.")]
pub(super) struct RollBackArgs {
    #[command(flatten)]
    step: StepArgs,
    /// Switch all mappings to the source immediately, without waiting for devices to re-register; also corrects a rollback that follows them
    #[arg(long)]
    now: bool,
    /// Switch each mapping when its device is back at the source; also corrects a rollback that switched them all
    #[arg(long, conflicts_with = "now")]
    follow: bool,
    /// Do not ask for confirmation on a terminal; this accepts no risk
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    accept: AcceptArgs,
    #[command(flatten)]
    nudge: NudgeArgs,
}

pub(super) async fn run(client: &Client, args: RollBackArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (step, name) = (&args.step, args.step.migration.name.as_str());
    let mut input = RollbackInput {
        now: args.now,
        follow: args.follow,
        nudge: Some(args.nudge.into_input()),
        accept: args.accept.names(),
    };
    // A retry under the same request ID must not fail because its first attempt has changed the phase.
    if step.write.request_id.is_empty() {
        let context = Context {
            dry_run: true,
            expected_revision: step.if_revision,
            ..actions::context(name, &step.write)
        };
        let action = Action::RollBack(input.clone());
        if let Err(error) = action.clone().run(client, context).await {
            return Err(next::explain(client, name, &action, error).await);
        }
    }
    let planned = input.plan(client, name).await;
    if let Ok(plan) = &planned {
        print_plan(plan, screen);
    }
    let review = Review::of_rollback(&planned);
    review::report(&review, screen);
    let mut losses = review.losses();
    let is_dry_run = step.write.dry_run;
    if !is_dry_run && prompt::should_ask(args.yes, None, screen) {
        consent::ask(
            &format!("Roll back migration {} now", number(name)),
            losses,
            "rollback",
            &review,
            screen,
        )
        .await?;
        input.accept.extend(std::mem::take(&mut losses).names());
    }
    // Until the rollback has started, `resume` would accept these losses for the move itself, and end its pause.
    let remedy = if is_dry_run {
        format!("add --accept {losses}")
    } else {
        format!("run `berth migrate resume {} --accept {losses}`", number(name))
    };
    let code = actions::run(client, args.step, Action::RollBack(input), screen).await?;
    if !losses.is_empty() {
        screen.print_diagnostic(&format!(
            "warning: the rollback holds the members that would lose data; remove the causes, or {remedy}"
        ));
    }
    Ok(code)
}

/// Uses stderr, because scripts read the result from the first line of stdout.
fn print_plan(plan: &RollbackPlan, screen: &mut Screen) {
    screen.attach("plan", serde_json::json!(plan));
    let time = plan.takes_ms.map(|ms| format!(", in about {}", format_millis(ms))).unwrap_or_default();
    if screen.format == Format::Table {
        let (devices, unreachable) = (plan.devices, plan.unreachable);
        screen
            .print_note(&format!("Devices to return: {devices}{time}. Unreachable at first: {unreachable}."));
    }
}
