//! Calls that name the node that should answer. They need no connection to that node.

use std::sync::Arc;

use berth_proto::convert::NODE_KEY;
use berth_proto::method::Method;
use berth_proto::v1;
use tonic::{Response, Status};

use crate::error::Error;
use crate::transport::call::{CallKind, Client};
use crate::transport::request::Request;

impl Client {
    /// Sends a `StatusRequest` or a `DigestRequest` to any node, which forwards it to the node `node_id`.
    ///
    /// A node that cannot forward the call answers it itself, so check `served_by` in the response's header.
    #[doc(hidden)]
    pub async fn call_node<M: Method>(&self, node_id: u64, message: M) -> Result<M::Response, Error> {
        let inner = Arc::new(Request::new(message));
        let request = Request::stream(M::INFO.request_type, move |channel, mut metadata| {
            metadata.metadata_mut().insert(NODE_KEY, node_id.into());
            let inner = Arc::clone(&inner);
            async move {
                let response = inner.send(channel, metadata).await?.into_inner().downcast::<M::Response>();
                response.map(Response::new).map_err(|error| Status::internal(error.to_string()))
            }
        });
        // A recount outlasts the attempt timeout, so first find a node that responds.
        let (_, node) = self.send(CallKind::Read, Request::new(v1::StatusRequest {})).await?;
        let (response, _) = self.send(CallKind::ReadAt(&node), request.without_hedge()).await?;
        self.observe_message(response.header(), &node)?;
        response.downcast()
    }
}
