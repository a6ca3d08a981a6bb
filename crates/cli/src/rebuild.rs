//! The steps that `berth restore` and `berth recover` share: probe the old nodes, then write the new one.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use berth_auth::tls::{DEFAULT_NODE_NAME, Tls};
use berth_commands::failure::Failure;
use berth_commands::options::GlobalArgs;
use berth_consensus::raft::identity::{RestoredIdentity, read_uuid, write_restored};
use berth_consensus::raft::network::probe_peer;
use berth_consensus::raft::{Clock, SystemClock};
use berth_io::shell;
use berth_proto::internal::HelloResponse;
use berth_store::disk::Replacement;
use berth_store::machine::{AzureHold, Image, NodeRecord, RestoreOptions};
use berth_store::raft::{BerthNode, LogId, log_id};
use serde_json::{Value, json};
use tonic::Code;
use uuid::Uuid;

use crate::backup::{blocking, refused};

/// The node registers its real addresses when it starts.
const UNKNOWN_ADDRESS: &str = "127.0.0.1:0";
/// A single lost probe must not make a running node look dead.
const PROBE_ATTEMPTS: usize = 3;

/// A running node of the image's cluster.
pub(crate) struct LivePeer {
    pub(crate) id: u64,
    pub(crate) name: String,
    /// `None` if the node does not report it.
    pub(crate) last_log: Option<LogId>,
}

/// Returns `None` if the node does not respond. A node that refuses the probe is running, so that is an error.
async fn probe(node: BerthNode, tls: Option<Tls>) -> Result<Option<(BerthNode, HelloResponse)>, Failure> {
    let mut refusal = None;
    for _ in 0..PROBE_ATTEMPTS {
        match probe_peer(&node.peer_addr, tls.clone()).await {
            Ok(hello) => return Ok(Some((node, hello))),
            Err(status) if status.code() == Code::Unauthenticated => refusal = Some(status),
            Err(_) => {}
        }
    }
    let Some(refusal) = refusal else { return Ok(None) };
    Err(refused(format!(
        "a node is running at {}, the address of {}, but cannot be queried. Set --tls to a node's folder, or stop that \
         node. Cause: {}",
        node.peer_addr,
        node.name,
        refusal.message()
    )))
}

/// Loads the folder in --tls.
pub(crate) fn load_tls(common: &GlobalArgs) -> Result<Option<Tls>, Failure> {
    let name = common.tls_name.as_deref().unwrap_or(DEFAULT_NODE_NAME);
    common.tls.as_deref().map(|dir| Tls::client(Some(dir), name)).transpose().map_err(refused)
}

/// Probes the image's members. Fails if one already runs a later restore of the cluster.
pub(crate) async fn find_live_peers(image: &Image, tls: Option<Tls>) -> Result<Vec<LivePeer>, Failure> {
    let probes: Vec<_> = image
        .meta()
        .membership
        .nodes()
        .map(|(id, node)| (*id, tokio::spawn(probe(node.clone(), tls.clone()))))
        .collect();
    let (cluster, mut peers) = (image.cluster(), Vec::new());
    for (id, probe) in probes {
        let Some((node, hello)) = probe.await.map_err(refused)?? else { continue };
        if read_uuid(&hello.cluster) != Some(cluster.id)
            || hello.newcomer_epoch > 0
            || hello.restore_epoch < u64::from(cluster.restore_epoch)
        {
            continue;
        }
        if hello.restore_epoch > u64::from(cluster.restore_epoch) {
            return Err(refused(format!(
                "the cluster was already restored or recovered, and runs at {0}. Start this node with an empty data \
                 directory and {1}, or stop all nodes of that cluster to replace it",
                node.peer_addr,
                shell::option("--join", &node.peer_addr)
            )));
        }
        if hello.forked {
            return Err(refused(format!(
                "node {} has stopped because the history has forked; compare the histories as the runbook \
                 BerthHistoryForked describes, then stop all nodes",
                node.name
            )));
        }
        peers.push(LivePeer {
            id,
            name: node.name,
            last_log: hello.last_log.map(|last| log_id(last.term, last.index)),
        });
    }
    Ok(peers)
}

/// Returns true if the nodes `ids` can elect a leader.
pub(crate) fn is_quorum(image: &Image, ids: &BTreeSet<u64>) -> bool {
    let configs = image.meta().membership.membership().get_joint_config();
    configs.iter().all(|voters| 2 * voters.intersection(ids).count() > voters.len())
}

pub(crate) fn names(peers: &[LivePeer]) -> String {
    peers.iter().map(|peer| peer.name.as_str()).collect::<Vec<_>>().join(", ")
}

