//! Caches the leader's recent reads of single devices in Azure.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::raft::Clock;
use berth_core::member_check::CachedEnrollment;
use berth_core::reconcile::ObservedRegistration;
use berth_core::{DeviceId, Epoch, HubNo, ScopeNo};
use parking_lot::Mutex;

use crate::epoch_cache::EpochCache;
use crate::outcome::Finding;

const ENROLLMENT_TTL_MS: u64 = 24 * 3_600_000;
/// This is shorter, because an operator may fix the cause.
const NO_LEVER_TTL_MS: u64 = 5 * 60_000;
const FAILURE_TTL_MS: u64 = 6 * 3_600_000;

/// The two events of a move and their repeats arrive within this time.
const FOLLOWED_TTL_MS: u64 = 2 * 60_000;
/// The epoch of an entry that does not depend on a mapping. No mapping has this epoch.
pub(crate) const NO_EPOCH: Epoch = Epoch(0);

pub struct DeviceCache {
    clock: Arc<dyn Clock>,
    findings: Mutex<EpochCache<DeviceId>>,
    /// The findings for devices that are not in the directory.
    searches: Mutex<EpochCache<(ScopeNo, DeviceId)>>,
    /// The devices that a hint has just found at a new hub.
    followed: Mutex<EpochCache<DeviceId, ()>>,
    /// The error codes of failed registrations.
    failures: Mutex<EpochCache<DeviceId, u32>>,
    /// Each device's destination and the state of its enrollment.
    enrollments: Mutex<EpochCache<DeviceId, (HubNo, CachedEnrollment)>>,
}

impl DeviceCache {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            findings: Mutex::default(),
            searches: Mutex::default(),
            followed: Mutex::default(),
            failures: Mutex::default(),
            enrollments: Mutex::default(),
        }
    }

    /// Returns a finding with its remaining lifetime.
    pub(crate) fn finding(&self, device: &DeviceId, epoch: Epoch) -> Option<(Finding, Duration)> {
        self.findings.lock().get(device, epoch, self.clock.now_ms())
    }

    pub(crate) fn put_finding(&self, device: &DeviceId, epoch: Epoch, finding: Finding, ttl_ms: u64) {
        self.findings.lock().put(device.clone(), epoch, finding, ttl_ms, self.clock.now_ms());
    }

    pub fn forget_finding(&self, device: &DeviceId) {
        self.findings.lock().remove(device);
    }

    /// Returns the finding for an unmapped device, with its remaining lifetime.
    pub(crate) fn search(&self, scope: ScopeNo, device: &DeviceId) -> Option<(Finding, Duration)> {
        self.searches.lock().get(&(scope, device.clone()), NO_EPOCH, self.clock.now_ms())
    }

    pub(crate) fn put_search(&self, scope: ScopeNo, device: &DeviceId, finding: Finding, ttl_ms: u64) {
        self.searches.lock().put((scope, device.clone()), NO_EPOCH, finding, ttl_ms, self.clock.now_ms());
    }

    pub(crate) fn forget_search(&self, scope: ScopeNo, device: &DeviceId) {
        self.searches.lock().remove(&(scope, device.clone()));
    }

    pub(crate) fn put_followed(&self, device: &DeviceId, epoch: Epoch) {
        self.followed.lock().put(device.clone(), epoch, (), FOLLOWED_TTL_MS, self.clock.now_ms());
    }

    pub(crate) fn is_followed(&self, device: &DeviceId, epoch: Epoch) -> bool {
        self.followed.lock().get(device, epoch, self.clock.now_ms()).is_some()
    }

    /// Returns the state of an enrollment for the destination `hub`, with its age.
    pub fn enrollment(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        hub: HubNo,
    ) -> Option<(CachedEnrollment, Duration)> {
        let ((destination, enrollment), remaining) =
            self.enrollments.lock().get(device, epoch, self.clock.now_ms())?;
        let age = Duration::from_millis(enrollment_ttl_ms(&enrollment)).saturating_sub(remaining);
        (destination == hub).then_some((enrollment, age))
    }

    pub fn put_enrollment(&self, device: &DeviceId, epoch: Epoch, hub: HubNo, enrollment: CachedEnrollment) {
        let ttl_ms = enrollment_ttl_ms(&enrollment);
        self.enrollments.lock().put(device.clone(), epoch, (hub, enrollment), ttl_ms, self.clock.now_ms());
    }

    pub(crate) fn forget_enrollment(&self, device: &DeviceId) {
        self.enrollments.lock().remove(device);
    }

    /// Remembers why a registration failed, so that operators need not look it up in DPS.
    pub fn remember_failure(&self, device: &DeviceId, registration: &ObservedRegistration) {
        let mut failures = self.failures.lock();
        match registration {
            ObservedRegistration::Failed { code: Some(code), .. } => {
                failures.put(device.clone(), NO_EPOCH, *code, FAILURE_TTL_MS, self.clock.now_ms());
            }
            _ => failures.remove(device),
        }
    }

    /// Describes the device's last registration, if this leader has seen it fail.
    pub fn registration_failure(&self, device: &DeviceId) -> Option<String> {
        let (code, _) = self.failures.lock().get(device, NO_EPOCH, self.clock.now_ms())?;
        Some(format!("the registration failed with DPS error {code}"))
    }
}

fn enrollment_ttl_ms(enrollment: &CachedEnrollment) -> u64 {
    if matches!(enrollment, CachedEnrollment::NoLever(_)) { NO_LEVER_TTL_MS } else { ENROLLMENT_TTL_MS }
}
