//! Measures the data directory, so that status calls and scrapes never wait for the disk.

use std::sync::Arc;

use berth_io::blocking::{FILE_TIMEOUT, SharedReads};
use berth_store::disk::FreeSpace;
use berth_store::log::LogStore;
use parking_lot::Mutex;

use super::Monitor;

/// The last measurement. Clones share it.
#[derive(Clone)]
pub(crate) struct DiskGauge {
    reads: Arc<SharedReads<Result<(FreeSpace, u64), String>>>,
    /// The free space and the size of the log.
    last: Arc<Mutex<Option<(FreeSpace, u64)>>>,
}

impl DiskGauge {
    pub(super) fn new() -> Self {
        Self { reads: Arc::new(SharedReads::new(FILE_TIMEOUT)), last: Arc::default() }
    }

    pub(crate) fn free_space(&self) -> Option<FreeSpace> {
        self.last.lock().map(|(free, _)| free)
    }

    pub(crate) fn log_bytes(&self) -> u64 {
        self.last.lock().map_or(0, |(_, bytes)| bytes)
    }
}

impl Monitor {
    /// Updates the gauge and returns the free space.
    pub(crate) async fn measure_disk(&self, log: &LogStore) -> Result<FreeSpace, String> {
        let (machine, log) = (self.machine.clone(), log.clone());
        // The size of the log needs a lock that Raft holds while it writes.
        #[expect(clippy::disallowed_methods, reason = "it runs on its own thread")]
        let measure = move || {
            machine.check_files(|| log.files());
            Ok((machine.free_space().map_err(|error| error.to_string())?, log.on_disk_bytes()))
        };
        let measured = self.disk.reads.run("", measure).await.map_err(|error| error.to_string())??;
        *self.disk.last.lock() = Some(measured);
        Ok(measured.0)
    }
}
