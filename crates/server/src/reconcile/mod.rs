//! Heals the directory where Azure disagrees: asks DPS and hubs about one device at a time, has the core judge, and
//! makes what follows a command like any other.
//!
//! Only a leader asks. Its budgets, its memory and its questions on their way belong to its term and end with it: what
//! was found in an earlier term, or of an earlier epoch of a device, is dropped.

mod ask;
mod authority;
mod azure;
mod budget;
mod drifts;
mod enforce;
mod enrollment_writer;
mod finding;
mod flight;
mod hindrance;
mod hook;
mod instruct;
mod learn;
mod levers;
mod listing;
mod memory;
mod nudge;
mod operator;
mod read_through;
mod registry;
mod spent;
mod sweep;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::Way;
use berth_core::reconcile::{
    Absence, Drift, DriftClass, REMEMBER_ASSIGNING_MS, REMEMBER_CONFIRMED_MS, REMEMBER_DRIFT_MS,
    REMEMBER_NEGATIVE_MS, Side, Verdict, Why,
};
use berth_core::{
    Assign, Command, DeviceId, Epoch, HubNo, Mapping, Outcome, Proposal, RegistrationId, Rejection, Scope,
    ScopeNo,
};
use berth_proto::error::ApiError;
use berth_proto::internal as peer;
use berth_store::machine::{Machine, Snapshot};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

pub use authority::{
    Authority, BULK_WRITE_MAX, ENFORCE_READS, ENFORCE_WRITES, Enforced, Enrolled, Lever, MayWrite, Rewritten,
    Shape, Trouble,
};
pub use azure::AzureAuthority;
pub(crate) use azure::trouble;
pub use drifts::{Aspect, DriftKey, Listed};
pub use enforce::Enforcement;
pub use finding::{Cause, Finding, Found};
pub use instruct::{Draft, Says, Survey, UNREADABLE, Written};
pub use levers::{Against, EnrollmentSample};
pub use listing::{Cursor, EnrollmentRow, IdentityRow, Listing, RegistrationRow};
pub use nudge::NudgeRequest;
pub use operator::{BudgetLeft, DriftPage};
pub use spent::no_leave;
pub use sweep::{NoSweep, SweepOrder, SweepPhase, SweepPlan, SweepReport, SweepState};

use budget::Budgets;
pub(crate) use budget::millis;
pub use budget::{GRANT_LASTS, Quotas};
use drifts::DriftList;
use finding::{Landed, absence_of, negative};
use flight::{FlightKind, FlightRole, SingleFlight};
use memory::EpochCache;
use nudge::NudgeHistory;
use spent::ExhaustedScopes;
use sweep::Sweeps;

use crate::directory::Directory;
use crate::fence::Fence;
use crate::metrics::ReconcileMetrics;
use crate::raft::{Clock, RaftNode};

/// How long a report, or a lookup of an unknown device, waits for Azure. The question goes on, and its answer is there
/// for the next one.
const WAIT_MAX: Duration = Duration::from_secs(4);
/// The same for a lookup of a device without a hub to call: there is an answer for it even if Azure gives none.
const RECHECK_WAIT_MAX: Duration = Duration::from_secs(2);
/// Calls of a node that wait for Azure or for its leader at once. Further ones are turned away, so that devices nobody
/// knows leave room in the gates for those that need no question.
const WAITING_MAX: usize = 2_048;
/// When a report is worth repeating that waited in vain, or found too many waiting.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long it is remembered that Azure could not be asked about a device.
const REMEMBER_TROUBLE: Duration = Duration::from_secs(5);
/// Who the reconciler is in the records of commands.
const ACTOR: &str = "reconciler";
const NO_REGISTRATION: &str = "the device has no registration ID";

/// Questions about one registration, in one term.
type FlightKey = (u64, ScopeNo, String);

/// Verifies devices. Cheap to clone.
#[derive(Clone)]
pub struct Reconciler {
    inner: Arc<Inner>,
}

