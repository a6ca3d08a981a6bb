//! Disables, deletes or enables a device at both hubs of its move.
//!
//! The caller's request goes to the identity that a read returns, so that hub checks `If-Match` and the body. The other
//! identities are *copies* here, although the device may use one of them. They keep their own keys.

use std::time::Duration;

use berth_azure::Relay;
use berth_azure::hub::{API_VERSION, MOVE_MARKER};
use berth_azure::id::DeviceId;
use berth_client::{HubFailure as _, HubFailureKind};
use bytes::Bytes;
use futures_util::StreamExt as _;
use http::header::{CONTENT_TYPE, IF_MATCH};
use http::{HeaderMap, HeaderValue, Method};
use serde_json::{Map, Value};
use tokio::time::Instant;

use crate::error::{GatewayError, HubErrorCode};
use crate::hubs::HubError;
use crate::locate::fan_out;
use crate::proxy::{DIRECTORY_RETRY_AFTER, Proxy, halfway_to, text};
use crate::route::Operation;

/// The status reason of a copy that the gateway has disabled. The hub that got the caller's request follows.
const REASON: &str = "Disabled by Berth along with ";
/// An update that leaves a device enabled waits only this long for a copy.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);

type Fields = Map<String, Value>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    Delete,
    Disable,
    /// Any update whose result is an enabled identity.
    Enable,
}

impl Change {
    /// Returns `None` for a status that the hub will refuse.
    pub(crate) fn of_update(identity: &Fields) -> Option<Self> {
        match text(identity, "status").map(str::to_ascii_lowercase).as_deref() {
            Some("disabled") => Some(Self::Disable),
            None | Some("enabled") => Some(Self::Enable),
            Some(_) => None,
        }
    }
}

/// How the caller's own request has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    Done,
    /// The request or its ETag is wrong, or the identity has just left.
    Refused,
    /// The hub is down or throttles.
    Failed,
}

/// A change to a device that may have several identities.
pub(crate) struct Copies<'a> {
    proxy: &'a Proxy,
    device: &'a DeviceId,
    change: Change,
    /// The first hub that has the device or cannot be read. The mapped hub comes first.
    hub: String,
    /// The twin at `hub` before the change.
    before: Fields,
    others: Vec<String>,
    seen_at: Option<String>,
}

impl Proxy {
    /// Returns `None`, without a call to Azure, if the device is in no move. Also returns it if no hub of the move has the device.
    pub(crate) async fn find_copies<'a>(
        &'a self,
        device: &'a DeviceId,
        change: Change,
        deadline: Instant,
    ) -> Result<Option<Copies<'a>>, GatewayError> {
        let Some((mapped, found)) = self.stored_mapping(device.as_str(), deadline).await? else {
            return Ok(None);
        };
        let seen_at = Some(found.seen_at)
            .filter(|hub| change != Change::Enable && !hub.is_empty() && !found.copy_hubs.contains(hub));
        if found.copy_hubs.is_empty() && seen_at.is_none() {
            return Ok(None);
        }
        let mut others = [vec![mapped], found.copy_hubs].concat();
        for index in 0..others.len() {
            let _permit = self.acquire_permit(Operation::PutIdentity, &others[index]);
            let before = match self.probe(&others[index], device.as_str(), halfway_to(deadline)).await {
                Err(failure) if failure.seen() == HubFailureKind::NotFound => continue,
                result => parse(&result.unwrap_or_default()),
            };
            // A hub that lacks the device stays in `others`, because DPS may be moving the identity there.
            let hub = others.remove(index);
            return Ok(Some(Copies { proxy: self, device, change, hub, before, others, seen_at }));
        }
        Ok(None)
    }
}

