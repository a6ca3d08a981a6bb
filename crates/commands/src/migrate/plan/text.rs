//! Prints a plan as text and tables.

use std::collections::BTreeSet;
use std::io;

use berth_client::v1::{MigrationMode as Mode, PlanLimitKind};
use berth_json::names;
use berth_json::plan::{
    Conflict, CostChange, EnrollmentSample, HubPair, Limit, Plan, PlannedWave, Reservation, SampledDevice,
};
use berth_json::risk::{Risk, RiskKind, RiskKinds, texts};
use berth_proto::convert::CONFLICT_RISKS;

use crate::progress::format_seconds;
use crate::screen::Screen;
use crate::table::{Cell, Column, cell, hub_limit, limit};

const LABEL_WIDTH: usize = 11;

const WAVE_COLUMNS: [Column<PlannedWave>; 3] = [
    Column::new("WAVE", |wave| cell(&wave.wave)),
    Column::new("DEVICES", |wave| cell(&wave.devices)),
    Column::new("DURATION", |wave| Some(format_millis(wave.takes_ms))),
];

const PAIR_COLUMNS: [Column<HubPair>; 3] = [
    Column::new("FROM", |pair| cell(&pair.from)),
    Column::new("TO", |pair| cell(&pair.to)),
    Column::new("DEVICES", |pair| cell(&pair.devices)),
];

const RESERVATION_COLUMNS: [Column<Reservation>; 8] = [
    Column::new("RESERVE AT", |place| cell(&place.name)),
    Column::new("KIND", |place| cell(&place.kind)),
    Column::new("NEEDED", |place| cell(&place.needed)),
    Column::new("FREE", |place| limit(place.free)),
    Column::new("DEVICES", |place| cell(&place.devices)),
    Column::new("RESERVED", |place| cell(&place.reserved)),
    Column::new("SOFT LIMIT", |place| cell(&place.capacity.soft)),
    // Only a stamp can be unlimited.
    Column::new("HARD LIMIT", |place| place.free.map_or(limit(None), |_| hub_limit(&place.capacity))),
];

const LIMIT_COLUMNS: [Column<Limit>; 5] = [
    Column::new("LIMIT", |limit| cell(quota(limit.kind.number()))),
    Column::new("RESOURCE", |limit| cell(resource(limit))),
    Column::new("UNITS", |limit| cell(&limit.units)),
    Column::new("PER MINUTE", |limit| cell(&limit.per_minute)),
    Column::new("DURATION", |limit| Some(format_millis(limit.takes_ms))),
];

fn print_tables(mode: Mode, plan: &Plan, screen: &mut Screen) -> io::Result<()> {
    print_summary(mode, plan, screen)?;
    screen.print_section(&WAVE_COLUMNS, &plan.waves)?;
    screen.print_section(&PAIR_COLUMNS, &plan.pairs)?;
    screen.print_section(&RESERVATION_COLUMNS, &plan.seats)?;
    screen.print_section(&conflict_columns(plan), &plan.conflicts)?;
    screen.print_section(&LIMIT_COLUMNS, &plan.limits)?;
    if let Some(tightest) = plan.limits.first() {
        screen.print_text("")?;
        screen.print_text(&format!(
            "Bottleneck: {} of {}",
            quota(tightest.kind.number()),
            resource(tightest)
        ))?;
        tightest.arithmetic.iter().try_for_each(|line| screen.print_text(&format!("  {line}")))?;
    }
    screen.print_text("")
}

