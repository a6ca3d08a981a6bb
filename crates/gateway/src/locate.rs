//! Finds a device's identity when the directory has no hub for it, or names a hub that does not have it.

use std::time::Duration;

use berth_azure::hub::API_VERSION;
use berth_azure::id::DeviceId;
use berth_azure::{AzureError, Relay};
use berth_client::v1::{DriftClass, GetRequest, GetResponse, NegativeKind, get_request};
use berth_client::{HubFailure as _, HubFailureKind, NoHub, Resolved, hub_backoff};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderMap, Method};
use http_body_util::BodyExt as _;
use tokio::time::Instant;

use crate::diagnosis::FailureKind;
use crate::error::{GatewayError, HubErrorCode, SHED_RETRY_AFTER};
use crate::fair_share::SharePermit;
use crate::hubs::HubError;
use crate::proxy::{DIRECTORY_RETRY_AFTER, Proxy};
use crate::route::Operation;

/// Maximum concurrent futures in one fan-out.
const CONCURRENCY: usize = 16;
/// A search has no retry budget, so its first retry is not quick.
const THROTTLE_DELAY_MIN: Duration = Duration::from_secs(1);

/// The call of an app that needs a search of all hubs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Search {
    pub(crate) operation: Operation,
    /// A create expects to find nothing, so it never waits after an earlier search.
    pub(crate) creates: bool,
    /// Set for a twin write or a message, which must not go to a copy.
    pub(crate) is_guarded: bool,
    /// The call shares any search that has begun since. A message can arrive long before its turn in its device's queue.
    pub(crate) arrived: Instant,
    pub(crate) deadline: Instant,
}

/// Runs futures with bounded concurrency and yields their outputs in order.
///
/// The futures are boxed and collected, because the compiler cannot prove that a lazy iterator over borrowed
/// values is `Send`.
pub(crate) fn fan_out<'a, T: Send + 'a>(
    futures: impl Iterator<Item = impl Future<Output = T> + Send + 'a>,
) -> stream::BoxStream<'a, T> {
    let futures: Vec<BoxFuture<'a, T>> = futures.map(|future| future.boxed()).collect();
    stream::iter(futures).buffered(CONCURRENCY).boxed()
}

/// Returns true if the directory is sure that the device has no hub, and DPS is not assigning one.
pub(crate) fn is_unmapped(no_hub: &NoHub) -> bool {
    // Read-through can find a disabled enrollment for a device without a mapping. An app that revokes the device must
    // still reach its identity, which only a search finds.
    let keeps_hub = no_hub.kind == NegativeKind::Disabled && no_hub.epoch != 0;
    no_hub.confirmed && no_hub.kind != NegativeKind::Enrolling && !keeps_hub
}

impl Proxy {
    /// Succeeds if `hub` has the device. Returns its twin or its identity, both of which show its status.
    pub(crate) async fn probe(&self, hub: &str, device: &str, deadline: Instant) -> Result<Bytes, HubError> {
        // Twin reads have a much larger quota than registry reads, but a basic-tier hub refuses them.
        match self.read(Operation::GetTwin, hub, ["twins", device], deadline).await {
            Err(failure) if failure.seen() == HubFailureKind::Final => {
                self.read(Operation::GetIdentity, hub, ["devices", device], deadline).await
            }
            result => result,
        }
    }

    /// Returns a document, which is empty if it was cut off. Uses half the remaining time, so that a timeout can be reported.
    pub(crate) async fn read(
        &self,
        operation: Operation,
        hub: &str,
        path: [&str; 2],
        deadline: Instant,
    ) -> Result<Bytes, HubError> {
        let query = format!("api-version={API_VERSION}");
        let relay =
            Relay::new(operation.name(), Method::GET, &path, Some(&query), HeaderMap::new(), Bytes::new());
        let timeout = deadline.saturating_duration_since(Instant::now()) / 2;
        let result = self.send(operation, hub, &relay, timeout).await;
        Ok(result?.into_body().collect().await.map(|body| body.to_bytes()).unwrap_or_default())
    }

    pub(crate) async fn has_device(
        &self,
        hub: &str,
        device: &str,
        deadline: Instant,
    ) -> Result<bool, GatewayError> {
        let mut retries = 0;
        loop {
            let Err(failure) = self.probe(hub, device, deadline).await else { return Ok(true) };
            retries += 1;
            let wait = hub_backoff(retries).max(THROTTLE_DELAY_MIN);
            match failure.seen() {
                HubFailureKind::NotFound => return Ok(false),
                // A page of copies can exceed the twin quota. Failing would only make the app repeat the burst.
                HubFailureKind::Throttled { .. } if Instant::now() + wait + THROTTLE_DELAY_MIN < deadline => {
                    tokio::time::sleep(wait).await
                }
                _ => return Err(check_failed(hub, device, &failure)),
            }
        }
    }

