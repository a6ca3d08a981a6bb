//! The rules that turn Azure's responses into a [`Verdict`].

use super::{
    ASSIGNING_TTL_MS, CLOCK_SKEW_MARGIN_MS, Drift, DriftClass, DriftSide, JudgeInput, NEGATIVE_TTL_MS,
    NoHubReason, ObservedIdentity, ObservedRegistration, Verdict, VerifyTrigger,
};
use crate::migration::{Member, MoveKind};
use crate::{
    Assign, DeviceId, EvidenceSource, HubName, HubNo, Mapping, MemberEvent, Origin, Precondition, RepairRule,
    Status, Timestamp, Topology,
};

/// Compares Azure's view of one device with the directory.
pub fn judge(topology: &Topology, input: &JudgeInput<'_>) -> Verdict {
    match input.mapping {
        Some(mapping) => {
            let known = KnownDevice { topology, input, mapping };
            match (&mapping.member, input.move_kind) {
                (Some(member), Some(move_kind)) => match known.arrival_event(member, move_kind) {
                    Some(event) => Verdict::Moved(event),
                    None if move_kind == MoveKind::Staged => known.judge(),
                    None => known.adjust_for_member(member, known.judge()),
                },
                _ => known.judge(),
            }
        }
        None => judge_unknown_device(topology, input),
    }
}

struct KnownDevice<'a> {
    topology: &'a Topology,
    input: &'a JudgeInput<'a>,
    mapping: &'a Mapping,
}

