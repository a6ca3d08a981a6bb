//! `berth migrate plan`: what a migration would do and take, before anything is written.

use std::collections::BTreeSet;
use std::sync::Arc;

use berth_client::{ApiError, Client, Error, v1};
use clap::Args;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use v1::migration_place::Place;
use v1::migration_spec::Population;

use super::create::SpecArgs;
use super::ids::{Ids, Places, quoted};
use super::{ramp, tell, traffic};
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::options::ReadArgs;
use crate::present;
use crate::screen::{Column, Format, Screen, cell};

/// Chunks that are read ahead of those that wait to be sent.
const CHUNKS_AHEAD: usize = 2;
/// Most enrollments that are read for a plan.
const ENROLLMENTS_MAX: u32 = 50;

const WAVE_COLUMNS: [Column; 3] =
    [Column("WAVE", "/wave"), Column("DEVICES", "/devices"), Column("TAKES", "/takes")];

const SEAT_COLUMNS: [Column; 8] = [
    Column("SEATS AT", "/name"),
    Column("KIND", "/kind"),
    Column("NEEDED", "/needed"),
    Column("FREE", "/free"),
    Column("DEVICES", "/devices"),
    Column("RESERVED", "/reserved"),
    Column("SOFT", "/capacity/soft"),
    Column("HARD", "/capacity/hard"),
];

const PAIR_COLUMNS: [Column; 3] =
    [Column("FROM", "/from"), Column("TO", "/to"), Column("DEVICES", "/devices")];

const CONFLICT_COLUMNS: [Column; 4] = [
    Column("CONFLICT", "/class"),
    Column("DEVICES", "/devices"),
    Column("MEMBERS", "/are_members"),
    Column("SUCH AS", "/such_as"),
];

const LIMIT_COLUMNS: [Column; 5] = [
    Column("LIMIT", "/kind"),
    Column("AT", "/at"),
    Column("UNITS", "/units"),
    Column("A MINUTE", "/per_minute"),
    Column("TAKES", "/takes"),
];

/// Flags of `berth migrate plan`.
#[derive(Debug, Args)]
#[command(after_help = "\
Describe the migration as for `berth migrate create`. Planning changes nothing.
The exit code is 1 if the migration cannot currently be staged in full.")]
pub(super) struct PlanArgs {
    #[command(flatten)]
    spec: SpecArgs,
    /// Number of enrollments to sample, to check that DPS can assign members to the target (at most 50)
    #[arg(long, value_name = "N", default_value_t = ENROLLMENTS_MAX, value_parser = clap::value_parser!(u32).range(..=i64::from(ENROLLMENTS_MAX)))]
    enrollments: u32,
    #[command(flatten)]
    read: ReadArgs,
}

pub(super) async fn run(client: &Client, args: PlanArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (spec, named) = args.spec.into_spec(client).await?;
    if let Some(ids) = &named {
        check(ids, screen)?;
    }
    let next = |plan: &v1::MigrationPlan, token: &str| command_line(&spec, named.as_ref(), plan, token);
    let start = v1::PlanMigrationStart {
        spec: Some(spec.clone()),
        consistency: Some(args.read.consistency),
        enrollments_max: args.enrollments,
        ..Default::default()
    };
    report(client, start, named.as_ref(), next, screen).await
}

/// Requests a plan. Also returns the line numbers of the listed devices.
pub(super) async fn request(
    client: &Client,
    start: v1::PlanMigrationStart,
    named: Option<&Ids>,
) -> Result<(v1::PlanMigrationResponse, Arc<Places>), Error> {
    // Where another node is asked the devices are read again, and stand where they stood.
    let places = Mutex::new(Arc::<Places>::default());
    let readers = Mutex::new(Vec::new());
    let chunks = || {
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        if let Some(ids) = named.cloned() {
            let stand = Arc::<Places>::default();
            *places.lock() = Arc::clone(&stand);
            // A line that became malformed since they were checked is passed over, and a file that went away ends the list:
            // the plan tells how many devices it is of.
            readers.lock().push(tokio::task::spawn_blocking(move || ids.send(&sender, &stand, |_| ())));
        }
        chunks
    };
    let answer = client.plan_migration(start, chunks).await;
    // Passes over piped input share a file offset, so this one must end before the next starts.
    futures_util::future::join_all(readers.into_inner()).await;
    Ok((answer?, places.into_inner()))
}

