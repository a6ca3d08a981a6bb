//! Executes calls: authentication, budget, deadline and retries.
//!
//! A *call* is one operation with one deadline. It sends one request per *attempt*.

mod amqp;
mod budget;
mod id_check;
mod pages;
mod parse;
mod relay;
mod request;
mod retry;
mod version;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, select};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, USER_AGENT};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use http_body_util::Full;

pub use budget::{Budget, BudgetExhausted, Outgoing, Permit, RequestOutcome};
pub use pages::{Continuation, MalformedRow, PAGE_ITEMS_MAX, PAGES_MAX, Page, Query};
pub use relay::{RELAYED_BYTES_MAX, Relay, RelayError, RelayedBody, RelayedBodyError};
pub use request::{CONTINUATION_BYTES_MAX, IfMatch, REQUEST_BYTES_MAX};
pub use retry::{ATTEMPTS, ATTEMPTS_MAX, RETRY_AFTER_MAX, WAIT_FIRST, WAIT_MAX};

pub(crate) use id_check::{check_id, id_mismatch};
pub(crate) use pages::pages;
pub(crate) use request::{EtagFormat, Request, ServiceReply, path};
pub(crate) use retry::RetryPolicy;

use crate::clock::ClientClock;
use crate::credential::{Authorization, Credential};
use crate::error::{AzureError, CallTarget, ErrorResponse, ResourceKind};
use crate::id::HostName;
use crate::secret::CredentialError;
use crate::transport::{BodyLimit, BufferedResponse, ERROR_BYTES_MAX, Progress, Transport, TransportError};

/// Default timeout of a call, including all attempts and delays.
pub const WITHIN: Duration = Duration::from_secs(60);
/// Maximum timeout of a call. A direct method can wait 300 s for its device.
pub const WITHIN_MAX: Duration = Duration::from_secs(600);
/// Default timeout of one attempt. IoT Hub queues requests for many seconds before it rejects any (IoT Hub,
/// quotas and throttling, "traffic shaping").
pub const ATTEMPT_MAX: Duration = Duration::from_secs(30);
const USER_AGENT_VALUE: &str = concat!("berth/", env!("CARGO_PKG_VERSION"));

/// The connection pool, clock and call options that the service clients share.
#[derive(Clone)]
pub struct Client {
    transport: Arc<Transport>,
    clock: Arc<dyn ClientClock>,
    budget: Option<Arc<dyn Budget>>,
    within: Duration,
    attempts_max: u32,
    fallback: Option<Arc<version::VersionFallback>>,
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("within", &self.within)
            .field("attempts_max", &self.attempts_max)
            .field("has_budget", &self.budget.is_some())
            .finish_non_exhaustive()
    }
}

impl Client {
    /// Creates a client with a timeout of 60 s, four attempts per call and no budget.
    pub fn new(transport: Arc<Transport>, clock: Arc<dyn ClientClock>) -> Self {
        Self { transport, clock, budget: None, within: WITHIN, attempts_max: ATTEMPTS, fallback: None }
    }

    /// Sets the timeout of each call, up to [`WITHIN_MAX`].
    pub fn within(mut self, within: Duration) -> Self {
        self.within = within.min(WITHIN_MAX);
        self
    }

    /// Sets the maximum number of attempts per call, from 1 to [`ATTEMPTS_MAX`].
    pub fn attempts(mut self, attempts_max: u32) -> Self {
        self.attempts_max = attempts_max.clamp(1, ATTEMPTS_MAX);
        self
    }

    /// Sets the budget that must permit each request.
    pub fn budget(mut self, budget: Arc<dyn Budget>) -> Self {
        self.budget = Some(budget);
        self
    }

    /// Uses the API version `older` if the service refuses the one in a request. Clones share the result.
    pub(crate) fn with_fallback_version(mut self, older: &'static str) -> Self {
        self.fallback = Some(Arc::new(version::VersionFallback::new(older)));
        self
    }

    pub(crate) fn clock(&self) -> &Arc<dyn ClientClock> {
        &self.clock
    }

