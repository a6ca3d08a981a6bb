//! Writes checkpoints on a dedicated thread, so a slow disk blocks no other work.

use super::checkpoint::{CapturedState, CheckpointOutcome, Checkpointer};
use super::{DiskError, DiskHandle};
use crate::pages::Root;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use tokio::sync::oneshot;

/// A newer checkpoint includes everything in an older one, so a longer queue would only retain memory.
const QUEUED_MAX: usize = 1;

type Job = Box<dyn FnOnce(&mut Checkpointer) + Send>;

pub struct CheckpointWriter {
    jobs: mpsc::SyncSender<Job>,
    thread: JoinHandle<Checkpointer>,
    disk: DiskHandle,
}

impl CheckpointWriter {
    pub fn start(checkpointer: Checkpointer) -> Result<Self, DiskError> {
        let disk = checkpointer.disk();
        let (jobs, queue) = mpsc::sync_channel::<Job>(QUEUED_MAX);
        let mut checkpointer = checkpointer;
        let thread = std::thread::Builder::new().name("berth-pages".to_owned()).spawn(move || {
            for job in queue {
                // The allocator keeps the free memory of an idle thread, but releases that of a finished one.
                std::thread::scope(|scope| {
                    scope.spawn(|| job(&mut checkpointer));
                });
            }
            checkpointer
        });
        let thread = thread.map_err(|e| DiskError::io("start a thread to write", disk.dir().path(), e))?;
        Ok(Self { jobs, thread, disk })
    }

    pub fn disk(&self) -> DiskHandle {
        self.disk.clone()
    }

    /// Queues a checkpoint and holds `root` until it starts. Returns `None` if one is already queued.
    ///
    /// If the channel closes without a result, the writer thread has died and the process must exit.
    pub fn submit<M: Send + Sync + 'static>(
        &self,
        root: Arc<Root<M>>,
        meta: Vec<u8>,
    ) -> Option<oneshot::Receiver<Result<CheckpointOutcome, DiskError>>> {
        let (sender, outcome) = oneshot::channel();
        let (running, finished) = mpsc::channel::<()>();
        let job: Job = Box::new(move |checkpointer| {
            let _running = running;
            // This must come first. Writing starts sled threads, which can adopt the sparse blocks and never free them.
            root.defragment();
            let state = CapturedState::new(&root, &meta);
            drop(root);
            let result = checkpointer.write(state);
            // The checkpoint is valid even if the caller no longer waits for it.
            let _ = sender.send(result);
        });
        match self.jobs.try_send(job) {
            Ok(()) if berth_host::is_simulated() => {
                let _ = finished.recv();
                Some(outcome)
            }
            // If the writer is dead, dropping the job closes the result channel.
            Ok(()) | Err(mpsc::TrySendError::Disconnected(_)) => Some(outcome),
            Err(mpsc::TrySendError::Full(_)) => None,
        }
    }

    /// Blocks until queued checkpoints finish, then returns the checkpointer. Returns `None` if the thread
    /// panicked.
    pub fn stop(self) -> Option<Checkpointer> {
        drop(self.jobs);
        self.thread.join().ok()
    }
}
