//! The entries of a device list, and the value rules that all layouts share.

use std::borrow::Cow;
use std::fmt::Display;

use encoding_rs::Encoding;
use serde_json::value::RawValue;

use super::{Options, Purpose, redact};

pub(super) const ENCODING_ADVICE: &str = "name the file's encoding with --encoding, such as windows-1252, or save \
    the file as UTF-8 (\"CSV UTF-8\" in Excel)";
const EDGE_SCOPE: &str = "ms-azure-iot-edge:";

/// One row, line or JSON record.
#[allow(clippy::large_enum_variant, reason = "nearly every entry is a device")]
pub(crate) enum Entry<'a> {
    Device(Device<'a>),
    Skipped(Skip),
}

impl<'a> Entry<'a> {
    pub(super) fn from_id(id: Cow<'a, str>) -> Self {
        Self::Device(Device { id, origin: Origin::IdList, ..Device::default() })
    }
}

/// The unvalidated fields of a device. Absent fields are empty.
#[derive(Default)]
pub(crate) struct Device<'a> {
    pub(crate) origin: Origin,
    pub(crate) id: Cow<'a, str>,
    pub(crate) hub: Cow<'a, str>,
    pub(crate) status: Cow<'a, str>,
    pub(crate) scope: Cow<'a, str>,
    pub(crate) registration_id: Cow<'a, str>,
    pub(crate) labels: Option<Vec<(String, String)>>,
    /// The mapping's origin and evidence, as `berth export` writes them.
    pub(crate) mapping_origin: Cow<'a, str>,
    pub(crate) evidence_source: Cow<'a, str>,
    pub(crate) evidence_time: Cow<'a, str>,
    pub(crate) stamp: Cow<'a, str>,
    pub(crate) revision: Cow<'a, str>,
    /// The record has `epoch` or `origin`, as Berth's exports do.
    pub(crate) is_exported: bool,
    /// The record has `labels`, and not only single labels or tags.
    pub(crate) lists_labels: bool,
    /// Twin tags, not yet parsed.
    pub(crate) tags: Option<&'a RawValue>,
    pub(crate) is_edge: bool,
    pub(crate) has_parent: bool,
    /// The record has fields that only Azure writes, so the device exists under this ID.
    pub(crate) is_from_azure: bool,
    /// Its hub and status are Azure's too. A hub's own record names no hub, and Cosmos DB has a user's documents.
    pub(crate) has_azure_state: bool,
    /// The record has an error code or message.
    pub(crate) has_error: bool,
    /// The record is from the error log of an import job.
    pub(crate) is_job_error: bool,
    /// One bit for each of the first 64 cells of a table row that is empty.
    pub(crate) blank_cells: u64,
    /// The file's encoding, if U+FFFD in this record can stand for bytes that are invalid in it.
    pub(crate) lossy_encoding: Option<&'static Encoding>,
}

