//! The drill's calls to Azure. None names or changes another device or group.

use std::time::Duration;

use berth_amqp::{Address, Message};
use berth_azure::dps::{
    self, AllocationPolicy, Attestation, BulkMode, BulkResult, Capabilities, EnrollmentGroup,
    IndividualEnrollment, InitialProperties, InitialTwin, ProvisioningStatus, RegistrationState,
    RegistrationStatus, ReprovisionPolicy,
};
use berth_azure::hub::{self, DeviceStatus, Identity, MOVE_MARKER, TwinChange};
use berth_azure::id::{DeviceId, EnrollmentGroupId, HostName, IdError, IdScope, RegistrationId};
use berth_azure::{
    AzureError, Client, CredentialError, CredentialLoader, DeviceKey, IfMatch, LoadError, Missing, Query,
    Secret, SharedKey, Unknown,
};
use berth_client::v1;
use berth_core::{HubEndpoint, HubName};
use futures_util::TryStreamExt as _;
use serde_json::json;

use super::DrillArgs;
use crate::azure_args::reference;
use crate::failure::Failure;

/// The twin tag by which the drill recognizes a twin.
const TAG: &str = "berthDrill";
/// Its value in the enrollment's initial twin.
pub(super) const INITIAL_TAG: &str = "initial";
/// IoT Hub's error code for a feature that the basic tiers lack.
const NOT_IN_TIER: u32 = 403_010;
/// A firewall may drop the packets to the AMQP port.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Hub {
    pub name: HubName,
    pub service: hub::Service,
}

impl Hub {
    pub fn is(&self, host: &HostName) -> bool {
        host.same_resource(self.service.host())
    }
}

pub(super) struct Azure {
    pub dps: dps::Service,
    /// The hubs of `--from` and `--to`.
    pub hubs: [Hub; 2],
    pub id: RegistrationId,
    pub device_id: DeviceId,
    device: dps::Device,
    enrollment: IndividualEnrollment,
    group_id: EnrollmentGroupId,
    /// If true, a group with the enrollment's keys and settings takes the enrollment's place.
    uses_group: bool,
    /// The device's primary key.
    key: Secret,
}

impl Azure {
    /// Loads the credentials and generates the device's keys. It sends no request.
    pub async fn new(args: &DrillArgs, scope: &v1::Scope, name: &str) -> Result<Self, Failure> {
        if scope.service_host.is_empty() {
            return Err(Failure::refused(format!(
                "scope `{0}` has no service host; run `berth scope update {0} --service-host HOST`",
                scope.name
            )));
        }
        let (client, loader) = args.azure.client()?;
        let host = HostName::new(&scope.service_host)?;
        let credential = reference("--dps-credential", &args.dps_credential)?;
        let credential = loader.dps(&credential, &host).await.map_err(CredentialError::from)?;
        let hub = |name| hub_client(&client, &loader, name, args);
        let (id, device_id) = (RegistrationId::new(name)?, DeviceId::new(name)?);
        // 64 hexadecimal digits are also a base64 key.
        let new_key = || {
            Secret::new(format!("{:032x}{:032x}", berth_host::random::<u128>(), berth_host::random::<u128>()))
        };
        let key = new_key();
        let mut device_key = SharedKey::decode(&key).map_err(|error| Failure::refused(error.to_string()))?;
        if args.group {
            device_key = device_key.derive(&id);
        }
        let attestation = Attestation::symmetric(key, new_key());
        let key = device_key.encode();
        let held = DeviceKey::Held(device_key);
        // The instance's own host also serves devices, in every cloud and behind a private endpoint.
        let device =
            dps::Device::new(client.clone(), host.clone(), IdScope::new(&scope.name)?, id.clone(), held)?;
        let content = || Some(json!({ TAG: INITIAL_TAG }));
        let enrollment = IndividualEnrollment {
            device_id: Some(device_id.clone()),
            optional_device_information: content(),
            capabilities: Some(Capabilities { iot_edge: false, unknown: Unknown::default() }),
            allocation_policy: Some(AllocationPolicy::Static),
            initial_twin: Some(InitialTwin {
                tags: content(),
                properties: Some(InitialProperties { desired: content(), ..Default::default() }),
                ..Default::default()
            }),
            provisioning_status: Some(ProvisioningStatus::Enabled),
            reprovision_policy: Some(ReprovisionPolicy::migrate()),
            ..IndividualEnrollment::new(id.clone(), attestation)
        };
        let hubs = [hub(&args.from).await?, hub(&args.to).await?];
        Ok(Self {
            dps: dps::Service::new(client, host, credential),
            hubs,
            id,
            device_id,
            device,
            enrollment,
            group_id: EnrollmentGroupId::new(name)?,
            uses_group: args.group,
            key,
        })
    }

