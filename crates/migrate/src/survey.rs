//! Finds the risks of a planned move. It reads Azure, and changes nothing.
//!
//! Each sampled member gives one [`Hop`]. Each pair of hubs gives another, which stands for the members that were not read.

mod dps;
mod group_advice;
mod group_counts;
pub mod sample;
pub mod twins;
mod unmoved;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::hop::{Enrollment, Health, Hop, OldTwin, Record};
use berth_core::migration::TwinFate;
use berth_core::plan::PLAN_ENROLLMENTS_MAX;
use berth_core::risk::{Affected, Risk, RiskKind, RiskKinds};
use berth_core::{DeviceId, Hub, HubName, HubNo, Mapping, MigrationNo, ScopeNo, Status, counted};
use berth_io::az;
use berth_proto::convert::risk_message;
use berth_proto::{internal as peer, v1};
use berth_reconcile::{
    FailureCause, GroupRow, HubHealth, QueryError, QueryResult, RegistrationIds, Term, left_twin,
    twin_identity,
};
use berth_store::machine::Snapshot;
use futures_util::future::{OptionFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use self::twins::PlanQueries;
use crate::groups::pointing::AdvisedGroups;
use crate::member::groups::{GroupSearch, Groups};
use crate::member::hubs::PROBES_MAX;
use crate::moves::Moves;
use crate::omitted::left_behind::drifted_to;
use crate::status::holds::Holds;
use crate::twins::sources::LeftTwins;

/// Time limit for a survey. It must be shorter than a follower's timeout for forwarded calls.
const TIME_LIMIT: Duration = Duration::from_secs(4);
const URGENT_TIME_LIMIT: Duration = Duration::from_secs(2);
/// Maximum concurrent reads at one scope or hub.
const CONCURRENCY_MAX: usize = 8;
/// The default budget covers the whole sample of a move of this size, and leaves time for its groups.
const FULL_SAMPLE_MAX: u64 = 10;
/// The risks that only an enrollment or a registration shows.
const FROM_DPS: [RiskKind; 8] = [
    RiskKind::NoLever,
    RiskKind::TwinNotCarried,
    RiskKind::EnrollmentDisabled,
    RiskKind::KeepsHub,
    RiskKind::OfGroup,
    RiskKind::OtherWebhook,
    RiskKind::HubNotOffered,
    RiskKind::NoPolicy,
];

struct MoveSurvey<'a> {
    term: &'a Arc<Term>,
    ids: &'a RegistrationIds,
    hub_health: &'a HubHealth,
    groups: &'a Groups,
    advised: &'a AdvisedGroups,
    holds: &'a Holds,
    left_twins: &'a LeftTwins,
    queries: &'a PlanQueries,
    snapshot: Snapshot,
    request: peer::SurveyMove,
    time_limit: Duration,
    /// The monotonic time at which the survey began.
    started_at: Duration,
    deadline: Instant,
    scopes: BTreeMap<ScopeNo, dps::ScopeReads>,
    twin_reads: BTreeMap<HubNo, Semaphore>,
    /// The hubs whose probe has not ended in time.
    silent_hubs: Mutex<BTreeSet<HubNo>>,
    /// The facts that could not be read, each with its first cause.
    gaps: Mutex<BTreeMap<String, QueryError>>,
    /// A query for modules has failed for now, as in a leader's first seconds.
    lacks_modules: Mutex<bool>,
}

/// A sampled member.
struct Member<'s> {
    device: DeviceId,
    mapping: Mapping,
    origin: &'s Hub,
    destination: &'s Hub,
    hop: Hop,
    /// Its group, if the operator has to point that at the destination.
    group_to_point: Option<GroupRow>,
    /// True for an individual enrollment whose update needs no read of its keys.
    lacks_keys: bool,
    /// The reason why DPS was not read.
    dps_error: Option<QueryError>,
    /// A read at one of its hubs has failed.
    has_gap: bool,
    /// Its queued cloud-to-device messages, if the origin reported them.
    messages: Option<u64>,
}

impl Member<'_> {
    fn losses(&self) -> RiskKinds {
        // A rollback has nothing to bring back if DPS has no record of the device, whatever copy the target has.
        let is_rollback = self.mapping.member.is_some_and(|member| member.source == self.destination.no);
        if is_rollback && self.hop.record == Record::Absent { RiskKinds::NONE } else { self.hop.losses() }
    }

    /// Returns true if the device is revoked, and a pointed group may move it all the same.
    fn may_escape_revocation(&self) -> bool {
        self.hop.has(RiskKind::Revoked) && (self.hop.enrollment.is_group || self.dps_error.is_some())
    }
}

