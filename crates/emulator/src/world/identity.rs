//! Identities of devices and of modules (IoT Hub, identity registry).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::error::HubApiError;
use super::etag::Etag;
use super::fields::{FieldReader, Object, merge_unknown};
use super::twin::Twin;
use crate::auth::{DeviceKey, decode_key, generate_key};
use crate::clock::{Randomness, Time};

/// The module whose twin holds an IoT Edge device's deployment.
pub(crate) const EDGE_AGENT: &str = "$edgeAgent";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Authentication {
    Sas { primary: DeviceKey, secondary: DeviceKey },
    SelfSigned { primary: Option<Box<str>>, secondary: Option<Box<str>> },
    CertificateAuthority,
    None,
}

/// A device or module identity with its twin.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Identity {
    pub(crate) generation: u64,
    pub(crate) etag: Etag,
    pub(crate) enabled: bool,
    pub(crate) status_reason: Option<Box<str>>,
    pub(crate) status_updated: Time,
    #[serde(skip)]
    pub(crate) connected: bool,
    /// This and the next two fields are what the hub shows, which can be late.
    #[serde(skip)]
    pub(crate) shows_connected: bool,
    pub(crate) connection_updated: Time,
    pub(crate) last_activity: Time,
    pub(crate) authentication: Authentication,
    pub(crate) iot_edge: bool,
    /// The `deviceScope` of the IoT Edge device that is this device's parent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) parent_scope: Option<Box<str>>,
    /// True for a child that a bulk call has created with only `deviceScope`. Its `parentScopes` is empty.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_unlisted_child: bool,
    pub(crate) twin: Twin,
    pub(crate) modules: Option<BTreeMap<Box<str>, Identity>>,
    /// Length of the device's message queue, which the hub holds.
    #[serde(skip)]
    pub(crate) queued: u8,
    /// Count of placeholder messages from `Command::Queue`. They are never delivered.
    #[serde(default)]
    pub(crate) messages: u8,
    /// Returned unchanged in responses.
    #[serde(rename = "kept")]
    pub(crate) unknown_fields: Option<Box<Object>>,
}

/// Identifies a device or one of its modules.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdentityRef<'a> {
    pub(crate) device: &'a str,
    pub(crate) module: Option<&'a str>,
}

impl Identity {
    fn new(authentication: Authentication, twin: Twin, random: &dyn Randomness) -> Self {
        let mut generation = [0; 8];
        random.fill(&mut generation);
        Self {
            generation: u64::from_le_bytes(generation) >> 4,
            etag: Etag::generate(random),
            enabled: true,
            status_reason: None,
            status_updated: Time::NEVER,
            connected: false,
            shows_connected: false,
            connection_updated: Time::NEVER,
            last_activity: Time::NEVER,
            authentication,
            iot_edge: false,
            parent_scope: None,
            is_unlisted_child: false,
            twin,
            modules: None,
            queued: 0,
            messages: 0,
            unknown_fields: None,
        }
    }

    /// The identity that DPS creates.
    pub(crate) fn provisioned(
        keys: (DeviceKey, DeviceKey),
        iot_edge: Option<bool>,
        initial_twin: Option<&Object>,
        random: &dyn Randomness,
        now: Time,
    ) -> Self {
        let authentication = Authentication::Sas { primary: keys.0, secondary: keys.1 };
        let iot_edge = iot_edge.unwrap_or(false);
        Self { iot_edge, ..Self::new(authentication, Twin::new(initial_twin, now), random) }
            .with_system_modules(random, now)
    }

    /// Adds the modules that a hub creates for each IoT Edge device.
    fn with_system_modules(mut self, random: &dyn Randomness, now: Time) -> Self {
        for name in [EDGE_AGENT, "$edgeHub"].into_iter().filter(|_| self.iot_edge) {
            let new = || Self::new(Authentication::None, Twin::new(None, now), random);
            self.modules.get_or_insert_default().entry(name.into()).or_insert_with(new);
        }
        self
    }

