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
/// The ID to read. No device is expected to have it, so Azure returns no keys.
const PROBE_ID: &str = "berth-doctor-probe";
/// Number of enrollments, and of groups, to search for hub names.
const SAMPLE_ROWS: u32 = 100;
pub const DELETE_RIGHT: &str = "RegistrationStatusWrite";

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
    let mut lacks_delete = false;
    // Deleting a record that does not exist proves the right, and changes nothing.
    if record.is_none() && probes.have_passed() {
        match service.delete_registration(&id, &IfMatch::Any).await {
            Err(error) if is_denial(&error) => lacks_delete = true,
            // `If-Match: *` fails for a missing record.
            Err(AzureError::PreconditionFailed { .. }) => probes.granted.push(DELETE_RIGHT),
            result => _ = probes.run(DELETE_RIGHT, async { result }).await,
        }
    }
    Ok(DpsRights { probes, named_hubs, lacks_delete })
}

/// Makes one registry read and one twin read. Also returns the host that was called.
pub async fn test_hub_rights(
    client: Client,
    host: HostName,
    credential: Arc<Credential>,
) -> Result<(Probes, HostName), id::IdError> {
    let service = hub::Service::new(client, host, credential);
    let id = id::DeviceId::new(PROBE_ID)?;
    let mut probes = Probes::default();
    probes.run("RegistryRead", service.identity(&id)).await;
    probes.run("ServiceConnect", service.twin(&id)).await;
    Ok((probes, service.host().clone()))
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

fn is_denial(error: &AzureError) -> bool {
    matches!(error, AzureError::Unauthorized { .. }) || hub_refusal(error) == Some(HubRefusal::Denied)
}
