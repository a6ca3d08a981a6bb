//! Reads the enrollments and registrations of a planned move, on spare budget.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use berth_core::hop::{Enrollment, Record};
use berth_core::member_check::{GROUP_ELSEWHERE, GroupLever, RequiredChange};
use berth_core::reconcile::ObservedRegistration;
use berth_core::risk::{Risk, RiskKind};
use berth_core::{Hub, HubName, Origin, RegistrationId, Scope};
use berth_reconcile::{
    EnrollmentRecord, FailureCause, GroupRow, Priority, QueryError, QueryResult, dps_address,
};
use tokio::sync::Semaphore;

use super::{CONCURRENCY_MAX, Member, MoveSurvey};
use crate::member::groups::agreed;

/// Number of failed reads after which the rest of a scope is skipped.
const FAILURES_MAX: usize = 3;

pub(super) struct ScopeReads {
    permits: Semaphore,
    failures: AtomicUsize,
    has_probed_keys: AtomicBool,
    refused_keys: OnceLock<Risk>,
}

impl Default for ScopeReads {
    fn default() -> Self {
        Self {
            permits: Semaphore::new(CONCURRENCY_MAX),
            failures: AtomicUsize::new(0),
            has_probed_keys: AtomicBool::new(false),
            refused_keys: OnceLock::new(),
        }
    }
}

pub(super) struct DpsFacts<'s> {
    pub(super) enrollment: Enrollment,
    /// The device's group, if it is known and only the operator can point it at the destination.
    pub(super) group_to_point: Option<GroupRow>,
    /// True for an individual enrollment whose update needs no read of its keys.
    pub(super) lacks_keys: bool,
    pub(super) record: Record,
    pub(super) origin: Option<&'s Hub>,
}

