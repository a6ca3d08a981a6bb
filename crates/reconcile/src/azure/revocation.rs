//! The writes that disable an identity or an enrollment for good.

use berth_azure::dps::{Attestation, IndividualEnrollment, ProvisioningStatus};
use berth_azure::hub::{DeviceStatus, Identity, Service};
use berth_azure::{AzureError, IfMatch, id};
use berth_core::reconcile::ObservedIdentity;
use berth_core::{DeviceId, Hub, RegistrationId, Scope};

use super::Azure;
use super::api::observe_identity;
use super::errors::unless_missing;
use super::gate::Priority;
use super::hubs::{IdentityWrite, azure_id};
use super::rights::{PROBE_ID, is_denial};
use crate::outcome::{QueryError, QueryResult};

/// The limit of an identity's status reason (IoT Hub, identity registry).
const REASON_CHARS_MAX: usize = 128;
/// Attempts of a conditional write that loses a race.
pub(crate) const WRITE_ATTEMPTS: usize = 3;

/// What a revocation has found at a hub.
pub enum Closing {
    Missing,
    /// It was disabled before.
    Closed(Box<Identity>),
    /// It was enabled, or a disconnect would have enabled it again.
    Disabled(Box<Identity>),
    /// It is enabled, and was left so.
    Spared(Box<Identity>),
}

/// Returns the status reason that [`Azure::disable_identity`] writes.
pub fn revocation_reason(reason: &str) -> String {
    format!("Revoked: {reason}").chars().take(REASON_CHARS_MAX).collect()
}

impl Azure {
    /// Disables an identity and keeps its keys, if `is_wanted` holds for it.
    pub async fn disable_identity(
        &self,
        hub: &Hub,
        device: &DeviceId,
        reason: &str,
        is_wanted: impl Fn(&Identity) -> bool,
    ) -> QueryResult<Closing> {
        self.check_credential(hub).await?;
        for _ in 0..WRITE_ATTEMPTS {
            let Some(identity) = self.identity_with_keys(hub, device, Priority::Urgent).await? else {
                return Ok(Closing::Missing);
            };
            if observe_identity(&identity) == ObservedIdentity::Disabled {
                return Ok(Closing::Closed(Box::new(identity)));
            }
            if !is_wanted(&identity) {
                return Ok(Closing::Spared(Box::new(identity)));
            }
            // A write without the keys would replace them, and the device could not be reinstated.
            if !identity.is_complete() {
                return Err(QueryError::permanent(
                    "the hub returned the identity without its etag or keys; give the credential RegistryWrite",
                ));
            }
            let status_reason = Some(revocation_reason(reason));
            let disabled = Identity { status: Some(DeviceStatus::Disabled), status_reason, ..identity };
            if let IdentityWrite::Written(_) = self.put_identity(hub, &disabled).await? {
                return Ok(Closing::Disabled(Box::new(disabled)));
            }
        }
        Err(QueryError::temporary("the identity keeps changing"))
    }

    /// Tests RegistryWrite as the doctor does, by deleting an identity that does not exist.
    pub(crate) async fn refuses_registry_writes(&self, hub: &Hub) -> QueryResult<bool> {
        let probe = DeviceId::parse(PROBE_ID).map_err(QueryError::permanent)?;
        if self.identity_with_keys(hub, &probe, Priority::Urgent).await?.is_some() {
            return Ok(false);
        }
        let id = azure_id(&probe)?;
        let delete = |service: Service| async move {
            match service.delete_identity(&id, &IfMatch::Any).await {
                Err(error) if is_denial(&error) => Ok(true),
                Err(AzureError::PreconditionFailed { .. }) => Ok(false),
                result => unless_missing(result).map(|_| false),
            }
        };
        self.registry_gate(hub).call("delete identity", Priority::Urgent, || self.at_hub(hub, delete)).await
    }

    /// Returns false if the enrollment has changed since its read. It must have its keys.
    pub(crate) async fn disable_enrollment(
        &self,
        scope: &Scope,
        enrollment: IndividualEnrollment,
    ) -> QueryResult<bool> {
        let disabled =
            IndividualEnrollment { provisioning_status: Some(ProvisioningStatus::Disabled), ..enrollment };
        let permit = || self.permit_if(true);
        let write = || self.access.api.put_enrollment(scope, &disabled, &permit);
        self.dps_gate(scope).call("put enrollment", Priority::Urgent, write).await
    }
}

/// Returns an individual enrollment for a member of a group. Once it is disabled, DPS refuses the group's credential too.
pub(crate) fn blocking_enrollment(
    id: &RegistrationId,
    device: &DeviceId,
) -> QueryResult<IndividualEnrollment> {
    let id = id::RegistrationId::new(id.as_str()).map_err(QueryError::permanent)?;
    let enrollment = IndividualEnrollment::new(id, Attestation::symmetric_made_by_dps());
    Ok(IndividualEnrollment { device_id: Some(azure_id(device)?), ..enrollment })
}
