//! The request pipeline: routing, concurrency limit, authorization, timeout, body, and then forwarding.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use berth_client::{ApiError, in_trace, with_problem};
use berth_edge::call_log;
use berth_edge::failure_log::FailedCall;
use berth_edge::trace_context::TraceContext;
use berth_frontend::buffers::{BodyError, Buffers};
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::Instrument as _;

use crate::body::{Payload, ResponseBody};
use crate::config::GatewayLimits;
use crate::device::method_timeout;
use crate::error::{ErrorFormat, GatewayError, HubErrorCode, REQUEST_ID, SHED_RETRY_AFTER};
use crate::headers::{self, TIMEOUT_HEADER};
use crate::metrics::CallGuard;
use crate::policy::Authorizer;
use crate::proxy::{BufferedRequest, Proxy};
use crate::route::{Operation, Route, RouteTarget};

/// The longest direct method, plus overhead.
const TIMEOUT_MAX_MS: u64 = 610_000;
/// Bodies are buffered so that they can be resent. A direct method takes up to 128 KiB, and a twin less.
const BODY_BYTES_MAX: usize = 256 * 1_024;
/// Fits 100 devices with their tags and desired properties.
const BULK_BYTES_MAX: usize = 4 * 1_024 * 1_024;
/// Half of it fits 1,024 of the largest direct methods.
const BUFFER_BYTES: usize = 256 << 20;
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct RequestHandler {
    pub(crate) policies: Authorizer,
    pub(crate) limiter: CallLimiter,
    pub(crate) proxy: Proxy,
    /// The default call timeout.
    pub(crate) timeout: Duration,
}

/// Separate permits per class of call, so that slow calls cannot starve reads. Direct methods and fleet reads
/// run long. Writes block during a directory outage, while reads use the cache.
#[derive(Debug)]
pub(crate) struct CallLimiter {
    reads: Arc<Semaphore>,
    writes: Arc<Semaphore>,
    methods: Arc<Semaphore>,
    fleet: Arc<Semaphore>,
    buffers: Arc<Buffers>,
}

impl CallLimiter {
    pub(crate) fn new(limits: &GatewayLimits) -> Self {
        let semaphore = |count| Arc::new(Semaphore::new(count));
        Self {
            reads: semaphore(limits.calls),
            writes: semaphore(limits.calls),
            methods: semaphore(limits.methods),
            fleet: semaphore(limits.fleet_reads),
            buffers: Buffers::new("bytes of the gateway's buffers", BUFFER_BYTES),
        }
    }

    fn for_route(&self, route: &Route) -> (&'static str, &Arc<Semaphore>) {
        match (&route.target, route.operation) {
            (RouteTarget::Fleet, _) => ("fleet_reads", &self.fleet),
            (_, Operation::InvokeMethod) => ("methods", &self.methods),
            (_, operation) if operation.is_read() => ("calls", &self.reads),
            _ => ("calls", &self.writes),
        }
    }
}

impl RequestHandler {
    pub(crate) async fn handle(self: Arc<Self>, mut request: Request<Incoming>) -> Response<ResponseBody> {
        let route = headers::effective_method(request.method(), request.headers()).and_then(|method| {
            *request.method_mut() = method;
            Route::parse(request.method(), request.uri().path())
        });
        let mut call = self.proxy.metrics.begin(route.as_ref().ok().map(|route| route.operation));
        let format = ErrorFormat::of(request.method(), request.uri().path(), request.headers());
        let name = route.as_ref().map_or("other", |route| route.operation.name());
        let span = call_log::span(name, request.headers());
        let context = TraceContext::from_headers(request.headers());
        let result = match &route {
            Ok(route) => {
                // The forwarded headers carry the trace context to the hub. `in_trace` carries it to the
                // directory.
                let trace = request.headers().get("traceparent").and_then(|value| value.to_str().ok());
                let trace = trace.map(str::to_owned);
                let future = self.process(&mut call, route, request).instrument(span.clone());
                in_trace(trace.as_deref(), future).await
            }
            Err(error) => Err(GatewayError::new(HubErrorCode::ArgumentInvalid, error.to_string())),
        };
        let response = result.unwrap_or_else(|error| {
            let response = error.clone().into_response_as(format).map(Payload::buffered);
            let device = match route.as_ref().map(|route| &route.target) {
                Ok(RouteTarget::Device { device, .. }) => Some(device.as_str()),
                _ => None,
            };
            let tracking_id = response.headers().get(REQUEST_ID).and_then(|id| id.to_str().ok());
            error.log(
                &self.proxy.failures,
                &FailedCall { device, tracking_id, trace: context, ..FailedCall::default() },
            );
            response
        });
        tracing::debug!(target: call_log::TARGET, parent: &span, status = response.status().as_u16(), "call");
        call.set_status(response.status());
        response.map(|payload| ResponseBody::new(payload, call))
    }

