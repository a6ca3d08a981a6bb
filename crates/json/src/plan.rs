//! Migration plans.

use std::collections::BTreeSet;

use berth_proto::error::ApiError;
use berth_proto::v1;
use v1::PlanConflictClass as Class;
use v1::planned_limit::Place;

use crate::common::{Capacity, Header};
use crate::format::{amount, each, millis, nonzero, text};
use crate::migration::{TrafficStep, format_traffic_step};
use crate::names::Name;
use crate::risk::Risk;

/// Maximum number of enrollments that a plan samples.
pub const ENROLLMENTS_MAX: u32 = 50;

/// The inputs of a plan document, apart from the response.
pub struct PlanContext<'a> {
    /// Returns the input line of a listed device, from its ordinal.
    pub line: &'a dyn Fn(u64) -> Option<u64>,
    /// The usage of all stamps and hubs. It is needed only if the plan has costs.
    pub capacity: &'a v1::GetCapacityResponse,
    pub next_steps: Vec<String>,
}

documents! {
    /// An estimate of a migration. It changes nothing.
    Plan(plan: &v1::MigrationPlan, response: &v1::PlanMigrationResponse, context: PlanContext<'_>) {
        /// Number of devices that were listed or selected.
        population: u64 = plan.population,
        /// Number of devices that would move.
        members: u64 = plan.members,
        conflicts: Vec<Conflict> = each(&plan.conflicts, |conflict| Conflict::new(conflict, context.line)),
        enrollments: Option<EnrollmentSample> = plan.enrollments.as_ref().map(EnrollmentSample::new),
        pairs: Vec<HubPair> = each(&plan.pairs, HubPair::new),
        seats: Vec<Reservation> = each(&plan.seats, Reservation::new),
        waves: Vec<PlannedWave> =
            plan.waves.iter().enumerate().map(|(index, wave)| PlannedWave::new(index, wave)).collect(),
        /// Rate limits, the tightest first.
        limits: Vec<Limit> = each(&plan.limits, Limit::new),
        takes_ms: u64 = takes_ms(plan.takes),
        /// Set for a cut-over.
        unreachable: Option<Unreachable> = plan.unreachable.as_ref().map(Unreachable::new),
        /// Empty if a source or target stamp has no cost, because a one-sided difference would mislead.
        costs: Vec<CostChange> = match unpriced_stamps(plan, context.capacity).is_empty() {
            true => each(&plan.costs, CostChange::new),
            false => Vec::new(),
        },
        /// Source and target stamps that have no cost configured.
        #[serde(skip_serializing_if = "Option::is_none")]
        without_cost: Option<Vec<String>> = (!plan.costs.is_empty()).then(|| unpriced_stamps(plan, context.capacity)),
        traffic: Vec<PlannedTraffic> = each(&plan.traffic, PlannedTraffic::new),
        /// Problems and warnings, the most severe first. A healthy handover has none.
        risks: Vec<Risk> = each(&plan.risks, Risk::new),
        /// Findings of lower severity.
        advice: Vec<Risk> = each(&plan.advice, Risk::new),
        /// The texts of `risks` and `advice`, except those in `unreachable`.
        warnings: Vec<String> = plan.warnings.clone(),
        /// Whether the target can serve the devices. `warnings` repeats the results that are not OK.
        target_checks: Vec<Check> = each(&plan.target_checks, Check::new),
        /// Problems that prevent the migration.
        obstacles: Vec<String> = each(&plan.obstacles, |error| ApiError::from(error.clone()).to_string()),
        /// Pass it when creating the migration, to detect a stale plan.
        plan_token: Option<String> = text(&response.plan_token),
        next_steps: Vec<String> = context.next_steps,
        header: Option<Header> = Header::of(&response.header),
    }

    /// The devices that cannot be called between a cut-over and their next registration.
    Unreachable(unreachable: &v1::PlannedUnreachable) {
        devices: u64 = unreachable.devices,
        /// Null if nothing limits the time.
        takes_ms: Option<u64> = unreachable.takes.as_ref().map(millis),
        /// The prediction, followed by further consequences and alternatives.
        notes: Vec<String> = unreachable.notes.clone(),
        /// Source hubs that are offline or did not respond.
        hubs_down: Vec<String> = unreachable.hubs_down.clone(),
    }

    Conflict(conflict: &v1::PlanConflict, line: &dyn Fn(u64) -> Option<u64>) {
        class: Name<v1::PlanConflictClass> = Name::new(conflict.class),
        devices: u64 = conflict.devices,
        /// True if these devices would not move.
        excludes: bool = conflict.excludes,
        /// If set, `devices` is extrapolated from this many sampled enrollments.
        found: Option<u32> = nonzero(conflict.found),
        samples: Vec<SampledDevice> = each(&conflict.samples, |device| SampledDevice::new(device, line)),
    }

    SampledDevice(device: &v1::PlannedDevice, line: &dyn Fn(u64) -> Option<u64>) {
        device_id: String = device.device_id.clone(),
        /// Position in the list of devices, from 1.
        line: Option<u64> = line(device.ordinal),
    }

    EnrollmentSample(sample: &v1::PlannedEnrollments) {
        members: u64 = sample.members,
        read: u32 = sample.read,
        trouble: Option<String> = text(&sample.trouble),
        hubs_read: u32 = sample.hubs_read,
        /// Estimated number of queued messages that would be lost.
        messages: Option<u64> = (sample.hubs_read > 0).then_some(sample.messages),
    }

    /// A result of a target check or of the doctor.
    Check(check: &v1::Check) {
        status: Name<v1::CheckStatus> = Name::new(check.status),
        kind: String = check.kind.clone(),
        subject: String = check.subject.clone(),
        nodes: Vec<String> = check.nodes.clone(),
        message: String = check.message.clone(),
        detail: String = check.detail.clone(),
        fix: String = check.fix.clone(),
    }

    HubPair(pair: &v1::PlannedPair) {
        from: String = pair.from.clone(),
        to: String = pair.to.clone(),
        devices: u64 = pair.devices,
    }

    /// Capacity that the migration needs at a target.
    Reservation(seats: &v1::PlannedSeats) {
        kind: Name<v1::TopologyKind> = Name::new(seats.kind),
        name: String = seats.name.clone(),
        needed: u64 = seats.needed,
        free: Option<u64> = seats.free,
        devices: u64 = seats.devices,
        reserved: u64 = seats.reserved,
        capacity: Capacity = Capacity::new(seats.capacity),
        over_soft: bool = seats.over_soft,
    }

    PlannedWave(index: usize, wave: &v1::PlannedWave) {
        wave: usize = index,
        devices: u64 = wave.devices,
        takes_ms: u64 = takes_ms(wave.takes),
    }

    Limit(limit: &v1::PlannedLimit) {
        kind: Name<v1::PlanLimitKind> = Name::new(limit.kind),
        scope: Option<String> = match &limit.place {
            Some(Place::Scope(name)) => Some(name.clone()),
            _ => None,
        },
        hub: Option<String> = match &limit.place {
            Some(Place::Hub(name)) => Some(name.clone()),
            _ => None,
        },
        per_minute: u64 = limit.per_minute,
        units: u64 = limit.units,
        takes_ms: u64 = takes_ms(limit.takes),
        arithmetic: Vec<String> = limit.arithmetic.clone(),
    }

    CostChange(cost: &v1::PlannedCost) {
        currency: Option<String> = text(&cost.currency),
        /// A decimal with a sign.
        per_month: String = signed(cost.micros_per_month),
    }

    PlannedTraffic(planned: &v1::PlannedTraffic) {
        step: Option<TrafficStep> = planned.step.as_ref().map(TrafficStep::new),
        written: Option<String> = planned.step.as_ref().map(format_traffic_step),
        ttl_ms: Option<u64> = planned.ttl.as_ref().map(millis),
    }
}

