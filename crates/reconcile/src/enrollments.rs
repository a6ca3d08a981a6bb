//! The only code that writes enrollments. Migrations and drift enforcement both use it.
//!
//! A write needs three conditions: the etag is unchanged, the device still has the same epoch and destination, and
//! the write fence permits it.

pub mod enforce;

use std::collections::BTreeMap;
use std::sync::Arc;

use berth_core::member_check::{CachedEnrollment, RequiredChange, WRITE_REFUSED};
use berth_core::reconcile::ObservedRegistration;
use berth_core::{DeviceId, Epoch, Hub, HubName, HubNo, Scope};
use parking_lot::Mutex;

use crate::azure::api::{EnrollmentRecord, RefusedWrite, SkippedWrites, WriteMethod};
use crate::azure::gate::Priority;
use crate::ids::{DeviceQuery, RegistrationIds};
use crate::node::directory::has_destination;
use crate::outcome::{FailureCause, QueryError, QueryResult, RETRY_DELAY};
use crate::probes::hub_health::HubHealth;
use crate::term::Term;
use crate::term::drift::list::DriftAspect;
use crate::term::epoch_cache::EpochCache;

/// How long the members of a rejected batch are written singly. This must outlast a pass over a large migration.
const UNBATCHED_TTL_MS: u64 = 24 * 3_600_000;

/// A planned write that points an enrollment at a hub.
#[derive(Debug)]
pub struct EnrollmentUpdate {
    device: DeviceId,
    epoch: Epoch,
    hub_no: HubNo,
    hub: HubName,
    pub scope: Scope,
    pub record: EnrollmentRecord,
}

impl EnrollmentUpdate {
    pub fn new(query: &DeviceQuery, hub: &Hub, record: EnrollmentRecord) -> Self {
        let (device, scope) = (query.device.clone(), query.scope.clone());
        Self { device, epoch: query.mapping.epoch, hub_no: hub.no, hub: hub.name.clone(), scope, record }
    }
}

/// Results by device. A device is absent if it or its enrollment has changed since the read.
type WriteResults = BTreeMap<DeviceId, QueryResult<()>>;

#[derive(Clone)]
pub struct Enrollments {
    term: Arc<Term>,
    ids: RegistrationIds,
    health: HubHealth,
    /// The devices whose enrollments are written one at a time, because DPS rejected their whole batch.
    unbatched: Arc<Mutex<EpochCache<DeviceId, ()>>>,
}

impl Enrollments {
    pub(crate) fn new(term: Arc<Term>, ids: RegistrationIds, health: HubHealth) -> Self {
        Self { term, ids, health, unbatched: Arc::default() }
    }

    /// Writes up to `BULK_WRITE_MAX` enrollments of one scope on spare budget.
    pub async fn write(&self, updates: Vec<EnrollmentUpdate>) -> WriteResults {
        let (mut results, mut failure) = (WriteResults::new(), None::<QueryError>);
        let Some(scope) = updates.first().map(|update| update.scope.clone()) else { return results };
        let gate = self.term.azure.write_gate(&scope);
        let now_ms = self.term.clock.now_ms();
        let (single, batched): (Vec<_>, Vec<_>) = updates
            .into_iter()
            .partition(|update| self.unbatched.lock().get(&update.device, update.epoch, now_ms).is_some());
        let mut batches = vec![batched];
        batches.retain(|batch| !batch.is_empty());
        batches.extend(single.into_iter().map(|update| vec![update]));
        for batch in batches {
            let devices: Vec<_> = batch.iter().map(|update| update.device.clone()).collect();
            let write = async {
                // The first failure also fails the remaining batches.
                failure.clone().map_or(Ok(()), Err)?;
                let defer = |error: QueryError| QueryError {
                    retry_after: error.retry_after.max(RETRY_DELAY),
                    ..error
                };
                gate.acquire(WriteMethod::Bulk.metric_label(), 1, Priority::Spare).await.map_err(defer)?;
                self.write_batch(&scope, batch, WriteMethod::Bulk).await
            };
            match write.await {
                Ok(written) => results.extend(written),
                Err(error) => {
                    results.extend(devices.into_iter().map(|device| (device, Err(error.clone()))));
                    failure = Some(error);
                }
            }
        }
        results
    }

