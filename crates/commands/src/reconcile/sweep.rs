//! `berth reconcile sweep`: starts, estimates, watches or cancels a sweep.

use std::time::Duration;

use berth_client::{Client, v1};
use berth_core::risk::RiskKind;
use berth_core::{counted, pluralize};
use berth_json::format;
use berth_json::reconcile::Sweep;
use berth_json::risk::Risk;
use clap::Args;
use serde::Serialize;
use serde_json::json;

use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::options::GlobalArgs;
use crate::progress::Progress;
use crate::screen::Screen;
use crate::table::{Column, cell};
use crate::{observations, present};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often `--watch` starts its sweep again after a leader change.
const RESTARTS_MAX: usize = 3;

/// Flags of `berth reconcile sweep`.
#[derive(Debug, Args)]
#[command(after_help = "\
Exit codes: 1 if a watched sweep is interrupted, incomplete or cancelled by another caller, 3 if there is
no sweep to show.")]
pub(super) struct SweepArgs {
    /// Only this scope's DPS instance and linked hubs
    #[arg(long, conflicts_with = "hub")]
    scope: Option<String>,
    /// Only this hub
    #[arg(long)]
    hub: Option<String>,
    /// Show the running or most recent sweep instead of starting one
    #[arg(long, conflicts_with_all = ["scope", "hub", "dry_run"])]
    status: bool,
    /// Cancel the running sweep; its findings and repairs are kept
    #[arg(long, conflicts_with_all = ["scope", "hub", "dry_run", "status"])]
    cancel: bool,
    /// Show progress until the sweep ends
    #[arg(long, conflicts_with = "dry_run")]
    watch: bool,
    /// Estimate the cost without starting a sweep
    #[arg(long)]
    dry_run: bool,
    /// Reason to write to the node's log
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

/// The estimate for one hub or scope.
#[derive(Serialize)]
struct PlanRow {
    kind: &'static str,
    name: String,
    devices: u64,
    calls: u64,
    seconds: u64,
}

const PLAN_COLUMNS: [Column<PlanRow>; 5] = [
    Column::new("KIND", |row| cell(&row.kind)),
    Column::new("NAME", |row| cell(&row.name)),
    Column::new("DEVICES", |row| cell(&row.devices)),
    Column::new("CALLS", |row| cell(&row.calls)),
    Column::new("SECONDS", |row| cell(&row.seconds)),
];

pub(super) async fn run(common: &GlobalArgs, args: SweepArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let require = |sweep: Option<v1::Sweep>| {
        let message =
            "the current leader has started no sweep; start one with `berth reconcile sweep`".to_owned();
        sweep.ok_or(Failure { code: EXIT_NOT_FOUND, message })
    };
    let request = v1::StartSweepRequest {
        reason: args.reason.clone(),
        validate_only: args.dry_run,
        scope: args.scope.unwrap_or_default(),
        hub: args.hub.unwrap_or_default(),
        ..Default::default()
    };
    let mut sweep = match (args.status, args.cancel) {
        (true, _) => require(client.sweep().await?.sweep)?,
        (false, true) => {
            let request = v1::CancelSweepRequest { reason: args.reason, number: 0 };
            require(client.cancel_sweep(request).await?.sweep)?
        }
        (false, false) => {
            let response = client.start_sweep(request.clone()).await?;
            if args.dry_run {
                return print_plan(&response, screen);
            }
            response.sweep.ok_or_else(|| Failure::refused("invalid response: the sweep is missing"))?
        }
    };
    if args.watch && (args.status || args.cancel) {
        sweep = watch(&client, sweep, screen).await?;
    } else if args.watch {
        sweep = watch_and_restart(&client, sweep, &request, screen).await?;
    }
    let has_ended = sweep.state() != v1::SweepState::Running;
    let observed = if has_ended { observations::read(&client, "").await } else { Default::default() };
    let hubs_changed = hubs_changed(&sweep, &observed);
    screen.attach("hubs_changed", json!(hubs_changed));
    let mut lines = summary_lines(&sweep, hubs_changed);
    if has_ended {
        let mut findings = observed.findings;
        // The summary already lists the problems.
        findings.retain(|finding| sweep.problems.is_empty() || !finding.is(RiskKind::SweepGap));
        lines.extend(findings.iter().map(|finding| format!("Warning: {}", finding.text)));
        screen.attach("findings", json!(format::each(&findings, Risk::new)));
    }
    screen.print_result(&lines.join("\n"), &Sweep::new(&sweep))?;
    Ok(match sweep.state() {
        v1::SweepState::Incomplete | v1::SweepState::Interrupted if args.watch => EXIT_REFUSED,
        v1::SweepState::Cancelled if args.watch && !args.cancel => EXIT_REFUSED,
        _ => EXIT_DONE,
    })
}

fn print_plan(response: &v1::StartSweepResponse, screen: &mut Screen) -> Result<u8, Failure> {
    let rows: Vec<_> = response.plan.iter().map(plan_row).collect();
    let seconds = seconds(response.takes);
    let calls = response.calls;
    screen.print_table(&PLAN_COLUMNS, &rows)?;
    screen.print_result(
        &format!("Estimate: {calls} and {seconds} s for the devices in the directory. New devices and mismatches need more, and so can enrolled devices without a scope.", calls = counted(calls, "call")),
        &json!({ "calls": calls, "seconds": seconds, "plan": rows }),
    )?;
    Ok(EXIT_DONE)
}

fn plan_row(place: &v1::PlannedPlace) -> PlanRow {
    let (kind, name) = match &place.place {
        Some(v1::planned_place::Place::Hub(name)) => ("HUB", name.as_str()),
        Some(v1::planned_place::Place::Scope(name)) => ("SCOPE", name.as_str()),
        None => ("UNKNOWN", ""),
    };
    let seconds = seconds(place.takes);
    PlanRow { kind, name: name.to_owned(), devices: place.devices, calls: place.calls, seconds }
}

fn seconds(duration: Option<prost_types::Duration>) -> u64 {
    duration.as_ref().map_or(0, present::millis) / 1_000
}

/// Watches a sweep that this command has started, and repeats `request` if a leader change interrupts it.
async fn watch_and_restart(
    client: &Client,
    started: v1::Sweep,
    request: &v1::StartSweepRequest,
    screen: &mut Screen,
) -> Result<v1::Sweep, Failure> {
    let mut sweep = watch(client, started, screen).await?;
    for _ in 0..RESTARTS_MAX {
        if sweep.state() != v1::SweepState::Interrupted {
            break;
        }
        // If the new leader refuses, for example because it runs a sweep of its own, the interruption is the result.
        let response = client.start_sweep(request.clone()).await;
        let Some(next) = response.ok().and_then(|response| response.sweep) else { break };
        screen.print_diagnostic("the leader changed, so the sweep starts again; its changes so far are kept");
        sweep = watch(client, next, screen).await?;
    }
    Ok(sweep)
}

/// Polls until the sweep ends. The start time distinguishes it from another leader's sweep with the same
/// number.
async fn watch(client: &Client, mut sweep: v1::Sweep, screen: &mut Screen) -> Result<v1::Sweep, Failure> {
    let (number, began) = (sweep.number, sweep.began);
    let mut progress = Progress::new("pages read", None);
    while sweep.state() == v1::SweepState::Running {
        let phase = present::words(present::sweep_phase(sweep.phase));
        let drift: u64 = sweep.found.iter().map(|class| class.count).sum();
        let suffix = format!(
            "; {phase}, {} verified, {} added, {drift} with drift",
            counted(sweep.verified, "device"),
            sweep.adopted
        );
        progress.estimate_total(sweep.left.map(|_| sweep.pages_expected));
        progress.set_time_left(sweep.left.and_then(|left| left.try_into().ok()));
        progress.update_with_suffix(sweep.pages, &suffix, screen);
        tokio::time::sleep(POLL_INTERVAL).await;
        match client.sweep().await?.sweep {
            Some(current) if (current.number, current.began) == (number, began) => sweep = current,
            // A sweep does not survive a leader change.
            _ => sweep.state = v1::SweepState::Interrupted.into(),
        }
    }
    progress.finish();
    Ok(sweep)
}

/// Returns `None` if the leader has not responded, or describes another sweep.
fn hubs_changed(sweep: &v1::Sweep, observed: &v1::GetObservationsResponse) -> Option<u64> {
    (observed.sweep_began? == sweep.began?).then_some(observed.sweep_hubs_changed)
}

/// Describes a sweep in sentences. Omits counters that are zero.
fn summary_lines(sweep: &v1::Sweep, hubs_changed: Option<u64>) -> Vec<String> {
    let time = |time| format::time(time).unwrap_or_default();
    let filter = match (sweep.scope.as_str(), sweep.hub.as_str()) {
        ("", "") => String::new(),
        (scope, "") => format!(" of scope {scope}"),
        (_, hub) => format!(" of hub {hub}"),
    };
    let state = present::sweep_state(sweep.state);
    let end = match (sweep.ended, sweep.left) {
        (Some(_), _) => format!("ended {}", time(sweep.ended)),
        (None, Some(_)) => format!("about {} s left", seconds(sweep.left)),
        (None, None) => "time left unknown".to_owned(),
    };
    let expected =
        if sweep.left.is_some() { format!(" of about {}", sweep.pages_expected) } else { String::new() };
    let mut lines =
        vec![format!("Sweep {}{filter} is {state}: started {}, {end}.", sweep.number, time(sweep.began))];
    lines.push(format!(
        "Azure listed {} on {}{expected} {}; Berth verified {} individually.",
        counted(sweep.rows, "row"),
        sweep.pages,
        pluralize("page", if sweep.left.is_some() { sweep.pages_expected } else { sweep.pages }),
        counted(sweep.verified, "device")
    ));
    let list_nonzero = |counts: &[(u64, &str, &str)]| {
        let nonzero = counts.iter().filter(|(count, ..)| *count > 0);
        let parts =
            nonzero.map(|(count, noun, label)| format!("{count} {} {label}", pluralize(noun, *count)));
        Vec::from_iter(parts).join(", ")
    };
    let found = sweep.found.iter().filter(|found| found.count > 0);
    let found = Vec::from_iter(found.map(|found| format!("{} {}", found.count, present::drift(found.class))));
    let hubs = hubs_changed.map(|count| format!(" ({count} with another hub)")).unwrap_or_default();
    let changed = list_nonzero(&[
        (sweep.repaired, "mapping", &format!("updated to match Azure{hubs}")),
        (sweep.enforced, "enrollment", "updated to match the directory"),
        (sweep.adopted, "device", "added"),
        (sweep.released, "expired placement", "released"),
    ]);
    let unresolved = list_nonzero(&[
        (sweep.waiting, "device", "awaiting verification"),
        (sweep.unverified, "device", "could not be verified"),
        (sweep.odd_rows, "row", "could not be parsed"),
        (sweep.distrusted_listings, "listing", "incomplete"),
    ]);
    lines.push(if !found.is_empty() {
        format!("Drift: {}; `berth reconcile drift` lists them.", found.join(", "))
    } else if sweep.state() == v1::SweepState::Completed && unresolved.is_empty() {
        "No unresolved drift was found.".to_owned()
    } else {
        "The sweep has found no drift so far, but it has not compared everything.".to_owned()
    });
    for (heading, list) in [("Changed", changed), ("Unresolved", unresolved)] {
        if !list.is_empty() {
            lines.push(format!("{heading}: {list}."));
        }
    }
    lines.extend(sweep.problems.iter().map(|problem| format!("Problem: {problem}")));
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_invents_no_estimate() {
        let sweep = v1::Sweep {
            state: v1::SweepState::Running.into(),
            pages: 70,
            pages_expected: 4,
            ..Default::default()
        };
        let lines = summary_lines(&sweep, None);
        assert!(lines[0].ends_with("time left unknown.") && lines[1].contains("on 70 pages"), "{lines:?}");
    }

    #[test]
    fn changed_hubs_are_counted_only_for_the_same_sweep() {
        let at = |seconds| Some(prost_types::Timestamp { seconds, nanos: 0 });
        let sweep = v1::Sweep { began: at(1), ..Default::default() };
        let mut observed = v1::GetObservationsResponse::default();
        for (began, expected) in [(None, None), (at(2), None), (at(1), Some(0))] {
            observed.sweep_began = began;
            assert_eq!(hubs_changed(&sweep, &observed), expected);
        }
    }

    #[test]
    fn summary_rules_out_drift_only_after_a_complete_comparison() {
        let verdict = |state: v1::SweepState, unverified| {
            let sweep = v1::Sweep { state: state.into(), unverified, ..Default::default() };
            summary_lines(&sweep, None).remove(2)
        };
        assert_eq!(verdict(v1::SweepState::Completed, 0), "No unresolved drift was found.");
        for line in [verdict(v1::SweepState::Completed, 1), verdict(v1::SweepState::Incomplete, 0)] {
            assert!(line.contains("not compared everything"), "{line}");
        }
    }

    #[test]
    fn summary_omits_zero_counters() {
        let sweep = v1::Sweep {
            number: 3,
            state: v1::SweepState::Incomplete.into(),
            ended: Some(prost_types::Timestamp::default()),
            rows: 2_000,
            found: vec![v1::DriftCount { class: v1::DriftClass::WrongHub.into(), count: 2 }],
            enforced: 1,
            problems: vec!["h1 has no credential".to_owned(), "h2 has none".to_owned()],
            ..Default::default()
        };
        let lines = summary_lines(&sweep, None);
        assert!(lines[0].starts_with("Sweep 3 is INCOMPLETE"), "{lines:?}");
        assert_eq!(
            lines[2..],
            [
                "Drift: 2 WRONG_HUB; `berth reconcile drift` lists them.",
                "Changed: 1 enrollment updated to match the directory.",
                "Problem: h1 has no credential",
                "Problem: h2 has none",
            ]
        );
    }
}
