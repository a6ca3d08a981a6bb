//! Finds members that have moved to new addresses.
//!
//! Candidate addresses come from `--bootstrap`, `--join` and incoming `Hello` calls. A node uses one only if the member
//! responds there and not at its registered address, so a working host name is kept. This allows an election. The
//! leader then commits the new addresses to the membership.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_store::raft::BerthNode;
use futures_util::future::join_all;
use openraft::ServerState;
use parking_lot::Mutex;

use super::bootstrap::StartMode;
use super::changes::Changes;
use super::membership::{FIELD_BYTES_MAX, MembershipManager, NODES_MAX};
use super::network::PeerLinks;

const INTERVAL: Duration = Duration::from_millis(250);

/// Peer addresses that may differ from the membership.
#[derive(Default)]
pub(super) struct AddressBook {
    advertised: OnceLock<String>,
    /// Unverified addresses from `Hello` calls, by node name.
    announced: Mutex<BTreeMap<String, String>>,
    /// Verified addresses, by node ID.
    moved: Mutex<BTreeMap<u64, String>>,
}

impl AddressBook {
    /// Returns this node's peer address. It is empty until Raft runs.
    pub(super) fn advertised(&self) -> String {
        self.advertised.get().cloned().unwrap_or_default()
    }

    pub(super) fn announce(&self, name: String, addr: String) {
        if addr.is_empty() || name.len().max(addr.len()) > FIELD_BYTES_MAX {
            return;
        }
        let mut announced = self.announced.lock();
        if announced.len() > NODES_MAX {
            // Members repeat their addresses with every probe.
            announced.clear();
        }
        announced.insert(name, addr);
    }

    pub(super) fn announced(&self) -> Vec<String> {
        self.announced.lock().values().cloned().collect()
    }

    pub(super) fn moved(&self, id: u64) -> Option<String> {
        self.moved.lock().get(&id).cloned()
    }
}

#[derive(Clone)]
pub(super) struct Discovery {
    pub links: Arc<PeerLinks>,
    pub membership: MembershipManager,
    pub start: StartMode,
    pub local: BerthNode,
}

impl Discovery {
    /// Runs until Raft's runtime shuts down.
    pub(super) async fn run(self, mut changes: Changes) {
        let addresses = self.links.addresses();
        let _ = addresses.advertised.set(self.local.peer_addr.clone());
        loop {
            let (stored, is_leader) = {
                let metrics = changes.borrow_and_update();
                (Arc::clone(&metrics.membership_config), metrics.state == ServerState::Leader)
            };
            let members = stored.membership();
            addresses.moved.lock().retain(|id, _| members.get_node(id).is_some());
            self.links.stalled_members.lock().retain(|id| members.get_node(id).is_some());
            self.links.detector().retain_members(|id| members.get_node(&id).is_some());
            join_all(members.nodes().map(|(id, node)| self.update_member(*id, node, is_leader))).await;
            if let Ok(Err(_)) = tokio::time::timeout(INTERVAL, changes.changed()).await {
                return;
            }
        }
    }

    async fn update_member(&self, id: u64, registered: &BerthNode, is_leader: bool) {
        let Some(found) = self.locate(id, registered).await else { return };
        let (moved, name) = (&self.links.addresses().moved, &registered.name);
        let (peer, client) = (found.peer_addr.clone(), found.client_addr.clone());
        if peer == registered.peer_addr {
            moved.lock().remove(&id);
        } else if moved.lock().insert(id, peer.clone()).as_ref() != Some(&peer) {
            tracing::info!("node {name} has moved from {} to {peer}", registered.peer_addr);
        }
        if is_leader && found != *registered {
            match self.membership.set_addresses(id, found).await {
                Ok(()) => tracing::info!(peer, client, "registered the new addresses of node {name}"),
                Err(error) => {
                    tracing::debug!(%error, "cannot register the addresses of node {name}; will retry")
                }
            }
        }
    }

    /// Returns the member with its current addresses, if it responds.
    async fn locate(&self, id: u64, registered: &BerthNode) -> Option<BerthNode> {
        if *registered == self.local {
            return Some(self.local.clone());
        }
        if let Some(found) = self.query(id, &registered.peer_addr).await {
            return Some(found);
        }
        let candidates = self.candidates(registered);
        let responses = join_all(candidates.iter().map(|addr| self.query(id, addr))).await;
        let found = responses.into_iter().flatten().next()?;
        // The member may have started after the first query.
        Some(self.query(id, &registered.peer_addr).await.unwrap_or(found))
    }

    /// Returns other possible addresses of a member. Configured addresses come first.
    fn candidates(&self, member: &BerthNode) -> Vec<String> {
        let mut candidates = match &self.start {
            StartMode::Single => Vec::new(),
            StartMode::Bootstrap(list) | StartMode::Rejoin(list) => {
                list.iter().filter(|(name, _)| *name == member.name).map(|(_, addr)| addr.clone()).collect()
            }
            StartMode::Join(addrs) => addrs.clone(),
        };
        candidates.extend(match member.name == self.local.name {
            true => Some(self.local.peer_addr.clone()),
            false => self.links.addresses().announced.lock().get(&member.name).cloned(),
        });
        candidates.retain(|addr| *addr != member.peer_addr);
        candidates.dedup();
        candidates
    }

    async fn query(&self, id: u64, addr: &str) -> Option<BerthNode> {
        let hello = self.links.hello_member_at(id, addr).await.filter(|hello| !hello.cluster.is_empty())?;
        Some(BerthNode { name: hello.name, peer_addr: addr.to_owned(), client_addr: hello.client_addr })
    }
}
