//! Loads the directory without a running node, from a backup or from a node's files.

use std::sync::Arc;

use berth_core::{FEATURE_LEVEL, REPLIES_MAX};
use berth_proto::internal;
use prost::Message;
use uuid::Uuid;

use super::checkpoint::{CheckpointError, decode_meta};
use super::keys;
use super::level::{FIRST_LEVEL, FeatureLevels};
use super::meta::{ClusterIdentity, MachineMeta};
use super::reader::Snapshot;
use super::restore::RestoreError;
use super::writer::EntryApplier;
use crate::disk::{self, ChunkLoader, DataDir, Manifest, OpenOptions};
use crate::log::{LogError, LogStore, PurgeGate};
use crate::pages::{HashKey, LoadedTables, Pages, TableId};
use crate::raft::Entry;

/// Entries read and applied at a time.
const REPLAY_BATCH: u64 = 32;

/// A verified, in-memory copy of a cluster's directory.
pub struct Image {
    pub(super) pages: Pages<MachineMeta>,
    pub(super) cluster: ClusterIdentity,
}

impl Image {
    /// Loads a stopped node's checkpoint and applies its entire log. Blocking.
    ///
    /// This includes entries above the commit index. A follower learns of a commit one message late, so those
    /// entries can be acknowledged writes.
    ///
    /// If the log is damaged, returns the checkpoint alone and a description of the damage.
    pub fn from_node(dir: &Arc<DataDir>) -> Result<(Self, Option<String>), RestoreError> {
        dir.make_room_to_start()?;
        let log = match LogStore::open(&dir.path().join("log"), PurgeGate::closed()) {
            Err(LogError::Damaged { detail, .. }) => {
                return Self::without_log(load_checkpoint(dir, None)?, detail);
            }
            log => log?,
        };
        let pages = load_checkpoint(dir, Some(&log))?;
        let applied = pages.root().meta().applied;
        let first = applied.map_or(0, |id| id.index + 1);
        if log.is_blank() || applied < log.purged() || log.unreachable_from(applied).is_some() {
            return Self::without_log(pages, format!("entries from index {first} are missing"));
        }
        let mut applier = EntryApplier::new(pages, FEATURE_LEVEL);
        if let Some(last) = log.last().filter(|last| Some(*last) > applied) {
            for from in (first..=last.index).step_by(REPLAY_BATCH as usize) {
                applier.apply(&log.read_entries(from..(from + REPLAY_BATCH).min(last.index + 1))?)?;
            }
        }
        Ok((Self::new(applier.pages)?, None))
    }

    /// Applies `entries` to `image`, or to an empty directory. They must include the genesis entry then.
    pub fn replay(image: Option<Self>, entries: &[Entry]) -> Result<Self, RestoreError> {
        let mut applier =
            EntryApplier::new(image.map_or_else(empty_pages, |image| image.pages), FEATURE_LEVEL);
        applier.apply(entries)?;
        Self::new(applier.pages)
    }

    pub fn snapshot(&self) -> Snapshot {
        Snapshot { root: Arc::clone(self.pages.root()) }
    }

    fn without_log(
        pages: Pages<MachineMeta>,
        damage: String,
    ) -> Result<(Self, Option<String>), RestoreError> {
        match Self::new(pages) {
            Ok(image) => Ok((image, Some(damage))),
            Err(_) => {
                Err(RestoreError::Invalid(format!("it has no checkpoint, and its log is damaged: {damage}")))
            }
        }
    }

    fn new(pages: Pages<MachineMeta>) -> Result<Self, RestoreError> {
        let cluster = pages.root().meta().cluster;
        let cluster = cluster.ok_or_else(|| RestoreError::Invalid("it has no cluster's data".to_owned()))?;
        Ok(Self { pages, cluster })
    }

    pub fn meta(&self) -> &MachineMeta {
        self.pages.root().meta()
    }

    pub fn cluster(&self) -> ClusterIdentity {
        self.cluster
    }

    pub fn device_count(&self) -> u64 {
        self.pages.root().row_count(TableId::Devices)
    }
}

/// Returns empty pages if there is no checkpoint, or if a complete log can replace a damaged one.
fn load_checkpoint(dir: &Arc<DataDir>, log: Option<&LogStore>) -> Result<Pages<MachineMeta>, RestoreError> {
    let expected = log.and_then(LogStore::watermark).map(|watermark| watermark.generation);
    match disk::open(dir, &OpenOptions { expected, ..OpenOptions::new(keys::row_hash) }) {
        Ok(opened) if opened.generation > 0 => decode_pages(opened.contents, &opened.meta),
        Err(error) if !error.is_damage() || log.is_none_or(|log| log.purged().is_some()) => Err(error.into()),
        _ => Ok(empty_pages()),
    }
}

fn empty_pages() -> Pages<MachineMeta> {
    Pages::new(HashKey([0; 16]), keys::row_hash, MachineMeta::new(REPLIES_MAX))
}

fn decode_pages(contents: LoadedTables, meta: &[u8]) -> Result<Pages<MachineMeta>, RestoreError> {
    FeatureLevels::from_checkpoint(meta, FEATURE_LEVEL).check()?;
    let meta = decode_meta(meta, &contents.rows(), REPLIES_MAX)?;
    Ok(Pages::from_contents(contents, meta))
}

/// Builds an [`Image`] from a snapshot, with the checks that a node runs at startup.
pub struct ImageLoader {
    manifest: Manifest,
    chunks: ChunkLoader,
}

impl ImageLoader {
    pub fn new(manifest: Manifest) -> Self {
        Self { chunks: ChunkLoader::new(&manifest, keys::row_hash), manifest }
    }

    pub fn add_chunk(&mut self, chunk: &[u8]) -> Result<(), RestoreError> {
        self.chunks.add_chunk(chunk).map_err(RestoreError::Invalid)
    }

    pub fn finish(self) -> Result<Image, RestoreError> {
        let contents = self.chunks.finish(&self.manifest).map_err(RestoreError::Invalid)?;
        Image::new(decode_pages(contents, &self.manifest.meta)?)
    }
}

/// Describes a checkpoint without reading its pages.
pub struct CheckpointSummary {
    pub cluster: ClusterIdentity,
    pub revision: u64,
    pub devices: u64,
}

impl CheckpointSummary {
    pub fn from_manifest(manifest: &Manifest) -> Result<Self, CheckpointError> {
        let meta = internal::CheckpointMeta::decode(&*manifest.meta)
            .map_err(|e| CheckpointError::Meta(e.to_string()))?;
        let id = Uuid::from_slice(&meta.cluster_id)
            .map_err(|e| CheckpointError::Meta(format!("cluster ID: {e}")))?;
        let feature_level = meta.feature_level.max(FIRST_LEVEL);
        Ok(Self {
            cluster: ClusterIdentity { id, restore_epoch: meta.restore_epoch, feature_level },
            revision: meta.revision,
            devices: manifest.row_counts[TableId::Devices.index()],
        })
    }
}
