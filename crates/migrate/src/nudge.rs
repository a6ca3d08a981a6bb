//! Nudges: asks a device to register again, through a direct method, a desired property or a disconnect.
//!
//! A method call costs two of the hub's daily messages even if the device is offline, so each nudge is sent once.

pub mod disconnect;
pub mod schedule;

use std::sync::Arc;

use berth_core::member_check::{DEVICE_OFFLINE, Hindrance, NUDGE_UNANSWERED};
use berth_core::migration::{Migration, Nudge};
use berth_core::{DeviceId, Epoch, HubNo, hindrances};
use berth_reconcile::{EpochCache, FailureCause, HubHealth, NudgeCall, Term};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use self::disconnect::Disconnects;
use self::schedule::{NUDGES_PER_MOVE_MAX, NudgeHistory, NudgeRequest};
use crate::status::idle_rollback::IdleRollbacks;

/// How long the leader remembers a nudge.
const HISTORY_TTL_MS: u64 = 30 * 86_400_000;

/// A device usually registers within this time after it has answered a method.
const REGISTERS_WITHIN_MS: u64 = 10_000;

hindrances! {
    NUDGE_UNDELIVERED = "the last nudge failed because the hub does not find the device";
    NUDGE_REFUSED = "the last nudge failed because the hub refused it";
    NUDGE_UNAUTHORIZED = "the last nudge failed because the hub credential is missing or lacks ServiceConnect; check azure.hub_credentials";
}

/// Whether the schedule of a device has a nudge now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NudgeNeed {
    None,
    /// The leader remembers no nudge for this move.
    Unknown,
    /// The first nudge was held back.
    Unsent,
    Repeat,
}

type Histories = EpochCache<DeviceId, NudgeHistory>;

pub struct Nudges {
    term: Arc<Term>,
    health: HubHealth,
    disconnects: Disconnects,
    rollbacks: Arc<IdleRollbacks>,
    histories: Mutex<Histories>,
}

impl Nudges {
    pub fn new(
        term: Arc<Term>,
        health: HubHealth,
        disconnects: Disconnects,
        rollbacks: Arc<IdleRollbacks>,
    ) -> Self {
        Self { term, health, disconnects, rollbacks, histories: Mutex::default() }
    }

    pub fn need(&self, request: &NudgeRequest) -> NudgeNeed {
        let history = self.history(&self.histories.lock(), request);
        let Some(history) = history else { return NudgeNeed::Unknown };
        match history.next(self.term.clock.now_ms()) {
            None => NudgeNeed::None,
            Some(NudgeHistory { count: 1, .. }) => NudgeNeed::Unsent,
            Some(_) => NudgeNeed::Repeat,
        }
    }

    /// Returns the reason why the device's last nudge failed, if it did.
    pub fn failure(&self, device: &DeviceId, epoch: Epoch) -> Option<Hindrance> {
        self.histories.lock().get(device, epoch, self.term.clock.now_ms())?.0.failure
    }

    /// Returns true if the device has answered its first nudge, and has had the time to register.
    pub fn has_answered(&self, device: &DeviceId, epoch: Epoch) -> bool {
        let now_ms = self.term.clock.now_ms();
        let Some((history, _)) = self.histories.lock().get(device, epoch, now_ms) else { return false };
        history.is_answered && history.count == 1 && now_ms >= history.at_ms + REGISTERS_WITHIN_MS
    }

    /// Returns true if a nudge toward the hub `to` has started, or the migration has none.
    pub fn has_started(&self, migration: &Migration, device: &DeviceId, epoch: Epoch, to: HubNo) -> bool {
        let entry = self.histories.lock().get(device, epoch, self.term.clock.now_ms());
        let purpose = entry.and_then(|(history, _)| history.purpose);
        migration.nudge().is_none()
            || purpose.is_some_and(|(_, from, revision)| from != to && revision == migration.nudge_revision())
    }

    /// Counts one more nudge if one is due. Returns the history before and after that.
    fn claim(&self, request: &NudgeRequest) -> Option<(NudgeHistory, NudgeHistory)> {
        // A disconnect can be queued for longer than the interval between nudges.
        if self.disconnects.is_running(&request.device) {
            return None;
        }
        let mut histories = self.histories.lock();
        let first = NudgeHistory { purpose: Some(request.purpose()), ..NudgeHistory::default() };
        let previous = self.history(&histories, request).unwrap_or(first);
        let current = previous.next(self.term.clock.now_ms())?;
        self.store(&mut histories, request, current.clone());
        Some((previous, current))
    }

    /// Stores the outcome of a nudge, unless one for a newer move has replaced the entry.
    fn update(&self, request: &NudgeRequest, history: NudgeHistory) {
        let mut histories = self.histories.lock();
        if self.history(&histories, request).is_some() {
            self.store(&mut histories, request, history);
        }
    }

