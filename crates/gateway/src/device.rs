//! Forwards a single-device call to the device's hub, and follows the device if it moves.

mod identity;
mod twin_write;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_azure::id::DeviceId;
use berth_azure::{Relay, RelayedBody};
use berth_client::v1::{DriftClass, MemberPhase, NegativeKind};
use berth_client::{
    Call, DeviceError, HubFailure as _, HubFailureKind, Moving, NoHub, ResolveError, Resolved, Resolver,
    Source,
};
use berth_edge::call_log;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, stream};
use http::header::IF_MATCH;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, Uri};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::Instant;

use crate::body::Payload;
use crate::diagnosis::FailureKind;
use crate::error::{GatewayError, HubErrorCode};
use crate::fault::Fault;
use crate::hold::{is_leaving, module_error};
use crate::hubs::{HubError, unreached_error};
use crate::locate::{Search, is_unmapped, moving_error, refuse_write};
use crate::permits::HubPermit;
use crate::placement::{CreateOutcome, parent_of};
use crate::proxy::{BufferedRequest, DIRECTORY_RETRY_AFTER, Proxy, halfway_to, relay_response};
use crate::route::{Operation, Route, query_parameter};
use crate::write_order::Place;

/// Response header with the mapping's source and its age in seconds. Set only if the mapping was not
/// linearizable.
const SOURCE_HEADER: HeaderName = HeaderName::from_static("berth-source");
/// Allowance for lookups and the network, on top of a direct method's own timeouts.
const METHOD_OVERHEAD: Duration = Duration::from_secs(5);
/// IoT Hub's default response timeout for direct methods.
const DEFAULT_RESPONSE_TIMEOUT_S: u64 = 30;
/// IoT Hub's maximum for both the response timeout and the connect timeout.
const METHOD_TIMEOUT_MAX_S: u64 = 300;
/// Maximum `Retry-After` for a device that DPS is assigning.
const ENROLLING_RETRY_AFTER: Duration = Duration::from_secs(3);

/// Maximum concurrent hub requests when checking for an existing identity.
const SEARCH_CONCURRENCY: usize = 16;

/// The timeout fields of a direct method request (IoT Hub REST API).
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct MethodTimeouts {
    #[serde(deserialize_with = "number_or_string")]
    response_timeout_in_seconds: Option<u64>,
    #[serde(deserialize_with = "number_or_string")]
    connect_timeout_in_seconds: Option<u64>,
}

/// `az` sends its default timeouts as strings.
fn number_or_string<'de, D: serde::Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    Ok(<&serde_json::value::RawValue>::deserialize(input)?.get().trim_matches('"').parse().ok())
}

impl MethodTimeouts {
    fn from_body(body: &[u8]) -> Self {
        serde_json::from_slice(body).unwrap_or_default()
    }

    fn total(&self) -> Duration {
        let seconds = |value: Option<u64>, default| value.unwrap_or(default).min(METHOD_TIMEOUT_MAX_S);
        let response = seconds(self.response_timeout_in_seconds, DEFAULT_RESPONSE_TIMEOUT_S);
        Duration::from_secs(response + seconds(self.connect_timeout_in_seconds, 0)) + METHOD_OVERHEAD
    }
}

/// Returns the total timeout for a direct method or a digital twin command. An invalid request gets the
/// default, and the hub rejects it.
pub(crate) fn method_timeout(route: &Route, uri: &Uri, body: &[u8]) -> Duration {
    if !route.is_digital_twin() {
        return MethodTimeouts::from_body(body).total();
    }
    let seconds = |name| query_parameter(uri, name)?.parse().ok();
    let timeouts = MethodTimeouts {
        response_timeout_in_seconds: seconds("responseTimeoutInSeconds"),
        connect_timeout_in_seconds: seconds("connectTimeoutInSeconds"),
    };
    timeouts.total()
}

impl Proxy {
    pub(crate) async fn forward_device_call(
        &self,
        route: &Route,
        device: &DeviceId,
        request: BufferedRequest,
    ) -> Result<Response<Payload>, GatewayError> {
        match identity::change_in(route, &request) {
            Some(change) => Box::pin(self.forward_change(route, device, request, change)).await,
            None if route.operation.writes_twin() => {
                Box::pin(self.forward_twin_write(route, device, request)).await
            }
            None => self.forward_call(route, device, request, None, None).await,
        }
    }

