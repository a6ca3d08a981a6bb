//! Routes the calls of `LookupService`.
//!
//! Well-formed `Lookup` and `BatchLookup` requests bypass the generated server. That saves two stream buffers per call
//! and one allocation per ID. The generated server handles all other requests, including the malformed ones.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use berth_edge::listener::{ResponseFuture, full_body};
use berth_proto::v1::lookup_service_server::LookupServiceServer;
use berth_proto::v1::{BatchLookupRequest, LookupRequest};
use http::{Request, Response};
use prost::Message;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint};
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use super::unary::{self, payload};
use super::{Api, LOOKUP_BYTES_MAX, RESPONSE_BYTES_MAX};

const LOOKUP_PATH: &str = "/berth.v1.LookupService/Lookup";
const BATCH_PATH: &str = "/berth.v1.LookupService/BatchLookup";
/// Field number of `BatchLookupRequest.device_ids`.
const DEVICE_IDS_FIELD: u32 = 2;
const IDS_RESERVED_MAX: usize = 1_024;
/// Request size limit for a batch lookup. 10,000 IDs of 128 bytes take 1.3 MB.
const BATCH_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The lookup service.
#[derive(Clone)]
pub struct LookupRouter(pub(super) Arc<Api>);

impl Service<Request<Body>> for LookupRouter {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> ResponseFuture {
        let (api, path) = (Arc::clone(&self.0), request.uri().path());
        let is_batch = path == BATCH_PATH;
        let bytes_max = if is_batch { BATCH_BYTES_MAX } else { LOOKUP_BYTES_MAX };
        if !(is_batch || path == LOOKUP_PATH) {
            return call_generated(api, request, bytes_max);
        }
        let data = unary::take_body(&mut request);
        if is_batch {
            return Box::pin(async move {
                let Some((batch, ids)) = payload(request.headers(), &data, bytes_max).and_then(decode_batch)
                else {
                    return call_generated(api, request.map(|_| full_body(data)), bytes_max).await;
                };
                let result = api.look_up_ids(&batch, &ids).await;
                Ok(respond(result.map(|(response, _)| response).map_err(Status::from)))
            });
        }
        let Some(lookup) =
            payload(request.headers(), &data, bytes_max).and_then(|bytes| LookupRequest::decode(bytes).ok())
        else {
            return call_generated(api, request.map(|_| full_body(data)), bytes_max);
        };
        Box::pin(async move {
            let result = api.look_up(lookup, |_, _| ()).await;
            Ok(respond(result.map_err(|error| api.lookup_status(error))))
        })
    }
}

fn call_generated(api: Arc<Api>, request: Request<Body>, bytes_max: usize) -> ResponseFuture {
    LookupServiceServer::from_arc(api)
        .max_decoding_message_size(bytes_max)
        .max_encoding_message_size(RESPONSE_BYTES_MAX)
        .call(request)
}

/// Decodes a request, but returns its `device_ids` as slices of the input.
fn decode_batch(mut bytes: &[u8]) -> Option<(BatchLookupRequest, Vec<&str>)> {
    let (mut request, mut ids) = (BatchLookupRequest::default(), Vec::new());
    while !bytes.is_empty() {
        match decode_key(&mut bytes).ok()? {
            (DEVICE_IDS_FIELD, WireType::LengthDelimited) => {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                if ids.is_empty() {
                    // The IDs of a batch usually have similar lengths.
                    ids.reserve((bytes.len() / length.saturating_add(2)).min(IDS_RESERVED_MAX) + 1);
                }
                ids.push(str::from_utf8(bytes.split_off(..length)?).ok()?);
            }
            (field, kind) => request.merge_field(field, kind, &mut bytes, DecodeContext::default()).ok()?,
        }
    }
    Some((request, ids))
}

fn respond(result: Result<impl Message, Status>) -> Response<Body> {
    let message = match result {
        Ok(message) => message,
        Err(status) => return status.into_http(),
    };
    let length = message.encoded_len();
    if length > RESPONSE_BYTES_MAX {
        let problem =
            format!("the response has {length} bytes (maximum {RESPONSE_BYTES_MAX}); send fewer IDs");
        return Status::out_of_range(problem).into_http();
    }
    unary::respond(length, |data| message.encode_raw(data))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn oversized_response_is_refused() {
        let response = respond(Ok("x".repeat(RESPONSE_BYTES_MAX)));
        assert_eq!(Status::from_header_map(response.headers()).unwrap().code(), tonic::Code::OutOfRange);
    }

    proptest! {
        #[test]
        fn borrowed_batch_matches_generated_decoder(
            device_ids in prop::collection::vec(".{0,140}", 0..6),
            packed: Vec<u8>,
            damage in prop::option::of(any::<(prop::sample::Index, u8)>()),
        ) {
            let consistency = Some(berth_proto::v1::Consistency::default());
            let request = BatchLookupRequest { consistency, device_ids, packed_device_ids: packed.into() };
            let mut bytes = request.encode_to_vec();
            if let Some((index, byte)) = damage {
                *index.get_mut(&mut bytes) = byte;
            }
            let decoded = decode_batch(&bytes).map(|(request, ids)| {
                BatchLookupRequest { device_ids: ids.into_iter().map(str::to_owned).collect(), ..request }
            });
            prop_assert_eq!(decoded, BatchLookupRequest::decode(&bytes[..]).ok());
        }
    }
}