impl Plan {
    /// Returns the general notes, and the findings that need a decision.
    pub fn notes_and_warnings(&self) -> (Vec<&Risk>, Vec<&Risk>) {
        self.risks.iter().chain(&self.advice).partition(|risk| risk.has_severity(v1::RiskSeverity::Note))
    }
}

impl Conflict {
    pub fn class(&self) -> Class {
        Class::try_from(self.class.number()).unwrap_or_default()
    }

    /// Describes one affected device.
    pub fn problem(&self) -> &'static str {
        match self.class() {
            Class::Unspecified => "it has a conflict that this release does not know",
            Class::Unknown => "it is not in the directory",
            Class::Repeated => "it is listed more than once",
            Class::InMigration => "it is in another migration; see `berth migrate list --open`",
            Class::AtTarget => "it is already at the target",
            Class::NoHub => "it has no source hub",
            Class::NoSeats => "the target has no capacity for it",
            Class::Disabled => "it is disabled, so Berth does not redirect it",
            Class::NoScope => {
                "it has no DPS scope, so Berth cannot redirect it; if it uses DPS, run \
                 `berth reconcile sweep --scope SCOPE`; first disable the enrollment of any device that does not use \
                 DPS, or it gets that scope too"
            }
            Class::ScopeNotServed => "Berth has no access to its DPS scope",
            Class::NoRegistration => "it has no usable registration ID",
            Class::TargetNotLinked => "the target is not linked to its DPS scope",
            Class::KeepsHub => "its reprovisioning policy keeps its first hub",
            Class::OfGroup => {
                "its enrollment group does not use the allocation hook, and can send it to another hub than the target"
            }
            Class::EnrollmentDisabled => "its enrollment is disabled",
            Class::OtherWebhook => "its enrollment uses another webhook",
            Class::IotEdge => "its IoT Edge modules and deployments do not move",
            Class::IotEdgeChild => "its parent relationship does not move",
        }
    }
}