    /// Sends a call to the device's hub, or only to `hub` if that is set. A twin write has a `place`.
    async fn forward_call(
        &self,
        route: &Route,
        device: &DeviceId,
        request: BufferedRequest,
        hub: Option<&str>,
        place: Option<&Place<'_>>,
    ) -> Result<Response<Payload>, GatewayError> {
        let (operation, is_module_identity) = (route.operation, route.is_module_identity());
        let (segments, query) = (route.segments(), request.uri.query());
        let mut headers = request.headers.clone();
        if operation == Operation::PutIdentity && headers.get(IF_MATCH).is_some_and(is_empty_etag) {
            headers.remove(IF_MATCH);
        }
        let writes_identity = operation == Operation::PutIdentity && !is_module_identity;
        // A PUT without `If-Match` creates an identity and never updates one.
        let creates = writes_identity && !headers.contains_key(IF_MATCH);
        let guards_module = operation == Operation::PutIdentity
            && is_module_identity
            && !headers.contains_key(IF_MATCH)
            && !self.accept_loss;
        let deadline = request.deadline;
        let _turn = self.wait_to_create(Vec::from_iter(creates.then(|| device.as_str())), deadline).await?;
        let remaining = request.remaining();
        let probe = (creates || guards_module).then(|| {
            let (name, headers) = (Operation::GetIdentity.name(), headers.clone());
            Relay::new(name, Method::GET, &segments, query, headers, Bytes::new())
        });
        let device_probe = |mut headers: HeaderMap| {
            let (name, segments) = (Operation::GetIdentity.name(), ["devices", device.as_str()]);
            headers.remove(IF_MATCH);
            Relay::new(name, Method::GET, &segments, query, headers, Bytes::new())
        };
        let module_probe = is_module_identity.then(|| device_probe(headers.clone()));
        let module_probe = module_probe.as_ref();
        let parent =
            creates.then(|| parent_of(device, &serde_json::from_slice(&request.body).ok()?)).flatten();
        let method_timeout = (operation == Operation::InvokeMethod)
            .then(|| method_timeout(route, &request.uri, &request.body));
        let relay = Relay::new(operation.name(), request.method, &segments, query, headers, request.body);
        let hubs = if creates { self.online_hubs(deadline).await? } else { Vec::new() };
        let (new_module, new_device) =
            if guards_module { (probe.as_ref(), None) } else { (None, probe.as_ref()) };
        let search = new_device.map(|probe| IdentitySearch { probe, hubs: &hubs });
        let (was_missing, permit) = (&AtomicBool::new(false), &Mutex::default());
        let hub_call = HubCall {
            proxy: self,
            relay: &relay,
            search,
            parent: parent.as_ref(),
            operation,
            method_timeout,
            module_probe,
            new_module,
            place,
            deadline,
            was_missing,
            permit,
        };
        if let Some(hub) = hub {
            return Box::pin(hub_call.forward_to(device.as_str(), hub)).await;
        }
        let mut call = Call { repeatable: operation.is_read(), ..self.call(operation, remaining) };
        // DPS replaces a copy when its device arrives, and so deletes a module that was created there.
        call.accept_loss &= !guards_module;
        let mut drift = None;
        let future = self.resolver_for(operation).with_device_or_drift(
            device.as_str(),
            call,
            &mut drift,
            |at| std::future::ready(hub_call.admit_hold(&at)),
            |at| hub_call.attempt(at),
        );
        let result = Box::pin(future).await;
        let response = match result {
            Ok(response) => {
                if was_missing.load(Ordering::Relaxed) {
                    self.metrics.record_followed(operation);
                }
                response
            }
            // The device may still exist. A 404 could make the app forget it or create a duplicate.
            Err(DeviceError::Failed { failure, at, again_after: Some(wait) })
                if failure.seen() == HubFailureKind::NotFound && drift.is_none() =>
            {
                return Err(moving_error(&at.hub).with_retry_after(wait));
            }
            Err(DeviceError::Failed { failure, at, .. }) if failure.seen() == HubFailureKind::NotFound => {
                return Box::pin(hub_call.forward_misplaced(&at, drift, failure)).await;
            }
            Err(DeviceError::Failed { failure, at, .. }) => return failure.into_response(&at.hub),
            // The resolver's timer can end the attempt just before the transport's does.
            Err(DeviceError::TimedOut { at }) if !relay.may_be_sent() => {
                let kind = FailureKind::Fault(Fault::HubUnreachable);
                let cause = format!("no connection opened to {} before the deadline", at.hub);
                return Err(unreached_error(&at.hub).at_hub(&at.hub).caused_by(kind, &cause));
            }
            Err(DeviceError::TimedOut { at }) => {
                let message = format!("{} did not respond in time; the call may have run", at.hub);
                let kind = FailureKind::Fault(Fault::HubUnreachable);
                return Err(GatewayError::new(HubErrorCode::GatewayTimeout, message)
                    .at_hub(&at.hub)
                    .with_kind(kind));
            }
            Err(DeviceError::Unresolved(ResolveError::NoHub(no_hub))) if is_unmapped(&no_hub) => {
                return Box::pin(hub_call.forward_unmapped(device, &no_hub)).await;
            }
            Err(DeviceError::Unresolved(ResolveError::NoHub(no_hub))) => {
                // A disabled device keeps its identity. Callers must be able to reach it to enable it again.
                let Some(hub) = self.hub_of_disabled(operation, &no_hub, deadline).await? else {
                    return Err(no_hub_error(&no_hub, creates));
                };
                let result = match hub_call.acquire_and_send(device.as_str(), &hub).await {
                    // A disabled device cannot register, so its identity may not have followed its mapping.
                    Err(missing) if missing.seen() == HubFailureKind::NotFound => {
                        let hubs = self.online_hubs(deadline).await?;
                        let probe = device_probe(request.headers.clone());
                        let others = IdentitySearch { probe: &probe, hubs: &hubs };
                        hub_call.send_to_other_hub(device.as_str(), &hub, others, missing).await
                    }
                    result => result,
                };
                match result {
                    Ok(response) => {
                        if writes_identity {
                            self.reconcile_enabled(device, deadline).await;
                        }
                        response
                    }
                    Err(failure) => return failure.into_response(&hub),
                }
            }
            Err(DeviceError::Unresolved(ResolveError::Failed(error))) => {
                return Err(self.lookup_error(!call.accept_loss, &error));
            }
        };
        Ok(relay_response(response))
    }

