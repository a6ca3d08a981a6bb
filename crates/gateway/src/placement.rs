//! Places the devices that apps create, with the rules of the allocation hook.
//!
//! The mapping is committed before the identity exists, so concurrent creates go to one hub. A create that fails removes
//! the mapping that it added. Within a gateway, the creates of a device take turns, so none is using that mapping. One at
//! another gateway may be, so [`Proxy::confirm_placement`] and [`Proxy::release_placement`] both restore it if needed.
//! If a third create has chosen another hub by then, the mapping decides: [`Proxy::keep_created`] deletes the loser.

mod parent;

use std::collections::BTreeSet;
use std::time::Duration;

use berth_azure::Relay;
use berth_azure::hub::API_VERSION;
use berth_azure::id::DeviceId;
use berth_client::v1::{self, NegativeKind, get_request, precondition::Condition};
use berth_client::{ApiError, Client, Error, HubFailure as _, HubFailureKind, NoHub};
use berth_core::{ObjectKind, Rejection};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header::IF_MATCH};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::body::Payload;
use crate::error::{GatewayError, HubErrorCode};
use crate::fault::Fault;
use crate::hubs::HubError;
use crate::proxy::{DIRECTORY_RETRY_AFTER, Proxy};
use crate::route::Operation;
pub(crate) use parent::parent_of;

/// An attempt is repeated if a concurrent write invalidates its choice.
const ATTEMPTS_MAX: usize = 16;
/// Time limit for each step after the hub's response. The caller's deadline does not apply, because it may have passed.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(4);

/// The hub of a new device.
pub(crate) struct Placement {
    pub(crate) hub: String,
    /// The epoch of the mapping that this call added. `None` if a concurrent call was first.
    pub(crate) epoch: Option<u64>,
}

/// The devices that calls are creating. The limits on calls bound their number.
#[derive(Debug, Default)]
pub(crate) struct Creations {
    devices: Mutex<BTreeSet<String>>,
    finished: Notify,
}

/// A call's exclusive right to create some devices.
pub(crate) struct CreationTurn<'a> {
    creations: &'a Creations,
    devices: Vec<&'a str>,
}

impl Drop for CreationTurn<'_> {
    fn drop(&mut self) {
        let mut busy = self.creations.devices.lock();
        for device in &self.devices {
            busy.remove(*device);
        }
        self.creations.finished.notify_waiters();
    }
}

/// The result of an attempt to create an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CreateOutcome {
    /// The identity exists, or the hub may still create it.
    MayExist,
    /// The hub had an internal error. A read must show whether the identity exists.
    Failed,
    Refused,
}

impl CreateOutcome {
    pub(crate) fn of(result: &Result<Response<Payload>, GatewayError>) -> Self {
        match result.as_ref().map(Response::status) {
            Ok(status) if status.is_success() || status == StatusCode::CONFLICT => Self::MayExist,
            Ok(status) if status.is_server_error() => Self::Failed,
            Err(error) if error.code == HubErrorCode::GatewayTimeout => Self::MayExist,
            _ => Self::Refused,
        }
    }
}

