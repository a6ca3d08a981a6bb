//! `berth migrate plan`: previews a migration without writing anything.

pub(super) mod text;

use std::sync::Arc;

use berth_client::{Client, Error, v1};
use berth_io::shell;
use berth_json::plan::{ENROLLMENTS_MAX, Plan, PlanContext};
use berth_json::risk::RiskKind;
use berth_ops::review::Planner;
use berth_ops::start::Disconnect;
use clap::Args;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use v1::MigrationMode as Mode;
use v1::migration_place::Place;
use v1::migration_spec::Population;

use super::ids::{IdList, LineIndex};
use super::spec::SpecArgs;
use super::{ramp, render, traffic};
use crate::failure::{EXIT_DONE, EXIT_REFUSED, Failure};
use crate::options::ReadArgs;
use crate::present;
use crate::screen::{Format, Screen};

/// Maximum number of chunks waiting to be sent.
const CHUNKS_AHEAD: usize = 2;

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
    /// Show all waves, hubs, limits and notes, and the plan token
    #[arg(long, short)]
    verbose: bool,
    #[command(flatten)]
    read: ReadArgs,
}

pub(super) async fn run(client: &Client, args: PlanArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let disconnect = args.spec.ramp.nudge.disconnect();
    let (spec, listed) = args.spec.into_spec(client, screen).await?;
    if let Some(ids) = &listed {
        ids.validate("; fix them and plan again", screen)?;
    }
    let mut planned = spec.clone();
    if let Some(disconnect) = disconnect {
        disconnect.add_to(&mut planned.ramp);
    }
    let start = v1::PlanMigrationStart {
        spec: Some(planned),
        consistency: Some(args.read.consistency),
        enrollments_max: args.enrollments,
        ..Default::default()
    };
    let planner = ListPlanner::new(client, listed.as_ref());
    let response = planner.plan(start).await?;
    let mut plan = planner.describe(&response).await?;
    let is_full = args.verbose || screen.format != Format::Table;
    plan.next_steps.extend(command_line(&spec, disconnect, listed.as_ref(), &plan, is_full));
    print(spec.mode(), &plan, args.verbose, screen)
}

/// Requests plans, and remembers the line number of each listed device.
pub(super) struct ListPlanner<'a> {
    client: &'a Client,
    listed: Option<&'a IdList>,
    /// A retry on another node reads the list again and rebuilds the index.
    line_index: Mutex<Arc<LineIndex>>,
}

impl Planner for ListPlanner<'_> {
    type Error = Error;

    async fn plan(&self, start: v1::PlanMigrationStart) -> Result<v1::PlanMigrationResponse, Error> {
        let readers = Mutex::new(Vec::new());
        let chunks = || {
            let (sender, chunks) = berth_host::blocking_channel(CHUNKS_AHEAD);
            if let Some(ids) = self.listed.cloned() {
                let index = Arc::<LineIndex>::default();
                *self.line_index.lock() = Arc::clone(&index);
                // Read errors are ignored, because the list was validated earlier. If the file has changed since
                // then, the plan's population shows how many devices were sent.
                readers.lock().push(berth_host::spawn_blocking(move || ids.send(&sender, &index, |_| ())));
            }
            chunks
        };
        let response = self.client.plan_migration(start, chunks).await;
        // Passes over piped input share a file offset, so this one must end before the next starts.
        futures_util::future::join_all(readers.into_inner()).await;
        response
    }
}

impl<'a> ListPlanner<'a> {
    pub(super) fn new(client: &'a Client, listed: Option<&'a IdList>) -> Self {
        Self { client, listed, line_index: Mutex::default() }
    }

    /// Converts the last plan for output.
    pub(super) async fn describe(&self, response: &v1::PlanMigrationResponse) -> Result<Plan, Failure> {
        let plan = response
            .plan
            .as_ref()
            .ok_or_else(|| Failure::refused("invalid response: the plan is missing"))?;
        let capacity = if plan.costs.is_empty() {
            v1::GetCapacityResponse::default()
        } else {
            berth_ops::read::capacity(self.client, v1::GetCapacityRequest::default()).await?
        };
        let line = |ordinal: u64| {
            let line = self.line_index.lock().line(ordinal);
            if self.listed.is_some() && line > 0 { Some(line) } else { None }
        };
        let context = PlanContext { line: &line, capacity: &capacity, next_steps: Vec::new() };
        Ok(Plan::new(plan, response, context))
    }
}

/// Returns true if the start needs `--accept-no-lever`.
pub(super) fn lacks_lever(plan: &Plan) -> bool {
    plan.advice.iter().any(|advice| advice.is(RiskKind::StartBlocked))
}

pub(super) fn print(mode: Mode, plan: &Plan, verbose: bool, screen: &mut Screen) -> Result<u8, Failure> {
    if screen.format == Format::Table {
        text::print(mode, plan, verbose, screen)?;
    } else {
        screen.print_object(plan)?;
    }
    Ok(if plan.obstacles.is_empty() { EXIT_DONE } else { EXIT_REFUSED })
}

/// Describes the tightest rate limit of a running migration. Returns `None` if there is none or planning
/// fails.
pub(super) async fn bottleneck(client: &Client, name: &str) -> Option<String> {
    let start = v1::PlanMigrationStart { migration: name.to_owned(), ..Default::default() };
    let response = client.plan_migration(start, || mpsc::channel(1).1).await.ok()?;
    response.plan?.limits.first().map(describe_limit)
}

