//! The list of unrepaired mismatches with Azure. The leader keeps it in memory for one term.

use std::collections::BTreeMap;
use std::ops::Bound;

use berth_core::reconcile::{Drift, DriftClass};
use berth_core::{DeviceId, HubNo, RegistrationId, ScopeNo, Status};

/// Maximum number of entries. The oldest of the largest class is evicted first, so leftovers hide no other drift.
pub const DRIFTS_MAX: usize = 10_000;

/// The part of a device's state that differs. Each aspect is recorded and cleared separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DriftAspect {
    /// The DPS registration, or the identity on the mapped hub.
    Main,
    /// The enrollment or a revoked mapping is disabled, but an identity is not.
    DisabledEnrollment,
    /// The hubs that the enrollment allows.
    EnrolledHub,
    /// A second enrollment names the same device ID.
    SecondEnrollment,
    /// Another scope has a newer registration.
    OtherScope,
    /// An identity exists on this hub, which is not the mapped one.
    StrayIdentity(HubNo),
}

/// Returns true if the entry names an identity that the device is proven not to use.
pub fn is_second_identity(aspect: DriftAspect, drift: &Drift) -> bool {
    matches!(aspect, DriftAspect::StrayIdentity(_)) && drift.class == DriftClass::Duplicate
}

pub type DriftKey = (DeviceId, DriftAspect);

/// The hub and the status of a mapping, or `None` if the device has none.
pub type MappedState = Option<(Option<HubNo>, Status)>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DriftEntry {
    pub drift: Drift,
    /// The mapping that was compared with Azure.
    pub mapped: MappedState,
    /// The scope that was queried, if any.
    pub scope: Option<ScopeNo>,
    /// The ID in that scope, if an adoption must store it.
    pub registration: Option<RegistrationId>,
    /// The other device that the registration names.
    pub rival: Option<DeviceId>,
    /// The identity at the other hub was connected or in use, so a record that names the mapped hub cannot refute this entry.
    pub is_connected: bool,
    /// The mapped hub had an identity too, and DPS named that hub.
    pub is_second: bool,
    /// Unix time at which this class of drift was first found.
    pub since_ms: u64,
    /// Unix time at which it was last confirmed.
    pub checked_ms: u64,
}

impl DriftEntry {
    /// Returns true if updating the enrollment can resolve the entry.
    pub fn is_enforceable(&self) -> bool {
        self.drift.is_enforceable() && !self.is_connected
    }
}

#[derive(Debug, Default)]
pub struct DriftList {
    by_device: BTreeMap<DriftKey, (u64, DriftEntry)>,
    by_age: BTreeMap<(DriftClass, u64), DriftKey>,
    next: u64,
    counts: BTreeMap<DriftClass, usize>,
    dropped: u64,
}

impl DriftList {
    /// Adds or updates an entry. An entry keeps its age if its class is unchanged.
    pub fn insert(
        &mut self,
        device: &DeviceId,
        aspect: DriftAspect,
        (drift, mapped): (&Drift, MappedState),
        scope: Option<ScopeNo>,
        now_ms: u64,
    ) {
        let key = (device.clone(), aspect);
        let (mut age, mut since_ms) = (self.next, now_ms);
        let mut rival = None;
        match self.take(&key) {
            Some((previous_age, previous)) if previous.drift.class == drift.class => {
                (age, since_ms) = (previous_age, previous.since_ms);
                // A device that has lost its registration ID to its rival gets no further read of DPS to show that.
                if drift.class == DriftClass::Missing {
                    rival = previous.rival;
                }
            }
            _ => self.next += 1,
        }
        if self.is_full()
            && let Some((largest, _)) = self.counts().max_by_key(|(_, count)| *count)
            && let Some(oldest) = self.by_age.range((largest, 0)..).next().map(|(_, oldest)| oldest.clone())
        {
            self.take(&oldest);
            self.dropped += 1;
        }
        *self.counts.entry(drift.class).or_default() += 1;
        self.by_age.insert((drift.class, age), key.clone());
        let entry = DriftEntry {
            drift: drift.clone(),
            mapped,
            scope,
            registration: None,
            rival,
            is_connected: false,
            is_second: false,
            since_ms,
            checked_ms: now_ms,
        };
        self.by_device.insert(key, (age, entry));
    }