/// Has a migration planned, and tells what comes of it; `next` is the command line that does it.
pub(super) async fn report(
    client: &Client,
    start: v1::PlanMigrationStart,
    named: Option<&Ids>,
    next: impl FnOnce(&v1::MigrationPlan, &str) -> Option<String>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let mode = start.spec.as_ref().map_or(v1::MigrationMode::Unspecified, v1::MigrationSpec::mode);
    let (answer, places) = request(client, start, named).await?;
    let plan = answer.plan.ok_or_else(|| Failure::refused("the answer tells of no plan"))?;
    let places = named.map(|_| places);
    let next = next(&plan, &answer.plan_token);
    let mut row = told(&plan, places.as_deref());
    if !plan.costs.is_empty() {
        let silent = without_cost(client, &plan).await?;
        if !silent.is_empty() {
            // A difference of which one side is missing would mislead.
            row["costs"] = json!([]);
        }
        row["without_cost"] = silent.into();
    }
    row["plan_token"] = present::text(&answer.plan_token);
    row["next_steps"] = next.iter().cloned().collect();
    row["header"] = present::header(answer.header.as_ref());
    if screen.format == Format::Table {
        draw(mode, &row, screen)?;
    } else {
        screen.one(&row)?;
    }
    Ok(if plan.obstacles.is_empty() { EXIT_DONE } else { EXIT_REFUSED })
}

/// What binds a migration that is under way, in a few words; none where nothing does, or no plan is to be had.
pub(super) async fn binding(client: &Client, name: &str) -> Option<String> {
    let start = v1::PlanMigrationStart { migration: name.to_owned(), ..Default::default() };
    let answer = client.plan_migration(start, || mpsc::channel(1).1).await.ok()?;
    answer.plan?.limits.first().map(bound)
}

pub(super) fn bound(limit: &v1::PlannedLimit) -> String {
    use v1::planned_limit::Place::{Hub, Scope};
    let at = match &limit.place {
        Some(Scope(name) | Hub(name)) => format!(" of {name}"),
        None => String::new(),
    };
    format!("{}{at} binds: {} a minute", present::plan_limit(limit.kind), limit.per_minute)
}

/// Stamps that devices come from or go to, and of which nobody said what they cost: no difference can be told then.
async fn without_cost(client: &Client, plan: &v1::MigrationPlan) -> Result<Vec<String>, Failure> {
    let mut request = v1::GetCapacityRequest::default();
    let hubs: BTreeSet<&str> =
        plan.pairs.iter().flat_map(|pair| [pair.from.as_str(), pair.to.as_str()]).collect();
    let (mut concerned, mut silent) = (BTreeSet::new(), BTreeSet::new());
    loop {
        let page = client.get_capacity(request.clone()).await?;
        let ours = page.hubs.into_iter().filter(|hub| hubs.contains(hub.name.as_str()));
        concerned.extend(ours.map(|hub| hub.stamp));
        let is_silent =
            |stamp: &v1::Usage| stamp.cost.as_ref().is_none_or(|cost| *cost == v1::Cost::default());
        silent.extend(page.stamps.into_iter().filter(is_silent).map(|stamp| stamp.name));
        if page.next_page_token.is_empty() {
            return Ok(concerned.intersection(&silent).cloned().collect());
        }
        request.page_token = page.next_page_token;
    }
}

/// Refuses malformed IDs before the cluster is asked.
fn check(ids: &Ids, screen: &mut Screen) -> Result<(), Failure> {
    let mut bad = 0_u64;
    let good = ids.scan(|line| {
        bad += 1;
        screen.remark(&format!("{}: {}", ids.place(line.line), line.problem));
    })?;
    if bad > 0 {
        let (all, told) = (bad + good, ids.told());
        let problem = format!("{bad} of {all} lines of {told} are no device IDs; mend them, then plan again");
        return Err(Failure::refused(problem));
    }
    Ok(())
}

