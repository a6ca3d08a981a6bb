//! Decodes a call, runs its handler and encodes the response.
//!
//! A generated server compiles tonic's whole call path once for each method. Here all unary methods share one copy,
//! which works on encoded messages.

use std::sync::Arc;

use berth_edge::listener::{Route, full_body};
use berth_proto::RawCodec;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, Stream};
use prost::Message;
use tonic::body::Body;
use tonic::codec::Codec;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::unary;

type Reply<'a, R> = BoxFuture<'a, Result<Response<R>, Status>>;
/// A method of a generated service trait.
type Handler<S, Q, R> = for<'a> fn(&'a S, Request<Q>) -> Reply<'a, R>;
type EncodedHandler = Arc<dyn Fn(Request<Bytes>) -> Reply<'static, Bytes> + Send + Sync>;

/// Maximum sizes of one message, in bytes.
#[derive(Clone, Copy)]
pub(super) struct SizeLimits {
    pub(super) request: usize,
    pub(super) response: usize,
}

/// The methods of one service. Each is added under its Rust name, such as `batch_assign` for `BatchAssign`.
pub(super) struct MethodRouter {
    name: &'static str,
    limits: SizeLimits,
    /// By request path.
    routes: Vec<(String, Route)>,
}

impl MethodRouter {
    pub(super) fn new(name: &'static str, limits: SizeLimits) -> Self {
        Self { name, limits, routes: Vec::new() }
    }

    pub(super) fn unary<S, Q, R>(self, method: &str, state: &Arc<S>, handler: Handler<S, Q, R>) -> Self
    where
        S: Send + Sync + 'static,
        Q: Message + Default + 'static,
        R: Message + 'static,
    {
        let state = Arc::clone(state);
        let encoded: EncodedHandler = Arc::new(move |request| {
            let state = Arc::clone(&state);
            Box::pin(async move {
                let (metadata, extensions, bytes) = request.into_parts();
                let message = Q::decode(bytes).map_err(decode_error)?;
                let response = handler(&state, Request::from_parts(metadata, extensions, message)).await?;
                Ok(response.map(|message| message.encode_to_vec().into()))
            })
        });
        self.add_encoded(method, encoded)
    }

    pub(super) fn server_streaming<S, Q, R, O>(
        self,
        method: &str,
        state: &Arc<S>,
        handler: Handler<S, Q, O>,
    ) -> Self
    where
        S: Send + Sync + 'static,
        Q: Message + Default + 'static,
        R: Message + 'static,
        O: Stream<Item = Result<R, Status>> + Send + 'static,
    {
        let (call, limits) = (bind(state, handler), self.limits);
        self.add(
            method,
            Arc::new(move |request| {
                let service = service_fn(call.clone());
                Box::pin(async move {
                    Ok(grpc(ProstCodec::default(), limits).server_streaming(service, request).await)
                })
            }),
        )
    }

    pub(super) fn client_streaming<S, Q, R>(
        self,
        method: &str,
        state: &Arc<S>,
        handler: Handler<S, Streaming<Q>, R>,
    ) -> Self
    where
        S: Send + Sync + 'static,
        Q: Message + Default + 'static,
        R: Message + 'static,
    {
        let (call, limits) = (bind(state, handler), self.limits);
        self.add(
            method,
            Arc::new(move |request| {
                let service = service_fn(call.clone());
                Box::pin(async move {
                    Ok(grpc(ProstCodec::default(), limits).client_streaming(service, request).await)
                })
            }),
        )
    }

    pub(super) fn streaming<S, Q, R, O>(
        self,
        method: &str,
        state: &Arc<S>,
        handler: Handler<S, Streaming<Q>, O>,
    ) -> Self
    where
        S: Send + Sync + 'static,
        Q: Message + Default + 'static,
        R: Message + 'static,
        O: Stream<Item = Result<R, Status>> + Send + 'static,
    {
        let (call, limits) = (bind(state, handler), self.limits);
        self.add(
            method,
            Arc::new(move |request| {
                let service = service_fn(call.clone());
                Box::pin(
                    async move { Ok(grpc(ProstCodec::default(), limits).streaming(service, request).await) },
                )
            }),
        )
    }

    pub(super) fn into_routes(self) -> Vec<(String, Route)> {
        self.routes
    }

    fn add_encoded(self, method: &str, handler: EncodedHandler) -> Self {
        let limits = self.limits;
        self.add(
            method,
            Arc::new(move |mut request| {
                let body = unary::take_body(&mut request);
                if let Some(payload) = unary::payload(request.headers(), &body, limits.request) {
                    let reply = handler(Request::from_http(request.map(|_| body.slice_ref(payload))));
                    return Box::pin(reply.map(move |reply| Ok(respond(reply, limits.response))));
                }
                let handler = Arc::clone(&handler);
                let service = service_fn(move |request| handler(request));
                Box::pin(async move {
                    Ok(grpc(RawCodec, limits).unary(service, request.map(|_| full_body(body))).await)
                })
            }),
        )
    }

    fn add(mut self, method: &str, route: Route) -> Self {
        let mut path = format!("/{}/", self.name);
        for (initial, rest) in method.split('_').filter_map(|word| word.split_at_checked(1)) {
            path.extend([&initial.to_ascii_uppercase(), rest]);
        }
        self.routes.push((path, route));
        self
    }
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
    let mut response = unary::respond(length, |data| data.extend_from_slice(&message));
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

/// gRPC prescribes `INTERNAL` for a message that cannot be parsed.
fn decode_error(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}