    /// Returns the members of `hubs` that have the device. Fails if one cannot be checked.
    pub(crate) async fn hubs_with_device(
        &self,
        hubs: &[String],
        device: &str,
        deadline: Instant,
    ) -> Result<Vec<String>, GatewayError> {
        let probes = fan_out(hubs.iter().map(|hub| async move {
            Ok::<_, GatewayError>(self.has_device(hub, device, deadline).await?.then(|| hub.clone()))
        }));
        Ok(probes.try_collect::<Vec<_>>().await?.into_iter().flatten().collect())
    }

    /// Returns the hubs that have the device, in name order. Skips offline hubs and those without a
    /// credential.
    pub(crate) async fn search_hubs(
        &self,
        device: &str,
        deadline: Instant,
    ) -> Result<Vec<String>, GatewayError> {
        let mut hubs = self.online_hubs(deadline).await?;
        hubs.retain(|hub| self.hubs.has_credential(hub));
        self.hubs_with_device(&hubs, device, deadline).await
    }

    /// Like [`Self::search_hubs`], within the limit on searches and after the pause that follows a miss.
    pub(crate) async fn search_for_call(
        &self,
        device: &str,
        search: Search,
    ) -> Result<Vec<String>, GatewayError> {
        let _permit = self.search_permit(search.operation, search.deadline).await?;
        let found = self.search_hubs(device, search.deadline);
        if search.creates {
            self.missed_ids.forget(device);
            return found.await;
        }
        self.missed_ids.search(device, search.arrived, search.deadline, found).await
    }

    /// A search needs no permit if there is only one hub, or for a message, which the credit of its link limits.
    pub(crate) async fn search_permit(
        &self,
        operation: Operation,
        deadline: Instant,
    ) -> Result<Option<SharePermit>, GatewayError> {
        if operation == Operation::SendMessage || !self.hubs.has_several_hubs() {
            return Ok(None);
        }
        let pools = &self.hubs.pools;
        let permit = match operation {
            // The SDKs retry a call after 429, but return the error of a bulk item as a result.
            Operation::BulkUpdate | Operation::RenewKeys => {
                tokio::time::timeout_at(deadline, pools.acquire_for_search(operation)).await.ok()
            }
            _ => pools.try_acquire_for_search(operation),
        };
        permit.map(Some).ok_or_else(|| {
            self.metrics.record_shed("searches");
            let message = "too many calls are searching the hubs for their devices; retry later";
            GatewayError::new(HubErrorCode::ThrottlingException, message).with_retry_after(SHED_RETRY_AFTER)
        })
    }

    /// Searches for a device that its mapped hub has not found. Returns another hub that has it, or `None` if that
    /// answer stands. `drift` is set if the cluster doubts the answer.
    pub(crate) async fn find_misplaced(
        &self,
        at: &Resolved,
        drift: Option<DriftClass>,
        search: Search,
    ) -> Result<Option<String>, GatewayError> {
        let found = self.search_for_call(&at.device_id, search).await?;
        let other = found.iter().find(|hub| **hub != at.hub).cloned();
        if drift.is_some() {
            return other
                .map(Some)
                .ok_or_else(|| moving_error(&at.hub).with_retry_after(DIRECTORY_RETRY_AFTER));
        }
        // A hub also reports a disabled device as missing.
        Ok(if found.contains(&at.hub) { None } else { other })
    }

    /// Returns the hub that takes writes for a device without a usable mapping. Fails if the write could reach
    /// a stale copy.
    pub(crate) async fn find_unmapped(
        &self,
        device: &DeviceId,
        no_hub: &NoHub,
        search: Search,
    ) -> Result<Option<String>, GatewayError> {
        let mut found = self.search_for_call(device.as_str(), search).await?;
        if let Some(actual) = found.first().filter(|_| is_unmapped(no_hub))
            && let Some(mapped) = self.mapped_hub(no_hub, search.is_guarded, search.deadline).await?
        {
            return if found.contains(&mapped) {
                Ok(Some(mapped))
            } else {
                Err(misplaced_error(device.as_str(), &mapped, actual))
            };
        }
        if let [first, second, ..] = found.as_slice() {
            let message = format!(
                "both {first} and {second} have device `{device}`, and the directory names neither; choose \
                 one with `berth device assign ID --hub HUB --mapping-only`"
            );
            return Err(GatewayError::new(HubErrorCode::InvalidOperation, message));
        }
        Ok(found.pop())
    }

