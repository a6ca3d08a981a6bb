//! Searches DPS for devices that are not in the directory, and adopts those that have a hub.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_core::reconcile::{
    DRIFT_TTL_MS, Drift, DriftClass, DriftSide, Evidence, Identities, JudgeInput, NEGATIVE_TTL_MS,
    NoHubReason, ObservedRegistration, Twins, Verdict, VerifyTrigger,
};
use berth_core::{Command, DeviceId, RegistrationId, Rejection, Scope, ScopeNo, Timestamp};
use berth_proto::convert::{absence_message, drift_message};
use berth_proto::error::ApiError;
use berth_store::machine::Snapshot;
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use super::Verifier;
use super::device::{VERIFY_WAIT_MAX, drift_class};
use super::priority::priority_of;
use crate::azure::gate::Priority;
use crate::node::budget::millis;
use crate::outcome::{FailureCause, Finding, QueryError, QueryResult, Verification};
use crate::term::cache::NO_EPOCH;
use crate::term::drift::list::DriftAspect;

/// Maximum wait for the other scopes after one scope has the device.
const OTHERS_WAIT_MAX: Duration = Duration::from_secs(1);

/// A search for one device in one scope.
struct DeviceSearch {
    device: DeviceId,
    /// The ID to try first. `None` if it is unknown and the device ID is not a legal guess.
    registration: Option<RegistrationId>,
    /// The scope queried first. The result is also cached under it, because the next search starts there.
    first: ScopeNo,
    scope: Scope,
    snapshot: Snapshot,
    trigger: VerifyTrigger,
}

impl DeviceSearch {
    fn priority(&self) -> Priority {
        priority_of(self.trigger, &self.snapshot, None)
    }
}

