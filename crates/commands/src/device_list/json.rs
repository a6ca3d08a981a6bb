//! Parses one JSON record: a Berth export line, a hub identity or twin, or a DPS enrollment or registration.
//!
//! The parser skips `authentication` and `attestation`, so keys never become values. Errors name fields and
//! positions. They never include the type errors of `serde_json`, which quote the input.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use berth_ops::hub_name::is_short;
use serde::de::{Error as _, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;

use super::document::LIST_KEYS;
use super::header::{HUB_NAMES, marks_event, normalize};
use super::limits::{FIELDS_MAX, LINE_BYTES_MAX, check_depth};
use super::suspects::names_devices;
use super::{Device, Entry, Options, Origin, Skip, Warnings, redact, row_numbers};

pub(super) const TRUNCATED: &str = "the JSON ends too early, so it is probably truncated";
const NO_ID_ADVICE: &str = "name the right field with --id-column, or extract the list if this is a page";

/// A field whose value is used.
#[derive(Clone, Copy, PartialEq)]
enum Field {
    Id,
    DeviceId,
    RegistrationId,
    /// The field that `--id-column` names, unless it is one of the three above.
    CustomId,
    Content,
    ModuleId,
    GroupId,
    ImportMode,
    Hub,
    AssignedHub,
    Status,
    Enabled,
    Scope,
    Labels,
    Stamp,
    Revision,
    Epoch,
    Origin,
    Evidence,
    Tags,
    Twin,
    Identity,
    RegistrationState,
    Capabilities,
    IotEdge,
    DeviceScope,
    ParentScopes,
    ErrorCode,
    ErrorStatus,
    Error,
    ErrorMessage,
    Parent,
}

const FIELDS: usize = Field::Parent as usize + 1;

/// The meaning of a key. A marker identifies the kind of record, and its value is skipped.
enum Key {
    Field(Field),
    /// Another name that a table accepts for the hub. See [`Object::hub`].
    HubAlias,
    HubMarker,
    /// A field that only an export job spells this way.
    ExportMarker,
    /// Cosmos DB adds `_etag` to every document, whether or not it is a copy of a hub's record.
    CosmosMarker,
    DpsMarker,
    ConfigurationMarker,
    Unused,
}

impl Key {
    fn from_name(name: &str) -> Option<Self> {
        Self::exact(name).or_else(|| Self::exact(&normalize(name)))
    }

    /// Matches normalized names. The spellings in bulk exports are listed too, which avoids an allocation.
    fn exact(name: &str) -> Option<Self> {
        Some(Self::Field(match name {
            "id" => Field::Id,
            "status" => Field::Status,
            "enabled" => Field::Enabled,
            "eTag" | "twinETag" => return Some(Self::ExportMarker),
            "_etag" => return Some(Self::CosmosMarker),
            "authentication" | "properties" => return Some(Self::HubMarker),
            "tags" => Field::Tags,
            "capabilities" => Field::Capabilities,
            "iotEdge" | "iotedge" | "edgeenabled" => Field::IotEdge,
            "device_id" | "deviceid" => Field::DeviceId,
            "hub" | "hubname" | "iothub" => Field::Hub,
            "origin" => Field::Origin,
            "evidence" => Field::Evidence,
            "stamp" => Field::Stamp,
            "revision" => Field::Revision,
            "epoch" => Field::Epoch,
            "move" => return Some(Self::Unused),
            "labels" => Field::Labels,
            "scope" | "idscope" => Field::Scope,
            "registration_id" | "registrationid" => Field::RegistrationId,
            "deviceScope" | "devicescope" => Field::DeviceScope,
            "parentScopes" | "parentscopes" => Field::ParentScopes,
            "moduleId" | "moduleid" => Field::ModuleId,
            "importMode" | "importmode" => Field::ImportMode,
            "enrollmentgroupid" => Field::GroupId,
            "assignedhub" => Field::AssignedHub,
            "twin" | "initialtwin" => Field::Twin,
            "identity" => Field::Identity,
            "registrationstate" => Field::RegistrationState,
            "parent" => Field::Parent,
            "errorcode" => Field::ErrorCode,
            "errorstatus" => Field::ErrorStatus,
            "error" => Field::Error,
            "errormessage" => Field::ErrorMessage,
            "statusReason" | "etag" | "authenticationtype" | "connectionstate" => {
                return Some(Self::HubMarker);
            }
            "attestation" | "provisioningstatus" | "substatus" | "createddatetimeutc" => {
                return Some(Self::DpsMarker);
            }
            "content" => Field::Content,
            "targetcondition" | "systemmetrics" => return Some(Self::ConfigurationMarker),
            _ if HUB_NAMES.contains(&name) => return Some(Self::HubAlias),
            _ => return None,
        }))
    }
}

/// Returns the field that holds the ID if `--id-column` has this name.
fn id_field(name: &str) -> Field {
    match Key::from_name(name) {
        Some(Key::Field(field @ (Field::Id | Field::DeviceId | Field::RegistrationId))) => field,
        _ => Field::CustomId,
    }
}

pub(super) fn is_id_field(name: &str, options: &Options) -> bool {
    let is_named = options.args.id_column.as_ref().is_some_and(|column| normalize(column) == normalize(name));
    is_named || id_field(name) != Field::CustomId
}

/// Returns true if a list starts with a string, or with a record that has the field `name`, which is normalized.
fn lists_ids(list: &RawValue, name: &str) -> bool {
    let Some(items) = list.get().strip_prefix('[') else { return false };
    match serde_json::Deserializer::from_str(items).into_iter().next() {
        Some(Ok(serde_json::Value::String(_))) => true,
        Some(Ok(serde_json::Value::Object(record))) => record.keys().any(|key| normalize(key) == name),
        _ => false,
    }
}

/// A string that borrows from the input unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// The `evidence` field of an export.
#[derive(Deserialize)]
struct Evidence<'a> {
    #[serde(borrow)]
    source: Cow<'a, str>,
    #[serde(borrow)]
    time: Cow<'a, str>,
}