/// A plan as a JSON value; listed devices with their lines.
fn told(plan: &v1::MigrationPlan, places: Option<&Places>) -> Value {
    let takes = |takes: Option<&prost_types::Duration>| takes.map_or(0, present::millis);
    let sample = |device: &v1::PlannedDevice| {
        let line = places.map(|places| places.line(device.ordinal)).filter(|line| *line > 0);
        json!({ "device_id": device.device_id, "line": line })
    };
    let conflict = |told: &v1::PlanConflict| {
        json!({
            "class": present::plan_conflict(told.class),
            "devices": told.devices,
            "excludes": told.excludes,
            "found": (told.found > 0).then_some(told.found),
            "samples": told.samples.iter().map(sample).collect::<Vec<_>>(),
        })
    };
    let read = |told: &v1::PlannedEnrollments| {
        json!({
            "members": told.members,
            "read": told.read,
            "trouble": present::text(&told.trouble),
            "hubs_read": told.hubs_read,
            "messages": if told.hubs_read == 0 { Value::Null } else { told.messages.into() },
        })
    };
    let pair = |told: &v1::PlannedPair| json!({ "from": told.from, "to": told.to, "devices": told.devices });
    let waves = plan.waves.iter().enumerate().map(
        |(at, told)| json!({ "wave": at, "devices": told.devices, "takes_ms": takes(told.takes.as_ref()) }),
    );
    let limit = |told: &v1::PlannedLimit| {
        let (scope, hub) = match &told.place {
            Some(v1::planned_limit::Place::Scope(name)) => (Some(name), None),
            Some(v1::planned_limit::Place::Hub(name)) => (None, Some(name)),
            None => (None, None),
        };
        json!({
            "kind": present::plan_limit(told.kind),
            "scope": scope,
            "hub": hub,
            "per_minute": told.per_minute,
            "units": told.units,
            "takes_ms": takes(told.takes.as_ref()),
            "arithmetic": told.arithmetic,
        })
    };
    let cost = |told: &v1::PlannedCost| json!({ "currency": present::text(&told.currency), "per_month": signed(told.micros_per_month) });
    let turned = |told: &v1::PlannedTraffic| {
        json!({
            "step": told.step.as_ref().map(traffic::step_told),
            "written": told.step.as_ref().map(traffic::written),
            "ttl_ms": told.ttl.as_ref().map(present::millis),
        })
    };
    let obstacle = |error: &v1::ItemError| ApiError::from(error.clone()).to_string();
    json!({
        "population": plan.population,
        "members": plan.members,
        "conflicts": plan.conflicts.iter().map(conflict).collect::<Vec<_>>(),
        "enrollments": plan.enrollments.as_ref().map(read),
        "pairs": plan.pairs.iter().map(pair).collect::<Vec<_>>(),
        "seats": plan.seats.iter().map(seats).collect::<Vec<_>>(),
        "waves": waves.collect::<Vec<_>>(),
        "limits": plan.limits.iter().map(limit).collect::<Vec<_>>(),
        "takes_ms": takes(plan.takes.as_ref()),
        "costs": plan.costs.iter().map(cost).collect::<Vec<_>>(),
        "traffic": plan.traffic.iter().map(turned).collect::<Vec<_>>(),
        "warnings": plan.warnings,
        "obstacles": plan.obstacles.iter().map(obstacle).collect::<Vec<_>>(),
    })
}

fn seats(told: &v1::PlannedSeats) -> Value {
    json!({
        "kind": present::object(told.kind),
        "name": told.name,
        "needed": told.needed,
        "free": told.free,
        "devices": told.devices,
        "reserved": told.reserved,
        "capacity": present::capacity(told.capacity.as_ref()),
        "over_soft": told.over_soft,
    })
}

/// Millionths as a decimal text with their sign.
fn signed(micros: i64) -> String {
    let sign = if micros < 0 { "-" } else { "+" };
    format!("{sign}{}", present::amount(micros.unsigned_abs()))
}

/// How many enrollments the figures go by that only the provisioning service could tell; empty where none was asked for.
fn enrollments(told: &Value) -> String {
    let trouble = match cell(told.get("trouble")) {
        trouble if trouble.is_empty() => trouble,
        trouble => format!("; {trouble}"),
    };
    match told.is_null() {
        true => String::new(),
        false => format!(
            "{} of {} enrollments were read{trouble}",
            cell(told.get("read")),
            cell(told.get("members"))
        ),
    }
}

/// How many messages wait on the hubs that members leave; empty where no hub has told.
fn messages(told: &Value) -> String {
    let about = if told["hubs_read"].as_u64() < told["members"].as_u64() { "about " } else { "" };
    match cell(told.get("messages")) {
        messages if messages.is_empty() => messages,
        messages => format!(
            "{about}{messages} wait for devices and stay behind on their hubs, by {} of them",
            cell(told.get("hubs_read"))
        ),
    }
}

/// Milliseconds as people read them.
fn time(ms: &Value) -> String {
    span(ms.as_u64().unwrap_or(0).div_ceil(1_000))
}

/// Seconds as people read them: in the two greatest units.
pub(super) fn span(seconds: u64) -> String {
    let (days, hours, minutes) = (seconds / 86_400, seconds / 3_600 % 24, seconds / 60 % 60);
    match (days, hours, minutes) {
        (0, 0, 0) => format!("{seconds} s"),
        (0, 0, minutes) => format!("{minutes} min {} s", seconds % 60),
        (0, hours, minutes) => format!("{hours} h {minutes} min"),
        (days, hours, _) => format!("{days} d {hours} h"),
    }
}

