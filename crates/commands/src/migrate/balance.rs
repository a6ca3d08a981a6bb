//! `berth balance`: plans moves between hubs, and creates their migrations on request.

use std::io;
use std::time::Duration;

use berth_client::{ApiError, Client, Error, v1};
use berth_core::balance::format_fill;
use berth_core::counted;
use berth_json::common::Header;
use berth_json::format::{each, text};
use berth_json::plan::CostChange;
use berth_json::risk::Risk;
use berth_ops::review::Review;
use berth_proto::convert::duration_message;
use clap::Args;
use serde_json::{Value, json};

use super::consent::{self, AcceptArgs};
use super::evacuate::resolve_place;
use super::plan::text::{format_cost, format_millis};
use super::ramp::RampArgs;
use super::{render, review};
use crate::failure::{EXIT_DONE, EXIT_REFUSED, EXIT_UNAVAILABLE, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};
use crate::table::{Column, cell};
use crate::{parse, present, prompt};

/// Staging millions of devices outlasts the usual timeout. This is the server's maximum for the call.
const CREATE_TIMEOUT: Duration = Duration::from_secs(300);
const BRIEF_ROWS: usize = 6;

const HUB_COLUMNS: [Column<v1::BalanceHub>; 6] = [
    Column::new("HUB", |hub| cell(&hub.hub)),
    Column::new("CAPACITY", |hub| cell(&hub.capacity)),
    Column::new("DEVICES", |hub| cell(&hub.devices_before)),
    Column::new("FULL", |hub| fill(hub, hub.devices_before)),
    Column::new("DEVICES AFTER", |hub| cell(&hub.devices_after)),
    Column::new("FULL AFTER", |hub| fill(hub, hub.devices_after)),
];

/// Flags of `berth balance`.
#[derive(Debug, Args)]
#[command(after_help = "\
Without --create, nothing changes. Members of migrations count at their destination, so repeating
--create does not repeat moves. The exit code is 1 if the plan reports a problem, such as missing capacity.")]
pub struct BalanceArgs {
    /// Empty this hub or stamp instead of evening out the hubs; --create also cordons it
    #[arg(long, value_name = "HUB|STAMP")]
    empty: Option<String>,
    /// Allowed difference between the fullest and the emptiest hub, in percentage points
    #[arg(long, value_name = "POINTS", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=100))]
    tolerance: u32,
    /// Allow moves between stamps that differ in this label, such as region (repeatable)
    #[arg(long, value_name = "KEY", value_delimiter = ',')]
    across: Vec<String>,
    /// Move only devices with this label (repeatable; all must match)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    labels: Vec<(String, String)>,
    /// Plan only as many devices as Azure's throttles allow in this time
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = parse::duration)]
    within: Duration,
    /// Create and stage a migration for each move; no device moves until you start it
    #[arg(long)]
    create: bool,
    /// Create cut-overs instead of handovers
    #[arg(long, requires = "create")]
    cut_over: bool,
    /// Let the leader start and complete the migrations
    #[arg(long, requires = "create")]
    automatic: bool,
    /// Reason to record with the migrations [default: each move's reason]
    #[arg(long, requires = "create")]
    reason: Option<String>,
    /// Fail if a target hub cannot serve the devices, or if the target check cannot finish
    #[arg(long, requires = "create")]
    require_target: bool,
    /// Do not ask for confirmation on a terminal; this accepts no risk
    #[arg(long, short, requires = "create")]
    yes: bool,
    #[command(flatten)]
    accept: AcceptArgs,
    /// Show all hubs and moves, and the reason for each move
    #[arg(long, short)]
    verbose: bool,
    #[command(flatten)]
    ramp: RampArgs,
}