pub(super) fn print(mode: Mode, plan: &Plan, verbose: bool, screen: &mut Screen) -> io::Result<()> {
    let (mut notes, mut findings) = plan.notes_and_warnings();
    if !verbose {
        // The conflicts name the same members, each with its cause.
        findings.retain(|finding| !finding.is(RiskKind::NoLever) || !finding.examples.is_empty());
    }
    let mut warnings = texts(findings);
    if verbose {
        print_tables(mode, plan, screen)?;
    } else {
        screen.print_fields(LABEL_WIDTH, &brief(mode, plan))?;
        notes.retain(|note| note.is(RiskKind::TargetCheck) || note.is(RiskKind::SourceLost));
    }

    let conflicts = plan.conflicts.iter().filter(|conflict| !repeats_risk(conflict, plan));
    warnings.extend(conflicts.map(describe_conflict));
    for (label, lines) in [("Note", &texts(notes)), ("Warning", &warnings), ("Obstacle", &plan.obstacles)] {
        lines.iter().try_for_each(|line| screen.print_text(&format!("{label}: {line}")))?;
    }
    let unaccepted = RiskKinds::from_iter(plan.risks.iter().map(Risk::unaccepted)) - RiskKind::Revoked.into();
    if !unaccepted.is_empty() {
        screen.print_text(&format!("Consent: remove the causes, or add --accept {unaccepted}"))?;
    }
    screen.close_with(&plan.risks);
    plan.next_steps.iter().try_for_each(|step| screen.print_command("Next", step))
}

/// Returns true if one of the plan's risks already describes the conflict.
fn repeats_risk(conflict: &Conflict, plan: &Plan) -> bool {
    let Some((_, kind)) = CONFLICT_RISKS.into_iter().find(|(class, _)| *class == conflict.class()) else {
        return false;
    };
    plan.risks.iter().any(|risk| risk.is(kind))
}

fn brief(mode: Mode, plan: &Plan) -> [(&'static str, Cell); 7] {
    let hubs = |hub: fn(&HubPair) -> &String| match BTreeSet::from_iter(plan.pairs.iter().map(hub)) {
        hubs if hubs.len() > 2 => Some(format!("{} and {} more hubs", hubs.first()?, hubs.len() - 1)),
        hubs => cell(&hubs),
    };
    let sizes = Vec::from_iter(plan.waves.iter().map(|wave| wave.devices.to_string()));
    let waves = match sizes.split_last() {
        Some((last, earlier @ [_, ..])) => format!(" in waves of {} and {last}", earlier.join(", ")),
        _ => String::new(),
    };
    let limit = plan
        .limits
        .first()
        .map(|limit| format!(", limited by {} of {}", quota(limit.kind.number()), resource(limit)));
    let queued = plan.enrollments.as_ref().filter(|sample| sample.messages > Some(0));
    [
        (
            "devices",
            Some(format!("{}, by {}{waves}", plan.members, names::words(names::migration_mode(mode.into())))),
        ),
        ("from", hubs(|pair| &pair.from)),
        ("to", hubs(|pair| &pair.to)),
        ("duration", Some(format_millis(plan.takes_ms) + &limit.unwrap_or_default())),
        ("cost", plan.costs.first().and(describe_costs(plan))),
        ("messages", queued.and_then(describe_messages)),
        ("traffic", cell(&Vec::from_iter(plan.traffic.iter().map(|step| &step.written)))),
    ]
}

fn describe_conflict(conflict: &Conflict) -> String {
    let example = conflict.samples.first().map(example).unwrap_or_default();
    let subject = match conflict.devices {
        1 => example,
        _ => format!("{} devices, such as {example}", estimated_devices(conflict).unwrap_or_default()),
    };
    let verb = if conflict.excludes { "omits" } else { "includes" };
    format!("the move {verb} {subject}: {}", conflict.problem())
}

pub(super) fn quota(kind: i32) -> &'static str {
    match PlanLimitKind::try_from(kind).unwrap_or_default() {
        PlanLimitKind::ScopeShare => "the DPS quota",
        PlanLimitKind::ScopeQuota => "the whole DPS quota",
        PlanLimitKind::ScopeRegistrations => "the DPS registration quota",
        PlanLimitKind::HubRegistry => "the registry quota",
        PlanLimitKind::HubConnections => "the connection quota",
        PlanLimitKind::Rate | PlanLimitKind::Unspecified => "the rate",
    }
}

