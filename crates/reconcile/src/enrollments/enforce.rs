//! Resolves drift in the directory's favour by pointing the enrollment at the mapped hub.
//!
//! The drift remains until the device registers again.

use berth_core::hop::{Hop, Record};
use berth_core::member_check::{CachedEnrollment, REVOKED, RequiredChange};
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration, VerifyTrigger};
use berth_core::{DeviceId, Epoch, HubNo, Status};
use futures_util::future::BoxFuture;

use super::{EnrollmentUpdate, Enrollments};
use crate::azure::api::{EnrollmentRecord, WriteMethod};
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::outcome::{FailureCause, QueryError, QueryResult};

/// Maximum reads before the write: the enrollment and its keys.
pub const ENFORCE_READS: u64 = 2;

/// The response to an operator's request to enforce a mapping.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Enforcement {
    Written,
    /// The enrollment already names the hub.
    UpToDate,
    /// Berth cannot make DPS assign the hub, for this reason.
    NoLever(String),
    Deferred(QueryError),
}

impl Enrollments {
    pub fn enforce<'a>(&'a self, device: &'a DeviceId, epoch: Epoch) -> BoxFuture<'a, Enforcement> {
        Box::pin(async move {
            match self.try_enforce(device, epoch).await {
                Ok(true) => Enforcement::Written,
                Ok(false) => Enforcement::UpToDate,
                Err(QueryError { cause: FailureCause::Permanent, problem, .. }) => {
                    Enforcement::NoLever(problem)
                }
                Err(QueryError { cause: FailureCause::Superseded, problem, .. }) => {
                    Enforcement::Deferred(QueryError::temporary(problem))
                }
                Err(error) => Enforcement::Deferred(error),
            }
        })
    }

    /// Returns true if it wrote the enrollment, and false if no write was needed.
    ///
    /// At most one write takes effect per device and epoch: this leader caches it, and a later leader reads it.
    pub(crate) async fn try_enforce(&self, device: &DeviceId, epoch: Epoch) -> QueryResult<bool> {
        let query = self.ids.device_query(VerifyTrigger::Background, device, epoch)?;
        let (scope, mapping, migrations) = (&query.scope, &query.mapping, query.snapshot.migrations());
        let hub = migrations.hub_to_register_at(mapping).filter(|hub| scope.linked_hubs.contains(hub));
        let Some(hub) = hub.and_then(|no| query.snapshot.topology().hub(no)) else {
            return Err(QueryError::permanent(
                "the device has no hub that its scope is linked to; link it first",
            ));
        };
        if migrations.awaits_instruction(mapping) {
            // A rollback restores only the enrollments of instructed members.
            return Err(QueryError::temporary("the device is in a migration that has not instructed it yet"));
        }
        if matches!(self.term.cache.enrollment(device, epoch, hub.no), Some((CachedEnrollment::UpToDate, _)))
        {
            return Ok(false);
        }
        // Spend no reads unless the write can follow.
        self.term.azure.write_permit()?;
        let operation = WriteMethod::Put.metric_label();
        let reads = self.term.azure.dps_gate(scope);
        let writes = self.term.azure.write_gate(scope);
        writes.charge(operation, 1)?;
        reads.charge(operation, ENFORCE_READS).inspect_err(|_| writes.refund())?;

        let record =
            self.term.azure.enrollment(scope, &query.registration, Priority::PartOf(operation)).await?;
        let result = match record.map(|record| (record.policy.required_change(&hub.name), record)) {
            Some((RequiredChange::Write, record)) if self.would_enable(&query, &record, hub.no).await? => {
                Err(REVOKED.summary)
            }
            Some((RequiredChange::Write, mut record)) => {
                self.term.azure.add_keys(scope, &mut record, Priority::PartOf(operation)).await?;
                let batch = vec![EnrollmentUpdate::new(&query, hub, record)];
                return match self.write_batch(scope, batch, WriteMethod::Put).await?.remove(device) {
                    Some(result) => result.map(|()| true),
                    None => Err(QueryError::temporary("the device or its enrollment changed meanwhile")),
                };
            }
            Some((RequiredChange::Nothing, _)) => {
                self.term.cache.put_enrollment(device, epoch, hub.no, CachedEnrollment::UpToDate);
                Ok(false)
            }
            Some((RequiredChange::Webhook, _)) => {
                Err("a webhook chooses its hub; make the webhook return this hub".into())
            }
            // Without a record, the policy keeps the device nowhere, so its usual reason would mislead.
            Some((_, record)) if record.policy.keeps_hub && record.recorded_hub().is_none() => {
                Err("its re-provisioning policy is never; change the hub of its enrollment in DPS".into())
            }
            Some((RequiredChange::Impossible(reason), _)) => Err(reason.summary),
            None => {
                Err("it has no individual enrollment; changing its group would affect other devices".into())
            }
        };
        self.term.metrics.record_azure_call(operation, "ok");
        result.map_err(QueryError::permanent)
    }

    /// Returns true if the write would send a revoked device to another hub.
    async fn would_enable(
        &self,
        query: &DeviceQuery,
        record: &EnrollmentRecord,
        destination: HubNo,
    ) -> QueryResult<bool> {
        let topology = query.snapshot.topology();
        let (located, origin) =
            Record::locate(topology, &record.state, record.recorded_hub().as_ref(), destination);
        let mut hop =
            Hop { record: located, is_disabled: query.mapping.status == Status::Disabled, ..Hop::default() };
        hop.enrollment.is_disabled = record.state == ObservedRegistration::Disabled;
        if let Some(origin) = origin {
            hop.origin.identity = self.health.identity_before_move(&query.device, origin).await?;
        }
        if located == Record::Absent && hop.is_held() {
            // Without a record, only the identity shows that the device is at this hub already.
            let identity = self.health.identity_before_move(&query.device, destination).await?;
            return Ok(identity != ObservedIdentity::Disabled);
        }
        Ok(hop.is_held())
    }
}
