//! Labels that an import derives from twin tags and IoT Edge fields.

use std::collections::{BTreeMap, HashSet};
use std::fmt;
use std::hash::{BuildHasher, RandomState};

use berth_client::v1;
use berth_core::{LABELS_MAX, Labels, counted};
use berth_proto::convert::PROVENANCE_LABEL;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::device_list::{Device, Warnings};

/// The sets that a cluster can store, apart from the empty one.
const LABEL_SETS_MAX: usize = 65_535;
const EDGE_LABEL: &str = "iot-edge";
const CHILD_LABEL: &str = "iot-edge-child";
const INVALID_TAGS: &str = "the tags have an invalid escape or a number out of range";

/// A twin tag that becomes a label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LabelTag {
    label: String,
    path: Vec<String>,
}

impl LabelTag {
    /// Parses `PATH` or `LABEL=PATH`. Dots separate the parts of a path.
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let (label, path) = text.split_once('=').unwrap_or((text, text));
        Labels::parse([(label, "")]).map_err(|e| format!("--label-tag {text}: {e}"))?;
        let path: Vec<String> = path.split('.').map(str::to_owned).collect();
        if path.iter().any(String::is_empty) {
            return Err(format!("--label-tag {text}: the path has an empty part; write it as site.ring"));
        }
        Ok(Self { label: label.to_owned(), path })
    }
}

impl fmt::Display for LabelTag {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path.join("."))
    }
}

/// One level of a twin's tags. The values stay unparsed, because a tree takes many times the size of its text.
#[derive(Default)]
pub(super) struct Tags<'a>(BTreeMap<String, &'a RawValue>);

impl<'a> Tags<'a> {
    /// Parses an object. Any other value has no tags.
    pub(super) fn parse(json: &'a RawValue) -> Result<Self, String> {
        if !json.get().starts_with('{') {
            return Ok(Self::default());
        }
        serde_json::from_str(json.get()).map(Self).map_err(|_| INVALID_TAGS.to_owned())
    }

    fn get(&self, path: &[String]) -> Option<&'a RawValue> {
        let (name, rest) = path.split_first()?;
        let value = *self.0.get(name)?;
        if rest.is_empty() { Some(value) } else { Self::parse(value).ok()?.get(rest) }
    }

    /// Returns true if the tag is a string, a number or a boolean.
    pub(super) fn has_value(&self, tag: &LabelTag) -> bool {
        self.get(&tag.path).is_some_and(|value| !value.get().starts_with(['{', '[', 'n']))
    }

    /// Returns a path that exists and differs from the tag's only in letter case.
    pub(super) fn other_spelling(&self, tag: &LabelTag) -> Option<String> {
        self.spelling(&tag.path).filter(|spelling| *spelling != tag.to_string())
    }

    fn spelling(&self, path: &[String]) -> Option<String> {
        let (wanted, rest) = path.split_first()?;
        let (name, value) = self.0.iter().find(|(name, _)| name.eq_ignore_ascii_case(wanted))?;
        if rest.is_empty() {
            return Some(name.clone());
        }
        Some(format!("{name}.{}", Self::parse(value).ok()?.spelling(rest)?))
    }
}

/// Returns the labels for the selected tags. A tag that is not a valid label value is omitted with a warning.
pub(super) fn tag_labels(
    device: &Device<'_>,
    tags: &[LabelTag],
    warnings: &Warnings,
) -> Result<Vec<(String, String)>, String> {
    let Some(json) = device.tags else { return Ok(Vec::new()) };
    let root = Tags::parse(json)?;
    let mut labels = Vec::new();
    for tag @ LabelTag { label, path } in tags {
        let Some(json) = root.get(path).map(RawValue::get) else { continue };
        let value = if json.starts_with(['{', '[']) {
            Err(format!("tag `{tag}` is a list or an object"))
        } else {
            match serde_json::from_str(json).map_err(|_| INVALID_TAGS)? {
                Value::Null => continue,
                Value::String(text) => {
                    device.check_decoded(format_args!("tag `{tag}`: the value"), &text)?;
                    Labels::parse([(label, &text)]).map_err(|e| e.to_string()).map(|_| text)
                }
                scalar => Ok(scalar.to_string()),
            }
        };
        match value {
            Ok(value) => labels.push((label.clone(), value)),
            Err(problem) => warn_omitted(warnings, &device.id, label, &problem),
        }
    }
    Ok(labels)
}