    async fn process(
        &self,
        call: &mut CallGuard,
        route: &Route,
        request: Request<Incoming>,
    ) -> Result<Response<Payload>, GatewayError> {
        let started = Instant::now();
        // Fetching signing keys can take seconds. An unauthenticated caller must not hold a permit that long.
        let requested_timeout = parse_timeout(request.headers());
        let key_timeout = requested_timeout.as_ref().ok().copied().flatten().unwrap_or(self.timeout);
        // On a timeout, authorization uses the cached keys.
        let _ = tokio::time::timeout(key_timeout, self.policies.prefetch_key(request.headers())).await;
        let (limit, semaphore) = self.limiter.for_route(route);
        let Ok(permit) = Arc::clone(semaphore).try_acquire_owned() else {
            self.proxy.metrics.record_shed(limit);
            let message =
                format!("too many calls in progress (limits.{limit}); retry, or use another gateway");
            return Err(GatewayError::new(HubErrorCode::ThrottlingException, message)
                .with_retry_after(SHED_RETRY_AFTER));
        };
        call.hold_permit(permit);
        let caller =
            self.policies.check(request.headers(), route.operation.permission(), &route.resource())?;
        call_log::note_caller(&caller);
        let requested_timeout = requested_timeout?;
        let (head, body) = request.into_parts();
        let bytes_max = if route.target == RouteTarget::Bulk { BULK_BYTES_MAX } else { BODY_BYTES_MAX };
        let buffers = &self.limiter.buffers;
        let shed = |error: ApiError| {
            self.proxy.metrics.record_shed("buffers");
            GatewayError::new(HubErrorCode::ThrottlingException, error.to_string())
                .with_retry_after(SHED_RETRY_AFTER)
        };
        let body =
            buffers.read(&caller, body, bytes_max, BODY_TIMEOUT).await.map_err(|error| match error {
                BodyError::Refused(error) => shed(error),
                BodyError::TooLarge => {
                    let message = format!("the body is larger than {bytes_max} bytes");
                    GatewayError::new(HubErrorCode::MessageTooLarge, message)
                }
                BodyError::Broken(_) => {
                    GatewayError::new(HubErrorCode::ArgumentInvalid, "the request body was cut off")
                }
                BodyError::TimedOut => {
                    let message =
                        format!("the request body did not arrive within {} s", BODY_TIMEOUT.as_secs());
                    GatewayError::new(HubErrorCode::ArgumentInvalid, message)
                }
            })?;
        let timeout = requested_timeout.unwrap_or_else(|| match route.operation {
            Operation::InvokeMethod => self.timeout.max(method_timeout(route, &head.uri, &body)),
            _ => self.timeout,
        });
        let request = BufferedRequest {
            method: head.method,
            uri: head.uri,
            headers: headers::for_hub(&head.headers),
            body,
            deadline: started + timeout,
        };
        match &route.target {
            RouteTarget::Device { device, .. } => {
                call_log::note_device(device.as_str());
                let forwarded = pin!(self.proxy.forward_device_call(route, device, request));
                let (result, problem) = with_problem(forwarded).await;
                result.map_err(|error| error.explained_by(problem))
            }
            RouteTarget::Fleet => {
                let mut response = Box::pin(self.proxy.forward_fleet_read(route, request)).await?;
                if let Payload::Buffered(Some(page)) = response.body_mut() {
                    *page = buffers.charge(&caller, page.len()).map_err(shed)?.attach(page.clone());
                }
                Ok(response)
            }
            RouteTarget::Bulk => {
                let _items = buffers.charge(&caller, parsed_size(&request.body)?).map_err(shed)?;
                Box::pin(self.proxy.forward_bulk(route, request)).await
            }
            RouteTarget::Feedback { .. } => Box::pin(self.proxy.forward_feedback(route, request)).await,
        }
    }
}

fn parse_timeout(headers: &HeaderMap) -> Result<Option<Duration>, GatewayError> {
    let Some(value) = headers.get(TIMEOUT_HEADER) else { return Ok(None) };
    let ms = value.to_str().ok().and_then(|text| text.trim().parse::<u64>().ok());
    match ms.filter(|ms| (1..=TIMEOUT_MAX_MS).contains(ms)) {
        Some(ms) => Ok(Some(Duration::from_millis(ms))),
        None => {
            let message = format!("{TIMEOUT_HEADER} must be 1 to {TIMEOUT_MAX_MS} milliseconds");
            Err(GatewayError::new(HubErrorCode::ArgumentInvalid, message))
        }
    }
}

/// Estimates the memory of a body as a tree of JSON values.
fn parsed_size(body: &[u8]) -> Result<usize, GatewayError> {
    let sizes = body.iter().map(|byte| match byte {
        b'{' => 768,
        b'[' | b',' => 128,
        _ => 2,
    });
    Some(sizes.sum()).filter(|size| *size <= BUFFER_BYTES / 4).ok_or_else(|| {
        let message = format!("the body needs more than {} MiB when parsed; split it", BUFFER_BYTES >> 22);
        GatewayError::new(HubErrorCode::MessageTooLarge, message)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_header_is_parsed_and_range_checked() {
        let parse = |text: &str| {
            let headers = [(TIMEOUT_HEADER, text.parse().unwrap())].into_iter().collect();
            parse_timeout(&headers).map_err(|error| error.code)
        };
        assert_eq!(parse_timeout(&HeaderMap::new()), Ok(None));
        assert_eq!(parse(" 1500 "), Ok(Some(Duration::from_millis(1_500))));
        for invalid in ["0", "-1", "1s", "", "99999999999999999999", "610001"] {
            assert_eq!(parse(invalid), Err(HubErrorCode::ArgumentInvalid), "{invalid}");
        }
    }
}
