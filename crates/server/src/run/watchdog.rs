//! Detects a client runtime or a log sync that makes no progress. Such a node may not lead.
//!
//! Raft has its own threads, so it keeps sending heartbeats when every client thread is blocked. No election would follow.
//! Heartbeats do not wait for the disk either.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use berth_consensus::raft::RaftNode;
use berth_edge::tasks::Task;
use berth_store::log::LogStore;
use tokio::runtime::Handle;
use tokio::sync::watch;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Consecutive checks without progress that make a stall. Unlike a timer, a count ignores a pause of the whole process.
const STALL_CHECKS: u32 = 20;
/// Consecutive checks that find the same sync pending. A slow disk still finishes syncs, which restarts the count.
const HUNG_SYNC_CHECKS: u32 = 40;

/// Watches the current runtime from Raft's threads. The result is true during a stall.
pub(super) fn start(raft: &Arc<RaftNode>) -> watch::Receiver<bool> {
    let (stalled, receiver) = watch::channel(false);
    let shared = (Arc::downgrade(raft), Handle::current(), stalled);
    let task = Task::restartable(shared, |(raft, clients, stalled)| watch_runtime(raft, clients, stalled));
    raft.spawn("thread-watchdog", task);
    receiver
}

async fn watch_runtime(raft: Weak<RaftNode>, clients: Handle, stalled: watch::Sender<bool>) {
    let (mut probe, mut work, mut missed) = (clients.spawn(async {}), Duration::ZERO, 0_u32);
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // An idle runtime runs the probe. An overloaded one may not reach it, but finishes other tasks.
        let previous_work = std::mem::replace(&mut work, finished_work(&clients));
        let has_run = probe.is_finished();
        missed = if has_run || work != previous_work { 0 } else { missed.saturating_add(1) };
        if has_run {
            probe = clients.spawn(async {});
        }
        let Some(raft) = raft.upgrade() else { return };
        let is_stalled = missed >= STALL_CHECKS;
        raft.links().has_blocked_clients.store(is_stalled, Ordering::Relaxed);
        match (stalled.send_replace(is_stalled), is_stalled) {
            (false, true) => tracing::error!(
                "the threads that serve clients have made no progress for {} s; restart this node",
                (CHECK_INTERVAL * STALL_CHECKS).as_secs()
            ),
            (true, false) => tracing::info!("the threads that serve clients run again"),
            _ => {}
        }
    }
}

/// Watches the log's syncs. It must not run on Raft's threads, which a sync can block.
pub(super) async fn watch_syncs(raft: Arc<RaftNode>, log: LogStore) {
    let mut previous = None;
    let mut missed = 0_u32;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let pending = log.pending_sync();
        missed = if pending.is_some() && pending == previous { missed.saturating_add(1) } else { 0 };
        previous = pending;
        let is_hung = missed >= HUNG_SYNC_CHECKS;
        match (raft.links().has_hung_sync.swap(is_hung, Ordering::Relaxed), is_hung) {
            (false, true) => tracing::error!(
                "no sync of the log has finished for {} s; check the disk of this node",
                (CHECK_INTERVAL * HUNG_SYNC_CHECKS).as_secs()
            ),
            (true, false) => tracing::info!("the disk syncs the log again"),
            _ => {}
        }
    }
}

/// Returns the total run time of tasks. It does not grow while a task blocks its thread.
fn finished_work(runtime: &Handle) -> Duration {
    let metrics = runtime.metrics();
    (0..metrics.num_workers()).map(|worker| metrics.worker_total_busy_duration(worker)).sum()
}
