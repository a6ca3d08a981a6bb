//! Consistent reads of the directory from any thread, without waiting for the writer.

use std::sync::Arc;

use berth_core::doubt::Doubt;
use berth_core::migration::{Chunk, MemberOutcome, Migrations, TwinMark};
use berth_core::{
    ChunkNo, DeviceId, DeviceIdRef, HubNo, LabelSetNo, Labels, Mapping, MigrationNo, RegistrationId,
    Revision, ScopeNo, Seats, StampNo, Topology, View,
};
use tokio::sync::watch;

use super::checkpoint;
use super::keys;
use super::meta::{ClusterIdentity, MachineMeta};
use super::recount::recount;
use super::view::{self, RowDamage, RowView};
use crate::pages::{Root, RootReader, TableId};
use crate::raft::LogId;

/// The progress of the state machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct MachinePosition {
    /// The last applied entry.
    pub applied: Option<LogId>,
    /// The last accepted command.
    pub revision: Revision,
    /// Snapshots installed by this process.
    pub installs: u64,
}

/// A cheaply cloneable read handle.
#[derive(Clone)]
pub struct DirectoryReader {
    published: RootReader<MachineMeta>,
    position: watch::Receiver<MachinePosition>,
}

impl DirectoryReader {
    pub(crate) fn new(
        published: RootReader<MachineMeta>,
        position: watch::Receiver<MachinePosition>,
    ) -> Self {
        Self { published, position }
    }

    /// Returns the newest revision. Hold it for one request only, because it keeps replaced pages in memory.
    pub fn snapshot(&self) -> Snapshot {
        Snapshot { root: self.published.root() }
    }

    /// Watches the position, which changes after each published root.
    pub fn position(&self) -> watch::Receiver<MachinePosition> {
        self.position.clone()
    }
}

/// The directory at one revision. Its methods return [`RowDamage`] if a row fails to decode.
#[derive(Clone)]
pub struct Snapshot {
    pub(super) root: Arc<Root<MachineMeta>>,
}

/// A query on a [`View`]. This is a trait because a closure cannot be generic over the view type.
pub trait ViewQuery {
    type Output;

    fn run(self, view: &impl View) -> Self::Output;
}

/// The incrementally maintained state does not match the rows.
#[derive(Debug, thiserror::Error)]
pub enum RecountError {
    #[error(transparent)]
    Row(#[from] RowDamage),
    #[error(
        "the rows' digest is {actual:032x}, but {expected:032x} was expected; this node must be rebuilt \
         from its peers"
    )]
    Digest { actual: u128, expected: u128 },
    #[error(
        "the counters of hubs, stamps, scopes or label sets differ from a recount; this node must be rebuilt from its peers"
    )]
    Counters,
    #[error(
        "the members of migration {migration} differ from a recount; this node must be rebuilt from its peers"
    )]
    Members { migration: MigrationNo },
}

impl Snapshot {
    pub(super) fn rows(&self) -> &Root<MachineMeta> {
        &self.root
    }

    pub fn meta(&self) -> &MachineMeta {
        self.root.meta()
    }

    /// Revision of the last accepted command.
    pub fn revision(&self) -> Revision {
        self.root.meta().revision
    }

    /// `None` until the genesis entry is applied.
    pub fn cluster(&self) -> Option<ClusterIdentity> {
        self.root.meta().cluster
    }

