//! State and helpers shared by single-device calls (`device`) and fleet-wide reads (`fleet`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::{Relay, RelayedBody};
use berth_client::v1::{AcceptState, GetCapacityRequest, Usage};
use berth_client::{ApiError, Error, HubFailure as _, HubFailureKind, Resolver};
use berth_edge::failure_log::LineLimit;
use bytes::Bytes;
use http::{HeaderMap, Method, Response, Uri};
use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::body::Payload;
use crate::config::PlacementConfig;
use crate::diagnosis::{FailureKind, for_apps};
use crate::error::{GatewayError, HubErrorCode};
use crate::fault::Fault;
use crate::headers;
use crate::hubs::{HubClients, HubError};
use crate::metrics::Metrics;
use crate::missed_ids::MissedIds;
use crate::permits::HubPermit;
use crate::placement::Creations;
use crate::rechecks::Rechecks;
use crate::route::Operation;
use crate::write_order::WriteOrder;

/// `Retry-After` when the directory is unavailable. It outlasts an election.
pub(crate) const DIRECTORY_RETRY_AFTER: Duration = Duration::from_secs(2);
/// The transport's limit on the number of hosts.
const HUBS_MAX: usize = berth_azure::HOSTS_MAX;

/// Forwards authorized requests to hubs.
#[derive(Debug)]
pub(crate) struct Proxy {
    /// Uses the configured first step, and fallback sources.
    pub(crate) resolver: Resolver,
    /// Uses the configured first step, but no fallback source.
    pub(crate) write_resolver: Resolver,
    /// Always linearizable.
    pub(crate) strict_resolver: Resolver,
    /// Turns off the hold on twin writes and messages. They still take no fallback.
    pub(crate) accept_loss: bool,
    pub(crate) hubs: HubClients,
    pub(crate) placement: Option<PlacementConfig>,
    pub(crate) creations: Creations,
    pub(crate) write_order: WriteOrder,
    pub(crate) missed_ids: MissedIds,
    pub(crate) rechecks: Rechecks,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) failures: LineLimit,
}

impl Proxy {
    /// Sends one request that is no direct method, and records its result.
    pub(crate) async fn send(
        &self,
        operation: Operation,
        hub: &str,
        relay: &Relay,
        timeout: Duration,
    ) -> Result<Response<RelayedBody>, HubError> {
        let result = self.hubs.send(operation, hub, relay, timeout).await;
        self.record_result(operation, hub, result.as_ref().err(), None);
        result
    }

    pub(crate) fn record_result(
        &self,
        operation: Operation,
        hub: &str,
        error: Option<&HubError>,
        method_timeout: Option<Duration>,
    ) {
        self.metrics.record_hub_result(operation, error, method_timeout);
        if matches!(error.map(HubError::seen), Some(HubFailureKind::Throttled { .. })) {
            self.resolver.log_throttling(hub);
        }
    }

    /// Like [`HubClients::acquire_permit`], and counts a refusal.
    pub(crate) fn acquire_permit(&self, operation: Operation, hub: &str) -> Result<HubPermit, HubError> {
        self.hubs.acquire_permit(operation, hub).inspect_err(|error| match error {
            HubError::Overloaded(_) => self.metrics.record_shed("one_hub"),
            HubError::NoCredential(_) => self.metrics.record_fault(Fault::HubCredential),
            _ => {}
        })
    }

    /// Like [`HubPermit::start_waiting`], and counts a refusal.
    pub(crate) fn start_waiting(&self, permit: &mut HubPermit) -> bool {
        let has_room = permit.start_waiting();
        if !has_room {
            self.metrics.record_shed("one_hub");
        }
        has_room
    }

    /// Counts a failed call to the directory, and returns the error for the app.
    pub(crate) fn directory_unavailable(&self, error: &Error) -> GatewayError {
        let fault = Fault::of_directory(error).inspect(|fault| self.metrics.record_fault(*fault));
        let message = match error.api_error() {
            _ if error.is_access_denied() => {
                "the gateway has no access to the device directory; the call did not run; see the gateway's log".to_owned()
            }
            Some(ApiError::Unverified { problem, .. }) => {
                format!("Berth cannot locate the device: {}; the call did not run", for_apps(problem))
            }
            _ => "device directory unavailable; the call did not run; see the gateway's log".to_owned(),
        };
        GatewayError::new(HubErrorCode::ServiceUnavailable, message)
            .with_retry_after(DIRECTORY_RETRY_AFTER)
            .caused_by(fault.map_or(FailureKind::Unverified, FailureKind::Fault), error)
    }

    /// Returns the sorted host names of all hubs, except those that are offline or in an offline stamp.
    pub(crate) async fn online_hubs(&self, deadline: Instant) -> Result<Vec<String>, GatewayError> {
        let (mut offline, mut hubs, mut page_token) = (BTreeSet::new(), Vec::new(), String::new());
        loop {
            let request = GetCapacityRequest { page_token, ..Default::default() };
            let client =
                self.resolver.client().with_deadline(deadline.saturating_duration_since(Instant::now()));
            let page =
                client.get_capacity(request).await.map_err(|error| self.directory_unavailable(&error))?;
            let is_offline = |usage: &Usage| usage.state() == AcceptState::Offline;
            // All stamps come before the first hub.
            offline.extend(page.stamps.into_iter().filter(is_offline).map(|stamp| stamp.name));
            let in_use =
                page.hubs.into_iter().filter(|hub| !is_offline(hub) && !offline.contains(&hub.stamp));
            hubs.extend(in_use.map(|hub| hub.name));
            if hubs.len() > HUBS_MAX {
                let message = format!("there are more than {HUBS_MAX} hubs; call each hub directly");
                return Err(GatewayError::new(HubErrorCode::ArgumentInvalid, message));
            }
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(hubs);
            }
        }
    }
}

/// A request with its whole body, so that it can be sent to more than one hub.
#[derive(Debug, Clone)]
pub(crate) struct BufferedRequest {
    pub(crate) method: Method,
    pub(crate) uri: Uri,
    /// Only the headers that a hub may receive.
    pub(crate) headers: HeaderMap,
    pub(crate) body: Bytes,
    pub(crate) deadline: Instant,
}

impl BufferedRequest {
    pub(crate) fn remaining(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }
}

/// Returns the end of the first half of the remaining time.
pub(crate) fn halfway_to(deadline: Instant) -> Instant {
    let now = Instant::now();
    now + deadline.saturating_duration_since(now) / 2
}

/// Returns a non-empty string field. Hubs ignore the case of field names.
pub(crate) fn text<'a>(fields: &'a Map<String, Value>, name: &str) -> Option<&'a str> {
    let (_, value) = fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
    value.as_str().filter(|text| !text.is_empty())
}

/// Converts a hub's response into a streamed response for the caller.
pub(crate) fn relay_response(response: Response<RelayedBody>) -> Response<Payload> {
    let (mut head, rest) = response.into_parts();
    head.headers = headers::for_caller(&head.headers);
    Response::from_parts(head, Payload::Relayed(rest))
}
