//! Keeps calls in the chosen cluster. An address can pass to another cluster at any time.
//!
//! The response to a read names its cluster. That would be too late for a write, and the messages of a stream need not
//! name one. Before those, the client asks the node for its status.

use std::sync::Arc;
use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::v1;
use futures_util::future::BoxFuture;
use tokio::time::timeout;
use tonic::Status;
use uuid::Uuid;

use crate::error::{AttemptError, Error, RetryClass};
use crate::transport::call::Client;
use crate::transport::hedge::timeout_status;
use crate::transport::node::Node;
use crate::transport::request::Request;
use crate::transport::session::ReadPosition;

/// A write or a stream goes to an address only this soon after the address has shown the cluster's ID.
pub(crate) const TRUST: Duration = Duration::from_secs(1);
pub(crate) const NOT_JOINED: &str = "it has not joined a cluster";

impl Client {
    /// Records a response in the session. Fails if it came from a foreign cluster or a superseded node.
    pub(crate) fn accept_response(
        &self,
        header: Option<&v1::ResponseHeader>,
        node: &Arc<Node>,
    ) -> Result<(), ApiError> {
        let Some(header) = header.filter(|header| !header.token.is_empty()) else { return Ok(()) };
        let position = ReadPosition::from_header(header);
        node.set_cluster(position.cluster);
        if self.session.observe_position(position, &header.token) {
            return Ok(());
        }
        self.check_restore_epoch(Some(header)).inspect_err(|_| self.nodes.distrust(node))?;
        if !self.nodes.has_majority_in(position.cluster) {
            return Err(self.reject_foreign(node, position.cluster));
        }
        // The cluster has been recreated.
        tracing::warn!(cluster = %position.cluster, "the endpoints now belong to another cluster; switching to it");
        self.nodes.remove_discovered(|_| true);
        self.session.switch_cluster(position, &header.token);
        Ok(())
    }

    /// Like [`Client::accept_response`], for a message that cannot be requested from another node.
    pub(crate) fn observe_message(
        &self,
        header: Option<&v1::ResponseHeader>,
        node: &Arc<Node>,
    ) -> Result<(), Error> {
        self.accept_response(header, node).map_err(|reason| AttemptError::rejected(reason).into_error())
    }

    /// Fails unless the status names the chosen cluster.
    pub(crate) fn accept_status(
        &self,
        status: &v1::StatusResponse,
        node: &Arc<Node>,
    ) -> Result<(), ApiError> {
        let cluster =
            cluster_of(status).ok_or_else(|| ApiError::NotServing { state: NOT_JOINED.to_owned() })?;
        node.set_cluster(cluster);
        self.session.choose(cluster);
        if self.session.cluster() == Some(cluster) {
            return Ok(());
        }
        match &status.header {
            Some(header) if !header.token.is_empty() => self.accept_response(Some(header), node),
            _ => Err(self.reject_foreign(node, cluster)),
        }
    }

    /// Fails unless `node` has named the chosen cluster within `trust`, or does so now.
    pub(crate) fn check_cluster<'a>(
        &'a self,
        node: &'a Arc<Node>,
        trust: Duration,
    ) -> BoxFuture<'a, Result<(), Status>> {
        Box::pin(async move {
            if !self.needs_check(node, trust) {
                return Ok(());
            }
            let cluster_check = Arc::clone(&node.connections.read().cluster_check);
            let _turn = cluster_check.lock().await;
            if !self.needs_check(node, trust) {
                return Ok(());
            }
            let request = Request::new(v1::StatusRequest {});
            match request.send(node.connection().channel.clone(), tonic::Request::new(())).await {
                Ok(response) => {
                    Ok(self.accept_status(&response.into_inner().downcast().unwrap_or_default(), node)?)
                }
                // Every role may read the status. The node will also refuse the call, and name the role that it needs.
                Err(status)
                    if AttemptError::from_status(&status, &node.address).retry == RetryClass::Final =>
                {
                    Ok(())
                }
                Err(status) => Err(status),
            }
        })
    }

    /// Like [`Client::check_cluster`], within `limit` and the attempt timeout.
    pub(crate) async fn check_cluster_within(
        &self,
        node: &Arc<Node>,
        trust: Option<Duration>,
        limit: Duration,
    ) -> Result<(), Status> {
        let Some(trust) = trust else { return Ok(()) };
        let limit = limit.min(self.options().attempt_timeout);
        timeout(limit, self.check_cluster(node, trust)).await.unwrap_or_else(|_| Err(timeout_status(limit)))
    }

    fn needs_check(&self, node: &Node, trust: Duration) -> bool {
        let connections = node.connections.read();
        // A write must not go to a frozen address if there is another, because its outcome would be unknown.
        let needs_sign_of_life = trust <= TRUST && connections.may_have_several_addresses();
        // An only endpoint is its own majority.
        if !node.is_discovered && self.nodes.configured.len() == 1 && !needs_sign_of_life {
            return false;
        }
        // An earlier answer came from another address of the name.
        let trust = trust.min(connections.created.elapsed());
        !self.session.cluster().is_some_and(|cluster| node.has_named_within(cluster, trust))
    }

    /// Avoids a node of the cluster `theirs`, and returns the error that replaces its answer.
    pub(crate) fn reject_foreign(&self, node: &Arc<Node>, theirs: Uuid) -> ApiError {
        self.nodes.distrust(node);
        let own = self.session.cluster().unwrap_or_default();
        let problem = format!(
            "{} leads to cluster {theirs}, but this client uses cluster {own}; check the endpoints and the nodes' \
             advertised addresses",
            node.address
        );
        if node.is_first_warning() {
            tracing::warn!("the address {problem}");
        }
        ApiError::NotServing { state: format!("it belongs to another cluster: {problem}") }
    }
}

/// Returns `None` if the node has not joined a cluster yet.
pub(crate) fn cluster_of(status: &v1::StatusResponse) -> Option<Uuid> {
    status.cluster_id.parse().ok()
}

pub(crate) fn not_serving(state: String) -> Error {
    AttemptError::rejected(ApiError::NotServing { state }).into_error()
}
