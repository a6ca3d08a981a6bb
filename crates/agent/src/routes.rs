//! The agent's routes.

use std::borrow::Cow;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_client::v1::OperationKind;
use berth_client::{Attempt, Call, ResolveError, RetriesEnded, in_trace, with_problem};
use berth_edge::call_log;
use berth_edge::failure_log::FailedCall;
use berth_frontend::buffers::BodyError;
use berth_json::names::Name;
use berth_web::AllowedHosts;
use berth_web::parts::{self, BODY_BYTES_MAX, Problem};
use bytes::Bytes;
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tracing::Instrument as _;

use crate::documents::{self, Found, Row};
use crate::failure::Failure;
use crate::{Agent, errors, metrics_text, watch};

const LOOKUP_PREFIX: &str = "/v1/lookup/";
const TIMEOUT_HEADER: &str = "Berth-Timeout-Ms";
const JSON: &str = "application/json";
const TEXT: &str = "text/plain; charset=utf-8";
const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
pub(crate) const RESPONSE_TIME_MAX: Duration = Duration::from_millis(250);
const HELD_RESERVE_MAX: Duration = Duration::from_secs(1);
const HELD_RETRY_AFTER: Duration = Duration::from_secs(5);
/// The memory of a batch's row and its JSON, apart from the copies of its ID.
const ROW_BYTES: usize = 512;

