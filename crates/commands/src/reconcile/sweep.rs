//! `berth reconcile sweep`: starts a sweep, says what it would cost, watches it, or calls it off.

use std::time::Duration;

use berth_client::{Client, v1};
use clap::Args;
use serde_json::{Value, json};

use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::options::Common;
use crate::present;
use crate::screen::{Column, Format, Screen};

/// Between two looks at a sweep that is watched.
const LOOK_EVERY: Duration = Duration::from_secs(1);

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

const PLAN_COLUMNS: [Column; 5] = [
    Column("KIND", "/kind"),
    Column("NAME", "/name"),
    Column("DEVICES", "/devices"),
    Column("CALLS", "/calls"),
    Column("SECONDS", "/seconds"),
];

pub(super) async fn run(common: &Common, args: SweepArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let begun = |sweep: Option<v1::Sweep>| {
        let message = "the leader has begun no sweep".to_owned();
        sweep.ok_or(Failure { code: EXIT_NOT_FOUND, message })
    };
    let mut sweep = match (args.status, args.cancel) {
        (true, _) => begun(client.sweep().await?.sweep)?,
        (false, true) => {
            let request = v1::CancelSweepRequest { reason: args.reason, number: 0 };
            begun(client.cancel_sweep(request).await?.sweep)?
        }
        (false, false) => {
            let request = v1::StartSweepRequest {
                reason: args.reason,
                validate_only: args.dry_run,
                scope: args.scope.unwrap_or_default(),
                hub: args.hub.unwrap_or_default(),
                ..Default::default()
            };
            let answer = client.start_sweep(request).await?;
            if args.dry_run {
                return tell_plan(&answer, screen);
            }
            answer.sweep.ok_or_else(|| Failure::refused("the answer tells of no sweep"))?
        }
    };
    if args.watch {
        sweep = watch(&client, sweep, screen).await?;
    }
    match screen.format {
        Format::Table => told(&sweep).iter().try_for_each(|line| screen.say(line))?,
        Format::Json | Format::Jsonl => screen.one(&row_of(&sweep))?,
    }
    Ok(match sweep.state() {
        v1::SweepState::Incomplete | v1::SweepState::Interrupted if args.watch => EXIT_REFUSED,
        v1::SweepState::Cancelled if args.watch && !args.cancel => EXIT_REFUSED,
        _ => EXIT_DONE,
    })
}

fn tell_plan(answer: &v1::StartSweepResponse, screen: &mut Screen) -> Result<u8, Failure> {
    let rows: Vec<Value> = answer.plan.iter().map(place).collect();
    let seconds = answer.takes.as_ref().map(present::millis).unwrap_or_default() / 1_000;
    if screen.format == Format::Table {
        screen.list(&PLAN_COLUMNS, &rows)?;
        screen
            .say(&format!("{} calls, at least {seconds} s; what is odd is verified on top", answer.calls))?;
    } else {
        screen.one(&json!({ "calls": answer.calls, "seconds": seconds, "plan": rows }))?;
    }
    Ok(EXIT_DONE)
}

fn place(place: &v1::PlannedPlace) -> Value {
    let (kind, name) = match &place.place {
        Some(v1::planned_place::Place::Hub(name)) => ("HUB", name.as_str()),
        Some(v1::planned_place::Place::Scope(name)) => ("SCOPE", name.as_str()),
        None => ("UNKNOWN", ""),
    };
    json!({
        "kind": kind,
        "name": name,
        "devices": place.devices,
        "calls": place.calls,
        "seconds": place.takes.as_ref().map(present::millis).unwrap_or_default() / 1_000,
    })
}

/// Waits for the end of a sweep. One that another leader began since is not taken for it.
async fn watch(client: &Client, mut sweep: v1::Sweep, screen: &mut Screen) -> Result<v1::Sweep, Failure> {
    let (number, began) = (sweep.number, sweep.began);
    let mut last = String::new();
    while sweep.state() == v1::SweepState::Running {
        let line = format!(
            "{}: {} of about {} pages, {} verified, {} in disagreement",
            present::sweep_phase(sweep.phase),
            sweep.pages,
            sweep.pages_expected,
            sweep.verified,
            sweep.found.iter().map(|found| found.count).sum::<u64>(),
        );
        if line != last {
            screen.remark(&line);
            last = line;
        }
        tokio::time::sleep(LOOK_EVERY).await;
        match client.sweep().await?.sweep {
            Some(told) if (told.number, told.began) == (number, began) => sweep = told,
            // The leader changed, and its sweep ended with it.
            _ => sweep.state = v1::SweepState::Interrupted.into(),
        }
    }
    Ok(sweep)
}

