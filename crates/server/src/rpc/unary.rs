//! Reads and writes the frames of unary calls without tonic, which allocates two stream buffers per call.

use berth_edge::listener::{PREFIX_BYTES, message_size};
use bytes::Bytes;
use futures_util::FutureExt;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::{BodyExt, Full};
use tonic::Status;
use tonic::body::Body;

/// Removes the body of a request. The edge delivers a unary request in one frame.
pub(super) fn take_body(request: &mut Request<Body>) -> Bytes {
    let frame = request.body_mut().frame().now_or_never().flatten();
    frame.and_then(|frame| frame.ok()?.into_data().ok()).unwrap_or_default()
}

/// Returns the payload if `body` is one uncompressed message within the limit. tonic must handle any other request.
pub(super) fn payload<'a>(headers: &HeaderMap, body: &'a [u8], bytes_max: usize) -> Option<&'a [u8]> {
    let ([compressed, ..], payload) = body.split_first_chunk::<PREFIX_BYTES>()?;
    let is_plain = *compressed == 0 && !headers.contains_key("grpc-encoding");
    (is_plain && message_size(body) == Some(body.len()) && payload.len() <= bytes_max).then_some(payload)
}

/// Builds the response with an encoded message.
pub(super) fn respond(message: &[u8]) -> Response<Body> {
    let data = Bytes::from([&[0][..], &(message.len() as u32).to_be_bytes(), message].concat());
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let body = Full::new(data).with_trailers(std::future::ready(Some(Ok(trailers))));
    let mut response = Response::new(Body::new(body));
    response.headers_mut().insert(http::header::CONTENT_TYPE, tonic::metadata::GRPC_CONTENT_TYPE);
    response
}
