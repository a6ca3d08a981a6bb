//! Cluster status and membership calls.

use berth_proto::v1;

use crate::error::Error;
use crate::transport::call::{CallKind, Client};
use crate::transport::dispatch::calls;
use crate::transport::request::Request;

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
    /// Returns the cluster status as seen by the node at `endpoint`. Fails if that node belongs to another cluster.
    pub async fn status_of(&self, endpoint: &str) -> Result<v1::StatusResponse, Error> {
        let (_, status) = self.check_address(endpoint).await?;
        Ok(status)
    }

    /// Returns the digest of the replica at `endpoint`. Fails if that node belongs to another cluster.
    pub async fn digest_of(
        &self,
        endpoint: &str,
        request: v1::DigestRequest,
    ) -> Result<v1::DigestResponse, Error> {
        let node = self.node_at(endpoint).await?;
        let (response, _) = self.send(CallKind::ReadAt(&node), Request::new(request).without_hedge()).await?;
        self.observe_message(response.header(), &node)?;
        response.downcast()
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
}
