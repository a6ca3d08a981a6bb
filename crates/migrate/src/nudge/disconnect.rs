//! The disconnect nudge. [`berth_core::disconnect`] has its rules, and this module decides when each device starts.
//!
//! Device keys pass through memory, because a write replaces the whole identity. They are never logged or stored.

pub mod edge;
mod registry;
mod release;
mod trial;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use berth_core::disconnect::{CALLS_PER_DISCONNECT, Disconnect, DisconnectStep, Side, StepResult, Trial};
use berth_core::member_check::{CachedEnrollment, Hindrance, MoveState};
use berth_core::{DeviceId, Hub, HubNo, Mapping, hindrances};
use berth_reconcile::{
    BudgetKey, FailureCause, Gate, HubHealth, QueryError, QueryResult, RegistrationIds, Term, Verifier,
    id_hash,
};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use self::registry::IdentityPair;
use super::schedule::{NudgeHistory, NudgeRequest};

/// Maximum disconnects for one move of a device in one term.
const DISCONNECTS_MAX: u32 = 3;
/// Interval at which a waiting task looks at the directory.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

hindrances! {
    DISCONNECT_IGNORED = "it did not register again after three disconnects; restart the device, or disconnect for longer: IoT Edge can need `--disconnect 10m`";
    DISCONNECT_UNAUTHORIZED = "the last disconnect failed: the hub credential is missing or lacks RegistryWrite; check azure.hub_credentials";
    DISCONNECT_REFUSED = "the last disconnect failed: Azure refused a call";
    DISCONNECT_UNANSWERED = "the last disconnect failed: the hub or DPS did not answer; see the leader's log";
}

/// This kind is not transient. After an election, a fleet that registers only when it is nudged never calls the hook.
const AWAITS_HOOK: Hindrance = Hindrance::new(
    "AWAITS_HOOK",
    "it uses a webhook, so its disconnect waits until DPS has called this leader's allocation hook; if no device \
     registers by itself, restart one that uses the hook",
);

#[derive(Debug, Default)]
struct State {
    /// The devices that have a task.
    running: HashMap<DeviceId, TaskState>,
    hubs: BTreeMap<HubNo, HubDisconnects>,
    /// The node is shutting down.
    is_stopping: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TaskState {
    /// The task waits for its start, possibly behind an earlier trial of the same device.
    Queued,
    Started,
}

#[derive(Debug, Default)]
struct HubDisconnects {
    /// Devices start in the order in which they asked for this lock.
    queue: Arc<tokio::sync::Mutex<()>>,
    /// Identities that arrived disabled without the marker. Only an operator may enable them.
    arrived_disabled: BTreeSet<DeviceId>,
    /// After a restore, the hub is searched for markers until this monotonic time.
    searched_until: Duration,
    /// The reason why the last search or release failed.
    failure: Option<QueryError>,
    /// The hub's IoT Edge deployments, with the time at which they were read.
    deployments: Option<(u64, Vec<String>)>,
}

#[derive(Clone)]
pub struct Disconnects {
    term: Arc<Term>,
    ids: RegistrationIds,
    health: HubHealth,
    verifier: Verifier,
    state: Arc<Mutex<State>>,
}

impl Disconnects {
    pub fn new(term: Arc<Term>, ids: RegistrationIds, health: HubHealth, verifier: Verifier) -> Self {
        Self { term, ids, health, verifier, state: Arc::default() }
    }

    pub fn is_running(&self, device: &DeviceId) -> bool {
        self.state.lock().running.contains_key(device)
    }

