//! Feature levels make all nodes apply the same rules while they run different builds.

use berth_core::LEVEL_FLOOR;

use super::checkpoint::feature_level_of;
use super::meta::MachineMeta;

/// The level of a new cluster, and the default if none is recorded.
pub const FIRST_LEVEL: u32 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FeatureLevels {
    /// The cluster's level, or 0 before the genesis entry.
    pub active: u32,
    /// The highest level that this build supports. It also supports all lower ones.
    pub supported: u32,
}

/// The cluster's feature level is too high for this build.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the cluster is at feature level {}, but this version supports at most {}: install the version that \
     the other nodes run",
    .0.active, .0.supported
)]
pub struct UnsupportedLevel(pub FeatureLevels);

impl FeatureLevels {
    pub(super) fn from_meta(meta: &MachineMeta, known: u32) -> Self {
        Self { active: meta.cluster.map_or(0, |cluster| cluster.feature_level), supported: known }
    }

    pub(super) fn from_checkpoint(meta: &[u8], known: u32) -> Self {
        Self { active: feature_level_of(meta), supported: known }
    }

    /// Returns true if the cluster exists, and this build may not serve at its level.
    ///
    /// A test imitates an earlier release by supporting less than the floor. Such a node serves at its own level.
    pub fn is_below_floor(self) -> bool {
        (FIRST_LEVEL..LEVEL_FLOOR.min(self.supported)).contains(&self.active)
    }

    /// Fails if this build does not support the active level.
    pub(super) fn check(self) -> Result<(), UnsupportedLevel> {
        if self.active > self.supported { Err(UnsupportedLevel(self)) } else { Ok(()) }
    }
}
