//! Nudges: asks a device to register again, through a direct method or a desired property.
//!
//! A nudge often fails for a moment, because DPS assigns a device to a hub before the device connects to it. The first
//! nudge is therefore retried within seconds. Later nudges follow a slow schedule that suits offline devices.

use std::time::Duration;

use berth_core::migration::Nudge;
use berth_core::{DeviceId, Epoch, HubNo, MigrationNo};
use tokio::sync::Semaphore;

use super::budget::BudgetKey;
use super::{Inner, Reconciler, TermState, Trouble};

const OPERATION: &str = "nudge device";
/// Delays before the delivery attempts of one nudge, in seconds.
const ATTEMPT_DELAYS: [u64; 6] = [0, 1, 2, 4, 8, 16];
/// Minimum interval between the first two nudges of a device. The interval doubles with each nudge.
const FIRST_INTERVAL_MS: u64 = 60_000;
/// Maximum number of doublings, which gives an interval of about four hours.
const DOUBLINGS_MAX: u32 = 8;
/// Maximum number of nudges for one move of a device. The last is sent after about a week.
const NUDGES_PER_MOVE_MAX: u32 = 48;
/// How long the leader remembers a nudge.
const HISTORY_TTL_MS: u64 = 30 * 86_400_000;

const NOT_DELIVERED: &str = "the last nudge failed: the device is offline or rejected it; check the device";
const HUB_UNAVAILABLE: &str = "the last nudge failed: the hub or the device did not answer";
const NO_CREDENTIAL: &str = "the last nudge failed: the hub credential is missing or lacks ServiceConnect; check azure.hub_credentials";

/// A request to nudge one member of a migration.
#[derive(Debug)]
pub struct NudgeRequest {
    pub migration: MigrationNo,
    pub device: DeviceId,
    /// The mapping's epoch. The nudge is dropped when the epoch changes.
    pub epoch: Epoch,
    /// The hub that the device should leave.
    pub hub: HubNo,
    /// True if the device returns to its source.
    pub is_rollback: bool,
    pub nudge: Nudge,
    /// True if the registration that follows is already charged to the DPS budget.
    pub is_charged: bool,
}

/// The nudges sent for one move of a device.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct NudgeHistory {
    /// The migration and the hub to leave. A rollback or another migration starts a new schedule.
    purpose: Option<(MigrationNo, HubNo)>,
    count: u32,
    at_ms: u64,
    /// The reason why the last nudge failed.
    pub(super) failure: Option<&'static str>,
}

impl NudgeHistory {
    /// Counts one more nudge, or returns `None` if none is due.
    fn next(self, now_ms: u64) -> Option<Self> {
        let gap_ms = FIRST_INTERVAL_MS << self.count.saturating_sub(1).min(DOUBLINGS_MAX);
        let is_due = self.count == 0 || now_ms.saturating_sub(self.at_ms) >= gap_ms;
        (is_due && self.count < NUDGES_PER_MOVE_MAX).then_some(Self {
            count: self.count + 1,
            at_ms: now_ms,
            ..self
        })
    }
}

