//! Serves the node's watch route from a stream that resumes on other nodes.

use std::sync::Arc;
use std::time::Duration;

use berth_client::{Watch, v1};
use berth_frontend::buffers::Charge;
use berth_proto::method::WATCH;
use berth_web::{AllowedHosts, Reservation, Transport};
use bytes::{BufMut, Bytes};
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use crate::{Agent, errors};

/// Size of the gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;
/// The unread messages and events that a watch holds if its app stops reading.
const STREAM_BYTES: usize = 512 * 1_024;

pub(crate) fn serve(
    agent: &Arc<Agent>,
    caller: &str,
    limit: Duration,
    request: Request<Body>,
) -> BoxFuture<'static, Response<Body>> {
    let transport = ResumingWatch { agent: Arc::clone(agent), caller: caller.to_owned(), limit };
    berth_web::serve(request, Arc::new(transport), &AllowedHosts::default())
}

#[derive(Clone)]
struct ResumingWatch {
    agent: Arc<Agent>,
    caller: String,
    /// The time for each connection to the cluster.
    limit: Duration,
}

impl ResumingWatch {
    async fn open(self, request: Request<Bytes>) -> Result<Body, Status> {
        // The route asks who sends a large body. Every local caller may, so an empty answer is enough.
        if request.uri().path() != WATCH {
            let end = HeaderMap::from_iter([(Status::GRPC_STATUS, 0.into())]);
            let empty = Full::new(encode(&Default::default()));
            return Ok(Body::new(empty.with_trailers(async { Some(Ok(end)) })));
        }
        let message = request.body().get(PREFIX_BYTES..).unwrap_or_default();
        let request =
            v1::WatchRequest::decode(message).map_err(|error| Status::internal(error.to_string()))?;
        // The request exists in several copies while the stream opens.
        let bytes = STREAM_BYTES + 4 * message.len() + 128 * request.device_ids.len();
        let charge = self.agent.watches.charge(&self.caller, bytes)?;
        let client = self.agent.resolver.client().with_deadline(self.limit);
        Ok(frames(client.watch(request).await.map_err(errors::status)?, charge))
    }
}

impl Transport for ResumingWatch {
    fn call(&self, request: Request<Bytes>) -> BoxFuture<'static, Response<Body>> {
        let open = self.clone().open(request);
        Box::pin(async { open.await.map_or_else(Status::into_http, Response::new) })
    }

    fn reserve(&self, bytes: usize) -> Result<Reservation, Status> {
        Ok(Box::new(self.agent.watches.charge(&self.caller, bytes)?))
    }
}

fn frames(mut watch: Watch, charge: Charge) -> Body {
    Body::new(StreamBody::new(async_stream::stream! {
        let _charge = charge;
        let status = loop {
            match watch.next().await {
                Ok(Some(message)) => yield Ok(Frame::data(encode(&message))),
                Ok(None) => break Status::ok(""),
                Err(error) => break errors::status(error),
            }
        };
        let mut trailers = HeaderMap::new();
        yield status.add_header(&mut trailers).map(|()| Frame::trailers(trailers));
    }))
}

fn encode(message: &v1::WatchResponse) -> Bytes {
    let mut frame = Vec::with_capacity(PREFIX_BYTES + message.encoded_len());
    frame.put_u8(0);
    frame.put_u32(message.encoded_len() as u32);
    // A vector grows as needed, so this cannot fail.
    let _ = message.encode(&mut frame);
    frame.into()
}