/// Describes the first node of a restored cluster.
#[derive(Default)]
pub(crate) struct NewNode {
    pub(crate) name: String,
    pub(crate) is_new_cluster: bool,
    /// The time at which the command started. It determines the restore epoch.
    pub(crate) started_ms: u64,
    /// The highest restore epoch in the old identity file.
    pub(crate) known_epoch: u64,
    /// Peer addresses of nodes that earlier restores superseded.
    pub(crate) former_peers: Vec<String>,
}

impl NewNode {
    /// Writes the data directory. Returns the result and the next steps, as text and as JSON.
    pub(crate) async fn write(
        self,
        image: Image,
        files: Replacement,
        dir: &Path,
    ) -> Result<(Vec<String>, Value), Failure> {
        let dir = dir.display().to_string();
        blocking(move || self.write_blocking(image, files, &dir)).await?
    }

    fn write_blocking(
        self,
        image: Image,
        files: Replacement,
        dir: &str,
    ) -> Result<(Vec<String>, Value), Failure> {
        let Self { name, is_new_cluster, started_ms, known_epoch, mut former_peers } = self;
        // A copy must never contact the original's nodes.
        let members: Vec<_> =
            image.meta().membership.nodes().map(|(_, node)| node).filter(|_| !is_new_cluster).collect();
        former_peers.extend(members.iter().map(|node| node.peer_addr.clone()));
        let node = new_record(&name, members.into_iter().find(|node| node.name == name));
        let is_copy = is_new_cluster || image.meta().azure_hold == Some(AzureHold::Permanent);
        let options = RestoreOptions {
            node,
            new_cluster: is_new_cluster.then(Uuid::now_v7),
            known_epoch,
            now_ms: started_ms,
        };
        let newcomer_from = (!is_new_cluster).then(|| image.cluster().restore_epoch.into());
        let restored = image.restore(&files.staging(), &options).map_err(refused)?;
        let (cluster, restore_epoch) = (restored.cluster.id, u64::from(restored.cluster.restore_epoch));
        let (node_id, incarnation) = (restored.node_id, options.node.incarnation);
        let identity = RestoredIdentity {
            name: name.clone(),
            node_id,
            incarnation,
            cluster,
            restore_epoch,
            former_peers,
            newcomer_from,
        };
        write_restored(&files.staging(), identity).map_err(refused)?;
        // The restore epoch is a Unix second. Let it pass, so that the next restore gets a higher one.
        let remaining_ms = ((restore_epoch + 1) * 1_000).saturating_sub(SystemClock.now_ms());
        std::thread::sleep(Duration::from_millis(remaining_ms.min(1_000)));
        let kept = files.commit().map_err(refused)?.map(|path| path.display().to_string());

        let mut lines = vec![format!(
            "Wrote {dir}: {name} is the only node of cluster {cluster}, restore epoch {restore_epoch}."
        )];
        lines
            .extend(kept.iter().map(|kept| {
                format!("The old files are in {kept}. Delete them once the cluster is healthy.")
            }));
        lines.extend(next_steps(dir, &name, is_copy));
        let object = json!({
            "data_dir": dir, "node_name": name, "node_id": node_id, "cluster_id": cluster.to_string(),
            "restore_epoch": restore_epoch, "revision": restored.revision.0, "old_files": kept,
        });
        Ok((lines, object))
    }
}

fn new_record(name: &str, old: Option<&BerthNode>) -> NodeRecord {
    NodeRecord {
        incarnation: Uuid::now_v7(),
        name: name.to_owned(),
        peer_addr: old.map_or(UNKNOWN_ADDRESS, |old| &old.peer_addr).to_owned(),
        client_addr: old.map_or(UNKNOWN_ADDRESS, |old| &old.client_addr).to_owned(),
    }
}

fn next_steps(dir: &str, name: &str, is_copy: bool) -> [String; 5] {
    let hold = match is_copy {
        true => "This copy never writes to Azure.",
        false => {
            "Writes to Azure wait for the first sweep, which recovers the moves that DPS knows. Open migrations are paused."
        }
    };
    [
        hold.to_owned(),
        "Next:".to_owned(),
        format!(
            "  1. Run `berth server {} {}` with your usual settings, or start its service.",
            shell::option("--data-dir", dir),
            shell::option("--node-name", name)
        ),
        format!(
            "  2. Start the other nodes with empty data directories. Without a --bootstrap list, set --join to the peer address of {name}."
        ),
        "  3. Run `berth cluster promote NAME` for any that remains a learner.".to_owned(),
    ]
}
