//! Provides the connections over which a node forwards calls to other nodes.

use std::collections::HashMap;
use std::sync::Arc;

use berth_consensus::raft::dial::lazy_channel;
use berth_consensus::raft::identity::SharedIdentity;
use berth_consensus::raft::{Dial, MachineView, RaftNode};
use berth_edge::listener::{PeerRoute, Upstream};
use parking_lot::Mutex;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

/// Old addresses leave the cache only when it is full.
const CHANNELS_MAX: usize = 32;

/// Follows the leader and the members that Raft reports.
pub(super) struct LeaderLink {
    pub(super) raft: Arc<RaftNode>,
    pub(super) identity_store: SharedIdentity,
    pub(super) view: Arc<dyn MachineView>,
    pub(super) dial: Arc<dyn Dial>,
    /// The shared channels, by peer address and by whether they carry bulk data. Bulk data must not delay
    /// single writes.
    pub(super) channels: Mutex<HashMap<(String, bool), Channel>>,
}

impl LeaderLink {
    fn shared_channel(&self, addr: String, is_bulk: bool) -> Option<Channel> {
        let key = (addr, is_bulk);
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(&key) {
            return Some(channel.clone());
        }
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        let channel = lazy_channel(&self.dial, &key.0).ok()?;
        channels.insert(key, channel.clone());
        Some(channel)
    }

    fn peer_route(&self, node_id: u64, client_addr: String, channel: Channel) -> Option<PeerRoute> {
        let mut envelope = MetadataMap::new();
        self.identity_store.add_envelope(node_id, self.view.as_ref(), &mut envelope);
        let cluster_id = self.view.cluster_id()?.to_string();
        Some(PeerRoute { node_id, client_addr, cluster_id, channel, envelope: envelope.into_headers() })
    }
}

impl Upstream for LeaderLink {
    fn leader_id(&self) -> Option<u64> {
        self.raft.leadership().map(|leadership| leadership.leader)
    }

    fn route(&self, streaming: bool) -> Option<PeerRoute> {
        let (leader_id, leader) = self.raft.leader().filter(|(id, _)| *id != self.raft.id())?;
        let addr = self.identity_store.peer_addr(leader_id).unwrap_or(leader.peer_addr);
        self.peer_route(leader_id, leader.client_addr, self.shared_channel(addr, streaming)?)
    }

    fn route_to(&self, node_id: u64, streaming: bool) -> Option<PeerRoute> {
        if node_id == self.raft.id() {
            return None;
        }
        let node = self.raft.status().members.into_iter().find(|member| member.id == node_id)?.node;
        let addr = self.identity_store.peer_addr(node_id).unwrap_or(node.peer_addr);
        // An unread export would fill the flow-control window of a shared connection. `limits.bulk` bounds exports.
        let channel =
            if streaming { lazy_channel(&self.dial, &addr).ok() } else { self.shared_channel(addr, true) };
        self.peer_route(node_id, node.client_addr, channel?)
    }
}
