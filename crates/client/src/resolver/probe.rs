//! Probes the cluster in the background, so that no caller has to wait for the start or the end of an outage.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_proto::v1;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::ResolverState;
use super::background::jittered;
use crate::call::DEADLINE_MAX;

const PROBE_PAUSE: Duration = Duration::from_millis(400);
/// Any valid ID works, because a batch lookup never waits for Azure.
const PROBE_DEVICE: &str = "berth-probe";

/// Starts a probe when it is dropped, so a cancelled lookup also counts.
pub(super) struct ProbeGuard<'a>(pub(super) &'a Arc<ResolverState>, pub(super) Option<&'a v1::Consistency>);

impl ProbeGuard<'_> {
    pub(super) fn disarm(self) {
        std::mem::forget(self);
    }
}

impl Drop for ProbeGuard<'_> {
    fn drop(&mut self) {
        start(self.0, self.1);
    }
}

/// Repeats a lookup until the cluster answers or the resolver is dropped. Each level has at most one probe.
fn start(shared: &Arc<ResolverState>, consistency: Option<&v1::Consistency>) {
    let Some(breaker) = shared.breakers.for_consistency(consistency) else { return };
    let Ok(running) = Arc::clone(&breaker.probe).try_lock_owned() else { return };
    let Ok(runtime) = Handle::try_current() else { return };
    let (shared, consistency) = (Arc::clone(shared), consistency.cloned());
    runtime.spawn(async move {
        let (_running, consistency) = (running, consistency.as_ref());
        let Some(breaker) = shared.breakers.for_consistency(consistency) else { return };
        // A probe must not spend the callers' retries, or count as one.
        let mut client = shared.client.clone();
        (client.budget, client.counters) = Default::default();
        let mut has_warned = false;
        while shared.handles.strong_count() > 0 {
            if let Some(weaker) = shared.weaker_consistency(consistency) {
                start(&shared, Some(&weaker));
            }
            // One failed probe opens the breaker, even if it fails early.
            let pending = breaker.begin_call(Instant::now() + DEADLINE_MAX);
            let deadline = Instant::now() + shared.options.patience;
            let result = shared.send_batch(&client, &[PROBE_DEVICE], consistency, deadline).await;
            let Some(error) = result.err().filter(crate::Error::is_outage) else {
                return breaker.end_fallbacks();
            };
            breaker.record_timeout(pending);
            if breaker.uses_fallbacks.load(Ordering::Relaxed) && !std::mem::replace(&mut has_warned, true) {
                tracing::warn!(%error, "the cluster is unavailable");
            }
            sleep(jittered(PROBE_PAUSE)).await;
        }
    });
}
