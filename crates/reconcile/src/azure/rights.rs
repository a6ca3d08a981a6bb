//! Tests the rights of a credential for `berth doctor`. Each node makes these calls, and the leader charges them.

use std::pin::pin;
use std::sync::Arc;

use berth_azure::id::{self, HostName};
use berth_azure::{AzureError, Client, Credential, IfMatch, Missing, Query, dps, hub};
use futures_util::TryStreamExt;

use super::errors::hub_refusal;
use crate::outcome::HubRefusal;

/// Number of calls in [`test_dps_rights`].
pub const DPS_CALLS: u32 = 5;
/// Number of registry calls in [`test_hub_rights`].
pub const REGISTRY_CALLS: u32 = 2;
/// The ID to read. No device is expected to have it, so Azure returns no keys.
pub(super) const PROBE_ID: &str = "berth-doctor-probe";
/// Number of enrollments, and of groups, to search for hub names.
const SAMPLE_ROWS: u32 = 100;
pub const DELETE_RIGHT: &str = "RegistrationStatusWrite";
pub const WRITE_RIGHT: &str = "RegistryWrite";

/// The results of the test reads at one service.
#[derive(Default)]
pub struct Probes {
    pub granted: Vec<&'static str>,
    pub denied: Vec<(&'static str, AzureError)>,
    /// An error that is unrelated to rights. It ends the probes.
    pub failure: Option<AzureError>,
}

impl Probes {
    pub fn have_passed(&self) -> bool {
        self.denied.is_empty() && self.failure.is_none()
    }

    /// Runs a read that needs `right`. Azure authorizes a read before it looks for the record, so "not found" proves
    /// the right.
    pub async fn run<T>(
        &mut self,
        right: &'static str,
        read: impl Future<Output = Result<T, AzureError>>,
    ) -> Option<T> {
        if self.failure.is_some() {
            return None;
        }
        match read.await {
            Ok(value) => {
                self.granted.push(right);
                return Some(value);
            }
            Err(error) if error.is_hub_away() => self.failure = Some(error),
            Err(error) if error.is_device_not_found() => self.granted.push(right),
            Err(AzureError::NotFound { missing: Missing::Enrollment | Missing::Registration, .. }) => {
                self.granted.push(right)
            }
            Err(error) if is_denial(&error) => self.denied.push((right, error)),
            Err(error) => self.failure = Some(error),
        }
        None
    }

    /// Deletes a record that a read has just not found. That proves `right`, and changes nothing.
    ///
    /// Returns true if Azure refuses it. Few commands need such a right, so that does not count as a denial.
    async fn refuses_deletion(
        &mut self,
        right: &'static str,
        deletion: impl Future<Output = Result<(), AzureError>>,
    ) -> bool {
        match deletion.await {
            Err(error) if is_denial(&error) => return true,
            // `If-Match: *` fails for a missing record.
            Err(AzureError::PreconditionFailed { .. }) => self.granted.push(right),
            result => _ = self.run(right, async { result }).await,
        }
        false
    }
}

pub struct DpsRights {
    pub probes: Probes,
    /// The hubs that the first enrollments and groups name. The flag is true if that one is enabled.
    pub named_hubs: Vec<(String, bool)>,
    pub lacks_delete: bool,
}

pub async fn test_dps_rights(
    client: Client,
    host: HostName,
    credential: Arc<Credential>,
) -> Result<DpsRights, id::IdError> {
    let service = dps::Service::new(client, host, credential);
    let id = id::RegistrationId::new(PROBE_ID)?;
    let mut probes = Probes::default();
    let record = probes.run("RegistrationStatusRead", service.registration(&id)).await;
    let named_hubs = sample_hubs(&service, &mut probes).await;
    probes.run("access to enrollment keys", service.attestation(&id)).await;
    let is_absent = record.is_none() && probes.have_passed();
    let lacks_delete = is_absent
        && probes.refuses_deletion(DELETE_RIGHT, service.delete_registration(&id, &IfMatch::Any)).await;
    Ok(DpsRights { probes, named_hubs, lacks_delete })
}

pub struct HubRights {
    pub probes: Probes,
    /// The host that was called.
    pub host: HostName,
    pub lacks_write: bool,
}

pub async fn test_hub_rights(
    client: Client,
    host: HostName,
    credential: Arc<Credential>,
) -> Result<HubRights, id::IdError> {
    let service = hub::Service::new(client, host, credential);
    let id = id::DeviceId::new(PROBE_ID)?;
    let mut probes = Probes::default();
    let identity = probes.run("RegistryRead", service.identity(&id)).await;
    let is_absent = identity.is_none() && probes.have_passed();
    let is_refused =
        is_absent && probes.refuses_deletion(WRITE_RIGHT, service.delete_identity(&id, &IfMatch::Any)).await;
    // This comes last, because its failure at a Basic hub ends the probes.
    probes.run("ServiceConnect", service.twin(&id)).await;
    // The fix for another missing right grants this one too.
    let lacks_write = is_refused && probes.denied.is_empty();
    Ok(HubRights { probes, host: service.host().clone(), lacks_write })
}

/// Returns the hubs that the first enrollments and groups name.
async fn sample_hubs(service: &dps::Service, probes: &mut Probes) -> Vec<(String, bool)> {
    let query = |text| Query::new(text).page_items(SAMPLE_ROWS).pages_max(1);
    let mut enrollments = pin!(service.enrollments(query("SELECT * FROM enrollments")));
    let mut groups = pin!(service.groups(query("SELECT * FROM enrollmentGroups")));
    let mut rows = Vec::new();
    if let Some(page) = probes.run("EnrollmentRead", enrollments.try_next()).await.flatten() {
        rows.extend(
            page.items.into_iter().map(|row| (row.iot_hubs, row.iot_hub_host_name, row.provisioning_status)),
        );
    }
    if let Some(page) = probes.run("EnrollmentRead", groups.try_next()).await.flatten() {
        rows.extend(
            page.items.into_iter().map(|row| (row.iot_hubs, row.iot_hub_host_name, row.provisioning_status)),
        );
    }
    let hosts = rows.into_iter().flat_map(|(hubs, legacy, status)| {
        let is_enabled = status != Some(dps::ProvisioningStatus::Disabled);
        hubs.into_iter().flatten().chain(legacy).map(move |host| (host.to_string(), is_enabled))
    });
    hosts.collect()
}

pub(super) fn is_denial(error: &AzureError) -> bool {
    let is_refused =
        matches!(error, AzureError::Unauthorized { .. }) || hub_refusal(error) == Some(HubRefusal::Denied);
    is_refused && !error.is_hub_away()
}