    /// Reads and direct methods may use a fallback mapping. A read reports its source in a header, and a
    /// method cannot run at the wrong hub. A write could change a stale identity and be lost.
    fn resolver_for(&self, operation: Operation) -> &Resolver {
        if operation.is_read() || operation == Operation::InvokeMethod {
            &self.resolver
        } else if operation.writes_twin() {
            &self.write_resolver
        } else {
            &self.strict_resolver
        }
    }

    /// Returns the mapped hub of a disabled device, unless the call is a direct method.
    async fn hub_of_disabled(
        &self,
        operation: Operation,
        no_hub: &NoHub,
        deadline: Instant,
    ) -> Result<Option<String>, GatewayError> {
        if operation == Operation::InvokeMethod {
            return Ok(None);
        }
        self.disabled_hub(no_hub, self.is_guarded(operation), deadline).await
    }
}

/// A call that can be sent to any hub.
#[derive(Clone, Copy)]
struct HubCall<'a> {
    proxy: &'a Proxy,
    relay: &'a Relay,
    /// Set if the call creates an identity.
    search: Option<IdentitySearch<'a>>,
    parent: Option<&'a DeviceId>,
    operation: Operation,
    method_timeout: Option<Duration>,
    /// For module identity calls: a read of the device, which disambiguates a 401.
    module_probe: Option<&'a Relay>,
    /// For the creation of a module that a move must not delete: a read of that module.
    new_module: Option<&'a Relay>,
    place: Option<&'a Place<'a>>,
    deadline: Instant,
    /// Set once a hub reports the device as not found or offline, or the call is held.
    was_missing: &'a AtomicBool,
    /// The call's permit at the hub that it was last sent to.
    permit: &'a Mutex<Option<HubPermit>>,
}

/// Searches all hubs for an identity, so that the fleet rejects duplicates as a single hub does.
///
/// The mapping is not enough. After a rollback or a manual assignment, the identity stays at the previous hub
/// until the device registers again.
#[derive(Clone, Copy)]
struct IdentitySearch<'a> {
    /// A read of the identity.
    probe: &'a Relay,
    /// Excludes offline hubs, which would otherwise block every creation.
    hubs: &'a [String],
}

