//! The rules that turn Azure's responses into a [`Verdict`].

mod copies;

pub use self::copies::judge_connection;
use super::registry::{Location, Unread};
use super::{
    ASSIGNING_TTL_MS, CLOCK_SKEW_MARGIN_MS, Drift, DriftClass, DriftSide, HubLoss, JudgeInput,
    LISTED_ABSENCE_MS, MEMBER_ABSENCE_MS, NEGATIVE_TTL_MS, NoHubReason, ObservedIdentity,
    ObservedRegistration, Verdict,
};
use crate::migration::{Member, MoveKind};
use crate::{
    Assign, DeviceId, EvidenceSource, Hub, HubName, HubNo, Mapping, MemberEvent, Origin, Precondition,
    RegistrationId, RepairRule, Status, Timestamp, Topology, levels,
};

type Judgement = Result<Verdict, Unread>;

/// Compares Azure's view of one device with the directory.
pub fn judge(topology: &Topology, input: &JudgeInput<'_>) -> Verdict {
    let judgement = match input.mapping {
        Some(mapping) => KnownDevice { topology, input, mapping }.judge(),
        None => judge_unknown_device(topology, input),
    };
    judgement.unwrap_or_else(Verdict::from)
}

/// Returns the repair that a row of a group's page justifies without a second read. The row has the registration `id`.
///
/// A page can lag longer than a single read. A row that is not newer than the mapping could therefore undo a later reading,
/// and send twin writes to a leftover.
pub fn judge_group_row(topology: &Topology, input: &JudgeInput<'_>, id: &RegistrationId) -> Option<Assign> {
    let mapping = input.mapping?;
    let device = KnownDevice { topology, input, mapping };
    // A second registration of the same device says nothing about the one that it uses.
    let is_own_record = mapping.scope == Some(input.scope.no)
        && mapping.registration.resolve(input.device).is_some_and(|own| own.same_as(id.as_str()));
    let is_settled = mapping.status == Status::Assigned && mapping.member.is_none();
    if !is_own_record || !is_settled || !device.is_newer(input.registration.updated()) {
        return None;
    }
    match device.judge() {
        Ok(Verdict::Write(assign)) if assign.hub.is_some() => Some(*assign),
        _ => None,
    }
}

struct KnownDevice<'a> {
    topology: &'a Topology,
    input: &'a JudgeInput<'a>,
    mapping: &'a Mapping,
}