/// A sweep as people read it: what is zero is left out.
fn told(sweep: &v1::Sweep) -> Vec<String> {
    let time = |time: Option<&prost_types::Timestamp>| time.map_or_else(String::new, ToString::to_string);
    let of = match (sweep.scope.as_str(), sweep.hub.as_str()) {
        ("", "") => String::new(),
        (scope, "") => format!(" of scope {scope}"),
        (_, hub) => format!(" of hub {hub}"),
    };
    let state = present::sweep_state(sweep.state);
    let mut lines = vec![match &sweep.ended {
        Some(_) => format!(
            "Sweep {}{of} is {state}: from {} to {}.",
            sweep.number,
            time(sweep.began.as_ref()),
            time(sweep.ended.as_ref())
        ),
        None => format!(
            "Sweep {}{of} is {state} since {}, some {} s are left.",
            sweep.number,
            time(sweep.began.as_ref()),
            sweep.left.as_ref().map(present::millis).unwrap_or_default() / 1_000
        ),
    }];
    lines.push(format!(
        "Azure listed {} entries on {} of about {} pages; {} devices were verified one by one.",
        sweep.rows, sweep.pages, sweep.pages_expected, sweep.verified
    ));
    let counted = |counts: &[(u64, &str)]| {
        let there = counts.iter().filter(|(count, _)| *count > 0);
        there.map(|(count, what)| format!("{count} {what}")).collect::<Vec<_>>().join(", ")
    };
    let found: Vec<_> = sweep.found.iter().map(|found| (found.count, present::drift(found.class))).collect();
    let changed = counted(&[
        (sweep.repaired, "mappings follow Azure"),
        (sweep.enforced, "enrollments follow the directory"),
        (sweep.adopted, "devices were taken in"),
        (sweep.released, "placements were released"),
    ]);
    let open = counted(&[
        (sweep.waiting, "devices wait to be verified"),
        (sweep.unverified, "devices could not be verified"),
        (sweep.odd_rows, "entries could not be read"),
        (sweep.distrusted_listings, "listings were not trusted"),
    ]);
    match counted(&found) {
        none if none.is_empty() => lines.push("Nothing is known to disagree.".to_owned()),
        found => lines.push(format!("In disagreement: {found}; `berth reconcile drift` lists them.")),
    }
    for (word, told) in [("Changed", changed), ("Left open", open)] {
        if !told.is_empty() {
            lines.push(format!("{word}: {told}."));
        }
    }
    lines.extend(sweep.problems.iter().map(|problem| format!("Problem: {problem}")));
    lines
}

fn row_of(sweep: &v1::Sweep) -> Value {
    let text = |text: &str| if text.is_empty() { Value::Null } else { text.into() };
    let found = sweep.found.iter().map(|found| (present::drift(found.class).to_owned(), found.count.into()));
    json!({
        "number": sweep.number,
        "state": present::sweep_state(sweep.state),
        "phase": if sweep.phase == 0 { Value::Null } else { present::sweep_phase(sweep.phase).into() },
        "began": sweep.began.as_ref().map(ToString::to_string),
        "ended": sweep.ended.as_ref().map(ToString::to_string),
        "scope": text(&sweep.scope),
        "hub": text(&sweep.hub),
        "pages": sweep.pages,
        "pages_expected": sweep.pages_expected,
        "rows": sweep.rows,
        "odd_rows": sweep.odd_rows,
        "distrusted_listings": sweep.distrusted_listings,
        "walked": sweep.walked,
        "waiting": sweep.waiting,
        "verified": sweep.verified,
        "found": found.collect::<serde_json::Map<String, Value>>(),
        "repaired": sweep.repaired,
        "adopted": sweep.adopted,
        "released": sweep.released,
        "enforced": sweep.enforced,
        "unverified": sweep.unverified,
        "problems": sweep.problems,
        "left_ms": sweep.left.as_ref().map(present::millis),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sweep_is_a_few_sentences() {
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
        let lines = told(&sweep);
        assert!(lines[0].starts_with("Sweep 3 is INCOMPLETE"), "{lines:?}");
        assert_eq!(
            lines[2..],
            [
                "In disagreement: 2 WRONG_HUB; `berth reconcile drift` lists them.",
                "Changed: 1 enrollments follow the directory.",
                "Problem: h1 has no credential",
                "Problem: h2 has none",
            ]
        );
    }
}