    /// Returns the deadline of a call that starts now.
    pub(crate) fn deadline(&self) -> CallDeadline {
        CallDeadline { at: self.clock.elapsed() + self.within, within: self.within }
    }
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct CallDeadline {
    /// Expiry on the monotonic clock.
    at: Duration,
    /// The original timeout, for error messages.
    within: Duration,
}

/// A [`Client`] bound to one host and its credential.
#[derive(Debug, Clone)]
pub(crate) struct HostClient {
    pub(crate) client: Client,
    pub(crate) host: HostName,
    pub(crate) credential: Arc<Credential>,
}

struct PreparedRequest {
    permit: Permit,
    http_request: http::Request<Full<Bytes>>,
    /// The `Authorization` header, if it came from the cache.
    cached_header: Option<HeaderValue>,
}

struct AttemptError {
    error: AzureError,
    /// The cached `Authorization` header, if Azure rejected it.
    rejected_header: Option<Box<HeaderValue>>,
}

impl HostClient {
    /// Sends a request and retries it until it succeeds, fails permanently or times out.
    pub(crate) async fn send(&self, request: Request) -> Result<ServiceReply, AzureError> {
        match &self.client.fallback {
            Some(fallback) => fallback.send(self, request).await,
            None => self.send_with_deadline(&request, self.client.deadline()).await,
        }
    }

    /// Reinterprets a reply as an error. Returns `None` unless it carries an Azure error code.
    pub(crate) fn as_service_error(
        &self,
        reply: &ServiceReply,
        resource_kind: ResourceKind,
    ) -> Option<AzureError> {
        let BufferedResponse { status, headers, body } = &reply.response;
        crate::error::is_from_azure(*status, headers, body).then(|| {
            self.classify_response(resource_kind, &[], &reply.place, &reply.response, reply.attempts)
        })
    }

    /// Sends a request with retries under an existing deadline.
    pub(crate) async fn send_with_deadline(
        &self,
        request: &Request,
        deadline: CallDeadline,
    ) -> Result<ServiceReply, AzureError> {
        let place = CallTarget { operation: request.operation, host: self.host.clone() };
        let clock = &self.client.clock;
        let mut sent = 0;
        let mut last_error = String::new();
        let mut renewed = false;
        // If an earlier attempt of a write took effect, it may be the cause of a later error.
        let mut may_have_run = false;
        let finish = |error: AzureError, may_have_run: bool| {
            if may_have_run { error.with_unknown_outcome() } else { error }
        };
        loop {
            let failed = match self.attempt(request, &place, deadline, &mut sent, &last_error).await {
                Ok(response) => return Ok(ServiceReply { place, response, attempts: sent }),
                Err(failed) => failed,
            };
            let error = failed.error;
            let remaining = deadline.at.saturating_sub(clock.elapsed());
            // The key may have been rotated. Discard the cached header and retry once with a new one.
            if let Some(header) = &failed.rejected_header {
                self.credential.invalidate(header);
            }
            if failed.rejected_header.is_some() && !renewed && sent < self.client.attempts_max {
                renewed = true;
                may_have_run |= !request.is_read && error.outcome_unknown();
                last_error = error.to_string();
                continue;
            }
            if !retry::may_retry(&error, request.retry_policy) {
                return Err(finish(error, may_have_run));
            }
            let (jitter, retry_after) = (clock.draw(), error.retry_after());
            let Some(wait) = retry::backoff(sent, self.client.attempts_max, jitter, retry_after, remaining)
            else {
                return Err(finish(error, may_have_run));
            };
            may_have_run |= !request.is_read && error.outcome_unknown();
            tracing::debug!(operation = place.operation, host = %place.host, sent, ?wait, %error, "retrying request");
            last_error = error.to_string();
            clock.pause(wait).await;
        }
    }

    /// Sleeps for `wait`. Returns `false` immediately if that would reach the deadline.
    pub(crate) async fn pause(&self, wait: Duration, deadline: CallDeadline) -> bool {
        let remaining = deadline.at.saturating_sub(self.client.clock.elapsed());
        if wait >= remaining {
            return false;
        }
        self.client.clock.pause(wait).await;
        true
    }

    /// Builds the error for a call that times out between requests.
    pub(crate) fn deadline_error(
        &self,
        operation: &'static str,
        deadline: CallDeadline,
        attempts: u32,
        last: String,
    ) -> AzureError {
        let place = CallTarget { operation, host: self.host.clone() };
        AzureError::Deadline {
            place,
            within: deadline.within,
            attempts,
            in_flight: false,
            perhaps_served: false,
            last,
        }
    }