    /// Makes the clean-up's calls while the device does not exist, so that the drill creates nothing it cannot remove.
    pub async fn check_access(&self) -> Result<(), Failure> {
        self.delete_enrollment().await?;
        if self.uses_group {
            self.delete_group().await?;
        }
        self.record().await?;
        self.delete_record(&IfMatch::Any).await?;
        for hub in &self.hubs {
            self.delete_identity(hub).await?;
        }
        Ok(())
    }

    /// Writes the enrollment or group with `host` as its only hub. Returns the precondition for the next write.
    pub async fn put_enrollment(&self, host: &HubName, if_match: &IfMatch) -> Result<IfMatch, AzureError> {
        let iot_hubs = Some(Vec::from_iter(HostName::new(host.as_str()).ok()));
        let enrollment = IndividualEnrollment { iot_hubs, ..self.enrollment.clone() };
        let etag = if self.uses_group {
            let group = EnrollmentGroup {
                iot_hubs: enrollment.iot_hubs,
                allocation_policy: enrollment.allocation_policy,
                initial_twin: enrollment.initial_twin,
                provisioning_status: enrollment.provisioning_status,
                reprovision_policy: enrollment.reprovision_policy,
                ..EnrollmentGroup::new(self.group_id.clone(), enrollment.attestation)
            };
            self.dps.put_group(&group, if_match).await?.etag
        } else {
            self.dps.put_enrollment(&enrollment, if_match).await?.etag
        };
        Ok(etag.map_or(IfMatch::Any, IfMatch::Etag))
    }

    /// Points the enrollment at a hub, which DPS may link by its classic name or its device name.
    pub async fn enroll(&self, hub: &Hub, if_match: &IfMatch) -> Result<IfMatch, AzureError> {
        let first = self.put_enrollment(&hub.name.with_endpoint(HubEndpoint::Classic), if_match).await;
        if !matches!(first, Err(AzureError::Refused { .. })) {
            return first;
        }
        match self.put_enrollment(&hub.name.with_endpoint(HubEndpoint::Device), if_match).await {
            Err(AzureError::Refused { .. }) => first,
            second => second,
        }
    }

    /// Writes the enrollment unchanged, with the bulk call that migrations use. Returns `None` for a group.
    pub async fn rewrite_in_bulk(&self, if_match: &IfMatch) -> Result<Option<BulkResult>, AzureError> {
        let (IfMatch::Etag(etag), false) = (if_match, self.uses_group) else { return Ok(None) };
        let iot_hubs = self.dps.enrollment(&self.id).await?.iot_hubs;
        let enrollment =
            IndividualEnrollment { iot_hubs, etag: Some(etag.clone()), ..self.enrollment.clone() };
        self.dps.bulk_enrollments(&BulkMode::UpdateIfMatchEtag, &[enrollment]).await.map(Some)
    }

    pub async fn is_enrolled(&self) -> Result<bool, AzureError> {
        if self.uses_group {
            return Ok(found(self.dps.group(&self.group_id).await)?.is_some());
        }
        Ok(found(self.dps.enrollment(&self.id).await.map(drop))?.is_some())
    }

    /// Reads the enrollment with its keys.
    pub async fn read_enrollment(&self) -> Result<IndividualEnrollment, AzureError> {
        let mut enrollment = self.dps.enrollment(&self.id).await?;
        enrollment.attestation.merge_keys(self.dps.attestation(&self.id).await?);
        Ok(enrollment)
    }

    /// Registers as the device, and returns the hub that DPS assigns.
    pub async fn register(&self) -> Result<HostName, Failure> {
        let operation = self.device.register(None).await?;
        let state = operation.registration_state.map(|result| result.state);
        match state {
            Some(RegistrationState { assigned_hub: Some(hub), .. })
                if operation.status == RegistrationStatus::Assigned =>
            {
                Ok(hub)
            }
            _ => Err(Failure::refused(format!(
                "the device's registration ended as `{}` (code {}); check that the hubs are up, that DPS can \
                 access them, and that no link has applyAllocationPolicy set to false",
                operation.status,
                // DPS's message is omitted, because the client does not redact it.
                state.and_then(|state| state.error_code).unwrap_or_default()
            ))),
        }
    }

    pub async fn record(&self) -> Result<Option<RegistrationState>, AzureError> {
        found(self.dps.registration(&self.id).await)
    }

