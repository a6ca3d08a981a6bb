//! The agent's routes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::{Attempt, Call, RetriesEnded};
use berth_web::AllowedHosts;
use berth_web::parts::{self, BODY_BYTES_MAX, Problem};
use bytes::Bytes;
use http::header::{ALLOW, AUTHORIZATION, CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::body::Body;

use crate::documents::{self, Found, Row};
use crate::failure::Failure;
use crate::{Agent, errors, metrics_text, watch};

const LOOKUP_PREFIX: &str = "/v1/lookup/";
const TEXT: &str = "text/plain; charset=utf-8";
const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_TIME_MAX: Duration = Duration::from_millis(250);

type Answer = Result<Response<Body>, Problem>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LookupQuery {
    /// Marks the first lookup of a hub operation, which waits while DPS is assigning the device.
    timeout_ms: Option<u32>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct NoQuery {}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchBody {
    device_ids: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RetryBody {
    attempt: String,
    failure: Failure,
    #[serde(default)]
    repeatable: bool,
    #[serde(default)]
    only_reads: bool,
    /// The call's remaining time.
    timeout_ms: Option<u32>,
}

pub(crate) async fn serve(agent: Arc<Agent>, request: Request<Incoming>) -> Response<Body> {
    route(&agent, request).await.unwrap_or_else(Problem::into_http)
}

async fn route(agent: &Agent, mut request: Request<Incoming>) -> Answer {
    // A node trusts any host name from a caller with a token. The agent verifies no token, so none may count.
    request.headers_mut().remove(AUTHORIZATION);
    request.headers_mut().remove(berth_auth::TOKEN_HEADER);
    parts::check_origin(&request, false, &AllowedHosts::default()).map_err(errors::for_origin)?;
    let path = request.uri().path();
    let expected = if matches!(path, "/v1/lookup" | "/v1/retry") { Method::POST } else { Method::GET };
    let is_expected = request.method() == expected || (request.method().is_safe() && expected.is_safe());
    match path {
        "/v1/lookup" if is_expected => batch(agent, request).await,
        "/v1/retry" if is_expected => Box::pin(retry(agent, request)).await,
        "/v1/watch" if is_expected => Ok(watch::serve(agent.resolver.client(), request).await),
        "/metrics" if is_expected => Ok(respond(OPENMETRICS, metrics_text(&agent.metrics))),
        "/healthz" if is_expected => Ok(respond(TEXT, "alive\n")),
        "/readyz" if is_expected => Ok(readiness(agent)),
        _ if path.starts_with(LOOKUP_PREFIX) && is_expected => lookup(agent, &request).await,
        "/v1/lookup" | "/v1/retry" | "/v1/watch" | "/metrics" | "/healthz" | "/readyz" => {
            Ok(method_not_allowed(request.method(), &expected))
        }
        _ if path.starts_with(LOOKUP_PREFIX) => Ok(method_not_allowed(request.method(), &expected)),
        _ => {
            let detail = format!(
                "the agent has no route {path}; it serves /v1/lookup, /v1/retry and /v1/watch. Send other requests to a node"
            );
            Err(Problem::new(StatusCode::NOT_FOUND, "PATH_UNKNOWN", detail))
        }
    }
}

async fn lookup(agent: &Agent, request: &Request<Incoming>) -> Answer {
    let query: LookupQuery = parts::form(request.uri().query().unwrap_or_default().as_bytes())?;
    let id = request.uri().path().strip_prefix(LOOKUP_PREFIX).unwrap_or_default();
    let id = percent_decode_str(id).decode_utf8_lossy();
    let attempt = match query.timeout_ms {
        Some(timeout) => agent.resolver.first_attempt(&id, time_limit(timeout)).await,
        None => agent.resolver.resolve(&id).await.map(Attempt::new),
    };
    Ok(json(&Found::for_attempt(&attempt.map_err(errors::for_resolution)?, Duration::ZERO)))
}

async fn batch(agent: &Agent, request: Request<Incoming>) -> Answer {
    let BatchBody { device_ids } = parts::json(&read_body(request).await?)?;
    parts::check_ids(&device_ids)?;
    let results = agent.resolver.resolve_many(&device_ids).await.map_err(errors::status)?;
    Ok(json(&Vec::from_iter(results.into_iter().map(Row::new))))
}

async fn retry(agent: &Agent, request: Request<Incoming>) -> Answer {
    let RetryBody { attempt, failure, repeatable, only_reads, timeout_ms } =
        parts::json(&read_body(request).await?)?;
    let attempt = documents::decode_attempt(&attempt)?;
    let kind = failure.classify(&attempt.target().hub)?;
    let deadline = timeout_ms.map_or(Call::default().deadline, time_limit);
    let started = Instant::now();
    match agent.resolver.next_attempt(attempt, kind, Call { deadline, repeatable, only_reads }).await {
        Ok(next) => Ok(json(&Found::for_attempt(&next, deadline.saturating_sub(started.elapsed())))),
        Err(RetriesEnded { at, again_after }) => {
            let detail = format!(
                "the operation on device `{}` at `{}` must not run again; return its last error",
                at.device_id, at.hub
            );
            Err(Problem::new(StatusCode::CONFLICT, "RETRIES_ENDED", detail).with_retry_after(again_after))
        }
    }
}

/// Leaves time for the response. Otherwise the app would time out first, and blame the agent for an outage of the cluster.
fn time_limit(timeout_ms: u32) -> Duration {
    let timeout = Duration::from_millis(timeout_ms.into());
    timeout - (timeout / 10).min(RESPONSE_TIME_MAX)
}

fn readiness(agent: &Agent) -> Response<Body> {
    if agent.is_ready.load(Ordering::Relaxed) {
        return respond(TEXT, "ready\n");
    }
    let mut response = respond(TEXT, "not ready: the directory has not answered yet\n");
    *response.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
    response
}

fn method_not_allowed(method: &Method, allowed: &Method) -> Response<Body> {
    let detail = format!("this path does not support {method}; use {allowed}");
    let mut response = Problem::new(StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED", detail).into_http();
    response.headers_mut().extend(HeaderValue::try_from(allowed.as_str()).map(|value| (ALLOW, value)));
    response
}

async fn read_body(request: Request<Incoming>) -> Result<Bytes, Problem> {
    let NoQuery {} = parts::form(request.uri().query().unwrap_or_default().as_bytes())?;
    let body = Limited::new(request.into_body(), BODY_BYTES_MAX).collect();
    match tokio::time::timeout(BODY_TIMEOUT, body).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let detail = format!("the body is larger than {BODY_BYTES_MAX} bytes; split the request");
            Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "BODY_TOO_LARGE", detail))
        }
        Ok(Err(error)) => Err(Problem::invalid("body", error)),
        Err(_) => {
            let detail =
                format!("the body did not arrive within {} s; send it again", BODY_TIMEOUT.as_secs());
            Err(Problem::new(StatusCode::REQUEST_TIMEOUT, "BODY_TIMEOUT", detail))
        }
    }
}

fn json(document: &impl Serialize) -> Response<Body> {
    // Documents have only string keys, so this cannot fail.
    respond("application/json", serde_json::to_string(document).unwrap_or_default() + "\n")
}

fn respond(content_type: &'static str, data: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(data.into())));
    let headers =
        [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}