pub async fn survey_move(moves: &Moves, request: peer::SurveyMove) -> peer::MoveSurveyed {
    MoveSurvey::new(moves, request).run().await
}

/// Finds only the risks in [`RiskKinds::OUTAGES`]. It reads no device at a hub.
pub async fn survey_outages(moves: &Moves, request: peer::SurveyMove) -> Vec<Risk> {
    let survey = MoveSurvey::new(moves, request);
    let destinations = survey.hubs(survey.request.pairs.iter().map(|pair| &pair.to));
    let read_dps = async |sampled| {
        let mut member = survey.sampled_member(sampled)?;
        member.dps_error = survey.in_time(survey.read_dps(&member)).await.err();
        Some(member)
    };
    let (_, members) = tokio::join!(
        biased;
        join_all(destinations.iter().map(|hub| survey.probe(hub))),
        join_all(survey.request.sample.iter().map(read_dps)),
    );
    let mut risks = survey.dps_risks(&Vec::from_iter(members.into_iter().flatten()));
    let mut down = Affected::default();
    for hub in destinations.into_iter().filter(|hub| survey.health(hub).is_down_as_destination()) {
        down.destinations.insert(hub.name.clone());
    }
    if !down.destinations.is_empty() {
        survey.find_spent_destinations(&mut down);
        risks.insert(0, down.into_risk(RiskKind::DestinationDown));
    }
    risks
}

impl<'a> MoveSurvey<'a> {
    fn new(moves: &'a Moves, request: peer::SurveyMove) -> Self {
        let leader = &moves.leader;
        let time_limit = if request.is_urgent { URGENT_TIME_LIMIT } else { TIME_LIMIT };
        let snapshot = leader.term.directory.newest();
        let topology = snapshot.topology();
        Self {
            term: &leader.term,
            ids: &leader.ids,
            hub_health: &leader.health,
            groups: &moves.groups,
            advised: &moves.advised,
            holds: &moves.holds,
            left_twins: &moves.twins,
            queries: &moves.plan_queries,
            scopes: topology.scopes().map(|scope| (scope.no, dps::ScopeReads::default())).collect(),
            twin_reads: topology.hubs().map(|hub| (hub.no, Semaphore::new(CONCURRENCY_MAX))).collect(),
            silent_hubs: Mutex::default(),
            snapshot,
            request,
            time_limit,
            started_at: leader.term.clock.monotonic(),
            deadline: leader.term.clock.instant() + time_limit,
            gaps: Mutex::default(),
            lacks_modules: Mutex::default(),
        }
    }