impl KnownDevice<'_> {
    fn judge(&self) -> Judgement {
        match self.input.registration {
            ObservedRegistration::Assigned { hub, device, updated } => {
                self.judge_assigned(&self.topology.canonical_hub(hub), device, *updated)
            }
            ObservedRegistration::Assigning => Ok(self.judge_assigning()),
            _ => self.judge_by_registry(),
        }
    }

    fn judge_assigned(&self, hub: &HubName, device: &DeviceId, updated: Option<Timestamp>) -> Judgement {
        let drift = |class| Ok(self.drift(class, Some(hub), Some(Status::Assigned)));
        if device != self.input.device {
            return drift(DriftClass::Duplicate);
        }
        if self.mapping.is_retired() && !self.has_returned_to(self.topology.hub_named(hub))? {
            return Ok(self.stay_retired());
        }
        let Some(dps_hub) = self.topology.hub_named(hub) else { return drift(DriftClass::HubUnknown) };
        if let Some(event) = self.arrival_event(dps_hub.no) {
            return Ok(Verdict::Moved(event));
        }
        if self.mapping.hub == Some(dps_hub.no) {
            let identity = self.input.identity(dps_hub.no)?;
            return Ok(self.judge_retirement(identity)?.unwrap_or_else(|| self.judge_identity(identity)));
        }
        if !self.input.scope.linked_hubs.contains(&dps_hub.no) {
            return drift(DriftClass::HubNotLinked);
        }
        self.judge_other_hub(dps_hub, self.dps_takes_precedence(updated))
    }

    /// Returns true if a retired device is at the hub that DPS names. The record outlasts the identity, and any move.
    fn has_returned_to(&self, hub: Option<&Hub>) -> Result<bool, Unread> {
        let identity = match hub {
            Some(hub) if self.mapping.hub == Some(hub.no) || !self.topology.is_offline(hub) => {
                self.input.identity(hub.no)?
            }
            _ => ObservedIdentity::Unknown,
        };
        Ok(match identity {
            ObservedIdentity::Unknown => {
                self.input.registration.follows(self.mapping)
                    || self.input.feature_level < levels::CUT_OVER_EVIDENCE
            }
            identity => identity != ObservedIdentity::Missing,
        })
    }

    /// A device that has just lost its identity may be registering again, so the result is cached briefly at first.
    fn stay_retired(&self) -> Verdict {
        let retired_ms = self.input.now.0.saturating_sub(self.mapping.evidence.at.0);
        let ttl_ms = retired_ms.clamp(ASSIGNING_TTL_MS, NEGATIVE_TTL_MS);
        Verdict::Negative { kind: NoHubReason::Unassigned, ttl_ms, drift: None }
    }

    /// A registration ends within seconds, or within minutes if a webhook fails. An assigned device keeps its status
    /// meanwhile. Otherwise batches and watches would lose its hub, and their apps would have no failure to report.
    fn judge_assigning(&self) -> Verdict {
        if self.mapping.status == Status::Assigned {
            return self.negative(None, None);
        }
        self.judge_without_hub(Status::Enrolling, None)
    }

    /// Handles a device for which DPS names no hub. The registry of the mapped hub decides, and then the other registries.
    fn judge_by_registry(&self) -> Judgement {
        let mut identity = match self.mapping.hub {
            Some(hub) => self.input.identity(hub)?,
            None => ObservedIdentity::Missing,
        };
        match identity.status() {
            Some(_) if self.may_have_retired_copy() => identity = ObservedIdentity::Missing,
            Some(_) if self.may_have_revoked_copy() => {
                return Ok(self.judge_identity(ObservedIdentity::Disabled));
            }
            Some(_) => return Ok(self.judge_identity(identity)),
            None => {}
        }
        let may_work = if identity == ObservedIdentity::Unknown {
            !self.mapping.status.awaits_registration()
        } else {
            match self.input.locate(self.topology)? {
                // The caller looks for a connection at the hubs that have a copy.
                _ if !self.follows_identity() => false,
                Location::At(hub) => return self.judge_only_hub(hub),
                Location::Ambiguous => true,
                Location::NotFound => false,
            }
        };
        // A failed registration has a status of its own.
        let has_failed = matches!(self.input.registration, ObservedRegistration::Failed { .. });
        if !may_work
            && !has_failed
            && let Some(verdict) = self.judge_retirement(identity)?
        {
            return Ok(verdict);
        }
        Ok(match self.input.registration {
            ObservedRegistration::NotEnrolled => self.negative(Some(DriftClass::Orphan), None),
            // This drift has no status, so it cannot be adopted.
            _ if may_work => self.negative(Some(DriftClass::Pending), None),
            ObservedRegistration::Disabled
                if self.mapping.hub.is_some() && identity == ObservedIdentity::Missing =>
            {
                self.judge_identity(identity)
            }
            ObservedRegistration::Disabled => self.judge_without_hub(Status::Disabled, None),
            // An unconfirmed device may still have its identity at an offline source.
            ObservedRegistration::Failed { updated, .. }
                if self.mapping.status == Status::Failed
                    || (self.is_newer(*updated) && !self.mapping.is_unconfirmed()) =>
            {
                self.judge_without_hub(Status::Failed, *updated)
            }
            ObservedRegistration::Failed { .. } => {
                self.drift(DriftClass::Pending, None, Some(Status::Failed))
            }
            // An offline hub may be a standby that lacks the copy.
            _ if self.mapping.status == Status::Assigned && self.is_hub_offline() => {
                self.negative(Some(DriftClass::Pending), None)
            }
            _ => self.judge_without_hub(Status::Unassigned, None),
        })
    }

    /// Returns the verdict for a device that is retired, or must be. DPS names its mapped hub or none.
    fn judge_retirement(&self, identity: ObservedIdentity) -> Result<Option<Verdict>, Unread> {
        if self.input.feature_level < levels::RETIREMENT || identity.status().is_some() {
            return Ok(None);
        }
        let is_missing = identity == ObservedIdentity::Missing;
        if self.mapping.is_retired() && (is_missing || !self.input.registration.follows(self.mapping)) {
            return Ok(Some(self.stay_retired()));
        }
        if !is_missing
            || self.mapping.status != Status::Assigned
            || self.is_hub_offline()
            || self.is_expected()
        {
            return Ok(None);
        }
        if !self.input.trigger.may_retire() {
            // Apps wait for an absent member. The leader checks a listed one until it is back or retired.
            if self.mapping.member.is_some() && self.input.absent_ms >= LISTED_ABSENCE_MS {
                return Ok(Some(self.judge_identity(identity)));
            }
            // No later report says that the device is back, so an entry in the drift list would outlast the absence.
            return Ok(Some(Verdict::Negative {
                kind: NoHubReason::Missing,
                ttl_ms: NEGATIVE_TTL_MS,
                drift: None,
            }));
        }
        if self.mapping.member.is_some_and(|member| member.is_instructed)
            && self.input.absent_ms < MEMBER_ABSENCE_MS
        {
            return Ok(Some(self.judge_identity(identity)));
        }
        // A member can reach its other hub before DPS shows that.
        if let Some((member, hub)) = self.mapping.member.zip(self.mapping.hub)
            && self.follows_identity()
            && self.input.identity(member.reserved_at(hub))?.status().is_some()
        {
            return Ok(None);
        }
        Ok(Some(self.take_hub(Status::Unassigned)))
    }

    /// Returns true if an operator or a cut-over has chosen the hub, and nothing shows that the device has been there since.
    fn is_expected(&self) -> bool {
        if self.mapping.evidence.source != EvidenceSource::Operator {
            return false;
        }
        match self.mapping.member {
            Some(member) if self.input.move_kind == Some(MoveKind::CutOver) => !member.is_settled,
            // A nudged device registers within the margin for clock skew.
            _ if self.mapping.origin == Origin::Migrated => !self.input.registration.follows(self.mapping),
            _ => !self.is_newer(self.input.registration.updated()),
        }
    }

    fn is_hub_offline(&self) -> bool {
        self.mapping.hub.and_then(|no| self.topology.hub(no)).is_some_and(|hub| self.topology.is_offline(hub))
    }

    fn judge_only_hub(&self, hub: &Hub) -> Judgement {
        match self.arrival_event(hub.no) {
            Some(event) => Ok(Verdict::Moved(event)),
            None => self.judge_other_hub(hub, true),
        }
    }

    /// Returns the event to record if the device is a member, and Azure has it at `hub`.
    fn arrival_event(&self, hub: HubNo) -> Option<MemberEvent> {
        let member = self.mapping.member?;
        let move_kind = self.input.move_kind?;
        match move_kind {
            // A retired member has reappeared. It keeps its place as a live one.
            MoveKind::CutOver if member.is_retired => {
                (hub == member.source || hub == member.target).then_some(MemberEvent::Online)
            }
            // A rollback waits only for instructed members.
            MoveKind::CutOver => {
                (hub == member.target && !member.is_instructed).then_some(MemberEvent::Instructed)
            }
            _ if self.mapping.hub == Some(hub) => None,
            _ if hub == member.target => Some(MemberEvent::Arrived),
            MoveKind::Return if hub == member.source => Some(MemberEvent::Returned),
            MoveKind::Handover if hub == member.source && member.is_retired => Some(MemberEvent::Returned),
            MoveKind::Handover | MoveKind::Return | MoveKind::Staged | MoveKind::Late => None,
        }
    }

    /// Returns the membership if a migration is moving the device. A staged member is judged like any other device.
    fn moving_member(&self) -> Option<Member> {
        match self.input.move_kind? {
            MoveKind::Staged | MoveKind::Late => None,
            MoveKind::CutOver | MoveKind::Handover | MoveKind::Return => self.mapping.member,
        }
    }

    /// Only its migration moves a member between its two hubs, unless the device leaves its target after it has settled.
    fn is_on_its_way(&self, hub: HubNo) -> Result<bool, Unread> {
        let Some(member) = self.moving_member() else { return Ok(false) };
        if hub == member.source && member.is_settled {
            return Ok(self.input.identity(member.target)? != ObservedIdentity::Missing);
        }
        Ok(hub == member.source || hub == member.target)
    }

    /// Returns the device's status at a hub other than the mapped one.
    fn status_at(&self, hub: HubNo) -> Result<Status, Unread> {
        if self.mapping.status == Status::Disabled {
            return Ok(self.input.identity(hub)?.status().unwrap_or(Status::Disabled));
        }
        // Registry calls are scarce, so the identity is read only if it is likely to matter.
        if self.input.trigger.reads_assigned_hub() || self.input.identities.contains_key(&hub) {
            return Ok(self.input.identity(hub)?.status().unwrap_or(Status::Assigned));
        }
        Ok(Status::Assigned)
    }

    /// Handles a device that Azure has on a linked hub other than the mapped one.
    fn judge_other_hub(&self, hub: &Hub, takes_precedence: bool) -> Judgement {
        let status = self.status_at(hub.no)?;
        let is_on_its_way = self.is_on_its_way(hub.no)?;
        let is_late = self.input.move_kind == Some(MoveKind::Late);
        // A device without a hub has no mapping to protect or to enforce.
        let has_hub = self.mapping.hub.is_some();
        let is_enforced = has_hub && !is_late && self.input.scope.repair == RepairRule::Enforce;
        let may_be_stale = has_hub && !is_late && !takes_precedence;
        let class = if is_on_its_way || may_be_stale {
            DriftClass::Pending
        } else if is_enforced || !self.input.may_be_at(self.topology, hub)? {
            DriftClass::WrongHub
        } else {
            return Ok(self.write(Some(&hub.name), status, EvidenceSource::Dps));
        };
        // The mapping keeps its hub, but a revocation and its end are still stored.
        let was_disabled = self.mapping.status == Status::Disabled;
        let is_disabled = status == Status::Disabled;
        if has_hub && was_disabled != is_disabled {
            return Ok(self.change_status(status, self.input.trigger.evidence()));
        }
        Ok(self.drift(class, Some(&hub.name), Some(Status::Assigned)))
    }

    /// Decides by the identity at the mapped hub. DPS names that hub or none.
    fn judge_identity(&self, identity: ObservedIdentity) -> Verdict {
        let current = self.mapping.status;
        let evidence = self.input.trigger.evidence();
        let disabled =
            Verdict::Negative { kind: NoHubReason::Disabled, ttl_ms: NEGATIVE_TTL_MS, drift: None };
        match (identity, self.input.registration) {
            (ObservedIdentity::Missing, _) => Verdict::Negative {
                kind: NoHubReason::Missing,
                ttl_ms: NEGATIVE_TTL_MS,
                drift: Some(self.build_drift(DriftClass::Missing, None, None)),
            },
            (ObservedIdentity::Disabled, _) if current == Status::Disabled => disabled,
            (ObservedIdentity::Disabled, _) => self.change_status(Status::Disabled, evidence),
            _ if current.awaits_registration() => self.change_status(Status::Assigned, evidence),
            (ObservedIdentity::Unknown, _) => Verdict::Confirmed,
            // The mapping already reflects the disabled enrollment.
            (_, ObservedRegistration::Disabled) if current == Status::Disabled => disabled,
            (_, ObservedRegistration::Disabled) => {
                self.drift(DriftClass::Disabled, None, Some(Status::Disabled))
            }
            _ if current == Status::Disabled => self.change_status(Status::Assigned, evidence),
            (_, ObservedRegistration::NotEnrolled) => self.drift(DriftClass::Orphan, None, None),
            // An evacuation has deleted the registration. The identity may be a standby's copy.
            (_, ObservedRegistration::Unassigned) if self.mapping.is_switched() => {
                self.drift(DriftClass::Pending, None, None)
            }
            _ => Verdict::Confirmed,
        }
    }

    /// Handles a device that has no usable hub. The mapping keeps its hub and still counts against its capacity.
    fn judge_without_hub(&self, status: Status, updated: Option<Timestamp>) -> Verdict {
        let has_hub = self.mapping.hub.is_some();
        // Only an enabled identity ends a revocation.
        let is_revoked = has_hub && self.mapping.status == Status::Disabled;
        if is_revoked || self.mapping.status == status {
            return self.negative(None, None);
        }
        // The DPS record may be older than the assignment, so report the status without storing it.
        if has_hub && !self.dps_takes_precedence(updated) {
            return match status {
                Status::Enrolling => self.negative(None, None),
                _ => self.negative(Some(DriftClass::Pending), Some(status)),
            };
        }
        let would_retire = has_hub && status == Status::Unassigned;
        if self.moving_member().is_some() || (would_retire && !self.input.trigger.may_retire()) {
            return self.negative(None, None);
        }
        if would_retire || self.mapping.status == Status::Assigned {
            return self.take_hub(status);
        }
        self.write(None, status, EvidenceSource::Dps)
    }

    fn take_hub(&self, status: Status) -> Verdict {
        Verdict::Absent(HubLoss(self.assign(None, status, EvidenceSource::Dps)))
    }

    /// Stores the status of the device's identity.
    fn change_status(&self, status: Status, evidence: EvidenceSource) -> Verdict {
        match self.moving_member() {
            Some(_) if status == Status::Assigned => Verdict::Moved(MemberEvent::Online),
            // An assignment would end the membership.
            Some(_) if self.input.feature_level < levels::LASTING_MEMBERSHIP => {
                Verdict::Negative { kind: NoHubReason::Disabled, ttl_ms: NEGATIVE_TTL_MS, drift: None }
            }
            _ => self.write(None, status, evidence),
        }
    }

    fn dps_takes_precedence(&self, updated: Option<Timestamp>) -> bool {
        let is_copied_from_azure =
            matches!(self.mapping.evidence.source, EvidenceSource::Import | EvidenceSource::Dps);
        let is_confirmed =
            self.mapping.member.is_some_and(|member| member.is_settled && member.is_instructed);
        is_copied_from_azure || is_confirmed || self.is_newer(updated)
    }

    /// Returns true if the DPS record is newer than the mapping by more than the clock skew margin. A time
    /// beyond that margin in the future shows excessive skew and is not trusted.
    fn is_newer(&self, updated: Option<Timestamp>) -> bool {
        let changed = self.mapping.evidence.at.0;
        let latest_plausible = self.input.now.0.saturating_add(CLOCK_SKEW_MARGIN_MS);
        updated
            .is_some_and(|at| at.0 > changed.saturating_add(CLOCK_SKEW_MARGIN_MS) && at.0 <= latest_plausible)
    }

    fn write(&self, hub: Option<&HubName>, status: Status, evidence: EvidenceSource) -> Verdict {
        Verdict::Write(self.assign(hub, status, evidence))
    }

    fn assign(&self, hub: Option<&HubName>, status: Status, evidence: EvidenceSource) -> Box<Assign> {
        Box::new(Assign {
            device: self.input.device.clone(),
            hub: hub.cloned(),
            status: Some(status),
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: None,
            registration: None,
            precondition: Precondition::Epoch(self.mapping.epoch),
            origin: if hub.is_some() { Origin::Adopted } else { self.mapping.origin },
            evidence,
        })
    }

    fn negative(&self, class: Option<DriftClass>, status: Option<Status>) -> Verdict {
        negative(self.input.registration, class.map(|class| self.build_drift(class, None, status)))
    }

    fn drift(&self, class: DriftClass, hub: Option<&HubName>, status: Option<Status>) -> Verdict {
        Verdict::Drift(self.build_drift(class, hub, status))
    }

    fn build_drift(&self, class: DriftClass, hub: Option<&HubName>, status: Option<Status>) -> Drift {
        let mapped_hub = self.mapping.hub.and_then(|no| self.topology.hub(no));
        let ours =
            DriftSide { hub: mapped_hub.map(|hub| hub.name.clone()), status: Some(self.mapping.status) };
        Drift { class, ours, theirs: DriftSide { hub: hub.cloned(), status } }
    }
}