pub(super) fn describe_limit(limit: &v1::PlannedLimit) -> String {
    use v1::planned_limit::Place::{Hub, Scope};
    let resource = match &limit.place {
        Some(Scope(name) | Hub(name)) => format!(" of {name}"),
        None => String::new(),
    };
    format!("limited by {}{resource} to {} per minute", text::quota(limit.kind), limit.per_minute)
}

/// Builds the command that carries out a plan. Returns `None` if the plan has obstacles.
fn command_line(
    spec: &v1::MigrationSpec,
    disconnect: Option<Disconnect>,
    ids: Option<&IdList>,
    plan: &Plan,
    with_token: bool,
) -> Option<String> {
    if !plan.obstacles.is_empty() {
        return None;
    }
    let verb = if with_token || lacks_lever(plan) { "create" } else { "run" };
    let mut words = vec![format!("berth migrate {verb}")];
    if spec.mode() == Mode::CutOver {
        words.push("--cut-over".to_owned());
    }
    let mut flag = |flag: &str, value: &str| {
        if !value.is_empty() {
            words.push(shell::option(flag, value));
        }
    };
    if let Some(Population::Selector(selector)) = &spec.population {
        match (selector.hub.as_str(), selector.stamp.as_str()) {
            ("", "") => {}
            (hub, "") => flag("--from", &format!("hub:{hub}")),
            ("", stamp) => flag("--from", &format!("stamp:{stamp}")),
            // Only the hidden flags can name both, and the plan token covers both.
            (hub, stamp) => {
                flag("--hub", hub);
                flag("--stamp", stamp);
            }
        }
        flag("--scope", &selector.scope);
        let mut labels: Vec<_> =
            selector.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        labels.sort();
        labels.iter().for_each(|label| flag("--label", label));
        if selector.status != 0 {
            flag("--status", &present::status(selector.status).to_ascii_lowercase());
        }
        if selector.basis_points != 0 {
            flag("--percent", &render::percent(selector.basis_points));
        }
    }
    match spec.target.as_ref().and_then(|target| target.place.as_ref()) {
        Some(Place::Hub(name)) => flag("--to", &format!("hub:{name}")),
        Some(Place::Stamp(name)) => flag("--to", &format!("stamp:{name}")),
        None => {}
    }
    spec.waves.iter().for_each(|size| flag("--wave", &render::size(size)));
    spec.routes.iter().for_each(|key| flag("--route", key));
    spec.traffic.iter().for_each(|step| flag("--traffic", &traffic::format_step(step)));
    flag("--accept", &spec.accept.join(","));
    flag("--plan", plan.plan_token.as_deref().filter(|_| with_token).unwrap_or_default());
    if let Some(ramp) = &spec.ramp {
        ramp::flags(ramp).iter().for_each(|(name, value)| flag(name, value));
    }
    let is_all = matches!(&spec.population, Some(Population::Selector(selector)) if selector.everything);
    let has_rejections = plan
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
        ("--on-error continue", ids.is_some() && has_rejections),
    ] {
        if is_set {
            words.push(word.to_owned());
        }
    }
    words.extend(disconnect.map(Disconnect::flag));
    words.extend(ids.map(IdList::to_arguments));
    Some(words.join(" "))
}

#[cfg(test)]
mod tests {
    use berth_json::plan::signed;

    use super::*;

    #[test]
    fn durations_and_costs_are_formatted() {
        for (ms, expected) in [
            (0, "0 s"),
            (999, "1 s"),
            (61_000, "1 min 1 s"),
            (3_660_000, "1 h 1 min"),
            (90_000_000, "1 d 1 h"),
        ] {
            assert_eq!(text::format_millis(ms), expected);
        }
        assert_eq!((signed(-1_500_000), signed(0)), ("-1.5".to_owned(), "+0".to_owned()));
    }

    #[test]
    fn suggested_command_matches_the_plan() {
        let selector = v1::DeviceSelector {
            hub: "h1.example".to_owned(),
            labels: [("ring".to_owned(), "2 b".to_owned())].into(),
            status: v1::MappingStatus::Assigned.into(),
            basis_points: 50,
            ..Default::default()
        };
        let spec = v1::MigrationSpec {
            mode: Mode::CutOver.into(),
            population: Some(Population::Selector(selector)),
            target: Some(v1::MigrationPlace { place: Some(Place::Stamp("prod-1".to_owned())) }),
            waves: vec![v1::WaveSize { size: Some(v1::wave_size::Size::BasisPoints(500)) }],
            cordon_source: true,
            ..Default::default()
        };
        let context = PlanContext { line: &|_| None, capacity: &Default::default(), next_steps: Vec::new() };
        let mut plan = Plan::new(&Default::default(), &Default::default(), context);
        plan.plan_token = Some("01ab".to_owned());
        assert_eq!(
            command_line(&spec, None, None, &plan, true).unwrap(),
            "berth migrate create --cut-over --from hub:h1.example --label 'ring=2 b' --status assigned --percent 0.5% \
             --to stamp:prod-1 --wave 5% --plan 01ab --cordon-source"
        );
        plan.obstacles.push(String::new());
        assert_eq!(command_line(&spec, None, None, &plan, true), None);
    }
}