    fn store(&self, histories: &mut Histories, request: &NudgeRequest, history: NudgeHistory) {
        histories.put(
            request.device.clone(),
            request.epoch,
            history,
            HISTORY_TTL_MS,
            self.term.clock.now_ms(),
        );
    }

    fn history(&self, histories: &Histories, request: &NudgeRequest) -> Option<NudgeHistory> {
        let (history, _) = histories.get(&request.device, request.epoch, self.term.clock.now_ms())?;
        (history.purpose == Some(request.purpose())).then_some(history)
    }

    /// Nudges a device if a nudge is due. `calls` limits concurrent calls to hubs.
    pub async fn nudge(&self, request: NudgeRequest, calls: &Semaphore) {
        let Some((previous, current)) = self.claim(&request) else { return };
        let _guard =
            if current.count == 1 { self.rollbacks.track_first_nudge(request.migration) } else { None };
        if let Nudge::Disconnect(seconds) = request.nudge {
            let next = self.disconnects.disconnect(&request, seconds, current).await;
            self.update(
                &request,
                next.map_or(previous, |next| NudgeHistory { at_ms: self.term.clock.now_ms(), ..next }),
            );
            return;
        }

        let Ok(_permit) = calls.acquire().await else { return };
        let history = match self.deliver(&request, current.count).await {
            Some(result) => NudgeHistory {
                is_answered: result.is_ok() && matches!(request.nudge, Nudge::Method(_)),
                failure: result.err(),
                ..current
            },
            // The nudge must be due at once when a paused migration resumes, or a budget has refilled.
            None => previous,
        };
        self.update(&request, history);
    }

    /// Returns `None` if the nudge was not sent: the device must not leave the hub now, or a budget is spent.
    async fn deliver(&self, request: &NudgeRequest, count: u32) -> Option<Result<(), Hindrance>> {
        let snapshot = self.term.directory.newest();
        let device = &request.device;
        let hub = snapshot.topology().hub(request.hub)?;
        let value = property_value(request, count);
        let call = match &request.nudge {
            Nudge::Method(method) => NudgeCall::Method(method),
            Nudge::Property(name) => NudgeCall::Property(name, &value),
            Nudge::Disconnect(_) => return None,
        };
        let mut registrations = None;
        if !request.is_charged {
            let scope = snapshot.topology().scope(snapshot.device(device).ok()??.scope?)?;
            registrations = Some(self.term.quotas.registration_bucket(scope));
        }
        let result =
            self.term.azure.nudge(hub, device, call, registrations, || self.may_nudge(request)).await;
        let Err(error) = result else { return Some(Ok(())) };
        if !error.is_from_azure {
            return None;
        }
        tracing::debug!(%device, hub = %hub.name, error = error.problem, "nudge failed");
        let reason = match error.cause {
            FailureCause::DeviceOffline => return Some(Err(DEVICE_OFFLINE)),
            FailureCause::DeviceSilent => return Some(Err(NUDGE_UNANSWERED)),
            FailureCause::Undelivered => NUDGE_UNDELIVERED,
            FailureCause::MethodRejected => {
                let summary = format!("the last nudge failed because {}", error.problem);
                let advice = format!(
                    "check that its firmware has this method, or choose another with `berth migrate nudge {} --method METHOD`",
                    request.migration
                );
                return Some(Err(Hindrance::worded(NUDGE_UNDELIVERED.kind, summary).because(&advice)));
            }
            FailureCause::Unavailable => {
                let summary = format!("the last nudge failed because {} is unavailable", hub.name);
                Hindrance::worded(NUDGE_UNANSWERED.kind, summary)
            }
            FailureCause::NoHubAccess => NUDGE_UNAUTHORIZED,
            _ => NUDGE_REFUSED,
        };
        Some(Err(reason.because(&error.problem)))
    }

    /// Returns true if the request still holds, and the device's destination is not down.
    fn may_nudge(&self, request: &NudgeRequest) -> bool {
        let snapshot = self.term.directory.newest();
        let Ok(Some(mapping)) = snapshot.device(&request.device) else { return false };
        let Some(migration) = snapshot.migrations().get(request.migration) else { return false };
        let Some(destination) = snapshot.migrations().hub_to_register_at(&mapping) else { return false };
        mapping.epoch == request.epoch
            && migration.nudge_revision() == request.revision
            && destination != request.hub
            && !self.health.of(snapshot.topology(), destination).is_down_as_destination()
    }
}

/// The value of a nudge property. A device acts once on each value, so every nudge needs a new one.
///
/// An immediate rollback can nudge at the same epoch as the move that it undoes, so it counts in a range of its own.
fn property_value(request: &NudgeRequest, count: u32) -> String {
    let sequence = if request.is_rollback { NUDGES_PER_MOVE_MAX + count } else { count };
    format!("migrations/{}/{}/{sequence}", request.migration.0, request.epoch.0)
}
