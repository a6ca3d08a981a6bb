//! The reserved label that carries an exported device's origin and evidence in an import row.

use berth_core::{Evidence, Origin, Provenance, Timestamp};

use super::{evidence_from, origin_from};
use crate::v1;

pub const PROVENANCE_LABEL: &str = "@provenance";
/// The key in a set that does not replace the device's labels.
const MERGED_LABEL: &str = "+@provenance";

/// Validates the values, as an export prints them, and adds them to `row`.
pub fn attach_provenance(
    row: &mut v1::DeviceAssignment,
    origin: &str,
    source: &str,
    time: &str,
) -> Result<(), String> {
    parse(origin, source, time)?;
    let is_merge = row.labels.as_ref().is_none_or(super::device::is_merge);
    let key = if is_merge { MERGED_LABEL } else { PROVENANCE_LABEL };
    row.labels.get_or_insert_default().labels.insert(key.to_owned(), format!("{origin},{source},{time}"));
    Ok(())
}

/// Removes the reserved label from `row` and parses it.
pub fn take_provenance(row: &mut v1::DeviceAssignment) -> Result<Option<Provenance>, String> {
    let Some(v1::LabelSet { labels }) = &mut row.labels else { return Ok(None) };
    let Some((key, text)) =
        labels.remove_entry(PROVENANCE_LABEL).or_else(|| labels.remove_entry(MERGED_LABEL))
    else {
        return Ok(None);
    };
    if key == MERGED_LABEL && labels.is_empty() {
        row.labels = None;
    }
    let mut parts = text.splitn(3, ',');
    let mut next = || parts.next().unwrap_or_default();
    let (origin, evidence) = parse(next(), next(), next())?;
    Ok(Some(Provenance { origin, evidence, had_scope: !row.scope.is_empty() }))
}

fn parse(origin: &str, source: &str, time: &str) -> Result<(Origin, Evidence), String> {
    let origin = v1::Origin::from_str_name(&format!("ORIGIN_{}", origin.to_ascii_uppercase()))
        .and_then(|origin| origin_from(origin.into()).ok()?)
        .ok_or_else(|| {
            format!("`{origin:.32}` is not an origin; use imported, placed, adopted or migrated")
        })?;
    let source =
        v1::EvidenceSource::from_str_name(&format!("EVIDENCE_SOURCE_{}", source.to_ascii_uppercase()))
            .and_then(|source| evidence_from(source.into()).ok()?)
            .ok_or_else(|| {
                format!(
                    "`{source:.32}` is not an evidence source; use import, dps, gateway, hook or operator"
                )
            })?;
    let parsed = time.parse::<prost_types::Timestamp>().ok();
    let seconds = parsed
        .and_then(|time| u32::try_from(time.seconds).ok())
        .ok_or_else(|| format!("`{time:.40}` is not an evidence time; use the form 2026-01-31T09:00:00Z"))?;
    Ok((origin, Evidence { source, at: Timestamp::from_seconds(seconds) }))
}