/// Adopts a device that is not in the directory, if DPS knows it and a linked hub has it.
fn judge_unknown_device(topology: &Topology, input: &JudgeInput<'_>) -> Judgement {
    let hub = match input.registration {
        ObservedRegistration::Assigned { hub, device, .. } if device == input.device => {
            let name = &topology.canonical_hub(hub);
            let drift = |class| {
                let theirs = DriftSide { hub: Some(name.clone()), status: Some(Status::Assigned) };
                Ok(Verdict::Drift(Drift { class, ours: DriftSide::default(), theirs }))
            };
            let Some(hub) = topology.hub_named(name) else { return drift(DriftClass::HubUnknown) };
            if !input.scope.linked_hubs.contains(&hub.no) {
                return drift(DriftClass::HubNotLinked);
            }
            if !input.may_be_at(topology, hub)? {
                return drift(DriftClass::WrongHub);
            }
            Some(hub)
        }
        // The registration belongs to another device.
        ObservedRegistration::Assigned { .. } => None,
        ObservedRegistration::Assigning | ObservedRegistration::NotEnrolled => None,
        ObservedRegistration::Unassigned
        | ObservedRegistration::Disabled
        | ObservedRegistration::Failed { .. } => match input.locate(topology)? {
            Location::At(hub) => Some(hub),
            Location::Ambiguous | Location::NotFound => None,
        },
    };
    let Some(hub) = hub else { return Ok(negative(input.registration, None)) };
    let status = input.identities.get(&hub.no).and_then(|identity| identity.status());
    Ok(Verdict::Write(Box::new(Assign {
        device: input.device.clone(),
        hub: Some(hub.name.clone()),
        status: Some(status.unwrap_or(Status::Assigned)),
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: Some(input.scope.name.clone()),
        registration: None,
        precondition: Precondition::Absent,
        origin: Origin::Adopted,
        evidence: EvidenceSource::Dps,
    })))
}

/// Returns DPS's reason for naming no hub.
fn negative(registration: &ObservedRegistration, drift: Option<Drift>) -> Verdict {
    let kind = match registration {
        ObservedRegistration::Assigning => NoHubReason::Enrolling,
        ObservedRegistration::Unassigned => NoHubReason::Unassigned,
        ObservedRegistration::Disabled => NoHubReason::Disabled,
        ObservedRegistration::Failed { .. } => NoHubReason::Failed,
        ObservedRegistration::Assigned { .. } | ObservedRegistration::NotEnrolled => NoHubReason::Unknown,
    };
    let ttl_ms = if kind == NoHubReason::Enrolling { ASSIGNING_TTL_MS } else { NEGATIVE_TTL_MS };
    Verdict::Negative { kind, ttl_ms, drift }
}
