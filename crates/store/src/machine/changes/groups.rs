//! Groups devices by their states before and after a change, and packs their IDs and epochs.

use std::collections::BTreeMap;

use berth_core::{HubNo, LabelSetNo, Labels, Mapping, Registration, ScopeNo, Status, levels};
use berth_proto::convert::{labels_message, status_message};
use berth_proto::internal::ChangeGroup;
use berth_proto::v1::DeviceState;
use prost::encoding::{decode_varint, encode_varint};

use crate::machine::meta::MachineMeta;
use crate::machine::view::RowDamage;
use crate::pages::TableId;

/// In a group's state, stands for the registration ID of each device.
const OWN_REGISTRATION: &str = "*";

/// The migration, wave and number of a flip. All are 0 in a group that is not deferred.
pub(super) type FlipRef = (u32, u32, u32);

type State = (Option<HubNo>, Status, Option<ScopeNo>, LabelSetNo, Option<&'static str>);

/// A flip, and the states before and after.
type Key = (FlipRef, Option<State>, Option<State>);

/// The base epoch and the packed devices of each group. The order is the same on all replicas.
#[derive(Default)]
pub(super) struct Groups(BTreeMap<Key, (u64, Vec<u8>)>);

impl Groups {
    /// Ignores a device whose recorded state is unchanged.
    pub(super) fn add(
        &mut self,
        meta: &MachineMeta,
        flip: FlipRef,
        id: &[u8],
        before: Option<&Mapping>,
        after: Option<&Mapping>,
    ) {
        let has_registrations =
            meta.cluster.is_some_and(|cluster| cluster.feature_level >= levels::HISTORY_IDS);
        let state = |m: &Mapping| {
            let registration = if m.registration == Registration::None { "" } else { OWN_REGISTRATION };
            (m.hub, m.status, m.scope, m.labels, m.scope.and(has_registrations.then_some(registration)))
        };
        let [old, new] = [before, after].map(|mapping| match mapping.map(|mapping| &mapping.registration) {
            Some(Registration::Explicit(id)) if has_registrations => id.as_str().as_bytes(),
            _ => &[],
        });
        let key = (flip, before.map(state), after.map(state));
        let Some(epoch) = after.or(before).map(|m| m.epoch.0).filter(|_| key.1 != key.2 || old != new) else {
            return;
        };
        let (base, packed) = self.0.entry(key).or_insert_with(|| (epoch, Vec::with_capacity(id.len() + 2)));
        let texts: &[&[u8]] = if old.is_empty() && new.is_empty() { &[id] } else { &[&[], old, new, id] };
        for text in texts {
            packed.push(text.len() as u8);
            packed.extend_from_slice(text);
        }
        let offset = epoch.wrapping_sub(*base).cast_signed();
        encode_varint((offset << 1 ^ offset >> 63).cast_unsigned(), packed);
    }

    /// Adds the move of a stored mapping by its pending flip number `flip`, if there is one.
    pub(super) fn add_flip(&mut self, meta: &MachineMeta, id: &[u8], stored: &Mapping, flip: u16) {
        if let Some((member, (before, after))) = stored.member.zip(stored.moved_by_flip(flip)) {
            let flip = (member.migration.0, member.wave.0.into(), flip.into());
            self.add(meta, flip, id, Some(&before), Some(&after));
        }
    }

    /// Adds the moves by all pending flips of a stored mapping, and returns the effective mapping.
    pub(super) fn add_pending(&mut self, meta: &MachineMeta, id: &[u8], stored: Mapping) -> Mapping {
        let Some(member) = stored.member else { return stored };
        let migration = meta.migrations.get(member.migration);
        let Some(wave) = migration.and_then(|migration| migration.wave(member.wave)) else { return stored };
        for seen in member.flips_seen..wave.state.flips {
            self.add_flip(meta, id, &stored, seen + 1);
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
        let state = |(hub, status, scope, labels, registration): State| {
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
                registration_id: registration.map(str::to_owned),
            }
        };
        let groups =
            self.0.into_iter().map(|(((migration, wave, flip), before, after), (base_epoch, packed))| {
                let (before, after) = (before.map(state), after.map(state));
                ChangeGroup { before, after, devices: packed.into(), base_epoch, migration, wave, flip }
            });
        let mut resolved = Vec::with_capacity(groups.len());
        resolved.extend(groups);
        resolved
    }
}

/// Returns the largest size of a packed device. It decides where rows end, so it is part of the format.
pub(super) fn device_bytes_max(group: &ChangeGroup) -> usize {
    let has_registrations = group.before.iter().chain(&group.after).any(|s| s.registration_id.is_some());
    1 + 128 + 10 + if has_registrations { 1 + 2 * (1 + 128) } else { 0 }
}

/// Turns a group's state into that of the device with this registration ID.
pub(super) fn with_registration(mut state: DeviceState, id: &[u8]) -> DeviceState {
    if state.registration_id.as_deref() == Some(OWN_REGISTRATION) {
        state.registration_id = Some(String::from_utf8_lossy(id).into_owned());
    }
    state
}

/// An ID, an epoch, and the registration IDs before and after.
type Device<'a> = (&'a [u8], u64, [&'a [u8]; 2]);

/// Removes the first device from `packed`.
pub(super) fn take_device<'a>(packed: &mut &'a [u8], base_epoch: u64) -> Result<Device<'a>, RowDamage> {
    let mut take = || {
        let mut text =
            || packed.split_off_first().and_then(|length| packed.split_off(..usize::from(*length)));
        let first = text()?;
        let [old, new, id] = if first.is_empty() { [text()?, text()?, text()?] } else { [first; 3] };
        let registrations = [old, new].map(|own| if own.is_empty() { id } else { own });
        let zigzag = decode_varint(packed).ok()?;
        Some((id, base_epoch.wrapping_add(zigzag >> 1 ^ (zigzag & 1).wrapping_neg()), registrations))
    };
    take().ok_or_else(|| RowDamage::new(TableId::Changes, "a packed device is incomplete"))
}