impl Copies<'_> {
    /// Returns the hub for the caller's request. `None` leaves an update that changes no status to the resolver.
    pub(crate) fn hub(&self) -> Option<&str> {
        (self.change != Change::Enable || is_disabled(&self.before)).then_some(&self.hub)
    }

    /// Changes the copies after the caller's request. An error replaces that request's result.
    pub(crate) async fn finish(
        &self,
        outcome: Outcome,
        has_etag: bool,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        // A revocation goes ahead while the mapped hub is down, unless that hub had to check an ETag.
        let may_go_ahead = outcome == Outcome::Failed && !has_etag && self.change != Change::Enable;
        if outcome != Outcome::Done && !may_go_ahead {
            return Ok(());
        }
        if self.hub().is_none() {
            // This may repeat an enabling that has missed a copy. A new key must not fail because a source is down.
            self.change_others(deadline.min(Instant::now() + UPDATE_TIMEOUT)).await;
            return Ok(());
        }
        let failures = self.change_others(deadline).await;
        if self.change == Change::Enable {
            self.proxy.reconcile_enabled(self.device, deadline).await;
        }
        let mut missed = Vec::from_iter(may_go_ahead.then_some(self.hub.as_str()));
        missed.extend(failures.iter().map(|(hub, _)| *hub));
        let error = self.incomplete_error(&missed);
        match (error, failures.first()) {
            (Some(error), Some((_, failure))) => Err(error.caused_by(failure.kind(), failure)),
            (error, _) => error.map_or(Ok(()), Err),
        }
    }

    fn incomplete_error(&self, missed: &[&str]) -> Option<GatewayError> {
        let device = self.device;
        let done = match self.change {
            Change::Delete => "deleted",
            Change::Disable => "disabled",
            Change::Enable => "enabled",
        };
        let sighting = self.seen_at.as_ref().map(|hub| {
            format!(
                "; it was last seen at {hub}, where the ID may belong to another device and nothing was changed; \
                 change it there, or use `berth reconcile resolve`"
            )
        });
        let Some(first) = missed.first() else {
            let message = format!("device `{device}` was {done} at {}{}", self.hub, sighting?);
            return Some(GatewayError::new(HubErrorCode::InvalidOperation, message));
        };
        let message = format!(
            "device `{device}` was {done} where possible, but not at {}; read it and repeat the call, or mark a lost \
             hub offline{}",
            missed.join(" and "),
            sighting.unwrap_or_default()
        );
        let error = GatewayError::new(HubErrorCode::ServiceUnavailable, message);
        Some(error.with_retry_after(DIRECTORY_RETRY_AFTER).at_hub(first))
    }

    /// Returns the hubs at which a copy may be unchanged.
    async fn change_others(&self, deadline: Instant) -> Vec<(&str, HubError)> {
        let changes = fan_out(self.others.iter().map(|hub| async move {
            let failure = self.change_at(hub, deadline).await.err()?;
            (failure.seen() != HubFailureKind::NotFound).then_some((hub.as_str(), failure))
        }));
        changes.collect::<Vec<_>>().await.into_iter().flatten().collect()
    }

    async fn change_at(&self, hub: &str, deadline: Instant) -> Result<(), HubError> {
        let proxy = self.proxy;
        let device = self.device.as_str();
        let _permit = proxy.acquire_permit(Operation::PutIdentity, hub)?;
        let (status, reason) = match self.change {
            Change::Delete => return self.write(hub, "*", None, deadline).await,
            Change::Disable => ("disabled", format!("{REASON}{}", self.hub).into()),
            // Most updates enable no copy, and twin reads have the larger quota.
            Change::Enable if !self.is_due(hub, &parse(&proxy.probe(hub, device, deadline).await?)) => {
                return Ok(());
            }
            Change::Enable => ("enabled", Value::Null),
        };
        let mut identity =
            parse(&proxy.read(Operation::GetIdentity, hub, ["devices", device], deadline).await?);
        // Writing back a response that was cut off would replace the copy's keys.
        let etag = text(&identity, "etag").map(|etag| format!("\"{etag}\"")).ok_or_else(unreadable)?;
        if !self.is_due(hub, &identity) {
            return Ok(());
        }
        identity.extend([("status".to_owned(), status.into()), ("statusReason".to_owned(), reason)]);
        self.write(hub, &etag, Some(identity), deadline).await
    }

    /// Returns true if the status of the copy at `hub` must change. Only the gateway's own revocations end.
    fn is_due(&self, hub: &str, copy: &Fields) -> bool {
        if self.change == Change::Disable {
            // The leader has disabled a marked identity to disconnect its device, and would enable it again.
            return !is_disabled(copy) || text(copy, "statusReason") == Some(MOVE_MARKER);
        }
        // If lookups have switched since the revocation, the two identities have changed places.
        is_disabled(copy)
            && (disabled_along_with(copy).is_some() || disabled_along_with(&self.before) == Some(hub))
    }

    /// Replaces the identity at `hub`, or deletes it.
    async fn write(
        &self,
        hub: &str,
        etag: &str,
        identity: Option<Fields>,
        deadline: Instant,
    ) -> Result<(), HubError> {
        let (operation, method, body) = match identity {
            Some(identity) => {
                (Operation::PutIdentity, Method::PUT, Value::Object(identity).to_string().into())
            }
            None => (Operation::DeleteIdentity, Method::DELETE, Bytes::new()),
        };
        let headers = HeaderMap::from_iter([
            (IF_MATCH, HeaderValue::try_from(etag).map_err(|_| unreadable())?),
            (CONTENT_TYPE, HeaderValue::from_static("application/json")),
        ]);
        let path = ["devices", self.device.as_str()];
        let query = format!("api-version={API_VERSION}");
        let relay = Relay::new(operation.name(), method, &path, Some(&query), headers, body);
        let timeout = deadline.saturating_duration_since(Instant::now()) / 2;
        self.proxy.send(operation, hub, &relay, timeout).await.map(drop)
    }
}

fn parse(document: &[u8]) -> Fields {
    serde_json::from_slice(document).unwrap_or_default()
}

fn is_disabled(identity: &Fields) -> bool {
    Change::of_update(identity) == Some(Change::Disable)
}

fn disabled_along_with(identity: &Fields) -> Option<&str> {
    if !is_disabled(identity) {
        return None;
    }
    text(identity, "statusReason")?.strip_prefix(REASON)
}

fn unreadable() -> GatewayError {
    GatewayError::new(HubErrorCode::ServerError, "the hub returned an identity without a valid ETag")
}
