//! Devices: assign, get, list, remove, export.

use std::sync::Arc;

use berth_proto::method::PAGE_BYTES_MAX;
use berth_proto::v1;
use berth_proto::v1::device_service_client::DeviceServiceClient;
use tonic::Streaming;

use crate::api::pages::DevicePages;
use crate::error::{AttemptError, Error};
use crate::transport::call::{CallKind, Client};
use crate::transport::dispatch::calls;
use crate::transport::node::Node;
use crate::transport::request::{Request, stream_request};

calls! {
    /// Creates or moves one device. Generates a request ID if the request has none.
    ///
    /// After [`Error::OutcomeUnknown`], retry only with the ID in the error.
    pub assign(AssignRequest) -> AssignResponse;
    /// Creates or moves up to 10,000 devices atomically. Retries work as for [`Client::assign`].
    pub batch_assign(BatchAssignRequest) -> BatchAssignResponse;
    /// Returns a device's full mapping, regardless of its status. Fails with NOT_FOUND for an unknown device.
    pub get(GetRequest) -> GetResponse;
    /// Removes one device. Retries work as for [`Client::assign`].
    pub remove(RemoveRequest) -> RemoveResponse;
    /// Removes up to 10,000 devices atomically. Retries work as for [`Client::assign`].
    pub batch_remove(BatchRemoveRequest) -> BatchRemoveResponse;
}

impl Client {
    /// Lists devices page by page, all pages at one revision, on one node.
    pub fn list(&self, request: v1::ListRequest) -> DevicePages {
        DevicePages::new(self, request)
    }

    /// Streams all matching devices at one revision. A request with a `snapshot_token` must go to the node
    /// that issued the token: see [`ExportStream::sibling`].
    pub async fn export(&self, request: v1::ExportRequest) -> Result<ExportStream, Error> {
        ExportStream::open(self, CallKind::Read, request).await
    }
}

/// A stream of exported devices from one node.
#[derive(Debug)]
pub struct ExportStream {
    client: Client,
    node: Arc<Node>,
    request: v1::ExportRequest,
    responses: Streaming<v1::ExportResponse>,
    snapshot_token: String,
    is_complete: bool,
}

impl ExportStream {
    async fn open(client: &Client, kind: CallKind<'_>, request: v1::ExportRequest) -> Result<Self, Error> {
        let (responses, node) = client.send(kind, export_request(request.clone())).await?;
        Ok(Self {
            client: client.clone(),
            node,
            snapshot_token: request.snapshot_token.clone(),
            request,
            responses: responses.downcast()?,
            is_complete: false,
        })
    }

    /// Returns the next devices, or `None` at the end.
    ///
    /// Fails with [`Error::Refused`] if the stream breaks, and with [`Error::Protocol`] if it ends early.
    pub async fn next(&mut self) -> Result<Option<v1::ExportResponse>, Error> {
        match self.responses.message().await {
            Ok(Some(part)) => {
                self.client.observe_message(part.header.as_ref(), &self.node)?;
                if !part.snapshot_token.is_empty() {
                    self.snapshot_token.clone_from(&part.snapshot_token);
                }
                self.is_complete |= part.complete;
                Ok(Some(part))
            }
            Ok(None) if self.is_complete => Ok(None),
            Ok(None) => {
                let problem = format!("the export from {} ended before it was complete", self.node.address);
                Err(Error::Protocol { problem })
            }
            Err(status) => Err(AttemptError::from_status(&status, &self.node.address).into_error()),
        }
    }

    /// Opens another partition of the same snapshot on the same node. Call this only after the first message.
    pub async fn sibling(&self, partition: u32) -> Result<Self, Error> {
        let request = v1::ExportRequest {
            partition,
            snapshot_token: self.snapshot_token.clone(),
            ..self.request.clone()
        };
        Self::open(&self.client, CallKind::ReadAt(&self.node), request).await
    }
}

fn export_request(request: v1::ExportRequest) -> Request {
    Request::stream("ExportRequest", move |channel, metadata| {
        let request = stream_request(metadata, request.clone());
        async move {
            DeviceServiceClient::new(channel).max_decoding_message_size(PAGE_BYTES_MAX).export(request).await
        }
    })
}