impl HubCall<'_> {
    async fn attempt(self, at: Resolved) -> Result<Response<RelayedBody>, HubError> {
        self.acquire_permit(&at.hub)?;
        let result = match self.search {
            // The identity may be at neither hub. Creating it would make a duplicate with different keys.
            // Return a conflict if it is found, or "not found" so that the resolver waits.
            Some(search) if at.moving.as_ref().is_some_and(is_between_hubs) => {
                self.check_other_hubs(&at.device_id, &at.hub).await?;
                let found = self.read_identity(search, &at.hub).await;
                found.and_then(|_| Err(already_exists(&at.device_id, &at.hub)))
            }
            _ if let Some(read) = self.new_module
                && is_leaving(&at) =>
            {
                // An app that makes sure of a module expects the hub's conflict if that exists.
                match (HubCall { operation: Operation::GetIdentity, ..self }).send(read, &at.hub).await {
                    Ok(_) => self.send_checked(&at.device_id, &at.hub).await,
                    // The device may have arrived, and a report lets the call follow it.
                    Err(missing) if missing.seen() == HubFailureKind::NotFound => Err(missing),
                    Err(_) => Err(module_error(&at).into()),
                }
            }
            _ => self.send_checked(&at.device_id, &at.hub).await,
        };
        let failure = result.as_ref().err().map(HubError::seen);
        if failure == Some(HubFailureKind::NotFound) {
            self.admit_wait(&at)?;
        }
        if matches!(failure, Some(HubFailureKind::NotFound | HubFailureKind::Offline)) {
            self.was_missing.store(true, Ordering::Relaxed);
        }
        let mut response = result?;
        if at.source > Source::Linearizable {
            let source = format!("{:?}; age={}", at.source, at.age.as_secs());
            if let Ok(source) = HeaderValue::try_from(source) {
                response.headers_mut().insert(SOURCE_HEADER, source);
            }
        }
        Ok(response)
    }

    /// Ends a call that would wait for its device, if too many do. Any other first miss is reported, and may repair the mapping.
    fn admit_wait(self, at: &Resolved) -> Result<(), GatewayError> {
        let is_expected = at.moving.as_ref().is_some_and(|moving| moving.to == at.hub);
        let may_wait = is_expected || self.was_missing.load(Ordering::Relaxed);
        self.place.inspect(|place| place.set_waiting());
        if may_wait && !self.start_waiting() {
            return Err(moving_error(&at.hub).with_retry_after(ENROLLING_RETRY_AFTER));
        }
        Ok(())
    }

    /// Returns true if a held write may wait. It counts as a call that waits for a moving device.
    fn admit_hold(self, at: &Resolved) -> bool {
        self.was_missing.store(true, Ordering::Relaxed);
        self.place.inspect(|place| place.set_waiting());
        self.acquire_permit(&at.hub).is_ok() && self.start_waiting()
    }

    fn start_waiting(self) -> bool {
        self.permit.lock().as_mut().is_none_or(|permit| self.proxy.start_waiting(permit))
    }

    /// Serves a device without a mapping at the hub that has it. Reads use the same hub as queries.
    async fn forward_unmapped(
        self,
        device: &DeviceId,
        no_hub: &NoHub,
    ) -> Result<Response<Payload>, GatewayError> {
        let hub = match self.operation.is_read() {
            true => {
                let found = self.proxy.search_for_call(device.as_str(), self.hub_search()).await?;
                let mapped = self.proxy.mapped_hub(no_hub, false, self.deadline).await?;
                mapped.filter(|hub| found.contains(hub)).or_else(|| found.into_iter().next())
            }
            false => self.proxy.find_unmapped(device, no_hub, self.hub_search()).await?,
        };
        let creates = self.search.is_some();
        if hub.is_none()
            && creates
            && let Some(placement) = self.proxy.place(no_hub, self.parent, self.deadline).await?
        {
            let result = self.forward_to(device.as_str(), &placement.hub).await;
            self.proxy.release_placement(device.as_str(), &placement, CreateOutcome::of(&result)).await;
            return result;
        }
        if hub.is_none()
            && creates
            && let Some(former) = self.proxy.former_hub(no_hub, self.deadline).await?
        {
            let result = self.forward_to(device.as_str(), &former).await;
            self.proxy.reconcile_enabled(device, self.deadline).await;
            return result;
        }
        let hub = hub.ok_or_else(|| no_hub_error(no_hub, creates))?;
        self.forward_to(device.as_str(), &hub).await
    }

    /// Handles a device that its mapped hub does not have. If another hub has it, queries list it, so it must
    /// not be reported as missing.
    async fn forward_misplaced(
        self,
        at: &Resolved,
        drift: Option<DriftClass>,
        missing: HubError,
    ) -> Result<Response<Payload>, GatewayError> {
        // The search takes its own permit.
        self.permit.lock().take();
        let found = self.proxy.find_misplaced(at, drift, self.hub_search()).await?;
        self.place.inspect(|place| place.free_line());
        match found {
            None => missing.into_response(&at.hub),
            Some(hub) if self.operation.is_read() => self.forward_to(&at.device_id, &hub).await,
            Some(hub) => Err(refuse_write(at, &hub, drift)),
        }
    }

    fn hub_search(self) -> Search {
        Search {
            operation: self.operation,
            creates: self.search.is_some(),
            is_guarded: self.proxy.is_guarded(self.operation),
            arrived: Instant::now(),
            deadline: self.deadline,
        }
    }

    async fn forward_to(self, device: &str, hub: &str) -> Result<Response<Payload>, GatewayError> {
        self.acquire_and_send(device, hub)
            .await
            .map(relay_response)
            .or_else(|failure| failure.into_response(hub))
    }

    /// Releases the call's permit for any other hub. The call keeps its permit between retries.
    fn acquire_permit(self, hub: &str) -> Result<(), HubError> {
        call_log::note_hub(hub);
        let mut permit = self.permit.lock();
        if permit.as_ref().is_none_or(|permit| permit.hub != hub) {
            *permit = None;
            *permit = Some(self.proxy.acquire_permit(self.operation, hub)?);
        }
        Ok(())
    }

    async fn acquire_and_send(self, device: &str, hub: &str) -> Result<Response<RelayedBody>, HubError> {
        self.acquire_permit(hub)?;
        self.send_checked(device, hub).await
    }

    /// Sends the call unless it would create a duplicate identity.
    async fn send_checked(self, device: &str, hub: &str) -> Result<Response<RelayedBody>, HubError> {
        if self.search.is_none() {
            self.take_turn(hub).await?;
            return self.send(self.relay, hub).await;
        }
        self.check_other_hubs(device, hub).await?;
        Box::pin(self.proxy.check_parent(self.parent, hub, self.deadline)).await?;
        let response = self.send(self.relay, hub).await?;
        Box::pin(self.proxy.keep_created(device, hub)).await?;
        Ok(response)
    }

    /// Sends the call to whichever other hub has the identity. Returns `missing` if none has it.
    async fn send_to_other_hub(
        self,
        device: &str,
        hub: &str,
        others: IdentitySearch<'_>,
        missing: HubError,
    ) -> Result<Response<RelayedBody>, HubError> {
        match (HubCall { search: Some(others), ..self }).check_other_hubs(device, hub).await {
            Err(HubError::AlreadyExists { hub: other, .. }) => self.acquire_and_send(device, &other).await,
            Err(check_error) => Err(check_error),
            Ok(()) => Err(missing),
        }
    }

    /// Fails if a hub other than `hub` has the identity or cannot be checked.
    async fn check_other_hubs(self, device: &str, hub: &str) -> Result<(), HubError> {
        let Some(search) = self.search else { return Ok(()) };
        let others = search.hubs.iter().filter(|other| *other != hub);
        // Box and collect the futures. The compiler cannot prove that a lazy iterator over borrowed names is
        // `Send`.
        let probes: Vec<BoxFuture<'_, _>> = others
            .map(|other| async move { (other, self.read_identity(search, other).await) }.boxed())
            .collect();
        let mut probes = stream::iter(probes).buffer_unordered(SEARCH_CONCURRENCY);
        let mut check_error = None;
        while let Some((other, found)) = probes.next().await {
            match found {
                Ok(_) => return Err(already_exists(device, other)),
                Err(failure) if failure.seen() == HubFailureKind::NotFound => {}
                Err(failure) => {
                    check_error =
                        Some(HubError::CheckFailed { hub: other.clone(), failure: Box::new(failure) })
                }
            }
        }
        check_error.map_or(Ok(()), Err)
    }

    /// Reads the identity at one hub. Uses half the remaining time, so that a timeout can still be reported.
    async fn read_identity(
        self,
        search: IdentitySearch<'_>,
        hub: &str,
    ) -> Result<Response<RelayedBody>, HubError> {
        let deadline = halfway_to(self.deadline);
        HubCall { operation: Operation::GetIdentity, deadline, ..self }.send(search.probe, hub).await
    }

    async fn send(self, relay: &Relay, hub: &str) -> Result<Response<RelayedBody>, HubError> {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        let result = self.proxy.hubs.send(self.operation, hub, relay, remaining).await;
        let result = match (result, self.module_probe) {
            (Err(failure), Some(probe)) if failure.is_unauthorized() => {
                // For a module, 401 means either a missing device or a rejected credential. Only the latter
                // also gives 401 for the device itself.
                let remaining = self.deadline.saturating_duration_since(Instant::now()) / 2;
                let probed = self.proxy.hubs.send(Operation::GetIdentity, hub, probe, remaining).await;
                let is_refused = probed.is_err_and(|probed| probed.is_unauthorized());
                Err(if is_refused { failure } else { failure.into_device_not_found() })
            }
            (result, _) => result,
        };
        self.proxy.record_result(self.operation, hub, result.as_ref().err(), self.method_timeout);
        result
    }
}