    /// Returns true if the entry existed.
    pub fn remove(&mut self, device: &DeviceId, aspect: DriftAspect) -> bool {
        self.take(&(device.clone(), aspect)).is_some()
    }

    /// Returns true if the device had any entry.
    pub fn remove_device(&mut self, device: &DeviceId) -> bool {
        let aspects: Vec<DriftAspect> = self.for_device(device).map(|(aspect, _)| aspect).collect();
        aspects.iter().filter(|aspect| self.remove(device, **aspect)).count() > 0
    }

    /// Removes the device's entries that `keeps` rejects.
    pub fn retain(&mut self, device: &DeviceId, keeps: impl Fn(DriftAspect, &DriftEntry) -> bool) {
        let rejected = self.for_device(device).filter(|(aspect, entry)| !keeps(*aspect, entry));
        for aspect in Vec::from_iter(rejected.map(|(aspect, _)| aspect)) {
            self.remove(device, aspect);
        }
    }

    pub fn get(&self, device: &DeviceId, aspect: DriftAspect) -> Option<&DriftEntry> {
        self.by_device.get(&(device.clone(), aspect)).map(|(_, entry)| entry)
    }

    /// The caller must not change the entry's class.
    pub fn get_mut(&mut self, key: &DriftKey) -> Option<&mut DriftEntry> {
        self.by_device.get_mut(key).map(|(_, entry)| entry)
    }

    pub fn for_device(&self, device: &DeviceId) -> impl Iterator<Item = (DriftAspect, &DriftEntry)> {
        let rows = self.by_device.range((device.clone(), DriftAspect::Main)..);
        let rows = rows.take_while({
            let device = device.clone();
            move |((owner, _), _)| *owner == device
        });
        rows.map(|((_, aspect), (_, entry))| (*aspect, entry))
    }

    /// Iterates over the entries after `key`, ordered by device ID.
    pub fn after(&self, key: Option<&DriftKey>) -> impl Iterator<Item = (&DriftKey, &DriftEntry)> {
        let from = key.map_or(Bound::Unbounded, Bound::Excluded);
        let rows = self.by_device.range::<DriftKey, _>((from, Bound::Unbounded));
        rows.map(|(key, (_, entry))| (key, entry))
    }

    /// Returns the entries that were last confirmed before `ms`.
    pub fn unchecked_since(&self, ms: u64) -> Vec<DriftKey> {
        let rows = self.by_device.iter().filter(|(_, (_, entry))| entry.checked_ms < ms);
        rows.map(|(key, _)| key.clone()).collect()
    }

    pub fn counts(&self) -> impl Iterator<Item = (DriftClass, usize)> {
        DriftClass::ALL.iter().map(|class| (*class, self.counts.get(class).copied().unwrap_or_default()))
    }

    /// Returns the number of evicted entries.
    pub fn dropped(&self) -> u64 {
        self.dropped
    }

    pub fn is_full(&self) -> bool {
        self.by_device.len() >= DRIFTS_MAX
    }

    fn take(&mut self, key: &DriftKey) -> Option<(u64, DriftEntry)> {
        let (age, entry) = self.by_device.remove(key)?;
        self.by_age.remove(&(entry.drift.class, age));
        if let Some(count) = self.counts.get_mut(&entry.drift.class) {
            *count -= 1;
        }
        Some((age, entry))
    }
}

#[cfg(test)]
mod tests {
    use berth_core::reconcile::DriftSide;

    use super::*;

    const SCOPE: Option<ScopeNo> = Some(ScopeNo(1));

    fn device(n: usize) -> DeviceId {
        format!("d-{n:05}").parse().unwrap()
    }

