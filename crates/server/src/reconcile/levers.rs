//! Samples enrollments for a migration plan. The sample shows whether DPS can move the devices, and how many
//! messages they would leave behind. It changes no enrollment.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::{DeviceId, Hub, HubNo, ScopeNo};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::authority::Shape;
use super::budget::BudgetKey;
use super::finding::Found;
use super::{Finding, Inner, Reconciler, dps_address};

const CONCURRENCY_MAX: usize = 8;
/// Time limit for the sample. It is shorter than a follower's timeout for forwarded calls.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Number of failed reads after which the rest of a scope is skipped.
const FAILURES_MAX: usize = 3;
/// Time limit for a hub query. The hub may be down, so it is skipped after one failure.
const HUB_TIMEOUT: Duration = Duration::from_secs(1);
const HUB_OPERATIONS: u64 = 1;

/// The reason why DPS cannot assign a device to another hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// RENAME Against=EnrollmentObstacle
pub enum Against {
    /// The reprovisioning policy forbids a change of hub.
    KeepsHub,
    /// The device has no individual enrollment, and DPS has not called Berth's hook in this term.
    // RENAME OfGroup=GroupWithoutHook
    OfGroup,
    /// The enrollment uses a webhook, and DPS has not called Berth's hook in this term.
    OtherWebhook,
}

#[derive(Debug)]
pub struct SampledEnrollment {
    pub device: DeviceId,
    // RENAME against=obstacle
    pub against: Option<Against>,
    /// Pending cloud-to-device messages, if the hub reported them.
    pub messages: Option<u64>,
    /// Whether its individual enrollment has no reprovisioning policy.
    pub lacks_policy: bool,
}

#[derive(Debug, Default)]
pub struct EnrollmentSample {
    // RENAME read=enrollments
    pub read: Vec<SampledEnrollment>,
    /// The first error, if the sample is incomplete.
    // RENAME trouble=error
    pub trouble: Option<String>,
}

impl Reconciler {
    /// Reads as many of the devices' enrollments as the budget and the time limit allow.
    // RENAME levers=sample_enrollments
    pub async fn levers(&self, devices: Vec<DeviceId>) -> EnrollmentSample {
        let Some(term) = self.inner.leading_term() else {
            return EnrollmentSample { read: Vec::new(), trouble: Some("the leadership changed".to_owned()) };
        };
        let (inner, failures) = (Arc::clone(&self.inner), Arc::new(Mutex::new(SampleFailures::default())));
        let reads = stream::iter(devices).map(move |device| {
            let (inner, failures) = (Arc::clone(&inner), Arc::clone(&failures));
            async move { inner.sample_enrollment(term, device, &failures).await }
        });
        let mut reads = std::pin::pin!(reads.buffer_unordered(CONCURRENCY_MAX));
        let (deadline, mut sample) = (Instant::now() + TIMEOUT, EnrollmentSample::default());
        loop {
            match timeout_at(deadline, reads.next()).await {
                Ok(Some(Ok(read))) => sample.read.push(read),
                Ok(Some(Err(problem))) => {
                    sample.trouble.get_or_insert(problem);
                }
                Ok(None) => break,
                Err(_) => {
                    let late = || format!("the sample reached its time limit of {} s", TIMEOUT.as_secs());
                    sample.trouble.get_or_insert_with(late);
                    break;
                }
            }
        }
        sample
    }
}

/// Failure counts of scopes, and the hubs that have failed.
#[derive(Default)]
struct SampleFailures {
    scopes: BTreeMap<ScopeNo, usize>,
    hubs: BTreeSet<HubNo>,
}

