//! The HTTP/1.1 listener, with optional TLS.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use super::EmulatorService;
use super::request::ApiRequest;
use super::response::{ApiResponse, RequestTrace};

/// Connection limit per listener. Further connections wait in the kernel's backlog.
const CONNECTIONS_MAX: usize = 4_096;

/// Large enough for a bulk request of 100 devices with full twins.
const BODY_BYTES_MAX: usize = 8 * 1_024 * 1_024;

/// TLS handshake timeout.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);

/// Grace period for running requests at shutdown.
const DRAIN_MAX: Duration = Duration::from_secs(2);

/// Pause after a failed accept, which usually means too many open files.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Serves until the service stops.
pub(crate) async fn serve(listener: TcpListener, tls: Option<TlsAcceptor>, service: Arc<EmulatorService>) {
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
                    serve_connection(stream, tls, service).await;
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

async fn serve_connection(stream: TcpStream, tls: Option<TlsAcceptor>, service: Arc<EmulatorService>) {
    // The socket also works without this option.
    let _ignored = stream.set_nodelay(true);
    let Some(tls) = tls else { return serve_http(TokioIo::new(stream), service).await };
    match tokio::time::timeout(HANDSHAKE_MAX, tls.accept(stream)).await {
        Ok(Ok(stream)) => serve_http(TokioIo::new(stream), service).await,
        Ok(Err(error)) => tracing::debug!(%error, "a TLS handshake failed"),
        Err(_) => tracing::debug!("a TLS handshake took too long"),
    }
}

async fn serve_http<T>(io: T, service: Arc<EmulatorService>)
where
    T: hyper::rt::Read + hyper::rt::Write + Unpin,
{
    let stopping = service.stopping.clone();
    let handler = service_fn(move |request| {
        let service = Arc::clone(&service);
        async move { Ok::<_, Infallible>(respond(&service, request).await) }
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(None);
    // The `Date` header must come from the emulator's clock.
    http.auto_date_header(false);
    let mut connection = std::pin::pin!(http.serve_connection(io, handler));
    let result = tokio::select! {
        result = connection.as_mut() => result,
        () = stopping.cancelled() => {
            connection.as_mut().graceful_shutdown();
            connection.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "a connection ended early");
    }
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
