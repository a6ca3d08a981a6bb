//! Parsing and JSON output of enrollments (DPS REST API, IndividualEnrollment and EnrollmentGroup).

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::DpsApiError;
use super::etag::Etag;
use super::fields::{FieldReader, Object, merge_unknown};
use super::id::is_device_id;
use super::twin::Twin;
use crate::auth::{DeviceKey, decode_key, generate_key};
use crate::clock::{Randomness, Time};
use crate::config::{InvalidReprovisionPolicy, Switches, WriteWithoutKeys};
use crate::version::is_version_since;

/// The oldest API version for webhooks (DPS, custom allocation policies).
const WEBHOOK_VERSION_FIRST: &str = "2018-09-01";

/// The first device API version that reprovisions by default.
const REPROVISION_VERSION_FIRST: &str = "2018-09-01";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnrollmentKind {
    Individual,
    Group,
}

impl EnrollmentKind {
    /// The field that holds the ID.
    pub(crate) fn id_field(self) -> &'static str {
        match self {
            EnrollmentKind::Individual => "registrationId",
            EnrollmentKind::Group => "enrollmentGroupId",
        }
    }

    /// The field that holds the items of a bulk request.
    pub(crate) fn bulk_field(self) -> &'static str {
        match self {
            EnrollmentKind::Individual => "enrollments",
            EnrollmentKind::Group => "enrollmentGroups",
        }
    }

    /// The `x-ms-item-type` header of a query response.
    pub(crate) fn item_type(self) -> &'static str {
        match self {
            EnrollmentKind::Individual => "Enrollment",
            EnrollmentKind::Group => "EnrollmentGroup",
        }
    }

    pub(crate) fn not_found(self) -> DpsApiError {
        match self {
            EnrollmentKind::Individual => DpsApiError::enrollment_not_found(),
            EnrollmentKind::Group => DpsApiError::group_not_found(),
        }
    }

    pub(crate) fn conflict(self) -> DpsApiError {
        match self {
            EnrollmentKind::Individual => DpsApiError::new(409, 409_201, "Enrollment already exists."),
            EnrollmentKind::Group => DpsApiError::new(409, 409_202, "EnrollmentGroup already exists."),
        }
    }
}

/// A device's authentication mechanism.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Attestation {
    None,
    SymmetricKey {
        primary: DeviceKey,
        secondary: DeviceKey,
    },
    /// Stored and returned, but devices cannot register with it.
    Tpm(Box<Object>),
    /// Stored and returned, but devices cannot register with it.
    X509(Box<Object>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AllocationPolicy {
    Hashed,
    GeoLatency,
    Static,
    Custom,
}

impl AllocationPolicy {
    fn parse(text: &str) -> Result<Self, DpsApiError> {
        match text.to_ascii_lowercase().as_str() {
            "hashed" => Ok(AllocationPolicy::Hashed),
            "geolatency" => Ok(AllocationPolicy::GeoLatency),
            "static" => Ok(AllocationPolicy::Static),
            "custom" => Ok(AllocationPolicy::Custom),
            _ => Err(DpsApiError::argument(format!(
                "`allocationPolicy` is `{text}`: write hashed, geoLatency, static or custom"
            ))),
        }
    }

    fn name(self) -> &'static str {
        match self {
            AllocationPolicy::Hashed => "hashed",
            AllocationPolicy::GeoLatency => "geoLatency",
            AllocationPolicy::Static => "static",
            AllocationPolicy::Custom => "custom",
        }
    }
}

/// Determines whether a device can change hubs when it registers again, and whether it keeps its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ReprovisionPolicy {
    Migrate,
    Reset,
    Never,
}

/// The custom allocation webhook.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Webhook {
    pub(crate) url: String,
    pub(crate) api_version: String,
}

/// An individual enrollment or an enrollment group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Enrollment {
    pub(crate) id: Box<str>,
    pub(crate) device_id: Option<Box<str>>,
    pub(crate) attestation: Attestation,
    pub(crate) iot_edge: Option<bool>,
    pub(crate) hub: Option<Arc<str>>,
    pub(crate) hubs: Option<Arc<[Arc<str>]>>,
    pub(crate) policy: Option<AllocationPolicy>,
    pub(crate) webhook: Option<Box<Webhook>>,
    pub(crate) initial_twin: Option<Box<Object>>,
    pub(crate) enabled: bool,
    pub(crate) reprovision: Option<ReprovisionPolicy>,
    pub(crate) etag: Etag,
    pub(crate) created: Time,
    pub(crate) updated: Time,
    /// Number of times the enrollment was replaced.
    #[serde(default)]
    pub(crate) rewrites: u32,
    /// Returned unchanged in responses.
    #[serde(rename = "kept")]
    pub(crate) unknown_fields: Option<Box<Object>>,
}