pub async fn run(common: &GlobalArgs, args: BalanceArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let disconnect = args.ramp.nudge.disconnect();
    let mut ramp = args.ramp.into_message()?;
    if (ramp.is_some() || disconnect.is_some()) && !args.create {
        return Err(Failure::usage("rates, abort rules and nudges apply to migrations; add --create"));
    }
    let client = common.client()?;
    if let Some(disconnect) = disconnect {
        disconnect.check()?;
    }
    let empty = match &args.empty {
        Some(name) => Some(resolve_place(&client, name).await?.into_message()),
        None => None,
    };
    let mut spec = v1::BalanceSpec {
        accept: args.accept.names(),
        empty,
        tolerance_points: args.tolerance,
        across: args.across,
        labels: args.labels.into_iter().collect(),
        within: Some(duration_message(args.within)),
    };
    let has_nudge = disconnect.is_some()
        || ramp.as_ref().is_some_and(|ramp| !ramp.nudge_method.is_empty() || !ramp.nudge_property.is_empty());
    let preview = preview(&client, Some(spec.clone()), args.cut_over, has_nudge).await?;
    let plan = preview.plan.unwrap_or_default();
    let review = Review::of_balance(&plan);
    if args.require_target && !plan.moves.is_empty() {
        review::require_target(&review)?;
    }
    review::report(&review, screen);
    let (header, plan) = if args.create {
        if review.needs_consent() && prompt::should_ask(args.yes, None, screen) {
            consent::ask("Create the migrations", review.losses(), "plan", &review, screen).await?;
            spec.accept.extend(review.losses().names());
        } else {
            review.refuse(review.losses())?;
        }
        if let Some(disconnect) = disconnect {
            disconnect.add_to(&mut ramp);
        }
        let mode = if args.cut_over { v1::MigrationMode::CutOver } else { v1::MigrationMode::Handover };
        let reason = args.reason.unwrap_or_default();
        let request = v1::CreateBalanceRequest {
            spec: Some(spec),
            reason,
            mode: mode.into(),
            ramp,
            automatic: args.automatic,
        };
        let response = client.with_deadline(CREATE_TIMEOUT).create_balance(request).await.map_err(explain)?;
        (response.header, response.plan.unwrap_or_default())
    } else {
        (preview.header, plan)
    };
    if screen.format == Format::Table {
        print_plan(&plan, args.verbose, screen)?;
        screen.print_text(&conclusion(&plan, args.empty.is_some(), args.automatic))?;
    } else {
        screen.print_object(&balance_json(header.as_ref(), &plan))?;
    }
    screen.flush()?;
    plan.problems.iter().for_each(|problem| screen.print_diagnostic(problem));
    Ok(if plan.problems.is_empty() { EXIT_DONE } else { EXIT_REFUSED })
}

async fn preview(
    client: &Client,
    spec: Option<v1::BalanceSpec>,
    cut_over: bool,
    has_nudge: bool,
) -> Result<v1::PlanBalanceResponse, Error> {
    if cut_over {
        let response =
            client.plan_balance_cut_over(v1::PlanBalanceCutOverRequest { spec, has_nudge }).await?;
        return Ok(v1::PlanBalanceResponse { header: response.header, plan: response.plan });
    }
    client.plan_balance(v1::PlanBalanceRequest { spec, consistency: None }).await
}

/// Replaces the usual advice about request IDs, which this call does not need.
fn explain(error: Error) -> Failure {
    let Some(ApiError::OutcomeUnknown { cause, .. }) = error.api_error() else { return error.into() };
    let message = format!(
        "the call was interrupted ({cause}); run this command again to create the remaining migrations"
    );
    Failure { code: EXIT_UNAVAILABLE, message }
}

/// Converts the response of `PlanBalance` or `CreateBalance` to JSON.
fn balance_json(header: Option<&v1::ResponseHeader>, plan: &v1::BalancePlan) -> Value {
    json!({
        "meets_goal": plan.meets_goal,
        "moves": plan.moves.iter().map(move_json).collect::<Value>(),
        "hubs": plan.hubs.iter().map(hub_json).collect::<Value>(),
        "devices": total_devices(plan),
        "takes_ms": plan.takes.as_ref().map(present::millis),
        "costs": each(&plan.costs, CostChange::new),
        "pending_devices": plan.pending_devices,
        "deferred_devices": plan.deferred_devices,
        "missing_seats": plan.missing_seats,
        "problems": plan.problems,
        "risks": each(&plan.risks, Risk::new),
        "notes": plan.notes,
        "header": header.map(Header::new),
    })
}