    /// Returns a reason if the device's disconnect waits for the first call of the hook in this term.
    pub fn hook_wait(&self, device: &DeviceId) -> Option<Hindrance> {
        let snapshot = self.term.directory.newest();
        let mapping = snapshot.device(device).ok()??;
        let from = MoveState::pending(snapshot.migrations(), &mapping)?.hub_to_leave()?;
        let to = snapshot.migrations().disconnect_destination(&mapping, from)?;
        let (enrollment, _) = self.term.cache.enrollment(device, mapping.epoch, to)?;
        let scope = mapping.scope.filter(|scope| !self.term.has_hook(*scope))?;
        let uses_webhook = match enrollment {
            CachedEnrollment::Webhook => true,
            CachedEnrollment::Group => {
                let known = self.term.group_index.group_of(scope, &mapping.registration.resolve(device)?);
                let groups = self.term.group_index.settings(scope)?;
                let mut candidates =
                    groups.iter().filter(|group| known.is_none_or(|hash| hash == id_hash(&group.name)));
                candidates.all(|group| group.policy.uses_webhook)
            }
            CachedEnrollment::UpToDate | CachedEnrollment::NoLever(_) => false,
        };
        uses_webhook.then_some(AWAITS_HOOK)
    }

    fn set_task(&self, device: &DeviceId, state: TaskState) {
        self.state.lock().running.insert(device.clone(), state);
    }

    fn hub(&self, no: HubNo) -> MappedMutexGuard<'_, HubDisconnects> {
        MutexGuard::map(self.state.lock(), |state| state.hubs.entry(no).or_default())
    }

    /// Disconnects a device when it may start. Returns the new history, or `None` if the attempt should not count.
    pub(crate) async fn disconnect(
        &self,
        request: &NudgeRequest,
        seconds: u32,
        history: NudgeHistory,
    ) -> Option<NudgeHistory> {
        if history.disconnects >= DISCONNECTS_MAX {
            return Some(NudgeHistory { failure: Some(DISCONNECT_IGNORED), ..history });
        }
        let (device, mut machine) = (&request.device, Disconnect::start());
        self.set_task(device, TaskState::Queued);
        let result = self.run_disconnect(request, seconds, &mut machine).await;
        self.term.azure.markers.set_held(device, false);
        self.state.lock().running.remove(device);
        let failure = match result {
            Ok(failure) => failure,
            Err(error) if error.is_from_azure => {
                let reason = match error.cause {
                    FailureCause::NoHubAccess => DISCONNECT_UNAUTHORIZED,
                    FailureCause::Unavailable => DISCONNECT_UNANSWERED,
                    _ => DISCONNECT_REFUSED,
                };
                Some(reason.because(&error.problem))
            }
            Err(_) if machine.is_releasing() => None,
            Err(_) => return None,
        };
        let disconnects = history.disconnects + u32::from(machine.is_releasing() && failure.is_none());
        Some(NudgeHistory {
            failure: failure.or((disconnects == DISCONNECTS_MAX).then_some(DISCONNECT_IGNORED)),
            disconnects,
            ..history
        })
    }

    /// Returns the reason if the device must not be disconnected.
    async fn run_disconnect(
        &self,
        request: &NudgeRequest,
        seconds: u32,
        machine: &mut Disconnect,
    ) -> QueryResult<Option<Hindrance>> {
        let device = &request.device;
        let (old, new) = self.wait_to_start(request).await?;
        let mut identities = IdentityPair::new(&self.term.azure, device, &old, &new);
        let mut failure = None;
        while let Some(step) = machine.step() {
            match step {
                DisconnectStep::Disable => {
                    if let Some(reason) = self.disconnect_obstacle(&identities, &old, &new).await? {
                        return Ok(Some(reason));
                    }
                    self.wanted_at(request)?;
                    self.term.azure.markers.set_held(device, true);
                }
                DisconnectStep::Wait => {
                    let end = self.term.clock.monotonic() + Duration::from_secs(seconds.into());
                    while self.term.clock.monotonic() < end && self.wanted_at(request).is_ok() {
                        self.term.clock.idle(CHECK_INTERVAL).await;
                    }
                }
                DisconnectStep::Read(_) | DisconnectStep::Enable(_) => {}
            }
            machine.observe(identities.perform(step).await.unwrap_or_else(|error| {
                // A call that the fence or the budget has refused wrote nothing.
                let is_unsent = step == DisconnectStep::Disable && !error.is_from_azure;
                failure = Some(error);
                if is_unsent { StepResult::Conflict } else { StepResult::Failed }
            }));
        }
        self.term.azure.markers.set_held(device, false);
        for side in &machine.unreleased {
            self.term.azure.markers.add(if *side == Side::Old { old.no } else { new.no }, device);
        }
        match machine.left_disabled {
            Some(Side::New) if identities.is_disabled_without_reason(Side::New) => {
                self.stop_disconnects(request.migration, device, &new).await?
            }
            Some(_) => self.list_disabled(device),
            None => {}
        }
        // A device that has gone to a third hub has taken the marker along.
        let has_left_both_hubs = machine.is_releasing() && identities.are_missing();
        if has_left_both_hubs || identities.is_revoked() {
            self.verifier.verify_identity(device).await;
        }
        failure.map_or(Ok(identities.obstacle().filter(|_| !machine.is_releasing())), Err)
    }

