//! The listener for HTTP/1.1, AMQP and AMQP in WebSockets, with optional TLS.

use std::sync::Arc;
use std::time::Duration;

use berth_amqp::{Io, websocket};
use berth_host::net::{TcpListener, TcpStream};
use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use super::EmulatorService;
use super::amqp::HubEndpoint;
use super::request::ApiRequest;
use super::response::{ApiResponse, RequestTrace};

/// Connection limit per listener. Further connections wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 4_096;

/// Large enough for a bulk request of 100 devices with full twins.
const BODY_BYTES_MAX: usize = 8 * 1_024 * 1_024;

/// Timeout of a TLS or WebSocket handshake.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Grace period for running requests at shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// Pause after a failed accept, which usually means too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Port {
    Tls,
    /// Only a tunnel uses TLS.
    Plain,
}

/// Serves until the service stops.
pub(crate) async fn serve(
    listener: TcpListener,
    port: Port,
    tls: TlsAcceptor,
    service: Arc<EmulatorService>,
) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    let mut connections = tokio::task::JoinSet::new();
    loop {
        while connections.try_join_next().is_some() {}
        let slot = Arc::clone(&slots);
        let accepted = async {
            let slot = slot.acquire_owned().await;
            (listener.accept().await, slot)
        };
        let (accepted, slot) = tokio::select! {
            accepted = accepted => accepted,
            () = service.stopping.cancelled() => break,
        };
        match accepted {
            Ok((stream, _)) => {
                let (tls, service) = (tls.clone(), Arc::clone(&service));
                connections.spawn(async move {
                    serve_connection(stream, port, tls, service).await;
                    drop(slot);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "a connection could not be accepted");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    let drained = async { while connections.join_next().await.is_some() {} };
    // Dropping the `JoinSet` aborts the remaining connections.
    let _timed_out = tokio::time::timeout(DRAIN_MAX, drained).await;
}

async fn serve_connection(stream: TcpStream, port: Port, tls: TlsAcceptor, service: Arc<EmulatorService>) {
    // The socket also works without this option.
    let _ignored = stream.set_nodelay(true);
    if port == Port::Tls {
        return serve_tls(Box::new(stream), None, tls, service).await;
    }
    let mut first = [0];
    tokio::select! {
        _ = stream.peek(&mut first) => {}
        () = service.stopping.cancelled() => return,
    }
    // `CONNECT` is the only standard HTTP method that starts with `C`.
    if first != *b"C" {
        return serve_stream(Box::new(stream), None, service).await;
    }
    let tunnel = tokio::time::timeout(HANDSHAKE_MAX, super::tunnel::accept(stream, &service)).await;
    if let Ok(Some((stream, host))) = tunnel {
        serve_tls(Box::new(stream), Some(host), tls, service).await;
    }
}

async fn serve_tls(
    stream: Box<dyn Io>,
    tunnel_host: Option<String>,
    tls: TlsAcceptor,
    service: Arc<EmulatorService>,
) {
    match tokio::time::timeout(HANDSHAKE_MAX, tls.accept(stream)).await {
        Ok(Ok(stream)) => {
            let server_name = stream.get_ref().1.server_name().map(str::to_ascii_lowercase);
            serve_stream(Box::new(stream), server_name.or(tunnel_host), service).await;
        }
        Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake failed"),
        Err(_) => tracing::debug!("a TLS handshake took too long"),
    }
}

/// Detects the protocol from the first bytes. For AMQP, the TLS server name selects the hub.
async fn serve_stream(stream: Box<dyn Io>, server_name: Option<String>, service: Arc<EmulatorService>) {
    let mut stream = BufReader::new(stream);
    let is_amqp = tokio::select! {
        // One byte is enough, because no standard HTTP method starts with `A`.
        first = stream.fill_buf() => first.is_ok_and(|first| first.starts_with(b"A")),
        () = service.stopping.cancelled() => return,
    };
    if !is_amqp {
        return serve_http(stream, service).await;
    }
    let host = server_name.as_deref().unwrap_or("localhost");
    match HubEndpoint::find(&service, host) {
        Some(endpoint) => endpoint.serve(Box::new(stream)).await,
        None => tracing::debug!(host, "refused an AMQP connection to an unknown or unavailable hub"),
    }
}

/// An accepted WebSocket, whose stream becomes available when the HTTP connection ends.
type PendingUpgrade = Mutex<Option<(HubEndpoint, websocket::Upgrade)>>;

async fn serve_http(stream: BufReader<Box<dyn Io>>, service: Arc<EmulatorService>) {
    let stopping = service.stopping.clone();
    let finishes_abandoned_calls = service.finishes_abandoned_calls;
    let upgrade = Arc::new(PendingUpgrade::default());
    let pending = Arc::clone(&upgrade);
    let handler = service_fn(move |request| {
        let (service, pending) = (Arc::clone(&service), Arc::clone(&pending));
        async move {
            Ok::<_, !>(match websocket::is_upgrade(&request) {
                true => accept_websocket(&service, request, &pending),
                false => respond(&service, request).await,
            })
        }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(None);
    // The `Date` header must come from the emulator's clock.
    http.auto_date_header(false);
    http.half_close(finishes_abandoned_calls);
    let mut connection = std::pin::pin!(http.serve_connection(TokioIo::new(stream), handler).with_upgrades());
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = stopping.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        return tracing::debug!(%error, "a connection ended early");
    }
    let upgrade = upgrade.lock().take();
    if let Some((endpoint, stream)) = upgrade
        && let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_MAX, stream).await
    {
        endpoint.serve(stream).await;
    }
}

fn accept_websocket(
    service: &Arc<EmulatorService>,
    mut request: Request<Incoming>,
    pending: &PendingUpgrade,
) -> Response<Full<Bytes>> {
    let parsed =
        ApiRequest::new(request.method().clone(), request.uri(), request.headers().clone(), Bytes::new());
    let endpoint = parsed.and_then(|parsed| HubEndpoint::find(service, &parsed.host));
    let error = match (endpoint, websocket::accept(&mut request)) {
        (Some(endpoint), Ok((response, stream))) => {
            *pending.lock() = Some((endpoint, stream));
            return response.map(|()| Full::default());
        }
        (_, Err(refusal)) => plain_error(400, &refusal.description),
        (None, _) => plain_error(503, "The hub is down, or this host is not the service host of a hub."),
    };
    into_response(error, &RequestTrace::new(&*service.random, service.clock.now()))
}

async fn respond(service: &Arc<EmulatorService>, request: Request<Incoming>) -> Response<Full<Bytes>> {
    let (head, body) = request.into_parts();
    let trace = RequestTrace::new(&*service.random, service.clock.now());
    let response = match Limited::new(body, BODY_BYTES_MAX).collect().await {
        Ok(body) => match ApiRequest::new(head.method, &head.uri, head.headers, body.to_bytes()) {
            Some(parsed) => super::handle(service, &parsed, &trace).await,
            None => plain_error(400, "The request target is too long, or is not UTF-8."),
        },
        Err(error) if error.is::<LengthLimitError>() => {
            plain_error(413, "The request body is too large.").with_header("connection", "close")
        }
        Err(_) => plain_error(400, "The request body ended early.").with_header("connection", "close"),
    };
    into_response(response, &trace)
}

/// An error response from the emulator itself, not from an emulated service.
pub(super) fn plain_error(status: u16, message: &str) -> ApiResponse {
    ApiResponse::json(status, &serde_json::json!({ "message": message }))
}

fn into_response(api_response: ApiResponse, trace: &RequestTrace) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(Bytes::from(api_response.body)));
    *response.status_mut() =
        StatusCode::from_u16(api_response.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let common_headers = [
        ("date", trace.now.http_date()),
        ("strict-transport-security", "max-age=31536000; includeSubDomains".to_owned()),
        ("x-ms-request-id", trace.id.clone()),
    ];
    for (name, value) in api_response.headers.into_iter().chain(common_headers) {
        if let Ok(value) = HeaderValue::try_from(value) {
            response.headers_mut().insert(HeaderName::from_static(name), value);
        }
    }
    response
}
