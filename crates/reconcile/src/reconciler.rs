//! The reconciler's handle and shared state. The other modules add its operations.

use std::ops::Deref;
use std::sync::Arc;

use berth_consensus::directory::Directory;
use berth_consensus::fence::Fence;
use berth_consensus::raft::{Clock, RaftNode};
use berth_core::limits::QuotaConfig;
use berth_core::member_check::Hindrance;
use berth_core::migration::MoveKind;
use berth_core::reconcile::{Drift, DriftSide, VerifyTrigger};
use berth_core::{
    Command, DeviceId, Epoch, Mapping, Outcome, Proposal, RegistrationId, Rejection, Scope, ScopeNo,
};
use berth_store::machine::Snapshot;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::azure::authority::Authority;
use super::outcome::{Finding, QueryError, QueryResult, Verification, WAITING_MAX};
use super::state::TermState;
use super::state::budget::{Budgets, Quotas};
use super::state::drifts::DriftAspect;
use super::state::exhausted::ExhaustedScopes;
use super::state::singleflight::{FlightKind, FlightRole, SingleFlight};
use super::state::sweep::SweepControl;
use crate::ReconcileMetrics;

/// The actor recorded for the reconciler's commands.
const ACTOR: &str = "reconciler";
pub const NO_REGISTRATION: &str = "the device has no registration ID";

/// The term, the scope and the lowercase registration ID of a query.
pub type FlightKey = (u64, ScopeNo, String);

/// The result of a shared query. Several devices can claim one registration ID, so it names its subject.
pub struct FlightResult {
    device: DeviceId,
    epoch: Epoch,
    purpose: VerifyTrigger,
    verification: Verification,
}

/// A cheaply cloneable handle to a node's reconciler.
#[derive(Clone)]
pub struct Reconciler(Arc<ReconcilerState>);

pub struct ReconcilerState {
    pub directory: Directory,
    pub raft: Arc<RaftNode>,
    pub(super) fence: Arc<Fence>,
    pub(super) authority: Arc<dyn Authority>,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) metrics: Arc<ReconcileMetrics>,
    pub(super) quotas: Quotas,
    pub(super) flights: SingleFlight<FlightKey, FlightResult>,
    /// Enforces `WAITING_MAX`.
    pub(super) waiting: Semaphore,
    pub(super) exhausted_scopes: Mutex<ExhaustedScopes>,
    pub(super) sweeps: SweepControl,
    /// Signals that Azure has throttled this node.
    pub(super) throttled: Notify,
    tasks: Mutex<JoinSet<()>>,
    term_state: Mutex<TermState>,
}

impl Deref for Reconciler {
    type Target = ReconcilerState;

    fn deref(&self) -> &ReconcilerState {
        &self.0
    }
}

impl Reconciler {
    pub fn new(
        directory: Directory,
        raft: Arc<RaftNode>,
        fence: Arc<Fence>,
        authority: Arc<dyn Authority>,
        clock: Arc<dyn Clock>,
        metrics: Arc<ReconcileMetrics>,
        quotas: Quotas,
    ) -> Self {
        Self(Arc::new(ReconcilerState {
            directory,
            raft,
            fence,
            authority,
            clock,
            metrics,
            quotas,
            flights: SingleFlight::default(),
            waiting: Semaphore::new(WAITING_MAX),
            exhausted_scopes: Mutex::default(),
            sweeps: SweepControl::default(),
            throttled: Notify::new(),
            tasks: Mutex::default(),
            term_state: Mutex::default(),
        }))
    }

    pub fn quotas(&self) -> &QuotaConfig {
        &self.quotas.0
    }

    /// Returns the current term if this node is the leader.
    pub fn leading_term(&self) -> Option<u64> {
        self.raft.leading_term()
    }

