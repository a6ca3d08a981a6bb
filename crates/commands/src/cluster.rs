//! `berth cluster`: status, membership changes and replica digests.

mod security;
mod status;

use berth_client::{ApiError, Client, Error, v1};
use berth_proto::kinds::ConditionKind;
use clap::{Args, Subcommand};
use serde_json::{Value, json};

use crate::failure::{EXIT_DONE, EXIT_REFUSED, EXIT_UNAVAILABLE, Failure};
use crate::options::GlobalArgs;
use crate::parse;
use crate::screen::{Format, Screen};
use crate::table::{Column, cell};

/// Flags of `berth cluster`.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    #[command(subcommand)]
    command: ClusterCommand,
}

impl ClusterArgs {
    /// Arguments of the `berth status` shortcut.
    pub const STATUS: Self = Self { command: ClusterCommand::Status };
}

#[derive(Debug, Subcommand)]
enum ClusterCommand {
    /// Show the nodes and their health, as seen by one node
    Status,
    /// Add a waiting node as a learner; start the node with --join first
    Add(AddArgs),
    /// Promote a caught-up learner to voter
    Promote(NodeArgs),
    /// Remove a node permanently; its ID is never reused
    Remove(NodeArgs),
    /// Transfer leadership to another voter
    Transfer(TransferArgs),
    /// Compare the data digests of all replicas
    Digest(DigestArgs),
}