/// The known fields of a JSON object, not yet parsed.
#[derive(Default)]
struct Object<'a> {
    fields: [Option<&'a RawValue>; FIELDS],
    /// The normalized name of [`Field::CustomId`].
    custom_id: Option<String>,
    /// The values of the fields in which a page holds its list.
    lists: Vec<&'a RawValue>,
    hub_aliases: Vec<(Cow<'a, str>, &'a RawValue)>,
    unknown: Vec<Cow<'a, str>>,
    duplicate: Option<Cow<'a, str>>,
    /// The limit that the object exceeds.
    excess: Option<String>,
    is_hub: bool,
    is_export: bool,
    is_cosmos: bool,
    is_dps: bool,
    is_configuration: bool,
}

impl<'de> Visitor<'de> for &mut Object<'de> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let mut refuse = |problem| {
            self.excess = Some(problem);
            Err(A::Error::custom("limit"))
        };
        let too_long = |name: &str| format!("the field `{name:.40}` is longer than {LINE_BYTES_MAX} bytes");
        let mut count = 0;
        while let Some(Text(name)) = map.next_key()? {
            count += 1;
            if count > FIELDS_MAX {
                return refuse(format!("the record has more than {FIELDS_MAX} fields"));
            }
            if name.len() > LINE_BYTES_MAX {
                return refuse(too_long(&name));
            }
            let is_custom_id = self.custom_id.as_ref().is_some_and(|id| *id == normalize(&name));
            let key = if is_custom_id { Some(Key::Field(Field::CustomId)) } else { Key::from_name(&name) };
            match key {
                Some(Key::Field(field)) => {
                    let value: &RawValue = map.next_value()?;
                    if value.get().len() > LINE_BYTES_MAX {
                        return refuse(too_long(&name));
                    }
                    if self.fields[field as usize].replace(value).is_some() {
                        self.duplicate = Some(name);
                    }
                    continue;
                }
                Some(Key::HubAlias) => {
                    self.hub_aliases.push((name, map.next_value()?));
                    continue;
                }
                Some(Key::HubMarker) => self.is_hub = true,
                Some(Key::ExportMarker) => (self.is_hub, self.is_export) = (true, true),
                Some(Key::CosmosMarker) => (self.is_hub, self.is_cosmos) = (true, true),
                Some(Key::DpsMarker) => self.is_dps = true,
                Some(Key::ConfigurationMarker) => self.is_configuration = true,
                Some(Key::Unused) => {}
                None if self.custom_id.is_some() && LIST_KEYS.contains(&normalize(&name).as_str()) => {
                    self.lists.push(map.next_value()?);
                    self.unknown.push(name);
                    continue;
                }
                None => self.unknown.push(name),
            }
            map.next_value::<IgnoredAny>()?;
        }
        Ok(())
    }
}

