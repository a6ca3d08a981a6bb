//! Finds the current leader, so that a step can kill it.

use berth_client::{Client, v1};
use berth_commands::failure::Failure;

use crate::testbed::LocalCluster;

pub(super) struct Leader {
    /// Index in the [`LocalCluster`].
    pub(super) index: usize,
    pub(super) name: String,
    pub(super) address: String,
}

impl Leader {
    pub(super) async fn find(cluster: &Client, nodes: &LocalCluster) -> Result<Self, Failure> {
        let status = cluster.status(v1::StatusRequest {}).await?;
        let leader = status.nodes.into_iter().find(|node| node.id == status.leader_id);
        let leader = leader.ok_or_else(|| Failure::refused("the cluster has no leader"))?;
        let (name, address) = (leader.name, leader.client_address);
        let index = nodes.position(&address);
        let index = index.ok_or_else(|| Failure::refused(format!("no node listens on {address}")))?;
        Ok(Self { index, name, address })
    }
}
