//! Makes backups from this node's checkpoints. Reading the disk keeps no old revision in memory.

use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use berth_backup::file::{self, BackupError, Header, Written};
use berth_backup::keys::Recipients;
use berth_consensus::directory::{Directory, data_loss};
use berth_consensus::raft::{Clock, RaftNode};
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_store::disk::SnapshotReader;
use berth_store::machine::MachineHandle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::checkpoint::checkpoint_all;

const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Clone)]
pub struct BackupSource {
    directory: Directory,
    raft: Arc<RaftNode>,
    machine: MachineHandle,
    clock: Arc<dyn Clock>,
    /// One backup at a time leaves the other snapshot slots to followers.
    slot: Arc<Semaphore>,
}

/// The right to make this node's next backup.
pub struct Reservation {
    created_ms: u64,
    /// For a local backup, the last index in the log. Other backups have the consistency that the caller asked for.
    last_index: Option<u64>,
    _permit: OwnedSemaphorePermit,
}

/// A pinned checkpoint that is ready to be written as a backup.
pub struct PendingBackup {
    header: Header,
    snapshot: SnapshotReader,
    /// Entries that were in the log when a local backup began, and are not in the checkpoint.
    pub omitted_entries: u64,
    _reservation: Reservation,
}

impl BackupSource {
    pub fn new(
        directory: Directory,
        raft: Arc<RaftNode>,
        machine: MachineHandle,
        clock: Arc<dyn Clock>,
    ) -> Self {
        Self { directory, raft, machine, clock, slot: Arc::new(Semaphore::new(1)) }
    }

    pub async fn open(&self, consistency: Consistency) -> Result<PendingBackup, ApiError> {
        self.prepare(self.reserve(consistency).await?).await
    }

    /// Takes the backup slot and waits until the applied state satisfies `consistency`.
    pub async fn reserve(&self, consistency: Consistency) -> Result<Reservation, ApiError> {
        let permit = Arc::clone(&self.slot).try_acquire_owned().map_err(|_| ApiError::Overloaded {
            what: "concurrent backups on this node".to_owned(),
            limit: 1,
            retry_after: RETRY_DELAY,
        })?;
        let created_ms = self.clock.now_ms();
        // A local backup bypasses the read gate, so it works on a node that restarted without a quorum.
        if consistency != Consistency::Local {
            self.directory.read(consistency).await?;
        }
        if self.directory.newest().cluster().is_none() {
            return Err(ApiError::NotServing { state: "it has no cluster's data yet".to_owned() });
        }
        let last_index = self.raft.status().last_index.filter(|_| consistency == Consistency::Local);
        Ok(Reservation { created_ms, last_index, _permit: permit })
    }

    /// Waits for a checkpoint of all applied entries and pins it.
    pub async fn prepare(&self, reservation: Reservation) -> Result<PendingBackup, ApiError> {
        let (snapshot, index) = tokio::time::timeout(CHECKPOINT_TIMEOUT, self.pin_checkpoint())
            .await
            .map_err(|_| ApiError::NotServing {
                state: "its checkpoint timed out, so its disk may be full or slow".to_owned(),
            })??;
        let header =
            Header::new(snapshot.manifest(), reservation.created_ms).map_err(|error| data_loss(&error))?;
        let omitted_entries = reservation.last_index.map_or(0, |last| last.saturating_sub(index));
        Ok(PendingBackup { header, snapshot, omitted_entries, _reservation: reservation })
    }

    /// Returns the checkpoint and the index of its last entry.
    async fn pin_checkpoint(&self) -> Result<(SnapshotReader, u64), ApiError> {
        let mut deferrals = self.machine.checkpoint_deferrals();
        let is_complete = tokio::select! {
            biased;
            is_complete = checkpoint_all(&self.machine, || self.raft.checkpoint()) => is_complete,
            _ = deferrals.changed() => {
                let state = if self.machine.has_lost_files() {
                    "it has lost its data files and cannot make a backup, but `berth export` still works"
                } else {
                    "it needs more free disk space to make a backup"
                };
                return Err(ApiError::NotServing { state: state.to_owned() });
            }
        };
        if !is_complete {
            return Err(ApiError::NotServing { state: "it is stopping".to_owned() });
        }
        loop {
            // This fails while a newer checkpoint completes, or while followers use all snapshot slots.
            match self
                .machine
                .last_snapshot()
                .map(|(meta, handle)| (self.machine.send_snapshot(&handle), meta))
            {
                Some((Ok(snapshot), meta)) => {
                    return Ok((snapshot, meta.last_log_id.map_or(0, |id| id.index)));
                }
                _ => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}

impl PendingBackup {
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Writes the backup with [`file::write`]. Blocking.
    pub fn write(
        self,
        recipients: &Recipients,
        mut out: impl Write,
        on_progress: impl Fn(u64, u64),
    ) -> Result<Written, BackupError> {
        file::write(self.header, self.snapshot, recipients, &mut out, &on_progress)
    }
}