    /// Returns the `deviceScope` that a hub generates for an IoT Edge device.
    pub(crate) fn edge_scope(&self, id: &str) -> Option<String> {
        self.iot_edge.then(|| format!("ms-azure-iot-edge://{id}-{}", self.generation))
    }

    /// Returns `deviceScope` and `parentScopes`. A child that is no IoT Edge device has its parent's scope in both.
    fn scopes(&self, id: &str) -> Object {
        let Some(scope) = self.edge_scope(id).or(self.parent_scope.as_deref().map(str::to_owned)) else {
            return Object::new();
        };
        let parents = if self.is_unlisted_child { json!([]) } else { json!(self.parent_scope.as_slice()) };
        Object::from_iter([("deviceScope".to_owned(), json!(scope)), ("parentScopes".to_owned(), parents)])
    }

    /// Prepares the identity for another hub. Keeps the twin, capabilities, status and keys. DPS moves
    /// neither modules nor the parent.
    pub(crate) fn into_moved(self, random: &dyn Randomness, now: Time) -> Self {
        let Self { enabled, status_reason, status_updated, iot_edge, unknown_fields, .. } = self;
        let fresh = Self::new(self.authentication, self.twin, random);
        Self { enabled, status_reason, status_updated, iot_edge, unknown_fields, ..fresh }
            .with_system_modules(random, now)
    }

    /// Parses the body of a write, which replaces `previous`. Omitted fields are cleared, and omitted keys
    /// are generated.
    pub(crate) fn parse(
        body: Object,
        previous: Option<&Identity>,
        random: &dyn Randomness,
        now: Time,
    ) -> Result<Self, HubApiError> {
        let invalid = HubApiError::argument;
        let mut fields = FieldReader::new(body);
        for server_set in [
            "deviceId",
            "moduleId",
            "id",
            "importMode",
            "generationId",
            "etag",
            "eTag",
            "connectionState",
            "connectionStateUpdatedTime",
            "statusUpdatedTime",
            "lastActivityTime",
            "cloudToDeviceMessageCount",
            "twinETag",
            "tags",
            "properties",
        ] {
            fields.take(server_set);
        }
        let enabled = match fields.text("status").map_err(invalid)?.as_deref() {
            None => true,
            Some(text) if text.eq_ignore_ascii_case("enabled") => true,
            Some(text) if text.eq_ignore_ascii_case("disabled") => false,
            Some(text) => return Err(invalid(format!("`status` is `{text}`: write enabled or disabled"))),
        };
        let status_reason = fields.text("statusReason").map_err(invalid)?.map(Into::into);
        let authentication = fields.object("authentication").map_err(invalid)?.unwrap_or_default();
        let authentication = parse_authentication(FieldReader::new(authentication), random)?;
        let iot_edge = match fields.object("capabilities").map_err(invalid)? {
            None => false,
            Some(capabilities) => {
                FieldReader::new(capabilities).flag("iotEdge").map_err(invalid)?.unwrap_or(false)
            }
        };
        let scope = fields.text("deviceScope").map_err(invalid)?;
        let parents = fields.array("parentScopes").map_err(invalid)?.unwrap_or_default();
        // In an IoT Edge device, `deviceScope` names the device itself. Other devices ignore `parentScopes`.
        let parent = match iot_edge {
            true => parents.first().and_then(Value::as_str),
            false => scope.as_deref().filter(|_| !previous.is_some_and(|previous| previous.iot_edge)),
        };
        let mut identity = match previous {
            Some(previous) => previous.clone(),
            None => Self::new(Authentication::None, Twin::new(None, now), random),
        };
        if previous.is_some() && identity.enabled != enabled {
            identity.status_updated = now;
        }
        identity.etag = Etag::generate(random);
        identity.enabled = enabled;
        identity.status_reason = status_reason;
        identity.authentication = authentication;
        identity.iot_edge = iot_edge;
        identity.parent_scope = parent.filter(|scope| !scope.is_empty()).map(Into::into);
        identity.is_unlisted_child = false;
        identity.unknown_fields = fields.rest();
        Ok(identity.with_system_modules(random, now))
    }

