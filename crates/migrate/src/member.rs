//! Performs the DPS reads that the member state machine requests.
//!
//! Each read costs one operation. Migrations use only spare budget, so reports keep their share.

pub mod groups;
pub mod hubs;
mod lost_source;
pub mod signs;

use std::sync::Arc;
use std::time::Duration;

use berth_azure::hub::{ConnectionState, Twin};
use berth_core::member_check::{
    CheckFailure, CheckObservation, HubReadings, MoveState, ObservedEnrollment, PollResult,
};
use berth_core::migration::{Canary, Member, Memo};
use berth_core::reconcile::{NoHubReason, ObservedIdentity, VerifyTrigger, judge_member_enrollment};
use berth_core::risk::RiskKinds;
use berth_core::{DeviceId, Epoch, HubNo, ScopeNo, Status};
use berth_reconcile::{
    DPS_OPERATIONS, DeviceQuery, DriftAspect, EnrollmentUpdate, Finding, HubHealth, MemberReading, Priority,
    QUERY_DEVICES_MAX, QueryError, QueryResult, RegistrationIds, Term, Verifier, has_destination,
};

use crate::members::{PendingMember, member_rows, remember};

/// Equals the call timeout. A shorter wait would only repeat the call at the same cost.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(10);

pub struct MemberSteps {
    term: Arc<Term>,
    ids: RegistrationIds,
    health: HubHealth,
    verifier: Verifier,
}

impl MemberSteps {
    pub fn new(term: Arc<Term>, ids: RegistrationIds, health: HubHealth, verifier: Verifier) -> Self {
        Self { term, ids, health, verifier }
    }

    /// Reads a member's enrollment. Also returns the update that would point it at `destination`.
    ///
    /// A scan of the scope can be minutes old, so it does not serve a member that `is_blocked`.
    pub async fn read_member_enrollment(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        destination: HubNo,
        is_blocked: bool,
    ) -> QueryResult<(CheckObservation, Option<EnrollmentUpdate>)> {
        let query = self.ids.device_query(VerifyTrigger::Poll, device, epoch)?;
        if !has_destination(&self.term.directory.newest(), device, epoch, destination) {
            return Err(QueryError::superseded());
        }
        let hub = query.snapshot.topology().hub(destination);
        let Some(hub) = hub.filter(|hub| query.scope.linked_hubs.contains(&hub.no)) else {
            return Ok((CheckObservation::NotLinked, None));
        };
        // Spend no read unless a write can follow.
        self.term.azure.write_permit()?;
        if !is_blocked && self.ids.is_unenrolled(&query) {
            return Ok((CheckObservation::NoEnrollment, None));
        }
        self.term.azure.dps_gate(&query.scope).wait_for_spare(DPS_OPERATIONS).await?;
        let Some(record) = self.verifier.read_enrollment_exclusively(&query, RESPONSE_WAIT_MAX).await? else {
            self.ids.scan_for_groups(&query);
            return Ok((CheckObservation::NoEnrollment, None));
        };
        self.keep_embedded_record(&query, destination, &record);
        let policy = record.policy.clone();
        let registration = record.state.clone();
        let (verdict, _) = self.verifier.judge(&query, &registration).await?;
        let drift = judge_member_enrollment(query.snapshot.topology(), &query.mapping, &policy);
        self.term.drifts.update(device, DriftAspect::EnrolledHub, drift, Some(query.scope.no));
        let observed =
            ObservedEnrollment { policy, registration, recorded_hub: record.recorded_hub(), verdict };
        Ok((
            CheckObservation::Enrollment(Box::new(observed)),
            Some(EnrollmentUpdate::new(&query, hub, record)),
        ))
    }