impl Device<'_> {
    /// Refuses a value of this record that could not be decoded. `name` describes the value.
    pub(crate) fn check_decoded(&self, name: impl Display, value: &str) -> Result<(), String> {
        match self.lossy_encoding {
            Some(encoding) if value.contains(char::REPLACEMENT_CHARACTER) => {
                Err(redact(&format!("{name} `{value:.40}` is not {}; {ENCODING_ADVICE}", encoding.name())))
            }
            _ => Ok(()),
        }
    }

    /// Applies [`Self::check_decoded`] to the fields that the command uses.
    pub(super) fn check_used_fields(&self, purpose: Purpose) -> Result<(), String> {
        self.check_decoded("the ID", &self.id)?;
        if purpose != Purpose::DeviceIds {
            self.check_decoded("the registration ID", &self.registration_id)?;
        }
        if purpose != Purpose::Import {
            return Ok(());
        }
        for (name, value) in [
            ("the hub", &self.hub),
            ("the status", &self.status),
            ("the scope", &self.scope),
            ("the stamp", &self.stamp),
            ("the revision", &self.revision),
            ("the origin", &self.mapping_origin),
            ("the evidence source", &self.evidence_source),
            ("the evidence time", &self.evidence_time),
        ] {
            self.check_decoded(name, value)?;
        }
        for (key, value) in self.labels.iter().flatten() {
            self.check_decoded("the label key", key)?;
            self.check_decoded(format_args!("label `{key:.63}`: the value"), value)?;
        }
        Ok(())
    }

    /// Derives the IoT Edge role from a device scope, which Azure PowerShell prints as `Scope`.
    pub(super) fn apply_edge_scope(&mut self, device_scope: &str) {
        let is_misplaced = self.scope.starts_with(EDGE_SCOPE);
        let scope = if is_misplaced { &self.scope } else { device_scope };
        // An Edge device has a scope of its own: its ID and a number. A leaf device has the scope of its parent.
        let owner = scope.strip_prefix(EDGE_SCOPE).and_then(|rest| rest.strip_prefix("//")?.rsplit_once('-'));
        self.is_edge |= owner.is_some_and(|(owner, _)| owner == self.id);
        self.has_parent |= !self.is_edge && !scope.is_empty();
        if is_misplaced {
            self.scope = Cow::Borrowed("");
        }
    }

    /// Applies IoT Central's `enabled`. The import refuses an unknown value as a status.
    pub(super) fn apply_enabled(&mut self, value: &str) {
        match value.to_ascii_lowercase().as_str() {
            "false" | "no" | "0" => self.status = "disabled".into(),
            _ if !self.status.is_empty() => {}
            "true" | "yes" | "1" => self.status = "enabled".into(),
            _ => self.status = value.to_owned().into(),
        }
    }

    /// Records the value of an error field. Returns true if it reports an error.
    pub(super) fn note_error(&mut self, value: &str) -> bool {
        let is_error =
            !["", "0", "false", "null", "none", "ok"].iter().any(|ok| value.eq_ignore_ascii_case(ok));
        self.has_error |= is_error;
        is_error
    }
}

/// The kind of record that describes a device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Origin {
    #[default]
    Table,
    IdList,
    /// A JSON object with no Azure-specific field, such as a line of `berth export`.
    Json,
    /// An IoT Hub identity or twin.
    Hub,
    /// A DPS enrollment or registration.
    Dps,
}

/// A valid record that does not describe a device on a hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Skip {
    Module,
    Deletion,
    Configuration,
    EnrollmentGroup,
    ErrorRecord,
}

impl serde::Serialize for Skip {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.key())
    }
}

impl Skip {
    pub(crate) const ALL: [Self; 5] =
        [Self::Module, Self::Deletion, Self::Configuration, Self::EnrollmentGroup, Self::ErrorRecord];

    /// The name of the counter in JSON output.
    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Module => "modules",
            Self::Deletion => "deletions",
            Self::Configuration => "configurations",
            Self::EnrollmentGroup => "enrollment_groups",
            Self::ErrorRecord => "error_records",
        }
    }

    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Module => "modules, which are not devices",
            Self::Deletion => {
                "deletions (importMode `delete`); to remove those devices from the directory, pass their IDs to \
                 `berth device remove`"
            }
            Self::Configuration => {
                "hub configurations, which are not devices; an export job writes the devices to devices.txt"
            }
            Self::EnrollmentGroup => {
                "enrollment groups, which are not devices; list their devices with \
                 `az iot dps enrollment-group registration list`"
            }
            Self::ErrorRecord => "errors of an import job; the hub rejected those devices",
        }
    }

    /// Classifies a record by its `moduleId` and `importMode` fields.
    pub(super) fn classify(module_id: &str, import_mode: &str) -> Result<Option<Self>, String> {
        if !module_id.is_empty() {
            return Ok(Some(Self::Module));
        }
        if import_mode.is_empty() {
            return Ok(None);
        }
        match import_mode.to_ascii_lowercase().trim_end_matches("ifmatchetag") {
            "create" | "update" | "createorupdate" | "updatetwin" => Ok(None),
            "delete" => Ok(Some(Self::Deletion)),
            _ => Err(format!(
                "unknown importMode `{import_mode:.32}`; use create, update, createOrUpdate, updateTwin or delete"
            )),
        }
    }
}

