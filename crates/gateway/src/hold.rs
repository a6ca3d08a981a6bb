//! The gateway's part in holding twin writes, messages and new modules while their hub could lose them. The leader
//! decides, except for a device that lookups give no hub, and for a module at a hub that its device is leaving.

use std::time::Duration;

use berth_client::v1::{GetResponse, OperationKind};
use berth_client::{ApiError, Call, Error, Resolved};
use berth_proto::error::describe_hold;
use tokio::time::Instant;

use crate::device::is_between_hubs;
use crate::diagnosis::{FailureKind, for_apps};
use crate::error::{GatewayError, HubErrorCode};
use crate::proxy::{DIRECTORY_RETRY_AFTER, Proxy};
use crate::route::Operation;

/// `Retry-After` for a call whose device may not arrive for a long time, because it is disabled, retired or asleep.
const IDLE_RETRY_AFTER: Duration = Duration::from_secs(60);

impl Proxy {
    /// Returns true if doubt holds the operation. A change to an identity never waits for doubt to end.
    pub(crate) fn is_guarded(&self, operation: Operation) -> bool {
        !self.accept_loss && (operation.writes_twin() || operation == Operation::SendMessage)
    }

    /// Describes an operation to the resolver.
    pub(crate) fn call(&self, operation: Operation, deadline: Duration) -> Call {
        let kind = match operation {
            Operation::InvokeMethod => OperationKind::Method,
            Operation::SendMessage => OperationKind::Message,
            _ if operation.is_read() => OperationKind::Read,
            _ => OperationKind::Write,
        };
        Call { deadline, kind, accept_loss: !self.is_guarded(operation), ..Call::default() }
    }

    /// Returns the error for a failed lookup. If the leader has held the call, it names the cause.
    pub(crate) fn lookup_error(&self, is_guarded: bool, error: &Error) -> GatewayError {
        match error.api_error() {
            Some(ApiError::Unverified { problem, retry_after, is_held, .. }) if is_guarded => {
                let context = if *is_held { "" } else { "Berth cannot confirm the device's hub: " };
                held_error(
                    &format!("{context}{}", for_apps(problem)),
                    DIRECTORY_RETRY_AFTER.max(*retry_after),
                )
                .caused_by(FailureKind::Unverified, error)
            }
            _ => self.directory_unavailable(error),
        }
    }

    /// Fails if a write to a disabled or retired device could reach a copy at its `mapped` hub.
    pub(crate) async fn refuse_idle_copy(
        &self,
        device: &str,
        mapped: &str,
        found: &GetResponse,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        if found.doubt == 0 || !self.has_device(mapped, device, deadline).await? {
            return Ok(());
        }
        // The device has arrived, and was disabled before Berth confirmed it. An offline source cannot show that.
        if !found.copy_hubs.is_empty()
            && found.seen_at.is_empty()
            && self.hubs_with_device(&found.copy_hubs, device, deadline).await?.is_empty()
        {
            return Ok(());
        }
        let problem = format!(
            "`{mapped}` could lose the write, because the device is disabled or retired, and its identity there may be a copy"
        );
        Err(held_error(&problem, IDLE_RETRY_AFTER).at_hub(mapped))
    }
}

/// Returns true if lookups name the hub that a move is taking the device from. DPS moves no module.
pub(crate) fn is_leaving(at: &Resolved) -> bool {
    at.moving.as_ref().is_some_and(|moving| {
        let origin = if moving.returning { &moving.to } else { &moving.from };
        is_between_hubs(moving) && *origin == at.hub
    })
}

pub(crate) fn module_error(at: &Resolved) -> GatewayError {
    let problem = format!("the device is moving away from {}, which would delete a new module", at.hub);
    held_error(&problem, IDLE_RETRY_AFTER).at_hub(&at.hub).with_kind(FailureKind::Moving)
}

fn held_error(problem: &str, retry_after: Duration) -> GatewayError {
    GatewayError::new(HubErrorCode::ServiceUnavailable, describe_hold(problem, retry_after))
        .with_retry_after(retry_after)
        .with_kind(FailureKind::Unverified)
}
