//! Forwards a single update or deletion of an identity. It also reaches the copies of a moving device, and the directory.

use berth_azure::id::DeviceId;
use http::header::IF_MATCH;
use http::{Response, StatusCode};

use crate::body::Payload;
use crate::copies::{Change, Copies, Outcome};
use crate::error::GatewayError;
use crate::locate::moving_error;
use crate::proxy::{BufferedRequest, DIRECTORY_RETRY_AFTER, Proxy, halfway_to};
use crate::route::{Operation, Route};

impl Proxy {
    pub(super) async fn forward_change(
        &self,
        route: &Route,
        device: &DeviceId,
        mut request: BufferedRequest,
        change: Change,
    ) -> Result<Response<Payload>, GatewayError> {
        let deadline = request.deadline;
        let has_etag = request.headers.get(IF_MATCH).is_some_and(|etag| etag != "*" && etag != "\"*\"");
        let copies = self.find_copies(device, change, deadline).await?;
        let hub = copies.as_ref().and_then(Copies::hub);
        if hub.is_some() {
            // Save half the time for the copies.
            request.deadline = halfway_to(deadline);
        }
        let result = self.forward_call(route, device, request, hub, None).await;
        let outcome = match (result.as_ref().map(Response::status), hub) {
            (Ok(status), _) if status.is_success() => Outcome::Done,
            // DPS has just moved the identity. After a 404, the app would take the device for deleted.
            (Ok(StatusCode::NOT_FOUND), Some(hub)) => {
                return Err(moving_error(hub).with_retry_after(DIRECTORY_RETRY_AFTER));
            }
            (Ok(status), _) if status.is_client_error() && status != StatusCode::TOO_MANY_REQUESTS => {
                Outcome::Refused
            }
            _ => Outcome::Failed,
        };
        let finished = match &copies {
            Some(copies) => copies.finish(outcome, has_etag, deadline).await,
            None => Ok(()),
        };
        // A throttled app repeats its call, and a check for each attempt would spend more of the hub's quota.
        let is_throttled =
            result.as_ref().is_ok_and(|response| response.status() == StatusCode::TOO_MANY_REQUESTS);
        if outcome != Outcome::Refused && !is_throttled {
            self.recheck_later(device, change);
        }
        finished.and(result)
    }
}

/// Returns `None` unless the call updates or deletes the identity of a device.
pub(super) fn change_in(route: &Route, request: &BufferedRequest) -> Option<Change> {
    match route.operation {
        _ if route.is_module_identity() => None,
        Operation::DeleteIdentity => Some(Change::Delete),
        Operation::PutIdentity
            if request.headers.get(IF_MATCH).is_some_and(|etag| !super::is_empty_etag(etag)) =>
        {
            Change::of_update(&serde_json::from_slice(&request.body).ok()?)
        }
        _ => None,
    }
}