impl Verifier {
    /// Searches the scopes that allow read-through. On success, the caller should repeat its lookup.
    ///
    /// # Errors
    /// - [`ApiError::NoHub`] if DPS has no hub for the device.
    /// - [`ApiError::NotAdopted`] if the directory cannot accept that hub.
    /// - [`ApiError::Unverified`], [`ApiError::BudgetSpent`] or [`ApiError::Overloaded`] if a query failed.
    pub fn read_through<'a>(&'a self, device: &'a DeviceId) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let deadline = self.term.clock.instant() + VERIFY_WAIT_MAX;
            let snapshot = self.term.directory.newest();
            let scopes = snapshot.topology().scopes().filter(|scope| allows_read_through(scope));
            let (mut failure, mut not_adopted, mut no_hub) = (None, None, None);
            let mut unknown_for = Duration::from_millis(NEGATIVE_TTL_MS);
            for scope in self.term.azure.dps_failures.in_turn(scopes).concat() {
                if self.term.clock.instant() >= deadline {
                    let error = QueryError::timed_out();
                    failure.get_or_insert(error.cause.into_api_error(
                        device,
                        error.problem,
                        error.retry_after,
                    ));
                    break;
                }
                let (owned_id, snapshot) = (device.clone(), snapshot.clone());
                let registration = self.ids.known_registration(scope.no, device, None);
                let trigger = VerifyTrigger::Lookup;
                let search = DeviceSearch {
                    trigger,
                    device: owned_id,
                    registration,
                    first: scope.no,
                    scope: scope.clone(),
                    snapshot,
                };
                let verification = self.search(search, deadline).await;
                let (name, remember_for) = (device.to_string(), verification.retry_after);
                match verification.finding {
                    Finding::Changed | Finding::Confirmed | Finding::Superseded => return Ok(()),
                    Finding::Negative { kind: NoHubReason::Unknown, .. } => {
                        unknown_for = unknown_for.min(remember_for)
                    }
                    // Another scope may have a hub: a device that moves from test to production is in both.
                    Finding::Negative { kind, .. } => {
                        let kind = absence_message(kind);
                        no_hub = Some(ApiError::NoHub { device: name, kind, epoch: 0, remember_for });
                    }
                    // DPS names a hub that the directory cannot accept.
                    Finding::Drift(drift) => {
                        let hub = drift.theirs.hub.map(|hub| hub.to_string()).unwrap_or_default();
                        let drift = drift_message(drift.class);
                        not_adopted = Some(ApiError::NotAdopted { device: name, hub, drift, remember_for });
                    }
                    Finding::NotVerified { mut problem, cause } => {
                        // A refused credential fails every unknown ID until an operator acts. The problem is cut, so
                        // that the advice fits in the error's metadata.
                        if cause == FailureCause::NoDpsAccess {
                            let command = format!("berth scope update {} --read-through false", scope.name);
                            problem = format!("{problem:.190}; fix the credential, or run `{command}`");
                        }
                        failure = Some(cause.into_api_error(device, problem, remember_for));
                    }
                }
            }
            // An earlier lookup may have listed a hub that the directory could not accept. That entry is outdated only
            // if every scope has answered, and none names such a hub.
            if failure.is_none() && not_adopted.is_none() {
                self.term.drifts.clear(device, DriftAspect::Main);
            }
            // A failure takes precedence, because that scope may have the device.
            Err(failure
                .or(not_adopted)
                .or(no_hub)
                .unwrap_or_else(|| unknown_device_error(device, unknown_for)))
        })
    }

    /// Searches one scope, even if it does not allow read-through. Uses cached results.
    ///
    /// `registration` is the device's registration ID, if the caller knows it.
    pub(crate) async fn search_scope(
        &self,
        trigger: VerifyTrigger,
        device: &DeviceId,
        registration: Option<RegistrationId>,
        scope: &Scope,
        deadline: Instant,
    ) -> Verification {
        let registration = registration.or_else(|| self.ids.known_registration(scope.no, device, None));
        let device = device.clone();
        let scope = scope.clone();
        let snapshot = self.term.directory.newest();
        let first = scope.no;
        self.search(DeviceSearch { trigger, device, registration, first, scope, snapshot }, deadline).await
    }

    async fn search(&self, search: DeviceSearch, deadline: Instant) -> Verification {
        if let Some(verification) = self.cached_search(&search) {
            return verification;
        }
        let device = search.device.clone();
        let id =
            search.registration.as_ref().map_or_else(|| device.to_string(), RegistrationId::to_lowercase);
        let key = (search.scope.no, id);

        if let Err(error) = self.admit(&key, &search.scope, search.priority()) {
            // Another query may have finished since the first cache lookup.
            return self.earlier_result(&search).unwrap_or(error.into());
        }
        let trigger = search.trigger;
        let run = |verifier: Self| async move { verifier.run_search(search).await };
        self.run_shared(key, (&device, NO_EPOCH), deadline, trigger, run).await
    }

    fn cached_search(&self, search: &DeviceSearch) -> Option<Verification> {
        let (finding, again_after) = self.term.cache.search(search.scope.no, &search.device)?;
        self.term.metrics.record_cached_report();
        Some(Verification::new(finding, millis(again_after)))
    }

    /// Returns the result of an earlier search, which is either cached or already in the directory.
    fn earlier_result(&self, search: &DeviceSearch) -> Option<Verification> {
        self.cached_search(search).or_else(|| match self.term.directory.newest().device(&search.device) {
            Ok(Some(_)) => Some(Verification::superseded()),
            Ok(None) | Err(_) => None,
        })
    }

    async fn run_search(&self, mut search: DeviceSearch) -> QueryResult<Verification> {
        if let Some(earlier) = self.earlier_result(&search) {
            return Ok(earlier);
        }
        let id = search.registration.as_ref();
        let result = self.ids.read_registration(&search.scope, &search.device, id, search.priority()).await;
        let (id, registration) = result.inspect_err(|error| {
            // A failure of Azure is cached, so that repeated lookups do not add to it. A refusal by Berth's own budget
            // is not, because the next lookup may find budget.
            if error.is_from_azure {
                self.cache_search(
                    &search,
                    Verification::from(error.clone()).finding,
                    millis(error.retry_after),
                );
            }
        })?;
        search.registration = id;
        let (search, registration) = self.select_latest_scope(search, registration).await;
        let case = JudgeInput {
            scope: &search.scope,
            device: &search.device,
            mapping: None,
            move_kind: None,
            registration: &registration,
            identities: &Identities::new(),
            twins: &Twins::new(),
            trigger: search.trigger,
            absent_ms: 0,
            now: Timestamp(self.term.clock.now_ms()),
        };
        let (verdict, _) =
            self.judge_with_hubs(search.snapshot.topology(), case, &mut Evidence::default()).await?;
        if !self.term.is_current() {
            return Err(QueryError::superseded());
        }
        Ok(match verdict {
            Verdict::Write(mut assign) => {
                assign.registration.clone_from(&search.registration);
                let theirs = DriftSide { hub: assign.hub.clone(), status: assign.status };
                match self.term.propose("adopted from DPS", Command::Assign(*assign)).await? {
                    Ok(_) => {
                        self.term.drifts.clear(&search.device, DriftAspect::Main);
                        Verification::new(Finding::Changed, 0)
                    }
                    Err(Rejection::DeviceExists { .. }) => Verification::superseded(),
                    Err(rejection) => {
                        tracing::debug!(%rejection, "cannot adopt a device from DPS; recording drift");
                        let drift =
                            Drift { class: drift_class(&rejection), ours: DriftSide::default(), theirs };
                        self.record_not_adopted(&search, drift)
                    }
                }
            }
            Verdict::Drift(drift) => self.record_not_adopted(&search, drift),
            Verdict::Negative { kind, ttl_ms: remember_ms, drift } => {
                self.cache_search(&search, Finding::Negative { kind, drift }, remember_ms)
            }
            // `judge` never returns these for a device without a mapping.
            Verdict::Confirmed
            | Verdict::QueryIdentity(_)
            | Verdict::QueryTwin(_)
            | Verdict::Absent(_)
            | Verdict::Moved(_) => {
                self.cache_search(&search, Finding::negative(NoHubReason::Unknown), NEGATIVE_TTL_MS)
            }
        })
    }

    /// Switches a search to the scope in which the device registered most recently.
    async fn select_latest_scope(
        &self,
        mut search: DeviceSearch,
        mut latest: ObservedRegistration,
    ) -> (DeviceSearch, ObservedRegistration) {
        let ObservedRegistration::Assigned { updated, .. } = &latest else { return (search, latest) };
        // A sweep finds the other registrations in its listings.
        if search.trigger.is_unattended() {
            return (search, latest);
        }
        let mut last = *updated;
        let deadline = self.term.clock.instant() + OTHERS_WAIT_MAX;
        let others = search.snapshot.topology().scopes().filter(|scope| scope.no != search.first);
        // A device that moves from test to production has a record in both scopes, and the older one names the wrong hub.
        // An operator or an event asks every scope afresh. Any app can cause a lookup, so a lookup asks only the scopes
        // that allow read-through, and skips those that have recently had no hub for the device.
        let is_requested = search.trigger.is_requested();
        let others = others.filter(|scope| allows_read_through(scope) || (is_requested && scope.has_dps()));
        for scope in self.term.azure.dps_failures.in_turn(others).concat() {
            let cached = self.term.cache.search(scope.no, &search.device);
            if !is_requested && matches!(cached, Some((Finding::Negative { .. }, _))) {
                continue;
            }
            // A device usually has the same registration ID in every scope.
            let cached = self.ids.known_registration(scope.no, &search.device, None);
            let cached = cached.filter(|id| !id.same_as(search.device.as_str()));
            let Some(id) = cached.or_else(|| search.registration.clone()) else { continue };
            // Most devices are in one scope, so a slow scope must not delay the lookup for long.
            let result = self.term.azure.registration(scope, &id, search.priority());
            let response = self.term.clock.timeout_at(deadline, result).await;
            // In another scope, the same registration ID can belong to another device, whose record does not count.
            if let Ok(Ok(ObservedRegistration::Assigned { hub, device, updated })) = response
                && device == search.device
                && updated > last
            {
                last = updated;
                (search.scope, search.registration) = (scope.clone(), Some(id));
                latest = ObservedRegistration::Assigned { hub, device, updated };
            }
        }
        (search, latest)
    }

    /// Records that DPS has the device on a hub that the directory cannot accept.
    fn record_not_adopted(&self, search: &DeviceSearch, drift: Drift) -> Verification {
        self.term.drifts.record(&search.device, DriftAspect::Main, &drift, Some(search.scope.no));
        // Another mapping holds this registration ID. The entry keeps it, so that `--adopt` can take it from that
        // mapping.
        if let Some(id) = &search.registration
            && drift.class == DriftClass::Duplicate
        {
            self.term.drifts.set_registration(&search.device, DriftAspect::Main, id);
        }
        self.cache_search(search, Finding::Drift(drift), DRIFT_TTL_MS)
    }

    fn cache_search(&self, search: &DeviceSearch, finding: Finding, mut ttl_ms: u64) -> Verification {
        // An app can call a new device just before it registers. The first miss is therefore cached only briefly, or it
        // would hide the device for a minute. The time doubles while apps keep asking.
        if matches!(finding, Finding::Negative { .. }) {
            ttl_ms = ttl_ms.min(self.term.cache.next_negative_ttl_ms(
                Some(search.first),
                &search.device,
                NO_EPOCH,
            ));
        }
        for scope in BTreeSet::from([search.first, search.scope.no]) {
            self.term.cache.put_search(scope, &search.device, finding.clone(), ttl_ms);
        }
        self.term.unless_ended(Verification::new(finding, ttl_ms))
    }
}

/// Returns true if any scope allows read-through.
pub fn reads_through(snapshot: &Snapshot) -> bool {
    snapshot.topology().scopes().any(allows_read_through)
}

/// A scope may name its DPS host and no credential, as in a fleet that is only imported. Every search of it would fail,
/// so no unknown ID would ever get a final answer.
fn allows_read_through(scope: &Scope) -> bool {
    scope.read_through && scope.has_dps() && !scope.credential_ref.is_empty()
}

fn unknown_device_error(device: &DeviceId, remember_for: Duration) -> ApiError {
    ApiError::NoHub {
        device: device.to_string(),
        kind: absence_message(NoHubReason::Unknown),
        epoch: 0,
        remember_for,
    }
}
