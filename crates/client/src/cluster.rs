//! Cluster status and membership calls.

use berth_proto::v1;

use crate::call::{CallKind, Client};
use crate::dispatch::calls;
use crate::error::{EndpointError, Error};
use crate::request::Request;

calls! {
    /// Returns the cluster status as seen by any one node.
    pub status(StatusRequest) -> StatusResponse;
    /// Adds a non-voting node.
    pub add_learner(AddLearnerRequest) -> AddLearnerResponse;
    /// Promotes a caught-up learner to voter.
    pub promote(PromoteRequest) -> PromoteResponse;
    /// Removes a node permanently.
    pub remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    /// Transfers leadership to another voter.
    pub transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
    /// Returns the digest of any one replica.
    pub digest(DigestRequest) -> DigestResponse;
    /// Returns the name and roles that any one node gives to this client.
    pub who_am_i(WhoAmIRequest) -> WhoAmIResponse;
}

impl Client {
    /// Fetches the cluster's node list, so that calls use all nodes and survive the removal of the configured
    /// ones. A [`Resolver`](crate::Resolver) does this automatically.
    pub async fn discover(&self) -> Result<(), Error> {
        let status = self.status(v1::StatusRequest {}).await?;
        self.nodes.update_members(status.nodes.iter().map(|node| node.client_address.as_str()));
        Ok(())
    }

    /// Returns the cluster status as seen by the node at `endpoint`.
    pub async fn status_of(&self, endpoint: &str) -> Result<v1::StatusResponse, Error> {
        let node = self.node_at(endpoint)?;
        self.send(CallKind::OnceAt(&node), Request::new(v1::StatusRequest {})).await?.0.downcast()
    }

    /// Returns the digest of the replica at `endpoint`.
    pub async fn digest_of(
        &self,
        endpoint: &str,
        request: v1::DigestRequest,
    ) -> Result<v1::DigestResponse, Error> {
        let node = self.node_at(endpoint)?;
        self.send(CallKind::ReadAt(&node), Request::new(request)).await?.0.downcast()
    }

    /// Runs the read-only Azure checks of `berth doctor`. Use a deadline above the request's time limit.
    pub async fn diagnose(&self, request: v1::DiagnoseRequest) -> Result<v1::DiagnoseResponse, Error> {
        // The call outlasts the attempt timeout, so first find a node that responds.
        let (_, node) = self.send(CallKind::Read, Request::new(v1::StatusRequest {})).await?;
        let result = match self.send(CallKind::OnceAt(&node), Request::new(request)).await {
            Err(error) if matches!(error.api_error(), Some(crate::ApiError::NotLeader { .. })) => {
                self.send(CallKind::Admin, Request::new(request)).await
            }
            result => result,
        };
        result?.0.downcast()
    }

    fn node_at(&self, endpoint: &str) -> Result<std::sync::Arc<crate::node::Node>, Error> {
        self.nodes.get_or_add(endpoint).ok_or_else(|| {
            let problem = "is not an address, or too many addresses are known".to_owned();
            Error::Endpoint(EndpointError { value: endpoint.to_owned(), problem })
        })
    }
}