    async fn run(&self) -> peer::MoveSurveyed {
        let request = &self.request;
        let origins = self.hubs(request.pairs.iter().map(|pair| &pair.from).chain(&request.evacuated));
        let destinations = self.hubs(request.pairs.iter().map(|pair| &pair.to));
        let probed = Vec::from_iter(destinations.iter().chain(&origins).take(PROBES_MAX));
        let sample = request.sample.iter().take(PLAN_ENROLLMENTS_MAX);
        let left_behind = drifted_to(self.term, &self.snapshot, &self.hubs(&request.evacuated));
        // A complete sample shows whether any member is in a group.
        let is_partial = !request.sample.is_empty() && request.population > FULL_SAMPLE_MAX;
        let read_origins = async {
            let with_modules = self.find_modules().await;
            let children = self.find_children(&origins, &with_modules).await;
            (with_modules, children)
        };
        let (_, (with_modules, children), unknown, unmapped, groups, members) = tokio::join!(
            biased;
            join_all(probed.iter().map(|hub| self.probe(hub))),
            read_origins,
            self.count_unknown(&origins),
            self.count_unmapped(&destinations),
            OptionFuture::from(is_partial.then(|| self.read_groups(&destinations))),
            join_all(sample.map(|member| self.read_member(member))),
        );
        if let Some(hub) = destinations.iter().chain(&origins).nth(PROBES_MAX) {
            self.note_gap(
                format!("the health of {} and further hubs", hub.name),
                &QueryError::permanent("a plan probes 16 hubs"),
            );
        }
        let mut members = Vec::from_iter(members.into_iter().flatten());
        let lacks_modules = *self.lacks_modules.lock();
        if lacks_modules && request.evacuated.is_empty() {
            self.holds.set_unsampled((request.migration != 0).then_some(MigrationNo(request.migration)));
        }
        for member in &mut members {
            member.hop.belongings.has_modules = with_modules.contains(member.device.as_str());
            self.add_hub_facts(&mut member.hop, Some(member.origin), member.destination);
            let revoked =
                if member.may_escape_revocation() { RiskKind::Revoked.into() } else { RiskKinds::NONE };
            let is_complete = !member.has_gap && !lacks_modules && member.dps_error.is_none();
            self.holds.set_sampled(
                &member.device,
                member.destination.no,
                member.losses() | revoked,
                is_complete,
            );
        }
        if request.is_origin_lost {
            self.gaps.lock().retain(|facts, _| origins.iter().all(|hub| *facts != twins::devices_at(hub)));
        }
        let enrollments = self.summarize(&members);
        let groups = match groups {
            None if members.iter().any(|member| member.hop.enrollment.is_group) => {
                self.read_groups(&destinations).await
            }
            groups => groups.unwrap_or_default(),
        };
        let advice = self.advise_on_groups(&groups, &members).await;
        let unsampled = [
            (RiskKind::LeftBehind, left_behind),
            (RiskKind::TwinOverwritten, unmapped),
            (RiskKind::Unmapped, unknown),
        ];
        let mut risks = self.dps_risks(&members);
        risks.extend(self.list_risks(&members, &enrollments, unsampled, advice));
        let named = |is_wanted: fn(Health) -> bool| {
            origins.iter().filter(|hub| is_wanted(self.health(hub))).map(|hub| hub.name.to_string()).collect()
        };
        peer::MoveSurveyed {
            risks: risks.into_iter().map(risk_message).collect(),
            enrollments: (!members.is_empty()).then_some(enrollments),
            children: children.into_iter().collect(),
            origins_down: named(Health::is_down),
            origins_up: named(Health::is_up),
            in_groups: members.iter().filter(|member| member.hop.enrollment.is_group).count() as u32,
            has_no_revoked_in_groups: members.len() as u64 == request.population
                && !members.iter().any(Member::may_escape_revocation),
            without_keys: members.iter().filter(|member| member.lacks_keys).count() as u32,
        }
    }

