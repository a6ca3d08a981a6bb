//! The client for custom allocation webhooks (DPS, custom allocation policies).

use std::sync::Arc;
use std::time::Duration;

use berth_host::net::TcpStream;
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use serde_json::Value;
use tokio_rustls::TlsConnector;

use super::EmulatorService;
use crate::world::{RegistrationFailure, Twin, WebhookRequest, WebhookResponse};

/// DPS retries on status 429 and above.
const RETRIES_MAX: u32 = 10;

/// Delay before the first retry. It grows by [`RETRY_INCREMENT`] after each retry.
const RETRY_FIRST: Duration = Duration::from_secs(1);

const RETRY_INCREMENT: Duration = Duration::from_secs(9);

/// Large enough for a host name, a twin and a payload.
const RESPONSE_BYTES_MAX: usize = 128 * 1_024;

/// Maximum number of concurrent requests. At most one more waits for each registering device. A request
/// releases its permit between retries, so a failing webhook does not block others.
pub(super) const CONCURRENCY_MAX: usize = 64;

/// Calls the webhook in the background. Until it responds, the device's status is `assigning`.
pub(super) fn spawn_request(service: &Arc<EmulatorService>, webhook_request: WebhookRequest) {
    let service = Arc::clone(service);
    tokio::spawn(async move {
        let response = tokio::select! {
            response = post_with_retries(&service, &webhook_request) => response,
            () = service.stopping.cancelled() => return,
        };
        service.with_world(|world, now| world.apply_webhook_result(&webhook_request, response, now));
    });
}

async fn post_with_retries(
    service: &EmulatorService,
    webhook_request: &WebhookRequest,
) -> Result<WebhookResponse, RegistrationFailure> {
    let mut wait = RETRY_FIRST;
    let body = Bytes::from(webhook_request.body.to_string());
    for retry in 0..=RETRIES_MAX {
        let attempt = {
            // The semaphore is never closed.
            let _permit = service.webhook_permits.acquire().await;
            let attempt = post(service, &webhook_request.url, body.clone());
            tokio::time::timeout(service.webhook_timeout, attempt).await
        };
        let status = match attempt {
            Ok(Ok((200, response))) => return parse_response(&response),
            Ok(Ok((401, _))) => {
                let message = "Custom allocation failed with status code: 401".to_owned();
                return Err(RegistrationFailure { code: 400_209, message });
            }
            Ok(Ok((status, _))) if status < 429 => return Err(status_failure(status)),
            Ok(Ok((status, _))) => status,
            // Treat a connection error as a 503.
            Ok(Err(error)) => {
                tracing::debug!(%error, "the custom allocation webhook was not reached");
                503
            }
            Err(_elapsed) => 504,
        };
        if retry == RETRIES_MAX {
            return Err(status_failure(status));
        }
        service.wait(wait).await;
        wait += RETRY_INCREMENT;
    }
    Err(status_failure(503))
}

fn status_failure(status: u16) -> RegistrationFailure {
    RegistrationFailure {
        code: 400_207,
        message: format!("Custom allocation failed with status code: {status}"),
    }
}

fn parse_response(response: &[u8]) -> Result<WebhookResponse, RegistrationFailure> {
    let malformed = || RegistrationFailure {
        code: 400_207,
        message: "Custom allocation failed: the webhook response is malformed".to_owned(),
    };
    let Ok(Value::Object(mut response)) = serde_json::from_slice(response) else { return Err(malformed()) };
    let hub = match response.remove("iotHubHostName") {
        Some(Value::String(hub)) if !hub.is_empty() => hub,
        None | Some(Value::Null | Value::String(_)) => {
            let message = "Custom allocation failed: no IoT hub was specified".to_owned();
            return Err(RegistrationFailure { code: 400_208, message });
        }
        Some(_) => return Err(malformed()),
    };
    let initial_twin = match response.remove("initialTwin") {
        None | Some(Value::Null) => None,
        Some(Value::Object(twin)) => {
            Twin::check_initial(&twin).map_err(|error| RegistrationFailure {
                code: 400_207,
                message: format!("Custom allocation failed: {error}"),
            })?;
            Some(twin)
        }
        Some(_) => return Err(malformed()),
    };
    let payload = response.remove("payload").filter(|payload| !payload.is_null());
    Ok(WebhookResponse { hub, initial_twin, payload })
}

type BoxError = Box<dyn std::error::Error + Send + Sync>;

async fn post(service: &EmulatorService, url: &str, body: Bytes) -> Result<(u16, Bytes), BoxError> {
    let uri: http::Uri = url.parse()?;
    let host = uri.host().ok_or("a webhook URL without a host")?;
    let secure = uri.scheme_str() == Some("https");
    let port = uri.port_u16().unwrap_or(if secure { 443 } else { 80 });
    let request = http::Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
        .header("host", uri.authority().map_or(host, |authority| authority.as_str()))
        .header("content-type", "application/json; charset=utf-8")
        .body(Full::new(body))?;
    let addresses = tokio::net::lookup_host((host.trim_matches(['[', ']']), port)).await?;
    let stream = TcpStream::connect(&Vec::from_iter(addresses)).await?;
    stream.set_nodelay(true)?;
    if secure {
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())?;
        let connector = TlsConnector::from(Arc::clone(&service.webhook_tls));
        exchange(TokioIo::new(connector.connect(name, stream).await?), request).await
    } else {
        exchange(TokioIo::new(stream), request).await
    }
}

async fn exchange<T>(io: T, request: http::Request<Full<Bytes>>) -> Result<(u16, Bytes), BoxError>
where
    T: hyper::rt::Read + hyper::rt::Write + Unpin + Send + 'static,
{
    let (mut sender, connection) = hyper::client::conn::http1::handshake(io).await?;
    let connection_task = tokio::spawn(connection);
    let round_trip = async {
        let response = sender.send_request(request).await?;
        let status = response.status().as_u16();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await?.to_bytes();
        Ok((status, body))
    };
    let result = round_trip.await;
    connection_task.abort();
    result
}
