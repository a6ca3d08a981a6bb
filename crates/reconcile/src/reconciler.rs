//! The crate's entry point. It creates a [`Leader`] for each term, and starts the background tasks.

mod clock;
mod exhausted;
pub mod follower;
mod hold;
mod offline;
pub mod sweeps;

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Deref;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use berth_consensus::fence::Fence;
use berth_core::{DeviceId, Epoch, Hub};
use berth_edge::tasks::Task;
use berth_proto::error::ApiError;
use berth_proto::internal::BackOffs;
use berth_proto::v1::HubObservation;
use parking_lot::Mutex;
use tokio::time::timeout;

use self::exhausted::ExhaustedScopes;
use self::offline::{FORWARDS_PER_MINUTE, OfflineLimit, READS_PER_MINUTE};
use crate::azure::api::AzureApi;
use crate::azure::{Azure, AzureAccess};
use crate::leader::Leader;
use crate::node::NodeContext;
use crate::outcome::Verification;
use crate::sweep::report::SweepControl;
use crate::term::Term;

const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// No node leads in this term.
const NO_TERM: u64 = 0;

/// A cheaply cloneable handle to a node's reconciler.
#[derive(Clone)]
pub struct Reconciler {
    node: Arc<NodeContext>,
    access: Arc<AzureAccess>,
    /// The parts of the latest term in which this node has led.
    latest: Arc<Mutex<Arc<Leader>>>,
    exhausted_scopes: Arc<Mutex<ExhaustedScopes>>,
    /// The next batch of a follower for the leader's backlog: the epoch of each device.
    refused_reports: Arc<Mutex<BTreeMap<String, u64>>>,
    offline_reads: Arc<Mutex<OfflineLimit>>,
    offline_forwards: Arc<Mutex<OfflineLimit>>,
    sweeps: Arc<SweepControl>,
}

impl Deref for Reconciler {
    type Target = NodeContext;

    fn deref(&self) -> &NodeContext {
        &self.node
    }
}

impl Reconciler {
    pub fn new(node: NodeContext, fence: Arc<Fence>, api: Arc<dyn AzureApi>) -> Self {
        let node = Arc::new(node);
        let access = Arc::new(AzureAccess::new(Arc::clone(&node), api, fence));
        let latest = Arc::new(Mutex::new(Leader::new(&node, Azure::new(&access, NO_TERM))));
        Self {
            node,
            access,
            latest,
            exhausted_scopes: Arc::default(),
            refused_reports: Arc::default(),
            offline_reads: Arc::new(Mutex::new(OfflineLimit::new(READS_PER_MINUTE))),
            offline_forwards: Arc::new(Mutex::new(OfflineLimit::new(FORWARDS_PER_MINUTE))),
            sweeps: Arc::default(),
        }
    }