impl KnownDevice<'_> {
    fn judge(&self) -> Verdict {
        match self.input.registration {
            ObservedRegistration::Assigned { hub, device, updated } => {
                self.judge_assigned(&self.topology.canonical_hub(hub), device, *updated)
            }
            ObservedRegistration::Assigning => {
                self.judge_without_hub(Status::Enrolling, NoHubReason::Enrolling, None)
            }
            ObservedRegistration::Unassigned => {
                self.judge_without_hub(Status::Unassigned, NoHubReason::Unassigned, None)
            }
            ObservedRegistration::Failed { updated }
                if self.mapping.status == Status::Failed || self.is_newer(*updated) =>
            {
                self.judge_without_hub(Status::Failed, NoHubReason::Failed, *updated)
            }
            ObservedRegistration::Failed { .. } => {
                self.drift(DriftClass::Pending, None, Some(Status::Failed))
            }
            ObservedRegistration::Disabled => match self.mapping.hub {
                Some(hub) => self.judge_identity(hub, true),
                None => self.judge_without_hub(Status::Disabled, NoHubReason::Disabled, None),
            },
            ObservedRegistration::NotEnrolled => Verdict::Negative {
                kind: NoHubReason::Unknown,
                ttl_ms: NEGATIVE_TTL_MS,
                drift: Some(self.build_drift(DriftClass::Orphan, None, None)),
            },
        }
    }

    /// Returns the event to record if a member has registered at its other hub.
    fn arrival_event(&self, member: &Member, move_kind: MoveKind) -> Option<MemberEvent> {
        let ObservedRegistration::Assigned { hub, device, .. } = self.input.registration else { return None };
        let dps_hub =
            self.topology.resolve_hub(hub).map(|hub| hub.no).filter(|_| device == self.input.device)?;
        match move_kind {
            // A rollback waits only for instructed members.
            MoveKind::CutOver => {
                (dps_hub == member.target && !member.is_instructed).then_some(MemberEvent::Instructed)
            }
            _ if self.mapping.hub == Some(dps_hub) => None,
            _ if dps_hub == member.target => Some(MemberEvent::Arrived),
            MoveKind::Return if dps_hub == member.source => Some(MemberEvent::Returned),
            MoveKind::Handover | MoveKind::Return | MoveKind::Staged => None,
        }
    }

    /// Adjusts a verdict for a member of a released wave.
    ///
    /// An assignment can end the membership, so only a move to a third hub is written. A mismatch between
    /// source and target is expected until the device registers again. A device that came online yields a
    /// member event. Other status changes are reported but not stored.
    fn adjust_for_member(&self, member: &Member, verdict: Verdict) -> Verdict {
        let is_source_or_target = |name: &HubName| {
            let hub = self.topology.hub_named(name).map(|hub| hub.no);
            hub == Some(member.source) || hub == Some(member.target)
        };
        let assign = match verdict {
            Verdict::Write(assign) => assign,
            Verdict::Drift(Drift { class: DriftClass::WrongHub, theirs, .. })
                if theirs.hub.as_ref().is_some_and(is_source_or_target) =>
            {
                return self.drift(DriftClass::Pending, theirs.hub.as_ref(), theirs.status);
            }
            // An arrival check does not query the hub.
            Verdict::QueryIdentity(_) if self.input.trigger == VerifyTrigger::Move => {
                return self.confirm_without_identity();
            }
            verdict => return verdict,
        };
        let hub = assign.hub.as_ref().and_then(|name| self.topology.hub_named(name)).map(|hub| hub.no);
        if hub.is_some_and(|hub| hub != member.source && hub != member.target) {
            return Verdict::Write(assign);
        }
        if hub.is_some() {
            return self.drift(DriftClass::Pending, assign.hub.as_ref(), assign.status);
        }
        let negative = |kind| self.negative(kind, NEGATIVE_TTL_MS);
        match assign.status {
            Some(Status::Disabled) => negative(NoHubReason::Disabled),
            Some(Status::Failed) => negative(NoHubReason::Failed),
            Some(Status::Unassigned) => negative(NoHubReason::Unassigned),
            Some(Status::Enrolling) => self.negative(NoHubReason::Enrolling, ASSIGNING_TTL_MS),
            Some(Status::Assigned) | None => Verdict::Moved(MemberEvent::Online),
        }
    }

    /// Handles a member that DPS has on its mapped hub, or whose enrollment is disabled.
    fn confirm_without_identity(&self) -> Verdict {
        match self.input.registration {
            ObservedRegistration::Disabled => self.negative(NoHubReason::Disabled, NEGATIVE_TTL_MS),
            _ if self.mapping.status.awaits_registration() => Verdict::Moved(MemberEvent::Online),
            _ => Verdict::Confirmed,
        }
    }

    fn judge_assigned(&self, hub: &HubName, device: &DeviceId, updated: Option<Timestamp>) -> Verdict {
        let drift = |class| self.drift(class, Some(hub), Some(Status::Assigned));
        if device != self.input.device {
            return drift(DriftClass::Duplicate);
        }
        let Some(dps_hub) = self.topology.hub_named(hub) else { return drift(DriftClass::HubUnknown) };
        if self.mapping.hub == Some(dps_hub.no) {
            return self.judge_identity(dps_hub.no, false);
        }
        if !self.input.scope.linked_hubs.contains(&dps_hub.no) {
            return drift(DriftClass::HubNotLinked);
        }
        // A stale response is harmless if the device has no hub.
        if self.mapping.hub.is_some() && !self.dps_takes_precedence(updated) {
            return drift(DriftClass::Pending);
        }
        // Enforcing also requires a mapped hub.
        if self.mapping.hub.is_some() && self.input.scope.repair == RepairRule::Enforce {
            return drift(DriftClass::WrongHub);
        }
        self.write(Some(hub), Status::Assigned, EvidenceSource::Dps)
    }

    /// Decides by the hub's registry. Used if DPS confirms the mapped hub or the enrollment is disabled.
    fn judge_identity(&self, hub: HubNo, enrollment_disabled: bool) -> Verdict {
        let evidence = self.input.trigger.evidence();
        match self.input.identity {
            None => Verdict::QueryIdentity(hub),
            Some(ObservedIdentity::Missing) => Verdict::Negative {
                kind: NoHubReason::Missing,
                ttl_ms: NEGATIVE_TTL_MS,
                drift: Some(self.build_drift(DriftClass::Missing, None, None)),
            },
            Some(ObservedIdentity::Disabled) if self.mapping.status == Status::Disabled => {
                self.negative(NoHubReason::Disabled, NEGATIVE_TTL_MS)
            }
            Some(ObservedIdentity::Disabled) => self.write(None, Status::Disabled, evidence),
            // The mapping already reflects the disabled enrollment.
            Some(_) if enrollment_disabled && self.mapping.status == Status::Disabled => {
                self.negative(NoHubReason::Disabled, NEGATIVE_TTL_MS)
            }
            Some(_) if enrollment_disabled => self.drift(DriftClass::Disabled, None, Some(Status::Disabled)),
            Some(_) if self.mapping.status == Status::Assigned => Verdict::Confirmed,
            Some(_) => self.write(None, Status::Assigned, evidence),
        }
    }

    /// Handles a registration that has no hub. The mapping keeps its hub and still counts against its
    /// capacity.
    fn judge_without_hub(&self, status: Status, kind: NoHubReason, updated: Option<Timestamp>) -> Verdict {
        let is_assigning = status == Status::Enrolling;
        let ttl_ms = if is_assigning { ASSIGNING_TTL_MS } else { NEGATIVE_TTL_MS };
        if self.mapping.status == status {
            return self.negative(kind, ttl_ms);
        }
        // The DPS record may be older than the assignment, so report the status without storing it.
        if self.mapping.hub.is_some() && !self.dps_takes_precedence(updated) {
            let drift = (!is_assigning).then(|| self.build_drift(DriftClass::Pending, None, Some(status)));
            return Verdict::Negative { kind, ttl_ms, drift };
        }
        self.write(None, status, EvidenceSource::Dps)
    }

    fn dps_takes_precedence(&self, updated: Option<Timestamp>) -> bool {
        let is_copied_from_azure =
            matches!(self.mapping.evidence.source, EvidenceSource::Import | EvidenceSource::Dps);
        is_copied_from_azure || self.is_newer(updated)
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
        Verdict::Write(Box::new(Assign {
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
        }))
    }

    fn negative(&self, kind: NoHubReason, ttl_ms: u64) -> Verdict {
        Verdict::Negative { kind, ttl_ms, drift: None }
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

/// Adopts a device that is not in the directory, if DPS has assigned it to a linked hub.
fn judge_unknown_device(topology: &Topology, input: &JudgeInput<'_>) -> Verdict {
    let negative = |kind, ttl_ms| Verdict::Negative { kind, ttl_ms, drift: None };
    match input.registration {
        ObservedRegistration::Assigned { hub, device, .. } => {
            let hub = &topology.canonical_hub(hub);
            let drift = |class| {
                let theirs = DriftSide { hub: Some(hub.clone()), status: Some(Status::Assigned) };
                Verdict::Drift(Drift { class, ours: DriftSide::default(), theirs })
            };
            if device != input.device {
                // The registration belongs to another device.
                return negative(NoHubReason::Unknown, NEGATIVE_TTL_MS);
            }
            let Some(dps_hub) = topology.hub_named(hub) else { return drift(DriftClass::HubUnknown) };
            if !input.scope.linked_hubs.contains(&dps_hub.no) {
                return drift(DriftClass::HubNotLinked);
            }
            Verdict::Write(Box::new(Assign {
                device: input.device.clone(),
                hub: Some(hub.clone()),
                status: Some(Status::Assigned),
                labels: None,
                merge_labels: false,
                provenance: None,
                scope: Some(input.scope.name.clone()),
                registration: None,
                precondition: Precondition::Absent,
                origin: Origin::Adopted,
                evidence: EvidenceSource::Dps,
            }))
        }
        ObservedRegistration::Assigning => negative(NoHubReason::Enrolling, ASSIGNING_TTL_MS),
        ObservedRegistration::Unassigned => negative(NoHubReason::Unassigned, NEGATIVE_TTL_MS),
        ObservedRegistration::Disabled => negative(NoHubReason::Disabled, NEGATIVE_TTL_MS),
        ObservedRegistration::Failed { .. } => negative(NoHubReason::Failed, NEGATIVE_TTL_MS),
        ObservedRegistration::NotEnrolled => negative(NoHubReason::Unknown, NEGATIVE_TTL_MS),
    }
}