    async fn attempt(
        &self,
        request: &Request,
        place: &CallTarget,
        deadline: CallDeadline,
        sent: &mut u32,
        last: &str,
    ) -> Result<BufferedResponse, AttemptError> {
        let clock = &self.client.clock;
        let timed_out = |sent: u32, in_flight: bool| AzureError::Deadline {
            place: place.clone(),
            within: deadline.within,
            attempts: sent,
            in_flight,
            perhaps_served: false,
            last: last.to_owned(),
        };
        // Poll the deadline first, so that it wins if both futures are ready.
        let prepared = Box::pin(self.prepare(request, place, *sent + 1));
        let prepared = match select(clock.until(deadline.at), prepared).await {
            Either::Left(_) => Err(timed_out(*sent, false)),
            Either::Right((prepared, _)) => prepared,
        };
        let PreparedRequest { permit, mut http_request, cached_header } =
            prepared.map_err(AttemptError::from)?;
        let outgoing = Outgoing { operation: request.operation, host: &self.host, attempt: *sent + 1 };
        let attempt_deadline = deadline.at.min(clock.elapsed() + request.attempt_timeout);
        let not_sent = |error: AzureError| {
            self.report_outcome(outgoing, RequestOutcome::NotSent);
            AttemptError::from(error)
        };
        let transport = &self.client.transport;
        let request_permit =
            match select(clock.until(attempt_deadline), Box::pin(transport.acquire_permit(&self.host))).await
            {
                Either::Right((request_permit, _)) => request_permit,
                Either::Left(_) => Err(TransportError::not_sent(format!(
                    "no connection was free within {:?}",
                    request.attempt_timeout
                ))),
            };
        // The deadline may have passed just as the permits were granted.
        if clock.elapsed() >= deadline.at {
            return Err(not_sent(timed_out(*sent, false)));
        }
        *sent += 1;
        let request_permit =
            request_permit.map_err(|failure| not_sent(transport_error(place.clone(), failure)))?;
        let body_limit = |status: StatusCode| match request.success_statuses.contains(&status.as_u16()) {
            true => BodyLimit::Reject(request.response_bytes_max),
            false => BodyLimit::Truncate(ERROR_BYTES_MAX),
        };
        let progress = Progress::of(&mut http_request);
        let exchange = Box::pin(transport.exchange(request_permit, http_request, &progress, body_limit));
        let response = match select(clock.until(attempt_deadline), exchange).await {
            Either::Right((response, _)) => response,
            Either::Left(_) if !progress.may_be_sent() => {
                Err(TransportError::not_sent("no connection opened in time"))
            }
            Either::Left(_) if clock.elapsed() < deadline.at => Err(TransportError::Broken(format!(
                "no response within {} s",
                request.attempt_timeout.as_secs()
            ))),
            Either::Left(_) => {
                self.report_outcome(outgoing, RequestOutcome::Unanswered);
                return Err(AttemptError::from(timed_out(*sent, true)));
            }
        };
        drop(permit);
        let response = match response {
            Ok(response) => response,
            Err(failure) => {
                self.report_outcome(
                    outgoing,
                    if matches!(failure, TransportError::Connect(_)) {
                        RequestOutcome::NotSent
                    } else {
                        RequestOutcome::Unanswered
                    },
                );
                return Err(AttemptError::from(transport_error(place.clone(), failure)));
            }
        };
        let status = response.status.as_u16();
        tracing::debug!(operation = place.operation, host = %place.host, status, attempt = *sent, "received response");
        if request.success_statuses.contains(&status) {
            let retry_after = crate::error::retry_after(&response.headers, clock.since_epoch());
            self.report_outcome(outgoing, RequestOutcome::Answered { status, retry_after });
            return Ok(response);
        }
        let error =
            self.classify_response(request.resource_kind, request.success_statuses, place, &response, *sent);
        let header_delay = crate::error::retry_after(&response.headers, clock.since_epoch());
        // IoT Hub may state the delay only in the error message.
        let retry_after = header_delay.or_else(|| error.retry_after());
        self.report_outcome(outgoing, RequestOutcome::Answered { status, retry_after });
        Err(AttemptError { error, rejected_header: cached_header.filter(|_| status == 401).map(Box::new) })
    }

    /// Returns the `Authorization` header. Bearer tokens require TLS.
    async fn authorization(&self, place: &CallTarget) -> Result<Authorization, AzureError> {
        let credential_error =
            |source| AzureError::Credential { place: place.clone(), source, perhaps_served: false };
        if self.credential.is_bearer() && self.client.transport.is_plain(&self.host) {
            let problem = "a bearer token is not sent over plain http; use TLS or a shared access key";
            return Err(credential_error(CredentialError::new("bearer token", problem)));
        }
        self.credential.authorization(&self.client.clock).await.map_err(credential_error)
    }

