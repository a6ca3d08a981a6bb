//! Works off the backlog: one read of each device's record, on the DPS budget that nothing else uses.
//!
//! A job may call a moved device once and give up. Without the backlog, its next run would fail in the same way.

use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_core::reconcile::{DPS_LAG_MS, ObservedRegistration, VerifyTrigger};
use berth_core::{DeviceId, Epoch, Mapping};

use super::Verifier;
use super::check::Check;
use crate::azure::gate::{DPS_OPERATIONS, Priority};
use crate::node::budget::ReportRank;
use crate::node::directory::served_scope;
use crate::outcome::{Finding, QueryResult};
use crate::term::repeats::Lane;
use crate::term::repeats::backlog::{MoveSign, may_join_backlog};

const LEFTOVER: Priority = Priority::Report(ReportRank::Last);
/// DPS bills each read, and apps can call a deleted device for years.
const UNMOVED_TTL_MS: u64 = 3_600_000;

/// The result of one read of a device's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordCheck {
    /// The record names another hub, and the mapping has followed it.
    Repaired,
    /// The record names the mapped hub, or one to which the mapping may not change.
    Kept,
    Assigning,
    NoHub,
}

impl Verifier {
    /// Queues the device of a report that has found no budget.
    pub(crate) fn keep_report(&self, device: &DeviceId, epoch: Epoch) {
        let Ok(Some(mapping)) = self.term.mapping(device) else { return };
        let clock = &self.term.clock;
        let has_stayed = self.unmoved.lock().get(device, epoch, clock.now_ms()).is_some();
        // Apps keep reporting deleted devices, and DPS bills each read. The backlog therefore omits a device that is
        // proven absent, or whose record showed no move in the last hour. A new epoch makes the report outdated.
        let may_join = may_join_backlog(self.term.directory.newest().migrations(), &mapping);
        if may_join && mapping.epoch == epoch && !has_stayed && self.standing_proof(device, epoch).is_none() {
            // DPS shows a move late. An earlier read could miss it, and keep the device out of the backlog for an hour.
            let due = clock.monotonic() + Duration::from_millis(DPS_LAG_MS);
            self.term.repeats.lock().add_to_backlog(device, &mapping, MoveSign::Report, due);
        }
    }

    /// Starts one check in each lane before the next, so that the backlog of one stamp does not wait for another.
    pub(super) async fn start_backlog_checks(&self, lanes: Vec<Lane>) {
        let mut lanes = VecDeque::from(lanes);
        // A round has budget for few reads, so each round starts with another lane.
        let round = self.rounds.fetch_add(1, Ordering::Relaxed);
        lanes.rotate_left(round.checked_rem(lanes.len()).unwrap_or(0));
        while let Some(lane) = lanes.pop_front() {
            if self.start_next_check(lane) {
                lanes.push_back(lane);
            }
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Returns false if the device must wait.
    pub(super) fn start_backlog_check(&self, device: DeviceId, mapping: &Mapping, sign: MoveSign) -> bool {
        let epoch = mapping.epoch;
        let snapshot = self.term.directory.newest();
        let is_wanted = may_join_backlog(snapshot.migrations(), mapping);
        let Some(scope) = served_scope(&snapshot, mapping).ok().filter(|_| is_wanted) else {
            self.term.repeats.lock().cancel(&device);
            return true;
        };
        // A device has a limited number of attempts, and an outage of DPS would use them all up. A probe notices the
        // outage's end. No app waits for this read, so it also waits for budget that nothing else uses.
        let gate = self.term.azure.dps_gate(scope);
        if gate.is_failing_dps() || !gate.has_leftover(DPS_OPERATIONS) {
            return false;
        }
        if !self.term.repeats.lock().begin_attempt(&device, self.term.clock.monotonic()) {
            return true;
        }
        let verifier = self.clone();
        self.term.spawn_eagerly("backlog-check", async move {
            match verifier.follow_record(&device, epoch, sign, LEFTOVER).await {
                // The queue has scheduled the next attempt.
                Ok(RecordCheck::Assigning) | Err(_) => return,
                // No app has missed a device that an outage has queued, and it may well move afterwards.
                Ok(RecordCheck::Kept | RecordCheck::NoHub) if sign == MoveSign::Report => {
                    let now_ms = verifier.term.clock.now_ms();
                    verifier.unmoved.lock().put(device.clone(), epoch, (), UNMOVED_TTL_MS, now_ms);
                }
                Ok(_) => {}
            }
            verifier.term.repeats.lock().leave_backlog(&device);
        });
        true
    }

    /// Reads a device's record once, and acts only if it names another hub.
    ///
    /// No hub has been asked, so this shows no absence. A record that names the mapped hub is not cached as a
    /// confirmation: the device may be deleted, and that finding would delay its final "not found".
    pub(crate) async fn follow_record(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        sign: MoveSign,
        priority: Priority,
    ) -> QueryResult<RecordCheck> {
        let query = self.ids.device_query(VerifyTrigger::Report, device, epoch)?;
        let mut check = Check::new(query.trigger, self.term.clock.now_ms());
        let record = self.term.azure.registration_record(&query.scope, &query.registration, priority).await?;
        let Some(state) = record.map(|record| record.state) else { return Ok(RecordCheck::NoHub) };
        self.term.note_record(device, epoch, &state);
        match state.assigned_hub(query.snapshot.topology(), device) {
            None if state == ObservedRegistration::Assigning => return Ok(RecordCheck::Assigning),
            None => return Ok(RecordCheck::NoHub),
            hub if hub == query.mapping.hub => return Ok(RecordCheck::Kept),
            // That would be an arrival, so a `cancel` would become a rollback, and switch its lookups to the dead hub.
            hub if sign == MoveSign::Outage && hub == query.mapping.member.map(|member| member.target) => {
                return Ok(RecordCheck::Kept);
            }
            Some(_) => {}
        }
        // A device that was carried to its hub by hand, and imported there, still has the record of its former hub.
        // Following that during an outage would send its twin writes to a leftover identity after the hub has returned.
        if sign == MoveSign::Outage && state.updated() < Some(query.mapping.evidence.at) {
            return Ok(RecordCheck::Kept);
        }
        check.evidence.add_registration(&state);
        let verification =
            self.apply_registration(&query, state, priority, &mut check).await?.into_result()?;
        Ok(if verification.finding == Finding::Changed { RecordCheck::Repaired } else { RecordCheck::Kept })
    }
}
