//! Conditions of the replication: diverged replicas, blocked elections, an old feature level and missing voters.

use berth_consensus::raft::{BelowFloor, Divergence};
use berth_io::shell;
use berth_proto::kinds::ConditionKind;
use berth_proto::v1::Condition;

use super::conditions::{no_quorum, warning};
use crate::metrics::NodeHealth;

pub(super) fn diverged(nodes: &[NodeHealth], found: &Divergence) -> Vec<Condition> {
    let local = nodes.iter().find(|node| node.is_local).map_or("", |node| &node.name);
    let condition = |node: &NodeHealth| {
        let name = &node.name;
        let evidence = found.fork.as_ref().filter(|_| node.is_local);
        let (kind, problem, fix) = if node.is_forked || evidence.is_some() {
            let evidence = evidence.map_or_else(String::new, |evidence| format!(": {evidence}"));
            let problem = format!("node {name} has stopped serving because the history has forked{evidence}");
            let fix = "keep every data directory, and compare the histories as the runbook BerthHistoryForked describes";
            (ConditionKind::HistoryForked, problem, fix)
        } else {
            let index = found.digests.get(&node.id).filter(|_| found.fork.is_none())?;
            let problem = format!("nodes {local} and {name} have different digests at log index {index}");
            let fix = "keep every data directory, and compare the replicas as the runbook BerthReplicasDiffer describes";
            (ConditionKind::ReplicasDiffer, problem, fix)
        };
        Some(Condition { critical: true, ..warning(kind, name, problem, fix) })
    };
    nodes.iter().filter_map(condition).collect()
}

/// Names the voter that blocks an election, and the nodes that cannot win one.
pub(super) fn elections(nodes: &[NodeHealth], blocking_voter: Option<u64>) -> Vec<Condition> {
    if no_quorum(nodes).is_some() {
        return Vec::new();
    }
    let blocked = nodes.iter().filter(|node| Some(node.id) == blocking_voter).map(|node| {
        let name = &node.name;
        let problem = format!("node {name} blocks the election: it has the newest log, but does not become the leader");
        let fix = format!(
            "start {name} or repair its links; if it is lost, restart this node, which gives up the entries that only \
             {name} has"
        );
        Condition { critical: true, ..warning(ConditionKind::ElectionBlocked, name, problem, &fix) }
    });
    let isolated = nodes.iter().filter(|node| node.is_isolated).map(|node| {
        let name = &node.name;
        let problem = format!("node {name} responds, but cannot reach a majority of the voters");
        warning(
            ConditionKind::NodeIsolated,
            name,
            problem,
            &format!("let {name} connect to the peer ports of the other nodes"),
        )
    });
    blocked.chain(isolated).collect()
}

pub(super) fn below_floor(node: &str, floor: BelowFloor) -> Condition {
    let problem = format!("node {node} does not serve: {}", floor.problem);
    Condition { critical: true, ..warning(ConditionKind::FeatureLevelTooLow, node, problem, &floor.fix) }
}

pub(super) fn too_few_voters(nodes: &[NodeHealth], expected: usize) -> Option<Condition> {
    let voters = nodes.iter().filter(|node| node.is_voter).count();
    (1..expected).contains(&voters).then(|| {
        let mut problem = format!("the cluster has {voters} of the {expected} voters that it should have");
        if voters <= 2 {
            problem += ", so it stops if one fails";
        }
        let fix = match nodes.iter().find(|node| !node.is_voter) {
            Some(learner) => {
                format!("run `berth cluster promote {}` once it has caught up", shell::operand(&learner.name))
            }
            None => {
                "add a node; to keep a smaller cluster, take the removed nodes out of --bootstrap".to_owned()
            }
        };
        warning(ConditionKind::TooFewVoters, "", problem, &fix)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn divergence_is_critical_and_names_the_node() {
        let node = |id| NodeHealth { id, name: format!("n{id}"), ..NodeHealth::default() };
        let nodes =
            [NodeHealth { is_local: true, ..node(1) }, node(2), NodeHealth { is_forked: true, ..node(3) }];
        let found = diverged(&nodes, &Divergence { fork: None, digests: [(2, 7)].into() });
        let found: Vec<_> =
            found.iter().map(|found| (&*found.kind, &*found.subject, found.critical)).collect();
        assert_eq!(found, [("REPLICAS_DIFFER", "n2", true), ("HISTORY_FORKED", "n3", true)]);
    }
}
