//! Caches the leader's recent reads of single devices in Azure.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::Etag;
use berth_consensus::raft::Clock;
use berth_core::member_check::CachedEnrollment;
use berth_core::reconcile::{ASSIGNING_TTL_MS, NEGATIVE_TTL_MS, NoHubReason, ObservedRegistration};
use berth_core::{Backoff, DeviceId, Epoch, HubNo, MigrationNo, ScopeNo};
use parking_lot::Mutex;

use crate::azure::api::RegistrationRecord;
use crate::node::budget::millis;
use crate::outcome::{Finding, Proof, Verification};
use crate::term::epoch_cache::EpochCache;

const ENROLLMENT_TTL_MS: u64 = 24 * 3_600_000;
/// This is shorter, because an operator may fix the cause.
const NO_LEVER_TTL_MS: u64 = 5 * 60_000;
/// Daily sweeps share one read for this time. A record that is deleted meanwhile goes unnoticed.
const KEPT_TTL_MS: u64 = 7 * 86_400_000;
const FAILURE_TTL_MS: u64 = 6 * 3_600_000;

/// The two events of a move and their repeats arrive within this time.
const FOLLOWED_TTL_MS: u64 = 2 * 60_000;
/// The cache times of a negative finding. The device may be about to register, or to be enabled.
pub(crate) const NEGATIVE_TTLS: Backoff =
    Backoff::new(Duration::from_millis(ASSIGNING_TTL_MS), Duration::from_millis(NEGATIVE_TTL_MS));
const REPLACED_TTL_MS: u64 = 60_000;
/// This also limits the wait of a move whose own writes are all acknowledged too late.
const UNCONFIRMED_TTL_MS: u64 = 60_000;
/// Each registration attempt changes the etag of a record.
const EMBEDDED_TTL_MS: u64 = 30_000;
/// The ages at which a report may repeat a read that said "assigning", for one device and epoch.
/// They cover an assignment of up to five seconds. Shorter ages would spend the budget before DPS has finished.
const REFRESH_AGES_MS: [u64; 8] = [600, 300, 600, 600, 600, 600, 800, 800];

/// The epoch of an entry that does not depend on a mapping. No mapping has this epoch.
pub(crate) const NO_EPOCH: Epoch = Epoch(0);

pub struct DeviceCache {
    clock: Arc<dyn Clock>,
    findings: Mutex<EpochCache<DeviceId, Verification>>,
    /// The findings for devices that are not in the directory.
    searches: Mutex<EpochCache<(ScopeNo, DeviceId)>>,
    /// The devices that a hint has just found at a new hub.
    followed: Mutex<EpochCache<DeviceId, ()>>,
    /// The error codes of failed registrations.
    failures: Mutex<EpochCache<DeviceId, u32>>,
    /// Each device's destination and the state of its enrollment.
    enrollments: Mutex<EpochCache<DeviceId, (HubNo, CachedEnrollment)>>,
    /// The devices whose record keeps them at their hub, under the reprovisioning policy *never*.
    kept: Mutex<EpochCache<DeviceId, ()>>,
    /// The next cache time of each device that is disabled or unknown.
    negative_ttls: Mutex<EpochCache<(Option<ScopeNo>, DeviceId), Backoff>>,
    /// The number of early reads for each device that DPS was assigning.
    refreshes: Mutex<EpochCache<DeviceId, usize>>,
    /// The etags of the enrollments that this leader has just overwritten.
    replaced: Mutex<EpochCache<DeviceId, Etag>>,
    /// The hub of the oldest recent write to each enrollment that DPS has not acknowledged.
    unconfirmed: Mutex<EpochCache<DeviceId, HubNo>>,
    /// The migration whose rollback has written each device's enrollment.
    restored: Mutex<EpochCache<DeviceId, MigrationNo>>,
    /// The records that came with the enrollments of evacuated devices, each with the device's destination.
    embedded: Mutex<EpochCache<DeviceId, (HubNo, RegistrationRecord)>>,
    twin_waits: Mutex<EpochCache<DeviceId, TwinWait>>,
}