type Answer = Result<Response<Body>, Problem>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LookupQuery {
    /// Marks the first lookup of a hub operation, which waits while DPS is assigning the device.
    timeout_ms: Option<u32>,
    /// What that operation does. Its `attempt` carries this and `accept_loss` to the retries.
    kind: Option<Name<OperationKind>>,
    #[serde(default)]
    accept_loss: bool,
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

pub(crate) async fn serve(agent: Arc<Agent>, caller: String, request: Request<Incoming>) -> Response<Body> {
    let name = ["/v1/lookup", "/v1/retry", "/v1/watch"]
        .into_iter()
        .find(|name| request.uri().path().starts_with(name));
    let span = call_log::span(name.unwrap_or("other"), request.headers());
    span.record("caller", &caller);
    let trace = request.headers().get("traceparent").cloned();
    let trace = trace.as_ref().and_then(|value| value.to_str().ok());
    let uri = request.uri().clone();
    let answer = in_trace(trace, route(&agent, &caller, request)).instrument(span.clone()).await;
    let response = answer.unwrap_or_else(Problem::into_http);
    if let Some(problem) = response.extensions().get::<Problem>() {
        let device = device_in(uri.path());
        let line = FailedCall {
            kind: errors::log_kind(problem),
            cause: &problem.to_string(),
            device: device.as_deref(),
            trace: trace.and_then(|trace| trace.parse().ok()),
            ..FailedCall::default()
        };
        line.log(&agent.failures, "call failed");
    }
    tracing::debug!(target: call_log::TARGET, parent: &span, status = response.status().as_u16(), "call");
    response
}

async fn route(agent: &Arc<Agent>, caller: &str, request: Request<Incoming>) -> Answer {
    parts::check_origin(&request, false, &AllowedHosts::default()).map_err(errors::for_origin)?;
    let path = request.uri().path();
    let expected = if matches!(path, "/v1/lookup" | "/v1/retry") { Method::POST } else { Method::GET };
    let is_expected = request.method() == expected || (request.method().is_safe() && expected.is_safe());
    match path {
        "/v1/lookup" if is_expected => batch(agent, caller, request).await,
        "/v1/retry" if is_expected => Box::pin(retry(agent, caller, request)).await,
        "/v1/watch" if is_expected || request.method() == Method::POST => {
            let limit = requested_limit(agent, &request)?;
            let (head, body) = request.into_parts();
            let body = Body::new(Full::new(read_body(agent, caller, body).await?));
            Ok(watch::serve(agent, caller, limit, Request::from_parts(head, body)).await)
        }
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

fn device_in(path: &str) -> Option<Cow<'_, str>> {
    Some(percent_decode_str(path.strip_prefix(LOOKUP_PREFIX)?).decode_utf8_lossy())
}

async fn lookup(agent: &Agent, request: &Request<Incoming>) -> Answer {
    let query: LookupQuery = parts::form(request.uri().query().unwrap_or_default().as_bytes())?;
    let id = device_in(request.uri().path()).unwrap_or_default();
    call_log::note_device(&id);
    let attempt = if query.timeout_ms.is_some() || query.kind.is_some() || query.accept_loss {
        let deadline =
            query.timeout_ms.map_or_else(|| requested_limit(agent, request), |ms| Ok(time_limit(ms)))?;
        let kind = query.kind.and_then(|kind| kind.number().try_into().ok()).unwrap_or_default();
        let call = Call { deadline, kind, accept_loss: query.accept_loss, ..Call::default() };
        let end = Instant::now() + deadline;
        async { hold(agent, agent.resolver.first_attempt(&id, call).await?, end).await }.await
    } else {
        agent.resolver.with_deadline(requested_limit(agent, request)?).resolve(&id).await.map(Attempt::new)
    };
    Ok(respond_with_attempt(&attempt.map_err(errors::for_resolution)?, Duration::ZERO))
}

/// Ends early, so that a slow app gets the cause instead of blaming the agent, and a write that passes has time to run.
async fn hold(agent: &Agent, attempt: Attempt, deadline: Instant) -> Result<Attempt, ResolveError> {
    let reserve = (deadline.saturating_duration_since(Instant::now()) / 5).min(HELD_RESERVE_MAX);
    agent.resolver.hold(attempt, deadline - reserve, |_| ready(true)).await
}

async fn batch(agent: &Agent, caller: &str, request: Request<Incoming>) -> Answer {
    let deadline = Instant::now() + requested_limit(agent, &request)?;
    let is_minimal = request.headers().get("prefer").is_some_and(|value| value == "return=minimal");
    let BatchBody { device_ids } = read_json(agent, caller, request).await?;
    parts::check_ids(&device_ids)?;
    let bytes = device_ids.iter().map(|id| ROW_BYTES + 3 * id.len()).sum();
    let charge = agent.calls.charge(caller, bytes).map_err(Status::from)?;
    let resolver = agent.resolver.with_deadline(deadline.saturating_duration_since(Instant::now()));
    let results = resolver.resolve_many(&device_ids).await.map_err(errors::status)?;
    for (id, result) in device_ids.iter().zip(&results) {
        call_log::item(id, result.as_ref().ok().map(|at| at.hub.as_str()));
    }
    let rows = if is_minimal { Row::shortened(results) } else { results.into_iter().map(Row::new).collect() };
    Ok(respond(JSON, charge.attach(json(&rows))))
}

async fn retry(agent: &Agent, caller: &str, request: Request<Incoming>) -> Answer {
    let RetryBody { attempt, failure, repeatable, only_reads, timeout_ms } =
        read_json(agent, caller, request).await?;
    let _charge = agent.calls.charge(caller, 2 * attempt.len() + failure.body.len()).map_err(Status::from)?;
    let attempt = documents::decode_attempt(&attempt)?;
    let failed_at = attempt.target();
    call_log::note_device(&failed_at.device_id);
    let kind = failure.classify(&failed_at.hub)?;
    let deadline = timeout_ms.map_or(Call::default().deadline, time_limit);
    let started = Instant::now();
    let call = Call { deadline, repeatable, only_reads, ..Call::default() };
    let (result, problem) = with_problem(agent.resolver.next_attempt(attempt, kind, call)).await;
    let (at, again_after, problem) = match result {
        Ok(next) => match hold(agent, next, started + deadline).await {
            Ok(next) => return Ok(respond_with_attempt(&next, deadline.saturating_sub(started.elapsed()))),
            // The app keeps the error of its last attempt, which may have run.
            Err(held) => (failed_at, Some(HELD_RETRY_AFTER), Some(held.to_string())),
        },
        Err(RetriesEnded { at, again_after, .. }) => (*at, again_after, problem),
    };
    call_log::note_hub(&at.hub);
    let advice = match again_after {
        Some(_) => "its last error may be temporary, so try again later",
        None => "return its last error",
    };
    let problem = problem.map(|problem| format!(": {problem}")).unwrap_or_default();
    let detail = format!(
        "the operation on device `{}` at `{}` must not run again in this call{problem}; {advice}",
        at.device_id, at.hub
    );
    Err(Problem::new(StatusCode::CONFLICT, "RETRIES_ENDED", detail).with_retry_after(again_after))
}

fn respond_with_attempt(attempt: &Attempt, remaining: Duration) -> Response<Body> {
    let found = Found::for_attempt(attempt, remaining);
    call_log::note_hub(&found.mapping.hub);
    respond(JSON, json(&found))
}

/// The app's timeout can only shorten the agent's own.
fn requested_limit(agent: &Agent, request: &Request<Incoming>) -> Result<Duration, Problem> {
    let own = agent.resolver.client().deadline();
    let Some(value) = request.headers().get(TIMEOUT_HEADER) else { return Ok(own) };
    let timeout_ms = value.to_str().ok().and_then(|text| text.parse().ok());
    let invalid =
        || Problem::invalid(TIMEOUT_HEADER, format!("is {value:?}; send milliseconds, such as 1000"));
    Ok(own.min(time_limit(timeout_ms.ok_or_else(invalid)?)))
}

/// Leaves time for the response. Otherwise the app would time out first, and blame the agent for an outage of the cluster.
fn time_limit(timeout_ms: u32) -> Duration {
    let timeout = Duration::from_millis(timeout_ms.into());
    timeout - (timeout / 5).min(RESPONSE_TIME_MAX)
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

async fn read_json<T: DeserializeOwned>(
    agent: &Agent,
    caller: &str,
    request: Request<Incoming>,
) -> Result<T, Problem> {
    let NoQuery {} = parts::form(request.uri().query().unwrap_or_default().as_bytes())?;
    parts::json(&read_body(agent, caller, request.into_body()).await?)
}

async fn read_body(agent: &Agent, caller: &str, body: Incoming) -> Result<Bytes, Problem> {
    agent.calls.read(caller, body, BODY_BYTES_MAX, BODY_TIMEOUT).await.map_err(|error| match error {
        BodyError::Refused(error) => Status::from(error).into(),
        BodyError::TooLarge => {
            let detail = format!("the body is larger than {BODY_BYTES_MAX} bytes; split the request");
            Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "BODY_TOO_LARGE", detail)
        }
        BodyError::Broken(error) => Problem::invalid("body", error),
        BodyError::TimedOut => {
            let detail =
                format!("the body did not arrive within {} s; send it again", BODY_TIMEOUT.as_secs());
            Problem::new(StatusCode::REQUEST_TIMEOUT, "BODY_TIMEOUT", detail)
        }
    })
}

fn json(document: &impl Serialize) -> Bytes {
    // Documents have only string keys, so this cannot fail.
    (serde_json::to_string(document).unwrap_or_default() + "\n").into()
}

fn respond(content_type: &'static str, data: impl Into<Bytes>) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(data.into())));
    let headers =
        [(CONTENT_TYPE, content_type), (CACHE_CONTROL, "no-store"), (X_CONTENT_TYPE_OPTIONS, "nosniff")];
    response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
    response
}