    pub(crate) fn message_count(&self) -> u8 {
        self.queued.saturating_add(self.messages)
    }

    fn connection(&self) -> &'static str {
        if self.shows_connected { "Connected" } else { "Disconnected" }
    }

    fn status(&self) -> &'static str {
        if self.enabled { "enabled" } else { "disabled" }
    }

    /// Returns the registry's JSON for the device or module.
    pub(crate) fn to_json(&self, target: IdentityRef<'_>) -> Object {
        let mut output = self.scopes(target.device);
        let mut put = |name: &str, value: Value| output.insert(name.to_owned(), value);
        put("deviceId", json!(target.device));
        put("generationId", json!(self.generation.to_string()));
        put("etag", json!(self.etag.hub()));
        put("connectionState", json!(self.connection()));
        put("connectionStateUpdatedTime", json!(self.connection_updated.to_string()));
        put("lastActivityTime", json!(self.last_activity.to_string()));
        put("cloudToDeviceMessageCount", json!(self.message_count()));
        put("authentication", self.authentication.to_json());
        match target.module {
            Some(module) => {
                put("moduleId", json!(module));
                put(
                    "managedBy",
                    json!(self.unknown_fields.as_ref().and_then(|fields| fields.get("managedBy"))),
                );
            }
            None => {
                put("status", json!(self.status()));
                put("statusReason", json!(self.status_reason));
                put("statusUpdatedTime", json!(self.status_updated.to_string()));
                put("capabilities", json!({ "iotEdge": self.iot_edge }));
            }
        }
        merge_unknown(&mut output, self.unknown_fields.as_deref());
        output
    }

    /// Returns the twin's JSON, which includes some identity fields.
    pub(crate) fn twin_json(&self, target: IdentityRef<'_>) -> Object {
        let mut output = self.scopes(target.device);
        let mut put = |name: &str, value: Value| output.insert(name.to_owned(), value);
        put("deviceId", json!(target.device));
        if let Some(module) = target.module {
            put("moduleId", json!(module));
        }
        put("etag", json!(self.twin.etag()));
        put("deviceEtag", json!(self.etag.hub()));
        put("status", json!(self.status()));
        if let Some(reason) = &self.status_reason {
            put("statusReason", json!(reason));
        }
        put("statusUpdateTime", json!(self.status_updated.to_string()));
        put("connectionState", json!(self.connection()));
        put("lastActivityTime", json!(self.last_activity.to_string()));
        put("cloudToDeviceMessageCount", json!(self.message_count()));
        put("authenticationType", json!(self.authentication.name()));
        let (primary, secondary) = match &self.authentication {
            Authentication::SelfSigned { primary, secondary } => (primary.as_deref(), secondary.as_deref()),
            _ => (None, None),
        };
        // A real hub capitalizes these names, unlike its documentation.
        put("x509Thumbprint", json!({ "PrimaryThumbprint": primary, "SecondaryThumbprint": secondary }));
        put("modelId", json!(""));
        put("version", json!(self.twin.version + 1));
        if target.module.is_none() {
            put("capabilities", json!({ "iotEdge": self.iot_edge }));
        }
        put("tags", self.twin.tags());
        put("properties", self.twin.properties());
        output
    }

    /// Resolves a query path.
    pub(crate) fn find(&self, device: &str, path: &[&str]) -> Option<Value> {
        Some(match path {
            ["deviceId"] => json!(device),
            ["etag"] => json!(self.twin.etag()),
            ["deviceEtag"] => json!(self.etag.hub()),
            ["status"] => json!(self.status()),
            ["statusReason"] => json!(self.status_reason.as_deref()?),
            ["connectionState"] => json!(self.connection()),
            ["cloudToDeviceMessageCount"] => json!(self.message_count()),
            ["lastActivityTime"] => json!(self.last_activity.to_string()),
            ["authenticationType"] => json!(self.authentication.name()),
            ["version"] => json!(self.twin.version + 1),
            ["capabilities"] => json!({ "iotEdge": self.iot_edge }),
            ["capabilities", "iotEdge"] => json!(self.iot_edge),
            [name @ ("deviceScope" | "parentScopes")] => self.scopes(device).remove(*name)?,
            _ => return self.twin.find(path),
        })
    }
}