impl Proxy {
    /// Waits until no other call is creating one of `devices`. It takes all at once, so bulk calls cannot deadlock.
    pub(crate) async fn wait_to_create<'a>(
        &'a self,
        devices: Vec<&'a str>,
        deadline: Instant,
    ) -> Result<Option<CreationTurn<'a>>, GatewayError> {
        if self.placement.is_none() || devices.is_empty() {
            return Ok(None);
        }
        loop {
            let finished = self.creations.finished.notified();
            {
                let mut busy = self.creations.devices.lock();
                if !devices.iter().any(|device| busy.contains(*device)) {
                    busy.extend(devices.iter().map(|device| (*device).to_owned()));
                    return Ok(Some(CreationTurn { creations: &self.creations, devices }));
                }
            }
            if tokio::time::timeout_at(deadline, finished).await.is_err() {
                let message = "another call is still creating the device; the call did not run";
                return Err(GatewayError::new(HubErrorCode::ServiceUnavailable, message));
            }
        }
    }

    /// Commits a hub for a device that no hub has. Returns `None` if placement is off, or if the directory or DPS
    /// already knows the device.
    pub(crate) async fn place(
        &self,
        no_hub: &NoHub,
        parent: Option<&DeviceId>,
        deadline: Instant,
    ) -> Result<Option<Placement>, GatewayError> {
        let is_new = no_hub.confirmed && no_hub.epoch == 0 && no_hub.kind == NegativeKind::Unknown;
        let Some(config) = self.placement.as_ref().filter(|_| is_new) else { return Ok(None) };
        let device = &no_hub.device_id;
        let request = v1::SuggestPlacementRequest {
            labels: config
                .stamp_labels
                .iter()
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .collect(),
            scope: config.scope.as_ref().map(ToString::to_string).unwrap_or_default(),
            ..Default::default()
        };
        let client =
            || self.resolver.client().with_deadline(deadline.saturating_duration_since(Instant::now()));
        for _ in 0..ATTEMPTS_MAX {
            let best = if let Some(parent) = parent {
                Some(self.parent_hub(parent.as_str(), deadline).await?)
            } else {
                let suggested = client()
                    .suggest_placement(request.clone())
                    .await
                    .map_err(|error| placement_failed(self, &error))?;
                suggested.placements.into_iter().next().map(|placement| placement.hub)
            };
            if let Some(hub) = best.clone() {
                match assign_if_absent(&client(), device, &hub).await {
                    Ok(epoch) => return Ok(Some(Placement { hub, epoch: Some(epoch) })),
                    Err(error) if parent.is_some() && is_conflict(&error) && !is_mapped(&error) => {
                        let message = format!("device `{device}` needs its parent's hub: {error}");
                        return Err(GatewayError::new(HubErrorCode::IotHubQuotaExceeded, message));
                    }
                    Err(error) if is_conflict(&error) => {}
                    Err(error) => return Err(placement_failed(self, &error)),
                }
            }
            // A concurrent create of this device may also have taken the last free place.
            if let Some(v1::Mapping { hub, .. }) =
                mapping(&client(), device).await.map_err(|error| placement_failed(self, &error))?
            {
                return Ok(Some(Placement { hub, epoch: None }).filter(|placement| !placement.hub.is_empty()));
            }
            if best.is_none() {
                let message = format!(
                    "no hub accepts device `{device}`: each is full, cordoned, or excluded by the gateway's \
                     [placement] settings; raise a capacity, or uncordon a hub"
                );
                return Err(GatewayError::new(HubErrorCode::IotHubQuotaExceeded, message));
            }
        }
        let message = "every placement conflicted with a concurrent write; the call did not run";
        Err(GatewayError::new(HubErrorCode::ServiceUnavailable, message)
            .with_retry_after(DIRECTORY_RETRY_AFTER))
    }

    /// Maps a device that `hub` has just created, if its mapping is gone. Otherwise returns the mapping.
    pub(crate) async fn confirm_placement(&self, device: &str, hub: &str) -> Option<v1::Mapping> {
        let client = self.resolver.client().with_deadline(CLEANUP_TIMEOUT);
        let found = match mapping(&client, device).await {
            Ok(None) if self.placement.is_some() => match assign_if_absent(&client, device, hub).await {
                Err(error) if is_mapped(&error) => mapping(&client, device).await,
                assigned => assigned.map(|_| None),
            },
            found => found,
        };
        if let Err(error) = &found {
            tracing::warn!(device, hub, %error, "cannot confirm a new device's hub; run `berth device assign`");
        }
        found.ok()?
    }

    /// Deletes the identity that this call has created at `hub`, and fails, if the device was placed elsewhere meanwhile.
    pub(crate) async fn keep_created(&self, device: &str, hub: &str) -> Result<(), GatewayError> {
        // A mapping with a scope is no placement, and lookups may follow DPS instead.
        let is_rival = |at: &v1::Mapping| at.scope.is_empty() && !at.hub.is_empty() && at.hub != hub;
        let Some(rival) = self.confirm_placement(device, hub).await.filter(is_rival) else { return Ok(()) };
        tracing::warn!(device, hub, mapped = rival.hub, "deleting the duplicate of a concurrent create");
        let (operation, path) = (Operation::DeleteIdentity, ["devices", device]);
        let query = format!("api-version={API_VERSION}");
        let any = HeaderMap::from_iter([(IF_MATCH, HeaderValue::from_static("\"*\""))]);
        let relay = Relay::new(operation.name(), Method::DELETE, &path, Some(&query), any, "".into());
        let (code, advice) = match self.hubs.send(operation, hub, &relay, CLEANUP_TIMEOUT).await {
            Err(error) if error.seen() != HubFailureKind::NotFound => {
                tracing::warn!(device, hub, %error, "cannot delete a duplicate identity; delete it at the hub");
                (HubErrorCode::ServerError, format!("delete its duplicate at {hub}"))
            }
            _ => (HubErrorCode::ServiceUnavailable, "this create was undone, so retry it".to_owned()),
        };
        let message = format!("a concurrent call placed device `{device}` at {}; {advice}", rival.hub);
        Err(GatewayError::new(code, message))
    }

    /// Removes the mapping that a failed create has added, unless it has changed or the hub has the identity.
    pub(crate) async fn release_placement(
        &self,
        device: &str,
        placement: &Placement,
        outcome: CreateOutcome,
    ) {
        let Some(epoch) = placement.epoch.filter(|_| outcome != CreateOutcome::MayExist) else { return };
        let probe = self.probe(&placement.hub, device, Instant::now() + CLEANUP_TIMEOUT);
        let is_missing = |failure: &HubError| failure.seen() == HubFailureKind::NotFound;
        if !probe.await.is_err_and(|failure| outcome == CreateOutcome::Refused || is_missing(&failure)) {
            return;
        }
        let request = v1::RemoveRequest {
            device_id: device.to_owned(),
            precondition: Some(v1::Precondition { condition: Some(Condition::Epoch(epoch)) }),
            reason: "the hub did not create the identity".to_owned(),
            ..Default::default()
        };
        if let Err(error) = self.resolver.client().with_deadline(CLEANUP_TIMEOUT).remove(request).await {
            tracing::warn!(device, %error, "cannot remove the mapping of a device that was not created");
        }
        let found = self.search_hubs(device, Instant::now() + CLEANUP_TIMEOUT).await;
        if let Ok([hub]) = found.as_deref() {
            self.confirm_placement(device, hub).await;
        }
    }
}

