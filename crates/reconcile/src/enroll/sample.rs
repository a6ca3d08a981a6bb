//! Samples enrollments for a migration plan. The sample shows whether DPS can move the devices, and how many
//! messages they would leave behind. It changes no enrollment. Also probes the source hubs of an evacuation.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use berth_core::member_check::EnrollmentPolicy;
use berth_core::reconcile::ObservedRegistration;
use berth_core::{DeviceId, Hub, HubNo, ScopeNo};
use futures_util::future::{BoxFuture, join_all};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use crate::outcome::FailureCause;
use crate::reconciler::{Reconciler, dps_address};

const CONCURRENCY_MAX: usize = 8;
/// Time limit for the sample. It is shorter than a follower's timeout for forwarded calls.
const TIMEOUT: Duration = Duration::from_secs(4);
/// Number of failed reads after which the rest of a scope is skipped.
const FAILURES_MAX: usize = 3;
/// Time limit for a hub query. The hub may be down, so it is skipped after one failure.
const HUB_TIMEOUT: Duration = Duration::from_secs(1);
/// Time limit for a probe, which may have to connect first.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The identity that a probe reads. It need not exist.
const PROBE_DEVICE: &str = "berth-probe";

/// The reason why DPS cannot assign a device to another hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EnrollmentObstacle {
    /// The reprovisioning policy forbids a change of hub.
    KeepsHub,
    /// The device has no individual enrollment, and DPS has not called Berth's hook in this term.
    GroupWithoutHook,
    /// The enrollment uses a webhook, and DPS has not called Berth's hook in this term.
    OtherWebhook,
    Disabled,
}

#[derive(Debug)]
pub struct SampledEnrollment {
    pub device: DeviceId,
    pub obstacle: Option<EnrollmentObstacle>,
    /// Pending cloud-to-device messages, if the hub reported them.
    pub messages: Option<u64>,
    /// Whether its individual enrollment has no reprovisioning policy.
    pub lacks_policy: bool,
}

#[derive(Debug, Default)]
pub struct SampledEnrollments {
    pub enrollments: Vec<SampledEnrollment>,
    /// The first error, if the sample is incomplete.
    pub error: Option<String>,
}

impl Reconciler {
    /// Reads as many of the devices' enrollments as the budget and the time limit allow.
    pub fn sample_enrollments(&self, devices: Vec<DeviceId>) -> BoxFuture<'_, SampledEnrollments> {
        Box::pin(async move {
            let Some(term) = self.leading_term() else {
                return SampledEnrollments {
                    enrollments: Vec::new(),
                    error: Some("the leadership changed".to_owned()),
                };
            };
            let failures = Mutex::default();
            let reads = stream::iter(devices).map(|device| self.sample_enrollment(term, device, &failures));
            let mut reads = std::pin::pin!(reads.buffer_unordered(CONCURRENCY_MAX));
            let (deadline, mut sample) = (Instant::now() + TIMEOUT, SampledEnrollments::default());
            loop {
                match timeout_at(deadline, reads.next()).await {
                    Ok(Some(Ok(read))) => sample.enrollments.push(read),
                    Ok(Some(Err(problem))) => {
                        sample.error.get_or_insert(problem);
                    }
                    Ok(None) => break,
                    Err(_) => {
                        let late = || format!("the sample reached its time limit of {} s", TIMEOUT.as_secs());
                        sample.error.get_or_insert_with(late);
                        break;
                    }
                }
            }
            sample
        })
    }
}