/// Selects the details in an enrollment's JSON.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EnrollmentView {
    /// Omits keys. Used for reads and queries.
    Read,
    /// Includes keys. Used for responses to writes.
    Written,
    /// Omits keys, masks the webhook's query string and uses the quoted etag. Used for webhook requests.
    Webhook,
}

pub(crate) struct ParseContext<'a> {
    pub(crate) now: Time,
    pub(crate) random: &'a dyn Randomness,
    pub(crate) switches: &'a Switches,
    /// The hubs that enrollments may name.
    pub(crate) linked: &'a [Arc<str>],
}

impl ParseContext<'_> {
    fn linked(&self, host: &str) -> Result<Arc<str>, DpsApiError> {
        let link = self.linked.iter().find(|hub| hub.eq_ignore_ascii_case(host)).cloned();
        link.ok_or_else(|| {
            let status = self.switches.unlinked_hub_status;
            let message = format!("IoT hub `{host}` is not linked to this service.");
            DpsApiError::new(status, u32::from(status) * 1_000 + 4, message)
        })
    }
}

impl Enrollment {
    /// Parses a request body. `previous` is the enrollment that it replaces.
    pub(crate) fn parse(
        kind: EnrollmentKind,
        id: &str,
        body: Object,
        previous: Option<&Enrollment>,
        context: &ParseContext<'_>,
    ) -> Result<Self, DpsApiError> {
        let mut fields = FieldReader::new(body);
        for server_set in
            [kind.id_field(), "registrationState", "etag", "createdDateTimeUtc", "lastUpdatedDateTimeUtc"]
        {
            fields.take(server_set);
        }
        for dropped in context.switches.update_drops_fields.iter().filter(|_| previous.is_some()) {
            fields.take(dropped);
        }
        let invalid = DpsApiError::argument;
        let device_id = match kind {
            EnrollmentKind::Individual => fields.text("deviceId").map_err(invalid)?,
            EnrollmentKind::Group => None,
        };
        if let Some(id) = device_id.as_deref().filter(|id| !is_device_id(id)) {
            return Err(DpsApiError::argument(format!("Invalid deviceId `{id}`")));
        }
        let attestation = parse_attestation(&mut fields, previous, context)?;
        let iot_edge = match fields.object("capabilities").map_err(invalid)? {
            None => None,
            Some(object) => {
                let mut capabilities = FieldReader::new(object);
                let edge = capabilities.flag("iotEdge").map_err(invalid)?;
                fields.put_back("capabilities", capabilities);
                Some(edge.unwrap_or(false))
            }
        };
        let hub = fields.text("iotHubHostName").map_err(invalid)?;
        let hub = hub.filter(|host| !host.is_empty()).map(|host| context.linked(&host)).transpose()?;
        let hubs = match fields.array("iotHubs").map_err(invalid)? {
            None => None,
            Some(hubs) => Some(
                hubs.iter()
                    .map(|hub| match hub.as_str() {
                        Some(host) => context.linked(host),
                        None => Err(invalid("`iotHubs` must be an array of strings".to_owned())),
                    })
                    .collect::<Result<Arc<[_]>, _>>()?,
            ),
        };
        let policy = fields.text("allocationPolicy").map_err(invalid)?;
        let policy = policy.map(|text| AllocationPolicy::parse(&text)).transpose()?;
        if kind == EnrollmentKind::Group
            && policy.is_none()
            && hubs.as_ref().is_some_and(|hubs| !hubs.is_empty())
        {
            return Err(invalid("`iotHubs` needs `allocationPolicy`".to_owned()));
        }
        let webhook = parse_webhook(&mut fields)?;
        if policy == Some(AllocationPolicy::Custom) && webhook.is_none() {
            return Err(invalid("`allocationPolicy` custom needs `customAllocationDefinition`".to_owned()));
        }
        let initial_twin = fields.object("initialTwin").map_err(invalid)?.map(Box::new);
        initial_twin.as_deref().map_or(Ok(()), Twin::check_initial).map_err(invalid)?;
        let enabled = match fields.text("provisioningStatus").map_err(invalid)?.as_deref() {
            None => true,
            Some(text) if text.eq_ignore_ascii_case("enabled") => true,
            Some(text) if text.eq_ignore_ascii_case("disabled") => false,
            Some(text) => {
                return Err(invalid(format!("`provisioningStatus` is `{text}`: write enabled or disabled")));
            }
        };
        let reprovision = parse_reprovision(&mut fields, context.switches)?;
        Ok(Self {
            id: previous.map_or_else(|| id.into(), |previous| previous.id.clone()),
            device_id: device_id.map(Into::into),
            attestation,
            iot_edge,
            hub,
            hubs,
            policy,
            webhook,
            initial_twin,
            enabled,
            reprovision,
            etag: Etag::generate(context.random),
            created: previous.map_or(context.now, |previous| previous.created),
            updated: context.now,
            rewrites: previous.map_or(0, |previous| previous.rewrites.saturating_add(1)),
            unknown_fields: fields.rest(),
        })
    }