impl<'a> Object<'a> {
    /// Adds the fields of the object in `text`.
    fn read(&mut self, text: &'a str) -> Result<(), String> {
        let mut parser = serde_json::Deserializer::from_str(text);
        let parsed = parser.deserialize_map(&mut *self).and_then(|()| parser.end());
        parsed.map_err(|error| match self.excess.take() {
            Some(problem) => format!("{problem}; remove unused data"),
            None => describe(&error, text.as_bytes()),
        })?;
        match &self.duplicate {
            Some(name) => Err(format!("the record has the field `{name:.40}` twice; remove one")),
            None => Ok(()),
        }
    }

    /// Returns true if the key is present, even with the value `null`.
    fn has(&self, field: Field) -> bool {
        self.fields[field as usize].is_some()
    }

    fn get(&self, field: Field) -> Option<&'a RawValue> {
        self.fields[field as usize].filter(|value| value.get() != "null")
    }

    /// Returns a trimmed string field, or an empty string if it is absent.
    fn text(&self, field: Field, name: &str) -> Result<Cow<'a, str>, String> {
        let Some(value) = self.get(field) else { return Ok(Cow::Borrowed("")) };
        string(value.get()).ok_or_else(|| format!("the {name} must be a JSON string"))
    }

    fn child(&self, field: Field, name: &str) -> Result<Self, String> {
        let mut child = Self::default();
        if let Some(value) = self.get(field) {
            child.read(value.get()).map_err(|problem| format!("in `{name}`: {problem}"))?;
        }
        Ok(child)
    }

    /// Returns the ID in the field that `--id-column` names.
    fn named_id(&self, column: &str) -> Result<Cow<'a, str>, String> {
        let id = self.text(id_field(column), "ID")?;
        if id.is_empty() {
            return Err(format!("the record has no ID in a top-level field `{column:.40}`; {NO_ID_ADVICE}"));
        }
        // The field may name a page or a batch, and not a device.
        let mut lists = self.lists.iter().copied().chain(self.get(Field::Content));
        if self.custom_id.as_ref().is_some_and(|name| lists.any(|list| lists_ids(list, name))) {
            return Err(format!(
                "the record has both a field `{column:.40}` and a list that may hold the IDs; extract the right one, as with `jq`"
            ));
        }
        Ok(id)
    }

    /// Returns the device ID, or an empty string. Refuses an `id` that names something else.
    fn usual_id(&self) -> Result<Cow<'a, str>, String> {
        if self.has(Field::DeviceId) {
            return self.text(Field::DeviceId, "device ID");
        }
        if self.has(Field::Id) && self.unknown.iter().any(|name| marks_event(name)) {
            return Err("`id` names an event, not a device; extract the device IDs, such as `data.deviceId`"
                .to_owned());
        }
        let holds_records = self.content().starts_with('[') && self.content().contains(['{', '"']);
        if holds_records && !self.has(Field::Status) {
            return Err("the record is a page; extract its list, as with `jq .content`".to_owned());
        }
        self.text(Field::Id, "device ID")
    }

    /// Returns the JSON of `content`: an object in a hub's configuration, and an array in a page of a list.
    fn content(&self) -> &'a str {
        self.get(Field::Content).map_or("", RawValue::get)
    }

    /// Returns the hub, or an empty string. An alias that does not count becomes an unknown field.
    fn hub(&mut self, warnings: &Warnings) -> Result<Cow<'a, str>, String> {
        let field = if self.has(Field::Hub) { Field::Hub } else { Field::AssignedHub };
        let is_empty = self.get(field).is_none_or(|value| matches!(value.get(), "null" | r#""""#));
        let lacks_hub = is_empty && self.origin() != Origin::Dps;
        // The `iotHubHostName` of a DPS enrollment is no assignment, and `az --query` can drop its other fields.
        let may_be_enrollment = self.has(Field::RegistrationId) && !self.is_cosmos;
        let mut hubs = Vec::new();
        for (name, value) in std::mem::take(&mut self.hub_aliases) {
            if !lacks_hub || (may_be_enrollment && normalize(&name) == "iothubhostname") {
                self.unknown.push(name);
                continue;
            }
            match string(value.get()) {
                Some(hub) if hub.is_empty() => {}
                Some(hub) => hubs.push(hub),
                None if value.get() == "null" => {}
                None => self.unknown.push(name),
            }
        }
        let Some(hub) = hubs.iter().min_by_key(|hub| is_short(hub)) else { return self.text(field, "hub") };
        let short = hub.split('.').next().unwrap_or_default();
        let agrees = |other: &str| other.eq_ignore_ascii_case(hub) || other.eq_ignore_ascii_case(short);
        if let Some(other) = hubs.iter().find(|other| !agrees(other)) {
            warnings.add("two hubs", || {
                redact(&format!(
                    "a record names two hubs; read `{hub:.128}` and ignored `{other:.128}`; remove one field"
                ))
            });
        }
        Ok(hub.clone())
    }

    /// Returns true if the field is a non-empty string, or an array with one.
    fn is_filled(&self, field: Field) -> bool {
        self.get(field).is_some_and(|value| value.get().contains(|c| !"[]\", \t\n".contains(c)))
    }

    fn is_edge(&self) -> Result<bool, String> {
        let flag = match self.get(Field::Capabilities).map(RawValue::get) {
            // Nearly every line of a hub export has this value.
            Some(r#"{"iotEdge":false}"#) => None,
            Some(text) if text.starts_with('{') => {
                self.child(Field::Capabilities, "capabilities")?.get(Field::IotEdge)
            }
            _ => self.get(Field::IotEdge),
        };
        Ok(flag.is_some_and(|flag| flag.get().trim_matches('"').eq_ignore_ascii_case("true")))
    }

    /// Records the error fields. An identity or a DPS record with such a field still describes a device.
    fn note_errors(&self, device: &mut Device<'_>) {
        let has_state = device.is_from_azure || !device.status.is_empty();
        let fields = [Field::ErrorCode, Field::ErrorStatus, Field::Error, Field::ErrorMessage];
        let [has_code, has_status, ..] = fields.map(|field| {
            self.get(field).is_some_and(|value| device.note_error(value.get().trim_matches('"')))
        });
        let has_both = self.has(Field::ErrorCode) && self.has(Field::ErrorStatus);
        device.is_job_error = has_both && (has_code || has_status) && !has_state;
    }

    /// Warns about fields that may be typos, or may hold the real ID.
    fn report_unknown(&self, device: &Device<'_>, options: &Options, warnings: &Warnings) {
        let names: Vec<_> = self.unknown.iter().map(|name| &name[..name.floor_char_boundary(40)]).collect();
        warnings.once(&redact(&format!("ignored unknown fields: `{:.1000}`", names.join("`, `"))));
        let is_guess = options.args.id_column.is_none() && !self.has(Field::DeviceId);
        let is_number = is_guess && row_numbers::parse(&device.id).is_some();
        if let Some(name) = self.unknown.iter().find(|name| is_number && names_devices(name)) {
            warnings.add("row number", || {
                redact(&format!(
                    "read the ID `{}`, which looks like a row number; if `{name:.40}` holds the device ID, name \
                     it with --id-column",
                    device.id
                ))
            });
        }
    }

    fn skip(&self) -> Result<Option<Skip>, String> {
        let is_device = self.has(Field::DeviceId) || self.custom_id.is_some();
        let is_configuration =
            self.is_configuration || (self.has(Field::Id) && self.content().starts_with('{'));
        if is_configuration && !is_device && !self.has(Field::Status) {
            return Ok(Some(Skip::Configuration));
        }
        if self.has(Field::GroupId) && !self.has(Field::RegistrationId) && !is_device {
            return Ok(Some(Skip::EnrollmentGroup));
        }
        Skip::classify(
            &self.text(Field::ModuleId, "module ID")?,
            &self.text(Field::ImportMode, "importMode")?,
        )
    }

    fn origin(&self) -> Origin {
        let is_dps = self.is_dps || self.has(Field::RegistrationState) || self.has(Field::AssignedHub);
        if is_dps && self.has(Field::RegistrationId) {
            Origin::Dps
        } else if self.is_hub || !self.has(Field::DeviceId) {
            Origin::Hub
        } else {
            Origin::Json
        }
    }
}

/// Parses a record. `key` is its device ID in a hub state export.
pub(super) fn parse<'a>(
    text: &'a str,
    key: Option<&'a str>,
    options: &Options,
    warnings: &Warnings,
) -> Result<Entry<'a>, String> {
    if key.is_none()
        && text.starts_with('"')
        && let Ok(Text(id)) = serde_json::from_str(text)
    {
        return Ok(Entry::from_id(id));
    }
    check_depth(text)?;
    let column = options.args.id_column.as_deref();
    let custom_id = column.filter(|name| id_field(name) == Field::CustomId).map(normalize);
    let mut object = Object { custom_id, ..Object::default() };
    object.read(text)?;
    if key.is_some()
        && let Some(identity) = object.get(Field::Identity)
    {
        object.is_hub = true;
        object.read(identity.get())?;
    }
    if let Some(skip) = object.skip()? {
        return Ok(Entry::Skipped(skip));
    }
    let has_bare_id = object.has(Field::Id) && !object.has(Field::DeviceId);
    let mut device = Device {
        origin: object.origin(),
        id: column.map_or_else(|| object.usual_id(), |column| object.named_id(column))?,
        hub: object.hub(warnings)?,
        status: object.text(Field::Status, "status")?,
        scope: object.text(Field::Scope, "scope")?,
        registration_id: object.text(Field::RegistrationId, "registration ID")?,
        labels: object.get(Field::Labels).map(labels).transpose()?,
        stamp: object.text(Field::Stamp, "stamp").unwrap_or_default(),
        revision: object.get(Field::Revision).map_or("", |value| value.get().trim_matches('"')).into(),
        is_exported: object.has(Field::Epoch) || object.has(Field::Origin),
        lists_labels: object.has(Field::Labels),
        tags: object.get(Field::Tags),
        is_edge: object.is_edge()?,
        has_parent: object.is_filled(Field::ParentScopes) || object.is_filled(Field::Parent),
        ..Device::default()
    };
    if let Some(Ok(Evidence { source, time })) =
        object.get(Field::Evidence).map(|json| serde_json::from_str(json.get()))
    {
        device.mapping_origin = object.text(Field::Origin, "origin")?;
        (device.evidence_source, device.evidence_time) = (source, time);
    }
    device.is_from_azure = object.is_hub || device.origin == Origin::Dps;
    device.has_azure_state =
        !object.is_cosmos && (device.origin == Origin::Dps || (object.is_hub && device.hub.is_empty()));
    object.note_errors(&mut device);
    if object.has(Field::Twin) {
        device.tags = object.child(Field::Twin, "twin")?.get(Field::Tags).or(device.tags);
    }
    if device.origin == Origin::Dps {
        apply_registration(&object, &mut device, options)?;
    } else if object.is_export && !object.has(Field::Status) && has_bare_id {
        // In the format of export jobs, an identity without a status is enabled.
        device.status = Cow::Borrowed("enabled");
        warnings.add("no status", || {
            redact(&format!("a record of an export job without `status` means enabled: `{:.128}`", device.id))
        });
    }
    device.apply_enabled(object.get(Field::Enabled).map_or("", |value| value.get().trim_matches('"')));
    if device.id.is_empty() {
        device.id = match key {
            Some(key) => key.into(),
            // DPS uses the registration ID unless the enrollment sets a device ID.
            None if !device.registration_id.is_empty() && device.origin == Origin::Dps => {
                device.registration_id.clone()
            }
            None => return Err(format!("the record has no `device_id`, `deviceId` or `id`; {NO_ID_ADVICE}")),
        };
    }
    let device_scope = object.get(Field::DeviceScope).and_then(|scope| string(scope.get()));
    device.apply_edge_scope(&device_scope.unwrap_or_default());
    // Azure records have many fields that Berth does not need. In a user's document, one of them may be the hub.
    if device.is_from_azure {
        let lacks_hub = object.is_cosmos && device.hub.is_empty();
        object.unknown.retain(|name| lacks_hub && suggests_hub(name));
    }
    if !object.unknown.is_empty() {
        object.report_unknown(&device, options, warnings);
    }
    Ok(Entry::Device(device))
}

