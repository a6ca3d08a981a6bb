//! Validates the entries of a device list and converts them to import rows.

use std::collections::HashMap;

use berth_client::v1;
use berth_core::{DeviceId, HubName, RegistrationId, ScopeName};
use berth_ops::hub_name::{find_host, is_short};
use berth_proto::convert::attach_provenance;

use super::labels::{LabelTag, check_labels, label_set, tag_labels};
use crate::device_list::{Device, Entry, Origin, Skip, Warnings, redact};

/// A validated entry.
#[derive(Debug, PartialEq)]
pub(super) enum ImportLine {
    /// An enabled device on the default hub. It is sent in packed form.
    Plain(String),
    Row(Box<v1::DeviceAssignment>),
    Skipped(Skip),
}

/// Converts entries according to the import's flags.
#[derive(Default)]
pub(super) struct Converter {
    pub(super) tags: Vec<LabelTag>,
    /// No record has one of the tags, so the others must not replace the stored labels.
    pub(super) lacks_tag: bool,
    pub(super) keeps_labels: bool,
    /// The revisions decide which rows are skipped.
    pub(super) needs_revisions: bool,
    /// The hub that the cluster gives to rows without one.
    pub(super) default_hub: Option<String>,
    /// The cluster's hubs by their names in Azure.
    pub(super) hosts: HashMap<String, Vec<String>>,
    /// The stamp of each hub, by host name.
    pub(super) stamps: HashMap<String, String>,
    pub(super) warnings: Warnings,
}

impl Converter {
    pub(super) fn set_hubs(&mut self, hubs: &[v1::Usage]) {
        for hub in hubs {
            let name = hub.name.split('.').next().unwrap_or_default();
            self.hosts.entry(name.to_owned()).or_default().push(hub.name.clone());
            self.stamps.insert(hub.name.clone(), hub.stamp.clone());
        }
    }

    /// Applies the cluster's validation rules, so that a bad line is never sent.
    pub(super) fn convert(&self, entry: Entry<'_>) -> Result<ImportLine, String> {
        let mut device = match entry {
            Entry::Device(device) => device,
            Entry::Skipped(skip) => return Ok(ImportLine::Skipped(skip)),
        };
        DeviceId::parse(&device.id).map_err(|e| e.to_string())?;
        if is_short(&device.hub)
            && let Some(hosts) = self.hosts.get(&device.hub.to_ascii_lowercase())
            && let Some(host) = find_host(hosts, &device.hub)?
        {
            device.hub = host.to_owned().into();
        }
        self.check_hub(&device)?;
        if !device.scope.is_empty() {
            ScopeName::parse(&device.scope).map_err(|e| e.to_string())?;
        }
        if !device.registration_id.is_empty() {
            RegistrationId::parse(&device.registration_id).map_err(|e| e.to_string())?;
        }
        let status = match &*device.status {
            "" => v1::MappingStatus::Unspecified,
            text if text.eq_ignore_ascii_case("enabled") => v1::MappingStatus::Assigned,
            text => crate::parse::status(&text[..text.floor_char_boundary(64)])?,
        };
        self.check_stamp(&device);
        let precondition = self.precondition(&device)?;
        // Only a hub knows all tags. Other records without tags leave the labels unchanged.
        let knows_tags = device.tags.is_some() || (device.origin == Origin::Hub && device.is_from_azure);
        let takes_tags = !self.tags.is_empty() && knows_tags;
        if takes_tags {
            device.labels = Some(tag_labels(&device, &self.tags, &self.warnings)?);
        }
        check_labels(&device, &self.warnings)?;
        let keeps_labels = self.keeps_labels || (takes_tags && self.lacks_tag);
        let labels = label_set(&mut device, !keeps_labels, &self.warnings);
        let keeps_provenance = self.keeps_provenance(&device);
        let is_plain = device.hub.is_empty()
            && device.scope.is_empty()
            && device.registration_id.is_empty()
            && labels.is_none()
            && precondition.is_none()
            && status == v1::MappingStatus::Assigned;
        if is_plain {
            return Ok(ImportLine::Plain(device.id.into_owned()));
        }
        let mut row = v1::DeviceAssignment {
            device_id: device.id.into_owned(),
            hub: device.hub.into_owned(),
            status: status.into(),
            labels,
            scope: device.scope.into_owned(),
            registration_id: device.registration_id.into_owned(),
            precondition,
        };
        if keeps_provenance {
            attach_provenance(
                &mut row,
                &device.mapping_origin,
                &device.evidence_source,
                &device.evidence_time,
            )?;
        }
        Ok(ImportLine::Row(Box::new(row)))
    }