    pub(crate) fn to_json(&self, kind: EnrollmentKind, view: EnrollmentView) -> Object {
        let mut output = Object::new();
        let mut put = |name: &str, value: Value| output.insert(name.to_owned(), value);
        put(kind.id_field(), json!(self.id));
        if let Some(id) = &self.device_id {
            put("deviceId", json!(id));
        }
        put("attestation", self.attestation.to_json(view == EnrollmentView::Written));
        if let Some(edge) = self.iot_edge {
            put("capabilities", json!({ "iotEdge": edge }));
        }
        if let Some(hub) = &self.hub {
            put("iotHubHostName", json!(hub));
        }
        if let Some(hubs) = &self.hubs {
            put("iotHubs", json!(hubs));
        }
        if let Some(policy) = self.policy {
            put("allocationPolicy", json!(policy.name()));
        }
        if let Some(webhook) = &self.webhook {
            let url = match (view, webhook.url.split_once('?')) {
                (EnrollmentView::Webhook, Some((path, _))) => format!("{path}?****"),
                _ => webhook.url.clone(),
            };
            let definition = json!({ "webhookUrl": url, "apiVersion": webhook.api_version });
            put("customAllocationDefinition", definition);
        }
        if let Some(twin) = &self.initial_twin {
            put("initialTwin", Value::Object((**twin).clone()));
        }
        put("provisioningStatus", json!(if self.enabled { "enabled" } else { "disabled" }));
        if let Some(reprovision) = self.reprovision {
            let (update, migrate) = match reprovision {
                ReprovisionPolicy::Migrate => (true, true),
                ReprovisionPolicy::Reset => (true, false),
                ReprovisionPolicy::Never => (false, false),
            };
            put("reprovisionPolicy", json!({ "updateHubAssignment": update, "migrateDeviceData": migrate }));
        }
        put(
            "etag",
            json!(if view == EnrollmentView::Webhook { self.etag.quoted() } else { self.etag.dps() }),
        );
        put("createdDateTimeUtc", json!(self.created.to_string()));
        put("lastUpdatedDateTimeUtc", json!(self.updated.to_string()));
        merge_unknown(&mut output, self.unknown_fields.as_deref());
        output
    }

    /// Returns the policy for a device that registers with `api_version`. Without an explicit policy, devices on older
    /// versions stay on their hub (DPS, reprovisioning concepts, backwards compatibility).
    pub(crate) fn reprovision(&self, api_version: &str) -> ReprovisionPolicy {
        let moves = is_version_since(api_version, REPROVISION_VERSION_FIRST);
        self.reprovision.unwrap_or(if moves { ReprovisionPolicy::Migrate } else { ReprovisionPolicy::Never })
    }
}

impl Attestation {
    pub(crate) fn primary_key(&self) -> Option<&str> {
        match self {
            Attestation::SymmetricKey { primary, .. } => Some(primary),
            _ => None,
        }
    }

    pub(crate) fn to_json(&self, with_keys: bool) -> Value {
        match self {
            Attestation::None => json!({ "type": "none" }),
            Attestation::SymmetricKey { primary, secondary } if with_keys => json!({
                "type": "symmetricKey",
                "symmetricKey": { "primaryKey": primary, "secondaryKey": secondary },
            }),
            Attestation::SymmetricKey { .. } => json!({ "type": "symmetricKey" }),
            Attestation::Tpm(tpm) => json!({ "type": "tpm", "tpm": tpm }),
            Attestation::X509(x509) => json!({ "type": "x509", "x509": x509 }),
        }
    }
}

fn parse_attestation(
    fields: &mut FieldReader,
    previous: Option<&Enrollment>,
    context: &ParseContext<'_>,
) -> Result<Attestation, DpsApiError> {
    let invalid = DpsApiError::argument;
    let object = fields.object("attestation").map_err(invalid)?;
    let mut attestation =
        FieldReader::new(object.ok_or_else(|| invalid("`attestation` is missing".to_owned()))?);
    let type_name = attestation.text("type").map_err(invalid)?.unwrap_or_default();
    let parsed = match type_name.to_ascii_lowercase().as_str() {
        "none" => Attestation::None,
        "symmetrickey" => {
            let keys = attestation.object("symmetricKey").map_err(invalid)?.unwrap_or_default();
            parse_keys(FieldReader::new(keys), previous, context)?
        }
        "tpm" => {
            let tpm = attestation.object("tpm").map_err(invalid)?.unwrap_or_default();
            if tpm.get("endorsementKey").and_then(Value::as_str).is_none_or(str::is_empty) {
                return Err(DpsApiError::new(400, 400_201, "Invalid endorsement key."));
            }
            Attestation::Tpm(Box::new(tpm))
        }
        "x509" => match attestation.object("x509").map_err(invalid)? {
            Some(x509) if !x509.is_empty() => Attestation::X509(Box::new(x509)),
            _ => return Err(invalid("`attestation.x509` is missing".to_owned())),
        },
        _ => {
            return Err(invalid(format!(
                "`attestation.type` is `{type_name}`: write none, tpm, x509 or symmetricKey"
            )));
        }
    };
    // As unknown fields, these would expose their keys to readers and webhooks.
    if let Some(other) = ["symmetricKey", "tpm", "x509"].into_iter().find(|other| attestation.contains(other))
    {
        return Err(invalid(format!(
            "`attestation.{other}` does not belong to `attestation.type` {type_name}"
        )));
    }
    fields.put_back("attestation", attestation);
    Ok(parsed)
}