/// A report's wait for the twin of a moving member; see `verify/destination`. Times are Unix milliseconds.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TwinWait {
    /// A read of DPS at the first report would have been cached until then.
    pub(crate) until_ms: u64,
    /// `None` once the twin exists, or cannot be read.
    pub(crate) next_read_ms: Option<u64>,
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
            kept: Mutex::default(),
            negative_ttls: Mutex::default(),
            refreshes: Mutex::default(),
            replaced: Mutex::default(),
            unconfirmed: Mutex::default(),
            restored: Mutex::default(),
            embedded: Mutex::default(),
            twin_waits: Mutex::default(),
        }
    }

    /// Returns a recent verification. Its `retry_after` is its remaining lifetime.
    pub(crate) fn verification(&self, device: &DeviceId, epoch: Epoch) -> Option<Verification> {
        let (cached, retry_after) = self.findings.lock().get(device, epoch, self.clock.now_ms())?;
        Some(Verification { retry_after, proof: Proof::None, ..cached })
    }

    /// Caches a verification until its `retry_after` has passed.
    pub(crate) fn put_verification(&self, device: &DeviceId, epoch: Epoch, verification: Verification) {
        let ttl_ms = millis(verification.retry_after);
        self.findings.lock().put(device.clone(), epoch, verification, ttl_ms, self.clock.now_ms());
    }

    pub(crate) fn put_finding(&self, device: &DeviceId, epoch: Epoch, finding: Finding, ttl_ms: u64) {
        self.put_verification(device, epoch, Verification::new(finding, ttl_ms));
    }

    pub fn forget_finding(&self, device: &DeviceId) {
        self.findings.lock().remove(device);
    }

    /// Makes a cached finding expire within `ttl_ms`.
    pub(crate) fn shorten_finding(&self, device: &DeviceId, epoch: Epoch, ttl_ms: u64) {
        let mut findings = self.findings.lock();
        let now_ms = self.clock.now_ms();
        if let Some((cached, remaining)) = findings.get(device, epoch, now_ms) {
            findings.put(device.clone(), epoch, cached, ttl_ms.min(millis(remaining)), now_ms);
        }
    }

    /// Reads or changes a device's wait for its twin. A wait that has ended stays, so that it does not start again.
    pub(crate) fn update_twin_wait<T>(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        update: impl FnOnce(&mut Option<TwinWait>) -> T,
    ) -> T {
        let mut waits = self.twin_waits.lock();
        let now_ms = self.clock.now_ms();
        let mut wait = waits.get(device, epoch, now_ms).map(|(wait, _)| wait);
        let result = update(&mut wait);
        match wait {
            Some(wait) => waits.put(device.clone(), epoch, wait, u64::MAX, now_ms),
            None => waits.remove(device),
        }
        result
    }

    /// Forgets that DPS is assigning a device, if that finding is due for an early read and `has_budget` allows one.
    pub(crate) fn expire_assigning(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        has_budget: impl FnOnce() -> bool,
    ) {
        let now_ms = self.clock.now_ms();
        let mut findings = self.findings.lock();
        let Some((cached, remaining)) = findings.get(device, epoch, now_ms) else { return };
        if !matches!(cached.finding, Finding::Negative { kind: NoHubReason::Enrolling, .. }) {
            return;
        }
        let mut refreshes = self.refreshes.lock();
        let count = refreshes.get(device, epoch, now_ms).map_or(0, |(count, _)| count);
        let Some(age_ms) = REFRESH_AGES_MS.get(count) else { return };
        if remaining <= Duration::from_millis(ASSIGNING_TTL_MS - age_ms) && has_budget() {
            refreshes.put(device.clone(), epoch, count + 1, u64::MAX, now_ms);
            findings.remove(device);
        }
    }

    /// Returns the cache time of a negative finding. It doubles for as long as callers keep asking.
    pub(crate) fn next_negative_ttl_ms(
        &self,
        scope: Option<ScopeNo>,
        device: &DeviceId,
        epoch: Epoch,
    ) -> u64 {
        let now_ms = self.clock.now_ms();
        let key = (scope, device.clone());
        let mut negative_ttls = self.negative_ttls.lock();
        let mut ttls = negative_ttls.get(&key, epoch, now_ms).map_or(NEGATIVE_TTLS, |(ttls, _)| ttls);
        let ttl_ms = millis(ttls.next_delay());
        negative_ttls.put(key, epoch, ttls, ttl_ms + NEGATIVE_TTL_MS, now_ms);
        ttl_ms
    }

    pub(crate) fn set_kept(&self, device: &DeviceId, epoch: Epoch, is_kept: bool) {
        if is_kept {
            self.kept.lock().put(device.clone(), epoch, (), KEPT_TTL_MS, self.clock.now_ms());
        } else {
            self.kept.lock().remove(device);
        }
    }

    pub(crate) fn is_kept(&self, device: &DeviceId, epoch: Epoch) -> bool {
        self.kept.lock().get(device, epoch, self.clock.now_ms()).is_some()
    }

    pub(crate) fn put_replaced(&self, device: &DeviceId, etag: Etag) {
        self.replaced.lock().put(device.clone(), NO_EPOCH, etag, REPLACED_TTL_MS, self.clock.now_ms());
    }

    /// Returns true if DPS has returned a version of the enrollment that this leader has overwritten.
    pub(crate) fn is_replaced(&self, device: &DeviceId, etag: &Etag) -> bool {
        self.replaced
            .lock()
            .get(device, NO_EPOCH, self.clock.now_ms())
            .is_some_and(|(replaced, _)| replaced == *etag)
    }

    pub(crate) fn put_unconfirmed_write(&self, device: &DeviceId, hub: HubNo) {
        let now_ms = self.clock.now_ms();
        let mut unconfirmed = self.unconfirmed.lock();
        if unconfirmed.get(device, NO_EPOCH, now_ms).is_none() {
            unconfirmed.put(device.clone(), NO_EPOCH, hub, UNCONFIRMED_TTL_MS, now_ms);
        }
    }

    pub(crate) fn forget_unconfirmed_write(&self, device: &DeviceId) {
        self.unconfirmed.lock().remove(device);
    }

    /// Returns true if the enrollment may get, or may already have, another hub than `destination`, whatever DPS shows.
    pub fn has_unconfirmed_write(&self, device: &DeviceId, destination: HubNo) -> bool {
        let write = self.unconfirmed.lock().get(device, NO_EPOCH, self.clock.now_ms());
        write.is_some_and(|(hub, _)| hub != destination)
    }

    pub fn put_restored(&self, device: &DeviceId, migration: MigrationNo) {
        self.restored.lock().put(device.clone(), NO_EPOCH, migration, u64::MAX, self.clock.now_ms());
    }

    pub fn is_restored(&self, device: &DeviceId, migration: MigrationNo) -> bool {
        self.restored.lock().get(device, NO_EPOCH, self.clock.now_ms()).is_some_and(|(no, _)| no == migration)
    }

    pub fn put_embedded(&self, device: &DeviceId, epoch: Epoch, hub: HubNo, record: RegistrationRecord) {
        self.embedded.lock().put(device.clone(), epoch, (hub, record), EMBEDDED_TTL_MS, self.clock.now_ms());
    }

    /// Returns an embedded record once, if the destination is still `hub`.
    pub fn take_embedded(&self, device: &DeviceId, epoch: Epoch, hub: HubNo) -> Option<RegistrationRecord> {
        let mut embedded = self.embedded.lock();
        let found = embedded.get(device, epoch, self.clock.now_ms());
        embedded.remove(device);
        found.and_then(|((destination, record), _)| (destination == hub).then_some(record))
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
