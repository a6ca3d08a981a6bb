//! Stages members: groups devices by source and proposes them in chunks.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use berth_consensus::directory::{Directory, data_loss};
use berth_core::migration::{MemberSource, MigrationSpec, WaveCursor, choose_target};
use berth_core::{
    ChunkNo, DeviceId, HubNo, MigrationAction, MigrationNo, Outcome, Rejection, StageChunk, View, WaveNo,
};
use berth_proto::error::ApiError;
use berth_store::machine::ViewQuery;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, poll};
use parking_lot::Mutex;

use crate::members::propose;

/// Maximum devices per chunk. One log entry stages, updates or finalizes a chunk, and reads wait while it is
/// applied. Ten times this size would add noticeable latency.
const CHUNK_DEVICES_MAX: usize = 1_000;
/// Maximum chunks in flight, which matches the limit on log entries in flight.
const IN_FLIGHT_MAX: usize = 4;
/// Maximum buffered devices over all sources. Beyond it, partial chunks are sent.
const BUFFERED_MAX: usize = 100_000;

#[derive(Debug)]
pub enum StagingError {
    /// No target hub has capacity.
    NoCapacity {
        /// The hub that devices would leave.
        source: String,
    },
    /// The migration does not accept members now.
    Refused(Rejection),
    /// A proposal failed, or its outcome is unknown.
    Failed(ApiError),
}

#[derive(Debug, Default)]
pub struct StagingProgress {
    pub accepted: u64,
    /// Rejected devices with their tags. The caller drains this list.
    pub refused: Vec<(u64, DeviceId, Rejection)>,
}

/// The order in which the caller pushes devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StagingOrder {
    /// In the order of the directory's pages.
    ByPage,
    /// The stager buffers many devices and sorts them by page, because a page write costs the same for one
    /// device as for all.
    Unordered,
}

/// Adds devices to one migration.
pub struct Stager {
    directory: Directory,
    migration: MigrationNo,
    spec: Arc<MigrationSpec>,
    actor: String,
    reason: String,
    order: StagingOrder,
    waves: WaveCursor,
    buffered: BTreeMap<MemberSource, Vec<BufferedDevice>>,
    buffered_count: usize,
    in_flight: VecDeque<ChunkInFlight>,
    next: u32,
    staged: StagingProgress,
}

struct BufferedDevice {
    device: DeviceId,
    wave: WaveNo,
    /// The caller's identifier for the device.
    tag: u64,
}

struct ChunkInFlight {
    source: MemberSource,
    members: Vec<BufferedDevice>,
    /// The mutex only makes the future `Sync`.
    result: Mutex<BoxFuture<'static, Result<Result<Outcome, Rejection>, ApiError>>>,
}

impl Stager {
    /// Returns `None` if the migration does not exist.
    pub fn new(
        directory: &Directory,
        migration: MigrationNo,
        (actor, reason): (&str, &str),
        order: StagingOrder,
    ) -> Option<Self> {
        let snapshot = directory.newest();
        let current = snapshot.migrations().get(migration)?;
        Some(Self {
            directory: directory.clone(),
            migration,
            spec: Arc::clone(&current.spec),
            actor: actor.to_owned(),
            reason: reason.to_owned(),
            order,
            waves: WaveCursor::resume(current),
            buffered: BTreeMap::new(),
            buffered_count: 0,
            in_flight: VecDeque::new(),
            next: current.head.chunks,
            staged: StagingProgress::default(),
        })
    }

    pub fn progress(&mut self) -> &mut StagingProgress {
        &mut self.staged
    }

    /// Buffers a device, and sends chunks as they fill.
    pub async fn push(
        &mut self,
        device: DeviceId,
        source: MemberSource,
        tag: u64,
    ) -> Result<(), StagingError> {
        let wave = if source.is_retired { self.waves.last() } else { self.waves.assign(&device) };
        let buffered = self.buffered.entry(source).or_default();
        buffered.push(BufferedDevice { device, wave, tag });
        self.buffered_count += 1;
        match self.order {
            StagingOrder::ByPage if buffered.len() >= CHUNK_DEVICES_MAX => self.send(source).await,
            StagingOrder::ByPage if self.buffered_count > BUFFERED_MAX => {
                let fullest = self.buffered.iter().max_by_key(|(_, buffered)| buffered.len());
                let fullest = fullest.map_or(source, |(fullest, _)| *fullest);
                self.send(fullest).await
            }
            StagingOrder::Unordered if self.buffered_count >= BUFFERED_MAX => self.send_all().await,
            _ => Ok(()),
        }
    }

    /// Sends all buffered devices and waits for the results.
    pub async fn finish(&mut self) -> Result<(), StagingError> {
        loop {
            self.send_all().await?;
            match self.in_flight.pop_front() {
                Some(sent) => self.await_chunk(sent).await?,
                None => return Ok(()),
            }
        }
    }

    /// Sends all buffered devices, grouped by page.
    async fn send_all(&mut self) -> Result<(), StagingError> {
        if self.order == StagingOrder::Unordered && self.buffered_count > CHUNK_DEVICES_MAX {
            let snapshot = self.directory.newest();
            for buffered in self.buffered.values_mut() {
                buffered.sort_by_cached_key(|buffered| snapshot.page_of_device(&buffered.device));
            }
        }
        while let Some(source) = self.buffered.keys().next().copied() {
            self.send(source).await?;
        }
        Ok(())
    }