fn suggests_hub(name: &str) -> bool {
    let name = normalize(name);
    name.contains("hub") || name.contains("host")
}

/// Takes the device ID, hub and status from a DPS registration, which may be nested in an enrollment.
fn apply_registration<'a>(
    object: &Object<'a>,
    device: &mut Device<'a>,
    options: &Options,
) -> Result<(), String> {
    if object.get(Field::RegistrationState).is_some() {
        let state = object.child(Field::RegistrationState, "registrationState")?;
        device.hub = state.text(Field::AssignedHub, "assigned hub")?;
        device.status = state.text(Field::Status, "status")?;
        if state.is_filled(Field::DeviceId) && options.args.id_column.is_none() {
            device.id = state.text(Field::DeviceId, "device ID")?;
        }
    }
    match device.status.to_ascii_lowercase().as_str() {
        // DPS does not know whether the hub has disabled the device, so the record must not enable it.
        "assigned" => device.status = Cow::Borrowed(""),
        // An incomplete registration does not move a device off its hub.
        "unassigned" | "assigning" | "failed" => (device.hub, device.status) = Default::default(),
        _ => {}
    }
    Ok(())
}

/// Returns the trimmed content of a valid JSON value if it is a string.
fn string(json: &str) -> Option<Cow<'_, str>> {
    let [b'"', .., b'"'] = json.as_bytes() else { return None };
    if json.contains('\\') {
        return serde_json::from_str::<String>(json).ok().map(|text| text.trim().to_owned().into());
    }
    Some(json[1..json.len() - 1].trim_ascii().into())
}

