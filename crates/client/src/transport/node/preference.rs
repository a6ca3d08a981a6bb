//! Keeps reads at the configured endpoints, if the client prefers them.
//!
//! An endpoint can be healthy for one read and not for another. In a region that is cut off, it refuses linearizable
//! reads at once and bounded reads later, but it keeps answering local reads.

use std::any::Any;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{Node, NodePool};
use crate::resolver::age_bound;
use crate::transport::breaker::{Admission, Breaker};

/// An idle node confirms its state once a second, so an older answer shows that it has lost the leader.
const FRESH_AGE_MAX: Duration = Duration::from_secs(2);

/// How stale a node may be for a request, from the strictest to the weakest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum Tolerance {
    #[default]
    Current,
    Token,
    Age(Duration),
    Any,
}

impl Tolerance {
    /// Returns `Current` for every message that is not a lookup with a weaker consistency.
    pub(crate) fn of(message: &dyn Any) -> Self {
        let consistency = if let Some(batch) = message.downcast_ref::<v1::BatchLookupRequest>() {
            batch.consistency.as_ref()
        } else if let Some(single) = message.downcast_ref::<v1::LookupRequest>() {
            single.consistency.as_ref()
        } else {
            message.downcast_ref::<v1::LookupRouteRequest>().and_then(|route| route.consistency.as_ref())
        };
        match consistency.and_then(|consistency| consistency.level.as_ref()) {
            None | Some(Level::Linearizable(_)) => Self::Current,
            Some(Level::AtLeast(_)) => Self::Token,
            Some(Level::Bounded(age)) => Self::Age(Duration::try_from(*age).unwrap_or_default()),
            Some(Level::Local(_)) => Self::Any,
        }
    }
}

/// Opens when a preferred endpoint fails a request. It then keeps away the requests that are at least as strict.
#[derive(Debug, Default)]
pub(super) struct Misses {
    pub(super) breaker: Breaker,
    /// The tolerance of the last failed request, until such a request succeeds.
    last: Mutex<Option<Tolerance>>,
}

impl Misses {
    fn applies_to(&self, tolerance: Tolerance) -> bool {
        self.last.lock().is_some_and(|missed| tolerance <= missed)
    }
}

impl Node {
    /// Records the age of a lookup's answer.
    pub(crate) fn record_age(&self, header: Option<&v1::ResponseHeader>) {
        self.is_stale.store(age_bound(header) > FRESH_AGE_MAX, Ordering::Relaxed);
    }
}

impl NodePool {
    fn prefers(&self, node: &Node) -> bool {
        !node.is_discovered && self.prefers_endpoints.load(Ordering::Relaxed)
    }

    /// Returns the next preferred endpoint that is healthy for `tolerance`. The call may become a probe.
    pub(crate) fn preferred(
        &self,
        tolerance: Tolerance,
        is_excluded: impl Fn(&Arc<Node>) -> bool,
    ) -> Option<Arc<Node>> {
        if !self.prefers_endpoints.load(Ordering::Relaxed) {
            return None;
        }
        let now = Instant::now();
        let is_healthy = |node: &Node| match tolerance {
            Tolerance::Current => node.is_healthy(now),
            // The other breakers also open after failures that do not affect a weak read.
            _ => !node.is_awaited.load(Ordering::Relaxed),
        };
        let admits_call = |node: &Node| {
            !node.misses.applies_to(tolerance) || node.misses.breaker.admit(now) != Admission::Reject
        };
        let first = self.preferred_cursor.fetch_add(1, Ordering::Relaxed) % self.configured.len();
        let mut endpoints = self.configured[first..].iter().chain(&self.configured[..first]);
        let is_usable = |node: &&Arc<Node>| !is_excluded(node) && is_healthy(node) && admits_call(node);
        // An isolated node never fails a local read, so only the age of its answers can keep such reads away.
        let is_avoided = |node: &Node| tolerance == Tolerance::Any && node.is_stale.load(Ordering::Relaxed);
        let fresh = endpoints.clone().filter(|node| !is_avoided(node)).find(is_usable);
        fresh.or_else(|| endpoints.find(is_usable)).cloned()
    }

    /// Returns true if a slow answer is normal, because a healthy preferred endpoint may have to wait for other regions.
    pub(crate) fn expects_delay(&self, node: &Node, tolerance: Tolerance) -> bool {
        self.prefers(node) && tolerance == Tolerance::Current && !node.misses.applies_to(tolerance)
    }

    /// Records that `node` has failed a request, or that another node has answered it first.
    pub(crate) fn record_miss(&self, node: &Node, tolerance: Tolerance) {
        if self.prefers(node) {
            node.misses.breaker.record_failure(Instant::now());
            *node.misses.last.lock() = Some(tolerance);
        }
    }

    pub(crate) fn record_answer(&self, node: &Node, tolerance: Tolerance) {
        if self.prefers(node) && node.misses.last.lock().take_if(|missed| tolerance <= *missed).is_some() {
            node.misses.breaker.record_success();
        }
    }
}
