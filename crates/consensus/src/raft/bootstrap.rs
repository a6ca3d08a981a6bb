//! Determines a node's ID and cluster at startup: from its data directory, by bootstrapping, or by joining.
//!
//! The *founders* are the initial members of a cluster. They are numbered from 1 in name order, and the first
//! one initializes the cluster. It does so only when every founder reports that it has no cluster. A founder that
//! lost its data therefore finds the existing cluster, and joins it under a new ID.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::internal as pb;
use berth_store::raft::{BerthNode, LogId, SnapshotHandle, SnapshotMeta};
use futures_util::future::BoxFuture;
use futures_util::future::join_all;
use tokio::time::Instant;
use tonic::Code;
use uuid::Uuid;

use super::identity::{IdentityError, read_uuid, uuid_bytes};
use super::machine::MachineView;
use super::network::{PEERS_QUERIED_MAX, PeerLinks};
use super::peer_service::FOUNDING_INDEX;
use super::{newcomer, snapshot};

/// Timeout for all founders to start, and for the removal of a wiped founder.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(600);
const JOIN_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// ID of the first founder, and of a single node.
const SINGLE_ID: u64 = 1;
/// Interval between repeated progress messages.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Names and peer addresses by node ID.
type Founders = BTreeMap<u64, (String, String)>;

/// Selects how a node with an empty data directory gets its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StartMode {
    /// Forms a single-node cluster.
    Single,
    /// Forms a cluster from these names and peer addresses, which include this node.
    Bootstrap(Vec<(String, String)>),
    /// Joins the cluster of these founders as `Bootstrap` does, but never forms one.
    Rejoin(Vec<(String, String)>),
    /// Joins an existing cluster through these peer addresses, tried in order.
    Join(Vec<String>),
}

impl StartMode {
    /// Returns the peer addresses in the settings.
    pub(super) fn addresses(&self) -> Vec<String> {
        match self {
            Self::Single => Vec::new(),
            Self::Bootstrap(list) | Self::Rejoin(list) => list.iter().map(|(_, addr)| addr.clone()).collect(),
            Self::Join(addrs) => addrs.clone(),
        }
    }
}

#[derive(Debug, thiserror::Error)]
pub enum BootstrapError {
    #[error("--bootstrap {0}")]
    InvalidList(String),
    #[error("--bootstrap lists {addr} as node {listed}, but it is node {found}; correct the list")]
    WrongName { addr: String, listed: String, found: String },
    #[error("the initial members {missing:?} did not respond within {} minutes; start them, then restart this node", BOOTSTRAP_TIMEOUT.as_secs() / 60)]
    FoundersMissing { missing: Vec<String> },
    #[error(
        "no node in --bootstrap responds with a cluster's data, and BERTH_JOIN_ONLY forbids a new cluster; start \
         or restore a node that has the data, or unset the variable to start empty"
    )]
    NoCluster,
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
    /// The feature levels that the other founders reported during this bootstrap, by node ID.
    pub founder_levels: BTreeMap<u64, u32>,
}

impl ResolvedNode {
    fn member(node_id: u64) -> Self {
        Self { node_id, initial_members: None, founder_levels: BTreeMap::new() }
    }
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
        newcomer::decide(links, start).await?;
        return Ok(ResolvedNode::member(node_id));
    }
    let cluster_id = identity.cluster.unwrap_or(cluster_id);
    // An earlier join or bootstrap was interrupted. That cluster may already count this node as a member.
    let keeps_id = match start {
        StartMode::Single => true,
        StartMode::Bootstrap(_) | StartMode::Rejoin(_) => identity.cluster.is_some(),
        StartMode::Join(_) => false,
    };
    if let Some(node_id) = identity.node_id.filter(|id| keeps_id && *id != SINGLE_ID) {
        enable_hello();
        return Ok(ResolvedNode::member(node_id));
    }
    match start {
        StartMode::Single => {
            identity_store.update(|identity| {
                identity.node_id = Some(SINGLE_ID);
                identity.cluster = Some(cluster_id);
            })?;
            enable_hello();
            let initial_members = Some([(SINGLE_ID, local.clone())].into());
            Ok(ResolvedNode { initial_members, ..ResolvedNode::member(SINGLE_ID) })
        }
        StartMode::Bootstrap(list) | StartMode::Rejoin(list) => {
            let may_form = matches!(start, StartMode::Bootstrap(_));
            bootstrap(links, list, local, cluster_id, may_form, enable_hello).await
        }
        StartMode::Join(addrs) => {
            enable_hello();
            join(links, addrs, local, JoinKind::New).await
        }
    }
}