    /// Waits until the hub has no identities to release, the trial allows a start, and the budgets have room. Returns
    /// the old and the new hub.
    async fn wait_to_start(&self, request: &NudgeRequest) -> QueryResult<(Hub, Hub)> {
        let queue = Arc::clone(&self.hub(request.hub).queue);
        let _first_in_queue = queue.lock().await;
        loop {
            let (mapping, to) = self.wanted_at(request)?;
            let (topology, trial) = {
                let snapshot = self.term.directory.newest();
                let trial = snapshot
                    .migrations()
                    .get(request.migration)
                    .and_then(|migration| migration.head.trial.clone());
                (std::sync::Arc::clone(&snapshot.meta().topology), trial)
            };
            if let Some(failure) = &self.hub(request.hub).failure {
                return Err(failure.clone());
            }
            let is_clear = self.term.azure.markers.abandoned_at(request.hub).is_empty();
            if !is_clear || matches!(trial, Some(Trial::Running { .. })) {
                self.term.clock.idle(CHECK_INTERVAL).await;
                continue;
            }
            if trial != Some(Trial::Passed) && self.yields_to_canary(request) {
                return Err(QueryError::superseded());
            }
            let (old, new) =
                topology.hub(request.hub).zip(topology.hub(to)).ok_or_else(QueryError::superseded)?;
            let starts =
                (BudgetKey::Disconnects(old.no), self.term.quotas.registry_rate(old) / CALLS_PER_DISCONNECT);
            let scope = mapping.scope.and_then(|no| topology.scope(no)).filter(|_| !request.is_charged);
            let registrations = scope.map(|scope| self.term.quotas.registration_bucket(scope));
            self.term
                .azure
                .registry_gate(old)
                .with_rate(Some(starts))
                .with_rate(registrations)
                .wait_for_spare(1)
                .await?;
            Gate::new(&self.term.azure, old.name.as_str(), starts).with_rate(registrations).reserve()?;
            self.set_task(&request.device, TaskState::Started);
            if trial == Some(Trial::Passed) || self.start_trial(request, new).await? {
                return Ok((old.clone(), new.clone()));
            }
            self.set_task(&request.device, TaskState::Queued);
        }
    }

    /// Returns the mapping and the device's destination. Fails if the device should no longer be disconnected.
    fn wanted_at(&self, request: &NudgeRequest) -> QueryResult<(Mapping, HubNo)> {
        let snapshot = self.term.directory.newest();
        let wanted = || {
            if self.state.lock().is_stopping || !self.term.is_current() {
                return None;
            }
            let mapping = snapshot.device(&request.device).ok()??;
            let migration = snapshot.migrations().get(mapping.member?.migration)?;
            let to = snapshot.migrations().disconnect_destination(&mapping, request.hub)?;
            let is_same = (mapping.epoch, migration.head.no, migration.nudge_revision())
                == (request.epoch, request.migration, request.revision);
            let can_arrive = !self.health.of(snapshot.topology(), to).is_down_as_destination();
            (is_same && can_arrive).then_some((mapping, to))
        };
        wanted().ok_or_else(QueryError::superseded)
    }
}