fn move_json(planned: &v1::BalanceMove) -> Value {
    json!({
        "from": planned.from,
        "to": planned.to,
        "devices": planned.devices,
        "reason": planned.reason,
        "takes_ms": planned.takes.as_ref().map(present::millis),
        "costs": each(&planned.costs, CostChange::new),
        "migration": text(&planned.migration),
    })
}

fn hub_json(hub: &v1::BalanceHub) -> Value {
    json!({
        "hub": hub.hub,
        "capacity": hub.capacity,
        "devices_before": hub.devices_before,
        "full_before": fill(hub, hub.devices_before),
        "devices_after": hub.devices_after,
        "full_after": fill(hub, hub.devices_after),
    })
}

fn fill(hub: &v1::BalanceHub, devices: u64) -> Option<String> {
    format_fill(devices, hub.capacity?)
}

fn total_devices(plan: &v1::BalancePlan) -> u64 {
    plan.moves.iter().map(|planned| planned.devices).sum()
}

fn print_plan(plan: &v1::BalancePlan, verbose: bool, screen: &mut Screen) -> io::Result<()> {
    let columns = if plan.moves.is_empty() { &HUB_COLUMNS[..4] } else { &HUB_COLUMNS };
    // A small plan fits in ten lines with all its details.
    let verbose = verbose || plan.hubs.len() + 2 * plan.moves.len() <= BRIEF_ROWS;
    if verbose {
        screen.print_table(columns, &plan.hubs)?;
        screen.print_text("")?;
    }
    // The last row counts the hidden moves.
    let is_cut = !verbose && plan.moves.len() > BRIEF_ROWS;
    let (shown, hidden) = plan.moves.split_at(if is_cut { BRIEF_ROWS - 1 } else { plan.moves.len() });
    for v1::BalanceMove { migration, from, to, devices, takes, costs, reason, .. } in shown {
        let prefix = match render::number(migration) {
            "" => String::new(),
            number => format!("Migration {number}: "),
        };
        let effects = describe_effects(*devices, *takes, costs);
        screen.print_text(&format!("{prefix}{from} -> {to}: {effects}"))?;
        if verbose {
            screen.print_text(&format!("  {reason}"))?;
        }
    }
    if !hidden.is_empty() {
        screen.print_text(&format!("and {} more; --verbose lists all moves", hidden.len()))?;
    }
    if plan.moves.len() > 1 {
        let effects = describe_effects(total_devices(plan), plan.takes, &plan.costs);
        screen.print_text(&format!("Total: {effects}"))?;
    }
    for note in &plan.notes {
        screen.print_text(&format!("Note: {note}"))?;
    }
    Ok(())
}

/// Formats the size, time and cost of a move or a plan.
fn describe_effects(devices: u64, takes: Option<prost_types::Duration>, costs: &[v1::PlannedCost]) -> String {
    let cost = match costs {
        [] => "cost per device not set".to_owned(),
        _ => each(costs, |cost| format_cost(&CostChange::new(cost))).join(" and ") + " per month",
    };
    let devices = counted(devices, "device");
    format!("{devices}, {}, {cost}", format_millis(takes.as_ref().map_or(0, present::millis)))
}

fn conclusion(plan: &v1::BalancePlan, empties: bool, is_automatic: bool) -> String {
    let goal = if empties { "empty" } else { "balanced" };
    match plan.moves.first().map(|planned| render::number(&planned.migration)) {
        None if !plan.meets_goal => "no move is possible now".to_owned(),
        None if plan.pending_devices > 0 => format!("{goal} after the open migrations, nothing more to move"),
        None => format!("{goal}, nothing to move"),
        Some("") => "No migration was created. --create stages one for each move.".to_owned(),
        Some(_) if is_automatic => {
            "The leader starts the migrations. `berth migrate list` shows their progress.".to_owned()
        }
        Some(first) => {
            format!("No device moves until you start each migration, as in `berth migrate start {first}`.")
        }
    }
}