impl Reconciler {
    /// Returns whether each hub responds. Omits a hub that Berth has no credential or budget to call.
    pub fn probe_hubs(&self, hubs: Vec<Hub>) -> BoxFuture<'_, BTreeMap<String, bool>> {
        Box::pin(async move {
            join_all(hubs.iter().map(|hub| self.probe_hub(hub))).await.into_iter().flatten().collect()
        })
    }

    async fn probe_hub(&self, hub: &Hub) -> Option<(String, bool)> {
        let (gate, device) =
            (self.registry_gate(self.leading_term()?, hub), DeviceId::parse(PROBE_DEVICE).ok()?);
        let read = gate.call("get identity", || self.authority.pending_messages(&hub.name, &device));
        let responds = match timeout(PROBE_TIMEOUT, read).await {
            Ok(Ok(_)) => true,
            Ok(Err(error)) if error.cause != FailureCause::Unavailable => return None,
            Ok(Err(_)) | Err(_) => false,
        };
        Some((hub.name.to_string(), responds))
    }
}

/// Failure counts of scopes, and the hubs that have failed.
#[derive(Default)]
struct SampleFailures {
    scopes: BTreeMap<ScopeNo, usize>,
    hubs: BTreeSet<HubNo>,
}

impl Reconciler {
    async fn sample_enrollment(
        &self,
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
        let read = async {
            self.dps_gate(term, &scope).wait_for_spare(1).await?;
            self.find_enrollment(term, &scope, &device, &registration).await
        };
        let record = read.await.map_err(|error| {
            *failures.lock().scopes.entry(scope.no).or_default() += 1;
            error.problem
        })?;
        let against = match &record {
            Some(record) if record.state == ObservedRegistration::Disabled => {
                Some(EnrollmentObstacle::Disabled)
            }
            _ => find_obstacle(record.as_ref().map(|record| &record.policy), self.has_hook(scope.no)),
        };
        let messages = match hub.filter(|hub| !failures.lock().hubs.contains(&hub.no)) {
            Some(hub) => self.messages(term, &hub, &device, failures).await,
            None => None,
        };
        let lacks_policy = record.is_some_and(|record| record.policy.lacks_policy);
        Ok(SampledEnrollment { device, obstacle: against, messages, lacks_policy })
    }

    /// Reads a device's pending message count. A plan does not depend on it, so errors yield `None`.
    async fn messages(
        &self,
        term: u64,
        hub: &Hub,
        device: &DeviceId,
        failures: &Mutex<SampleFailures>,
    ) -> Option<u64> {
        let gate = self.registry_gate(term, hub);
        if gate.time_until_spare(1) != Ok(None) {
            return None;
        }
        let read = gate.call("get identity", || self.authority.pending_messages(&hub.name, device));
        match timeout(HUB_TIMEOUT, read).await {
            Ok(Ok(messages)) => messages,
            Ok(Err(_)) | Err(_) => {
                failures.lock().hubs.insert(hub.no);
                None
            }
        }
    }
}

/// `policy` is `None` for a device without an individual enrollment.
fn find_obstacle(policy: Option<&EnrollmentPolicy>, has_hook: bool) -> Option<EnrollmentObstacle> {
    match policy {
        // DPS offers no other hub to the hook either (DPS, custom allocation).
        Some(policy) if policy.keeps_hub => Some(EnrollmentObstacle::KeepsHub),
        Some(policy) if policy.uses_webhook && !has_hook => Some(EnrollmentObstacle::OtherWebhook),
        None if !has_hook => Some(EnrollmentObstacle::GroupWithoutHook),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn obstacle_depends_on_policy_and_hook() {
        let plain = EnrollmentPolicy::default();
        let pinned = EnrollmentPolicy { keeps_hub: true, uses_webhook: true, ..EnrollmentPolicy::default() };
        let webhook = EnrollmentPolicy { uses_webhook: true, ..EnrollmentPolicy::default() };
        for (policy, without_hook, with_hook) in [
            (Some(&plain), None, None),
            (Some(&pinned), Some(EnrollmentObstacle::KeepsHub), Some(EnrollmentObstacle::KeepsHub)),
            (Some(&webhook), Some(EnrollmentObstacle::OtherWebhook), None),
            (None, Some(EnrollmentObstacle::GroupWithoutHook), None),
        ] {
            assert_eq!(
                (find_obstacle(policy, false), find_obstacle(policy, true)),
                (without_hook, with_hook)
            );
        }
    }
}
