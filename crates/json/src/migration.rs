//! Migrations, their members and the results of their actions.

use std::collections::BTreeMap;

use berth_proto::v1;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use v1::migration_spec::Population;

use crate::common::Header;
use crate::format::{each, millis, nonzero, percent, text, time};
use crate::names::{self, Name};
use crate::next_steps;
use crate::progress::{self, Progress, Returns};
use crate::risk::Risk;
use crate::standstill::Standstill;
use crate::verdict;
use crate::waiting::{Reason, Waiting};

/// Values of [`MigrationChange::done`]. Scripts depend on them.
pub mod done {
    pub const CREATED: &str = "written down";
    pub const EVACUATING: &str = "an evacuation, written down";
    pub const SELECTING: &str = "its members are being selected";
    pub const STAGED: &str = "staged";
    pub const SEALED: &str = "sealed";
    pub const STARTED: &str = "started";
    pub const PAUSED: &str = "paused";
    pub const RESUMED: &str = "resumed";
    pub const CANCELLED: &str = "cancelled";
    pub const CANCELLING: &str = "cancelled, and ends once the DPS enrollments of its members are restored";
    pub const ROLLING_BACK: &str = "rolling back";
    pub const ENDING_ROLLBACK: &str = "its rollback may end with stragglers";
    pub const NUDGE_SET: &str = "updated with the nudge";
    pub const COMPLETED: &str = "completed";
    pub const FORGOTTEN: &str = "forgotten";

    use berth_proto::v1;

    pub fn released(wave: u32) -> String {
        format!("wave {wave} released")
    }

    pub fn cancelled(after: Option<&v1::Migration>) -> &'static str {
        if is_rolling_back(after) { CANCELLING } else { CANCELLED }
    }

    pub fn completed(after: Option<&v1::Migration>) -> &'static str {
        if is_rolling_back(after) { ENDING_ROLLBACK } else { COMPLETED }
    }

    fn is_rolling_back(migration: Option<&v1::Migration>) -> bool {
        migration.is_some_and(|migration| migration.phase() == v1::MigrationPhase::RollingBack)
    }
}

