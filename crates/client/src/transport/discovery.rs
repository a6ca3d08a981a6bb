//! Admits the addresses that nodes advertise: in their node list, as a leader hint, or after forwarding a call.
//!
//! Only the configured endpoints say which cluster is meant. An advertised address may be unreachable from the client,
//! or may lead to another cluster. It enters the pool only after its status has shown the cluster's ID.

use std::sync::Arc;
use std::time::Duration;

use berth_proto::convert::LEADER_KEY;
use berth_proto::error::ApiError;
use berth_proto::v1;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use crate::error::{AttemptError, Error};
use crate::transport::call::{CallKind, Client};
use crate::transport::dispatch::Pending;
use crate::transport::node::{NODES_MAX, Node};
use crate::transport::request::Request;
use crate::transport::trust::{NOT_JOINED, cluster_of, not_serving};

/// Minimum time between two checks of a leader to which a follower has forwarded a call.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// Enforces [`PROBE_INTERVAL`].
#[derive(Debug, Default)]
pub(crate) struct ProbeLimiter(Mutex<Option<Instant>>);

impl ProbeLimiter {
    fn try_start(&self) -> bool {
        let mut last = self.0.lock();
        let is_due = last.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL);
        if is_due {
            *last = Some(Instant::now());
        }
        is_due
    }
}

impl Client {
    /// Fetches the cluster's node list, so that calls use all nodes and survive the removal of the configured
    /// ones. A [`Resolver`](crate::Resolver) does this automatically.
    ///
    /// The client ignores an address that it cannot reach, or that leads to another cluster.
    pub async fn discover(&self) -> Result<(), Error> {
        let status = self.status(v1::StatusRequest {}).await?;
        let addresses = status.nodes.iter().map(|node| node.client_address.as_str());
        let listed = Vec::from_iter(addresses.filter(|address| !address.is_empty()).take(NODES_MAX));
        let client = self.with_deadline(self.deadline().min(self.options().attempt_timeout));
        join_all(listed.iter().map(|address| client.node_at(address))).await;
        if !listed.is_empty() {
            self.nodes.retain_listed(&listed);
        }
        Ok(())
    }

    /// Returns the node of this cluster at `address`, and adds it to the pool if it is new.
    pub(crate) fn node_at<'a>(&'a self, address: &'a str) -> Pending<'a, Arc<Node>> {
        Box::pin(async move {
            if self.nodes.find(address).is_none() {
                self.check_address(address).await?;
            }
            self.nodes.find(address).ok_or_else(|| {
                not_serving(format!("{address} has not joined the cluster, or too many addresses are known"))
            })
        })
    }

    /// Returns the leader that a follower's error names, if it can take a call now.
    pub(crate) async fn hinted_leader(&self, error: &ApiError, limit: Duration) -> Option<Arc<Node>> {
        let ApiError::NotLeader { leader: Some(leader) } = error else { return None };
        // A follower keeps naming a dead leader until it learns of a new one.
        if self.nodes.find_or_candidate(&leader.address).ok()?.is_backed_off(Instant::now()) {
            return None;
        }
        let client = self.with_deadline(limit.min(self.options().attempt_timeout));
        client.node_at(&leader.address).await.ok()
    }

    /// Returns whether `node` forwarded the call that `response` belongs to. If so, checks the leader's address in the
    /// background. Until that succeeds, calls keep going through the follower.
    pub(crate) fn observe_forwarding(&self, node: &Arc<Node>, response: &MetadataMap) -> bool {
        let Some(address) = response.get(LEADER_KEY).and_then(|value| value.to_str().ok()) else {
            return false;
        };
        self.nodes.forget_leader(node);
        if self.nodes.probes.try_start() {
            let address = address.to_owned();
            let client = self.with_deadline(self.options().attempt_timeout);
            tokio::spawn(async move {
                if let Ok((node, status)) = client.check_address(&address).await
                    && status.leader_id != 0
                    && status.node_id == status.leader_id
                {
                    client.nodes.set_leader(&node);
                }
            });
        }
        true
    }

    /// Reads the status at `address`. This is the only way into the pool for an address that is not configured.
    pub(crate) fn check_address<'a>(
        &'a self,
        address: &'a str,
    ) -> Pending<'a, (Arc<Node>, v1::StatusResponse)> {
        Box::pin(async move {
            let node = self.nodes.find_or_candidate(address)?;
            let response = self.send(CallKind::OnceAt(&node), Request::new(v1::StatusRequest {})).await?;
            let status: v1::StatusResponse = response.0.downcast()?;
            // A node that has not joined yet has no cluster.
            if status.cluster_id.is_empty() {
                return Ok((node, status));
            }
            if node.is_discovered && !self.session.has_cluster() {
                let own = self.status(v1::StatusRequest {}).await?;
                self.session.choose(cluster_of(&own).ok_or_else(|| not_serving(NOT_JOINED.to_owned()))?);
            }
            self.accept_status(&status, &node)
                .map_err(|reason| AttemptError::rejected(reason).into_error())?;
            self.nodes.admit(&node);
            Ok((node, status))
        })
    }
}
