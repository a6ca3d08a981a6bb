//! Decodes a call, runs its handler and encodes the response.
//!
//! A generated server compiles tonic's whole call path once for each method. Here all unary methods share one copy,
//! which works on encoded messages.

use std::sync::Arc;

use berth_edge::listener::{Method, Route, full_body};
use berth_proto::RawCodec;
use berth_proto::method::SizeLimits;
use berth_proto::v1::BatchLookupRequest;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, Stream};
use prost::Message;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::{Api, lookup, unary};

type Reply<'a, R> = BoxFuture<'a, Result<Response<R>, Status>>;
type Handler<S, Q, R> = for<'a> fn(&'a S, Request<Q>) -> Reply<'a, R>;
type Decode<Q> = fn(Bytes) -> Result<Q, prost::DecodeError>;
type EncodedHandler = Arc<dyn Fn(Request<Bytes>) -> Reply<'static, Bytes> + Send + Sync>;

/// Finds a method by its Rust name, such as `batch_assign` for `BatchAssign`.
pub(super) fn find(service: &str, method: &str) -> Method {
    let mut path = format!("/berth.v1.{service}/");
    for (initial, rest) in method.split('_').filter_map(|word| word.split_at_checked(1)) {
        path.extend([&initial.to_ascii_uppercase(), rest]);
    }
    Method::find(&path)
}

pub(super) fn unary<S: Send + Sync + 'static, Q: Message + Default + 'static, R: Message + 'static>(
    limits: SizeLimits,
    state: &Arc<S>,
    handler: Handler<S, Q, R>,
) -> Route {
    unary_with(Q::decode, limits, state, handler)
}

/// Routes a unary method whose handler receives the listed IDs in packed form.
pub(super) fn batch<R: Message + 'static>(
    limits: SizeLimits,
    api: &Arc<Api>,
    handler: Handler<Api, BatchLookupRequest, R>,
) -> Route {
    unary_with(lookup::decode_batch, limits, api, handler)
}

fn unary_with<S: Send + Sync + 'static, Q: Send + 'static, R: Message + 'static>(
    decode: Decode<Q>,
    limits: SizeLimits,
    state: &Arc<S>,
    handler: Handler<S, Q, R>,
) -> Route {
    let state = Arc::clone(state);
    let encoded: EncodedHandler = Arc::new(move |request| {
        let state = Arc::clone(&state);
        Box::pin(async move {
            let response = handler(&state, decode_request(request, decode)?).await?;
            Ok(response.map(|message| message.encode_to_vec().into()))
        })
    });
    encoded_route(limits, encoded)
}

fn encoded_route(limits: SizeLimits, handler: EncodedHandler) -> Route {
    Arc::new(move |mut request| {
        let body = unary::take_body(&mut request);
        if let Some(payload) = unary::payload(request.headers(), &body, limits.request) {
            let reply = handler(Request::from_http(request.map(|_| body.slice_ref(payload))));
            return Box::pin(reply.map(move |reply| Ok(respond(reply, limits.response))));
        }
        let handler = Arc::clone(&handler);
        let service = service_fn(move |request| handler(request));
        Box::pin(
            async move { Ok(grpc(RawCodec, limits).unary(service, request.map(|_| full_body(body))).await) },
        )
    })
}

/// Defines a function that routes calls through the method of [`Grpc`] with the same name.
macro_rules! stream_route {
    ($shape:ident: $input:ty => $output:ty $(where $stream:ident: Stream)?) => {
        pub(super) fn $shape<S, Q, R, $($stream)?>(
            limits: SizeLimits,
            state: &Arc<S>,
            handler: Handler<S, $input, $output>,
        ) -> Route
        where
            S: Send + Sync + 'static,
            Q: Message + Default + 'static,
            R: Message + 'static,
            $($stream: Stream<Item = Result<R, Status>> + Send + 'static,)?
        {
            let call = bind(state, handler);
            Arc::new(move |request| {
                let service = service_fn(call.clone());
                Box::pin(async move { Ok(grpc(ProstCodec::default(), limits).$shape(service, request).await) })
            })
        }
    };
}

stream_route!(server_streaming: Q => O where O: Stream);
stream_route!(client_streaming: Streaming<Q> => R);
stream_route!(streaming: Streaming<Q> => O where O: Stream);

/// Routes a server-streaming method whose handler encodes its messages.
pub(super) fn encoded_streaming<Q: Message + Default + 'static>(
    limits: SizeLimits,
    api: &Arc<Api>,
    handler: Handler<Api, Q, BoxStream<'static, Result<Bytes, Status>>>,
) -> Route {
    let call = bind(api, handler);
    let service = service_fn(move |request: Request<Bytes>| {
        let reply = decode_request(request, Q::decode).map(&call);
        async { reply?.await }
    });
    Arc::new(move |request| {
        let service = service.clone();
        Box::pin(async move { Ok(grpc(RawCodec, limits).server_streaming(service, request).await) })
    })
}

fn respond(reply: Result<Response<Bytes>, Status>, bytes_max: usize) -> http::Response<Body> {
    let (metadata, message, _) = match reply {
        Ok(response) => response.into_parts(),
        Err(status) => return status.into_http(),
    };
    let length = message.len();
    if length > bytes_max.min(u32::MAX as usize) {
        return Status::out_of_range(format!("the response has {length} bytes (maximum {bytes_max})"))
            .into_http();
    }
    let mut response = unary::respond(&message);
    response.headers_mut().extend(metadata.into_headers());
    response
}

/// Binds a handler to its state.
fn bind<S: Send + Sync + 'static, Q: Send + 'static, R: 'static>(
    state: &Arc<S>,
    handler: Handler<S, Q, R>,
) -> impl Fn(Request<Q>) -> Reply<'static, R> + Clone + use<S, Q, R> {
    let state = Arc::clone(state);
    move |request| {
        let state = Arc::clone(&state);
        Box::pin(async move { handler(&state, request).await })
    }
}

fn grpc<C: Codec>(codec: C, limits: SizeLimits) -> Grpc<C> {
    Grpc::new(codec).max_decoding_message_size(limits.request).max_encoding_message_size(limits.response)
}

fn decode_request<Q>(request: Request<Bytes>, decode: Decode<Q>) -> Result<Request<Q>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    // gRPC prescribes `INTERNAL` for a message that cannot be parsed.
    let message = decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(Request::from_parts(metadata, extensions, message))
}