documents! {
    Migration(migration: &v1::Migration) {
        /// Has the form `migrations/NUMBER`.
        name: String = migration.name.clone(),
        display_name: String = migration.display_name.clone(),
        phase: Name<v1::MigrationPhase> = Name::new(migration.phase),
        paused_in: Option<Name<v1::MigrationPhase>> = Name::optional(migration.paused_in),
        spec: Option<Spec> = migration.spec.as_ref().map(Spec::new),
        /// Number of devices that ever became members.
        population: u64 = migration.population,
        progress: Progress = Progress::of(migration),
        /// Number of devices that Azure has not seen at the hub that lookups return.
        unreachable: u64 = migration.unreachable,
        /// Number of revoked members that have not moved or returned. The other counts omit them.
        revoked: u64 = migration.revoked(),
        /// Set during and after a rollback.
        rollback: Option<Returns> = Returns::of(migration),
        /// Length of the disconnect nudge. The other nudges are in `spec.ramp`.
        disconnect_seconds: Option<u32> = nonzero(migration.disconnect_seconds),
        /// What the phase alone does not say about the devices.
        caveats: Vec<String> = progress::caveats(migration),
        members: Option<MemberCounts> = migration.members.map(MemberCounts::new),
        /// Number of members whose DPS assignment Berth cannot control.
        without_lever: u64 = migration.without_lever,
        outcomes: Option<Outcomes> = migration.outcomes.map(Outcomes::new),
        stragglers: Option<Stragglers> = migration.outcomes.map(Stragglers::new),
        waves: Vec<Wave> = migration.waves.iter().enumerate().map(|(index, wave)| Wave::new(migration, index, wave)).collect(),
        chunks: u32 = migration.chunks,
        folded_chunks: u32 = migration.folded_chunks,
        turned_routes: Vec<SwitchedRoute> = each(&migration.turned_routes, SwitchedRoute::new),
        returns_at_once: bool = migration.returns_at_once,
        follows_devices: bool = migration.follows_devices,
        leaves_stragglers: bool = migration.leaves_stragglers,
        history: Vec<PhaseChange> = each(&migration.history, PhaseChange::new),
        /// The commands that apply now, the recommended one first.
        next_steps: Vec<String> = next_steps::steps(migration),
        revision: u64 = migration.revision,
        traffic: Vec<Traffic> = each(&migration.traffic, Traffic::new),
    }

    /// A migration in a list.
    ListedMigration(migration: &v1::Migration, observed: &v1::GetObservationsResponse) {
        #[serde(flatten)]
        migration: Migration = Migration::new(migration),
        /// Time of the last history entry.
        since: Option<String> = time(migration.history.last().and_then(|change| change.time)),
        /// The obstacle that needs an operator, if any.
        #[serde(skip_serializing_if = "Option::is_none")]
        blocker: Option<Risk> = verdict::blocker(observed, &migration.name),
        /// Present if no device has arrived for five minutes.
        #[serde(skip_serializing_if = "std::ops::Not::not")]
        stalled: bool = verdict::is_stalled(observed, &migration.name),
        #[serde(skip)]
        awaits_operator: bool = next_steps::awaited_command(migration).is_some(),
    }

    /// A migration, and what its pending members are waiting for.
    MigrationStatus(migration: &v1::Migration, waiting: Vec<Waiting>, response: &v1::GetMigrationResponse, observed: &v1::GetObservationsResponse) {
        #[serde(flatten)]
        migration: Migration = Migration::new(migration),
        /// The obstacle that needs an operator, if any.
        blocker: Option<Risk> = observed.blocker.as_ref().map(Risk::new),
        /// Set if the migration has stalled, or waits for an operator.
        standstill: Option<Standstill> = Standstill::of(migration, observed),
        /// The time of the last arrival, if one has happened since `watched_since`.
        last_arrival: Option<String> = time(observed.last_arrival),
        /// The time since which the leader has watched the running migration.
        watched_since: Option<String> = time(observed.watched_since),
        /// Sampled members that were connected at their source, and have arrived.
        canaries_arrived: u32 = observed.canaries_arrived,
        /// The arrived canaries that have connected to their target.
        canaries_connected: u32 = observed.canaries_connected,
        /// Members without an identity. The other counts omit them.
        retired: u64 = observed.retired,
        /// The retired members whose enrollments the move, or its rollback, has yet to check.
        retired_pending: u64 = observed.retired_pending,
        /// The retired members without an individual enrollment that Berth could redirect.
        retired_skipped: u64 = observed.retired_skipped,
        waiting: Vec<Waiting> = waiting,
        /// The leader's findings in Azure, such as devices that an evacuation has omitted.
        findings: Vec<Risk> = each(&observed.findings, Risk::new),
        /// The limit that has recently slowed the migration.
        awaited_quota: Option<AwaitedQuota> = response.awaited_quota.as_ref().map(AwaitedQuota::new),
        header: Option<Header> = Header::of(&response.header),
    }

    /// A limit that a migration waits for.
    AwaitedQuota(quota: &v1::AwaitedQuota) {
        /// `DPS_OPERATIONS`, `DPS_REGISTRATIONS`, `HUB_REGISTRY`, `HUB_QUERIES` or `RATE`. Later releases may add kinds.
        kind: String = quota.kind.clone(),
        text: String = quota.text.clone(),
    }

    /// The result of an action on a migration.
    MigrationChange(
        name: &str,
        done: &str,
        dry_run: bool,
        header: Option<&v1::ResponseHeader>,
        migration: Option<&v1::Migration>
    ) {
        #[serde(flatten)]
        subject: Subject = match migration {
            Some(migration) => Subject::Migration(Box::new(Migration::new(migration))),
            None => Subject::Name { name: name.to_owned() },
        },
        done: String = done.to_owned(),
        dry_run: bool = dry_run,
        header: Option<Header> = header.map(Header::new),
    }

    /// The predicted effects of a rollback.
    RollbackPlan(plan: &v1::PlanRollbackResponse) {
        /// Members that have to return, or whose enrollment has to be restored.
        devices: u64 = plan.devices,
        /// Members that count as unreachable at first.
        unreachable: u64 = plan.unreachable,
        /// Null without a nudge, because nothing limits the time.
        takes_ms: Option<u64> = plan.takes.as_ref().map(millis),
        risks: Vec<Risk> = each(&plan.risks, Risk::new),
        /// The texts of `risks`, and further advice.
        warnings: Vec<String> = plan.warnings.clone(),
    }

    Spec(spec: &v1::MigrationSpec) {
        mode: Name<v1::MigrationMode> = Name::new(spec.mode),
        /// True if the members come from a list instead of a selector.
        listed: bool = matches!(spec.population, Some(Population::Listed(_))),
        selector: Option<Selector> = selector(spec).map(Selector::new),
        target: Option<Place> = spec.target.as_ref().and_then(Place::from_message),
        waves: Vec<String> = each(&spec.waves, wave_size),
        routes: Vec<String> = spec.routes.clone(),
        traffic: Vec<TrafficStep> = each(&spec.traffic, TrafficStep::new),
        cordon_source: bool = spec.cordon_source,
        overcommit: bool = spec.overcommit,
        automatic: bool = spec.automatic,
        source_lost: bool = spec.source_lost,
        /// The risks that the migration has accepted so far.
        accept: Vec<String> = spec.accept.clone(),
        ramp: Option<Ramp> = spec.ramp.as_ref().map(Ramp::new),
    }

    Selector(selector: &v1::DeviceSelector) {
        hub: Option<String> = text(&selector.hub),
        stamp: Option<String> = text(&selector.stamp),
        scope: Option<String> = text(&selector.scope),
        labels: BTreeMap<String, String> = selector.labels.clone(),
        status: Option<Name<v1::MappingStatus>> = Name::optional(selector.status),
        percent: Option<String> = nonzero(selector.basis_points).map(percent),
        everything: bool = selector.everything,
    }

    Ramp(ramp: &v1::MigrationRamp) {
        /// Maximum devices per minute.
        rate: Option<u32> = nonzero(ramp.devices_per_minute),
        ready: Option<String> = ramp.ready_basis_points.map(percent),
        abort_failed: Option<String> = ramp.abort.and_then(|rule| rule.failed_basis_points).map(percent),
        abort_late: Option<String> = ramp.abort.and_then(|rule| rule.late_basis_points).map(percent),
        late_after_seconds: Option<i64> = ramp.abort.and_then(|rule| rule.late_after).map(|after| after.seconds),
        abort_rolls_back: bool = ramp.abort.is_some_and(|rule| rule.roll_back),
        nudge: Option<String> = text(&ramp.nudge_method),
        nudge_property: Option<String> = text(&ramp.nudge_property),
    }

    MemberCounts(counts: v1::MemberCounts) {
        staged: u64 = counts.staged,
        instructed: u64 = counts.instructed,
        arrived: u64 = counts.arrived,
        settled: u64 = counts.settled,
    }

    /// Counts of the devices that have left the migration.
    Outcomes(counts: v1::MemberOutcomes) {
        settled: u64 = counts.settled,
        straggler: u64 = counts.stragglers,
        diverted: u64 = counts.diverted,
        changed_elsewhere: u64 = counts.changed_elsewhere,
        removed: u64 = counts.removed,
        cancelled: u64 = counts.cancelled,
        rolled_back: u64 = counts.rolled_back,
    }

    /// Straggler counts by reason.
    Stragglers(counts: v1::MemberOutcomes) {
        /// Their enrollment was not updated.
        not_told: u64 = counts.not_told,
        /// They did not register again.
        not_come: u64 = counts.not_come,
        /// Azure did not confirm the target.
        not_agreed: u64 = counts.not_agreed,
    }

    Wave(migration: &v1::Migration, index: usize, wave: &v1::MigrationWave) {
        /// Numbered from 0.
        wave: usize = index,
        size: Option<String> = wave.size.as_ref().map(wave_size),
        released: bool = wave.released,
        progress: Progress = Progress::of_wave(migration, wave),
        members: Option<MemberCounts> = wave.members.map(MemberCounts::new),
        /// Number of finalized members.
        let_go: u64 = wave.let_go,
        let_go_at_target: u64 = wave.let_go_at_target,
        flips: u32 = wave.flips,
        flip_revision: Option<u64> = nonzero(wave.flip_revision),
        flip_time: Option<String> = time(wave.flip_time),
    }

    /// A route that the migration switched, and its previous stamp.
    SwitchedRoute(route: &v1::TurnedRoute) {
        key: String = route.key.clone(),
        stamp: Option<String> = text(&route.stamp),
    }

    PhaseChange(change: &v1::MigrationPhaseChange) {
        phase: Name<v1::MigrationPhase> = Name::new(change.phase),
        revision: u64 = change.revision,
        time: Option<String> = time(change.time),
        actor: String = change.actor.clone(),
        reason: String = change.reason.clone(),
    }

    /// A change to a Traffic Manager endpoint.
    TrafficStep(step: &v1::TrafficStep) {
        subscription: String = step.subscription.clone(),
        resource_group: String = step.resource_group.clone(),
        profile: String = step.profile.clone(),
        kind: String = names::traffic_kind(step.kind).to_ascii_lowercase(),
        endpoint: String = step.endpoint.clone(),
        weight: Option<u32> = step.weight,
        enabled: Option<bool> = step.enabled,
    }

    /// Progress of a Traffic Manager change.
    Traffic(traffic: &v1::MigrationTraffic) {
        step: Option<TrafficStep> = traffic.step.as_ref().map(TrafficStep::new),
        stage: Name<v1::TrafficStage> = Name::new(traffic.stage),
        before: Option<TrafficBefore> = traffic.before.as_ref().map(TrafficBefore::new),
        time: Option<String> = time(traffic.time),
        waits_until: Option<String> = time(traffic.waits_until),
        trouble: Option<String> = text(&traffic.trouble),
    }

    TrafficBefore(before: &v1::TrafficBefore) {
        weight: Option<u32> = before.weight,
        enabled: Option<bool> = before.enabled,
        ttl_ms: Option<u64> = before.ttl.as_ref().map(millis),
    }

    /// A device in a migration. It has a phase until it leaves, and an outcome afterwards.
    Member(migration: &v1::Migration, member: &v1::MigrationMember) {
        device_id: String = member.device_id.clone(),
        wave: u32 = member.wave,
        from: String = member.from.clone(),
        to: String = member.to.clone(),
        phase: Option<Name<v1::MemberPhase>> = Name::optional(member.phase),
        outcome: Option<Name<v1::MemberOutcome>> = Name::optional(member.outcome),
        reason: Option<Name<v1::StragglerReason>> = Name::optional(member.straggler_reason),
        hub: Option<String> = text(&member.hub),
        epoch: Option<u64> = nonzero(member.epoch),
        /// The twin that the member has left at a lost source.
        twin: Option<Name<v1::MemberTwin>> = Name::optional(member.twin),
        /// Why that twin stays behind.
        twin_reason: Option<String> = text(&member.twin_reason),
        /// The problem that blocks the member.
        hindrance: Option<String> = text(&member.hindrance),
        /// A stable identifier of `hindrance`, such as `REVOKED`.
        hindrance_kind: Option<String> = text(&member.hindrance_kind),
        /// Why the member has not moved yet. This is its `hindrance`, if it has one.
        waiting: Option<Reason> = Reason::of(migration, member),
    }
}

