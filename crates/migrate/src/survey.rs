//! Finds the risks of a planned move, and of a migration that waits for a group (`own`). It changes nothing in Azure, and
//! no plan decides what a migration withholds.
//!
//! Each sampled member gives one [`Hop`]. Each pair of hubs gives another, which stands for the members that were not read.

mod dps;
mod group_advice;
mod group_counts;
mod group_losses;
mod group_rows;
mod modules;
mod own;
pub mod queries;
mod risks;
pub mod sample;
mod twins;
mod unmoved;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::hop::{Enrollment, Health, Hop, OldTwin, Record};
use berth_core::migration::TwinFate;
use berth_core::plan::PLAN_ENROLLMENTS_MAX;
use berth_core::risk::{Affected, Risk, RiskKind, RiskKinds};
use berth_core::{DeviceId, Hub, HubName, HubNo, Mapping, MigrationNo, ScopeNo, Status};
use berth_proto::convert::risk_message;
use berth_proto::internal as peer;
use berth_reconcile::{
    FailureCause, GroupRow, HubHealth, QueryError, QueryResult, RegistrationIds, Term, left_twin,
    twin_identity,
};
use berth_store::machine::Snapshot;
use futures_util::future::{OptionFuture, join_all};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore};
use tokio::time::Instant;

use self::group_losses::{GroupLosses, Pointing};
use self::modules::SeenModules;
use self::queries::{Page, PlanQueries};
use self::risks::Unsampled;
use crate::groups::pointing::AdvisedGroups;
use crate::member::groups::{GroupSearch, Groups};
use crate::member::hubs::PROBES_MAX;
use crate::moves::Moves;
use crate::omitted::left_behind::drifted_to;
use crate::twins::sources::LeftTwins;

/// Time limit for a survey. It must be shorter than a follower's timeout for forwarded calls.
const TIME_LIMIT: Duration = Duration::from_secs(4);
const URGENT_TIME_LIMIT: Duration = Duration::from_secs(2);
/// Maximum concurrent reads at one scope or hub.
const CONCURRENCY_MAX: usize = 8;
/// The default budget covers the whole sample of a move of this size, and leaves time for its groups.
const FULL_SAMPLE_MAX: u64 = 10;