    /// Starts the fence timer and the budgets as soon as a term begins. Never returns.
    pub fn watch_terms(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.fence.watch(|term| self.with_term(term, |_| ()).unwrap_or_default()).await;
        })
    }

    /// Aborts all queries in flight and waits for their tasks to end.
    pub async fn stop(&self) {
        // A task may start a scan while it is being aborted.
        loop {
            let mut tasks = std::mem::take(&mut *self.tasks.lock());
            if tasks.is_empty() {
                return;
            }
            tasks.shutdown().await;
        }
    }

    /// Returns a callback that updates the reconciler's gauges. It does not keep the reconciler alive.
    pub fn sampler(&self) -> impl Fn() + Send + Sync + 'static {
        let weak = Arc::downgrade(&self.0);
        move || {
            if let Some(reconciler) = weak.upgrade().map(Self) {
                let counts = reconciler.drift_counts();
                reconciler.metrics.set_drift(&counts.unwrap_or_default());
                reconciler
                    .metrics
                    .set_devices(reconciler.unreachable_devices(), reconciler.disabled_devices());
                reconciler.metrics.sample(reconciler.clock.now_ms());
            }
        }
    }

    /// Runs a task until it ends or the node stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(futures_util::FutureExt::boxed(task));
    }

    /// Runs `access` on the state of `term`. Returns `None` if a later term has replaced that state.
    pub(super) fn with_term<T>(&self, term: u64, access: impl FnOnce(&mut TermState) -> T) -> Option<T> {
        let mut state = self.term_state.lock();
        if state.term < term {
            let budgets = std::mem::take(&mut state.budgets).into_term(term, self.clock.now_ms());
            *state = TermState { term, budgets, ..TermState::default() };
        }
        (state.term == term).then(|| access(&mut state))
    }

    /// Runs `access` on the budgets of the latest term, also on a follower. Only their back-offs are current there.
    pub(super) fn with_back_offs<T>(&self, access: impl FnOnce(&mut Budgets, u64) -> T) -> T {
        access(&mut self.term_state.lock().budgets, self.clock.now_ms())
    }

    /// Returns `None` on a follower.
    pub(super) fn with_current_term<T>(&self, access: impl FnOnce(&mut TermState) -> T) -> Option<T> {
        self.with_term(self.leading_term()?, access)
    }

    /// Adds a drift entry. Returns `None` if the term has ended.
    pub(super) fn record_drift(
        &self,
        term: u64,
        device: &DeviceId,
        aspect: DriftAspect,
        drift: &Drift,
        scope: Option<ScopeNo>,
    ) -> Option<()> {
        let mapped = self.mapping(device).ok()?.map(|mapping| (mapping.hub, mapping.status));
        self.with_term(term, |state| {
            state.drifts.insert(device, aspect, (drift, mapped), scope, self.clock.now_ms())
        })
    }

    pub(super) fn clear_drift(&self, term: u64, device: &DeviceId, aspect: DriftAspect) {
        self.with_term(term, |state| state.drifts.remove(device, aspect));
    }

    pub(super) fn mapping(&self, device: &DeviceId) -> QueryResult<Option<Mapping>> {
        self.directory.newest().device(device).map_err(QueryError::temporary)
    }

    pub(super) async fn propose(
        &self,
        reason: &str,
        command: Command,
    ) -> QueryResult<Result<Outcome, Rejection>> {
        let (actor, reason) = (ACTOR.to_owned(), reason.to_owned());
        let proposal = Proposal { request_id: None, payload_hash: 0, actor, reason, command };
        berth_edge::audit::side_effect(self.directory.try_propose(proposal))
            .await
            .map_err(QueryError::temporary)
    }

    /// Joins the query in flight for `key`, or starts `run`. Waits for the result until `deadline`.
    pub(super) async fn run_shared<F: Future<Output = QueryResult<Verification>> + Send + 'static>(
        &self,
        key: FlightKey,
        (device, epoch): (&DeviceId, Epoch),
        deadline: Instant,
        purpose: VerifyTrigger,
        run: impl FnOnce(Self) -> F,
    ) -> Verification {
        let kind = if purpose == VerifyTrigger::Move { FlightKind::Move } else { FlightKind::Call };
        // Migrations limit their own concurrency.
        let permit = (kind == FlightKind::Call).then(|| self.waiting.try_acquire()).transpose();
        let Ok(_permit) = permit else { return QueryError::overloaded().into() };
        let mut receiver = match self.flights.join(key, kind) {
            FlightRole::Full => return QueryError::overloaded().into(),
            FlightRole::Joined(receiver) => {
                self.metrics.record_joined_report();
                receiver
            }
            FlightRole::Started(owner, receiver) => {
                let (device, query) = (device.clone(), berth_edge::audit::side_effect(run(self.clone())));
                // The query has its own task, so that it finishes and fills the cache even if all callers give up.
                self.spawn(async move {
                    let verification = query.await.unwrap_or_else(Verification::from);
                    owner.publish(FlightResult { device, epoch, purpose, verification });
                });
                receiver
            }
        };
        let Ok(result) = timeout_at(deadline, receiver.wait_for(Option::is_some)).await else {
            return QueryError::timed_out().into();
        };
        let Ok(Some(result)) = result.as_deref() else {
            return QueryError::temporary("the query was aborted").into();
        };
        let serves_purpose = match purpose {
            VerifyTrigger::Move => true,
            // Only the check of a revocation always queries the hub that DPS names.
            VerifyTrigger::Revocation => result.purpose == VerifyTrigger::Revocation,
            // A migration poll queries no hub.
            _ => result.purpose != VerifyTrigger::Move,
        };
        let is_sufficient =
            serves_purpose || matches!(result.verification.finding, Finding::Changed | Finding::Superseded);
        if is_sufficient && (&result.device, result.epoch) == (device, epoch) {
            return result.verification.clone();
        }
        QueryError::temporary("another query for this registration was in flight").into()
    }
}

pub fn has_dps(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> bool {
    dps_address(snapshot, device, mapping).is_ok()
}

/// Returns the reason why DPS cannot be queried about a device, if any.
pub fn missing_dps_reason(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> Option<Hindrance> {
    dps_address(snapshot, device, mapping).err().map(|reason| Hindrance::new("NO_DPS", reason))
}

/// Returns the scope and the stored registration ID under which DPS knows a device.
pub fn dps_address<'a>(
    snapshot: &'a Snapshot,
    device: &DeviceId,
    mapping: &Mapping,
) -> Result<(&'a Scope, RegistrationId), &'static str> {
    Ok((served_scope(snapshot, mapping)?, mapping.registration.resolve(device).ok_or(NO_REGISTRATION)?))
}

/// Returns the device's scope if it has a DPS host.
pub fn served_scope<'a>(snapshot: &'a Snapshot, mapping: &Mapping) -> Result<&'a Scope, &'static str> {
    let scope = mapping.scope.and_then(|no| snapshot.topology().scope(no));
    scope.filter(|scope| !scope.service_host.is_empty()).ok_or("the device is in no scope with a DPS host")
}

pub fn feature_level(snapshot: &Snapshot) -> u32 {
    snapshot.cluster().map_or(0, |cluster| cluster.feature_level)
}

pub fn move_kind(snapshot: &Snapshot, mapping: &Mapping) -> Option<MoveKind> {
    snapshot.migrations().move_kind(mapping, feature_level(snapshot))
}

/// Returns the directory's side of a drift entry.
pub fn directory_side(snapshot: &Snapshot, mapping: &Mapping) -> DriftSide {
    let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no));
    DriftSide { hub: hub.map(|hub| hub.name.clone()), status: Some(mapping.status) }
}