struct Inner {
    directory: Directory,
    raft: Arc<RaftNode<Machine>>,
    fence: Arc<Fence>,
    authority: Arc<dyn Authority>,
    clock: Arc<dyn Clock>,
    metrics: Arc<ReconcileMetrics>,
    quotas: Quotas,
    flights: SingleFlight<FlightKey, Landed>,
    /// The questions on their way, which end with the node.
    under_way: Mutex<JoinSet<()>>,
    waiting: Semaphore,
    /// What the leader has told this node, where that is another one.
    spent: Mutex<ExhaustedScopes>,
    term: Mutex<TermState>,
    sweeps: Sweeps,
}

/// What belongs to one term of leadership.
#[derive(Default)]
struct TermState {
    term: u64,
    budgets: Budgets,
    memory: EpochCache<DeviceId>,
    /// What was found of devices that the directory does not have.
    absent: EpochCache<(ScopeNo, DeviceId)>,
    drifts: DriftList,
    ids: learn::IdCache,
    scans: learn::Scans,
    /// Devices of which it is known whether DPS has them register at this hub; forgotten before any write, whose fate may
    /// stay unknown.
    enforced: EpochCache<DeviceId, (HubNo, Says)>,
    /// Devices whose enrollments are written one by one, since a call with several was refused as a whole.
    alone: EpochCache<DeviceId, ()>,
    /// Scopes whose DPS has asked the allocation hook.
    hooked: BTreeSet<ScopeNo>,
    /// Devices that were told to register again.
    nudged: EpochCache<DeviceId, NudgeHistory>,
    /// What keeps members of migrations from coming.
    hindered: EpochCache<DeviceId, Arc<str>>,
}

/// One device, as it stood when the question began.
struct DeviceQuery {
    term: u64,
    why: Why,
    device: DeviceId,
    mapping: Mapping,
    /// The way that it has set out on, as a member of a migration.
    way: Option<Way>,
    scope: Scope,
    registration: RegistrationId,
    snapshot: Snapshot,
}

