//! Provides the connections over which a follower forwards calls to the leader.

use std::sync::Arc;

use berth_consensus::raft::dial::lazy_channel;
use berth_consensus::raft::identity::SharedIdentity;
use berth_consensus::raft::{Dial, MachineView, RaftNode};
use berth_edge::listener::{LeaderRoute, Upstream};
use parking_lot::Mutex;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;

/// Follows the leader that Raft reports.
pub(super) struct LeaderLink {
    pub(super) raft: Arc<RaftNode>,
    pub(super) identity_store: SharedIdentity,
    pub(super) view: Arc<dyn MachineView>,
    pub(super) dial: Arc<dyn Dial>,
    /// The peer address and channel for unary calls and for streams. Imports must not delay single writes.
    pub(super) channels: [Mutex<Option<(String, Channel)>>; 2],
}

impl Upstream for LeaderLink {
    fn leader_id(&self) -> Option<u64> {
        self.raft.leadership().map(|leadership| leadership.leader)
    }

    fn route(&self, streaming: bool) -> Option<LeaderRoute> {
        let (leader_id, leader) = self.raft.leader().filter(|(id, _)| *id != self.raft.id())?;
        let addr = self.identity_store.peer_addr(leader_id).unwrap_or(leader.peer_addr);
        let channel = match &mut *self.channels[usize::from(streaming)].lock() {
            Some((known, channel)) if *known == addr => channel.clone(),
            slot => {
                let channel = lazy_channel(&self.dial, &addr).ok()?;
                *slot = Some((addr, channel.clone()));
                channel
            }
        };
        let mut envelope = MetadataMap::new();
        self.identity_store.add_envelope(leader_id, self.view.as_ref(), &mut envelope);
        Some(LeaderRoute {
            leader_id,
            client_addr: leader.client_addr,
            cluster_id: self.view.cluster_id()?.to_string(),
            channel,
            envelope: envelope.into_headers(),
        })
    }
}
