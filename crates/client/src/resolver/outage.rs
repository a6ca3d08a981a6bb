//! Logs the start and the end of an outage, and notices its end while no caller looks up a device.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::ResolverState;
use super::lane::ReadClass;
use super::lookup::send_batch;
use super::pending::LaneBackend;
use crate::api::batcher;
use crate::error::Error;
use crate::options::{bounded, local};

/// Any valid ID works, because a batch lookup never waits for Azure.
const PROBE_DEVICE: &str = "berth-probe";
/// A lane without a call gets a probe after this long without an answer.
const PROBE_AFTER: Duration = Duration::from_millis(500);
/// An outage ends after this long without a fallback. A slow cluster thus logs one outage.
const CALM_TIME: Duration = Duration::from_secs(3);

impl ResolverState {
    pub(super) fn log_fallback(&self, cause: impl FnOnce() -> Error) {
        let is_first = self.last_fallback.lock().replace(Instant::now()).is_none();
        if is_first {
            let error = cause();
            tracing::warn!(%error, "the cluster did not answer in time or has no quorum; lookups now use fallbacks");
        }
    }

    /// Probes the silent lanes. Without that, the first caller after an outage would fall back.
    pub(super) fn watch_outage(self: &Arc<Self>) {
        let mut is_calm = true;
        for lane in self.lanes.iter().filter(|lane| lane.class != ReadClass::Token) {
            if lane.is_silent_for(PROBE_AFTER) {
                is_calm = false;
                self.probe(lane.class);
            }
        }
        if is_calm && self.last_fallback.lock().take_if(|at| at.elapsed() >= CALM_TIME).is_some() {
            tracing::info!("the cluster answers again; lookups no longer use fallbacks");
        }
    }

    /// Sends a lookup, unless the lane has one in flight.
    pub(super) fn probe(self: &Arc<Self>, class: ReadClass) {
        let backend = LaneBackend { shared: Arc::clone(self), class, is_single: true };
        let Some(permit) = batcher::take_idle_slot(&backend) else { return };
        let consistency = match class {
            ReadClass::Bounded | ReadClass::Fallback => bounded(self.options.bounded_age_max),
            ReadClass::Local | ReadClass::FirstStep => local(),
            ReadClass::Quorum | ReadClass::Recent | ReadClass::Token => None,
        };
        let shared = Arc::clone(self);
        tokio::spawn(async move {
            let lane = shared.lane(class);
            // A probe must not spend the callers' retries, or count as one.
            let mut client = lane.client.clone();
            client.budget = Arc::default();
            client.counters = Arc::default();
            let deadline = Instant::now() + client.deadline();
            let _ = send_batch(lane, &client, &[PROBE_DEVICE], consistency.as_ref(), deadline).await;
            drop(permit);
        });
    }
}