    /// Signs the request and acquires a budget permit.
    async fn prepare(
        &self,
        request: &Request,
        place: &CallTarget,
        attempt: u32,
    ) -> Result<PreparedRequest, AzureError> {
        // Sign first, so that a request that cannot be sent uses no budget.
        let authorization = self.authorization(place).await?;
        let cached_header = (!authorization.is_fresh).then(|| authorization.header.clone());
        let http_request = self.build_json_request(request, authorization.header)?;
        let permit = match &self.client.budget {
            None => Permit::free(),
            Some(budget) => {
                let outgoing = Outgoing { operation: request.operation, host: &self.host, attempt };
                budget.ask(outgoing).await.map_err(|spent| AzureError::OverBudget {
                    place: place.clone(),
                    problem: spent.problem,
                    retry_after: spent.retry_after,
                    perhaps_served: false,
                })?
            }
        };
        Ok(PreparedRequest { permit, http_request, cached_header })
    }

    fn build_json_request(
        &self,
        request: &Request,
        authorization: HeaderValue,
    ) -> Result<http::Request<Full<Bytes>>, AzureError> {
        let Request { method, path, headers, body, .. } = request;
        let mut http_request =
            self.build_request(request.operation, method, path, headers, body, authorization)?;
        http_request.headers_mut().insert(ACCEPT, HeaderValue::from_static("application/json"));
        http_request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(USER_AGENT_VALUE));
        Ok(http_request)
    }

    /// Builds an authenticated request. `path` must be percent-encoded.
    fn build_request(
        &self,
        operation: &'static str,
        method: &Method,
        path: &str,
        headers: &HeaderMap,
        body: &Bytes,
        authorization: HeaderValue,
    ) -> Result<http::Request<Full<Bytes>>, AzureError> {
        let scheme = if self.client.transport.is_plain(&self.host) { "http" } else { "https" };
        let built = http::Request::builder()
            .method(method.clone())
            .uri(format!("{scheme}://{}{path}", self.host))
            .body(Full::new(body.clone()));
        let mut request = built
            .map_err(|error| AzureError::invalid(operation, format!("invalid HTTP request: {error}")))?;
        let header_map = request.headers_mut();
        header_map.extend(headers.clone());
        header_map.insert(AUTHORIZATION, authorization);
        if body.is_empty() && matches!(*method, Method::POST | Method::PUT | Method::PATCH) {
            header_map.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
        Ok(request)
    }

    fn report_outcome(&self, request: Outgoing<'_>, outcome: RequestOutcome) {
        if let Some(budget) = &self.client.budget {
            budget.ended(request, outcome);
        }
    }

    fn classify_response(
        &self,
        resource_kind: ResourceKind,
        success_statuses: &[u16],
        place: &CallTarget,
        response: &BufferedResponse,
        attempts: u32,
    ) -> AzureError {
        let status = response.status.as_u16();
        if status < 400 {
            return AzureError::Nonsense {
                place: place.clone(),
                status,
                expected: "a success status",
                problem: format!("HTTP {status} is not one of {success_statuses:?}"),
                begins: crate::error::masked_prefix(&response.body),
            };
        }
        let now = self.client.clock.since_epoch();
        let error_response = ErrorResponse {
            status: response.status,
            headers: &response.headers,
            body: &response.body,
            now,
            attempts,
        };
        AzureError::from_response(place.clone(), resource_kind, error_response)
    }
}

impl From<AzureError> for AttemptError {
    fn from(error: AzureError) -> Self {
        Self { error, rejected_header: None }
    }
}

fn transport_error(place: CallTarget, failure: TransportError) -> AzureError {
    match failure {
        TransportError::Connect(failure) => {
            AzureError::Connect { place, problem: failure.message, step: failure.step, perhaps_served: false }
        }
        TransportError::Broken(problem) => AzureError::Broken { place, problem },
        TransportError::TooLong(bytes_max) => AzureError::TooLong { place, bytes_max },
    }
}

/// Adds option setters to a service client. Each returns a copy, so options can differ between calls.
macro_rules! impl_call_options {
    ($name:ident) => {
        impl $name {
            /// Returns a copy with this call timeout, up to [`crate::WITHIN_MAX`].
            pub fn within(&self, within: std::time::Duration) -> Self {
                let mut copy = self.clone();
                copy.host_client.client = copy.host_client.client.within(within);
                copy
            }

            /// Returns a copy with this attempt limit, from 1 to [`crate::ATTEMPTS_MAX`].
            pub fn attempts(&self, attempts_max: u32) -> Self {
                let mut copy = self.clone();
                copy.host_client.client = copy.host_client.client.attempts(attempts_max);
                copy
            }

            /// Returns a copy that uses this budget.
            pub fn budget(&self, budget: std::sync::Arc<dyn crate::Budget>) -> Self {
                let mut copy = self.clone();
                copy.host_client.client = copy.host_client.client.budget(budget);
                copy
            }

            pub fn host(&self) -> &crate::id::HostName {
                &self.host_client.host
            }
        }
    };
}
pub(crate) use impl_call_options;
