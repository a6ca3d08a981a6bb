//! Filtered, resumable device scans for listings and exports.

use std::collections::BTreeSet;

use berth_core::{HubName, HubNo, LabelSetNo, Mapping, ScopeName, ScopeNo, StampName, Status};
use berth_proto::convert::{filter_labels, mapping_message, status_from};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_store::machine::{RowDamage, Snapshot};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use super::names;

/// Storage pages per step: about a million devices, or a few hundred milliseconds.
const STEP_PAGES_MAX: u32 = 20_000;
/// Keeps the response, including its header, within the message size limit.
const STEP_BYTES_MAX: usize = 2 * 1024 * 1024;

/// A device filter whose names are resolved against one snapshot.
#[derive(Debug, Clone, Default)]
pub(super) struct ScanFilter {
    hubs: Option<BTreeSet<HubNo>>,
    statuses: Option<BTreeSet<Status>>,
    label_sets: Option<BTreeSet<LabelSetNo>>,
    scope: Option<ScopeNo>,
    /// Detects a page token that is used with a different filter.
    pub(super) hash: u64,
}

impl ScanFilter {
    pub(super) fn parse(snapshot: &Snapshot, message: Option<&v1::DeviceFilter>) -> Result<Self, ApiError> {
        let Some(message) = message else { return Ok(Self::default()) };
        let invalid =
            |field: &str, error: &dyn std::fmt::Display| ApiError::invalid(format!("filter.{field}"), error);
        let mut filter = Self { hash: xxh3_64(&message.encode_to_vec()), ..Self::default() };
        if !message.hub.is_empty() {
            let name = HubName::parse(&message.hub).map_err(|error| invalid("hub", &error))?;
            filter.hubs = Some(BTreeSet::from([names::hub_no(snapshot, &name)?]));
        }
        if !message.stamp.is_empty() {
            let name = StampName::parse(&message.stamp).map_err(|error| invalid("stamp", &error))?;
            let stamp = names::stamp_no(snapshot, &name)?;
            let stamp_hubs = snapshot.topology().hubs().filter(|hub| hub.stamp == stamp).map(|hub| hub.no);
            let requested = filter.hubs.take();
            filter.hubs = Some(
                stamp_hubs
                    .filter(|hub| requested.as_ref().is_none_or(|requested| requested.contains(hub)))
                    .collect(),
            );
        }
        if !message.statuses.is_empty() {
            let statuses = message.statuses.iter().map(|number| status_from(*number));
            let statuses: Result<BTreeSet<Option<Status>>, String> = statuses.collect();
            let statuses = statuses.map_err(|error| invalid("statuses", &error))?;
            filter.statuses = Some(statuses.into_iter().flatten().collect());
        }
        if !message.labels.is_empty() {
            let required = filter_labels(&message.labels)?;
            let sets = snapshot.label_sets().filter(|(_, labels)| labels.contains_all(&required));
            filter.label_sets = Some(sets.map(|(no, _)| no).collect());
        }
        if !message.scope.is_empty() {
            let name = ScopeName::parse(&message.scope).map_err(|error| invalid("scope", &error))?;
            filter.scope = Some(names::scope_no(snapshot, &name)?);
        }
        Ok(filter)
    }

    fn matches(&self, mapping: &Mapping) -> bool {
        self.hubs.as_ref().is_none_or(|hubs| mapping.hub.is_some_and(|hub| hubs.contains(&hub)))
            && self.statuses.as_ref().is_none_or(|statuses| statuses.contains(&mapping.status))
            && self.label_sets.as_ref().is_none_or(|sets| sets.contains(&mapping.labels))
            && self.scope.is_none_or(|scope| mapping.scope == Some(scope))
    }
}

/// The next row to scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct ScanCursor {
    pub(super) page: u32,
    pub(super) row: u32,
}

/// Scans from `from` up to storage page `end`. Stops early after `count` matches or at a step limit. Returns
/// the matches and the next cursor, which is `None` at the end.
pub(super) fn step(
    snapshot: &Snapshot,
    filter: &ScanFilter,
    from: ScanCursor,
    end: u32,
    count: usize,
) -> Result<(Vec<v1::Mapping>, Option<ScanCursor>), RowDamage> {
    let (mut devices, mut bytes) = (Vec::new(), 0usize);
    let mut cursor = from;
    let last = from.page.saturating_add(STEP_PAGES_MAX).min(end);
    while cursor.page < last {
        let (mut row, mut next_row) = (0u32, None);
        snapshot.devices_in_page(cursor.page, |device, mapping| {
            let current = row;
            row += 1;
            if current < cursor.row || next_row.is_some() {
                return;
            }
            if devices.len() >= count || bytes >= STEP_BYTES_MAX {
                next_row = Some(current);
            } else if filter.matches(&mapping) {
                let labels = snapshot.labels(mapping.labels);
                let message =
                    mapping_message(snapshot.topology(), snapshot.migrations(), labels, device, &mapping);
                bytes += message.encoded_len();
                devices.push(message);
            }
        })?;
        if let Some(row) = next_row {
            return Ok((devices, Some(ScanCursor { page: cursor.page, row })));
        }
        cursor = ScanCursor { page: cursor.page + 1, row: 0 };
    }
    Ok((devices, (cursor.page < end).then_some(cursor)))
}