/// A .NET client creates identities under an empty ETag, which a hub treats as none.
fn is_empty_etag(etag: &HeaderValue) -> bool {
    etag.is_empty() || etag == "\"\""
}

/// Returns true if a member's identity may be at neither hub. A staged member is at its source, and a settled
/// one at its target.
pub(crate) fn is_between_hubs(moving: &Moving) -> bool {
    moving.returning || !matches!(moving.phase, MemberPhase::Staged | MemberPhase::Settled)
}

pub(crate) fn already_exists(device: &str, hub: &str) -> HubError {
    HubError::AlreadyExists { device: device.to_owned(), hub: hub.to_owned() }
}

pub(crate) fn no_hub_error(no_hub: &NoHub, creates: bool) -> GatewayError {
    let message = no_hub.to_string();
    match no_hub.kind {
        // A stale replica may not have the device yet.
        _ if !no_hub.confirmed => {
            let message = format!("{message}; this may be out of date because the directory is unavailable");
            GatewayError::new(HubErrorCode::ServiceUnavailable, message)
                .with_retry_after(DIRECTORY_RETRY_AFTER)
                .with_kind(FailureKind::Fault(Fault::DirectoryUnavailable))
        }
        NegativeKind::Enrolling => {
            let wait = no_hub.remember_for.max(Duration::from_secs(1)).min(ENROLLING_RETRY_AFTER);
            GatewayError::new(HubErrorCode::ServiceUnavailable, message)
                .with_retry_after(wait)
                .with_kind(FailureKind::Moving)
        }
        NegativeKind::Unknown if creates => {
            let message = format!(
                "device `{}` has no hub, and the gateway does not choose one; enroll it in DPS and let it \
                 register, run `berth device assign` first, or set placement.enabled in the gateway",
                no_hub.device_id
            );
            GatewayError::new(HubErrorCode::InvalidOperation, message)
        }
        // A hub returns the same code for a missing or disabled device.
        _ => GatewayError::new(HubErrorCode::DeviceNotFound, message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_timeout_follows_query_string() {
        let uri = Uri::from_static("/digitaltwins/d/commands/c?responseTimeoutInSeconds=60");
        let route = Route::parse(&Method::POST, uri.path()).unwrap();
        assert_eq!(
            method_timeout(&route, &uri, br#"{"connectTimeoutInSeconds":9}"#),
            Duration::from_secs(65)
        );
    }

    #[test]
    fn method_timeout_follows_request_body() {
        for (body, seconds) in [
            (r#"{"methodName":"m","payload":{"responseTimeoutInSeconds":9}}"#, 35),
            (r#"{"methodName":"m","responseTimeoutInSeconds":60,"connectTimeoutInSeconds":20}"#, 85),
            (r#"{"responseTimeoutInSeconds":99999999999}"#, 305),
            (r#"{"responseTimeoutInSeconds":null}"#, 35),
            (r#"{"responseTimeoutInSeconds":"60","connectTimeoutInSeconds":"30"}"#, 95),
            ("no JSON", 35),
        ] {
            assert_eq!(
                MethodTimeouts::from_body(body.as_bytes()).total(),
                Duration::from_secs(seconds),
                "{body}"
            );
        }
    }
}