/// Returns the epoch of the new mapping. It has no scope, because DPS does not know the device.
async fn assign_if_absent(client: &Client, device: &str, hub: &str) -> Result<u64, Error> {
    let assignment = v1::DeviceAssignment {
        device_id: device.to_owned(),
        hub: hub.to_owned(),
        precondition: Some(v1::Precondition { condition: Some(Condition::Absent(v1::Absent {})) }),
        ..Default::default()
    };
    let reason = "an app created the identity through the gateway".to_owned();
    Ok(client
        .assign(v1::AssignRequest { assignment: Some(assignment), reason, ..Default::default() })
        .await?
        .epoch)
}

/// Returns `None` for an unknown device.
async fn mapping(client: &Client, device: &str) -> Result<Option<v1::Mapping>, Error> {
    let device = Some(get_request::Device::DeviceId(device.to_owned()));
    match client.get(v1::GetRequest { device, ..Default::default() }).await {
        Err(error) if error.is_not_found() => Ok(None),
        found => Ok(found?.mapping),
    }
}

fn is_mapped(error: &Error) -> bool {
    matches!(error.api_error(), Some(ApiError::Rejected(Rejection::DeviceExists { .. })))
}

fn is_conflict(error: &Error) -> bool {
    matches!(
        error.api_error(),
        Some(ApiError::Rejected(
            Rejection::DeviceExists { .. }
                | Rejection::Full { .. }
                | Rejection::Closed { .. }
                | Rejection::Unknown { kind: ObjectKind::Hub, .. }
        ))
    )
}

fn placement_failed(proxy: &Proxy, error: &Error) -> GatewayError {
    if error.is_unavailable() {
        return proxy.directory_unavailable(error);
    }
    let message = if error.is_access_denied() {
        proxy.metrics.record_fault(Fault::DirectoryRefused);
        "the gateway needs the role `operator` in Berth to place new devices".to_owned()
    } else {
        format!("the gateway cannot place the device: {error}")
    };
    GatewayError::new(HubErrorCode::ServerError, message)
}