impl MoveSurvey<'_> {
    pub(super) async fn read_dps(&self, member: &Member<'_>) -> QueryResult<DpsFacts<'_>> {
        let (scope, id) =
            dps_address(&self.snapshot, &member.device, &member.mapping).map_err(QueryError::permanent)?;
        let reads = self.scopes.get(&scope.no).ok_or_else(QueryError::superseded)?;
        let _permit = reads.permits.acquire().await;
        if reads.failures.load(Ordering::Relaxed) >= FAILURES_MAX {
            return Err(QueryError::temporary(format!("scope {} is not responding", scope.name)));
        }
        let result = self.read_records(scope, member, &id).await;
        if result.is_err() {
            reads.failures.fetch_add(1, Ordering::Relaxed);
        }
        result
    }

    /// Warns of each scope whose DPS has refused a read of keys, or has failed all reads of the sample.
    pub(super) fn dps_risks(&self, members: &[Member<'_>]) -> Vec<Risk> {
        let mut risks =
            Vec::from_iter(self.scopes.values().filter_map(|reads| reads.refused_keys.get().cloned()));
        for scope in self.snapshot.topology().scopes().filter(|scope| scope.has_dps()) {
            let mut sampled =
                members.iter().filter(|member| member.mapping.scope == Some(scope.no)).peekable();
            if sampled.peek().is_some()
                && sampled.all(|member| member.dps_error.is_some())
                && self.is_silent(scope)
            {
                let text = format!(
                    "the DPS instance of scope {} does not respond, so none of its devices moves until it returns",
                    scope.name
                );
                risks.push(Risk::new(RiskKind::DpsDown, text));
            }
        }
        risks
    }

    fn is_silent(&self, scope: &Scope) -> bool {
        let azure = &self.term.azure;
        if let Some(failed) = azure.dps_failures.of(scope.no) {
            return !failed.is_refused;
        }
        // A call that hangs has not failed yet when the survey ends.
        let has_answered =
            azure.dps_failures.answered(scope.no).is_some_and(|calls| calls.last_at >= self.started_at);
        let has_timed_out = self.term.clock.instant() >= self.deadline;
        has_timed_out && !has_answered && azure.dps_gate(scope).time_until_spare(1) == Ok(None)
    }

    async fn read_records(
        &self,
        scope: &Scope,
        member: &Member<'_>,
        id: &RegistrationId,
    ) -> QueryResult<DpsFacts<'_>> {
        if let Some(mut record) = self.ids.find_enrollment(scope, &member.device, id, Priority::Spare).await?
        {
            let mut facts = self.locate(member, &record.state, record.recorded_hub());
            facts.enrollment.is_disabled = record.state == ObservedRegistration::Disabled;
            facts.lacks_keys = !record.needs_keys();
            let change = record.policy.required_change(&member.destination.name);
            if record.needs_keys() && matches!(change, RequiredChange::Write) {
                self.probe_keys(scope, &mut record).await;
            }
            facts.enrollment.policy = record.policy;
            return Ok(facts);
        }

        let record = self.term.azure.registration_record(scope, id, Priority::Spare).await?;
        let is_foreign = record.as_ref().is_some_and(|record| !record.belongs_to(&member.device));
        let facts = match record {
            Some(record) if !is_foreign => self.locate(member, &record.state, record.recorded_hub()),
            _ => self.locate(member, &ObservedRegistration::Unassigned, None),
        };
        // An evacuation deletes the records that name a lost hub.
        let may_be_deleted = member.mapping.origin == Origin::Migrated
            || member.mapping.member.is_some_and(|member| member.is_instructed);
        if is_foreign || (facts.record == Record::Absent && !may_be_deleted && !member.hop.has_hook) {
            return Ok(DpsFacts {
                enrollment: Enrollment { is_unknown: true, ..Enrollment::default() },
                ..facts
            });
        }
        let (enrollment, group_to_point) = self.read_group(scope, member, id).await?;
        Ok(DpsFacts { enrollment, group_to_point, ..facts })
    }

    /// Reads the keys of one enrollment in each scope. A read-only credential may not, and cannot rewrite it either.
    async fn probe_keys(&self, scope: &Scope, record: &mut EnrollmentRecord) {
        let Some(reads) = self.scopes.get(&scope.no) else { return };
        if reads.has_probed_keys.swap(true, Ordering::Relaxed) {
            return;
        }
        // The rest of the sample takes all spare budget.
        let result = self.term.azure.add_keys(scope, record, Priority::Urgent).await;
        if result.is_err_and(|error| error.cause == FailureCause::NoDpsAccess) {
            let effect = if self.request.switches_first { "stay unreachable" } else { "do not move" };
            let text = format!(
                "DPS refuses to read the enrollments' keys in scope {}, so Berth cannot rewrite them, and their devices \
                 {effect}; `berth doctor` names the missing right",
                scope.name
            );
            reads.refused_keys.get_or_init(|| Risk::new(RiskKind::KeysRefused, text));
        }
    }

    fn locate(
        &self,
        member: &Member<'_>,
        state: &ObservedRegistration,
        hub: Option<HubName>,
    ) -> DpsFacts<'_> {
        let topology = self.snapshot.topology();
        let (record, origin) = Record::locate(topology, state, hub.as_ref(), member.destination.no);
        let origin = origin.and_then(|no| topology.hub(no));
        DpsFacts {
            enrollment: Enrollment::default(),
            group_to_point: None,
            lacks_keys: false,
            record,
            origin,
        }
    }

    async fn read_group(
        &self,
        scope: &Scope,
        member: &Member<'_>,
        id: &RegistrationId,
    ) -> QueryResult<(Enrollment, Option<GroupRow>)> {
        let topology = self.snapshot.topology();
        let lever = |group: &GroupRow| self.groups.group_lever(topology, scope, group, member.destination);
        let key = |group: &GroupRow| (lever(group), group.policy.resets_twin);
        let mut groups = self.groups.find_groups(scope, id, self.group_search(), key).await?;
        let allows = |group: &GroupRow| {
            [member.origin, member.destination]
                .iter()
                .any(|hub| group.policy.hub_instead_of(&hub.name).is_none())
        };
        if agreed(&groups, key).is_none() && groups.iter().any(allows) {
            // No page has listed the member in time, so its hub is the best sign.
            groups.retain(allows);
        }

        let mut enrollment = Enrollment { is_group: true, ..Enrollment::default() };
        let (Some(group), Some((lever, _))) = (groups.first(), agreed(&groups, key)) else {
            if !groups.is_empty() {
                let facts = format!("the enrollment groups of members in scope {}", scope.name);
                self.note_gap(facts, &self.out_of_time());
            }
            enrollment.is_directed = self.groups.may_use_hook(scope.no, &groups);
            return Ok((enrollment, None));
        };
        enrollment.policy = group.policy.clone();
        enrollment.is_disabled = group.is_disabled;
        enrollment.is_directed = lever == GroupLever::Directed;
        let needs_pointing =
            matches!(lever, GroupLever::Blocked(reason, _) if reason.kind == GROUP_ELSEWHERE.kind);
        Ok((enrollment, needs_pointing.then(|| group.clone())))
    }
}