    fn drift(class: DriftClass) -> Drift {
        Drift { class, ours: DriftSide::default(), theirs: DriftSide::default() }
    }

    fn insert(drifts: &mut DriftList, n: usize, class: DriftClass, now_ms: u64) {
        drifts.insert(&device(n), DriftAspect::Main, (&drift(class), None), SCOPE, now_ms);
    }

    #[test]
    fn full_list_evicts_oldest_and_keeps_counts() {
        let mut drifts = DriftList::default();
        for n in 0..DRIFTS_MAX {
            insert(&mut drifts, n, DriftClass::Pending, 0);
        }
        // Confirming an entry keeps its age.
        insert(&mut drifts, 0, DriftClass::Pending, 9);
        let first = drifts.get(&device(0), DriftAspect::Main).unwrap();
        assert_eq!((first.since_ms, first.checked_ms, drifts.dropped()), (0, 9, 0));
        insert(&mut drifts, DRIFTS_MAX, DriftClass::Pending, 10);
        assert!(
            drifts.get(&device(0), DriftAspect::Main).is_none()
                && drifts.get(&device(1), DriftAspect::Main).is_some()
        );
        assert_eq!(drifts.dropped(), 1);
        // A change of class resets the age.
        insert(&mut drifts, 5, DriftClass::Missing, 11);
        assert_eq!(drifts.get(&device(5), DriftAspect::Main).unwrap().since_ms, 11);
        assert!(
            drifts.remove(&device(6), DriftAspect::Main) && !drifts.remove(&device(6), DriftAspect::Main)
        );
        let counts: BTreeMap<_, _> = drifts.counts().collect();
        assert_eq!((counts[&DriftClass::Pending], counts[&DriftClass::Missing]), (DRIFTS_MAX - 2, 1));
        let fourth = (device(4), DriftAspect::Main);
        let after = drifts.after(Some(&fourth)).take(2);
        let after: Vec<_> = after.map(|((device, _), _)| device.clone()).collect();
        assert_eq!(after, [device(5), device(7)]);
        assert_eq!(drifts.after(None).count(), DRIFTS_MAX - 1);
        assert_eq!(drifts.unchecked_since(11).len(), DRIFTS_MAX - 2);
    }

    #[test]
    fn leftovers_evict_no_other_drift() {
        let mut drifts = DriftList::default();
        insert(&mut drifts, 0, DriftClass::Pending, 0);
        for n in 1..=DRIFTS_MAX {
            insert(&mut drifts, n, DriftClass::Duplicate, 1);
        }
        assert!(drifts.get(&device(0), DriftAspect::Main).is_some());
        assert!(drifts.get(&device(1), DriftAspect::Main).is_none());
    }

    #[test]
    fn aspects_are_removed_singly_or_together() {
        let mut drifts = DriftList::default();
        let aspects = [
            DriftAspect::StrayIdentity(HubNo(7)),
            DriftAspect::Main,
            DriftAspect::DisabledEnrollment,
            DriftAspect::StrayIdentity(HubNo(3)),
        ];
        for (n, aspect) in aspects.into_iter().enumerate() {
            drifts.insert(&device(1), aspect, (&drift(DriftClass::Duplicate), None), SCOPE, n as u64);
        }
        insert(&mut drifts, 0, DriftClass::Pending, 0);
        insert(&mut drifts, 2, DriftClass::Pending, 0);
        let aspects: Vec<_> = drifts.for_device(&device(1)).map(|(aspect, _)| aspect).collect();
        assert_eq!(
            aspects,
            [
                DriftAspect::Main,
                DriftAspect::DisabledEnrollment,
                DriftAspect::StrayIdentity(HubNo(3)),
                DriftAspect::StrayIdentity(HubNo(7))
            ]
        );
        assert!(drifts.remove(&device(1), DriftAspect::Main));
        assert_eq!(drifts.for_device(&device(1)).count(), 3);
        assert!(drifts.remove_device(&device(1)) && !drifts.remove_device(&device(1)));
        assert_eq!(drifts.after(None).count(), 2);
    }
}