    /// Reads a member's identity at `hub`. A revocation or its end is stored, so that lookups and the next leader know it.
    ///
    /// Leaves the rest of the answer in `reading`, for [`Self::read_member_losses`].
    pub async fn read_member_identity(
        &self,
        device: &DeviceId,
        hub: HubNo,
        needs_consent: bool,
        reading: &mut MemberReading,
    ) -> QueryResult<CheckObservation> {
        *reading = match self.health.read_origin(device, hub, needs_consent).await {
            Err(error) if error.cause.is_closed_hub() => {
                let QueryError { problem, retry_after, .. } = error;
                return Ok(CheckObservation::Failed {
                    failure: CheckFailure::Unauthorized,
                    problem,
                    retry_after,
                });
            }
            result => result?,
        };
        let identity = reading.end.identity;
        let mapping = self.term.mapping(device)?.ok_or_else(QueryError::superseded)?;
        if let Some(twin) = &reading.twin
            && let Some(member) = mapping.member
            && hub == member.source
        {
            sample_canary(&self.term, device, member, twin).await?;
        }
        let is_untouched =
            mapping.hub == Some(hub) && mapping.member.is_some_and(|member| !member.is_instructed);
        if identity == ObservedIdentity::Missing && is_untouched && mapping.status == Status::Assigned {
            // The device is deleted, or has moved before its turn. An instruction would delay its retirement by five
            // minutes, so the member awaits the proof.
            let verification =
                self.verifier.verify_now(VerifyTrigger::Background, device, mapping.epoch).await;
            match verification.unless_awaiting_proof().into_result() {
                Ok(verification) if verification.finding == Finding::Changed => {
                    return Ok(CheckObservation::Changed);
                }
                Err(error) if !error.cause.is_closed_hub() => return Err(error),
                _ => {}
            }
        }
        let was_disabled = mapping.status == Status::Disabled;
        if identity.status().is_some_and(|status| (status == Status::Disabled) != was_disabled) {
            self.verifier.verify_identity(device).await;
        }
        Ok(CheckObservation::Identity(identity))
    }

    /// Reads what a member could lose of the `guarded` kinds. `reading` is from its `origin`.
    pub async fn read_member_losses(
        &self,
        member: &PendingMember,
        origin: HubNo,
        reading: MemberReading,
        guarded: RiskKinds,
    ) -> QueryResult<HubReadings> {
        let PendingMember { chunk, position, device, state, .. } = member;
        let next = || {
            let snapshot = self.term.directory.newest();
            let rows = member_rows(&snapshot, state.migration, *chunk, *position).flatten();
            let pending =
                rows.filter(|row| MoveState::pending(snapshot.migrations(), &row.mapping).is_some());
            pending.map(|row| row.device).take(QUERY_DEVICES_MAX).collect()
        };
        let hubs = (origin, state.arrival_hub());
        let destination = self.health.read_destination(device, hubs.1, guarded).await?;
        self.health.read_losses(device, hubs, (reading, destination), guarded, next).await
    }

    pub async fn confirm_empty_queue(&self, device: &DeviceId, hub: HubNo) -> QueryResult<CheckObservation> {
        let MemberReading { belongings, unread, .. } = self.health.read_origin(device, hub, true).await?;
        let is_empty = belongings.queued_messages == 0 && unread.is_none();
        Ok(if is_empty { CheckObservation::Done } else { CheckObservation::Changed })
    }

    /// Reserves budget for the device's registration if requested, and reads the keys that the write must include.
    pub async fn prepare_update(
        &self,
        update: &mut EnrollmentUpdate,
        reserves_registration: bool,
    ) -> QueryResult<()> {
        if reserves_registration {
            self.reserve_registration(update.scope.no).await?;
        }
        self.term.azure.add_keys(&update.scope, &mut update.record, Priority::Spare).await
    }

    /// Waits for the budget of one registration, and charges it.
    pub async fn reserve_registration(&self, no: ScopeNo) -> QueryResult<()> {
        let scope =
            self.term.directory.newest().topology().scope(no).cloned().ok_or_else(QueryError::superseded)?;
        let gate = self.term.azure.arrival_gate(&scope);
        gate.wait_for_spare(1).await?;
        gate.reserve()
    }

