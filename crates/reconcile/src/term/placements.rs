//! Queues the devices that the allocation hook has placed, until a check confirms their registration.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use berth_core::{Backoff, DeviceId, Epoch, HubNo, Mapping, ScopeNo, Status};

/// Sweeps confirm any further placements.
pub(crate) const PLACEMENTS_MAX: usize = 100_000;
/// No check is repeated for a placement of this age.
const REPEATED_FOR: Duration = Duration::from_hours(1);
const DELAYS: Backoff = Backoff::new(Duration::from_secs(5), REPEATED_FOR);
/// First checks pause for this long when one finds DPS still assigning.
const BACKLOG_PAUSE: Duration = Duration::from_secs(5);
/// Pauses delay no check by more than this.
const BACKLOG_DELAY_MAX: Duration = Duration::from_mins(1);

/// The checks that need the same budgets. First checks sort before repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lane {
    is_repeat: bool,
    pub(crate) scope: ScopeNo,
    /// The mapped hub, if the device may have had an identity before. That identity may be disabled.
    pub(crate) registry: Option<HubNo>,
}

#[derive(Debug, Clone, Copy)]
struct Placement {
    epoch: Epoch,
    lane: Lane,
    delays: Backoff,
    due: Duration,
    repeated_until: Duration,
}

/// How the leader has learned of a placement.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Arrival {
    Call {
        names_current_hub: bool,
    },
    /// An earlier leader has answered the call.
    Inherited {
        age: Duration,
    },
}

/// All times are monotonic.
#[derive(Debug, Default)]
pub(crate) struct Placements {
    by_device: HashMap<DeviceId, Placement>,
    /// Each lane is ordered by the time of the next check. The topology bounds the number of lanes.
    lanes: BTreeMap<Lane, BTreeSet<(Duration, DeviceId)>>,
    /// When a first check last found DPS still assigning.
    backlogs: BTreeMap<Lane, Duration>,
}

impl Placements {
    /// Schedules a first check if the device is enrolling at a hub.
    pub(crate) fn add(&mut self, device: &DeviceId, mapping: &Mapping, arrival: Arrival, now: Duration) {
        let (Status::Enrolling, Some(scope), Some(hub)) = (mapping.status, mapping.scope, mapping.hub) else {
            return;
        };
        let (may_have_identity, age) = match arrival {
            Arrival::Call { names_current_hub } => (names_current_hub, Duration::ZERO),
            Arrival::Inherited { age } => (true, age),
        };
        let mut lane = Lane { is_repeat: false, scope, registry: may_have_identity.then_some(hub) };
        let mut delays = DELAYS;
        let mut due = now + delays.next_delay();
        if let Some(earlier) = self.take(device).filter(|earlier| earlier.epoch == mapping.epoch) {
            lane.registry = lane.registry.or(earlier.lane.registry);
            // A device that keeps registering must not postpone its check.
            due = due.min(earlier.due);
        }
        let repeated_until = now + REPEATED_FOR.saturating_sub(age);
        self.insert(device, Placement { epoch: mapping.epoch, lane, delays, due, repeated_until });
    }

    /// Returns true if this leader has answered the device's calls, and none of them named a current hub.
    pub(crate) fn is_first_registration(&self, device: &DeviceId, epoch: Epoch) -> bool {
        self.by_device
            .get(device)
            .is_some_and(|queued| queued.epoch == epoch && queued.lane.registry.is_none())
    }

    pub(crate) fn lanes(&self) -> Vec<Lane> {
        self.lanes.keys().copied().collect()
    }

    /// Returns the device of a lane that has been due the longest.
    pub(crate) fn next_due(&self, lane: Lane, now: Duration) -> Option<(DeviceId, Epoch)> {
        let is_paused = self.backlogs.get(&lane).is_some_and(|seen| now < *seen + BACKLOG_PAUSE);
        let delay = if is_paused { BACKLOG_DELAY_MAX } else { Duration::ZERO };
        let (_, device) = self.lanes.get(&lane)?.first().filter(|(due, _)| *due + delay <= now)?;
        Some((device.clone(), self.by_device.get(device)?.epoch))
    }

    /// A hub's registry quota queues a burst of registrations, so the later ones are unfinished too.
    pub(crate) fn note_backlog(&mut self, lane: Lane, now: Duration) {
        if !lane.is_repeat {
            self.backlogs.insert(lane, now);
        }
    }

    /// Returns true if the lane should start its checks one by one, to find the end of the finished registrations.
    pub(crate) fn has_backlog(&self, lane: Lane, now: Duration) -> bool {
        self.backlogs.get(&lane).is_some_and(|seen| now < *seen + 4 * BACKLOG_PAUSE)
    }

    /// Schedules the check after the one that starts now.
    pub(crate) fn postpone(&mut self, device: &DeviceId, now: Duration) {
        if let Some(mut placement) = self.take(device)
            && now < placement.repeated_until
        {
            placement.lane.is_repeat = true;
            placement.due = (now + placement.delays.next_delay()).min(placement.repeated_until);
            self.insert(device, placement);
        }
    }

    pub(crate) fn remove(&mut self, device: &DeviceId) {
        self.take(device);
    }

    fn take(&mut self, device: &DeviceId) -> Option<Placement> {
        let placement = self.by_device.remove(device)?;
        self.lanes.get_mut(&placement.lane)?.remove(&(placement.due, device.clone()));
        Some(placement)
    }

    fn insert(&mut self, device: &DeviceId, placement: Placement) {
        if self.by_device.len() < PLACEMENTS_MAX {
            self.by_device.insert(device.clone(), placement);
            self.lanes.entry(placement.lane).or_default().insert((placement.due, device.clone()));
        }
    }
}
