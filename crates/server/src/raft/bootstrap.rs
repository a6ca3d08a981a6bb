//! Determines a node's ID and cluster at startup: from its data directory, by bootstrapping, or by joining.
//!
//! The *founders* are the initial members of a cluster. They are numbered from 1 in name order, and the first
//! one initializes the cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::internal as pb;
use berth_store::raft::{BerthNode, LogId, SnapshotHandle, SnapshotMeta};
use tonic::Code;
use uuid::Uuid;

use super::identity::{IdentityError, read_uuid, uuid_bytes};
use super::machine::MachineView;
use super::network::{PEERS_QUERIED_MAX, PeerLinks};
use super::snapshot;

/// Timeout for all founders to start.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(600);
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// ID of the first founder, and of a single node.
const SINGLE_ID: u64 = 1;
/// Attempts between progress messages.
const LOG_EVERY: u32 = 100;

/// Selects how a node with an empty data directory gets its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// Forms a single-node cluster.
    Single,
    /// Forms a cluster from these names and peer addresses, which include this node.
    Bootstrap(Vec<(String, String)>),
    /// Joins an existing cluster through these peer addresses, tried in order.
    Join(Vec<String>),
}

#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    /// Bootstrapping would split an existing cluster.
    #[error(
        "node {name} at {addr} already belongs to cluster {cluster}; start with --join {addr} instead of \
         --bootstrap"
    )]
    ClusterExists { name: String, addr: String, cluster: Uuid },
    #[error("--bootstrap {0}")]
    InvalidList(String),
    #[error("--bootstrap lists {addr} as node {listed}, but it is node {found}; correct the list")]
    WrongName { addr: String, listed: String, found: String },
    #[error("the initial members {missing:?} did not respond within {} minutes; start them, then restart this node", BOOTSTRAP_TIMEOUT.as_secs() / 60)]
    FoundersMissing { missing: Vec<String> },
    #[error("cannot join the cluster through {addr}: {cause}")]
    NotAdmitted { addr: String, cause: String },
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Failure to replace lost pages with a peer's checkpoint.
#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("no other node has a copy")]
    NoPeers,
    /// Holds the error of each peer that was tried.
    #[error(
        "no peer has a usable checkpoint ({}); restart this node when such a peer is running",
        .0.join("; ")
    )]
    NoUsableCheckpoint(Vec<String>),
}

/// The result of [`resolve_node`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedNode {
    pub node_id: u64,
    /// Set only on the node that must initialize the cluster.
    pub initial_members: Option<BTreeMap<u64, BerthNode>>,
}

/// Determines the node's ID, bootstrapping or joining a cluster if necessary.
///
/// `cluster_id` is a random ID for a new cluster. `has_log` is true if the log holds a vote or entries.
/// `enable_hello` is called once the node may respond to `Hello`.
pub async fn resolve_node(
    links: &PeerLinks,
    start: &StartMode,
    local: &BerthNode,
    cluster_id: Uuid,
    has_log: bool,
    enable_hello: impl FnOnce(),
) -> Result<ResolvedNode, BootstrapError> {
    let identity_store = links.identity_store();
    let identity = identity_store.identity();
    // A node that stopped before it participated repeats its start under the same ID. A vote or an entry
    // proves participation, even if the node had no time to record that in its identity.
    if let (Some(node_id), true) = (identity.node_id, identity.has_participated || has_log) {
        enable_hello();
        return Ok(ResolvedNode { node_id, initial_members: None });
    }
    let cluster_id = identity.cluster.unwrap_or(cluster_id);
    match start {
        StartMode::Single => match identity.node_id {
            // An earlier join was interrupted. That cluster may already count this node as a member.
            Some(node_id) if node_id != SINGLE_ID => {
                enable_hello();
                Ok(ResolvedNode { node_id, initial_members: None })
            }
            _ => {
                identity_store.update(|identity| {
                    identity.node_id = Some(SINGLE_ID);
                    identity.cluster = Some(cluster_id);
                })?;
                enable_hello();
                Ok(ResolvedNode {
                    node_id: SINGLE_ID,
                    initial_members: Some([(SINGLE_ID, local.clone())].into()),
                })
            }
        },
        StartMode::Bootstrap(list) => bootstrap(links, list, local, cluster_id, enable_hello).await,
        StartMode::Join(addrs) => {
            enable_hello();
            join(links, addrs, local).await
        }
    }
}

