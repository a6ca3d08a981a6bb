//! Cluster status and membership calls.

use berth_proto::v1;
use berth_proto::v1::access_service_client::AccessServiceClient;
use berth_proto::v1::cluster_service_client::ClusterServiceClient;
use berth_proto::v1::doctor_service_client::DoctorServiceClient;

use crate::call::{CallError, CallKind, Client, calls};
use crate::error::{EndpointError, Error};

calls! {
    ClusterServiceClient;
    read /// Returns the cluster status as seen by any one node.
    status(StatusRequest) -> StatusResponse;
    admin_call /// Adds a non-voting node.
    add_learner(AddLearnerRequest) -> AddLearnerResponse;
    admin_call /// Promotes a caught-up learner to voter.
    promote(PromoteRequest) -> PromoteResponse;
    admin_call /// Removes a node permanently.
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    admin_call /// Transfers leadership to another voter.
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
    read /// Returns the digest of any one replica.
    digest(DigestRequest) -> DigestResponse;
}

calls! {
    AccessServiceClient;
    read /// Returns the name and roles that any one node gives to this client.
    who_am_i(WhoAmIRequest) -> WhoAmIResponse;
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
        let call = |channel, request| async move { ClusterServiceClient::new(channel).status(request).await };
        let request = v1::StatusRequest {};
        let (response, _) =
            self.run(CallKind::OnceAt(&node), &request, call).await.map_err(CallError::into_error)?;
        Ok(response)
    }

    /// Returns the digest of the replica at `endpoint`.
    pub async fn digest_of(
        &self,
        endpoint: &str,
        request: v1::DigestRequest,
    ) -> Result<v1::DigestResponse, Error> {
        let node = self.node_at(endpoint)?;
        let call = |channel, request| async move { ClusterServiceClient::new(channel).digest(request).await };
        let (response, _) =
            self.run(CallKind::ReadAt(&node), &request, call).await.map_err(CallError::into_error)?;
        Ok(response)
    }

    /// Runs the read-only Azure checks of `berth doctor`. Use a deadline above the request's time limit.
    pub async fn diagnose(&self, request: v1::DiagnoseRequest) -> Result<v1::DiagnoseResponse, Error> {
        // The call outlasts the attempt timeout, so first find a node that responds.
        let status =
            |channel, request| async move { ClusterServiceClient::new(channel).status(request).await };
        let (_, node) =
            self.run(CallKind::Read, &v1::StatusRequest {}, status).await.map_err(CallError::into_error)?;
        let call =
            |channel, request| async move { DoctorServiceClient::new(channel).diagnose(request).await };
        let result =
            match self.run(CallKind::OnceAt(&node), &request, call).await.map_err(CallError::into_error) {
                Err(error) if matches!(error.api_error(), Some(crate::ApiError::NotLeader { .. })) => {
                    self.run(CallKind::Admin, &request, call).await.map_err(CallError::into_error)
                }
                result => result,
            };
        result.map(|(response, _)| response)
    }

    fn node_at(&self, endpoint: &str) -> Result<std::sync::Arc<crate::node::Node>, Error> {
        self.nodes.get_or_add(endpoint).ok_or_else(|| {
            let problem = "is not an address, or too many addresses are known".to_owned();
            Error::Endpoint(EndpointError { value: endpoint.to_owned(), problem })
        })
    }
}
