//! Takes the first hub of an operation from a node's replica, if the caller has chosen that.
//!
//! The answer counts only if it names a hub, and has no move and no doubt. In every other case, the ordinary lookup decides.

use std::pin::pin;
use std::time::Duration;

use berth_core::DeviceIdRef;
use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use tokio::time::{Instant, timeout_at};

use super::Resolver;
use super::fallback::BOUNDED_PATIENCE;
use super::lane::ReadClass;
use super::response::{self, ResolveError, Resolved, decode_row};
use crate::api::batcher::Lookup;
use crate::options::local;

impl Resolver {
    /// Returns a clone whose [`with_device`](Self::with_device) may take its first hub from a [`bounded`](crate::bounded)
    /// or [`local`] read. Any other level restores the default. To keep that read near, also call
    /// [`Client::prefer_endpoints`](crate::Client::prefer_endpoints).
    ///
    /// The read counts only if it names a hub, and has no move and no doubt. Its source is then
    /// [`Source::Bounded`](crate::Source::Bounded), whatever the last resort. All other lookups work as without this
    /// choice, including every lookup after a failure.
    ///
    /// If the replica has missed a move and the old hub keeps an identity, a write to that hub is lost.
    #[must_use]
    pub fn with_first_step(&self, consistency: Option<v1::Consistency>) -> Self {
        let first_step_age_max = match consistency.and_then(|consistency| consistency.level) {
            Some(Level::Bounded(age)) => Some(response::duration(age)),
            Some(Level::Local(_)) => Some(Duration::MAX),
            None | Some(Level::Linearizable(_) | Level::AtLeast(_)) => None,
        };
        Self { first_step_age_max, ..self.clone() }
    }

    /// Resolves a device from a replica of at most this age, or else as usual.
    pub(super) async fn resolve_first_step(
        &self,
        device_id: &str,
        age_max: Duration,
        deadline: Instant,
    ) -> Result<Resolved, ResolveError> {
        let now = Instant::now();
        let by_patience = self.shared.lane(ReadClass::FirstStep).waiting_since(now) + BOUNDED_PATIENCE;
        let by_timeout = now + deadline.saturating_duration_since(now) / 5;
        let mut replica = pin!(self.read_replica(device_id, age_max, deadline));
        match timeout_at(by_patience.min(by_timeout), &mut replica).await {
            Ok(Some(found)) => Ok(found),
            Ok(None) => self.resolve_when_assigned(device_id, deadline).await,
            // A slow replica may still be the only source, as in a region that is cut off.
            Err(_) => tokio::select! {
                Some(found) = replica => Ok(found),
                result = self.resolve_when_assigned(device_id, deadline) => result,
            },
        }
    }

    /// Returns `None` unless the replica's answer may serve as a first step.
    async fn read_replica(&self, device_id: &str, age_max: Duration, deadline: Instant) -> Option<Resolved> {
        // An invalid ID would fail a whole batch.
        DeviceIdRef::parse(device_id).ok()?;
        // A node answers a local read at once, with its age. A bounded read would wait for a quorum if it is too old.
        let consistency = local();
        let device_ids = [device_id];
        let lookup = Lookup {
            device_ids: &device_ids,
            consistency: consistency.as_ref(),
            started: Instant::now(),
            wake_at: deadline,
            deadline,
        };
        let rows = self.shared.submit(ReadClass::FirstStep, &lookup, true).wait(deadline).await?.ok()?;
        let found = decode_row(&rows.answer, rows.first, device_id).ok()?.ok()?;
        let may_change = found.moving.is_some() || found.doubt.is_some();
        if may_change || found.age > age_max || self.shared.has_seen_newer(&device_ids, &rows) {
            return None;
        }
        // The node may have lost its quorum. If so, later failures must not wait for their reports.
        if found.age > self.shared.options.patience {
            self.shared.probe(ReadClass::Quorum);
        }
        self.shared.counters.record_source(found.source);
        Some(found)
    }
}