/// Parses labels. Numbers and booleans keep their spelling.
fn labels(json: &RawValue) -> Result<Vec<(String, String)>, String> {
    let labels: BTreeMap<String, &RawValue> =
        serde_json::from_str(json.get()).map_err(|_| "`labels` must be a JSON object")?;
    let label = |(key, value): (String, &RawValue)| match serde_json::from_str(value.get()) {
        Ok(text) => Ok((key, text)),
        Err(_) if !value.get().starts_with(['{', '[', 'n', '"']) => Ok((key, value.get().to_owned())),
        Err(_) => Err(format!("label `{key:.63}` must be a string, number or boolean")),
    };
    labels.into_iter().map(label).collect()
}

/// Describes a parse error in `json` without quoting the input.
pub(crate) fn describe(error: &serde_json::Error, json: &[u8]) -> String {
    if error.is_eof() {
        return TRUNCATED.to_owned();
    }
    if error.is_data() {
        return "expected a JSON object".to_owned();
    }
    let line = json.split(|byte| *byte == b'\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
    let message = error.to_string();
    let message = message.split(" at line ").next().unwrap_or_default();
    let cause = match line.get(error.column().saturating_sub(1)..).unwrap_or_default() {
        [b'N', b'a', b'N', ..] | [b'I', b'n', b'f', ..] => "NaN and Infinity are not allowed",
        [b'/', b'/' | b'*', ..] => "comments are not allowed",
        [b'\'', ..] | [0xe2, 0x80, 0x9c, ..] => "strings need straight double quotes",
        [b'}', ..] if message.starts_with("key") => "trailing comma",
        _ => message,
    };
    format!("invalid JSON at column {}: {cause}", error.column())
}