impl Reconciler {
    /// A reconciler that asks `authority`, and has it write as `fence` says.
    pub fn new(
        directory: Directory,
        raft: Arc<RaftNode<Machine>>,
        fence: Arc<Fence>,
        authority: Arc<dyn Authority>,
        clock: Arc<dyn Clock>,
        metrics: Arc<ReconcileMetrics>,
        quotas: Quotas,
    ) -> Self {
        let inner = Inner {
            directory,
            raft,
            fence,
            authority,
            clock,
            metrics,
            quotas,
            flights: SingleFlight::default(),
            under_way: Mutex::default(),
            waiting: Semaphore::new(WAITING_MAX),
            spent: Mutex::default(),
            term: Mutex::default(),
            sweeps: Sweeps::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns the configured Azure quotas.
    pub fn quotas(&self) -> &berth_core::limits::QuotaConfig {
        &self.inner.quotas.0
    }

    /// Watches for terms that begin, so that what a new leader waits for counts from their beginning. Does not end.
    pub async fn watch_terms(self) {
        let inner = self.inner;
        let begun = |term| {
            inner.with_term(term, |_| ());
        };
        inner.fence.watch(begun).await;
    }

    /// Breaks off the questions on their way, and waits until they have let go of the node.
    pub async fn stop(&self) {
        // A task may start a scan while it is being aborted.
        loop {
            let mut under_way = std::mem::take(&mut *self.inner.under_way.lock());
            if under_way.is_empty() {
                return;
            }
            under_way.shutdown().await;
        }
    }

    /// Sends a call on to the leader, which alone asks Azure.
    ///
    /// # Errors
    /// What the leader says, or that it could not be asked.
    pub async fn forward(&self, call: peer::ForwardRequest) -> Result<peer::ForwardResponse, ApiError> {
        let Ok(_waits) = self.inner.waiting.try_acquire() else { return Err(crowded()) };
        let Some(answer) = self.inner.raft.forward(call).await else {
            return Err(ApiError::NoQuorum { cause: "no leader is known".to_owned() });
        };
        answer.map_err(|status| match ApiError::from(&status) {
            ApiError::NotLeader { .. } => ApiError::NoQuorum { cause: "the leadership changed".to_owned() },
            ApiError::Foreign { message, .. } => {
                ApiError::NoQuorum { cause: format!("the leader could not be asked: {message}") }
            }
            told => told,
        })
    }

    /// Has Azure asked about a device that a gateway says is not where its mapping says, unless that was done lately.
    pub async fn verify(&self, device: &DeviceId, epoch: Epoch) -> Found {
        self.verify_for(Why::Report, device, epoch, Instant::now() + WAIT_MAX).await
    }

    /// The term in which this node leads, and so asks Azure.
    pub fn leading_term(&self) -> Option<u64> {
        self.inner.leading_term()
    }

    /// Whether Azure agrees with the directory over a device, at this epoch: [`Finding::Confirmed`] where it does.
    pub async fn agrees(&self, device: &DeviceId, epoch: Epoch) -> Found {
        self.verify_for(Why::Sweep, device, epoch, Instant::now() + WAIT_MAX).await
    }

    /// Whether Azure may be asked why this device has no hub to call.
    pub fn may_recheck(&self, snapshot: &Snapshot, mapping: &Mapping) -> bool {
        served_scope(snapshot, mapping).is_ok()
    }

    /// Has Azure asked about a device that was looked up and has no hub to call, unless that was done lately, within the
    /// share of the budget that lookups have. Says whether the directory may have news of it since: where nobody could
    /// be asked, what it has stands.
    pub async fn recheck(&self, device: &DeviceId, epoch: Epoch) -> bool {
        let found = self.verify_for(Why::ReadThrough, device, epoch, Instant::now() + RECHECK_WAIT_MAX).await;
        matches!(found.finding, Finding::Changed | Finding::Superseded)
    }

    async fn verify_for(&self, why: Why, device: &DeviceId, epoch: Epoch, deadline: Instant) -> Found {
        let inner = &self.inner;
        let Some(term) = inner.leading_term() else { return Found::superseded() };
        if let Some(found) = inner.cached_finding(term, why, device, epoch) {
            return found;
        }
        let query = match timeout_at(deadline, inner.ensure_registration(term, device)).await {
            Ok(scanned) => scanned.and_then(|_| inner.device_query(term, why, device, epoch)),
            Err(_) => Err(Found::not_verified("Azure has not answered yet", RETRY_DELAY)),
        };
        let query = match query {
            Ok(query) => query,
            Err(found) if why == Why::Report => {
                return self.verify_at_both_hubs(term, device, epoch, deadline).await.unwrap_or(found);
            }
            Err(found) => return found,
        };
        let key = (term, query.scope.no, query.registration.folded());
        if let Some(found) = inner.shut_to(&key, why, &query.scope) {
            // A question may have landed since the looks into memory and directory.
            let known = inner.cached_finding(term, why, device, epoch);
            return known.or_else(|| inner.device_query(term, why, device, epoch).err()).unwrap_or(found);
        }
        let run = |inner: Arc<Inner>| async move { inner.resolve(query).await };
        self.run_shared(key, (device, epoch), deadline, why, run).await
    }

    /// Joins the question on its way, or begins it, and waits for what it finds of this device at this epoch.
    async fn run_shared<F>(
        &self,
        key: FlightKey,
        (device, epoch): (&DeviceId, Epoch),
        deadline: Instant,
        why: Why,
        run: impl FnOnce(Arc<Inner>) -> F,
    ) -> Found
    where
        F: Future<Output = Found> + Send + 'static,
    {
        let inner = &self.inner;
        let kind = if why == Why::Move { FlightKind::Move } else { FlightKind::Call };
        // Migrations ask about so many members at once and no more.
        let waits = (kind == FlightKind::Call).then(|| inner.waiting.try_acquire()).transpose();
        let Ok(_waits) = waits else { return Found::crowded() };
        let mut answer = match inner.flights.join(key, kind) {
            FlightRole::Full => return Found::crowded(),
            FlightRole::Joined(answer) => {
                inner.metrics.joined();
                answer
            }
            FlightRole::Started(pilot, answer) => {
                let (device, flight) = (device.clone(), run(Arc::clone(inner)));
                // On its own: whoever waits may give up, and the answer is worth having all the same.
                inner.spawn(async move {
                    let found = flight.await;
                    pilot.publish(Landed { device, epoch, why, found });
                });
                answer
            }
        };
        match timeout_at(deadline, answer.wait_for(Option::is_some)).await {
            Ok(Ok(landed)) => {
                landed.as_ref().map_or_else(Found::superseded, |landed| landed.about(device, epoch, why))
            }
            Ok(Err(_)) => Found::not_verified("the question broke off", RETRY_DELAY),
            Err(_) => Found::not_verified("Azure has not answered yet", RETRY_DELAY),
        }
    }

    /// Shows how many devices are in drift; none on a node that does not lead. The reconciler may end meanwhile.
    pub fn sampler(&self) -> impl Fn() + Send + Sync + 'static {
        let inner = Arc::downgrade(&self.inner);
        move || {
            if let Some(inner) = inner.upgrade() {
                let term = inner.leading_term();
                let counts = |state: &mut TermState| state.drifts.counts().collect();
                let counts = term.and_then(|term| inner.with_term(term, counts));
                inner.metrics.set_drift(&counts.unwrap_or_default());
                inner.metrics.sample(inner.clock.now_ms());
            }
        }
    }
}

impl Inner {
    /// The term in which this node leads, if it does.
    fn leading_term(&self) -> Option<u64> {
        self.raft.leading_term()
    }

