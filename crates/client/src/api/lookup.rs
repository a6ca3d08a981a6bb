//! Single, batch, streaming and route lookups, and reports.

mod merge;

use std::sync::Arc;

use berth_proto::convert::NO_READ_THROUGH_KEY;
use berth_proto::method::Kind;
use berth_proto::v1;
use berth_proto::v1::lookup_service_client::LookupServiceClient;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::error::{AttemptError, Error};
use crate::transport::call::{CallKind, Client};
use crate::transport::dispatch::{Pending, calls};
use crate::transport::node::{Node, Tolerance};
use crate::transport::request::{Request, stream_request};

/// Capacity of a stream's send queue. The server processes at most 256 lookups of a stream at a time.
const STREAM_QUEUE_MAX: usize = 256;

#[derive(Debug)]
pub(crate) struct BatchAnswer {
    pub(crate) response: v1::BatchLookupResponse,
    /// False if the node has said that it would not search DPS for the unknown devices.
    pub(crate) may_read_through: bool,
    pub(crate) is_linearizable: bool,
}

calls! {
    /// Like [`Client::lookup`], with a prepared request.
    pub lookup_request(LookupRequest) -> LookupResponse;
    /// Reports a failure at a hub and returns the mapping to use next. Any node accepts it, and retries are
    /// safe.
    ///
    /// Fails with ABORTED if the epoch is newer than the mapping's, and with NOT_FOUND for an unknown device.
    pub report(ReportRequest) -> ReportResponse;
    /// Returns the next step of an operation on a device: call a hub, wait, or stop. Retries are safe.
    ///
    /// [`Resolver::with_device`](crate::Resolver::with_device) applies the same rules, and adds fallbacks.
    pub follow(FollowRequest) -> FollowResponse;
    send_route(LookupRouteRequest) -> LookupRouteResponse;
}

impl Client {
    /// Looks up a device by its device ID. A linearizable lookup of an unknown device fails with NOT_FOUND.
    pub async fn lookup(
        &self,
        device_id: &str,
        consistency: Option<v1::Consistency>,
    ) -> Result<v1::LookupResponse, Error> {
        let device = Some(v1::lookup_request::Device::DeviceId(device_id.to_owned()));
        self.lookup_request(v1::LookupRequest { device, consistency, ..Default::default() }).await
    }

    /// Like [`Client::lookup`], by registration ID. `scope` may be empty unless several scopes have the ID.
    pub async fn lookup_registration(
        &self,
        registration_id: &str,
        scope: &str,
        consistency: Option<v1::Consistency>,
    ) -> Result<v1::LookupResponse, Error> {
        let reference =
            v1::RegistrationRef { registration_id: registration_id.to_owned(), scope: scope.to_owned() };
        let device = Some(v1::lookup_request::Device::Registration(reference));
        self.lookup_request(v1::LookupRequest { device, consistency, ..Default::default() }).await
    }

    /// Looks up at most 10,000 devices at one revision. Returns one result per ID, in order. A device without
    /// a hub yields a negative result, not an error.
    ///
    /// Concurrent linearizable calls with at most 512 IDs can share one call to the cluster. Each keeps its own deadline.
    pub async fn batch_lookup(
        &self,
        request: v1::BatchLookupRequest,
    ) -> Result<v1::BatchLookupResponse, Error> {
        self.start_merged(request).await
    }

