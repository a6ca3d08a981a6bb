//! Records a history of writes and lookups at each node. The callers neither retry nor wait for an earlier call.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use berth_host::random_range;
use berth_tests::history::{Device, Hub, OpKind, OpOutcome};
use berth_tests::load::{Caller, WriteAttempt, read_at};
use berth_tests::process::eventually;
use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::cluster::{OPERATOR, Sim, endpoint};
use super::devices::FLEET;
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
                    _ => drop(tokio::spawn(async move { callers.look_up_any(node).await })),
                }
                sleep(Duration::from_millis(random_range(0..PAUSE_MS_MAX))).await;
            }
        });
    }

    /// Requires that two nodes answer a lookup, and that a node accepts a write.
    pub fn check_majority(&mut self) {
        let callers = self.callers();
        let serve = move || {
            let callers = Arc::clone(&callers);
            async move {
                let lookups =
                    join_all([0, 1, 2].map(|node| callers.look_up(node, vec![FLEET.start], true))).await;
                let writes = join_all([0, 1, 2].map(|node| callers.write(node))).await;
                let answered = lookups.into_iter().filter(|is_answered| *is_answered).count();
                (answered >= 2 && writes.contains(&true)).then_some(())
            }
        };
        if self.call(OPERATOR, eventually(serve)).is_none() {
            self.record.violate(Invariant::MajorityServes, "lookups or writes fail");
        }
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

    async fn look_up_any(&self, node: usize) {
        let devices = match random_range(0..3) {
            0 => vec![random_range(FLEET)],
            _ => PLAIN.chain(FLEET).collect(),
        };
        self.look_up(node, devices, random_range(0..5) > 0).await;
    }

    /// Returns true if the node has answered.
    async fn look_up(&self, node: usize, devices: Vec<Device>, linearizable: bool) -> bool {
        let consistency = if linearizable { read_at::linearizable() } else { read_at::local() };
        let invoked_ns = self.record.stamp();
        let Some((at, found)) = self.caller.look_up(node, &devices, consistency).await else { return false };
        let items = Vec::from_iter(devices.into_iter().zip(found));
        for (device, seen) in &items {
            seen.iter().for_each(|seen| self.record.see_mapping(*device, *seen));
        }
        self.record.add(invoked_ns, self.record.stamp(), OpKind::Read { items, at, linearizable });
        true
    }
}
