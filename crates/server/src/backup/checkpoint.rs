//! Forces a checkpoint, for a backup or a shutdown.

use std::time::Duration;

use berth_store::machine::MachineHandle;
use tokio::time::timeout;

/// Raft ignores a checkpoint request while another checkpoint is running, so the request is repeated.
const CHECKPOINT_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Requests checkpoints until one covers all entries applied before this call. Returns false if Raft has
/// stopped.
///
/// Raft silently drops a request while the previous checkpoint is running, and for a moment afterwards.
pub(crate) async fn checkpoint_all<Fut, E>(machine: &MachineHandle, request: impl Fn() -> Fut) -> bool
where
    Fut: Future<Output = Result<(), E>>,
{
    let applied = *machine.applied().borrow();
    let mut checkpointed = machine.checkpointed();
    while *checkpointed.borrow_and_update() < applied {
        if request().await.is_err() {
            return false;
        }
        let _ = timeout(CHECKPOINT_RETRY_INTERVAL, checkpointed.changed()).await;
    }
    true
}
