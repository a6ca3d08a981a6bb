//! The rules that turn Azure's responses into a [`Verdict`].
//!
//! [`Evidence`](super::Evidence) decides which answers the judge sees.

mod copies;
mod imports;

pub use self::copies::{judge_connection, judge_return};
use super::registry::{Location, Unread};
use super::{
    ASSIGNING_TTL_MS, CLOCK_SKEW_MARGIN_MS, Drift, DriftClass, DriftSide, HubLoss, JudgeInput,
    LISTED_ABSENCE_MS, MEMBER_ABSENCE_MS, NEGATIVE_TTL_MS, NoHubReason, ObservedIdentity,
    ObservedRegistration, Verdict,
};
use crate::migration::{Member, MoveKind};
use crate::{
    Assign, DeviceId, EvidenceSource, Hub, HubName, HubNo, Mapping, MemberEvent, Origin, Precondition,
    RegistrationId, RepairRule, Status, Timestamp, Topology,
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
/// A page can lag longer than a single read. A row that is not newer than the mapping could therefore undo a later
/// reading, and send twin writes to a leftover identity. A member, or a device with another status, needs a check of
/// its own.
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
        // DPS keeps a record after the identity is deleted, and a move changes a retired device's hub without the
        // device. The old record must neither revive the device nor pull its mapping back to the hub that it names.
        if self.mapping.is_retired() && !self.has_returned_to(self.topology.hub_named(hub))? {
            return Ok(self.stay_retired());
        }
        let Some(dps_hub) = self.topology.hub_named(hub) else { return drift(DriftClass::HubUnknown) };
        if let Some(mapped) = self.outranking_import(dps_hub.no, updated)? {
            return self.judge_mapped_hub(mapped);
        }
        if let Some(event) = self.arrival_event(dps_hub.no) {
            return Ok(Verdict::Moved(event));
        }
        if self.mapping.hub == Some(dps_hub.no) {
            return self.judge_mapped_hub(dps_hub.no);
        }
        if !self.input.scope.linked_hubs.contains(&dps_hub.no) {
            return drift(DriftClass::HubNotLinked);
        }
        self.judge_other_hub(dps_hub, self.dps_takes_precedence(updated))
    }

    fn judge_mapped_hub(&self, hub: HubNo) -> Judgement {
        let identity = self.input.identity(hub)?;
        Ok(self.judge_retirement(identity)?.unwrap_or_else(|| self.judge_identity(identity)))
    }

    /// Returns true if a retired device is at the hub that DPS names.
    ///
    /// The identity there decides. If that hub is unreadable, not in the topology, or offline and not the mapped one,
    /// only a registration after the retirement shows a return.
    fn has_returned_to(&self, hub: Option<&Hub>) -> Result<bool, Unread> {
        let has_registered = self.input.registration.follows(self.mapping);
        let identity = match hub {
            // The device may have returned unseen, and been deleted again. Even a poll reads the hub then, or a move
            // would revive the device, and wait for it.
            Some(hub) if has_registered && !self.topology.is_offline(hub) => {
                *self.input.identities.get(&hub.no).ok_or(Unread::Registry(hub.no))?
            }
            Some(hub) if self.mapping.hub == Some(hub.no) || !self.topology.is_offline(hub) => {
                self.input.identity(hub.no)?
            }
            _ => ObservedIdentity::Unknown,
        };
        Ok(match identity {
            ObservedIdentity::Unknown => has_registered,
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
        // A device keeps working after a failed registration or a deleted record. If it has registered, it may still be
        // at a mapped hub that Berth cannot read. It may also be at one of several other hubs that have its identity.
        let may_work = if identity == ObservedIdentity::Unknown {
            !self.mapping.status.awaits_registration()
        } else {
            match self.input.locate(self.topology)? {
                // An identity elsewhere may be a standby's copy or a leftover, which must not take a deleted device.
                // The caller checks whether the device is connected there.
                _ if !self.follows_identity() => false,
                Location::At(hub) => return self.judge_only_hub(hub),
                Location::Ambiguous => true,
                Location::NotFound => false,
            }
        };
        // A device that may still work is not retired. Nor is one whose registration has failed: it becomes `FAILED`
        // below.
        let has_failed = matches!(self.input.registration, ObservedRegistration::Failed { .. });
        if !may_work
            && !has_failed
            && let Some(verdict) = self.judge_retirement(identity)?
        {
            return Ok(verdict);
        }
        Ok(match self.input.registration {
            ObservedRegistration::NotEnrolled => self.negative(Some(DriftClass::Orphan), None),
            // This drift has no status. Otherwise `--adopt` would store `UNASSIGNED` or `FAILED` for a device that
            // works.
            _ if may_work => self.negative(Some(DriftClass::Pending), None),
            // The enrollment is disabled and the identity is gone, but the device was not retired, as at an offline hub.
            // The identity decides the status of a device with a hub, so this is `MISSING` drift and not `DISABLED`.
            ObservedRegistration::Disabled
                if self.mapping.hub.is_some() && identity == ObservedIdentity::Missing =>
            {
                self.judge_identity(identity)
            }
            ObservedRegistration::Disabled => self.judge_without_hub(Status::Disabled, None),
            // `FAILED` gives apps a final answer, so the failure must be newer than the mapping. A straggler of a
            // cut-over may still work at its offline source, which no check reads, so its failure is only `PENDING`
            // drift. A failure that is already stored is no drift; otherwise the entry would return after each
            // `--adopt`.
            ObservedRegistration::Failed { updated, .. }
                if self.mapping.status == Status::Failed
                    || (self.is_newer(*updated) && !self.mapping.is_unconfirmed()) =>
            {
                self.judge_without_hub(Status::Failed, *updated)
            }
            ObservedRegistration::Failed { .. } => {
                self.drift(DriftClass::Pending, None, Some(Status::Failed))
            }
            // An operator marks a hub offline if it is down or is a standby. A standby may lack the device's copy, so a
            // missing identity there does not show a deletion. The last arm would retire the device.
            _ if self.mapping.status == Status::Assigned && self.is_hub_offline() => {
                self.negative(Some(DriftClass::Pending), None)
            }
            _ => self.judge_without_hub(Status::Unassigned, None),
        })
    }

    /// Returns the verdict for a device that is retired, or must be. DPS names its mapped hub or none.
    fn judge_retirement(&self, identity: ObservedIdentity) -> Result<Option<Verdict>, Unread> {
        if identity.status().is_some() {
            return Ok(None);
        }
        let is_missing = identity == ObservedIdentity::Missing;
        // The device stays retired while its hub lacks it. If the hub cannot be read, only a registration after the
        // retirement revives it, because DPS keeps the old record of a deleted identity.
        if self.mapping.is_retired() && (is_missing || !self.input.registration.follows(self.mapping)) {
            return Ok(Some(self.stay_retired()));
        }
        if !is_missing || !self.is_absence_meaningful() {
            return Ok(None);
        }
        if !self.input.trigger.may_retire() {
            // A member's absence counts as temporary, so each call to a deleted member would wait for its deadline
            // until the daily sweep. `MISSING` drift makes the leader check the member until it is back or retired.
            if self.mapping.member.is_some() && self.input.absent_ms >= LISTED_ABSENCE_MS {
                return Ok(Some(self.judge_identity(identity)));
            }
            // The app may have called in the middle of a registration. No later report says that the device is back, so
            // an entry in the drift list would outlast the absence.
            return Ok(Some(Verdict::Negative {
                kind: NoHubReason::Missing,
                ttl_ms: NEGATIVE_TTL_MS,
                drift: None,
            }));
        }
        // An instructed member can register at any moment, and DPS deletes its old identity before it shows the new
        // hub. No move or rollback waits for a retired member, so it is only listed as `MISSING` for the first five
        // minutes.
        if self.mapping.member.is_some_and(|member| member.is_instructed)
            && self.input.absent_ms < MEMBER_ABSENCE_MS
        {
            return Ok(Some(self.judge_identity(identity)));
        }
        // A member can reach its other hub before DPS shows that, so an identity there prevents the retirement. An
        // identity that may be an unused copy does not, or a deleted member with a copy at a standby would never be
        // retired.
        if let Some((member, hub)) = self.mapping.member.zip(self.mapping.hub)
            && self.follows_identity()
            && self.input.identity(member.reserved_at(hub))?.status().is_some()
        {
            return Ok(None);
        }
        Ok(Some(self.take_hub(Status::Unassigned)))
    }

    /// Returns true if a missing identity at the mapped hub suggests that someone has deleted the device.
    ///
    /// A disabled device must keep its revocation, and one that has not registered has no identity to lose. An offline hub
    /// may be a standby that lacks the copy. An expected device gets its identity only when it registers.
    fn is_absence_meaningful(&self) -> bool {
        self.mapping.status == Status::Assigned && !self.is_hub_offline() && !self.is_expected()
    }

    /// Returns true if an operator or a cut-over has chosen the hub, and nothing shows that the device has been there since.
    fn is_expected(&self) -> bool {
        if self.mapping.evidence.source != EvidenceSource::Operator {
            return false;
        }
        match self.mapping.member {
            // A cut-over switches the mapping first, so the target lacks the device until the member has settled.
            Some(member) if self.input.move_kind == Some(MoveKind::CutOver) => !member.is_settled,
            // A nudged device registers within seconds of its switch. With the margin for clock skew, that registration
            // would not count, and the device could never be retired.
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
    ///
    /// Outside a cut-over, the mapping follows the device to its target, and in a rollback also to its source. A
    /// handover maps a retired member to the target without the device, so that member can reappear at its source too.
    fn arrival_event(&self, hub: HubNo) -> Option<MemberEvent> {
        let member = self.mapping.member?;
        let move_kind = self.input.move_kind?;
        match move_kind {
            // A retired member has reappeared, perhaps after a repair. It becomes an ordinary member that the migration
            // waits for. Only the cut-over changes its hub.
            MoveKind::CutOver if member.is_retired => {
                (hub == member.source || hub == member.target).then_some(MemberEvent::Online)
            }
            // A pointed group can send a member to the target before Berth has instructed it. A rollback waits only for
            // instructed members, so it would end with this device still at the target.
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
        moving_member(self.mapping, self.input.move_kind)
    }

    /// Returns true if DPS names one of a moving member's two hubs. Only its migration moves the mapping between them.
    fn is_on_its_way(&self, hub: HubNo) -> Result<bool, Unread> {
        let Some(member) = self.moving_member() else { return Ok(false) };
        // A settled member can register at its source again, and DPS then deletes its identity at the target. Lookups
        // must follow it. Unless the target shows that deletion, DPS may only be showing the record from before the
        // move.
        if hub == member.source && member.is_settled {
            return Ok(self.input.identity(member.target)? != ObservedIdentity::Missing);
        }
        Ok(hub == member.source || hub == member.target)
    }

    /// Returns the device's status at a hub other than the mapped one.
    fn status_at(&self, hub: HubNo) -> Result<Status, Unread> {
        // Only an enabled identity ends a revocation. DPS's record alone would make a revoked device `ASSIGNED` again.
        if self.mapping.status == Status::Disabled {
            return Ok(self.input.identity(hub)?.status().unwrap_or(Status::Disabled));
        }
        // A registry allows few reads, so a device that has moved counts as enabled. The exceptions are a check for a
        // revocation, as after a sweep has listed a disabled identity, and an identity that this check has read anyway.
        if self.input.trigger.reads_assigned_hub() || self.input.identities.contains_key(&hub) {
            return Ok(self.input.identity(hub)?.status().unwrap_or(Status::Assigned));
        }
        Ok(Status::Assigned)
    }

    /// Handles a device that Azure has on a linked hub other than the mapped one.
    fn judge_other_hub(&self, hub: &Hub, takes_precedence: bool) -> Judgement {
        let status = self.status_at(hub.no)?;
        let is_on_its_way = self.is_on_its_way(hub.no)?;
        // A straggler has registered at a hub of its ended migration. The operator has asked for that move, so lookups
        // follow it even if the scope enforces, and whatever the age of the record.
        let is_late = self.input.move_kind == Some(MoveKind::Late);
        // A device without a hub has no mapping to protect or to enforce.
        let has_hub = self.mapping.hub.is_some();
        let is_enforced = has_hub && !is_late && self.input.scope.repair == RepairRule::Enforce;
        let may_be_stale = has_hub && !is_late && !takes_precedence;
        // DPS names the old hub until the device registers again, so adopting it would undo a move or an assignment. A
        // newer record is not adopted either if the scope enforces, or if it names an offline hub that does not show
        // the device.
        let class = if is_on_its_way || may_be_stale {
            DriftClass::Pending
        } else if is_enforced || !self.input.may_be_at(self.topology, hub)? {
            DriftClass::WrongHub
        } else {
            return Ok(self.write(Some(&hub.name), status, EvidenceSource::Dps));
        };
        // An operator can disable or enable the identity at the hub where the device still is, as during a cut-over.
        // The mapping keeps its hub but takes that status. Otherwise lookups would keep serving a revoked device.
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
            // The hub has the identity, or cannot be read while DPS names it. Either shows that the device has
            // registered.
            _ if current.awaits_registration() => self.change_status(Status::Assigned, evidence),
            (ObservedIdentity::Unknown, _) => Verdict::Confirmed,
            // A disabled enrollment does not disconnect a device, so it is only drift. Once the mapping is disabled
            // too, the enabled identity must not reverse that, or the drift would return after each `--adopt`.
            (_, ObservedRegistration::Disabled) if current == Status::Disabled => disabled,
            (_, ObservedRegistration::Disabled) => {
                self.drift(DriftClass::Disabled, None, Some(Status::Disabled))
            }
            _ if current == Status::Disabled => self.change_status(Status::Assigned, evidence),
            (_, ObservedRegistration::NotEnrolled) => self.drift(DriftClass::Orphan, None, None),
            // An evacuation has switched the mapping and deleted the record. The identity may be a standby's copy, so
            // it does not confirm that the device has arrived. Only a new registration does.
            (_, ObservedRegistration::Unassigned) if self.mapping.is_switched() => {
                self.drift(DriftClass::Pending, None, None)
            }
            _ => Verdict::Confirmed,
        }
    }

    /// Handles a device that has no usable hub. The mapping keeps its hub and still counts against its capacity.
    fn judge_without_hub(&self, status: Status, updated: Option<Timestamp>) -> Verdict {
        let has_hub = self.mapping.hub.is_some();
        // Only an enabled identity ends a revocation. A revoked device that tries to register, or whose record is
        // deleted, must not exchange `DISABLED` for another status.
        let is_revoked = has_hub && self.mapping.status == Status::Disabled;
        if is_revoked || self.mapping.status == status {
            return self.negative(None, None);
        }
        // An operator or the hook may have chosen the hub after DPS wrote its record. Storing the record's status would
        // undo that assignment, so it is only listed as drift. A registration in progress ends by itself, and is not
        // listed.
        if has_hub && !self.dps_takes_precedence(updated) {
            return match status {
                Status::Enrolling => self.negative(None, None),
                _ => self.negative(Some(DriftClass::Pending), Some(status)),
            };
        }
        let would_retire = has_hub && status == Status::Unassigned;
        // Only `judge_retirement` retires a moving member. An app's call or a poll retires no device, because it can
        // come in the middle of a registration.
        if self.moving_member().is_some() || (would_retire && !self.input.trigger.may_retire()) {
            return self.negative(None, None);
        }
        // Both writes hide a hub from apps. DPS shows a move up to 5 s after the old hub has lost the device, so they
        // need a second reading. Otherwise a device that has only moved would lose its hub.
        if would_retire || self.mapping.status == Status::Assigned {
            return self.take_hub(status);
        }
        self.write(None, status, EvidenceSource::Dps)
    }

    fn take_hub(&self, status: Status) -> Verdict {
        Verdict::Absent(HubLoss(assign(self.input.device, self.mapping, None, status, EvidenceSource::Dps)))
    }

    /// Stores the status of the device's identity.
    fn change_status(&self, status: Status, evidence: EvidenceSource) -> Verdict {
        change_status(self.input.device, self.mapping, self.input.move_kind, status, evidence)
    }

    /// Returns true if the record may override the mapping.
    ///
    /// DPS keeps the old record after an assignment or a switch, so a record must usually be newer. A mapping from DPS
    /// has no such decision to protect, and the hubs have already decided for an import. A member that DPS has shown at
    /// its target has registered again.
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
        // A straggler can register at another hub within seconds of its switch, as after a late write of its enrollment.
        // With the margin, that record would never count, and lookups would name a hub that the device has never used.
        let margin_ms = if self.mapping.is_unconfirmed() { 1_000 } else { CLOCK_SKEW_MARGIN_MS };
        let changed = self.mapping.evidence.at.0;
        let latest_plausible = self.input.now.0.saturating_add(CLOCK_SKEW_MARGIN_MS);
        updated.is_some_and(|at| at.0 > changed.saturating_add(margin_ms) && at.0 <= latest_plausible)
    }

    fn write(&self, hub: Option<&HubName>, status: Status, evidence: EvidenceSource) -> Verdict {
        Verdict::Write(assign(self.input.device, self.mapping, hub, status, evidence))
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

fn moving_member(mapping: &Mapping, move_kind: Option<MoveKind>) -> Option<Member> {
    match move_kind? {
        MoveKind::Staged | MoveKind::Late => None,
        MoveKind::CutOver | MoveKind::Handover | MoveKind::Return => mapping.member,
    }
}

fn change_status(
    device: &DeviceId,
    mapping: &Mapping,
    move_kind: Option<MoveKind>,
    status: Status,
    evidence: EvidenceSource,
) -> Verdict {
    match moving_member(mapping, move_kind) {
        Some(_) if status == Status::Assigned => Verdict::Moved(MemberEvent::Online),
        _ => Verdict::Write(assign(device, mapping, None, status, evidence)),
    }
}

pub(super) fn assign(
    device: &DeviceId,
    mapping: &Mapping,
    hub: Option<&HubName>,
    status: Status,
    evidence: EvidenceSource,
) -> Box<Assign> {
    Box::new(Assign {
        device: device.clone(),
        hub: hub.cloned(),
        status: Some(status),
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::Epoch(mapping.epoch),
        origin: if hub.is_some() { Origin::Adopted } else { mapping.origin },
        evidence,
    })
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
        // An identity that DPS does not know may belong to a device without DPS. A sweep lists it as `ORPHAN` instead.
        ObservedRegistration::Assigning | ObservedRegistration::NotEnrolled => None,
        // DPS knows the device but names no hub. The device may still work, as after a failed registration or a deleted
        // record, so the only hub that has its identity decides.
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