fn print_summary(mode: Mode, plan: &Plan, screen: &mut Screen) -> io::Result<()> {
    let mut duration = format_millis(plan.takes_ms);
    if mode == Mode::CutOver {
        duration = format!("each wave switches lookups in one revision; updating Azure takes {duration}");
    }
    let mut fields = vec![
        ("revision", plan.header.as_ref().and_then(|header| cell(&header.revision))),
        ("mode", Some(names::words(names::migration_mode(mode.into())))),
        ("population", cell(&plan.population)),
        ("members", cell(&plan.members)),
        ("enrollments", plan.enrollments.as_ref().map(describe_enrollments)),
        ("messages", plan.enrollments.as_ref().and_then(describe_messages)),
        ("duration", Some(duration)),
        ("cost", describe_costs(plan)),
    ];
    for traffic in &plan.traffic {
        let ttl = traffic.ttl_ms.map_or_else(|| "unknown".to_owned(), format_millis);
        let step = traffic.written.as_deref().unwrap_or_default();
        fields.push(("traffic", Some(format!("{step}; DNS TTL {ttl}"))));
    }
    screen.print_fields(LABEL_WIDTH, &fields)
}

fn describe_enrollments(sample: &EnrollmentSample) -> String {
    let error = sample.trouble.as_ref().map(|error| format!("; {error}")).unwrap_or_default();
    format!("{} of {} sampled{error}", sample.read, sample.members)
}

/// Describes the messages queued on the source hubs, if a hub responded.
fn describe_messages(sample: &EnrollmentSample) -> Cell {
    let (messages, sampled) = (sample.messages?, sample.hubs_read);
    let about = if u64::from(sampled) < sample.members { "about " } else { "" };
    let stay = if messages == 1 { "message stays" } else { "messages stay" };
    Some(format!("{about}{messages} queued {stay} on the source hubs (a sample of {sampled})"))
}

fn describe_costs(plan: &Plan) -> Cell {
    match cell(&plan.without_cost) {
        Some(stamps) => Some(format!("unknown: no cost is configured for {stamps}")),
        None => cell(&Vec::from_iter(plan.costs.iter().map(|cost| format_cost(cost) + " per month"))),
    }
}

fn conflict_columns(plan: &Plan) -> [Column<Conflict>; 4] {
    let is_sampled = plan.enrollments.as_ref().is_some_and(|sample| u64::from(sample.read) < sample.members);
    [
        Column::new("CONFLICT", |conflict| Some(names::words(conflict.class))),
        match is_sampled {
            true => Column::new("DEVICES", estimated_devices),
            false => Column::new("DEVICES", |conflict| cell(&conflict.devices)),
        },
        Column::new("INCLUDED", |conflict| cell(if conflict.excludes { "no" } else { "yes" })),
        Column::new("EXAMPLES", |conflict| cell(&Vec::from_iter(conflict.samples.iter().map(example)))),
    ]
}

/// Marks a count that is extrapolated from the enrollment sample.
fn estimated_devices(conflict: &Conflict) -> Cell {
    let about = if conflict.found.is_some() { "about " } else { "" };
    Some(format!("{about}{}", conflict.devices))
}

fn example(device: &SampledDevice) -> String {
    match device.line {
        Some(line) => format!("{} (line {line})", device.device_id),
        None => device.device_id.clone(),
    }
}

fn resource(limit: &Limit) -> &str {
    limit.hub.as_deref().or(limit.scope.as_deref()).unwrap_or("the migration")
}

pub(in crate::migrate) fn format_cost(cost: &CostChange) -> String {
    match &cost.currency {
        Some(currency) => format!("{} {currency}", cost.per_month),
        None => cost.per_month.clone(),
    }
}

pub(in crate::migrate) fn format_millis(ms: u64) -> String {
    format_seconds(ms.div_ceil(1_000))
}