/// Fetches a peer's latest checkpoint into the staging area of `view`.
///
/// A node calls this if it lost its pages but kept its log. Its applied position jumps ahead, while its log
/// and vote are unchanged. A checkpoint that ends before `purged` is skipped, because it would leave a gap
/// before the log.
pub async fn fetch_checkpoint(
    links: &PeerLinks,
    view: &dyn MachineView,
    purged: Option<LogId>,
) -> Result<(SnapshotMeta, SnapshotHandle), FetchError> {
    let peers = links.identity_store().identity().peers;
    if peers.is_empty() {
        return Err(FetchError::NoPeers);
    }
    let mut errors = Vec::new();
    for (peer, addr) in peers.into_iter().take(PEERS_QUERIED_MAX) {
        let received = match links.fetch_snapshot(peer, &addr).await {
            Ok(parts) => snapshot::receive(view, parts, purged).await,
            Err(status) => Err(status),
        };
        match received {
            Ok(received) => return Ok((received.meta, received.handle)),
            Err(status) => {
                tracing::warn!(peer, addr, status = %status.message(), "peer has no usable checkpoint");
                errors.push(format!("node {peer} at {addr}: {}", status.message()));
            }
        }
    }
    Err(FetchError::NoUsableCheckpoint(errors))
}

async fn bootstrap(
    links: &PeerLinks,
    list: &[(String, String)],
    local: &BerthNode,
    cluster_id: Uuid,
    enable_hello: impl FnOnce(),
) -> Result<ResolvedNode, BootstrapError> {
    let founders = number_founders(list, local)?;
    let node_id = founders
        .iter()
        .find_map(|(id, (name, _))| (*name == local.name).then_some(*id))
        .ok_or_else(|| BootstrapError::InvalidList(format!("does not list this node, {:?}", local.name)))?;

    let identity_store = links.identity_store();
    // Check for an existing cluster before enabling `Hello`. Nodes that are still down are checked later by
    // the first founder, which waits for all of them.
    for (name, addr) in founders.values().filter(|(name, _)| *name != local.name) {
        if let Ok(hello) = links.hello(addr).await {
            check_founder(name, addr, identity_store.identity().cluster, &hello)?;
        }
    }
    identity_store.update(|identity| {
        identity.node_id = Some(node_id);
        identity.peers = founders
            .iter()
            .filter(|(id, _)| **id != node_id)
            .map(|(id, (_, addr))| (*id, addr.clone()))
            .collect();
    })?;
    identity_store.expect_founders(founders.keys().copied().filter(|id| *id != node_id).collect());
    enable_hello();
    let lowest = founders.keys().next().copied();
    if lowest != Some(node_id) {
        return Ok(ResolvedNode { node_id, initial_members: None });
    }

    let mut nodes = BTreeMap::from([(node_id, local.clone())]);
    let ready = tokio::time::timeout(BOOTSTRAP_TIMEOUT, async {
        let mut attempt = 0u32;
        while nodes.len() < founders.len() {
            for (id, (name, addr)) in &founders {
                if nodes.contains_key(id) {
                    continue;
                }
                if let Ok(hello) = links.hello(addr).await {
                    check_founder(name, addr, Some(cluster_id), &hello)?;
                    let node = BerthNode {
                        name: name.clone(),
                        peer_addr: addr.clone(),
                        client_addr: hello.client_addr.clone(),
                    };
                    nodes.insert(*id, node);
                } else if attempt.is_multiple_of(LOG_EVERY) {
                    tracing::info!(node = name, addr, "waiting for an initial member to start");
                }
            }
            attempt = attempt.wrapping_add(1);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok::<_, BootstrapError>(())
    })
    .await;
    match ready {
        Ok(result) => result?,
        Err(_) => {
            let missing = founders.into_iter().filter(|(id, _)| !nodes.contains_key(id));
            return Err(BootstrapError::FoundersMissing {
                missing: missing.map(|(_, (name, _))| name).collect(),
            });
        }
    }
    identity_store.update(|identity| identity.cluster = Some(cluster_id))?;
    Ok(ResolvedNode { node_id, initial_members: Some(nodes) })
}

/// Assigns IDs to the founders in name order, starting at 1.
fn number_founders(
    list: &[(String, String)],
    local: &BerthNode,
) -> Result<BTreeMap<u64, (String, String)>, BootstrapError> {
    let mut names: Vec<_> = list.to_vec();
    names.sort();
    if let Some(pair) = names.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(BootstrapError::InvalidList(format!("lists {:?} twice", pair[0].0)));
    }
    if names.len() > super::membership::NODES_MAX {
        let max = super::membership::NODES_MAX;
        return Err(BootstrapError::InvalidList(format!("lists {} nodes (maximum {max})", names.len())));
    }
    let numbered = (1..).zip(names).map(|(id, (name, addr))| {
        // This node's advertised address overrides the list.
        let addr = if name == local.name { local.peer_addr.clone() } else { addr };
        (id, (name, addr))
    });
    Ok(numbered.collect())
}