impl Authentication {
    fn name(&self) -> &'static str {
        match self {
            Authentication::Sas { .. } => "sas",
            Authentication::SelfSigned { .. } => "selfSigned",
            Authentication::CertificateAuthority => "certificateAuthority",
            Authentication::None => "none",
        }
    }

    fn to_json(&self) -> Value {
        let (mut keys, mut thumbprints) = ((None, None), (None, None));
        match self {
            Authentication::Sas { primary, secondary } => keys = (Some(primary), Some(secondary)),
            Authentication::SelfSigned { primary, secondary } => {
                thumbprints = (primary.as_ref(), secondary.as_ref());
            }
            _ => {}
        }
        json!({
            "symmetricKey": { "primaryKey": keys.0, "secondaryKey": keys.1 },
            "x509Thumbprint": { "primaryThumbprint": thumbprints.0, "secondaryThumbprint": thumbprints.1 },
            "type": self.name(),
        })
    }
}

fn parse_authentication(
    mut fields: FieldReader,
    random: &dyn Randomness,
) -> Result<Authentication, HubApiError> {
    let invalid = HubApiError::argument;
    let mut keys = FieldReader::new(fields.object("symmetricKey").map_err(invalid)?.unwrap_or_default());
    let mut key = |name: &str| match keys.text(name).map_err(invalid)? {
        // An empty key requests a generated one. The Node SDK creates all devices this way.
        Some(text) if text.is_empty() => Ok(None),
        Some(text) if decode_key(&text).is_none() => {
            Err(invalid(format!("`{name}` is not base64 of 16 to 64 bytes")))
        }
        other => Ok(other.map(DeviceKey::from)),
    };
    let keys = (key("primaryKey")?, key("secondaryKey")?);
    let mut thumbprints =
        FieldReader::new(fields.object("x509Thumbprint").map_err(invalid)?.unwrap_or_default());
    let mut thumbprint = |name: &str| {
        let text = thumbprints.text(name).map_err(invalid)?;
        Ok::<_, HubApiError>(text.filter(|text| !text.is_empty()).map(Box::<str>::from))
    };
    let thumbprints = (thumbprint("primaryThumbprint")?, thumbprint("secondaryThumbprint")?);
    let type_name = fields.text("type").map_err(invalid)?.unwrap_or_default().to_ascii_lowercase();
    let type_name = match type_name.as_str() {
        "" if thumbprints.0.is_some() || thumbprints.1.is_some() => "selfsigned",
        "" => "sas",
        type_name => type_name,
    };
    Ok(match type_name {
        "sas" => match keys {
            (Some(primary), Some(secondary)) => Authentication::Sas { primary, secondary },
            (None, None) => {
                Authentication::Sas { primary: generate_key(random), secondary: generate_key(random) }
            }
            _ => return Err(invalid("`symmetricKey` must hold both keys, or neither".to_owned())),
        },
        "selfsigned" => Authentication::SelfSigned { primary: thumbprints.0, secondary: thumbprints.1 },
        "certificateauthority" => Authentication::CertificateAuthority,
        "none" => Authentication::None,
        other => return Err(invalid(format!("Unknown `authentication.type` `{other}`"))),
    })
}
