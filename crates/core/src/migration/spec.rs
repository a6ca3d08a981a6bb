//! The specification of a migration.

use super::{Ramp, TrafficStep};
use crate::risk::RiskKinds;
use crate::topology::edit::ObjectRef;
use crate::{
    DeviceId, Hub, HubName, HubNo, Labels, Mapping, RouteKey, ScopeName, Stamp, StampName, Status, Topology,
};

pub const MIGRATION_NAME_BYTES_MAX: usize = 128;
pub const WAVES_MAX: usize = 64;
/// Maximum routes per migration.
pub const ROUTES_MAX: usize = 16;
/// Maximum total length of the route keys, so that a spec fits in one row.
pub const ROUTES_BYTES_MAX: usize = 1_024;
/// Makes digests independent of the hashes for selectors and waves.
const DIGEST_SALT: u64 = 3;
/// The denominator of all shares. One part is 0.01%.
pub const SHARE_PARTS: u16 = 10_000;

/// The immutable parameters of a migration.
///
/// Plan tokens hash the `Debug` output. Renaming a field or a nested type invalidates them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MigrationSpec {
    /// Display name. Need not be unique.
    pub name: String,
    pub mode: Mode,
    pub population: Population,
    pub target: Target,
    /// Wave sizes in release order. The last must be [`WaveSize::Rest`].
    pub waves: Vec<WaveSize>,
    /// Routes to switch to the target stamp: with the last wave of a cut-over, or on completion of a
    /// handover.
    pub routes: Vec<RouteKey>,
    /// Traffic Manager changes to apply in order, after the routes. At most [`super::TRAFFIC_STEPS_MAX`].
    pub traffic: Vec<TrafficStep>,
    /// Cordon the source when the migration is created.
    pub cordons_source: bool,
    /// Allow reservations beyond the target's hard limit.
    pub overcommits: bool,
    /// The leader stages, starts, advances and completes the migration without operator commands.
    pub is_automatic: bool,
    pub ramp: Ramp,
    /// For a listed population that was planned: sealing fails unless the staged members match.
    pub planned: Option<Members>,
    /// Delete each member's registration record, so that DPS assigns the target without calling the source hub.
    /// Only for an evacuation. Requires feature level 5.
    pub is_source_lost: bool,
    /// The first value of [`super::MigrationHead::accepted`].
    pub accepted: RiskKinds,
}

/// The fingerprint of a member set.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Members {
    pub members: u64,
    /// The wrapping sum of [`device_digest`] over all members, which is independent of their order.
    pub digest: u64,
}

pub fn device_digest(device: &DeviceId) -> u64 {
    stable_hash(device, DIGEST_SALT)
}

impl MigrationSpec {
    /// Returns true if devices on `hub` need not move. The selected source hub never qualifies, even if it is
    /// in the target stamp.
    pub fn is_at_target(&self, topology: &Topology, hub: HubNo) -> bool {
        let is_source = match &self.population {
            Population::Selected(selector) => {
                let name = topology.hub(hub).map(|hub| &hub.name);
                selector.hub.is_some() && selector.hub.as_ref() == name
            }
            Population::Listed => false,
        };
        !is_source && self.target.includes(topology, hub)
    }

    /// Returns true for an automatic, single-wave cut-over that cordons and empties a whole hub or stamp.
    ///
    /// The source may be lost, so an evacuation also takes members of other migrations. See
    /// [`super::Migrations::can_take_over`].
    pub fn is_evacuation(&self) -> bool {
        let is_single_flip =
            self.mode == Mode::CutOver && self.is_automatic && self.waves == [WaveSize::Rest];
        is_single_flip && self.cordons_source && self.whole_source().is_some()
    }

    /// Returns the selector if it names a hub or a stamp, and has no other filter.
    fn whole_source(&self) -> Option<&Selector> {
        let Population::Selected(selector) = &self.population else { return None };
        let Selector { hub, stamp, scope, labels, status, parts, is_everything: _ } = selector;
        let is_unfiltered = scope.is_none() && labels.is_empty() && status.is_none() && parts.is_none();
        (is_unfiltered && (hub.is_some() || stamp.is_some())).then_some(selector)
    }

    /// Returns true if the selector takes all devices of `hub` or its stamp.
    pub fn selects_all_of(&self, topology: &Topology, hub: &Hub) -> bool {
        let Some(selector) = self.whole_source() else { return false };
        match &selector.hub {
            Some(name) => *name == hub.name,
            None => selector.stamp.as_ref() == topology.stamp(hub.stamp).map(|stamp| &stamp.name),
        }
    }

    /// Returns true if this is an evacuation of `hub` or its stamp.
    pub fn evacuates(&self, topology: &Topology, hub: &Hub) -> bool {
        self.is_evacuation() && self.selects_all_of(topology, hub)
    }

    /// Returns true if this is an evacuation with `hub` as a lost source.
    pub fn declares_lost(&self, topology: &Topology, hub: &Hub) -> bool {
        self.is_source_lost && self.evacuates(topology, hub)
    }