    /// Describes the device's row in its group's listing, unless that has `hub` and the time of the record.
    pub async fn other_group_row(&self, hub: &Hub) -> Result<Option<String>, AzureError> {
        let updated = self.record().await?.and_then(|record| record.last_updated_date_time_utc);
        let mut pages = std::pin::pin!(self.dps.registrations(&self.group_id, Query::new("SELECT *")));
        let row = pages.try_next().await?.and_then(|page| page.items.into_iter().next());
        let Some(row) = row else { return Ok(Some("the group's page omits the device".to_owned())) };
        if !row.assigned_hub.is_some_and(|named| hub.is(&named)) {
            return Ok(Some(format!("the group's page does not name {}", hub.name)));
        }
        let has_time = updated.is_some() && row.last_updated_date_time_utc == updated;
        Ok((!has_time).then(|| "the group's page lacks the time of the registration".to_owned()))
    }

    pub async fn has_identity(&self, hub: &Hub) -> Result<bool, AzureError> {
        Ok(found(hub.service.identity(&self.device_id).await.map(drop))?.is_some())
    }

    /// Disables the identity as a disconnect does, or enables it. Returns false if that changes its keys.
    pub async fn set_disabled(&self, hub: &Hub, is_disabled: bool) -> Result<bool, AzureError> {
        let mut identity = hub.service.identity(&self.device_id).await?;
        identity.status = Some(if is_disabled { DeviceStatus::Disabled } else { DeviceStatus::Enabled });
        identity.status_reason = is_disabled.then(|| MOVE_MARKER.to_owned());
        hub.service
            .put_identity(&identity, &identity.etag.clone().map_or(IfMatch::Any, IfMatch::Etag))
            .await?;
        Ok(primary_key(&hub.service.identity(&self.device_id).await?) == primary_key(&identity))
    }

    /// Describes the twin of a disconnected device, unless it shows the status and the marker.
    pub async fn other_twin_status(&self, hub: &Hub) -> Result<Option<String>, AzureError> {
        let twin = found(hub.service.twin(&self.device_id).await)?;
        let differs =
            twin.is_some_and(|twin| twin.is_enabled() || twin.status_reason.as_deref() != Some(MOVE_MARKER));
        Ok(differs.then(|| format!("the twin at {} lacks the status or its reason", hub.name)))
    }

    /// Sends the device one cloud-to-device message. Only AMQP can do that.
    pub async fn queue_message(&self, hub: &Hub) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let send = async {
            let token = hub.service.amqp_token().await?;
            let stream = hub.service.amqp_stream().await?;
            let client =
                berth_amqp::Client::connect(stream, hub.service.host().name(), token.expose()).await?;
            let message = Message::new(TAG).with_to(&Address::device(self.device_id.as_str()));
            let sent = client.send(message, MESSAGE_TIMEOUT).await;
            client.close();
            Ok(sent?)
        };
        tokio::time::timeout(MESSAGE_TIMEOUT, send).await?
    }

    /// Returns true if a query finds the device by `condition`.
    pub async fn finds_device(&self, hub: &Hub, condition: &str) -> Result<bool, AzureError> {
        let text = format!("SELECT deviceId FROM devices WHERE {condition}");
        let rows = hub.service.rows(Query::new(&text));
        rows.try_any(|page| {
            std::future::ready(page.items.iter().any(|row| row["deviceId"] == self.device_id.as_str()))
        })
        .await
    }

    /// Returns a condition that names the device among 99 others, as a move's query does.
    pub fn id_condition(&self) -> String {
        let others = Vec::from_iter((1..100).map(|number| format!("\"{}-{number}\"", self.device_id)));
        format!("deviceId IN [{}, \"{}\"]", others.join(", "), self.device_id)
    }

    pub async fn has_enrollment_key(&self, hub: &Hub) -> Result<bool, AzureError> {
        Ok(primary_key(&hub.service.identity(&self.device_id).await?) == Some(&self.key))
    }

    /// Sets the twin's tag. Returns false if the hub's tier has no twins.
    pub async fn set_tag(&self, hub: &Hub, value: &str) -> Result<bool, AzureError> {
        let change = TwinChange { tags: Some(json!({ TAG: value })), desired: None };
        match hub.service.patch_twin(&self.device_id, &change, &IfMatch::Absent).await {
            Err(error) if lacks_twins(&error) => Ok(false),
            result => result.map(|_| true),
        }
    }

    /// Describes the twin, unless its tag is `expected`.
    pub async fn other_tag(&self, hub: &Hub, expected: &str) -> Result<Option<String>, AzureError> {
        let Some(twin) = found(hub.service.twin(&self.device_id).await)? else {
            return Ok(Some(format!("{} has no twin", hub.name)));
        };
        let tag = &twin.tags.unwrap_or_default()[TAG];
        Ok((tag != expected)
            .then(|| format!("the twin at {} has the tag {tag}, not \"{expected}\"", hub.name)))
    }

    pub async fn delete_enrollment(&self) -> Result<(), AzureError> {
        deleted(self.dps.delete_enrollment(&self.id, &IfMatch::Any).await)
    }

    pub async fn delete_group(&self) -> Result<(), AzureError> {
        deleted(self.dps.delete_group(&self.group_id, &IfMatch::Any).await)
    }

    pub async fn delete_record(&self, if_match: &IfMatch) -> Result<(), AzureError> {
        match self.dps.delete_registration(&self.id, if_match).await {
            Err(error @ AzureError::PreconditionFailed { .. }) if *if_match != IfMatch::Any => Err(error),
            result => deleted(result),
        }
    }

    pub async fn delete_identity(&self, hub: &Hub) -> Result<(), AzureError> {
        deleted(hub.service.delete_identity(&self.device_id, &IfMatch::Any).await)
    }
}