/// A dry run and a deletion return only the name.
#[derive(Debug, Clone, Serialize, JsonSchema)]
#[serde(untagged)]
pub enum Subject {
    Migration(Box<Migration>),
    Name { name: String },
}

/// Counts of a list of devices that was staged.
#[derive(Debug, Clone, Default, Serialize, JsonSchema)]
pub struct Staging {
    pub devices: u64,
    pub taken: u64,
    /// Number of devices that were already members.
    pub members_before: u64,
    pub refused: u64,
    pub refused_lines: Vec<RefusedLine>,
}

#[derive(Debug, Clone, Serialize, JsonSchema)]
pub struct RefusedLine {
    /// Position in the list of devices, from 1.
    pub line: u64,
    pub problem: String,
}

impl Staging {
    /// Adds a progress message. Its counts are totals.
    pub fn add(&mut self, progress: &v1::StageMigrationResponse) {
        (self.taken, self.members_before, self.refused) =
            (progress.taken, progress.members_before, progress.refused);
        self.refused_lines.extend(progress.errors.iter().map(|device| RefusedLine {
            line: device.ordinal + 1,
            problem: device.error.as_ref().map(|error| error.message.clone()).unwrap_or_default(),
        }));
        self.refused_lines.sort_by_key(|refused| refused.line);
    }
}