impl Inner {
    async fn sample_enrollment(
        self: &Arc<Self>,
        term: u64,
        device: DeviceId,
        failures: &Mutex<SampleFailures>,
    ) -> Result<SampledEnrollment, String> {
        let snapshot = self.directory.newest();
        let mapping = snapshot.device(&device).map_err(|damage| damage.to_string())?;
        let mapping = mapping.ok_or("the device was removed")?;
        let (scope, registration) = dps_address(&snapshot, &device, &mapping)?;
        let scope = scope.clone();
        let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no)).cloned();
        drop(snapshot);
        if failures.lock().scopes.get(&scope.no).is_some_and(|count| *count >= FAILURES_MAX) {
            return Err(format!("scope {} is not responding", scope.name));
        }
        let asked = async {
            self.leave_for_moves(term, &[self.at(&scope)], 1).await?;
            self.ask_enrolled(term, &scope, &device, &registration)
                .await
                .map_err(|no_answer| no_answer.told().0)
        };
        let enrolled = asked.await.map_err(|found| {
            *failures.lock().scopes.entry(scope.no).or_default() += 1;
            problem_of(found)
        })?;
        let has_hook = self.with_term(term, |state| state.hooked.contains(&scope.no)).unwrap_or(false);
        let against = find_obstacle(enrolled.as_ref().map(|enrolled| &enrolled.shape), has_hook);
        let messages = match hub.filter(|hub| !failures.lock().hubs.contains(&hub.no)) {
            Some(hub) => self.messages(term, &hub, &device, failures).await,
            None => None,
        };
        let lacks_policy = enrolled.is_some_and(|enrolled| enrolled.shape.lacks_policy);
        Ok(SampledEnrollment { device, against, messages, lacks_policy })
    }

    /// Reads a device's pending message count. A plan does not depend on it, so errors yield `None`.
    async fn messages(
        &self,
        term: u64,
        hub: &Hub,
        device: &DeviceId,
        failures: &Mutex<SampleFailures>,
    ) -> Option<u64> {
        let (operation, rate) = ("get identity", (BudgetKey::Hub(hub.no), self.quotas.registry_rate(hub)));
        // Reports are left their part.
        let now_ms = self.clock.now_ms();
        self.with_term(term, |state| state.budgets.spare(rate, HUB_OPERATIONS, now_ms).ok())??;
        self.take_leave(term, &[rate], HUB_OPERATIONS, hub.name.as_str(), operation).ok()?;
        match timeout(HUB_TIMEOUT, self.authority.messages(&hub.name, device)).await {
            Ok(Ok(messages)) => {
                self.metrics.called(operation, "ok");
                messages
            }
            // A hub's credential may be left out.
            Ok(Err(_)) | Err(_) => {
                failures.lock().hubs.insert(hub.no);
                None
            }
        }
    }
}

/// `policy` is `None` for a device without an individual enrollment.
fn find_obstacle(policy: Option<&Shape>, has_hook: bool) -> Option<Against> {
    match policy {
        // DPS offers no other hub to the hook either (DPS, custom allocation).
        Some(policy) if policy.keeps_hub => Some(Against::KeepsHub),
        Some(policy) if policy.asks_webhook && !has_hook => Some(Against::OtherWebhook),
        None if !has_hook => Some(Against::OfGroup),
        _ => None,
    }
}

fn problem_of(found: Found) -> String {
    match found.finding {
        Finding::NotVerified { problem, .. } => problem,
        _ => "the leadership changed".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obstacle_depends_on_policy_and_hook() {
        let plain = Shape::default();
        let pinned = Shape { keeps_hub: true, asks_webhook: true, ..Shape::default() };
        let webhook = Shape { asks_webhook: true, ..Shape::default() };
        for (policy, without_hook, with_hook) in [
            (Some(&plain), None, None),
            (Some(&pinned), Some(Against::KeepsHub), Some(Against::KeepsHub)),
            (Some(&webhook), Some(Against::OtherWebhook), None),
            (None, Some(Against::OfGroup), None),
        ] {
            assert_eq!(
                (find_obstacle(policy, false), find_obstacle(policy, true)),
                (without_hook, with_hook)
            );
        }
    }
}
