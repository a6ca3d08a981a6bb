//! Reports changes of the role, the vote, the leader and the membership.
//!
//! openraft publishes its server metrics at each contact with the leader too. One task filters those out, so that an append
//! does not wake every background task of a follower.

use berth_edge::tasks::{Task, Tasks};
use berth_store::raft::BerthConfig;
use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use super::machine::Raft;

/// Holds no time of the last contact. The channel closes when Raft stops.
pub(super) type Changes = watch::Receiver<RaftServerMetrics<BerthConfig>>;

pub(super) fn watch(raft: &Raft, tasks: &mut Tasks) -> Changes {
    let mut metrics = raft.server_metrics();
    let without_contact = |metrics: &RaftServerMetrics<BerthConfig>| RaftServerMetrics {
        last_leader_contact: None,
        ..metrics.clone()
    };
    let (sender, changes) = watch::channel(without_contact(&metrics.borrow_and_update()));
    let filter = async move {
        while metrics.changed().await.is_ok() {
            let latest = without_contact(&metrics.borrow_and_update());
            if *sender.borrow() != latest {
                sender.send_replace(latest);
            }
        }
    };
    tasks.spawn("raft-changes", Task::essential(filter));
    changes
}
