//! Table headers: splits a row and maps column names to fields.

use std::collections::HashMap;

use super::entry::ENCODING_ADVICE;
use super::limits::FIELDS_MAX;
use super::{Options, Purpose, Warnings, redact, trim, unquote};

/// The field that a column holds.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Column {
    Id,
    Hub,
    Status,
    Enabled,
    Scope,
    RegistrationId,
    Labels,
    Label(String),
    Stamp,
    Revision,
    Epoch,
    Origin,
    EvidenceSource,
    EvidenceTime,
    ModuleId,
    ImportMode,
    DeviceScope,
    EdgeEnabled,
    ErrorCode,
    ErrorStatus,
    ErrorMessage,
    /// Not needed by this command.
    Unused,
    Unknown,
    Unnamed,
}

/// A row interpreted as a header.
pub(super) struct Header {
    pub(super) separator: u8,
    pub(super) names: Vec<String>,
    pub(super) columns: Vec<Column>,
}

impl Header {
    pub(super) fn new(names: Vec<String>, separator: u8, options: &Options) -> Self {
        let mut columns: Vec<Column> = names.iter().map(|name| column(name)).collect();
        let chosen = match (&options.args.id_column, options.purpose) {
            (Some(name), _) => Some(normalize(name)),
            (None, Purpose::RegistrationIds) => Some("registrationid".to_owned()),
            (None, _) if names.len() > 1 && !columns.contains(&Column::Id) => Some("device".to_owned()),
            (None, _) => None,
        };
        if let Some(chosen) = chosen {
            for (name, column) in names.iter().zip(&mut columns) {
                if normalize(name) == chosen {
                    *column = Column::Id;
                } else if *column == Column::Id {
                    *column = Column::Unused;
                }
            }
        }
        Self { separator, names, columns }
    }

    pub(super) fn position(&self, column: &Column) -> Option<usize> {
        self.columns.iter().position(|found| found == column)
    }

    /// Ranks candidate headers: by known columns, then by the unmistakable name `device_id`.
    pub(super) fn score(&self) -> (usize, bool) {
        let known = self.columns.iter().filter(|column| !matches!(column, Column::Unknown | Column::Unnamed));
        (known.count(), self.names.iter().any(|name| normalize(name) == "deviceid"))
    }

    /// Refuses duplicate columns and reports unknown ones.
    pub(super) fn validate(mut self, options: &Options, warnings: &Warnings) -> Result<Self, String> {
        if self.columns.len() > FIELDS_MAX {
            return Err(format!("the header has more than {FIELDS_MAX} columns; remove unused columns"));
        }
        let id = self.position(&Column::Id).filter(|_| options.args.id_column.is_none());
        if id.is_some_and(|at| normalize(&self.names[at]) == "id")
            && self.names.iter().any(|name| marks_event(name))
        {
            return Err("`id` names an event, not a device; choose a column with --id-column".to_owned());
        }
        if options.purpose != Purpose::Import {
            for column in &mut self.columns {
                let is_error =
                    matches!(column, Column::ErrorCode | Column::ErrorStatus | Column::ErrorMessage);
                if !is_error
                    && !matches!(column, Column::Id | Column::ModuleId | Column::ImportMode | Column::Unnamed)
                {
                    *column = Column::Unused;
                }
            }
        }
        let (mut unknown, mut seen) = (Vec::new(), HashMap::new());
        for (name, column) in self.names.iter().zip(&self.columns) {
            match column {
                // Excel saves a no-break space behind `hub` as one byte. Ignoring that column would store another hub.
                Column::Unknown | Column::Label(_) if is_damaged_field(name) => {
                    return Err(format!("the column name `{name:.40}` cannot be decoded; {ENCODING_ADVICE}"));
                }
                Column::Unknown => unknown.push(format!("`{name:.40}`")),
                Column::Unused
                | Column::Unnamed
                | Column::ErrorMessage
                | Column::Stamp
                | Column::Epoch
                | Column::Revision => {}
                _ => {
                    if let Some(first) = seen.insert(column, name) {
                        let or = if *column == Column::Id { ", or choose one with --id-column" } else { "" };
                        return Err(format!(
                            "the header has the same field twice, as `{first:.40}` and `{name:.40}`; rename one{or}"
                        ));
                    }
                }
            }
        }
        if !unknown.is_empty() {
            warnings.once(&redact(&format!(
                "ignored unknown columns: {:.1000}; known columns are device_id, hub, status, registration_id, \
                 scope, labels and label.KEY",
                unknown.join(", ")
            )));
        }
        Ok(self)
    }
}