struct MoveSurvey<'a> {
    term: &'a Arc<Term>,
    ids: &'a RegistrationIds,
    hub_health: &'a HubHealth,
    groups: &'a Groups,
    advised: &'a AdvisedGroups,
    left_twins: &'a LeftTwins,
    queries: &'a PlanQueries,
    snapshot: Snapshot,
    request: peer::SurveyMove,
    /// Set if a migration surveys itself. It has the risks that are not accepted.
    own: Option<RiskKinds>,
    time_limit: Duration,
    /// The monotonic time at which the survey began.
    started_at: Duration,
    deadline: Instant,
    /// The end of the sample's reads in DPS, which use all spare budget. A migration's other reads can take longer.
    dps_deadline: Instant,
    scopes: BTreeMap<ScopeNo, dps::ScopeReads>,
    twin_reads: BTreeMap<HubNo, Semaphore>,
    /// The hubs whose probe has not ended in time.
    silent_hubs: Mutex<BTreeSet<HubNo>>,
    /// The facts that could not be read, each with its first cause.
    gaps: Mutex<BTreeMap<String, QueryError>>,
    module_pages: BTreeMap<HubNo, OnceCell<QueryResult<Page>>>,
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
        let deadline = leader.term.clock.instant() + time_limit;
        Self {
            term: &leader.term,
            ids: &leader.ids,
            hub_health: &leader.health,
            groups: &moves.groups,
            advised: &moves.advised,
            left_twins: &moves.twins,
            queries: &moves.plan_queries,
            scopes: topology.scopes().map(|scope| (scope.no, dps::ScopeReads::default())).collect(),
            twin_reads: topology.hubs().map(|hub| (hub.no, Semaphore::new(CONCURRENCY_MAX))).collect(),
            module_pages: topology.hubs().map(|hub| (hub.no, OnceCell::new())).collect(),
            silent_hubs: Mutex::default(),
            snapshot,
            request,
            own: None,
            time_limit,
            started_at: leader.term.clock.monotonic(),
            deadline,
            dps_deadline: deadline,
            gaps: Mutex::default(),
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
            let modules = self.find_modules().await;
            let children = self.find_children(&origins, &modules.by_device).await;
            (modules, children)
        };
        // A partial sample can take all the time, so the check of the groups cannot wait for it.
        let check_groups = async {
            let (groups, counts) = self.read_and_count_groups(&destinations).await;
            let mut pointings = self.likely_pointings(&groups, &counts);
            let all = pointings.clone();
            // A group with several destinations gets no command.
            let is_same =
                |a: &Pointing<'_>, b: &Pointing<'_>| a.scope.no == b.scope.no && a.group.name == b.group.name;
            pointings.retain(|pointing| all.iter().filter(|other| is_same(pointing, other)).count() == 1);
            let losses = self.check_groups(&pointings, &counts, GroupLosses::default()).await;
            (groups, counts, losses)
        };
        let (_, (modules, children), unknown, unmapped, groups, members) = tokio::join!(
            biased;
            join_all(probed.iter().map(|hub| self.probe(hub))),
            read_origins,
            self.count_unknown(&origins),
            self.count_unmapped(&destinations),
            OptionFuture::from(is_partial.then_some(check_groups)),
            join_all(sample.map(|member| self.read_member(member))),
        );
        if let Some(hub) = destinations.iter().chain(&origins).nth(PROBES_MAX) {
            self.note_gap(
                format!("the health of {} and further hubs", hub.name),
                &QueryError::permanent("a plan probes 16 hubs"),
            );
        }
        let members = self.complete_hops(members, &modules);
        if request.is_origin_lost {
            self.gaps.lock().retain(|facts, _| origins.iter().all(|hub| *facts != twins::devices_at(hub)));
        }
        let enrollments = self.summarize(&members);
        let (groups, group_counts, checked) = match groups {
            None if members.iter().any(|member| member.hop.enrollment.is_group) => {
                let (groups, counts) = self.read_and_count_groups(&destinations).await;
                (groups, counts, GroupLosses::default())
            }
            groups => groups.unwrap_or_default(),
        };
        let (pointings, group_advice) = self.advise_on_groups(&groups, &group_counts, &members);
        let of_groups = self.check_groups(&pointings, &group_counts, checked).await;
        let counts = [
            (RiskKind::LeftBehind, left_behind),
            (RiskKind::TwinOverwritten, unmapped),
            (RiskKind::Unmapped, unknown),
        ];
        let mut risks = self.dps_risks(&members);
        risks.extend(self.list_risks(
            &members,
            &enrollments,
            Unsampled { counts, modules, group_advice, of_groups },
        ));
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

    /// Adds what a member's own reads do not show.
    fn complete_hops<'s>(&self, members: Vec<Option<Member<'s>>>, modules: &SeenModules) -> Vec<Member<'s>> {
        let mut members = Vec::from_iter(members.into_iter().flatten());
        for member in &mut members {
            member.hop.belongings.has_modules = modules.by_device.contains_key(member.device.as_str());
            self.add_hub_facts(&mut member.hop, Some(member.origin), member.destination);
        }
        members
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
            self.until(self.dps_deadline, self.read_dps(&member)),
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

    async fn in_time<T>(&self, read: impl Future<Output = QueryResult<T>>) -> QueryResult<T> {
        self.until(self.deadline, read).await
    }

    async fn until<T>(
        &self,
        deadline: Instant,
        read: impl Future<Output = QueryResult<T>>,
    ) -> QueryResult<T> {
        self.term.clock.timeout_at(deadline, read).await.map_err(|_| self.out_of_time())?
    }

    fn out_of_time(&self) -> QueryError {
        let problem = format!("the sample reached its time limit of {} s", self.time_limit.as_secs());
        QueryError::new(FailureCause::Overloaded, problem, Duration::ZERO)
    }

    /// A search for groups gets half of the time.
    fn group_search(&self) -> GroupSearch {
        GroupSearch {
            read_since: self.started_at,
            deadline: self.dps_deadline - self.time_limit.min(TIME_LIMIT) / 2,
        }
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
