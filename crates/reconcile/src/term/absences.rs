//! Remembers the readings of devices that their mapped hubs lack, so that one check can build on another.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::raft::Clock;
use berth_core::reconcile::{DPS_LAG_MS, ObservedRegistration, PROOF_KEPT_MS, last_seen};
use berth_core::{Backoff, DeviceId, Epoch, HubNo, Mapping, Timestamp};
use parking_lot::Mutex;

use crate::term::cache::{NEGATIVE_TTLS, NO_EPOCH};
use crate::term::epoch_cache::EpochCache;

/// This outlasts the time between two daily sweeps.
const ABSENCE_KEPT_MS: u64 = 48 * 3_600_000;
/// For this long, a reading spares its service while the check waits for a registry's budget.
const READING_KEPT_MS: u64 = 30_000;

/// The verifications in a row that have missed a device at its mapped hub.
#[derive(Clone, Copy)]
struct Absence {
    since_ms: u64,
    /// The first miss after the last long pause. The device may have been back during that pause.
    first_miss_ms: u64,
    last_miss_ms: u64,
    /// The time of the device's registration. A new one shows that the device was back meanwhile.
    registered: Option<Timestamp>,
    ttls: Backoff,
    /// One of them would have taken the device's hub away, if it had had the proof.
    awaits_proof: bool,
}

pub(crate) struct Absences {
    clock: Arc<dyn Clock>,
    absences: Mutex<EpochCache<DeviceId, Absence>>,
    /// The time of each device's last repeated proof.
    proofs: Mutex<EpochCache<DeviceId, u64>>,
    /// The hub whose registry has just lacked the device.
    registry_misses: Mutex<EpochCache<DeviceId, HubNo>>,
    /// The hubs whose listings have lacked a device that a sweep is verifying.
    unlisted: Mutex<EpochCache<DeviceId, Vec<HubNo>>>,
    /// The registrations of the checks that wait for a registry, each with the time at which it expires.
    registrations: Mutex<EpochCache<DeviceId, (ObservedRegistration, u64)>>,
}