/// A hub or a stamp.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum Place {
    Hub(String),
    Stamp(String),
}

impl Place {
    pub fn from_message(message: &v1::MigrationPlace) -> Option<Self> {
        Some(match message.place.clone()? {
            v1::migration_place::Place::Hub(name) => Self::Hub(name),
            v1::migration_place::Place::Stamp(name) => Self::Stamp(name),
        })
    }

    pub fn name(&self) -> &str {
        let (Self::Hub(name) | Self::Stamp(name)) = self;
        name
    }

    pub fn into_message(self) -> v1::MigrationPlace {
        let place = match self {
            Self::Hub(name) => v1::migration_place::Place::Hub(name),
            Self::Stamp(name) => v1::migration_place::Place::Stamp(name),
        };
        v1::MigrationPlace { place: Some(place) }
    }
}

/// Returns `17` for `migrations/17`.
pub fn number(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

pub fn selector(spec: &v1::MigrationSpec) -> Option<&v1::DeviceSelector> {
    match spec.population.as_ref()? {
        Population::Selector(selector) => Some(selector),
        Population::Listed(_) => None,
    }
}

/// Returns true if the members come from a list instead of a selector.
pub fn is_listed(migration: &v1::Migration) -> bool {
    let population = migration.spec.as_ref().and_then(|spec| spec.population.as_ref());
    matches!(population, Some(Population::Listed(_)))
}

pub fn is_evacuation(migration: &v1::Migration) -> bool {
    is_cut_over(migration) && migration.spec.as_ref().is_some_and(|spec| spec.automatic && spec.cordon_source)
}

pub fn is_source_lost(migration: &v1::Migration) -> bool {
    migration.spec.as_ref().is_some_and(|spec| spec.source_lost)
}

pub fn is_cut_over(migration: &v1::Migration) -> bool {
    migration.spec.as_ref().is_some_and(|spec| spec.mode() == v1::MigrationMode::CutOver)
}

pub fn wave_size(size: &v1::WaveSize) -> String {
    match size.size {
        Some(v1::wave_size::Size::Devices(devices)) => devices.to_string(),
        Some(v1::wave_size::Size::BasisPoints(basis_points)) => percent(basis_points),
        Some(v1::wave_size::Size::Rest(_)) | None => "rest".to_owned(),
    }
}

/// Returns the history entry that began the current phase. A note or a wave's release repeats the phase.
pub fn phase_start(migration: &v1::Migration) -> Option<&v1::MigrationPhaseChange> {
    migration.history.iter().rev().take_while(|change| change.phase == migration.phase).last()
}

/// Returns true in the phases in which members move, and so can be blocked.
pub fn is_running(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Moving, RollingBack, Settling};
    matches!(migration.phase(), Moving | Settling | RollingBack)
}

