//! Whoever leads, to be killed.

use berth_client::{Client, v1};
use berth_commands::failure::Failure;

use crate::testbed::LocalCluster;

/// The node that leads.
pub(super) struct Leader {
    /// Its position among the nodes.
    pub(super) at: usize,
    pub(super) name: String,
    pub(super) address: String,
}

impl Leader {
    pub(super) async fn find(cluster: &Client, nodes: &LocalCluster) -> Result<Self, Failure> {
        let status = cluster.status(v1::StatusRequest {}).await?;
        let leader = status.nodes.into_iter().find(|node| node.id == status.leader_id);
        let leader = leader.ok_or_else(|| Failure::refused("no node leads"))?;
        let (name, address) = (leader.name, leader.client_address);
        let at = nodes.position(&address);
        let at = at.ok_or_else(|| Failure::refused(format!("no node listens on {address}")))?;
        Ok(Self { at, name, address })
    }
}