    /// Reads a member's registration, and records the move if the device has changed hubs.
    pub async fn poll_member(&self, device: &DeviceId, epoch: Epoch) -> QueryResult<CheckObservation> {
        let query = self.ids.device_query(VerifyTrigger::Poll, device, epoch)?;
        self.term.azure.dps_gate(&query.scope).wait_for_spare(DPS_OPERATIONS).await?;
        let may_be_stale = self.verifier.is_in_flight(&query);
        let result = match self
            .verifier
            .verify_for(VerifyTrigger::Poll, device, epoch, RESPONSE_WAIT_MAX)
            .await
            .into_result()?
            .finding
        {
            Finding::Confirmed => PollResult::Confirmed,
            Finding::Drift(drift) => PollResult::Drift(drift),
            Finding::Negative { kind, .. } => PollResult::NoHub(kind),
            _ => return Ok(CheckObservation::Changed),
        };
        // An operator may have decommissioned the device. If its hub lacks it too, `stragglers` checks it until it is retired.
        if result == PollResult::NoHub(NoHubReason::Unknown)
            && query.mapping.status == Status::Assigned
            && !query.snapshot.migrations().is_unreachable(&query.mapping)
            && self.term.drifts.recorded(device, DriftAspect::Main).is_none()
        {
            self.verifier.verify_now(VerifyTrigger::Background, device, epoch).await;
        }
        // A device with a fixed host name may have an enrollment that it never uses.
        if result == PollResult::NoHub(NoHubReason::Unassigned)
            && self.is_connected_ahead(&query).await
            && self.verifier.verify_now(VerifyTrigger::Background, device, epoch).await.finding
                == Finding::Changed
        {
            return Ok(CheckObservation::Changed);
        }
        let has_no_record =
            matches!(result, PollResult::NoHub(NoHubReason::Unassigned | NoHubReason::Unknown));
        if has_no_record && self.is_connected_behind(&query).await {
            return Ok(CheckObservation::Polled { result: PollResult::UsesCopy, may_be_stale });
        }
        Ok(CheckObservation::Polled { result, may_be_stale })
    }

    /// Returns true if a rollback's lookups name a member's source, and only its target shows it connected.
    ///
    /// A failing target must not delay the rollback, so its read is neither queued nor repeated.
    async fn is_connected_behind(&self, query: &DeviceQuery) -> bool {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let topology = snapshot.topology();
        let Some(state) = MoveState::pending(snapshot.migrations(), mapping) else { return false };
        let Some(source) = topology.hub(state.source) else { return false };
        let Some(target) = topology.hub(state.target) else { return false };
        if !state.is_back_at_source() || state.is_disabled || self.health.of(topology, target.no).is_down() {
            return false;
        }
        let Ok(Some(twin)) = self.term.azure.twin(target, device, Priority::Immediate).await else {
            return false;
        };
        // The target can show a connection for minutes after it has ended.
        twin.connection_state == Some(ConnectionState::Connected)
            && !self.term.azure.is_connected(source, device).await
    }

    /// Returns true if a live member is connected to its destination, and lookups do not name that hub yet.
    async fn is_connected_ahead(&self, query: &DeviceQuery) -> bool {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let Some(state) = MoveState::pending(snapshot.migrations(), mapping) else { return false };
        let Some(hub) = snapshot.topology().hub(state.arrival_hub()) else { return false };
        mapping.status == Status::Assigned
            && mapping.hub != Some(hub.no)
            && self.health.is_readable(hub.no)
            && self.term.azure.is_connected(hub, device).await
    }
}

/// Makes a member a canary if its wave needs one. `twin` is from its source, before the member is redirected.
async fn sample_canary(term: &Term, device: &DeviceId, member: Member, twin: &Twin) -> QueryResult<()> {
    if twin.connection_state != Some(ConnectionState::Connected) || twin.may_work_disconnected() {
        return Ok(());
    }
    let canary = Canary { device: device.clone(), has_connected: false };
    remember(term, member.migration, Memo::Canaries(member.wave, vec![canary])).await
}
