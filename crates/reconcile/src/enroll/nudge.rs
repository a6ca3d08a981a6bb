//! Nudges: asks a device to register again, through a direct method, a desired property or a disconnect.
//!
//! A method call costs two of the hub's daily messages even if the device is offline, so each nudge is sent once.

use berth_core::hindrances;
use berth_core::member_check::Hindrance;
use berth_core::migration::Nudge;
use tokio::sync::Semaphore;

use crate::outcome::FailureCause;
use crate::reconciler::Reconciler;
use crate::state::TermState;
use crate::state::budget::BudgetKey;
use crate::state::nudges::{NUDGES_PER_MOVE_MAX, NudgeHistory, NudgeRequest};

const OPERATION: &str = "nudge device";

/// How long the leader remembers a nudge.
const HISTORY_TTL_MS: u64 = 30 * 86_400_000;

hindrances! {
    NUDGE_UNDELIVERED = "the last nudge failed: the device is offline or rejected it; check the device";
    NUDGE_UNANSWERED = "the last nudge failed: the hub or the device did not answer";
    NUDGE_REFUSED = "the last nudge failed: the hub refused it";
    NUDGE_UNAUTHORIZED = "the last nudge failed: the hub credential is missing or lacks ServiceConnect; check azure.hub_credentials";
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

impl Reconciler {
    pub fn nudge_need(&self, request: &NudgeRequest) -> NudgeNeed {
        let history = self.with_current_term(|state| self.nudge_history(state, request)).flatten();
        let Some(history) = history else { return NudgeNeed::Unknown };
        match history.next(self.clock.now_ms()) {
            None => NudgeNeed::None,
            Some(NudgeHistory { count: 1, .. }) => NudgeNeed::Unsent,
            Some(_) => NudgeNeed::Repeat,
        }
    }

    fn nudge_history(&self, state: &TermState, request: &NudgeRequest) -> Option<NudgeHistory> {
        let (history, _) = state.nudged.get(&request.device, request.epoch, self.clock.now_ms())?;
        (history.purpose == Some(request.purpose())).then_some(history)
    }

    /// Nudges a device if a nudge is due. `calls` limits concurrent calls to hubs.
    pub async fn nudge(&self, request: NudgeRequest, calls: &Semaphore) {
        let Some(term) = self.leading_term() else { return };
        let NudgeRequest { device, epoch, .. } = &request;
        let purpose = Some(request.purpose());
        let now_ms = self.clock.now_ms();
        let stored = |state: &TermState| self.nudge_history(state, &request);
        let store = |state: &mut TermState, history| {
            state.nudged.put(device.clone(), *epoch, history, HISTORY_TTL_MS, now_ms)
        };
        // A nudge for a newer move may have replaced the entry.
        let update = |history| self.with_term(term, |state| stored(state).map(|_| store(state, history)));
        let claim = self.with_term(term, |state| {
            let previous = stored(state).unwrap_or(NudgeHistory { purpose, ..NudgeHistory::default() });
            // A disconnect can wait for its turn for longer than the interval between nudges.
            if state.disconnects.running.contains_key(device) {
                return None;
            }
            let current = previous.next(now_ms)?;
            store(state, current.clone());
            Some((previous, current))
        });
        let Some((previous, current)) = claim.flatten() else { return };
        let _guard = if current.count == 1 { self.track_first_nudge(request.migration) } else { None };
        if let Nudge::Disconnect(seconds) = request.nudge {
            let next = self.disconnect(term, &request, seconds, current).await;
            update(next.map_or(previous, |next| NudgeHistory { at_ms: self.clock.now_ms(), ..next }));
            return;
        }

        let Ok(_permit) = calls.acquire().await else { return };
        let history = match self.deliver(term, &request, current.count).await {
            Some(result) => NudgeHistory { failure: result.err(), ..current },
            // The nudge must be due at once when a paused migration resumes, or a budget has refilled.
            None => previous,
        };
        update(history);
    }

    /// Returns `None` if the nudge was not sent: the device must not leave the hub now, or a budget is spent.
    async fn deliver(&self, term: u64, request: &NudgeRequest, count: u32) -> Option<Result<(), Hindrance>> {
        let snapshot = self.directory.newest();
        let device = &request.device;
        let hub = snapshot.topology().hub(request.hub)?;
        let at_hub = match request.nudge {
            Nudge::Method(_) => (BudgetKey::HubMethods(hub.no), self.quotas.method_rate(hub)),
            Nudge::Property(_) => (BudgetKey::HubTwins(hub.no), self.quotas.twin_rate(hub)),
            Nudge::Disconnect(_) => return None,
        };
        let mut gate = self.gate(term, hub.name.as_str(), at_hub);
        if !request.is_charged {
            let scope = snapshot.topology().scope(snapshot.device(device).ok()??.scope?)?;
            gate = gate.with_rate(Some(self.quotas.registration_bucket(scope)));
        }
        gate.charge_urgently(OPERATION).await.ok()?;
        if !self.may_nudge(request) {
            return None;
        }
        let value = property_value(request, count);
        let result = match &request.nudge {
            Nudge::Method(method) => {
                gate.send(OPERATION, self.authority.invoke_method(&hub.name, device, method)).await
            }
            Nudge::Property(name) => {
                // A property persists, so a deposed leader must not write it.
                let Ok(permit) = self.fence.permit(term) else {
                    self.metrics.record_azure_call(OPERATION, "fenced");
                    return None;
                };
                let write =
                    self.authority.set_desired_property(&hub.name, device, (name, &value), permit.timeout);
                gate.send(OPERATION, write).await
            }
            Nudge::Disconnect(_) => return None,
        };
        let Err(error) = result else { return Some(Ok(())) };
        tracing::debug!(%device, hub = %hub.name, error = error.problem, "nudge failed");
        let reason = match error.cause {
            FailureCause::Undelivered => return Some(Err(NUDGE_UNDELIVERED)),
            FailureCause::Unavailable => NUDGE_UNANSWERED,
            FailureCause::NoHubAccess => NUDGE_UNAUTHORIZED,
            FailureCause::InvalidResponse => NUDGE_REFUSED,
            FailureCause::Throttled { .. } if error.is_from_azure => NUDGE_REFUSED,
            _ => return None,
        };
        Some(Err(reason.because(&error.problem)))
    }

    /// Returns true if the request still holds, and the device's destination is not down.
    fn may_nudge(&self, request: &NudgeRequest) -> bool {
        let snapshot = self.directory.newest();
        let Ok(Some(mapping)) = snapshot.device(&request.device) else { return false };
        let Some(migration) = snapshot.migrations().get(request.migration) else { return false };
        let Some(destination) = snapshot.migrations().hub_to_register_at(&mapping) else { return false };
        mapping.epoch == request.epoch
            && migration.nudge_revision() == request.revision
            && destination != request.hub
            && !self.hub_health(snapshot.topology(), destination).is_down()
    }
}

/// The value of a nudge property. A device acts once on each value, so every nudge needs a new one.
///
/// An immediate rollback can nudge at the same epoch as the move that it undoes, so it counts in a range of its own.
fn property_value(request: &NudgeRequest, count: u32) -> String {
    let sequence = if request.is_rollback { NUDGES_PER_MOVE_MAX + count } else { count };
    format!("migrations/{}/{}/{sequence}", request.migration.0, request.epoch.0)
}
