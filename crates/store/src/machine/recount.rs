//! Computes the counters from the device rows.

use std::collections::BTreeMap;
use std::ops::Range;

use berth_core::migration::{MemberTally, Migrations};
use berth_core::{HubNo, LabelSetNo, MigrationNo, ScopeNo, Topology, WaveNo};
use foldhash::HashMap;

use super::meta::Counters;
use super::view::{RowDamage, decode_device};
use crate::pages::{Root, TableId};
use crate::parallel;

/// The migration, the wave, the source, the target, and whether the members are retired.
type MemberKey = (MigrationNo, WaveNo, HubNo, HubNo, bool);

/// Member counts, computed from the device rows.
#[derive(Debug, Default)]
pub(crate) struct MemberCounts(BTreeMap<MemberKey, MemberTally>);

impl MemberCounts {
    /// Returns a migration whose stored counts differ from these.
    pub(crate) fn find_mismatch(&self, migrations: &Migrations) -> Option<MigrationNo> {
        let stored: BTreeMap<_, _> = migrations
            .iter()
            .flat_map(|migration| {
                (0u16..).zip(&migration.waves).map(move |(index, wave)| (migration, index, wave))
            })
            .flat_map(|(migration, index, wave)| {
                let no = migration.head.no;
                wave.pairs.iter().flat_map(move |((source, target), counts)| {
                    let key = |is_retired| (no, WaveNo(index), *source, *target, is_retired);
                    [(key(false), counts.active), (key(true), counts.retired)]
                })
            })
            .filter(|(_, tally)| tally.total() > 0)
            .collect();
        if stored == self.0 {
            return None;
        }
        let differs =
            |(key, tally): (&MemberKey, &MemberTally)| (self.0.get(key) != Some(tally)).then_some(key.0);
        let unknown = |key: &MemberKey| !stored.contains_key(key);
        stored.iter().find_map(differs).or_else(|| self.0.keys().find(|key| unknown(key)).map(|key| key.0))
    }
}

/// The devices in a range of pages.
#[derive(Default)]
struct DeviceCounts {
    hubs: HashMap<HubNo, i64>,
    scopes: HashMap<ScopeNo, i64>,
    label_sets: HashMap<LabelSetNo, i64>,
    members: MemberCounts,
}

fn count_pages<M>(
    rows: &Root<M>,
    migrations: &Migrations,
    pages: Range<u64>,
) -> Result<DeviceCounts, RowDamage> {
    let mut counts = DeviceCounts::default();
    for page in pages.filter_map(|page| rows.rows_in_page(TableId::Devices, u32::try_from(page).ok()?)) {
        for (_, value) in page.rows() {
            let mapping = decode_device(migrations, value)?;
            if let Some(hub) = mapping.hub {
                *counts.hubs.entry(hub).or_default() += 1;
                if let Some(member) = &mapping.member {
                    let key =
                        (member.migration, member.wave, member.source, member.target, member.is_retired);
                    counts.members.0.entry(key).or_default().add(member, hub, 1);
                }
            }
            if let Some(scope) = mapping.scope {
                *counts.scopes.entry(scope).or_default() += 1;
            }
            if mapping.labels != LabelSetNo::EMPTY {
                *counts.label_sets.entry(mapping.labels).or_default() += 1;
            }
        }
    }
    Ok(counts)
}

/// Counts devices and migration members from the device rows. Derives reserved capacity from the open
/// migrations.
pub(crate) fn recount<M: Sync>(
    rows: &Root<M>,
    topology: &Topology,
    migrations: &Migrations,
    threads: usize,
) -> Result<(Counters, MemberCounts), RowDamage> {
    let mut counters = Counters::default();
    let mut members = MemberCounts::default();
    let out_of_range = || RowDamage::new(TableId::Devices, "a device counter is out of range");
    let pages = rows.page_count(TableId::Devices).into();
    for part in parallel::map_ranges(pages, threads, &|pages| count_pages(rows, migrations, pages)) {
        let (part, mut in_range) = (part?, true);
        for (hub, count) in part.hubs {
            in_range &= counters.hubs.add(hub.0 as usize, count);
            in_range &= topology.hub(hub).is_none_or(|hub| counters.stamps.add(hub.stamp.0 as usize, count));
        }
        in_range &= part.scopes.into_iter().all(|(no, count)| counters.scopes.add(no.0.into(), count));
        in_range &=
            part.label_sets.into_iter().all(|(no, count)| counters.label_sets.add(no.0.into(), count));
        if !in_range {
            return Err(out_of_range());
        }
        for (key, tally) in part.members.0 {
            let sum = members.0.entry(key).or_default();
            *sum = MemberTally::from_counts(std::array::from_fn(|at| sum.counts()[at] + tally.counts()[at]));
        }
    }
    for (&(source, target), counts) in
        migrations.open().flat_map(|migration| &migration.waves).flat_map(|wave| &wave.pairs)
    {
        let (at_target, at_source) = counts.reserved();
        if !(reserve(&mut counters, topology, target, source, at_target)
            && reserve(&mut counters, topology, source, target, at_source))
        {
            return Err(out_of_range());
        }
    }
    Ok((counters, members))
}

/// Adds `count` reservations at `hub` for devices that are on `other`. Returns `false` if a counter is out of
/// range.
fn reserve(counters: &mut Counters, topology: &Topology, hub: HubNo, other: HubNo, count: u64) -> bool {
    let Ok(count) = i64::try_from(count) else { return false };
    counters.hubs_reserved.add(hub.0 as usize, count)
        && topology
            .reservation_stamp(hub, other)
            .is_none_or(|stamp| counters.stamps_reserved.add(stamp.0 as usize, count))
}