/// Splits one line into trimmed cells. It stops at the first cell past the limit.
pub(super) fn split(line: &str, separator: u8) -> Vec<String> {
    let clean = |cell: &str| unquote(trim(cell)).to_owned();
    if !line.contains('"') {
        return line.split(char::from(separator)).take(FIELDS_MAX + 1).map(clean).collect();
    }
    let reader =
        csv::ReaderBuilder::new().has_headers(false).delimiter(separator).from_reader(line.as_bytes());
    let cells = reader.into_records().next().and_then(Result::ok).unwrap_or_default();
    cells.iter().take(FIELDS_MAX + 1).map(clean).collect()
}

/// The normalized names of a column or JSON field that holds the hub.
pub(super) const HUB_NAMES: [&str; 7] =
    ["hub", "hubname", "hubhostname", "iothub", "iothubname", "iothubhostname", "assignedhub"];

/// Folds the spellings of a name: `Device ID`, `DEVICE_ID` and `deviceId` all become `deviceid`.
pub(super) fn normalize(name: &str) -> String {
    name.replace([' ', '\u{a0}', '_', '-'], "").to_lowercase()
}

/// Returns true for a field of Event Grid, CloudEvents, a routed message or the activity log.
pub(super) fn marks_event(name: &str) -> bool {
    let markers = ["eventtype", "eventtime", "specversion", "enqueuedtime", "operationname"];
    let name = normalize(name);
    markers.iter().any(|marker| name.starts_with(marker))
}

/// Returns true if a name has undecodable bytes, and would be a known column without them.
fn is_damaged_field(name: &str) -> bool {
    let decoded = name.replace(char::REPLACEMENT_CHARACTER, "");
    decoded != name && !matches!(column(&decoded), Column::Unknown | Column::Unnamed)
}

fn column(name: &str) -> Column {
    match name.split_once('.') {
        // Label keys are case-sensitive, but a name in capitals carries no case information.
        Some(("LABEL", key)) if !key.is_empty() && !key.contains(char::is_lowercase) => {
            return Column::Label(key.to_lowercase());
        }
        Some((prefix, key)) if prefix.eq_ignore_ascii_case("label") && !key.is_empty() => {
            return Column::Label(key.to_owned());
        }
        _ => {}
    }
    match normalize(name).as_str() {
        "deviceid" | "deviceids" | "iotcdeviceid" | "id" => Column::Id,
        name if HUB_NAMES.contains(&name) => Column::Hub,
        "status" => Column::Status,
        "enabled" => Column::Enabled,
        "scope" | "idscope" | "scopeid" => Column::Scope,
        "registrationid" => Column::RegistrationId,
        "labels" => Column::Labels,
        "moduleid" => Column::ModuleId,
        "importmode" => Column::ImportMode,
        "devicescope" => Column::DeviceScope,
        "edgeenabled" => Column::EdgeEnabled,
        "errorcode" => Column::ErrorCode,
        "errorstatus" => Column::ErrorStatus,
        "error" | "errormessage" => Column::ErrorMessage,
        "origin" => Column::Origin,
        "evidencesource" => Column::EvidenceSource,
        "evidencetime" => Column::EvidenceTime,
        "stamp" => Column::Stamp,
        "revision" => Column::Revision,
        "epoch" => Column::Epoch,
        "" => Column::Unnamed,
        _ => Column::Unknown,
    }
}