    /// Sends one chunk from `source`, limited by the target's free capacity.
    async fn send(&mut self, source: MemberSource) -> Result<(), StagingError> {
        while self.in_flight.len() >= IN_FLIGHT_MAX {
            if let Some(sent) = self.in_flight.pop_front() {
                self.await_chunk(sent).await?;
            }
        }
        let snapshot = self.directory.newest();
        let name = |no| snapshot.topology().hub(no).map(|hub| hub.name.clone());
        let Some(source_name) = name(source.hub) else {
            // The hub was deleted, so it has no devices.
            self.buffered_count -= self.buffered.remove(&source).map_or(0, |removed| removed.len());
            return Ok(());
        };
        let query = TargetQuery { spec: &self.spec, source };
        let target = snapshot.view(query).map_err(|damage| StagingError::Failed(data_loss(&damage)))?;
        let Some((target_name, capacity)) = target.and_then(|(hub, capacity)| Some((name(hub)?, capacity)))
        else {
            // A chunk in flight may be rejected and leave capacity free.
            if let Some(sent) = self.in_flight.pop_front() {
                return self.await_chunk(sent).await;
            }
            return Err(StagingError::NoCapacity { source: source_name.to_string() });
        };
        let members = self.take(source, usize::try_from(capacity).unwrap_or(usize::MAX));
        if members.is_empty() {
            return Ok(());
        }
        let chunk = StageChunk {
            chunk: ChunkNo(self.next),
            source: source_name,
            target: target_name,
            members: members.iter().map(|buffered| (buffered.device.clone(), buffered.wave)).collect(),
        };
        self.next += 1;
        let (directory, migration) = (self.directory.clone(), self.migration);
        let (actor, reason) = (self.actor.clone(), self.reason.clone());
        let mut result = async move {
            propose(&directory, (&actor, &reason), migration, None, MigrationAction::Stage(chunk)).await
        }
        .boxed();
        // Poll once, so that chunks are proposed in order.
        let result = match poll!(&mut result) {
            std::task::Poll::Ready(ready) => std::future::ready(ready).boxed(),
            std::task::Poll::Pending => result,
        };
        self.in_flight.push_back(ChunkInFlight { source, members, result: Mutex::new(result) });
        Ok(())
    }

    /// Removes up to `capacity` devices of a source from the buffer.
    fn take(&mut self, source: MemberSource, capacity: usize) -> Vec<BufferedDevice> {
        let Some(mut buffered) = self.buffered.remove(&source) else { return Vec::new() };
        let rest = buffered.split_off(buffered.len().min(capacity).min(CHUNK_DEVICES_MAX));
        if !rest.is_empty() {
            self.buffered.insert(source, rest);
        }
        self.buffered_count -= buffered.len();
        buffered
    }

    /// Waits for a chunk's result. After a rejection, buffers the devices that can be retried.
    async fn await_chunk(&mut self, sent: ChunkInFlight) -> Result<(), StagingError> {
        let ChunkInFlight { source, members, result } = sent;
        let rejection = match result.into_inner().await.map_err(StagingError::Failed)? {
            Ok(_) => {
                self.staged.accepted += members.len() as u64;
                return Ok(());
            }
            Err(rejection) => rejection,
        };
        // Later chunks are now out of sequence and must be sent again.
        let later: Vec<ChunkInFlight> = self.in_flight.drain(..).collect();
        for sent in later {
            match sent.result.into_inner().await.map_err(StagingError::Failed)? {
                Ok(_) => self.staged.accepted += sent.members.len() as u64,
                Err(_) => self.put_back(sent.source, sent.members),
            }
        }
        match rejection {
            Rejection::Batch { items } => {
                let mut refused: BTreeMap<u32, Rejection> =
                    items.into_iter().map(|item| (item.index, item.rejection)).collect();
                let mut valid = Vec::with_capacity(members.len());
                for (index, buffered) in (0u32..).zip(members) {
                    match refused.remove(&index) {
                        Some(rejection) => {
                            self.staged.refused.push((buffered.tag, buffered.device, rejection))
                        }
                        None => valid.push(buffered),
                    }
                }
                self.put_back(source, valid);
            }
            // They could not take over another migration's reservations, so they need free capacity.
            Rejection::Full { .. } => self.put_back(MemberSource { reserved_at: None, ..source }, members),
            Rejection::OutOfTurn { .. } => self.put_back(source, members),
            other => return Err(StagingError::Refused(other)),
        }
        // The barrier makes the local chunk count current.
        let fresh = self.directory.barrier().await.map_err(StagingError::Failed)?;
        self.next =
            fresh.snapshot.migrations().get(self.migration).map_or(0, |migration| migration.head.chunks);
        Ok(())
    }

    fn put_back(&mut self, source: MemberSource, members: Vec<BufferedDevice>) {
        if members.is_empty() {
            return;
        }
        self.buffered_count += members.len();
        let buffered = self.buffered.entry(source).or_default();
        let later = std::mem::replace(buffered, members);
        buffered.extend(later);
    }
}

/// Selects the target hub for devices from `source`.
struct TargetQuery<'a> {
    spec: &'a MigrationSpec,
    source: MemberSource,
}

impl ViewQuery for TargetQuery<'_> {
    type Output = Option<(HubNo, u64)>;

    fn run(self, view: &impl View) -> Self::Output {
        choose_target(view, self.spec, self.source)
    }
}
