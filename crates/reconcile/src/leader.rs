//! The loop shared by the background tasks of reconciliation and migration.

use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use berth_consensus::directory::Directory;
use berth_consensus::raft::RaftNode;
use tokio::time::timeout;

const LEADER_CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Runs `task(term)` during each term in which this node is the leader. Never returns.
///
/// The task starts after a read barrier, so it sees all writes of earlier leaders. When the term ends, the task is
/// dropped and not polled again. It must therefore be cancel-safe.
pub async fn while_leading<F: Future<Output = ()>>(
    raft: &RaftNode,
    directory: &Directory,
    mut task: impl FnMut(u64) -> F,
) {
    loop {
        if let Some(term) = raft.leading_term()
            && directory.barrier().await.is_ok()
        {
            let mut task = Box::pin(task(term));
            let mut guarded = poll_fn(|context| match raft.leading_term() == Some(term) {
                true => task.as_mut().poll(context),
                false => Poll::Ready(()),
            });
            // The timeout repeats the term check while the task is idle.
            while timeout(LEADER_CHECK_INTERVAL, &mut guarded).await.is_err() {}
        }
        tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
    }
}
