//! The calls that the searches of ended migrations share, so that their number does not decide their cost.
//!
//! Some stragglers never return, and a cluster can collect thousands of such migrations. Their searches are due at the
//! same times, fill the same queries, and give way to open migrations and sweeps.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::{DeviceId, HubNo, MigrationNo, Scope, ScopeNo};
use berth_reconcile::{DPS_OPERATIONS, Gate, GroupRow, Priority, QUERY_DEVICES_MAX, QueryResult, Term};
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, oneshot};

use crate::member::signs::HubAnswer;
use crate::polls::poll_interval;

/// The longest wait between looks.
pub(super) const LOOK_DELAY_MAX: Duration = Duration::from_mins(45);
/// The shortest wait is about ten seconds.
const HALVINGS_MAX: u32 = 8;
/// While other work waits for a hub's queries, ended migrations get one in this many.
const QUERIES_ONE_IN: u32 = 4;
/// A query that is not full waits this long for the other searches that are due.
const GATHER_TIME: Duration = Duration::from_millis(100);
/// A listing of groups serves the searches that are due within this time.
const LISTING_TTL: Duration = Duration::from_secs(5);

/// Returns the time of the next look for a search that has found nothing for the time `quiet`.
///
/// Each interval divides the longer ones, so a look of an old migration always meets those of the younger ones.
pub(super) fn next_look(now: Duration, quiet: Duration) -> Duration {
    let halvings = (0..HALVINGS_MAX).find(|n| LOOK_DELAY_MAX / (1 << n) <= quiet).unwrap_or(HALVINGS_MAX);
    let interval = LOOK_DELAY_MAX / (1 << halvings);
    let elapsed = u64::try_from(now.as_nanos() % interval.as_nanos()).unwrap_or_default();
    now + interval.saturating_sub(Duration::from_nanos(elapsed))
}

/// The topology bounds both maps.
#[derive(Default)]
pub(super) struct SharedCalls {
    hubs: Mutex<BTreeMap<HubNo, Arc<HubQueue>>>,
    scopes: Mutex<BTreeMap<ScopeNo, Arc<ScopeCalls>>>,
}

#[derive(Default)]
struct HubQueue {
    /// At most one request for each search.
    waiting: Mutex<Vec<Request>>,
    /// Its holder sends the next query for all that wait.
    sender: AsyncMutex<()>,
}

struct Request {
    no: MigrationNo,
    devices: Vec<DeviceId>,
    reply: oneshot::Sender<HubAnswer>,
}

#[derive(Default)]
struct ScopeCalls {
    /// The last listing of the groups, with the monotonic time of its end.
    groups: AsyncMutex<Option<(Duration, QueryResult<Vec<GroupRow>>)>>,
    turn: AsyncMutex<()>,
}

impl SharedCalls {
    /// Returns the rows of the first devices. The newest migration goes first.
    pub(super) async fn query(
        &self,
        term: &Term,
        (no, hub): (MigrationNo, HubNo),
        devices: &[&DeviceId],
    ) -> HubAnswer {
        let queue = Arc::clone(self.hubs.lock().entry(hub).or_default());
        let (reply, mut answer) = oneshot::channel();
        queue.waiting.lock().push(Request { no, devices: devices.iter().copied().cloned().collect(), reply });
        loop {
            tokio::select! {
                biased;
                answer = &mut answer => return answer.unwrap_or(HubAnswer::Failed),
                _sender = queue.sender.lock() => queue.send(term, hub).await,
            }
        }
    }

    pub(super) async fn groups(&self, term: &Term, scope: &Scope) -> QueryResult<Vec<GroupRow>> {
        let calls = self.of_scope(scope);
        let mut listing = calls.groups.lock().await;
        if let Some((listed_at, groups)) = &*listing
            && term.clock.monotonic() < *listed_at + LISTING_TTL
        {
            return groups.clone();
        }
        let groups = term.azure.list_groups(scope, Priority::Spare).all_rows().await;
        *listing = Some((term.clock.monotonic(), groups.clone()));
        groups
    }

    /// Lets one verification pass at a time. While other work waits for DPS, they pass at the pace of turns.
    pub(super) async fn await_dps_turn(&self, term: &Term, scope: &Scope) {
        let calls = self.of_scope(scope);
        let _turn = calls.turn.lock().await;
        give_way(term, &term.azure.dps_gate(scope), DPS_OPERATIONS, poll_interval(term, scope)).await;
    }

    fn of_scope(&self, scope: &Scope) -> Arc<ScopeCalls> {
        Arc::clone(self.scopes.lock().entry(scope.no).or_default())
    }
}

impl HubQueue {
    /// Sends one query, and answers the requests that it covers.
    async fn send(&self, term: &Term, no: HubNo) {
        let Some(hub) = term.directory.newest().topology().hub(no).cloned() else {
            return self.waiting.lock().clear();
        };
        if self.waiting.lock().iter().map(|request| request.devices.len()).sum::<usize>() < QUERY_DEVICES_MAX
        {
            term.clock.idle(GATHER_TIME).await;
        }
        let rate = u32::try_from(term.quotas.query_rate(&hub)).unwrap_or(u32::MAX).max(1);
        give_way(term, &term.azure.query_gate(&hub), 1, Duration::from_mins(1) * QUERIES_ONE_IN / rate).await;

        let mut requests = std::mem::take(&mut *self.waiting.lock());
        requests.sort_by_key(|request| Reverse(request.no));
        let devices = requests.iter().flat_map(|request| &request.devices).take(QUERY_DEVICES_MAX);
        // Its turn has come, so it does not compete with the others for the spare budget again.
        let answer = term.azure.device_rows(&hub, &Vec::from_iter(devices), Priority::Urgent).await;
        // A hub that hangs would otherwise cost one timeout for each hundred requests. Dropping them fails them.
        let Ok(mut rows) = answer else { return };
        for request in requests {
            if rows.is_empty() {
                self.waiting.lock().push(request);
            } else {
                let own = rows.drain(..request.devices.len().min(rows.len())).collect();
                let _ = request.reply.send(HubAnswer::Rows(own));
            }
        }
    }
}

/// Waits until no other work waits for the budget, or `patience` has passed.
///
/// Other work takes its operations as soon as they are spare. Twice that many collect only if nothing waits.
async fn give_way(term: &Term, gate: &Gate<'_>, operations: u64, patience: Duration) {
    let until = term.clock.monotonic() + patience;
    while let Ok(Some(wait)) = gate.time_until_spare(2 * operations)
        && let left = until.saturating_sub(term.clock.monotonic())
        && !left.is_zero()
    {
        term.clock.sleep(wait.min(left)).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_migrations_share_their_times() {
        let minutes = Duration::from_mins;
        assert_eq!(next_look(minutes(46), minutes(50)), minutes(90));
        assert_eq!(next_look(minutes(89), minutes(500_000)), minutes(90));
    }

    #[test]
    fn wait_never_exceeds_the_quiet_time() {
        for seconds in (0..6_000).step_by(7) {
            let (now, quiet) = (Duration::from_secs(seconds * 13), Duration::from_secs(seconds));
            let wait = next_look(now, quiet).checked_sub(now).unwrap();
            assert!(
                !wait.is_zero() && wait <= quiet.clamp(Duration::from_secs(11), LOOK_DELAY_MAX),
                "{seconds}"
            );
        }
    }
}