/// Fetches a peer's latest checkpoint into the staging area of `view`.
///
/// A node calls this if it lost its pages but kept its log. Its applied position jumps ahead, while its log
/// and vote are unchanged. A checkpoint that ends before `purged` is skipped, because it would leave a gap
/// before the log.
pub fn fetch_checkpoint<'a>(
    links: &'a PeerLinks,
    view: &'a dyn MachineView,
    purged: Option<LogId>,
) -> BoxFuture<'a, Result<(SnapshotMeta, SnapshotHandle), FetchError>> {
    Box::pin(async move {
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
    })
}

async fn bootstrap(
    links: &PeerLinks,
    list: &[(String, String)],
    local: &BerthNode,
    cluster_id: Uuid,
    may_form: bool,
    enable_hello: impl FnOnce(),
) -> Result<ResolvedNode, BootstrapError> {
    let mut others = number_founders(list)?;
    let own_id = others.iter().find_map(|(id, (name, _))| (*name == local.name).then_some(*id));
    let (node_id, (_, listed_addr)) = own_id
        .and_then(|id| others.remove_entry(&id))
        .ok_or_else(|| BootstrapError::InvalidList(format!("does not list this node, {:?}", local.name)))?;
    let identity_store = links.identity_store();

    // Claim a founder's ID only if no cluster is visible. The first founder waits for that claim.
    let mut hellos = query_founders(links, &others).await?;
    if may_form && hellos.values().all(|hello| hello.cluster.is_empty()) {
        identity_store.update(|identity| {
            identity.node_id = Some(node_id);
            identity.peers = others.iter().map(|(id, (_, addr))| (*id, addr.clone())).collect();
        })?;
    }
    enable_hello();

    let mut wait = StartupWait::new(links);
    loop {
        let has_cluster =
            |hello: &&pb::HelloResponse| read_uuid(&hello.cluster).is_some_and(|id| id != cluster_id);
        let members: Vec<_> = hellos.values().filter(has_cluster).collect();
        if !members.is_empty() {
            // The first election may need this node's vote.
            let is_new = members.iter().copied().all(is_founding);
            if is_new && node_id != SINGLE_ID && identity_store.identity().node_id == Some(node_id) {
                break;
            }
            let addrs: Vec<_> = others.into_values().map(|(_, addr)| addr).collect();
            let local = BerthNode { peer_addr: listed_addr, ..local.clone() };
            return join(links, &addrs, &local, JoinKind::Founder).await;
        }
        let is_missing = |id: &u64| hellos.get(id).is_none_or(|hello| hello.node_id.is_none());
        let missing = others.iter().filter(|(id, _)| is_missing(id));
        let missing: Vec<_> = missing.map(|(_, (name, addr))| format!("{name} at {addr}")).collect();
        if may_form && missing.is_empty() {
            break;
        }
        let (reason, error) = match may_form {
            true => (
                format!("bootstrap waits for {}", missing.join(", ")),
                BootstrapError::FoundersMissing { missing },
            ),
            false => (BootstrapError::NoCluster.to_string(), BootstrapError::NoCluster),
        };
        if wait.started.elapsed() >= BOOTSTRAP_TIMEOUT {
            return Err(error);
        }
        wait.pause(&reason).await;
        hellos = query_founders(links, &others).await?;
    }

    let founder_levels = hellos.iter().map(|(id, hello)| (*id, hello.feature_level)).collect();
    if node_id != SINGLE_ID {
        identity_store.expect_founders(others.into_keys().collect());
        return Ok(ResolvedNode { founder_levels, ..ResolvedNode::member(node_id) });
    }
    // Let the other founders finish their last round, so that they can vote.
    tokio::time::sleep(RETRY_PAUSE).await;
    identity_store.update(|identity| identity.cluster = Some(cluster_id))?;
    let others = others.into_iter().zip(hellos.into_values()).map(|((id, (name, peer_addr)), hello)| {
        (id, BerthNode { name, peer_addr, client_addr: hello.client_addr })
    });
    let initial_members = Some(others.chain([(node_id, local.clone())]).collect());
    Ok(ResolvedNode { node_id, initial_members, founder_levels })
}

/// Returns whether a member's cluster may still be in its first election.
fn is_founding(hello: &pb::HelloResponse) -> bool {
    // A node that has just joined a restored one has no log yet. Their cluster never calls a founder's ID, so a node
    // that kept its own would wait for ever.
    hello.restore_epoch == 0 && hello.last_log.is_none_or(|last| last.index == FOUNDING_INDEX)
}