fn primary_key(identity: &Identity) -> Option<&Secret> {
    identity.authentication.as_ref()?.symmetric_key.as_ref()?.primary_key.as_ref()
}

pub(super) fn lacks_twins(error: &AzureError) -> bool {
    error.code() == Some(NOT_IN_TIER)
}

/// Uses the connection string that names the hub, or else a token.
async fn hub_client(
    client: &Client,
    loader: &CredentialLoader,
    name: &HubName,
    args: &DrillArgs,
) -> Result<Hub, Failure> {
    let host = HostName::new(name.as_str())?;
    let mut chosen = None;
    for text in &args.hub_credential {
        match loader.hub(&reference("--hub-credential", text)?, &host).await {
            Ok(credential) if chosen.is_none() || credential.host().is_some() => chosen = Some(credential),
            Err(LoadError::Unusable(error)) => return Err(error.into()),
            _ => {}
        }
    }
    let credential = chosen.ok_or_else(|| {
        Failure::usage(format!("no connection string is for hub `{name}`; add a --hub-credential for it"))
    })?;
    // Unlike a connection string, a token is not bound to a host.
    let suffix = args.azure.cloud.hub_suffix();
    if credential.host().is_none() && !host.as_str().ends_with(suffix) {
        return Err(Failure::usage(format!(
            "a token is sent only to *{suffix}, not to `{name}`; correct the name, set --cloud, or use a connection string"
        )));
    }
    Ok(Hub { name: name.clone(), service: hub::Service::new(client.clone(), host, credential) })
}

fn found<T>(result: Result<T, AzureError>) -> Result<Option<T>, AzureError> {
    match result {
        Err(AzureError::NotFound { missing, .. }) if missing != Missing::Hub => Ok(None),
        result => result.map(Some),
    }
}

/// `If-Match: *` fails only if the resource does not exist.
fn deleted(result: Result<(), AzureError>) -> Result<(), AzureError> {
    match result {
        Err(AzureError::PreconditionFailed { .. }) => Ok(()),
        result => found(result).map(drop),
    }
}

impl From<IdError> for Failure {
    fn from(error: IdError) -> Self {
        Self::refused(error.to_string())
    }
}

impl From<AzureError> for Failure {
    fn from(error: AzureError) -> Self {
        let (AzureError::Unauthorized { told } | AzureError::Forbidden { told }) = &error else {
            return Self::refused(error.to_string());
        };
        let (flag, right) = match told.place.operation {
            "get enrollment" | "get group" => ("dps", "EnrollmentRead"),
            "put enrollment" | "delete enrollment" | "get attestation" => ("dps", "EnrollmentWrite"),
            "put group" | "delete group" => ("dps", "EnrollmentWrite"),
            "get registration" | "query registrations" => ("dps", "RegistrationStatusRead"),
            "delete registration" => ("dps", "RegistrationStatusWrite"),
            "get identity" => ("hub", "RegistryRead"),
            "put identity" | "delete identity" => ("hub", "RegistryWrite"),
            "get twin" | "patch twin" | "query devices" => ("hub", "ServiceConnect"),
            _ => return Self::refused(error.to_string()),
        };
        Self::refused(format!("{error}; --{flag}-credential needs the right {right}"))
    }
}