    /// Runs a task until it ends or the node stops.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let mut under_way = self.under_way.lock();
        while under_way.try_join_next().is_some() {}
        under_way.spawn(task);
    }

    /// Runs on what belongs to `term`; `None` where a later one has begun.
    fn with_term<T>(&self, term: u64, run: impl FnOnce(&mut TermState) -> T) -> Option<T> {
        let mut state = self.term.lock();
        if state.term < term {
            let budgets = Budgets::new(self.clock.now_ms());
            *state = TermState { term, budgets, ..TermState::default() };
        }
        (state.term == term).then(|| run(&mut state))
    }

    /// What was found lately. Who looks whether a device has come is not served by where others saw it before: only by why
    /// nobody could be asked.
    fn cached_finding(&self, term: u64, why: Why, device: &DeviceId, epoch: Epoch) -> Option<Found> {
        let now_ms = self.clock.now_ms();
        let known = self.with_term(term, |state| state.memory.get(device, epoch, now_ms)).flatten();
        let serves = |finding: &Finding| why != Why::Move || matches!(finding, Finding::NotVerified { .. });
        let (finding, again_after) = known.filter(|(finding, _)| serves(finding))?;
        self.metrics.remembered();
        Some(Found { finding, again_after })
    }

    /// Why nothing can be begun for this question now: nobody asks it yet, and there is no leave to. Who learns that here
    /// has cost next to nothing. Who joins a question needs no leave, and no answer that is known already does.
    fn shut_to(&self, key: &FlightKey, why: Why, scope: &Scope) -> Option<Found> {
        if self.flights.contains(key) { None } else { self.shut(key.0, why, scope) }
    }

