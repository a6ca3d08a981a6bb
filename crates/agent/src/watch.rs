//! Serves the node's watch route from a stream that resumes on other nodes.

use std::sync::Arc;

use berth_client::{Client, Watch, v1};
use berth_web::{AllowedHosts, Transport};
use bytes::{BufMut, Bytes};
use futures_util::future::BoxFuture;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::body::Incoming;
use prost::Message;
use tonic::Status;
use tonic::body::Body;

use crate::errors;

/// Size of the gRPC message prefix: a compression flag and a length.
const PREFIX_BYTES: usize = 5;

pub(crate) fn serve(client: &Client, request: Request<Incoming>) -> BoxFuture<'static, Response<Body>> {
    let transport = Arc::new(ResumingWatch(client.clone()));
    berth_web::serve(request.map(|_| Body::empty()), transport, &AllowedHosts::default())
}

/// Answers the only call that the route makes.
struct ResumingWatch(Client);

impl Transport for ResumingWatch {
    fn call(&self, request: Request<Bytes>) -> BoxFuture<'static, Response<Body>> {
        let client = self.0.clone();
        Box::pin(async move {
            let message = request.body().get(PREFIX_BYTES..).unwrap_or_default();
            let watch = match v1::WatchRequest::decode(message) {
                Ok(request) => client.watch(request).await.map_err(errors::status),
                Err(error) => Err(Status::internal(error.to_string())),
            };
            watch.map_or_else(Status::into_http, |watch| Response::new(frames(watch)))
        })
    }
}

fn frames(mut watch: Watch) -> Body {
    Body::new(StreamBody::new(async_stream::stream! {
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