/// Returns true for a spreadsheet's scientific notation, such as `3.52099E+14` or `3,52099E+14`.
pub(super) fn is_rounded(id: &str) -> bool {
    let [b'1'..=b'9', fraction @ .., b'E' | b'e', b'+', b'0'..=b'9', b'0'..=b'9'] = id.as_bytes() else {
        return false;
    };
    match fraction {
        [b'.' | b',', digits @ ..] => digits.iter().all(u8::is_ascii_digit),
        other => other.is_empty(),
    }
}

pub(super) fn check_not_rounded(id: &str, options: &Options) -> Result<(), String> {
    if !is_rounded(id) || options.args.allow_scientific_ids {
        return Ok(());
    }
    Err(format!(
        "ID `{id:.32}` looks like a number that a spreadsheet has shortened; load the original data with the \
         column formatted as Text and save it again, or pass --allow-scientific-ids if this is the real ID"
    ))
}

/// Returns true if `text` holds a hub's host name or a key.
pub(super) fn has_hub_or_key(text: &str) -> bool {
    text.contains(".azure-devices.")
        || text.contains("SharedAccessKey=")
        || (text.ends_with('=') && redact(text) != text)
}

/// Refuses to import a connection string as an ID. Every reader and every backup would get its key.
pub(super) fn check_no_key(id: &str, options: &Options) -> Result<(), String> {
    let has_key = || {
        let id = id.to_ascii_lowercase();
        id.contains("sharedaccesskey=") || id.contains("sharedaccesssignature")
    };
    if options.purpose == Purpose::Import && id.contains('=') && has_key() {
        return Err("the device ID is a connection string with a key; list only its DeviceId".to_owned());
    }
    Ok(())
}

/// Refuses a table row in a one-column list. It could pass as an ID, since IDs may contain `,` and `;`.
pub(super) fn check_single_value(id: &str, options: &Options) -> Result<(), String> {
    let is_padded = options.purpose == Purpose::Import && id.ends_with([',', ';']);
    if is_padded || (id.contains([',', ';', '\t']) && has_hub_or_key(id)) {
        return Err(format!(
            "the line has a separator, but the list has one column; remove the extra fields, or use {} to read \
             each line as one ID",
            options.literal_flag()
        ));
    }
    Ok(())
}

/// Formats labels as `k=v;k=v`. A backslash escapes `;` and `\` in values.
pub(crate) fn labels_text<'a>(labels: impl IntoIterator<Item = (&'a String, &'a String)>) -> String {
    let mut text = String::new();
    for (key, value) in labels {
        if !text.is_empty() {
            text.push(';');
        }
        text.push_str(key);
        text.push('=');
        for c in value.chars() {
            if matches!(c, ';' | '\\') {
                text.push('\\');
            }
            text.push(c);
        }
    }
    text
}

/// Parses the output of [`labels_text`].
pub(super) fn parse_labels(text: &str) -> Result<Vec<(String, String)>, String> {
    let mut labels = Vec::new();
    let (mut key, mut value) = (None::<String>, String::new());
    let mut chars = text.chars();
    let mut end = |key: &mut Option<String>, value: &mut String| match key.take() {
        Some(key) => {
            labels.push((key, std::mem::take(value)));
            Ok(())
        }
        None => Err(format!("labels `{text:.200}` have a part without =; write key=value;key=value")),
    };
    if text.is_empty() {
        return Ok(Vec::new());
    }
    while let Some(c) = chars.next() {
        match c {
            '\\' => value
                .push(chars.next().ok_or_else(|| format!("labels `{text:.200}` end in a lone backslash"))?),
            ';' => end(&mut key, &mut value)?,
            '=' if key.is_none() => key = Some(std::mem::take(&mut value)),
            c => value.push(c),
        }
    }
    end(&mut key, &mut value)?;
    Ok(labels)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn labels_round_trip_as_text() {
        let labels: BTreeMap<String, String> =
            [("a", "1"), ("b", "x;y=\\z"), ("c", "")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
        let text = labels_text(&labels);
        assert_eq!(parse_labels(&text).unwrap().into_iter().collect::<BTreeMap<_, _>>(), labels);
        assert!(parse_labels("ring").is_err());
        assert!(parse_labels("ring=1;").is_err());
        assert!(parse_labels("ring=\\").is_err());
    }
}