fn parse_keys(
    mut keys: FieldReader,
    previous: Option<&Enrollment>,
    context: &ParseContext<'_>,
) -> Result<Attestation, DpsApiError> {
    let mut key = |name: &str| match keys.text(name).map_err(DpsApiError::argument)? {
        Some(text) if text.is_empty() => Ok(None),
        // Do not quote the value: even an invalid key is a secret.
        Some(text) if decode_key(&text).is_none() => {
            Err(DpsApiError::argument(format!("`{name}` is not base64 of 16 to 64 bytes")))
        }
        other => Ok(other.map(DeviceKey::from)),
    };
    let (primary, secondary) = (key("primaryKey")?, key("secondaryKey")?);
    let stored = match previous.map(|previous| &previous.attestation) {
        Some(Attestation::SymmetricKey { primary, secondary }) => Some((primary, secondary)),
        _ => None,
    };
    let keys_missing = primary.is_none() || secondary.is_none();
    let generate = || generate_key(context.random);
    Ok(match (stored, context.switches.write_without_keys) {
        (Some(_), WriteWithoutKeys::Refuse) if keys_missing => {
            return Err(DpsApiError::argument("`attestation.symmetricKey` must hold both keys on update"));
        }
        (Some((first, second)), WriteWithoutKeys::Keep) => Attestation::SymmetricKey {
            primary: primary.unwrap_or_else(|| first.clone()),
            secondary: secondary.unwrap_or_else(|| second.clone()),
        },
        _ => Attestation::SymmetricKey {
            primary: primary.unwrap_or_else(generate),
            secondary: secondary.unwrap_or_else(generate),
        },
    })
}

fn parse_webhook(fields: &mut FieldReader) -> Result<Option<Box<Webhook>>, DpsApiError> {
    let invalid = DpsApiError::argument;
    let Some(object) = fields.object("customAllocationDefinition").map_err(invalid)? else { return Ok(None) };
    let mut definition = FieldReader::new(object);
    let url = definition.text("webhookUrl").map_err(invalid)?.unwrap_or_default();
    if !(url.starts_with("https://") || url.starts_with("http://")) {
        return Err(invalid("`customAllocationDefinition.webhookUrl` must be a URL".to_owned()));
    }
    let api_version = definition.text("apiVersion").map_err(invalid)?.unwrap_or_default();
    if !is_version_since(&api_version, WEBHOOK_VERSION_FIRST) {
        return Err(invalid(format!(
            "`customAllocationDefinition.apiVersion` must be {WEBHOOK_VERSION_FIRST}-preview or later"
        )));
    }
    fields.put_back("customAllocationDefinition", definition);
    Ok(Some(Box::new(Webhook { url, api_version })))
}

fn parse_reprovision(
    fields: &mut FieldReader,
    switches: &Switches,
) -> Result<Option<ReprovisionPolicy>, DpsApiError> {
    let invalid = DpsApiError::argument;
    let Some(object) = fields.object("reprovisionPolicy").map_err(invalid)? else { return Ok(None) };
    let mut policy = FieldReader::new(object);
    let update = policy.flag("updateHubAssignment").map_err(invalid)?.unwrap_or(true);
    let migrate = policy.flag("migrateDeviceData").map_err(invalid)?.unwrap_or(true);
    fields.put_back("reprovisionPolicy", policy);
    Ok(Some(match (update, migrate) {
        (true, true) => ReprovisionPolicy::Migrate,
        (true, false) => ReprovisionPolicy::Reset,
        (false, false) => ReprovisionPolicy::Never,
        (false, true) => match switches.invalid_reprovision_policy {
            InvalidReprovisionPolicy::Never => ReprovisionPolicy::Never,
            InvalidReprovisionPolicy::BadRequest => {
                return Err(invalid(
                    "`reprovisionPolicy` cannot migrate device data without updating the hub assignment"
                        .to_owned(),
                ));
            }
        },
    }))
}