/// Result of one delivery attempt.
enum Delivery {
    Delivered,
    /// A budget, the write fence or throttling held the nudge back.
    Deferred,
    Failed(&'static str),
}

impl Reconciler {
    /// Nudges a device if a nudge is due. `calls` limits concurrent calls to hubs.
    pub async fn nudge(&self, mut request: NudgeRequest, calls: &Semaphore) {
        let inner = &self.inner;
        let Some(term) = inner.leading_term() else { return };
        let (device, epoch) = (request.device.clone(), request.epoch);
        let (purpose, now_ms) = (Some((request.migration, request.hub)), inner.clock.now_ms());
        let stored = |state: &TermState| {
            let entry = state.nudged.get(&device, epoch, inner.clock.now_ms());
            entry.map(|(history, _)| history).filter(|history| history.purpose == purpose)
        };
        let store = |state: &mut TermState, history| {
            state.nudged.put(device.clone(), epoch, history, HISTORY_TTL_MS, now_ms)
        };
        // A nudge for a newer move may have replaced the entry.
        let update = |history| inner.with_term(term, |state| stored(state).map(|_| store(state, history)));
        let claim = inner.with_term(term, |state| {
            let previous = stored(state).unwrap_or(NudgeHistory { purpose, ..NudgeHistory::default() });
            let current = previous.next(now_ms)?;
            store(state, current);
            Some((previous, current))
        });
        let Some((previous, current)) = claim.flatten() else { return };

        for delay in ATTEMPT_DELAYS {
            tokio::time::sleep(Duration::from_secs(delay)).await;
            let Ok(_permit) = calls.acquire().await else { return };
            match inner.deliver(term, &mut request, current.count).await {
                // The migration may be paused. It must be able to nudge at once when it resumes.
                None => break,
                Some(Delivery::Deferred) => {}
                Some(Delivery::Delivered) => {
                    update(NudgeHistory { failure: None, ..current });
                    return;
                }
                Some(Delivery::Failed(reason)) => {
                    update(NudgeHistory { failure: Some(reason), ..current });
                    if current.count > 1 || ATTEMPT_DELAYS.last() == Some(&delay) {
                        return;
                    }
                }
            }
        }
        update(previous);
    }
}

impl Inner {
    /// Makes one delivery attempt. Returns `None` if the device no longer has to leave the hub.
    ///
    /// The device need not be a member any more: an immediate rollback releases members before they have reconnected.
    async fn deliver(&self, term: u64, request: &mut NudgeRequest, count: u32) -> Option<Delivery> {
        let (snapshot, device) = (self.directory.newest(), &request.device);
        let mapping = snapshot.device(device).ok().flatten().filter(|now| now.epoch == request.epoch)?;
        if snapshot.migrations().hub_to_register_at(&mapping)? == request.hub {
            return None;
        }
        let hub = snapshot.topology().hub(request.hub)?;
        let at_hub = match request.nudge {
            Nudge::Method(_) => (BudgetKey::HubMethods(hub.no), self.quotas.method_rate(hub)),
            Nudge::Property(_) => (BudgetKey::HubTwins(hub.no), self.quotas.twin_rate(hub)),
        };
        let mut rates = vec![at_hub];
        let scope =
            mapping.scope.and_then(|no| snapshot.topology().scope(no)).filter(|_| !request.is_charged);
        rates.extend(scope.map(|scope| self.at(scope)));
        let defer = |outcome| {
            self.metrics.called(OPERATION, outcome);
            Some(Delivery::Deferred)
        };
        // A property persists, so a deposed leader must not write it.
        let within = match request.nudge {
            Nudge::Method(_) => Duration::ZERO,
            Nudge::Property(_) => match self.fence.leave(term) {
                Ok(leave) => leave.within,
                Err(_) => return defer("fenced"),
            },
        };
        if self.with_term(term, |state| state.budgets.take(&rates, 1, self.clock.now_ms()))?.is_err() {
            return defer("over_budget");
        }
        request.is_charged = true;
        let result = match &request.nudge {
            Nudge::Method(method) => self.authority.nudge(&hub.name, device, method).await,
            Nudge::Property(property) => {
                let value = property_value(request, count);
                self.authority.want(&hub.name, device, (property, &value), within).await
            }
        };
        self.metrics.called(OPERATION, result.as_ref().map_or_else(Trouble::outcome, |()| "ok"));
        let Err(error) = result else { return Some(Delivery::Delivered) };
        tracing::debug!(%device, hub = %hub.name, %error, "nudge failed");
        Some(match error {
            Trouble::Throttled { retry_after, .. } => {
                self.with_term(term, |state| {
                    state.budgets.back_off(at_hub.0, retry_after, self.clock.now_ms())
                });
                Delivery::Deferred
            }
            Trouble::Away(_) => Delivery::Failed(HUB_UNAVAILABLE),
            Trouble::Nonsense(_) => Delivery::Failed(NOT_DELIVERED),
            Trouble::NoAccess(_) => Delivery::Failed(NO_CREDENTIAL),
        })
    }
}

/// The value of a nudge property. A device acts once on each value, so every nudge needs a new one.
///
/// An immediate rollback can nudge at the same epoch as the move that it undoes, so it counts in a range of its own.
fn property_value(request: &NudgeRequest, count: u32) -> String {
    let sequence = if request.is_rollback { NUDGES_PER_MOVE_MAX + count } else { count };
    format!("migrations/{}/{}/{sequence}", request.migration.0, request.epoch.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nudges_back_off_and_eventually_stop() {
        let (mut history, mut at_ms) = (NudgeHistory::default(), Vec::new());
        for now_ms in (0..1_000_000_000).step_by(10_000) {
            if let Some(next) = history.next(now_ms) {
                history = next;
                at_ms.push(now_ms);
            }
        }
        assert_eq!(at_ms.len(), NUDGES_PER_MOVE_MAX as usize);
        let gaps: Vec<u64> = at_ms.windows(2).map(|pair| (pair[1] - pair[0]) / FIRST_INTERVAL_MS).collect();
        assert_eq!(gaps[..10], [1, 2, 4, 8, 16, 32, 64, 128, 256, 256]);
    }
}
