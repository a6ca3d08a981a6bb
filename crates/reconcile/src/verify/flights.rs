//! Lets concurrent callers share one query for a registration.

use std::time::Duration;

use berth_core::reconcile::VerifyTrigger;
use berth_core::{DeviceId, Epoch, Scope, ScopeNo};
use tokio::time::Instant;

use super::Verifier;
use super::singleflight::{FlightKind, FlightRole};
use crate::azure::api::EnrollmentRecord;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::outcome::{Finding, QueryError, QueryResult, Verification};

/// The scope and the lowercase registration ID of a query.
pub type FlightKey = (ScopeNo, String);

/// The result of a shared query. Several devices can claim one registration ID, so it names its subject.
pub struct FlightResult {
    device: DeviceId,
    epoch: Epoch,
    trigger: VerifyTrigger,
    verification: Verification,
}

impl FlightResult {
    /// Returns true if a caller with `trigger` would learn no more from a query of its own.
    fn serves(&self, trigger: VerifyTrigger) -> bool {
        match trigger {
            VerifyTrigger::Poll => true,
            // The identity may be disabled at the hub that DPS names. Only the check of a revocation always reads that
            // hub.
            VerifyTrigger::Revocation => self.trigger.reads_assigned_hub(),
            // The shared check could retire the device too, so its finding of an absence needs no further check.
            _ if trigger.may_retire() && self.trigger.may_retire() => true,
            // A migration's poll has not read the hubs, so it cannot show a deleted or disabled identity.
            _ => self.trigger.is_full_check() && self.verification.serves(trigger),
        }
    }
}

impl DeviceQuery {
    pub(super) fn flight_key(&self) -> FlightKey {
        (self.scope.no, self.registration.to_lowercase())
    }
}

/// Returns the key for a device without a registration ID. Such IDs have no spaces, so the keys cannot collide.
pub(super) fn device_flight_key(device: &DeviceId) -> FlightKey {
    (ScopeNo(0), format!("device {device}"))
}

/// Returns the key for a read of a retired device's hub.
pub(super) fn return_flight_key(device: &DeviceId) -> FlightKey {
    (ScopeNo(0), format!("retired {device}"))
}

impl Verifier {
    /// Fails cheaply if a registration read can neither join a query in flight nor be charged.
    pub(super) fn admit(&self, key: &FlightKey, scope: &Scope, priority: Priority) -> QueryResult<()> {
        if self.flights.contains(key) {
            return Ok(());
        }
        match self.term.azure.check_registration_budget(scope, priority) {
            // Another caller has just started the same query, and has spent the budget on it.
            Err(_) if self.flights.contains(key) => Ok(()),
            result => result,
        }
    }

    pub fn is_in_flight(&self, query: &DeviceQuery) -> bool {
        self.flights.contains(&query.flight_key())
    }

    /// Joins the query in flight for `key`, or starts `run`. Waits for the result until `deadline`.
    pub(super) async fn run_shared<F: Future<Output = QueryResult<Verification>> + Send + 'static>(
        &self,
        key: FlightKey,
        (device, epoch): (&DeviceId, Epoch),
        deadline: Instant,
        trigger: VerifyTrigger,
        run: impl FnOnce(Self) -> F,
    ) -> Verification {
        let kind = if !trigger.is_full_check() { FlightKind::Move } else { FlightKind::Call };
        // Migrations limit their own concurrency, so their polls take none of the permits of waiting API calls.
        let permit = (kind == FlightKind::Call).then(|| self.term.waiting.try_acquire()).transpose();
        let Ok(_permit) = permit else { return QueryError::overloaded().into() };
        let mut receiver = match self.flights.join(key, kind) {
            FlightRole::Full => return QueryError::overloaded().into(),
            FlightRole::Joined(receiver) => {
                self.term.metrics.record_joined_report();
                receiver
            }
            FlightRole::Started(owner, receiver) => {
                let device = device.clone();
                let query = berth_edge::audit::side_effect(run(self.clone()));
                // The query has its own task, so that it finishes and fills the cache even if all callers give up.
                // It charges its first read at once. Otherwise concurrent checks would all count on the same spare budget.
                self.term.spawn_eagerly("device-check", async move {
                    let verification = query.await.unwrap_or_else(Verification::from);
                    owner.publish(FlightResult { device, epoch, trigger, verification });
                });
                receiver
            }
        };
        let Ok(result) = self.term.clock.timeout_at(deadline, receiver.wait_for(Option::is_some)).await
        else {
            return QueryError::timed_out().into();
        };
        let Ok(Some(result)) = result.as_deref() else {
            return QueryError::temporary("the query was aborted").into();
        };
        // After a change of the mapping, every caller reads the directory again, whatever it has asked for.
        let is_sufficient = result.serves(trigger)
            || matches!(result.verification.finding, Finding::Changed | Finding::Superseded);
        if is_sufficient && (&result.device, result.epoch) == (device, epoch) {
            return result.verification.clone();
        }
        QueryError::temporary("another query for this registration was in flight").into()
    }

    /// Reads an enrollment while no other query for its registration is in flight.
    ///
    /// A flight publishes only a verification, so the record returns through its own channel. The channel stays empty if
    /// the read fails, or if this call has joined another query. The flight's result then supplies the error.
    pub async fn read_enrollment_exclusively(
        &self,
        query: &DeviceQuery,
        wait: Duration,
    ) -> QueryResult<Option<EnrollmentRecord>> {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        let scope = query.scope.clone();
        let device = query.device.clone();
        let id = query.registration.clone();
        let run = |verifier: Self| async move {
            let record = verifier.ids.find_enrollment(&scope, &device, &id, Priority::Immediate).await?;
            // DPS can still return the version that this leader has overwritten. A rollback would then find the
            // enrollment at the source, restore nothing, and leave it pointing at the target.
            if record
                .as_ref()
                .and_then(EnrollmentRecord::etag)
                .is_some_and(|etag| verifier.term.cache.is_replaced(&device, etag))
            {
                return Err(QueryError::temporary("DPS does not show the last update of the enrollment yet"));
            }
            let _ = sender.send(record);
            // Callers that joined this flight need a verification, so they must retry.
            Err(QueryError::temporary("the enrollment was being read for a migration"))
        };
        let subject = (&query.device, query.mapping.epoch);
        let deadline = self.term.clock.instant() + wait;
        let shared = self.run_shared(query.flight_key(), subject, deadline, VerifyTrigger::Poll, run).await;
        receiver.try_recv().map_err(|_| shared.into_result().err().unwrap_or_else(QueryError::superseded))
    }
}