    /// The device as it stands now, and whom to ask about it.
    fn device_query(
        &self,
        term: u64,
        why: Why,
        device: &DeviceId,
        epoch: Epoch,
    ) -> Result<DeviceQuery, Found> {
        let snapshot = self.directory.newest();
        let mapping = match snapshot.device(device) {
            Ok(Some(mapping)) if mapping.epoch == epoch => mapping,
            Ok(_) => return Err(Found::superseded()),
            Err(damage) => return Err(Found::not_verified(damage, RETRY_DELAY)),
        };
        let way = snapshot.migrations().way_of(&mapping);
        let unverifiable = |problem: &str| Found::not_verified(problem, Duration::ZERO);
        let scope = served_scope(&snapshot, &mapping).map_err(unverifiable)?.clone();
        let registration = self.known_registration(term, scope.no, device, Some(&mapping));
        let registration = registration.ok_or_else(|| unverifiable(NO_REGISTRATION))?;
        Ok(DeviceQuery { term, why, device: device.clone(), mapping, way, scope, registration, snapshot })
    }

    /// Asks, judges, and does what follows.
    async fn resolve(self: &Arc<Self>, query: DeviceQuery) -> Found {
        // Between the look into memory and this flight another one may have landed.
        let (term, epoch) = (query.term, query.mapping.epoch);
        if let Some(found) = self.cached_finding(term, query.why, &query.device, epoch) {
            return found;
        }
        let verdict = match self.ask(&query).await {
            Ok(verdict) => verdict,
            Err(no_answer) => {
                let (found, remember_ms) = no_answer.told();
                if let Some(ttl_ms) = remember_ms {
                    let (device, now_ms) = (query.device.clone(), self.clock.now_ms());
                    self.with_term(term, |state| {
                        state.memory.put(device, epoch, found.finding.clone(), ttl_ms, now_ms);
                    });
                }
                return found;
            }
        };
        let changed = match self.directory.newest().device(&query.device) {
            Ok(Some(now)) => now.epoch != epoch,
            _ => true,
        };
        if changed || self.leading_term() != Some(term) {
            return Found::superseded();
        }
        match verdict {
            Verdict::Write(assign) => self.write(&query, *assign).await,
            Verdict::Moved(event) => self.note_move(&query, event).await,
            Verdict::Confirmed => self.keep(&query, epoch, Finding::Confirmed, REMEMBER_CONFIRMED_MS, None),
            Verdict::Drift(drift) => {
                let finding = Finding::Drift(drift.clone());
                self.keep(&query, epoch, finding, REMEMBER_DRIFT_MS, Some(&drift))
            }
            Verdict::Negative { kind, remember_ms, drift } => {
                let finding = Finding::Negative { kind, drift: drift.clone() };
                self.keep(&query, epoch, finding, remember_ms, drift.as_ref())
            }
            Verdict::AskIdentity(_) => Found::not_verified("the hub's answer decides nothing", RETRY_DELAY),
        }
    }

    async fn write(&self, query: &DeviceQuery, assign: Assign) -> Found {
        let (hub, status) = (assign.hub.clone(), assign.status);
        let proposal = proposal("what Azure says of a reported device", assign);
        match self.directory.try_propose(proposal).await {
            Ok(Ok(outcome)) => {
                let Outcome::Assigned { epoch, .. } = outcome else { return Found::superseded() };
                // Reports of the new epoch need not ask again at once.
                let (known, ttl_ms) = match status.and_then(absence_of) {
                    None => (Finding::Confirmed, REMEMBER_CONFIRMED_MS),
                    Some(Absence::Enrolling) => (negative(Absence::Enrolling), REMEMBER_ASSIGNING_MS),
                    Some(kind) => (negative(kind), REMEMBER_NEGATIVE_MS),
                };
                self.keep(query, epoch, known, ttl_ms, None);
                Found { finding: Finding::Changed, again_after: Duration::ZERO }
            }
            Ok(Err(Rejection::EpochMismatch { .. } | Rejection::DeviceUnknown { .. })) => Found::superseded(),
            Ok(Err(rejection)) => {
                tracing::debug!(%rejection, "what Azure says of a device cannot be taken over, and is drift");
                let hub_of = |no: HubNo| query.snapshot.topology().hub(no).map(|hub| hub.name.clone());
                let ours =
                    Side { hub: query.mapping.hub.and_then(hub_of), status: Some(query.mapping.status) };
                let drift = Drift { class: drift_class(&rejection), ours, theirs: Side { hub, status } };
                let (epoch, finding) = (query.mapping.epoch, Finding::Drift(drift.clone()));
                self.keep(query, epoch, finding, REMEMBER_DRIFT_MS, Some(&drift))
            }
            Err(error) => Found::not_verified(error, RETRY_DELAY),
        }
    }