/// Validates the labels of a record. Warns if a key has two values.
pub(super) fn check_labels(device: &Device<'_>, warnings: &Warnings) -> Result<(), String> {
    let Some(given) = &device.labels else { return Ok(()) };
    let kept = Labels::parse(given.iter().map(|(key, value)| (key, value))).map_err(|e| e.to_string())?;
    if kept.len() == given.len() {
        return Ok(());
    }
    for (key, _) in given.iter().filter(|(key, value)| kept.get(key) != Some(value.as_str())) {
        warnings.add(&format!("repeated {key}"), || {
            format!(
                "device `{}` has several values for the label `{key}`; only the last one is used",
                device.id
            )
        });
    }
    Ok(())
}

fn warn_omitted(warnings: &Warnings, device: &str, label: &str, reason: &str) {
    warnings.add(&format!("label {label}"), || {
        format!("device `{device}` does not get the label `{label}`: {reason}")
    });
}

/// Returns the labels of a device's row, including its IoT Edge labels. Unless `replaces` is set, they are
/// added to the stored labels.
pub(super) fn label_set(
    device: &mut Device<'_>,
    replaces: bool,
    warnings: &Warnings,
) -> Option<v1::LabelSet> {
    // A row without labels of its own must keep the stored ones. The prefix makes the cluster merge them.
    let prefix = if replaces && device.labels.is_some() { "" } else { "+" };
    let prefixed = |(key, value)| (if replaces { key } else { format!("{prefix}{key}") }, value);
    let own = device.labels.take().filter(|labels| replaces || !labels.is_empty());
    let mut set = own.map(|labels| v1::LabelSet { labels: labels.into_iter().map(prefixed).collect() });
    let roles = [device.is_edge.then_some(EDGE_LABEL), device.has_parent.then_some(CHILD_LABEL)];
    for label in roles.into_iter().flatten() {
        let labels = &mut set.get_or_insert_default().labels;
        let key = format!("{prefix}{label}");
        if labels.len() >= LABELS_MAX && !labels.contains_key(&key) {
            warn_omitted(warnings, &device.id, label, &format!("it has the maximum of {LABELS_MAX} labels"));
        } else {
            labels.insert(key, "true".to_owned());
        }
    }
    set
}

/// Counts the distinct sets of labels in a dry run. The node checks only single chunks, which always fit.
pub(super) struct LabelSets {
    hasher: RandomState,
    seen: HashSet<u64>,
    warnings: Warnings,
}

impl LabelSets {
    pub(super) fn new(warnings: Warnings) -> Self {
        Self { hasher: RandomState::new(), seen: HashSet::new(), warnings }
    }

    pub(super) fn count(&mut self, chunk: &v1::ImportChunk) {
        for set in chunk.rows.iter().filter_map(|row| row.labels.as_ref()) {
            if self.seen.len() > LABEL_SETS_MAX {
                return;
            }
            let labels =
                Vec::from_iter(set.labels.iter().filter(|(key, _)| !key.ends_with(PROVENANCE_LABEL)));
            if !labels.is_empty()
                && self.seen.insert(self.hasher.hash_one(labels))
                && self.seen.len() > LABEL_SETS_MAX
            {
                self.warnings.always(format!(
                    "the file has more than {}, so the import would stop midway; remove any label whose value \
                     differs for each device, such as a serial number",
                    counted(LABEL_SETS_MAX as u64, "different label set")
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selected_tags_become_labels() {
        let json = r#"{"site":{"ring":2,"live":true},"region":"eu","list":[],"note":"a\nb"}"#;
        let device =
            Device { id: "d".into(), tags: serde_json::from_str(json).unwrap(), ..Device::default() };
        let tags = ["region", "ring=site.ring", "live=site.live", "absent", "list", "note"];
        let warnings = Warnings::default();
        let labels = tag_labels(&device, &tags.map(|tag| LabelTag::parse(tag).unwrap()), &warnings).unwrap();
        let labels: Vec<_> = labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
        assert_eq!(labels, ["region=eu", "ring=2", "live=true"]);
        assert_eq!(warnings.messages().len(), 2);
        assert!(LabelTag::parse("a..b").is_err());
        assert!(LabelTag::parse("a b").is_err());
    }

    #[test]
    fn edge_labels_are_omitted_if_they_do_not_fit() {
        let labels = Some((0..7).map(|n| (format!("k{n}"), String::new())).collect());
        let mut device = Device { labels, is_edge: true, has_parent: true, ..Device::default() };
        let warnings = Warnings::default();
        assert_eq!(label_set(&mut device, true, &warnings).unwrap().labels.len(), 8);
        assert!(warnings.messages()[0].contains("maximum of 8"));
    }
}