/// Builds the equivalent migration specification, for planning.
pub fn evacuation_spec(request: &v1::EvacuateRequest) -> v1::MigrationSpec {
    let selector = match request.source.as_ref().and_then(|source| source.place.clone()) {
        Some(v1::migration_place::Place::Hub(hub)) => v1::DeviceSelector { hub, ..Default::default() },
        Some(v1::migration_place::Place::Stamp(stamp)) => v1::DeviceSelector { stamp, ..Default::default() },
        None => v1::DeviceSelector::default(),
    };
    v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver.into(),
        population: Some(v1::migration_spec::Population::Selector(selector)),
        target: request.target.clone(),
        routes: request.routes.clone(),
        traffic: request.traffic.clone(),
        cordon_source: true,
        overcommit: request.overcommit,
        automatic: true,
        source_lost: request.source_lost,
        accept: request.accept.clone(),
        ramp: Some(v1::MigrationRamp {
            nudge_method: request.nudge_method.clone(),
            nudge_property: request.nudge_property.clone(),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn takes_ms(duration: Option<prost_types::Duration>) -> u64 {
    duration.as_ref().map_or(0, millis)
}

pub fn signed(micros: i64) -> String {
    let sign = if micros < 0 { "-" } else { "+" };
    format!("{sign}{}", amount(micros.unsigned_abs()))
}

/// Returns the source and target stamps that have no cost configured.
fn unpriced_stamps(plan: &v1::MigrationPlan, capacity: &v1::GetCapacityResponse) -> Vec<String> {
    let hubs: BTreeSet<_> = plan.pairs.iter().flat_map(|pair| [&pair.from, &pair.to]).collect();
    let involved: BTreeSet<_> =
        capacity.hubs.iter().filter(|hub| hubs.contains(&hub.name)).map(|hub| &hub.stamp).collect();
    let is_unpriced =
        |stamp: &&v1::Usage| stamp.cost.as_ref().is_none_or(|cost| *cost == v1::Cost::default());
    let unpriced: BTreeSet<_> = capacity.stamps.iter().filter(is_unpriced).map(|stamp| &stamp.name).collect();
    involved.intersection(&unpriced).map(|name| (*name).clone()).collect()
}