    pub fn device<'a>(&self, id: impl Into<DeviceIdRef<'a>>) -> Result<Option<Mapping>, RowDamage> {
        view::device(&*self.root, self.migrations(), id.into().as_str().as_bytes())
    }

    /// Calls `visit` with each device's mapping, in the order of `ids`. Stops at the first damaged row.
    /// Earlier results remain valid. `visit` delays the writer, and must not call this method.
    pub fn devices<'a>(
        &self,
        ids: impl IntoIterator<Item = DeviceIdRef<'a>>,
        mut visit: impl FnMut(Option<&Mapping>),
    ) -> Result<(), RowDamage> {
        let hash_key = self.root.hash_key();
        let hashed_ids: Vec<(u64, &[u8])> = ids
            .into_iter()
            .map(|id| id.as_bytes())
            .map(|id| (keys::lowercase_hash(&hash_key, id), id))
            .collect();
        let mut damage = None;
        let migrations = self.migrations();
        self.root.get_all(TableId::Devices, &hashed_ids, |value| {
            if damage.is_some() {
                return;
            }
            match value.map(|row| view::decode_device(migrations, row)).transpose() {
                Ok(mapping) => visit(mapping.as_ref()),
                Err(error) => damage = Some(error),
            }
        });
        damage.map_or(Ok(()), Err)
    }

    /// The devices with registration ID `id` in `scope`, or in all scopes if it is `None`.
    pub fn registered(
        &self,
        id: &RegistrationId,
        scope: Option<ScopeNo>,
    ) -> Result<Vec<(ScopeNo, DeviceId, Mapping)>, RowDamage> {
        view::registered(&*self.root, self.migrations(), id, scope)
    }

    /// Runs `query` on this revision. Fails if the query read a damaged row.
    pub fn view<Q: ViewQuery>(&self, query: Q) -> Result<Q::Output, RowDamage> {
        let row_view = RowView::new(&*self.root, self.root.meta());
        let output = query.run(&row_view);
        match row_view.damage() {
            None => Ok(output),
            Some(damage) => Err(damage),
        }
    }

    pub fn device_count(&self) -> u64 {
        self.root.row_count(TableId::Devices)
    }

    /// The number of pages available through [`Snapshot::devices_in_page`].
    pub fn device_pages(&self) -> u32 {
        self.root.page_count(TableId::Devices)
    }

    /// The page that `id` hashes to, whether or not the device exists.
    pub fn page_of_device(&self, id: &DeviceId) -> u32 {
        let hash = keys::lowercase_hash(&self.root.hash_key(), keys::device(id));
        self.root.page_no(TableId::Devices, hash)
    }

    /// Visits the devices in one page. The order can differ between nodes.
    pub fn devices_in_page(&self, page: u32, mut visit: impl FnMut(&str, Mapping)) -> Result<(), RowDamage> {
        let Some(page) = self.root.rows_in_page(TableId::Devices, page) else { return Ok(()) };
        for (key, value) in page.rows() {
            let id = std::str::from_utf8(key).map_err(|e| RowDamage::new(TableId::Devices, e))?;
            visit(id, view::decode_device(self.migrations(), value)?);
        }
        Ok(())
    }

    pub fn migrations(&self) -> &Migrations {
        &self.root.meta().migrations
    }

    /// A chunk of a migration's members.
    pub fn chunk(&self, migration: MigrationNo, chunk: ChunkNo) -> Result<Option<Chunk>, RowDamage> {
        view::chunk(&*self.root, migration, chunk)
    }

    /// Returns the source and the target of a current or former member. It searches all chunks of the migration.
    pub fn member_hubs(&self, migration: MigrationNo, device: &str) -> Result<Option<[HubNo; 2]>, RowDamage> {
        let id = memchr::memmem::Finder::new(device);
        for number in 0..self.migrations().get(migration).map_or(0, |migration| migration.head.chunks) {
            let chunk =
                view::chunk_if(&*self.root, migration, ChunkNo(number), |piece| id.find(piece).is_some())?;
            if let Some(chunk) =
                chunk.filter(|chunk| chunk.members.iter().any(|(id, _)| id.as_str() == device))
            {
                return Ok(Some([chunk.source, chunk.target]));
            }
        }
        Ok(None)
    }

    /// Returns how a member left the migration. Only exceptions to the usual outcome are stored.
    pub fn member_outcome(
        &self,
        migration: MigrationNo,
        device: &DeviceId,
    ) -> Result<Option<MemberOutcome>, RowDamage> {
        view::member_outcome(&*self.root, migration, device.as_str().as_bytes())
    }

    pub fn twin_mark(
        &self,
        migration: MigrationNo,
        device: &DeviceId,
    ) -> Result<Option<TwinMark>, RowDamage> {
        view::twin_mark(&*self.root, migration, device)
    }

    /// Returns why the mapped hub could lose a write to this device.
    #[inline]
    pub fn doubt(&self, device: &str, mapping: &Mapping) -> Option<Doubt> {
        Doubt::of(self.topology(), self.migrations(), mapping, |no| self.outcome_of(no, device))
    }

    /// See [`Migrations::counting_as_unreachable`].
    pub fn counted_unreachable_by(&self, device: &str, mapping: &Mapping) -> Option<MigrationNo> {
        let outcome = |no| self.outcome_of(no, device);
        Some(self.migrations().counting_as_unreachable(self.topology(), mapping, outcome)?.head.no)
    }

    fn outcome_of(&self, migration: MigrationNo, device: &str) -> Option<MemberOutcome> {
        view::member_outcome(&*self.root, migration, device.as_bytes()).ok()?
    }

    pub fn topology(&self) -> &Topology {
        &self.root.meta().topology
    }

    pub fn labels(&self, no: LabelSetNo) -> Option<&Labels> {
        self.root.meta().label_sets.get(no)
    }

    /// Interned label sets, with their numbers.
    pub fn label_sets(&self) -> impl Iterator<Item = (LabelSetNo, &Labels)> {
        self.root.meta().label_sets.iter()
    }

    /// The number of label sets in use, without the empty one.
    pub fn label_set_count(&self) -> usize {
        self.root.meta().label_sets.count()
    }

    pub fn hub_seats(&self, hub: HubNo) -> Seats {
        self.root.meta().hub_seats(hub)
    }

    /// The number of devices in a scope.
    pub fn scope_devices(&self, scope: ScopeNo) -> u64 {
        self.root.meta().scope_devices(scope)
    }

    pub fn stamp_seats(&self, stamp: StampNo) -> Seats {
        self.root.meta().stamp_seats(stamp)
    }

    /// The digest of all replicated state. Replicas at the same applied index have the same digest.
    pub fn digest(&self) -> u128 {
        checkpoint::digest(&self.root)
    }

    /// The number of pages in all tables.
    pub fn page_count(&self) -> u64 {
        TableId::ALL.iter().map(|table| u64::from(self.root.page_count(*table))).sum()
    }

    /// Bytes of all live pages.
    pub fn live_bytes(&self) -> u64 {
        self.root.live_bytes()
    }

    /// Recomputes the digest and counters from the rows, and compares them with the maintained values.
    pub fn recount(&self) -> Result<(), RecountError> {
        let (actual, expected) = (self.root.recompute_digest(), self.root.digest());
        if actual != expected {
            return Err(RecountError::Digest { actual, expected });
        }
        // One thread leaves the other cores to the node's clients.
        let (counters, members) = recount(&self.root, self.topology(), self.migrations(), 1)?;
        if !counters.same_as(&self.root.meta().counters) {
            return Err(RecountError::Counters);
        }
        match members.find_mismatch(self.migrations()) {
            None => Ok(()),
            Some(migration) => Err(RecountError::Members { migration }),
        }
    }
}