/// Draws a plan for people.
fn draw(mode: v1::MigrationMode, row: &Value, screen: &mut Screen) -> Result<(), Failure> {
    let rows = |name: &str| row[name].as_array().cloned().unwrap_or_default();
    let costs = rows("costs").into_iter().map(|cost| {
        format!("{} {}", cell(cost.get("per_month")), cell(cost.get("currency"))).trim_end().to_owned()
            + " a month"
    });
    let costs = match cell(row.get("without_cost")) {
        stamps if stamps.is_empty() => costs.collect::<Vec<_>>().join(", "),
        stamps => format!("unknown: nobody has said what {stamps} costs"),
    };
    let is_cut_over = mode == v1::MigrationMode::CutOver;
    let takes = match is_cut_over {
        true => format!("lookups change at one revision a wave; Azure follows in {}", time(&row["takes_ms"])),
        false => time(&row["takes_ms"]),
    };
    for (word, value) in [
        ("revision", row["header"]["revision"].clone()),
        ("mode", present::migration_mode(mode as i32).into()),
        ("population", row["population"].clone()),
        ("members", row["members"].clone()),
        ("enrolled", enrollments(&row["enrollments"]).into()),
        ("messages", messages(&row["enrollments"]).into()),
        ("takes", takes.into()),
        ("cost", costs.into()),
    ] {
        let value = cell(Some(&value));
        if !value.is_empty() {
            screen.say(&format!("{word:10}  {value}"))?;
        }
    }
    let with_time = |mut row: Value| {
        row["takes"] = time(&row["takes_ms"]).into();
        row
    };
    for told in rows("traffic") {
        let ttl = match told["ttl_ms"].is_null() {
            true => "it is not known for how long DNS remembers".to_owned(),
            false => format!("DNS remembers for {}", time(&told["ttl_ms"])),
        };
        screen.say(&format!("{:10}  {}; {ttl}", "traffic", cell(told.get("written"))))?;
    }
    table(&WAVE_COLUMNS, rows("waves").into_iter().map(with_time).collect(), screen)?;
    table(&PAIR_COLUMNS, rows("pairs"), screen)?;
    let unlimited = |mut row: Value| {
        if row["free"].is_null() {
            row["free"] = "unlimited".into();
        }
        row
    };
    table(&SEAT_COLUMNS, rows("seats").into_iter().map(unlimited).collect(), screen)?;
    let is_part = row["enrollments"]["read"].as_u64() < row["enrollments"]["members"].as_u64();
    let with_samples = |mut row: Value| {
        if is_part && !row["found"].is_null() {
            row["devices"] = format!("about {}", cell(row.get("devices"))).into();
        }
        row["are_members"] = if row["excludes"] == true { "no" } else { "yes" }.into();
        let samples = row["samples"].as_array().cloned().unwrap_or_default();
        let named = samples.iter().map(|sample| match sample["line"].as_u64() {
            Some(line) => format!("{} (line {line})", cell(sample.get("device_id"))),
            None => cell(sample.get("device_id")),
        });
        row["such_as"] = named.collect::<Vec<_>>().join(", ").into();
        row
    };
    table(&CONFLICT_COLUMNS, rows("conflicts").into_iter().map(with_samples).collect(), screen)?;
    let limits = rows("limits").into_iter().map(|mut row| {
        row["at"] = match (&row["hub"], &row["scope"]) {
            (Value::Null, Value::Null) => "the migration".into(),
            (Value::Null, scope) => scope.clone(),
            (hub, _) => hub.clone(),
        };
        with_time(row)
    });
    let limits: Vec<Value> = limits.collect();
    table(&LIMIT_COLUMNS, limits.clone(), screen)?;
    if let Some(binding) = limits.first() {
        screen.say("")?;
        screen.say(&format!("{} at {} binds:", cell(binding.get("kind")), cell(binding.get("at"))))?;
        for line in binding["arithmetic"].as_array().into_iter().flatten() {
            screen.say(&format!("  {}", cell(Some(line))))?;
        }
    }
    screen.say("")?;
    for (what, word) in [("warnings", "Warning"), ("obstacles", "Obstacle")] {
        for line in rows(what) {
            screen.say(&format!("{word}: {}", cell(Some(&line))))?;
        }
    }
    for line in rows("next_steps") {
        screen.say(&format!("Next: {}", cell(Some(&line))))?;
    }
    Ok(())
}

/// Rows under their headings, with an empty line above; nothing where there are none.
fn table(columns: &[Column], rows: Vec<Value>, screen: &mut Screen) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    screen.say("")?;
    screen.list(columns, &rows)?;
    Ok(())
}