impl Absences {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            absences: Mutex::default(),
            proofs: Mutex::default(),
            registry_misses: Mutex::default(),
            unlisted: Mutex::default(),
            registrations: Mutex::default(),
        }
    }

    /// Notes that the mapped hub lacked a device at `missed_ms`. Returns the time of the first miss, and the time to cache this one.
    pub(crate) fn add_miss(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        registered: Option<Timestamp>,
        missed_ms: u64,
    ) -> (u64, Duration) {
        let now_ms = self.clock.now_ms();
        let first = Absence {
            since_ms: now_ms,
            first_miss_ms: missed_ms,
            last_miss_ms: now_ms,
            registered,
            ttls: NEGATIVE_TTLS,
            awaits_proof: false,
        };
        let mut absence = self.absence(device, epoch, registered).unwrap_or(first);
        if now_ms >= absence.last_miss_ms + PROOF_KEPT_MS {
            absence = Absence { since_ms: absence.since_ms, ..first };
        }
        absence.last_miss_ms = now_ms;
        let ttl = absence.ttls.next_delay();
        self.absences.lock().put(device.clone(), epoch, absence, ABSENCE_KEPT_MS, now_ms);
        (absence.first_miss_ms, ttl)
    }

    /// Notes that the device loses its hub if a reading after DPS's lag misses it too.
    pub(crate) fn await_proof(&self, device: &DeviceId, epoch: Epoch) {
        let Some(absence) = self.absence(device, epoch, None) else { return };
        let absence = Absence { awaits_proof: true, ..absence };
        self.absences.lock().put(device.clone(), epoch, absence, ABSENCE_KEPT_MS, self.clock.now_ms());
    }

    /// Returns the time until the awaited reading can be taken, which is zero if it is due. `None` if none is awaited.
    pub(crate) fn time_until_proof(&self, device: &DeviceId, epoch: Epoch) -> Option<Duration> {
        let absence = self.absence(device, epoch, None).filter(|absence| absence.awaits_proof)?;
        let now_ms = self.clock.now_ms();
        (now_ms < absence.last_miss_ms + PROOF_KEPT_MS).then(|| lag_left(absence.first_miss_ms, now_ms))
    }

    /// Ends an absence if the device has begun to register since.
    pub(crate) fn note_registration(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        registration: &ObservedRegistration,
    ) {
        let Some(absence) = self.absence(device, epoch, None) else { return };
        if *registration == ObservedRegistration::Assigning || registration.updated() > absence.registered {
            self.forget(device);
        }
    }

    pub(crate) fn forget(&self, device: &DeviceId) {
        self.absences.lock().remove(device);
        self.registry_misses.lock().remove(device);
        self.forget_proof(device);
    }

    /// See [`berth_core::reconcile::JudgeInput::absent_ms`].
    pub(crate) fn absent_ms(&self, device: &DeviceId, epoch: Epoch, registered: Option<Timestamp>) -> u64 {
        self.absence(device, epoch, registered)
            .map_or(0, |absence| self.clock.now_ms().saturating_sub(absence.since_ms))
    }

    /// Returns true if a check has missed the device, and DPS has shown no registration of it.
    pub(crate) fn lacks_record(&self, device: &DeviceId, epoch: Epoch) -> bool {
        self.absence(device, epoch, None).is_some_and(|absence| absence.registered.is_none())
    }

    /// Returns [`last_seen`] for a device that its mapped hub has lacked, and otherwise `None`.
    pub(crate) fn last_seen(&self, device: &DeviceId, mapping: &Mapping) -> Option<Timestamp> {
        let absence = self.absences.lock().get(device, mapping.epoch, self.clock.now_ms());
        absence.map(|(absence, _)| last_seen(absence.registered, mapping))
    }

    pub(crate) fn put_unlisted(&self, device: &DeviceId, epoch: Epoch, hubs: Vec<HubNo>) {
        self.unlisted.lock().put(device.clone(), epoch, hubs, PROOF_KEPT_MS, self.clock.now_ms());
    }

    pub(crate) fn unlisted(&self, device: &DeviceId, epoch: Epoch) -> Vec<HubNo> {
        self.unlisted.lock().get(device, epoch, self.clock.now_ms()).map(|(hubs, _)| hubs).unwrap_or_default()
    }

    fn absence(&self, device: &DeviceId, epoch: Epoch, registered: Option<Timestamp>) -> Option<Absence> {
        let (absence, _) = self.absences.lock().get(device, epoch, self.clock.now_ms())?;
        (registered <= absence.registered).then_some(absence)
    }

    pub(crate) fn put_proof(&self, device: &DeviceId, epoch: Epoch) {
        let now_ms = self.clock.now_ms();
        self.proofs.lock().put(device.clone(), epoch, now_ms, PROOF_KEPT_MS, now_ms);
    }

    /// See [`berth_core::reconcile::Readings::proven_ms`].
    pub(crate) fn proven_ms(&self, device: &DeviceId, epoch: Epoch) -> Option<u64> {
        Some(self.proofs.lock().get(device, epoch, self.clock.now_ms())?.0)
    }

    pub(crate) fn forget_proof(&self, device: &DeviceId) {
        self.proofs.lock().remove(device);
    }

    pub(crate) fn put_registry_miss(&self, device: &DeviceId, hub: HubNo) {
        self.registry_misses.lock().put(device.clone(), NO_EPOCH, hub, READING_KEPT_MS, self.clock.now_ms());
    }

    pub(crate) fn has_registry_miss(&self, device: &DeviceId, hub: HubNo) -> bool {
        self.registry_misses
            .lock()
            .get(device, NO_EPOCH, self.clock.now_ms())
            .is_some_and(|(no, _)| no == hub)
    }

    /// Keeps a registration whose check has found a registry's budget spent. The first one may lag, so it expires sooner.
    pub(crate) fn keep_registration(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        registration: &ObservedRegistration,
    ) {
        let now_ms = self.clock.now_ms();
        let mut registrations = self.registrations.lock();
        let is_first = registrations.get(device, epoch, now_ms).is_none();
        let expires_ms = now_ms + if is_first { DPS_LAG_MS } else { READING_KEPT_MS };
        registrations.put(
            device.clone(),
            epoch,
            (registration.clone(), expires_ms),
            2 * READING_KEPT_MS,
            now_ms,
        );
    }

    pub(crate) fn kept_registration(&self, device: &DeviceId, epoch: Epoch) -> Option<ObservedRegistration> {
        let now_ms = self.clock.now_ms();
        let ((registration, expires_ms), _) = self.registrations.lock().get(device, epoch, now_ms)?;
        (now_ms < expires_ms).then_some(registration)
    }

    pub(crate) fn forget_registration(&self, device: &DeviceId) {
        self.registrations.lock().remove(device);
    }
}

/// Returns the time until a check can begin that outlasts DPS's lag.
pub(crate) fn lag_left(first_miss_ms: u64, now_ms: u64) -> Duration {
    Duration::from_millis((first_miss_ms + DPS_LAG_MS + 1).saturating_sub(now_ms))
}
