//! Feedback over HTTPS. A lock token has the form `HUB~LOCK`, so any gateway can settle it.

use std::time::Duration;

use berth_azure::Relay;
use bytes::Bytes;
use http::header::ETAG;
use http::{HeaderValue, Response, StatusCode};

use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::proxy::{BufferedRequest, Proxy, relay_response};
use crate::route::{Operation, Route, RouteTarget};

const PATH: [&str; 3] = ["messages", "serviceBound", "feedback"];
const SEPARATOR: char = '~';
/// Maximum wait for one hub before the next is polled.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

impl Proxy {
    pub(crate) async fn forward_feedback(
        &self,
        route: &Route,
        request: BufferedRequest,
    ) -> Result<Response<Payload>, GatewayError> {
        let RouteTarget::Feedback { lock_token: Some(token) } = &route.target else {
            return self.receive_feedback(&request).await;
        };
        let invalid = || {
            let message =
                format!("invalid lock token `{token}`; use the ETag that the gateway sent with the batch");
            GatewayError::new(HubErrorCode::ArgumentInvalid, message)
        };
        let (hub, lock) = parse_lock_token(token).ok_or_else(invalid)?;
        // The caller names the hub, and must not direct the default credential to one outside the topology.
        let is_allowed = self.hubs.is_known(hub)
            || (self.hubs.has_default()
                && self.online_hubs(request.deadline).await?.iter().any(|online| online == hub));
        if !is_allowed {
            return Err(invalid());
        }
        let action = (route.operation == Operation::AbandonFeedback).then_some("abandon");
        let path: Vec<&str> = PATH.into_iter().chain([lock]).chain(action).collect();
        self.call_feedback_queue(route.operation, hub, &path, &request, request.remaining()).await
    }

    /// Returns the first batch found, polling the hubs in random order. Fails only if every hub fails.
    ///
    /// Concurrent polls would lock extra batches, and a hub drops a batch after ten deliveries.
    async fn receive_feedback(&self, request: &BufferedRequest) -> Result<Response<Payload>, GatewayError> {
        let mut hubs = self.online_hubs(request.deadline).await?;
        hubs.sort_by_cached_key(|_| berth_host::random::<u64>());
        let (mut has_empty_hub, mut failure) = (false, None);
        for hub in &hubs {
            let timeout = POLL_TIMEOUT.min(request.remaining() / 2);
            match self.call_feedback_queue(Operation::ReceiveFeedback, hub, &PATH, request, timeout).await {
                Ok(response) if response.status() == StatusCode::NO_CONTENT => has_empty_hub = true,
                Ok(response) if response.status().is_success() => return with_lock_token(response, hub),
                failed => failure = Some(failed),
            }
        }
        failure.filter(|_| !has_empty_hub).unwrap_or_else(|| {
            let mut response = Response::new(Payload::buffered(Bytes::new()));
            *response.status_mut() = StatusCode::NO_CONTENT;
            Ok(response)
        })
    }

    async fn call_feedback_queue(
        &self,
        operation: Operation,
        hub: &str,
        path: &[&str],
        request: &BufferedRequest,
        timeout: Duration,
    ) -> Result<Response<Payload>, GatewayError> {
        let (method, headers) = (request.method.clone(), request.headers.clone());
        let relay = Relay::new(operation.name(), method, path, request.uri.query(), headers, Bytes::new());
        let _permit = match self.hubs.acquire_permit(operation, hub) {
            Ok(permit) => permit,
            Err(error) => return error.into_response(hub),
        };
        let result = self.send(operation, hub, &relay, timeout).await;
        result.map(relay_response).or_else(|error| error.into_response(hub))
    }
}

/// Adds the hub's name to the lock token in the `ETag` header.
fn with_lock_token(mut response: Response<Payload>, hub: &str) -> Result<Response<Payload>, GatewayError> {
    let lock = response.headers().get(ETAG).and_then(|etag| etag.to_str().ok());
    let etag = lock.map(|lock| format!("\"{hub}{SEPARATOR}{}\"", lock.trim_matches('"')));
    let Some(Ok(etag)) = etag.map(HeaderValue::try_from) else {
        let message = format!("{hub} returned feedback without a lock token");
        return Err(GatewayError::new(HubErrorCode::ServerError, message));
    };
    response.headers_mut().insert(ETAG, etag);
    Ok(response)
}

/// Returns the hub and its lock. The lock becomes a path segment, so it must not be able to change the path.
fn parse_lock_token(token: &str) -> Option<(&str, &str)> {
    let (hub, lock) = token.trim_matches('"').split_once(SEPARATOR)?;
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_=+".contains(&byte);
    (!lock.is_empty() && lock.bytes().all(is_valid)).then_some((hub, lock))
}