#[derive(Debug, Args)]
struct AddArgs {
    /// Fail unless the node has this name
    #[arg(long)]
    name: Option<String>,
    /// Peer address of the node
    #[arg(long, value_name = "HOST:PORT")]
    peer_address: String,
    /// Fail unless the node advertises this client address
    #[arg(long, value_name = "HOST:PORT")]
    client_address: Option<String>,
    /// Reason to record with the change
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

#[derive(Debug, Args)]
struct NodeArgs {
    /// Node ID or name; write id:2 or name:2 if a number is both
    node: String,
    /// Reason to record with the change
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

#[derive(Debug, Args)]
struct TransferArgs {
    /// ID or name of the new leader; by default the current leader chooses a voter
    node: Option<String>,
    /// Reason to record with the change
    #[arg(long, default_value = "", hide_default_value = true)]
    reason: String,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Exit codes: 1 if replicas at the same index differ or a recount does not match, 4 if a node does not
respond.")]
struct DigestArgs {
    /// Also recompute each node's digest from its rows
    #[arg(long)]
    recount: bool,
    /// Read consistency: linearizable, local, bounded:DURATION (at most 10m) or at-least:TOKEN
    #[arg(long, value_name = "LEVEL", default_value = "linearizable", value_parser = parse::consistency)]
    consistency: v1::Consistency,
}

pub async fn run(common: &GlobalArgs, args: ClusterArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let (line, object) = match args.command {
        ClusterCommand::Status => return status::run(&client, screen).await,
        ClusterCommand::Add(add) => {
            let request = v1::AddLearnerRequest {
                reason: add.reason,
                name: add.name.unwrap_or_default(),
                peer_address: add.peer_address.clone(),
                client_address: add.client_address.unwrap_or_default(),
            };
            let response = client.add_learner(request).await.map_err(add_failure)?;
            let (id, address) = (response.node_id, add.peer_address);
            // A node that only changed its address keeps its vote.
            let nodes = client.status(v1::StatusRequest {}).await.unwrap_or_default().nodes;
            let line = if nodes.iter().any(|node| node.id == id && node.voter) {
                format!("node {id} at {address} is a voter")
            } else {
                let prefix = if nodes.iter().any(|node| node.name == id.to_string()) { "id:" } else { "" };
                format!(
                    "node {id} at {address} is a learner; run `berth cluster promote {prefix}{id}` to make it a voter"
                )
            };
            (line, json!({ "node_id": id, "peer_address": address }))
        }
        ClusterCommand::Promote(args) => {
            let (node_id, node) = find_node(&client, &args.node).await?;
            client.promote(v1::PromoteRequest { reason: args.reason, node_id }).await?;
            (format!("{node} is now a voter"), json!({ "node_id": node_id }))
        }
        ClusterCommand::Remove(args) => {
            let (node_id, node) = find_node(&client, &args.node).await?;
            client.remove_node(v1::RemoveNodeRequest { reason: args.reason, node_id }).await?;
            (format!("{node} was removed"), json!({ "node_id": node_id }))
        }
        ClusterCommand::Transfer(args) => {
            let node_id = match &args.node {
                Some(node) => find_node(&client, node).await?.0,
                None => 0,
            };
            let response =
                client.transfer_leader(v1::TransferLeaderRequest { reason: args.reason, node_id }).await?;
            let leader = response.leader_id;
            (format!("node {leader} is now the leader"), json!({ "leader_id": leader }))
        }
        ClusterCommand::Digest(args) => return digest(&client, args, screen).await,
    };
    screen.print_result(&line, &object)?;
    Ok(EXIT_DONE)
}

/// Reports an unreachable new node as unavailable, because a retry can succeed once the node runs.
fn add_failure(error: Error) -> Failure {
    let is_unreachable = error.api_error().is_some_and(ApiError::is_new_node_unreachable);
    let failure = Failure::from(error);
    if is_unreachable { Failure { code: EXIT_UNAVAILABLE, ..failure } } else { failure }
}

/// Resolves a node's ID or name. Returns the ID, and a description with both.
async fn find_node(client: &Client, text: &str) -> Result<(u64, String), Failure> {
    find_among(&client.status(v1::StatusRequest {}).await?.nodes, text)
}

fn find_among(nodes: &[v1::Node], text: &str) -> Result<(u64, String), Failure> {
    let id = text.strip_prefix("id:").unwrap_or(text).parse::<u64>().ok();
    let name = text.strip_prefix("name:").unwrap_or(text);
    let describe = |node: &v1::Node| (node.id, format!("node {} ({})", node.id, node.name));
    match (nodes.iter().find(|node| Some(node.id) == id), nodes.iter().find(|node| node.name == name)) {
        (Some(numbered), Some(named)) if numbered.id != named.id => Err(Failure::refused(format!(
            "`{text}` is the ID of the node named `{}`, and the name of the node with ID {}; write id:{text} or name:{text}",
            numbered.name, named.id
        ))),
        (Some(node), _) | (_, Some(node)) => Ok(describe(node)),
        // The node that has answered may not know the newest member.
        (None, None) => id.map(|id| (id, format!("node {id}"))).ok_or_else(|| Failure {
            code: crate::failure::EXIT_NOT_FOUND,
            message: format!("no node is named `{name}`; `berth cluster status` lists the nodes"),
        }),
    }
}

type NodeDigest = (v1::Node, Result<v1::DigestResponse, Error>);

const DIGEST_COLUMNS: [Column<NodeDigest>; 7] = [
    Column::new("NODE", |(node, _)| cell(&node.id)),
    Column::new("NAME", |(node, _)| cell(&node.name)),
    Column::new("APPLIED", |(_, response)| cell(&response.as_ref().ok()?.applied_index)),
    Column::new("DEVICES", |(_, response)| cell(&response.as_ref().ok()?.devices)),
    Column::new("DIGEST", |(_, response)| cell(&response.as_ref().ok()?.digest)),
    Column::new("RECOUNT MATCHES", |(_, response)| cell(&response.as_ref().ok()?.recount.as_ref()?.agrees)),
    Column::new("", |(_, response)| response.as_ref().err().map(Error::to_string)),
];

fn digest_json((node, response): &NodeDigest) -> Value {
    match response {
        Ok(response) => json!({
            "id": node.id,
            "name": node.name,
            "applied_index": response.applied_index,
            "devices": response.devices,
            "digest": response.digest,
            "recount": response.recount.as_ref().map(|recount| json!({
                "agrees": recount.agrees,
                "devices": recount.devices,
                "digest": recount.digest,
                "disagreements": recount.disagreements,
            })),
        }),
        Err(error) => json!({ "id": node.id, "name": node.name, "error": error.to_string() }),
    }
}

/// Returns the status of `node`, if the endpoints can forward calls to it.
async fn forwarded_status(client: &Client, node: &v1::Node) -> Option<v1::StatusResponse> {
    let status = client.call_node(node.id, v1::StatusRequest {}).await.ok()?;
    (status.node_id == node.id).then_some(status)
}

/// Prefers the endpoints. The advertised address helps during a partition.
async fn node_digest(
    client: &Client,
    node: &v1::Node,
    request: v1::DigestRequest,
) -> Result<v1::DigestResponse, Error> {
    let response = match forwarded_status(client, node).await {
        Some(_) => client.call_node(node.id, request).await?,
        None => client.digest_of(&node.client_address, request).await?,
    };
    let served_by = response.header.as_ref().map_or("", |header| &header.served_by);
    if served_by != node.name {
        let problem = format!("node `{served_by}` answered for node `{}`", node.name);
        return Err(Error::Protocol { problem });
    }
    Ok(response)
}

async fn digest(client: &Client, args: DigestArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let status = client.status(v1::StatusRequest {}).await?;
    let request = v1::DigestRequest { consistency: Some(args.consistency), recount: args.recount };
    let leader = status.nodes.iter().find(|node| node.id == status.leader_id).cloned();
    let requests = status.nodes.into_iter().map(|node| {
        let request = request.clone();
        async move {
            let response = node_digest(client, &node, request).await;
            (node, response)
        }
    });
    let results = futures_util::future::join_all(requests).await;
    let mut code = match results.iter().rev().find_map(|(_, response)| response.as_ref().err()) {
        None => EXIT_DONE,
        Some(error) if error.is_access_denied() => EXIT_REFUSED,
        Some(_) => EXIT_UNAVAILABLE,
    };
    let digests: Vec<&v1::DigestResponse> =
        results.iter().filter_map(|(_, response)| response.as_ref().ok()).collect();
    let differ = digests.iter().enumerate().any(|(index, first)| {
        let later = digests.iter().skip(index + 1);
        later.clone().any(|other| first.applied_index == other.applied_index && first.digest != other.digest)
    });
    let miscounted =
        digests.iter().any(|response| response.recount.as_ref().is_some_and(|recount| !recount.agrees));
    let is_comparable = digests.array_windows().all(|[one, next]| one.applied_index == next.applied_index);
    // The leader's log is read after the digests, so it must reach every one of them.
    let later = match leader.filter(|_| !is_comparable) {
        Some(leader) => match forwarded_status(client, &leader).await {
            Some(status) => Some(status),
            None => client.status_of(&leader.client_address).await.ok(),
        },
        None => None,
    };
    let log_end = later.filter(|later| later.leader_id == later.node_id).map(|later| later.last_log_index);
    let is_ahead = log_end.is_some_and(|end| digests.iter().any(|response| response.applied_index > end));
    let is_forked = status.conditions.iter().any(|condition| condition.kind == ConditionKind::HistoryForked);
    let differ = differ || is_forked;
    if screen.format == Format::Table {
        screen.print_table(&DIGEST_COLUMNS, &results)?;
    } else {
        let rows: Vec<_> = results.iter().map(digest_json).collect();
        screen.print_object(&json!({ "nodes": rows, "differ": differ, "comparable": is_comparable }))?;
    }
    if differ {
        screen.print_diagnostic("the replicas hold different content; keep every data directory, and follow the advice of `berth cluster status`");
        code = EXIT_REFUSED;
    } else if is_ahead {
        screen.print_diagnostic("a node has applied entries that the leader lacks, so the leader is outdated or the history has forked; keep every data directory, and repair the links between the nodes");
        code = EXIT_REFUSED;
    } else if miscounted {
        screen.print_diagnostic("a node's counters or digest differ from a recount of its rows; keep its data directory and replace the node");
        code = EXIT_REFUSED;
    } else if !is_comparable {
        screen.print_note(
            "The replicas are at different indexes, as they are during writes. Only digests at the same \
             index were compared.",
        );
    }
    Ok(code)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_that_names_two_nodes_needs_a_prefix() {
        let nodes = [1, 2, 3].map(|id| v1::Node { id, name: (id - 1).to_string(), ..Default::default() });
        let found =
            ["2", "id:2", "name:2", "0", "3"].map(|text| find_among(&nodes, text).ok().map(|(id, _)| id));
        assert_eq!(found, [None, Some(2), Some(3), Some(1), Some(3)]);
    }
}