/// Assigns IDs to the founders in name order, starting at 1.
fn number_founders(list: &[(String, String)]) -> Result<Founders, BootstrapError> {
    let mut names: Vec<_> = list.to_vec();
    names.sort();
    if let Some(pair) = names.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Err(BootstrapError::InvalidList(format!("lists {:?} twice", pair[0].0)));
    }
    if names.len() > super::membership::NODES_MAX {
        let max = super::membership::NODES_MAX;
        return Err(BootstrapError::InvalidList(format!("lists {} nodes (maximum {max})", names.len())));
    }
    Ok((1..).zip(names).collect())
}

/// Returns the responses of the running founders.
async fn query_founders(
    links: &PeerLinks,
    founders: &Founders,
) -> Result<BTreeMap<u64, pb::HelloResponse>, BootstrapError> {
    let responses = join_all(founders.values().map(|(_, addr)| links.hello(addr))).await;
    let mut hellos = BTreeMap::new();
    for ((id, (name, addr)), response) in founders.iter().zip(responses) {
        let Ok(hello) = response else { continue };
        if hello.name != *name {
            return Err(BootstrapError::WrongName {
                addr: addr.clone(),
                listed: name.clone(),
                found: hello.name,
            });
        }
        // A restored node that has yet to decide shows no log, and may never serve. It counts as not started.
        if hello.newcomer_epoch == 0 {
            hellos.insert(*id, hello);
        }
    }
    Ok(hellos)
}

/// Publishes and logs the reason why startup is waiting. Dropping it clears the reason.
pub(super) struct StartupWait<'a> {
    links: &'a PeerLinks,
    started: Instant,
    logged: Instant,
}

impl<'a> StartupWait<'a> {
    pub(super) fn new(links: &'a PeerLinks) -> Self {
        Self { links, started: Instant::now(), logged: Instant::now() }
    }

    pub(super) async fn pause(&mut self, reason: &str) {
        if self.links.identity_store().set_startup_wait(Some(reason)) || self.logged.elapsed() >= LOG_INTERVAL
        {
            tracing::info!("{reason}");
            self.logged = Instant::now();
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

impl Drop for StartupWait<'_> {
    fn drop(&mut self) {
        self.links.identity_store().set_startup_wait(None);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum JoinKind {
    /// A refusal is final.
    New,
    /// The node retries after a refusal, because an operator must first remove its old membership entry.
    Founder,
}

/// Tries `addrs` round-robin until one admits this node or the timeout expires.
async fn join(
    links: &PeerLinks,
    addrs: &[String],
    local: &BerthNode,
    kind: JoinKind,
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
        let mut wait = StartupWait::new(links);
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
                    // Every node of a cluster would repeat a Berth error. A refused certificate, or an error from an
                    // unrelated server, applies only to that address.
                    if !matches!(ApiError::from(&status), ApiError::Foreign { .. } | ApiError::Simple { .. })
                    {
                        if kind == JoinKind::Founder {
                            break;
                        }
                        return Err(not_admitted(addr, status.message().to_owned()));
                    }
                    foreign_errors += 1;
                }
            }
            if kind == JoinKind::New && foreign_errors == addrs.len() {
                return Err(not_admitted(&addrs.join(", "), format!("last error: {last_error}")));
            }
            wait.pause(&format!("waiting to join the cluster through {last_error}")).await;
        }
    };
    let timeout = if kind == JoinKind::New { JOIN_TIMEOUT } else { BOOTSTRAP_TIMEOUT };
    let (addr, response) = match tokio::time::timeout(timeout, attempts).await {
        Ok(response) => response?,
        Err(_) => {
            let cause = format!("timed out after {} s; last error: {last_error}", timeout.as_secs());
            return Err(not_admitted(&addrs.join(", "), cause));
        }
    };
    let cluster = read_uuid(&response.cluster)
        .ok_or_else(|| not_admitted(addr, "the response has no cluster ID".to_owned()))?;
    identity_store.update(|identity| {
        identity.node_id = Some(response.node_id);
        identity.cluster = Some(cluster);
        identity.restore_epoch = response.restore_epoch;
        identity.founder = read_uuid(&response.founder);
    })?;
    Ok(ResolvedNode::member(response.node_id))
}

fn not_admitted(addr: &str, cause: String) -> BootstrapError {
    BootstrapError::NotAdmitted { addr: addr.to_owned(), cause }
}