    /// Returns the tasks that every node runs. They never end.
    pub fn tasks(&self, sweep_interval: Option<Duration>) -> [(&'static str, Task); 7] {
        // The budgets start to fill as soon as a term begins.
        let start_terms = async |this: Self| this.access.watch_terms(|_| drop(this.leader())).await;
        let watch_hubs =
            async |this: Self| this.while_leading(async |leader| leader.outages.watch().await).await;
        let watch_repeats =
            async |this: Self| this.while_leading(async |leader| leader.verifier.watch_repeats().await).await;
        [
            ("terms", Task::restartable(self.clone(), start_terms)),
            ("repeats", Task::restartable(self.clone(), watch_repeats)),
            ("outages", Task::restartable(self.clone(), watch_hubs)),
            ("back-offs", Task::restartable(Arc::clone(&self.access), AzureAccess::share_back_offs)),
            ("azure-hold", Task::restartable(self.clone(), Self::watch_hold)),
            ("log-clock", Task::restartable(self.clone(), Self::watch_log_clock)),
            ("sweep-schedule", Task::restartable(self.clone(), move |this| this.run_sweeps(sweep_interval))),
        ]
    }

    /// Returns `None` on a follower.
    pub fn leader(&self) -> Option<Arc<Leader>> {
        let number = self.raft.leading_term()?;
        let mut latest = self.latest.lock();
        if latest.term.number() < number {
            self.access.reset_budgets(number);
            *latest = Leader::new(&self.node, Azure::new(&self.access, number));
        }
        Some(Arc::clone(&latest))
    }

    /// Returns `None` on a follower.
    pub fn term(&self) -> Option<Arc<Term>> {
        Some(Arc::clone(&self.leader()?.term))
    }

    /// Returns parts that know only the directory, and whose calls to Azure all fail.
    pub fn without_term(&self) -> Arc<Leader> {
        Leader::new(&self.node, Azure::new(&self.access, NO_TERM))
    }

    /// Returns true if this node's configuration names a credential for the hub.
    pub fn has_credential(&self, hub: &Hub) -> bool {
        self.latest.lock().term.azure.has_credential(hub)
    }

    /// Runs `task` during each term in which this node is the leader.
    ///
    /// The task starts after a read barrier, so it sees all writes of earlier leaders. When the term ends, the task is
    /// dropped and not polled again. It must therefore be cancel-safe. After a panic, it starts again with the same [`Leader`].
    pub async fn while_leading<F: Future<Output = ()>>(&self, mut task: impl FnMut(Arc<Leader>) -> F) -> ! {
        loop {
            if let Some(leader) = self.leader()
                && self.directory.barrier().await.is_ok()
            {
                let mut task = Box::pin(task(Arc::clone(&leader)));
                let mut guarded = poll_fn(|context| {
                    if leader.term.is_current() { task.as_mut().poll(context) } else { Poll::Ready(()) }
                });
                // The timeout repeats the term check while the task is idle.
                while timeout(LEADER_CHECK_INTERVAL, &mut guarded).await.is_err() {}
            }
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    /// Verifies a reported device. The finding is `Superseded` on a follower.
    pub async fn verify(&self, device: &DeviceId, epoch: Epoch, observation: HubObservation) -> Verification {
        let Some(leader) = self.leader() else { return Verification::superseded() };
        match observation {
            HubObservation::NotFound => leader.verifier.verify_not_found(device, epoch).await,
            _ => leader.verifier.verify(device, epoch).await,
        }
    }

    /// See [`Verifier::recheck`](crate::Verifier::recheck).
    pub async fn recheck(&self, device: &DeviceId, epoch: Epoch) -> Result<bool, ApiError> {
        self.leader().ok_or(ApiError::NotLeader { leader: None })?.verifier.recheck(device, epoch).await
    }

    /// See [`Verifier::admit_write`](crate::Verifier::admit_write).
    pub async fn admit_write(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        is_message: bool,
    ) -> Result<(), ApiError> {
        self.leader()
            .ok_or(ApiError::NotLeader { leader: None })?
            .verifier
            .admit_write(device, epoch, is_message)
            .await
    }

    /// See [`Verifier::read_through`](crate::Verifier::read_through).
    pub async fn read_through(&self, device: &DeviceId) -> Result<(), ApiError> {
        self.leader().ok_or(ApiError::NotLeader { leader: None })?.verifier.read_through(device).await
    }

    /// See [`RegistrationIds::learn_registrations`](crate::RegistrationIds::learn_registrations).
    pub async fn learn_registrations(&self) {
        if let Some(leader) = self.leader() {
            leader.ids.learn_registrations().await;
        }
    }

    /// Records the back-offs that another node has sent.
    pub fn adopt_back_offs(&self, message: &BackOffs) {
        self.access.adopt_back_offs(message);
    }

    /// Updates the crate's gauges.
    pub fn sample_metrics(&self) {
        self.metrics.set_drift(&self.term().map(|term| term.drifts.counts()).unwrap_or_default());
        self.metrics.sample(self.clock.now_ms());
    }
}