/// Returns true if the leader may have a verdict about the migration. An outage can hold an automatic start.
pub fn may_be_blocked(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Paused, Staged};
    is_running(migration) || matches!(migration.phase(), Paused | Staged)
}

/// Returns true once a rollback or a cancellation has begun.
pub fn is_undone(migration: &v1::Migration) -> bool {
    use v1::MigrationPhase::{Cancelled, Cancelling, RolledBack, RollingBack};
    matches!(migration.phase(), RollingBack | RolledBack | Cancelling | Cancelled)
}

/// Returns the number of members in a wave, and the number at the target.
pub fn wave_members(wave: &v1::MigrationWave) -> (u64, u64) {
    let counts = wave.members.unwrap_or_default();
    let arrived = counts.arrived.saturating_add(counts.settled);
    let total =
        arrived.saturating_add(counts.staged).saturating_add(counts.instructed).saturating_add(wave.let_go);
    (total, arrived.saturating_add(wave.let_go_at_target))
}

/// Formats a Traffic Manager change as `--traffic` takes it.
pub fn format_traffic_step(step: &v1::TrafficStep) -> String {
    let TrafficStep { subscription, resource_group, profile, kind, endpoint, .. } = TrafficStep::new(step);
    let change = traffic_change(step.weight, step.enabled, ":");
    format!("{subscription}/{resource_group}/{profile}/{kind}/{endpoint}={}", change.join(","))
}

/// Returns words such as `weight:500` and `on`.
pub fn traffic_change(weight: Option<u32>, enabled: Option<bool>, separator: &str) -> Vec<String> {
    let switch = enabled.map(|enabled| if enabled { "on" } else { "off" }.to_owned());
    weight.map(|weight| format!("weight{separator}{weight}")).into_iter().chain(switch).collect()
}
