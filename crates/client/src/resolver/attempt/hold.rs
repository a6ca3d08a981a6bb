//! Holds a twin write or a message until the leader lets it go to a mapping that is in doubt.

use std::future::Future;

use berth_proto::error::ApiError;
use berth_proto::follow::{DEFAULT_DELAY, DELAY_MIN, is_guarded, pending_delay};
use berth_proto::v1::OperationKind;
use tokio::time::{Duration, Instant};

use super::Attempt;
use crate::resolver::response::{ResolveError, Resolved};
use crate::resolver::rules::{assignment_delay, is_unanswered};
use crate::resolver::{Resolver, lookup};

impl Attempt {
    /// Returns true if [`Resolver::hold`] must ask the cluster.
    pub fn is_held(&self) -> bool {
        let is_leaving = self.at.moving.as_ref().is_some_and(|moving| moving.holds_messages);
        let may_be_lost = self.at.doubt.is_some() || (is_leaving && self.kind == OperationKind::Message);
        may_be_lost && is_guarded(self.kind, self.accept_loss)
    }
}

impl Resolver {
    /// Returns the attempt once its operation may run, possibly at another hub. `may_wait` is asked before each wait.
    #[doc(hidden)]
    pub async fn hold<Fut: Future<Output = bool>>(
        &self,
        attempt: Attempt,
        deadline: Instant,
        mut may_wait: impl FnMut(Resolved) -> Fut,
    ) -> Result<Attempt, ResolveError> {
        if !attempt.is_held() {
            return Ok(attempt);
        }
        let kind = if attempt.kind == OperationKind::Message { attempt.kind } else { OperationKind::Write };
        let device_id = &attempt.at.device_id;
        let mut refusal = lookup::refusal(
            device_id,
            "the device's hub is in doubt, and the check has not ended in time",
            true,
        );
        loop {
            let error = match self.shared.look_up_for_write(device_id, kind, deadline).await {
                Ok(at) => return Ok(Attempt { at, started: Instant::now(), ..attempt }),
                // The deadline often ends the last lookup. That shows no outage, and an earlier answer names the cause.
                Err(error) if is_unanswered(&error) => refusal,
                Err(error) => error,
            };
            match delay(&error).filter(|wait| Instant::now() + *wait < deadline) {
                Some(wait) if may_wait(attempt.target()).await => tokio::time::sleep(wait).await,
                _ => return Err(error),
            }
            refusal = error;
        }
    }
}

/// Returns `None` if waiting would not help.
fn delay(error: &ResolveError) -> Option<Duration> {
    match error {
        ResolveError::NoHub(no_hub) => assignment_delay(no_hub),
        ResolveError::Failed(error) => match error.api_error() {
            Some(ApiError::Unverified { retry_after, .. }) => pending_delay(DELAY_MIN.max(*retry_after)),
            _ => error.is_unavailable().then_some(DEFAULT_DELAY),
        },
    }
}