    /// Returns `None` if the directory no longer has the device or its hubs.
    fn sampled_member(&self, sampled: &peer::SampledMember) -> Option<Member<'_>> {
        let device = DeviceId::parse(&sampled.device_id).ok()?;
        let mapping = self.snapshot.device(&device).ok()??;
        Some(Member {
            origin: self.hub(&sampled.from)?,
            destination: self.hub(&sampled.to)?,
            hop: Hop {
                is_disabled: mapping.status == Status::Disabled,
                has_hook: mapping.scope.is_some_and(|scope| self.term.has_hook(scope)),
                ..Hop::default()
            },
            device,
            mapping,
            group_to_point: None,
            lacks_keys: false,
            dps_error: None,
            has_gap: false,
            messages: None,
        })
    }

    async fn read_member(&self, sampled: &peer::SampledMember) -> Option<Member<'_>> {
        let mut member = self.sampled_member(sampled)?;
        // DPS has the smallest budget, so the hubs do not wait for it.
        let (in_dps, mut at_origin, at_destination) = tokio::join!(
            self.in_time(self.read_dps(&member)),
            self.read_twin(member.origin, &member.device),
            self.read_twin(member.destination, &member.device),
        );
        match in_dps {
            Ok(facts) => {
                let hides_destination = facts.enrollment.policy.hides_from_webhook(&member.destination.name);
                member.hop.enrollment = Enrollment { hides_destination, ..facts.enrollment };
                member.hop.record = facts.record;
                member.lacks_keys = facts.lacks_keys;
                member.group_to_point = facts.group_to_point;
                if let Some(hub) = facts.origin.filter(|hub| hub.no != member.origin.no) {
                    member.origin = hub;
                    at_origin = self.read_twin(hub, &member.device).await;
                }
            }
            Err(error) => member.dps_error = Some(error),
        }
        if member.hop.record == Record::Destination {
            return Some(member);
        }
        self.add_origin_twin(&mut member, at_origin).await;
        member.hop.old_twin = self.old_twin(&member);
        match at_destination {
            Ok(twin) => {
                member.hop.destination.identity = twin.as_ref().map(twin_identity).unwrap_or_default()
            }
            Err(error) => {
                member.hop.destination.lacks_twins = twins::is_not_in_tier(&error);
                member.has_gap |= error.cause.is_temporary();
                self.note_gap(twins::overwritten_at(member.destination), &error);
            }
        }
        Some(member)
    }

    /// The leader restores a twin that waits before it redirects the member, so the plan counts it as safe.
    fn old_twin(&self, member: &Member<'_>) -> OldTwin {
        let left = left_twin(&self.snapshot, &member.device, member.destination.no).ok().flatten();
        let can_restore =
            self.term.azure.has_credential(member.origin) && !member.hop.enrollment.policy.resets_twin;
        match left.map(|left| left.fate) {
            Some(TwinFate::Restored) => OldTwin::Safe,
            Some(TwinFate::Waits) if can_restore => OldTwin::Safe,
            _ => OldTwin::Unprotected,
        }
    }

    fn add_hub_facts(&self, hop: &mut Hop, origin: Option<&Hub>, destination: &Hub) {
        hop.switches_first = self.request.switches_first;
        hop.destination.health = self.health(destination);
        let Some(origin) = origin else { return };
        hop.origin.health = self.health(origin);
        let is_source = self.request.pairs.iter().any(|pair| pair.from == origin.name.as_str());
        let migration = self.snapshot.migrations().get(MigrationNo(self.request.migration));
        let is_lost_source = self.request.is_origin_lost && is_source;
        hop.deletes_record = is_lost_source || self.hub_health.is_lost(&self.snapshot, origin, migration);
    }

    /// Returns the risks of the move, followed by the facts that could not be checked.
    fn list_risks(
        &self,
        members: &[Member<'_>],
        enrollments: &v1::PlannedEnrollments,
        unsampled: [(RiskKind, Affected); 3],
        group_advice: Option<Risk>,
    ) -> Vec<Risk> {
        let mut affected = self.tally(members, enrollments.read);
        for (kind, devices) in unsampled.into_iter().filter(|(_, found)| found.devices > 0) {
            affected.entry(kind).or_insert(devices);
        }
        if let Some(down) = affected.get_mut(&RiskKind::DestinationDown) {
            self.find_spent_destinations(down);
        }
        for (kind, devices) in &mut affected {
            let hubs =
                if *kind == RiskKind::TwinOverwritten { &devices.destinations } else { &devices.origins };
            devices.save_command = az::save_twins(hubs.first().map_or("HUB_NAME", HubName::as_str));
        }
        let mut risks = Vec::from_iter(affected.into_iter().map(|(kind, devices)| devices.into_risk(kind)));
        match (group_advice, risks.iter_mut().find(|risk| risk.kind == RiskKind::OfGroup)) {
            (Some(advice), Some(risk)) => {
                *risk = Risk {
                    devices: risk.devices,
                    found: risk.found,
                    examples: risk.examples.clone(),
                    ..advice
                }
            }
            (advice, _) => risks.extend(advice),
        }
        if enrollments.messages > 0 {
            let text = format!(
                "about {} would stay on the old hub; let the devices receive them first",
                counted(enrollments.messages, "queued message")
            );
            match risks.iter_mut().find(|risk| risk.kind == RiskKind::QueuedMessages) {
                Some(risk) => risk.text = format!("{text}; {}", risk.text),
                None => risks.push(Risk::new(RiskKind::QueuedMessages, text)),
            }
        }
        // Berth checks any other member later, but it cannot hold a group that was pointed on the strength of this plan.
        let has_command = risks.iter().any(|risk| !risk.commands.is_empty());
        if *self.lacks_modules.lock() && has_command && self.request.evacuated.is_empty() {
            let text = "the hub has not answered a query in time, so Berth has not checked the group for modules; plan again in a few seconds";
            risks.push(Risk { accept: RiskKind::NotChecked.into(), ..Risk::new(RiskKind::NotChecked, text) });
        }
        for (facts, cause) in self.gaps.lock().iter() {
            // The budget sets the size of a sample. Only an empty sample shows a fault.
            let is_sized = cause.cause == FailureCause::Overloaded
                && enrollments.read > 0
                && (self.request.is_origin_lost || self.silent_hubs.lock().is_empty());
            let kind = if is_sized { RiskKind::Assumption } else { RiskKind::NotChecked };
            risks.push(Risk::new(kind, format!("Berth could not check {facts}: {}", cause.problem)));
        }
        risks
    }

    fn find_spent_destinations(&self, down: &mut Affected) {
        let hubs = down.destinations.iter().filter_map(|name| self.hub(name.as_str()));
        let spent = hubs.filter(|hub| self.health(hub) == Health::OutOfMessages);
        down.out_of_messages = spent.map(|hub| hub.name.clone()).collect();
    }

    /// Groups the hops by risk. `read` is the number of members that were read in DPS.
    fn tally(&self, members: &[Member<'_>], read: u32) -> BTreeMap<RiskKind, Affected> {
        let population = self.request.population;
        let is_complete = population > 0 && u64::from(read) == population;
        let mut by_kind = BTreeMap::<RiskKind, Affected>::new();
        for pair in &self.request.pairs {
            let Some(destination) = self.hub(&pair.to) else { continue };
            let origin = self.hub(&pair.from);
            let mut hop = Hop::default();
            self.add_hub_facts(&mut hop, origin, destination);
            for kind in hop.risks() {
                // If the sample has every member, the members' own hops give the other risks.
                if is_complete && kind != RiskKind::DestinationDown {
                    continue;
                }
                let affected = by_kind.entry(kind).or_default();
                affected.devices += pair.devices;
                affected.origins.extend(origin.map(|hub| hub.name.clone()));
                affected.destinations.insert(destination.name.clone());
            }
        }
        for member in members {
            for kind in member.hop.risks() {
                let affected = by_kind.entry(kind).or_default();
                affected.found += 1;
                affected.is_loss |= member.losses().has(kind);
                affected.sample_size = if FROM_DPS.contains(&kind) { read as usize } else { members.len() };
                let estimate = Affected::extrapolate(affected.found.into(), affected.sample_size, population);
                affected.devices = affected.devices.max(estimate.min(population));
                affected.examples.push(member.device.clone());
                affected.origins.insert(member.origin.name.clone());
                affected.destinations.insert(member.destination.name.clone());
            }
        }
        by_kind
    }

    fn summarize(&self, members: &[Member<'_>]) -> v1::PlannedEnrollments {
        let population = self.request.population;
        let errors = Vec::from_iter(members.iter().filter_map(|member| member.dps_error.as_ref()));
        if let Some(first) = errors.iter().min_by_key(|error| error.cause == FailureCause::Overloaded) {
            self.note_gap(
                format!(
                    "{} of {} for lost twins",
                    errors.len(),
                    counted(members.len() as u64, "sampled enrollment")
                ),
                first,
            );
        }
        let queued = Vec::from_iter(members.iter().filter_map(|member| member.messages));
        let messages = queued.iter().fold(0, |sum: u64, messages| sum.saturating_add(*messages));
        v1::PlannedEnrollments {
            members: population,
            read: (members.len() - errors.len()) as u32,
            trouble: errors.first().map(|error| error.problem.clone()).unwrap_or_default(),
            hubs_read: queued.len() as u32,
            messages: Affected::extrapolate(messages, queued.len(), population),
        }
    }

    async fn in_time<T>(&self, read: impl Future<Output = QueryResult<T>>) -> QueryResult<T> {
        self.term.clock.timeout_at(self.deadline, read).await.map_err(|_| self.out_of_time())?
    }

    fn out_of_time(&self) -> QueryError {
        let problem = format!("the sample reached its time limit of {} s", self.time_limit.as_secs());
        QueryError::new(FailureCause::Overloaded, problem, Duration::ZERO)
    }

    /// A search for groups gets half of the time.
    fn group_search(&self) -> GroupSearch {
        GroupSearch { read_since: self.started_at, deadline: self.deadline - self.time_limit / 2 }
    }

    fn note_gap(&self, facts: String, cause: &QueryError) {
        self.gaps.lock().entry(facts).or_insert_with(|| cause.clone());
    }

    async fn probe(&self, hub: &Hub) {
        if self.term.clock.timeout_at(self.deadline, self.hub_health.probe(hub)).await.is_err() {
            self.silent_hubs.lock().insert(hub.no);
        }
    }

    fn health(&self, hub: &Hub) -> Health {
        if self.silent_hubs.lock().contains(&hub.no) {
            return Health::Unresponsive;
        }
        self.hub_health.of(self.snapshot.topology(), hub.no)
    }

    fn hub(&self, name: &str) -> Option<&Hub> {
        self.snapshot.topology().resolve_hub(&HubName::parse(name).ok()?)
    }

    /// Returns each named hub once.
    fn hubs<'n>(&self, names: impl IntoIterator<Item = &'n String>) -> Vec<&Hub> {
        BTreeSet::from_iter(names).into_iter().filter_map(|name| self.hub(name)).collect()
    }
}