    /// This function is not generic, so the batcher is compiled in this crate.
    #[inline(never)]
    fn start_merged(&self, request: v1::BatchLookupRequest) -> Pending<'_, v1::BatchLookupResponse> {
        Box::pin(self.merge_batch(request))
    }

    pub(crate) async fn send_batch(&self, request: v1::BatchLookupRequest) -> Result<BatchAnswer, Error> {
        self.send_batch_to(None, request).await
    }

    /// Makes a single attempt at `node`, if it is given.
    pub(crate) async fn send_batch_to(
        &self,
        node: Option<&Arc<Node>>,
        request: v1::BatchLookupRequest,
    ) -> Result<BatchAnswer, Error> {
        let ids = request.device_ids.len();
        let is_packed = !request.packed_device_ids.is_empty();
        let is_linearizable = is_linearizable(request.consistency.as_ref());
        let mut request = Request::new(request);
        request.is_weak = !is_linearizable;
        let response = match node {
            None => self.dispatch(Kind::Lookup, request).await?,
            Some(node) => {
                let (response, _) = self.send(CallKind::OnceAt(node), request).await?;
                self.observe_message(response.header(), node)?;
                response
            }
        };
        let may_read_through = !response.metadata.contains_key(NO_READ_THROUGH_KEY);
        let response: v1::BatchLookupResponse = response.downcast()?;
        let rows = response.hub_numbers.len();
        if response.epochs.len() != rows || response.revisions.len() != rows || (!is_packed && rows != ids) {
            let problem = format!("{rows} results for {ids} IDs");
            return Err(Error::Protocol { problem });
        }
        Ok(BatchAnswer { response, may_read_through, is_linearizable })
    }

    /// Opens a stream of tagged lookups to one node. The stream does not fail over: open a new one if it
    /// breaks.
    pub async fn lookup_stream(&self) -> Result<LookupStream, Error> {
        self.choose_cluster().await?;
        let node = self.nodes.preferred(Tolerance::Current, |_| false).unwrap_or_else(|| self.nodes.any());
        let (requests, queue) = mpsc::channel(STREAM_QUEUE_MAX);
        // The receiver can be used only once, so the call makes a single attempt.
        let (responses, node) = self.send(CallKind::OnceAt(&node), lookup_stream_request(queue)).await?;
        Ok(LookupStream { client: self.clone(), node, requests, responses: responses.downcast()? })
    }

    /// Returns the app endpoint of the stamp that serves a host or tenant. Fails with NOT_FOUND for an
    /// unknown route.
    pub async fn lookup_route(
        &self,
        key: &str,
        consistency: Option<v1::Consistency>,
    ) -> Result<v1::LookupRouteResponse, Error> {
        self.send_route(v1::LookupRouteRequest { key: key.to_owned(), consistency }).await
    }
}

fn is_linearizable(consistency: Option<&v1::Consistency>) -> bool {
    let level = consistency.and_then(|consistency| consistency.level.as_ref());
    matches!(level, None | Some(v1::consistency::Level::Linearizable(_)))
}

fn lookup_stream_request(queue: mpsc::Receiver<v1::LookupStreamRequest>) -> Request {
    Request::stream_once("LookupStreamRequest", move |channel, metadata| async move {
        let request = stream_request(metadata, ReceiverStream::new(queue));
        LookupServiceClient::new(channel).lookup_stream(request).await
    })
}

/// A stream of tagged lookups to one node. Responses can arrive in any order.
#[derive(Debug)]
pub struct LookupStream {
    client: Client,
    node: Arc<Node>,
    requests: mpsc::Sender<v1::LookupStreamRequest>,
    responses: Streaming<v1::LookupStreamResponse>,
}

impl LookupStream {
    /// Sends a lookup, waiting if 256 are already queued. Returns false if the stream has ended.
    pub async fn send(&self, tag: u64, lookup: v1::LookupRequest) -> bool {
        self.requests.send(v1::LookupStreamRequest { tag, lookup: Some(lookup) }).await.is_ok()
    }

    /// Returns a sender for use in another task. The stream ends after all senders are dropped and
    /// [`LookupStream::finish`] is called.
    pub fn sender(&self) -> mpsc::Sender<v1::LookupStreamRequest> {
        self.requests.clone()
    }

    /// Closes this handle for sending.
    pub fn finish(&mut self) {
        let (closed, _) = mpsc::channel(1);
        self.requests = closed;
    }

    /// Returns the next response, or `None` at the end. Fails only if the stream breaks. The error of a
    /// single lookup is part of its response.
    pub async fn next(&mut self) -> Result<Option<v1::LookupStreamResponse>, Error> {
        match self.responses.message().await {
            Ok(response) => {
                match response.as_ref().and_then(|response| response.result.as_ref()) {
                    Some(v1::lookup_stream_response::Result::Answer(response)) => {
                        self.client.observe_message(response.header.as_ref(), &self.node)?;
                    }
                    Some(v1::lookup_stream_response::Result::Error(item)) => {
                        let header = crate::transport::call::header_from_details(&item.details);
                        self.client.observe_message(header.as_ref(), &self.node)?;
                    }
                    None => {}
                }
                Ok(response)
            }
            Err(status) => Err(AttemptError::from_status(&status, &self.node.address).into_error()),
        }
    }
}
