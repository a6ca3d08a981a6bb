//! Sends the items of a bulk change whose mappings are in doubt, or that wait for an earlier write. The other items have
//! gone before them.

use std::future::ready;
use std::time::Duration;

use berth_client::{Attempt, Resolved};
use berth_proto::follow::DEFAULT_DELAY;
use tokio::time::Instant;

use super::format::{BulkItem, BulkResult};
use super::{BulkCall, Destination, MissingItem, Pass, Unsent};
use crate::error::GatewayError;
use crate::proxy::halfway_to;

/// The results of the other items wait this long for a held one.
const WAIT_MAX: Duration = Duration::from_secs(5);

pub(super) struct Hold {
    pub(super) hub: String,
    /// `None` until the leader has been asked.
    pub(super) refusal: Option<GatewayError>,
}

impl BulkCall<'_> {
    /// Works in rounds, so that an item is sent as soon as it passes. In a rollback, a pass is soon out of date.
    pub(super) async fn run_held<'i>(
        &self,
        mut held: Vec<(&'i BulkItem, Hold)>,
        result: &mut BulkResult,
    ) -> Vec<MissingItem<'i>> {
        let end = halfway_to(self.request.deadline).min(Instant::now() + WAIT_MAX);
        let mut missing = Vec::new();
        while !held.is_empty() {
            let left = self.run(Pass::Held, held.iter().map(|(item, _)| *item).collect(), result).await;
            missing.extend(left.missing);
            held = left.held;
            let Some((_, hold)) = held.first() else { break };
            if Instant::now() + DEFAULT_DELAY >= end {
                break;
            }
            let Ok(mut permit) = self.proxy.acquire_permit(self.route.operation, &hold.hub) else { break };
            if !self.proxy.start_waiting(&mut permit) {
                break;
            }
            tokio::time::sleep(DEFAULT_DELAY).await;
        }
        held.iter().for_each(|(item, _)| self.places.leave(item));
        result
            .errors
            .extend(held.iter().filter_map(|(item, hold)| Some(self.fail(item, hold.refusal.as_ref()?))));
        missing
    }

    /// Asks the leader once whether a twin write may go to `at`.
    pub(super) async fn check_held(
        &self,
        item: &BulkItem,
        at: Resolved,
        deadline: Instant,
    ) -> Result<Destination, Unsent> {
        let hub = at.hub.clone();
        let mut would_wait = false;
        let may_wait = |_| {
            would_wait = true;
            ready(false)
        };
        let error = match self.proxy.strict_resolver.hold(Attempt::new(at), deadline, may_wait).await {
            Ok(attempt) => return Ok(Destination::at(attempt.target().hub, false)),
            Err(error) => error,
        };
        match self.locate_unresolved(item, error, deadline).await {
            Err(refusal) if would_wait => Err(Unsent::Held(Hold { hub, refusal: Some(refusal) })),
            result => Ok(result?),
        }
    }
}