    /// Returns the mapped hub of a disabled device, which lookups do not report.
    pub(crate) async fn disabled_hub(
        &self,
        no_hub: &NoHub,
        is_guarded: bool,
        deadline: Instant,
    ) -> Result<Option<String>, GatewayError> {
        if no_hub.kind == NegativeKind::Disabled {
            self.mapped_hub(no_hub, is_guarded, deadline).await
        } else {
            Ok(None)
        }
    }

    /// Returns the hub at which a create brings back a device whose identity was deleted.
    pub(crate) async fn former_hub(
        &self,
        no_hub: &NoHub,
        deadline: Instant,
    ) -> Result<Option<String>, GatewayError> {
        if no_hub.kind == NegativeKind::Unassigned {
            self.mapped_hub(no_hub, false, deadline).await
        } else {
            Ok(None)
        }
    }

    /// Returns the hub that a mapping keeps while its status is not `ASSIGNED`. A guarded call fails if that hub could lose it.
    pub(crate) async fn mapped_hub(
        &self,
        no_hub: &NoHub,
        is_guarded: bool,
        deadline: Instant,
    ) -> Result<Option<String>, GatewayError> {
        if !no_hub.confirmed || no_hub.epoch == 0 {
            return Ok(None);
        }
        let Some((hub, found)) = self.stored_mapping(&no_hub.device_id, deadline).await? else {
            return Ok(None);
        };
        if is_guarded {
            Box::pin(self.refuse_idle_copy(&no_hub.device_id, &hub, &found, deadline)).await?;
        }
        Ok(Some(hub))
    }

    /// Returns a mapping of any status, and its hub. Returns `None` if the directory has no hub for the device.
    pub(crate) async fn stored_mapping(
        &self,
        device: &str,
        deadline: Instant,
    ) -> Result<Option<(String, GetResponse)>, GatewayError> {
        let device = Some(get_request::Device::DeviceId(device.to_owned()));
        let request = GetRequest { device, ..Default::default() };
        let client = self.resolver.client().with_deadline(deadline.saturating_duration_since(Instant::now()));
        let found = match client.get(request).await {
            Err(error) if error.is_not_found() => return Ok(None),
            result => result.map_err(|error| self.directory_unavailable(&error))?,
        };
        let hub = found.mapping.as_ref().map(|mapping| mapping.hub.clone()).filter(|hub| !hub.is_empty());
        Ok(hub.map(|hub| (hub, found)))
    }
}

/// Refuses a write to an identity that is not at the directory's hub, because it may be a stale copy.
pub(crate) fn misplaced_error(device: &str, mapped: &str, actual: &str) -> GatewayError {
    let message = format!(
        "device `{device}` is at {actual}, but the directory names {mapped}; let the device register again, \
         or run `berth device assign ID --hub HUB --mapping-only`"
    );
    GatewayError::new(HubErrorCode::InvalidOperation, message)
}

/// Refuses a write to a device that a search has found at `actual`. The refusal is temporary while a check fails.
pub(crate) fn refuse_write(at: &Resolved, actual: &str, drift: Option<DriftClass>) -> GatewayError {
    if drift == Some(DriftClass::Pending) {
        return moving_error(&at.hub).with_retry_after(DIRECTORY_RETRY_AFTER);
    }
    misplaced_error(&at.device_id, &at.hub, actual)
}

pub(crate) fn moving_error(hub: &str) -> GatewayError {
    let message = format!(
        "the device is missing or disabled at {hub}, and may be moving to another hub; the call did not run"
    );
    GatewayError::new(HubErrorCode::ServiceUnavailable, message).at_hub(hub).with_kind(FailureKind::Moving)
}

fn check_failed(hub: &str, device: &str, failure: &HubError) -> GatewayError {
    let shown = match failure {
        // The text can name a file or a credential.
        HubError::Hub(relay) if matches!(relay.error, AzureError::Credential { .. }) => {
            &"see the gateway's log"
        }
        _ => failure as &dyn std::fmt::Display,
    };
    let message =
        format!("cannot check whether {hub} has device `{device}`, so the call did not run: {shown}");
    GatewayError::new(HubErrorCode::ServiceUnavailable, message)
        .with_retry_after(DIRECTORY_RETRY_AFTER)
        .at_hub(hub)
        .caused_by(failure.kind(), failure)
}
