//! Groups devices by their states before and after a change, and packs their IDs and epochs.

use std::collections::BTreeMap;

use berth_core::{HubNo, LabelSetNo, Labels, Mapping, ScopeNo, Status};
use berth_proto::convert::{labels_message, status_message};
use berth_proto::internal::ChangeGroup;
use berth_proto::v1::DeviceState;
use prost::encoding::{decode_varint, encode_varint};

use crate::machine::meta::MachineMeta;
use crate::machine::view::RowDamage;
use crate::pages::TableId;

/// A length byte, the longest ID and the longest varint.
pub(super) const DEVICE_BYTES_MAX: usize = 1 + 128 + 10;

/// The migration, wave and number of a flip. All are 0 in a group that is not deferred.
pub(super) type FlipRef = (u32, u32, u32);

type State = (Option<HubNo>, Status, Option<ScopeNo>, LabelSetNo);

/// A flip, and the states before and after.
type Key = (FlipRef, Option<State>, Option<State>);

/// The base epoch and the packed devices of each group. The order is the same on all replicas.
#[derive(Default)]
pub(super) struct Groups(BTreeMap<Key, (u64, Vec<u8>)>);

impl Groups {
    /// Ignores a device whose recorded state is unchanged.
    pub(super) fn add(
        &mut self,
        flip: FlipRef,
        id: &[u8],
        before: Option<&Mapping>,
        after: Option<&Mapping>,
    ) {
        let state = |mapping: &Mapping| (mapping.hub, mapping.status, mapping.scope, mapping.labels);
        let key = (flip, before.map(state), after.map(state));
        let Some(epoch) = after.or(before).map(|mapping| mapping.epoch.0).filter(|_| key.1 != key.2) else {
            return;
        };
        let (base, packed) = self.0.entry(key).or_insert((epoch, Vec::new()));
        packed.push(id.len() as u8);
        packed.extend_from_slice(id);
        let offset = epoch.wrapping_sub(*base).cast_signed();
        encode_varint((offset << 1 ^ offset >> 63).cast_unsigned(), packed);
    }

    /// Adds the move of a stored mapping by its pending flip number `flip`, if there is one.
    pub(super) fn add_flip(&mut self, id: &[u8], stored: &Mapping, flip: u16) {
        if let Some((member, (before, after))) = stored.member.zip(stored.moved_by_flip(flip)) {
            self.add(
                (member.migration.0, member.wave.0.into(), flip.into()),
                id,
                Some(&before),
                Some(&after),
            );
        }
    }

    /// Adds the moves by all pending flips of a stored mapping, and returns the effective mapping.
    pub(super) fn add_pending(&mut self, meta: &MachineMeta, id: &[u8], stored: Mapping) -> Mapping {
        let Some(member) = stored.member else { return stored };
        let migration = meta.migrations.get(member.migration);
        let Some(wave) = migration.and_then(|migration| migration.wave(member.wave)) else { return stored };
        for seen in member.flips_seen..wave.state.flips {
            self.add_flip(id, &stored, seen + 1);
        }
        stored.effective(&wave.state)
    }

    /// Returns true if any group is not deferred.
    pub(super) fn has_own(&self) -> bool {
        self.0.first_key_value().is_some_and(|((flip, ..), _)| *flip == FlipRef::default())
    }

    /// Replaces numbers with names. `new_labels` lists the sets that `meta` does not have yet, sorted by number.
    pub(super) fn resolve(
        self,
        meta: &MachineMeta,
        new_labels: &[(LabelSetNo, Option<Labels>)],
    ) -> Vec<ChangeGroup> {
        let topology = &meta.topology;
        let state = |(hub, status, scope, labels): State| {
            let hub = hub.and_then(|no| topology.hub(no));
            let (stamp, scope) =
                (hub.and_then(|hub| topology.stamp(hub.stamp)), scope.and_then(|no| topology.scope(no)));
            let labels = meta.label_sets.get(labels).or_else(|| {
                new_labels[new_labels.binary_search_by_key(&labels, |(no, _)| *no).ok()?].1.as_ref()
            });
            DeviceState {
                hub: hub.map_or("", |hub| hub.name.as_str()).to_owned(),
                stamp: stamp.map_or("", |stamp| stamp.name.as_str()).to_owned(),
                status: status_message(status).into(),
                scope: scope.map_or("", |scope| scope.name.as_str()).to_owned(),
                labels: labels.map(labels_message).unwrap_or_default(),
            }
        };
        let groups =
            self.0.into_iter().map(|(((migration, wave, flip), before, after), (base_epoch, packed))| {
                let (before, after) = (before.map(state), after.map(state));
                ChangeGroup { before, after, devices: packed.into(), base_epoch, migration, wave, flip }
            });
        groups.collect()
    }
}

/// Removes the first device from `packed`, and returns its ID and epoch.
pub(super) fn take_device<'a>(packed: &mut &'a [u8], base_epoch: u64) -> Result<(&'a [u8], u64), RowDamage> {
    let mut take = || {
        let (length, rest) = packed.split_first()?;
        let (id, mut rest) = rest.split_at_checked((*length).into())?;
        let zigzag = decode_varint(&mut rest).ok()?;
        *packed = rest;
        Some((id, base_epoch.wrapping_add(zigzag >> 1 ^ (zigzag & 1).wrapping_neg())))
    };
    take().ok_or_else(|| RowDamage::new(TableId::Changes, "a packed device is incomplete"))
}