    /// Returns the record's revision, which the node compares with that of the mapping.
    fn precondition(&self, device: &Device<'_>) -> Result<Option<v1::Precondition>, String> {
        let Device { id, revision, .. } = device;
        if revision.is_empty() {
            return Ok(None);
        }
        // A team's own column can have a hardware revision.
        if !(device.is_exported || device.lists_labels || self.needs_revisions) {
            self.warnings.once(
                "ignored `revision`, because the file has no other column of an export; if it comes from `berth export`, \
                 add --if-exists unchanged, or its rows can reverse newer changes",
            );
            return Ok(None);
        }
        // A data frame writes `12.0` if the column has an empty cell.
        if let Ok(number) = revision.strip_suffix(".0").unwrap_or(revision).parse() {
            return Ok(Some(v1::Precondition {
                condition: Some(v1::precondition::Condition::UnchangedSince(number)),
            }));
        }
        let problem = format!("the revision `{:.32}` of device `{id}`", redact(revision));
        let advice = "a spreadsheet rounds long numbers, so export again, and open that column as text";
        if self.needs_revisions {
            return Err(format!("{problem} is not a whole number; {advice}"));
        }
        self.warnings.add("revision", || format!("ignored {problem}: it is not a whole number; {advice}"));
        Ok(None)
    }

    fn check_stamp(&self, Device { id, hub, stamp, .. }: &Device<'_>) {
        if stamp.is_empty() {
            return;
        }
        let hub: &str = if hub.is_empty() { self.default_hub.as_deref().unwrap_or_default() } else { hub };
        let reason = match self.stamps.get(hub).or_else(|| self.stamps.get(&hub.to_ascii_lowercase())) {
            Some(actual) if !actual.eq_ignore_ascii_case(stamp) => "its hub is in another stamp",
            None if hub.is_empty() => "the record has no hub",
            _ => return,
        };
        self.warnings.add(reason, || {
            let stamp = redact(stamp);
            format!("ignored the stamp `{stamp:.64}` of device `{id}`: {reason}; only `hub` places a device")
        });
    }

    fn keeps_provenance(&self, device: &Device<'_>) -> bool {
        // The evidence says nothing about a hub that `--hub` supplies.
        let takes_default_hub = device.hub.is_empty() && self.default_hub.is_some();
        if device.mapping_origin.is_empty() || takes_default_hub {
            return false;
        }
        if !device.evidence_source.is_empty() {
            return true;
        }
        if matches!(&*device.mapping_origin, "PLACED" | "MIGRATED") {
            self.warnings.add("provenance", || {
                format!(
                    "device `{}` loses its origin because the record has no evidence; a sweep can undo its placement",
                    device.id
                )
            });
        }
        false
    }

    fn check_hub(&self, device: &Device<'_>) -> Result<(), String> {
        if !device.hub.is_empty() {
            return HubName::parse(&device.hub).map(drop).map_err(|e| e.to_string());
        }
        let id = &device.id;
        match (device.origin, &self.default_hub) {
            (Origin::Hub, None) => Err(format!(
                "device `{id}` has no hub; name one with --hub, and import any DPS records from a separate file"
            )),
            (Origin::Dps, Some(_)) => Err(format!(
                "device `{id}` has no hub and is a different kind of record than the first one; import hub \
                 identities (with --hub) and DPS records from separate files"
            )),
            (Origin::Dps, None) => {
                self.warnings.add("unassigned", || {
                    format!(
                        "the file names no hub for device `{id}`; a list of enrollments omits the hubs even of \
                         registered devices, so load those with `berth reconcile sweep` instead"
                    )
                });
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn only_enabled_devices_are_packed() {
        let convert = |id: &str, status: &str| {
            let device = Device { id: id.into(), status: status.into(), ..Device::default() };
            Converter::default().convert(Entry::Device(device))
        };
        assert_eq!(convert("d", "assigned"), Ok(ImportLine::Plain("d".into())));
        assert_eq!(convert("d", "Enabled"), Ok(ImportLine::Plain("d".into())));
        assert_matches!(convert("d", "disabled"), Ok(ImportLine::Row(..)));
        assert_matches!(
            convert("d", ""),
            Ok(ImportLine::Row(..)),
            "an absent status must not enable a device"
        );
        assert!(convert("d d", "").unwrap_err().contains("device ID `d d`"));
    }
}