fn check_founder(
    listed: &str,
    addr: &str,
    ours: Option<Uuid>,
    hello: &pb::HelloResponse,
) -> Result<(), BootstrapError> {
    let (name, addr) = (hello.name.clone(), addr.to_owned());
    if let Some(cluster) = read_uuid(&hello.cluster).filter(|&theirs| Some(theirs) != ours) {
        return Err(BootstrapError::ClusterExists { name, addr, cluster });
    }
    if name != listed {
        return Err(BootstrapError::WrongName { addr, listed: listed.to_owned(), found: name });
    }
    Ok(())
}

/// Tries `addrs` round-robin until one admits this node or the timeout expires.
async fn join(
    links: &PeerLinks,
    addrs: &[String],
    local: &BerthNode,
) -> Result<ResolvedNode, BootstrapError> {
    let identity_store = links.identity_store();
    let request = pb::JoinRequest {
        name: local.name.clone(),
        incarnation: uuid_bytes(Some(identity_store.identity().incarnation)),
        peer_addr: local.peer_addr.clone(),
        client_addr: local.client_addr.clone(),
        forwarded: false,
        feature_level: links.view().feature_levels().supported,
    };
    let mut last_error = String::new();
    let attempts = async {
        let mut attempt = 0u32;
        loop {
            let mut foreign_errors = 0;
            for addr in addrs {
                let status = match links.join(addr, request.clone()).await {
                    Ok(response) => return Ok((addr, response)),
                    Err(status) => status,
                };
                last_error = format!("{addr}: {}", status.message());
                // Retry if the peer is starting, electing, bootstrapping or slow. The join may already have
                // succeeded, but it is idempotent: every node returns the same ID for the same data
                // directory.
                if !matches!(status.code(), Code::Unavailable | Code::DeadlineExceeded) {
                    // Every node of a cluster would repeat a Berth error. An error from an unrelated server
                    // applies only to that address.
                    if !matches!(ApiError::from(&status), ApiError::Foreign { .. }) {
                        return Err(not_admitted(addr, status.message().to_owned()));
                    }
                    foreign_errors += 1;
                }
                if attempt.is_multiple_of(LOG_EVERY) {
                    tracing::info!(addr, why = status.message(), "waiting to be admitted");
                }
            }
            if foreign_errors == addrs.len() {
                return Err(not_admitted(&addrs.join(", "), format!("last error: {last_error}")));
            }
            attempt = attempt.wrapping_add(1);
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    };
    let (addr, response) = match tokio::time::timeout(JOIN_TIMEOUT, attempts).await {
        Ok(response) => response?,
        Err(_) => {
            let cause = format!("timed out after {} s; last error: {last_error}", JOIN_TIMEOUT.as_secs());
            return Err(not_admitted(&addrs.join(", "), cause));
        }
    };
    let cluster = read_uuid(&response.cluster)
        .ok_or_else(|| not_admitted(addr, "the response has no cluster ID".to_owned()))?;
    identity_store.update(|identity| {
        identity.node_id = Some(response.node_id);
        identity.cluster = Some(cluster);
    })?;
    Ok(ResolvedNode { node_id: response.node_id, initial_members: None })
}

fn not_admitted(addr: &str, cause: String) -> BootstrapError {
    BootstrapError::NotAdmitted { addr: addr.to_owned(), cause }
}