    /// Remembers what was found of a device, and lists or unlists its drift.
    fn keep(
        &self,
        query: &DeviceQuery,
        epoch: Epoch,
        finding: Finding,
        ttl_ms: u64,
        drift: Option<&Drift>,
    ) -> Found {
        let (device, now_ms) = (&query.device, self.clock.now_ms());
        if query.why == Why::Move {
            // Its hub was not asked: those who want to know that of it ask anew.
            return Found { finding, again_after: Duration::from_millis(ttl_ms) };
        }
        let kept = self.with_term(query.term, |state| {
            state.memory.put(device.clone(), epoch, finding.clone(), ttl_ms, now_ms);
            match drift {
                Some(drift) => {
                    state.drifts.insert(device, Aspect::Own, drift, Some(query.scope.no), now_ms);
                }
                None => {
                    state.drifts.remove(device, Aspect::Own);
                }
            }
        });
        match kept {
            Some(()) => Found { finding, again_after: Duration::from_millis(ttl_ms) },
            None => Found::superseded(),
        }
    }
}

/// The reconciler's command.
fn proposal(reason: &str, assign: Assign) -> Proposal {
    proposal_of(reason, Command::Assign(assign))
}

fn proposal_of(reason: &str, command: Command) -> Proposal {
    Proposal {
        request_id: None,
        payload_hash: 0,
        actor: ACTOR.to_owned(),
        reason: reason.to_owned(),
        command,
    }
}

/// Whether there is a DPS instance that answers for a device.
pub(crate) fn has_dps(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> bool {
    dps_address(snapshot, device, mapping).is_ok()
}

/// Why no DPS instance answers for a device; none where one does.
pub(crate) fn why_not_asked(
    snapshot: &Snapshot,
    device: &DeviceId,
    mapping: &Mapping,
) -> Option<&'static str> {
    dps_address(snapshot, device, mapping).err()
}

/// The DPS instance that answers for a device, and the device's name there.
fn dps_address<'a>(
    snapshot: &'a Snapshot,
    device: &DeviceId,
    mapping: &Mapping,
) -> Result<(&'a Scope, RegistrationId), &'static str> {
    Ok((served_scope(snapshot, mapping)?, mapping.registration.of(device).ok_or(NO_REGISTRATION)?))
}

/// Returns the device's scope if it has a DPS host.
fn served_scope<'a>(snapshot: &'a Snapshot, mapping: &Mapping) -> Result<&'a Scope, &'static str> {
    let scope = mapping.scope.and_then(|no| snapshot.topology().scope(no));
    scope
        .filter(|scope| !scope.service_host.is_empty())
        .ok_or("the device is in no scope whose provisioning service may be asked")
}

/// How Azure and the directory disagree where the directory may not take over what Azure says.
fn drift_class(rejection: &Rejection) -> DriftClass {
    match rejection {
        Rejection::RegistrationTaken { .. } => DriftClass::Duplicate,
        _ => DriftClass::WrongHub,
    }
}

fn crowded() -> ApiError {
    let what = "calls that wait for the provisioning service".to_owned();
    ApiError::Overloaded { what, limit: WAITING_MAX as u64, retry_after: RETRY_DELAY }
}