    /// Sends one write request, which the caller has charged, and updates the caches.
    async fn write_batch(
        &self,
        scope: &Scope,
        updates: Vec<EnrollmentUpdate>,
        method: WriteMethod,
    ) -> QueryResult<WriteResults> {
        let (mut subjects, mut changes, mut disabled) = (BTreeMap::new(), Vec::new(), Vec::new());
        // A move can also write enrollments that already name their hub.
        let mut unchanged = Vec::new();
        for EnrollmentUpdate { device, epoch, hub_no, hub, record, .. } in updates {
            if has_destination(&self.term.directory.newest(), &device, epoch, hub_no) {
                // The outcome of the write may stay unknown.
                self.term.cache.forget_enrollment(&device);
                self.term.cache.put_unconfirmed_write(&device, hub_no);
                subjects.insert(
                    record.registration.to_lowercase(),
                    (device, epoch, hub_no, record.etag().cloned()),
                );
                if record.state == ObservedRegistration::Disabled {
                    disabled.push(record.registration.to_lowercase());
                }
                if record.policy.required_change(&hub) == RequiredChange::Nothing {
                    unchanged.push(record.registration.to_lowercase());
                }
                changes.push((record, hub));
            }
        }
        if changes.is_empty() {
            return Ok(WriteResults::new());
        }
        let ids: Vec<_> = changes.iter().map(|(record, _)| record.registration.clone()).collect();
        let is_wanted = || {
            subjects.values().all(|(device, epoch, hub, _)| {
                has_destination(&self.term.directory.newest(), device, *epoch, *hub)
            })
        };
        let skipped = match self.term.azure.write_enrollments(scope, changes, method, is_wanted).await {
            Ok(skipped) => skipped,
            Err(error) if error.cause != FailureCause::InvalidResponse || method == WriteMethod::Put => {
                return Err(error);
            }
            Err(error) if subjects.len() == 1 => {
                let refuse = |registration| RefusedWrite {
                    registration,
                    problem: error.problem.clone(),
                    is_final: true,
                    is_temporary: false,
                };
                SkippedWrites { changed: Vec::new(), refused: ids.into_iter().map(refuse).collect() }
            }
            // One bad enrollment can fail the whole request. Single writes will isolate it.
            Err(error) => {
                let now_ms = self.term.clock.now_ms();
                for (device, epoch, ..) in subjects.into_values() {
                    self.unbatched.lock().put(device, epoch, (), UNBATCHED_TTL_MS, now_ms);
                }
                return Err(QueryError::temporary(error.problem));
            }
        };
        let mut results = WriteResults::new();
        for (id, (device, epoch, hub, etag)) in subjects {
            if let Some(refused) = skipped.refused.iter().find(|refused| refused.registration.same_as(&id)) {
                let is_unchanged = unchanged.contains(&id);
                let error = if is_unchanged && refused.is_temporary {
                    QueryError::temporary(&refused.problem)
                } else {
                    QueryError::new(FailureCause::InvalidResponse, &refused.problem, RETRY_DELAY)
                };
                if refused.is_final && !is_unchanged {
                    let reason = WRITE_REFUSED.because(&error.problem);
                    self.term.cache.put_enrollment(&device, epoch, hub, CachedEnrollment::NoLever(reason));
                }
                results.insert(device, Err(error));
            } else if !skipped.changed.iter().any(|changed| changed.same_as(&id)) {
                self.term.cache.forget_unconfirmed_write(&device);
                if let Some(etag) = etag {
                    self.term.cache.put_replaced(&device, etag);
                }
                // The next check must read a disabled enrollment again, to show that it is.
                if !disabled.contains(&id) {
                    self.term.cache.put_enrollment(&device, epoch, hub, CachedEnrollment::UpToDate);
                }
                self.term.drifts.clear(&device, DriftAspect::EnrolledHub);
                if method == WriteMethod::Bulk {
                    // The member is about to move, so the next report needs a new query.
                    self.term.cache.forget_finding(&device);
                }
                results.insert(device, Ok(()));
            }
        }
        Ok(results)
    }
}
