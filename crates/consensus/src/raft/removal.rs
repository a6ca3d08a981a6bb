//! Detects that this node was removed from the cluster, and notifies superseded nodes.
//!
//! A removed node gets no notification. Its heartbeats stop, as in a partition. A node without heartbeats
//! therefore requests a read index from its peers, and the leader rejects that request if the node is no
//! longer a member.

use std::sync::Arc;
use std::time::Duration;

use berth_store::raft::BerthNode;
use futures_util::future::join_all;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;

use super::machine::Raft;
use super::network::{PEERS_QUERIED_MAX, PeerLinks};
use super::peer_service::PeerPort;

/// Time without a heartbeat before the node queries its peers. An election normally takes less.
const SILENCE_MAX: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs until the cluster rejects this node or Raft stops.
pub(super) async fn watch(raft: Raft, links: Arc<PeerLinks>, port: Arc<PeerPort>) {
    let expulsion = links.identity_store().expulsion();
    while expulsion.borrow().is_none() {
        tokio::time::sleep(POLL_INTERVAL).await;
        let state = raft.metrics().borrow_watched().state;
        match state {
            ServerState::Shutdown => return,
            ServerState::Leader => continue,
            _ if port.silence() < SILENCE_MAX => continue,
            _ => {}
        }
        for (peer, peer_addr) in links.identity_store().identity().peers.into_iter().take(PEERS_QUERIED_MAX) {
            // `read_index` records a removal in the identity store. Other results are irrelevant.
            let _ = links.read_index(peer, &BerthNode { peer_addr, ..BerthNode::default() }, 0).await;
        }
    }
}

/// Probes the addresses that the cluster had before its restore. A superseded node stops when it receives the probe.
///
/// Old nodes may not know any current address. A majority of them would otherwise run as a second cluster.
/// Another restore may have started at one of the `configured` addresses while it could not reach this node.
pub(super) async fn notify_former_peers(links: Arc<PeerLinks>, configured: Vec<String>) {
    let notify = async |addr: String| loop {
        links.hello_former_peer(&addr).await;
        tokio::time::sleep(POLL_INTERVAL).await;
    };
    let mut addrs = links.identity_store().identity().former_peers;
    if !addrs.is_empty() {
        addrs.extend(configured);
    }
    join_all(addrs.into_iter().map(notify)).await;
}