    pub fn refers_to(&self, object: &ObjectRef) -> bool {
        let selector = match &self.population {
            Population::Selected(selector) => Some(selector),
            Population::Listed => None,
        };
        match object {
            ObjectRef::Hub(name) => {
                matches!(&self.target, Target::Hub(target) if target == name)
                    || selector.is_some_and(|selector| selector.hub.as_ref() == Some(name))
            }
            ObjectRef::Stamp(name) => {
                matches!(&self.target, Target::Stamp(target) if target == name)
                    || selector.is_some_and(|selector| selector.stamp.as_ref() == Some(name))
            }
            ObjectRef::Scope(name) => selector.is_some_and(|selector| selector.scope.as_ref() == Some(name)),
            ObjectRef::Route(key) => self.routes.contains(key),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Mode {
    /// Each mapping changes after the device has registered at the target.
    Handover = 0,
    /// All mappings of a wave change at one revision.
    CutOver = 1,
}

impl Mode {
    pub fn from_byte(byte: u8) -> Option<Self> {
        [Self::Handover, Self::CutOver].into_iter().find(|mode| *mode as u8 == byte)
    }
}

/// The devices to migrate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Population {
    /// The caller lists the devices during staging.
    Listed,
    /// The leader stages the devices that match.
    Selected(Selector),
}

/// A device filter. Every field that is set must match.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Selector {
    pub hub: Option<HubName>,
    pub stamp: Option<StampName>,
    pub scope: Option<ScopeName>,
    pub labels: Labels,
    pub status: Option<Status>,
    /// Selects a deterministic sample of this share, out of [`SHARE_PARTS`].
    pub parts: Option<u16>,
    /// Confirms that an unbounded selector is intended.
    pub is_everything: bool,
}

impl Selector {
    /// Returns true if no filter is set, apart from `parts`.
    pub fn is_unbounded(&self) -> bool {
        let Self { hub, stamp, scope, labels, status, parts: _, is_everything: _ } = self;
        hub.is_none() && stamp.is_none() && scope.is_none() && labels.is_empty() && status.is_none()
    }

    /// `labels` must be the device's labels.
    pub fn matches(
        &self,
        topology: &Topology,
        device: &DeviceId,
        mapping: &Mapping,
        labels: &Labels,
    ) -> bool {
        self.matches_hub(topology, mapping.hub) && self.matches_device(topology, device, mapping, labels)
    }

    /// Applies the filters for hub and stamp.
    pub(crate) fn matches_hub(&self, topology: &Topology, hub: Option<HubNo>) -> bool {
        let hub = hub.and_then(|no| topology.hub(no));
        let stamp = hub.and_then(|hub| topology.stamp(hub.stamp));
        self.hub.as_ref().is_none_or(|name| hub.is_some_and(|hub| hub.name == *name))
            && self.stamp.as_ref().is_none_or(|name| stamp.is_some_and(|stamp| stamp.name == *name))
    }

    /// Applies the other filters.
    pub(crate) fn matches_device(
        &self,
        topology: &Topology,
        device: &DeviceId,
        mapping: &Mapping,
        labels: &Labels,
    ) -> bool {
        let scope = || mapping.scope.and_then(|no| topology.scope(no));
        self.scope.as_ref().is_none_or(|name| scope().is_some_and(|scope| scope.name == *name))
            && labels.contains_all(&self.labels)
            && self.status.is_none_or(|status| mapping.status == status)
            && self.parts.is_none_or(|parts| share_bucket(device, 0) < parts)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Hub(HubName),
    /// Any hub of this stamp that has capacity.
    Stamp(StampName),
}

impl Target {
    /// Returns the target stamp, or the stamp of the target hub.
    pub fn stamp<'t>(&self, topology: &'t Topology) -> Option<&'t Stamp> {
        match self {
            Self::Hub(name) => topology.stamp(topology.hub_named(name)?.stamp),
            Self::Stamp(name) => topology.stamp_named(name),
        }
    }

    pub fn includes(&self, topology: &Topology, hub: HubNo) -> bool {
        let Some(hub) = topology.hub(hub) else { return false };
        match self {
            Self::Hub(name) => hub.name == *name,
            Self::Stamp(name) => topology.stamp(hub.stamp).is_some_and(|stamp| stamp.name == *name),
        }
    }
}

/// The size of a wave. A device joins the first wave that accepts it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WaveSize {
    /// This many devices, in staging order.
    Devices(u64),
    /// A deterministic sample of this share, out of [`SHARE_PARTS`].
    Parts(u16),
    /// All remaining devices.
    Rest,
}

/// Maps a device to a bucket in `0..SHARE_PARTS`. The result must be the same on all machines and in all
/// versions.
///
/// Different salts give independent buckets, so a sample can be sampled again.
pub fn share_bucket(device: &DeviceId, salt: u64) -> u16 {
    u16::try_from(stable_hash(device, salt) % u64::from(SHARE_PARTS)).unwrap_or_default()
}

pub(crate) fn stable_hash(device: &DeviceId, salt: u64) -> u64 {
    // FNV-1a mixes the high bits of short strings poorly, so the MurmurHash3 finalizer follows it.
    let mut hash = 0xcbf2_9ce4_8422_2325 ^ salt.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    for byte in device.as_str().bytes() {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x0000_0100_0000_01b3);
    }
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xff51_afd7_ed55_8ccd);
    hash = (hash ^ (hash >> 33)).wrapping_mul(0xc4ce_b9fe_1a85_ec53);
    hash ^ (hash >> 33)
}
