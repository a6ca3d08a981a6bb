//! Records a history of writes and lookups at each node. The callers neither retry nor wait for an earlier call.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use berth_host::random_range;
use berth_tests::history::{Device, Hub, OpKind, OpOutcome};
use berth_tests::load::{Caller, WriteAttempt, read_at};
use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::cluster::{FLEET, OPERATOR, Sim, endpoint};
use super::record::{Invariant, Record};

/// Devices without Azure, which only the callers assign.
const PLAIN: Range<Device> = 0..3;
const PLAIN_HUBS: Range<Hub> = 4..6;
const PAUSE_MS_MAX: u64 = 120;

struct Callers {
    caller: Caller,
    record: Record,
}

impl Sim {
    fn callers(&self) -> Arc<Callers> {
        let caller = self.world.enter(OPERATOR, || Caller::new(&[0, 1, 2].map(endpoint)));
        Arc::new(Callers { caller, record: self.record.clone() })
    }

    pub fn start_callers(&mut self) {
        let (callers, is_busy) = (self.callers(), self.is_busy.subscribe());
        self.world.spawn(OPERATOR, async move {
            while *is_busy.borrow() {
                let (callers, node) = (Arc::clone(&callers), random_range(0..3));
                match random_range(0..4) {
                    0 => drop(tokio::spawn(async move { callers.write(node).await })),
                    _ => drop(tokio::spawn(async move { callers.look_up(node).await })),
                }
                sleep(Duration::from_millis(random_range(0..PAUSE_MS_MAX))).await;
            }
        });
    }

    /// Fills the log until the task is aborted.
    pub fn start_writers(&mut self) -> JoinHandle<Vec<()>> {
        let callers = self.callers();
        let write = move |node| {
            let callers = Arc::clone(&callers);
            async move {
                loop {
                    // An abort must not lose the record of a write.
                    let callers = Arc::clone(&callers);
                    if !tokio::spawn(async move { callers.write(node).await }).await.unwrap() {
                        sleep(Duration::from_millis(200)).await;
                    }
                }
            }
        };
        self.world.spawn(OPERATOR, join_all([0, 1, 2, 0, 1, 2].map(write)))
    }
}

impl Callers {
    /// Returns true if the write was acknowledged.
    async fn write(&self, node: usize) -> bool {
        let items = vec![(random_range(PLAIN), random_range(PLAIN_HUBS))];
        let invoked_ns = self.record.stamp();
        let (outcome, returned_ns) =
            match self.caller.write(node, &berth_host::new_uuid().to_string(), &items).await {
                WriteAttempt::Done(revision) => (OpOutcome::Accepted { revision }, self.record.stamp()),
                WriteAttempt::Refused | WriteAttempt::NotLeader(_) => {
                    (OpOutcome::Refused, self.record.stamp())
                }
                WriteAttempt::Unknown => (OpOutcome::Unknown, u64::MAX),
            };
        self.record.add(invoked_ns, returned_ns, OpKind::Write { items, if_changed_in: None, outcome });
        matches!(outcome, OpOutcome::Accepted { .. })
    }

    async fn look_up(&self, node: usize) {
        let devices = match random_range(0..3) {
            0 => vec![random_range(FLEET)],
            _ => PLAIN.chain(FLEET).collect(),
        };
        let linearizable = random_range(0..5) > 0;
        let consistency = if linearizable { read_at::linearizable() } else { read_at::local() };
        let invoked_ns = self.record.stamp();
        let Some((at, found)) = self.caller.look_up(node, &devices, consistency).await else { return };
        let items = Vec::from_iter(devices.into_iter().zip(found));
        for (device, seen) in items.iter().filter(|(device, _)| FLEET.contains(device)) {
            if seen.is_some_and(|seen| !self.record.lock().known_hubs.contains(&(*device, seen.hub))) {
                self.record.violate(Invariant::LookupsDoNotRunAhead, format!("device {device}: {seen:?}"));
            }
        }
        self.record.add(invoked_ns, self.record.stamp(), OpKind::Read { items, at, linearizable });
    }
}
