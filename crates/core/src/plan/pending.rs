//! The members of a plan that have no target hub yet.
//!
//! Devices arrive in random order of their hubs, so adding one must touch little memory.

use std::collections::BTreeSet;

use super::{DeviceGroup, SampleDevice};
use crate::migration::MemberSource;
use crate::{ScopeNo, WaveNo};

/// [`Pending::fullest`] tracks at least one in this many sources.
const TRACKED_PARTS: usize = 16;

/// The wave, and the scope in which Berth can update the enrollment.
pub(super) type GroupKey = (WaveNo, Option<ScopeNo>);

#[derive(Debug)]
pub(super) struct Members {
    source: MemberSource,
    pub(super) devices: u64,
    /// In ascending order.
    pub(super) groups: Vec<(GroupKey, DeviceGroup)>,
}

#[derive(Debug, Default)]
pub(super) struct Pending {
    /// Indexed by hub number, then in order of the source.
    by_hub: Vec<Vec<Members>>,
    devices: u64,
    /// The sources with at least `floor` members, by their number of members.
    large: BTreeSet<(u64, MemberSource)>,
    floor: Option<u64>,
}

impl Pending {
    pub(super) fn devices(&self) -> u64 {
        self.devices
    }

    /// Returns all sources in ascending order.
    pub(super) fn sources(&self) -> Vec<MemberSource> {
        self.by_hub.iter().flatten().map(|members| members.source).collect()
    }

    /// Adds a member. Returns the number of members of its source.
    pub(super) fn add(&mut self, source: MemberSource, key: GroupKey, sample: SampleDevice) -> u64 {
        let members = self.entry(source);
        let at = members.groups.binary_search_by_key(&key, |(key, _)| *key).unwrap_or_else(|at| {
            members.groups.reserve_exact(1);
            members.groups.insert(at, (key, DeviceGroup::default()));
            at
        });
        members.groups[at].1.record(sample);
        members.devices += 1;
        let devices = members.devices;
        self.resize(source, devices - 1, devices);
        devices
    }

    pub(super) fn take(&mut self, source: MemberSource) -> Option<Members> {
        let sources = self.by_hub.get_mut(source.hub.0 as usize)?;
        let members = sources.remove(sources.binary_search_by_key(&source, |members| members.source).ok()?);
        self.resize(source, members.devices, 0);
        Some(members)
    }

    /// Returns the rest of what [`Self::take`] removed.
    pub(super) fn put_back(&mut self, members: Members) {
        let source = members.source;
        self.resize(source, 0, members.devices);
        *self.entry(source) = members;
    }

    /// Returns the source with the most members. Ties go to the last one.
    pub(super) fn fullest(&mut self) -> Option<MemberSource> {
        if self.large.is_empty() {
            let mut all: Vec<_> =
                self.by_hub.iter().flatten().map(|members| (members.devices, members.source)).collect();
            all.sort_unstable();
            let floor = all.iter().rev().nth(all.len() / TRACKED_PARTS)?.0;
            self.large = all.into_iter().filter(|(devices, _)| *devices >= floor).collect();
            self.floor = Some(floor);
        }
        self.large.last().map(|(_, source)| *source)
    }

    fn entry(&mut self, source: MemberSource) -> &mut Members {
        let hub = source.hub.0 as usize;
        if self.by_hub.len() <= hub {
            self.by_hub.resize_with(hub + 1, Vec::new);
        }
        let sources = &mut self.by_hub[hub];
        let at = sources.binary_search_by_key(&source, |members| members.source).unwrap_or_else(|at| {
            sources.reserve_exact(1);
            sources.insert(at, Members { source, devices: 0, groups: Vec::new() });
            at
        });
        &mut sources[at]
    }

    fn resize(&mut self, source: MemberSource, before: u64, after: u64) {
        self.devices = self.devices + after - before;
        let Some(floor) = self.floor else { return };
        if before >= floor {
            self.large.remove(&(before, source));
        }
        if after >= floor {
            self.large.insert((after, source));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::migration::stable_hash;
    use crate::{DeviceId, HubNo};

    #[test]
    fn fullest_equals_a_full_search() {
        let (mut pending, device) = (Pending::default(), DeviceId::parse("a").unwrap());
        for ordinal in 0..5_000 {
            let hub = HubNo((stable_hash(&device, ordinal) % 50) as u32);
            let source = MemberSource {
                hub,
                scope: (ordinal % 3 == 0).then_some(ScopeNo(0)),
                reserved_at: None,
                is_retired: false,
            };
            pending.add(source, (WaveNo(0), None), SampleDevice { ordinal, device: device.clone() });
            if pending.devices() > 500 {
                let fullest =
                    pending.by_hub.iter().flatten().max_by_key(|members| members.devices).unwrap().source;
                assert_eq!(pending.fullest(), Some(fullest));
                let members = pending.take(fullest).unwrap();
                if ordinal % 2 == 0 {
                    pending.put_back(Members { devices: members.devices - 1, ..members });
                }
            }
        }
    }
}
