//! Keeps the history within its size limit.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::Directory;
use berth_consensus::raft::RaftNode;
use berth_store::payload::Payload;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A trim also frees this fraction of the limit, so that trims are rare.
const SLACK_DIVISOR: u64 = 32;

/// Deletes the oldest records while this node leads.
pub(super) async fn trim_history(raft: Arc<RaftNode>, directory: Directory, bytes_max: u64) -> ! {
    loop {
        if raft.is_leader() && directory.newest().history_bytes() > bytes_max {
            let trim = Payload::trim_history(directory.now().0, bytes_max - bytes_max / SLACK_DIVISOR);
            match raft.membership().write(trim).await {
                Ok(_) => {
                    let up_to_revision = directory.newest().history_start().map(|start| start.revision);
                    tracing::info!(up_to_revision, bytes_max, "trimmed the history to `store.history_mib`");
                    continue;
                }
                Err(error) => tracing::debug!(%error, "cannot trim the history yet"),
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