/// The command line that writes the migration down as it was planned; none where something stands in its way.
fn command_line(
    spec: &v1::MigrationSpec,
    ids: Option<&Ids>,
    plan: &v1::MigrationPlan,
    token: &str,
) -> Option<String> {
    if !plan.obstacles.is_empty() {
        return None;
    }
    let mut words = vec!["berth migrate create".to_owned()];
    words
        .push(if spec.mode() == v1::MigrationMode::CutOver { "--cut-over" } else { "--handover" }.to_owned());
    let mut flag = |flag: &str, value: &str| {
        if !value.is_empty() {
            words.push(format!("{flag} {}", quoted(value)));
        }
    };
    if let Some(Population::Selector(selector)) = &spec.population {
        flag("--hub", &selector.hub);
        flag("--stamp", &selector.stamp);
        flag("--scope", &selector.scope);
        let mut labels: Vec<_> =
            selector.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        labels.sort();
        labels.iter().for_each(|label| flag("--label", label));
        if selector.status != 0 {
            flag("--status", &present::status(selector.status).to_ascii_lowercase());
        }
        if selector.basis_points != 0 {
            flag("--percent", &tell::percent(selector.basis_points));
        }
    }
    match spec.target.as_ref().and_then(|target| target.place.as_ref()) {
        Some(Place::Hub(name)) => flag("--to-hub", name),
        Some(Place::Stamp(name)) => flag("--to-stamp", name),
        None => {}
    }
    spec.waves.iter().for_each(|size| flag("--wave", &tell::size(size)));
    spec.routes.iter().for_each(|key| flag("--route", key));
    spec.traffic.iter().for_each(|step| flag("--traffic", &traffic::written(step)));
    flag("--plan", token);
    if let Some(ramp) = &spec.ramp {
        ramp::flags(ramp).iter().for_each(|(name, value)| flag(name, value));
    }
    let is_all = matches!(&spec.population, Some(Population::Selector(selector)) if selector.everything);
    let refuses = plan
        .conflicts
        .iter()
        .any(|conflict| conflict.excludes && conflict.class() != v1::PlanConflictClass::Repeated);
    for (word, is_set) in [
        ("--all", is_all),
        ("--cordon-source", spec.cordon_source),
        ("--overcommit", spec.overcommit),
        ("--automatic", spec.automatic),
        (
            "--abort-rolls-back",
            spec.ramp.as_ref().and_then(|ramp| ramp.abort).is_some_and(|rule| rule.roll_back),
        ),
        ("--on-error continue", ids.is_some() && refuses),
    ] {
        if is_set {
            words.push(word.to_owned());
        }
    }
    words.extend(ids.map(Ids::again));
    Some(words.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_costs_and_words_are_told_as_people_write_them() {
        for (ms, told) in [
            (0, "0 s"),
            (999, "1 s"),
            (61_000, "1 min 1 s"),
            (3_660_000, "1 h 1 min"),
            (90_000_000, "1 d 1 h"),
        ] {
            assert_eq!(time(&json!(ms)), told);
        }
        assert_eq!((signed(-1_500_000), signed(0)), ("-1.5".to_owned(), "+0".to_owned()));
        assert_eq!(quoted("h-1.example"), "h-1.example");
        assert_eq!(quoted("it's so"), r"'it'\''s so'");
    }

    #[test]
    fn the_next_step_is_the_migration_that_was_planned() {
        let selector = v1::DeviceSelector {
            hub: "h1.example".to_owned(),
            labels: [("ring".to_owned(), "2 b".to_owned())].into(),
            status: v1::MappingStatus::Assigned.into(),
            basis_points: 50,
            ..Default::default()
        };
        let spec = v1::MigrationSpec {
            mode: v1::MigrationMode::CutOver.into(),
            population: Some(Population::Selector(selector)),
            target: Some(v1::MigrationPlace { place: Some(Place::Stamp("prod-1".to_owned())) }),
            waves: vec![v1::WaveSize { size: Some(v1::wave_size::Size::BasisPoints(500)) }],
            cordon_source: true,
            ..Default::default()
        };
        let mut plan = v1::MigrationPlan { members: 1, ..Default::default() };
        assert_eq!(
            command_line(&spec, None, &plan, "01ab").unwrap(),
            "berth migrate create --cut-over --hub h1.example --label 'ring=2 b' --status assigned --percent 0.5% \
             --to-stamp prod-1 --wave 5% --plan 01ab --cordon-source"
        );
        plan.obstacles.push(v1::ItemError::default());
        assert_eq!(command_line(&spec, None, &plan, "01ab"), None);
    }
}
