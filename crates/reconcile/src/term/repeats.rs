//! Queues the devices that the leader checks again by itself: placements of the allocation hook, unfinished checks, and
//! the backlog of devices that may have moved.

pub(crate) mod backlog;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use berth_core::reconcile::VerifyTrigger;
use berth_core::{Backoff, DeviceId, Epoch, HubNo, Mapping, ScopeNo, Status};

use self::backlog::MoveSign;

/// Sweeps cover any further devices.
pub(crate) const QUEUED_MAX: usize = 100_000;
/// No check is repeated for a placement of this age.
const PLACEMENT_AGE_MAX: Duration = Duration::from_hours(1);
const PLACEMENT_DELAYS: Backoff = Backoff::new(Duration::from_secs(5), PLACEMENT_AGE_MAX);
/// First checks of placements pause for this long when one finds DPS still assigning.
const STALL_PAUSE: Duration = Duration::from_secs(5);
/// Pauses delay no check by more than this.
const STALL_DELAY_MAX: Duration = Duration::from_mins(1);
const VERIFICATION_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_mins(1));
/// These span nine minutes.
const VERIFICATIONS_MAX: u32 = 14;
/// This outlasts a slow read, which would otherwise be sent twice.
const BACKLOG_RETRY_DELAY: Duration = Duration::from_secs(20);
/// A caller that was told when to ask again goes first, so that it sees the result of its own check.
const CALLER_HEAD_START: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Work {
    /// Repeats a verification that has met a registration in progress, or an absence within DPS's lag.
    Verification(VerifyTrigger),
    /// Takes the first reading for an event that has found no budget, or whose check has failed.
    DeferredEvent(VerifyTrigger),
    /// Confirms a placement. It reads the registry if the device may have had an identity before, which may be disabled.
    Placement { reads_registry: bool },
    /// Reads the record of a device that may have moved, on leftover budget.
    Backlog(MoveSign),
}

impl Work {
    pub(crate) fn is_backlog(self) -> bool {
        matches!(self, Self::Backlog(_))
    }

    fn trigger(self) -> Option<VerifyTrigger> {
        match self {
            Self::Verification(trigger) | Self::DeferredEvent(trigger) => Some(trigger),
            Self::Backlog(_) => Some(VerifyTrigger::Report),
            Self::Placement { .. } => None,
        }
    }
}

/// Returns true if a check for `trigger` does all that a queued one would.
///
/// An app's report retires nothing. A sweep is more cautious than an event, and runs on spare budget.
fn replaces(trigger: VerifyTrigger, queued: VerifyTrigger) -> bool {
    if queued.is_requested() { trigger.is_requested() } else { trigger.may_retire() || !queued.may_retire() }
}

/// The checks that need the same budgets. First checks sort before repeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Lane {
    is_repeat: bool,
    pub(crate) work: Work,
    scope: Option<ScopeNo>,
    /// The mapped hub, unless the check needs no budget of that hub or its stamp.
    hub: Option<HubNo>,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    epoch: Epoch,
    lane: Lane,
    /// The checks that the leader has started.
    attempts: u32,
    due: Duration,
    /// The end of a placement's checks.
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
pub(crate) struct Repeats {
    by_device: HashMap<DeviceId, Entry>,
    /// Each lane is ordered by the time of the next check. The topology bounds the number of lanes.
    lanes: BTreeMap<Lane, BTreeSet<(Duration, DeviceId)>>,
    /// When a first check last found DPS still assigning.
    stalls: BTreeMap<Lane, Duration>,
    /// The entries of `by_device` that are [`Work::Backlog`]. They have a limit of their own.
    backlog_len: usize,
    down_hubs: BTreeSet<HubNo>,
}

impl Repeats {
    /// Schedules a first check if the device is enrolling at a hub.
    pub(crate) fn add_placement(
        &mut self,
        device: &DeviceId,
        mapping: &Mapping,
        arrival: Arrival,
        now: Duration,
    ) {
        let (Status::Enrolling, Some(scope), Some(hub)) = (mapping.status, mapping.scope, mapping.hub) else {
            return;
        };
        let (mut reads_registry, age) = match arrival {
            Arrival::Call { names_current_hub } => (names_current_hub, Duration::ZERO),
            Arrival::Inherited { age } => (true, age),
        };
        let mut due = now + PLACEMENT_DELAYS.delay(0);
        if let Some(earlier) = self.get(device, mapping.epoch) {
            reads_registry |= earlier.lane.work != Work::Placement { reads_registry: false };
            // A device that keeps registering must not postpone its check.
            due = due.min(earlier.due);
        }
        let work = Work::Placement { reads_registry };
        let lane = Lane { is_repeat: false, work, scope: Some(scope), hub: reads_registry.then_some(hub) };
        let repeated_until = now + PLACEMENT_AGE_MAX.saturating_sub(age);
        self.insert(device, Entry { epoch: mapping.epoch, lane, attempts: 0, due, repeated_until });
    }

    /// Schedules the repeat of a verification that has just ended. It replaces a repeat that was scheduled before.
    ///
    /// An absence is due after `lag_left`. A registration in progress has none.
    pub(crate) fn add_verification(
        &mut self,
        device: &DeviceId,
        mapping: &Mapping,
        mut trigger: VerifyTrigger,
        lag_left: Option<Duration>,
        now: Duration,
    ) {
        let mut attempts = 0;
        if let Some(earlier) = self.get(device, mapping.epoch) {
            let Some(queued) = earlier.lane.work.trigger() else { return };
            attempts = earlier.attempts;
            if !replaces(trigger, queued) {
                trigger = queued;
            }
        }
        let wait = lag_left.map_or(VERIFICATION_DELAYS.delay(attempts), |left| left + CALLER_HEAD_START);
        self.schedule(device, mapping, Work::Verification(trigger), attempts, now + wait);
    }

    /// Schedules the check of an event that has got no result, unless the device awaits such a check already.
    pub(crate) fn defer_event(
        &mut self,
        device: &DeviceId,
        mapping: &Mapping,
        trigger: VerifyTrigger,
        now: Duration,
    ) {
        let queued = self.get(device, mapping.epoch).map(|entry| entry.lane.work.trigger());
        if queued.is_none_or(|queued| queued.is_some_and(|queued| queued != trigger)) {
            self.schedule(
                device,
                mapping,
                Work::DeferredEvent(trigger),
                0,
                now + VERIFICATION_DELAYS.delay(0),
            );
        }
    }

    fn schedule(&mut self, device: &DeviceId, mapping: &Mapping, work: Work, attempts: u32, due: Duration) {
        let lane = Lane { is_repeat: attempts > 0, work, scope: mapping.scope, hub: mapping.hub };
        self.insert(
            device,
            Entry { epoch: mapping.epoch, lane, attempts, due, repeated_until: Duration::ZERO },
        );
    }

    /// Cancels the repeat that a finished verification has made needless.
    pub(crate) fn finish_verification(&mut self, device: &DeviceId, trigger: VerifyTrigger) {
        let queued = self.by_device.get(device).and_then(|entry| entry.lane.work.trigger());
        if queued.is_some_and(|queued| replaces(trigger, queued)) {
            self.remove(device);
        }
    }

    /// Returns true if this leader has answered the device's calls, and none of them named a current hub.
    pub(crate) fn is_first_registration(&self, device: &DeviceId, epoch: Epoch) -> bool {
        self.get(device, epoch)
            .is_some_and(|entry| entry.lane.work == Work::Placement { reads_registry: false })
    }

    /// Returns the lanes that have a device.
    pub(crate) fn lanes(&self) -> Vec<Lane> {
        self.lanes.iter().filter(|(_, devices)| !devices.is_empty()).map(|(lane, _)| *lane).collect()
    }

    /// Returns the device of a lane that has been due the longest.
    pub(crate) fn next_due(&self, lane: Lane, now: Duration) -> Option<(DeviceId, Epoch)> {
        let is_paused = self.stalls.get(&lane).is_some_and(|seen| now < *seen + STALL_PAUSE);
        let delay = if is_paused { STALL_DELAY_MAX } else { Duration::ZERO };
        let (_, device) = self.lanes.get(&lane)?.first().filter(|(due, _)| *due + delay <= now)?;
        Some((device.clone(), self.by_device.get(device)?.epoch))
    }

    /// A hub's registry quota queues a burst of registrations, so the later ones are unfinished too.
    pub(crate) fn note_stall(&mut self, lane: Lane, now: Duration) {
        if !lane.is_repeat {
            self.stalls.insert(lane, now);
        }
    }

    /// Returns true if the lane should start its checks one by one, to find the end of the finished registrations.
    pub(crate) fn is_stalled(&self, lane: Lane, now: Duration) -> bool {
        self.stalls.get(&lane).is_some_and(|seen| now < *seen + 4 * STALL_PAUSE)
    }

    /// Schedules the check after the one that starts now, in case that one fails. Returns false if none may start.
    pub(crate) fn begin_attempt(&mut self, device: &DeviceId, now: Duration) -> bool {
        let Some(mut entry) = self.remove(device) else { return false };
        entry.attempts += 1;
        entry.lane.is_repeat = true;
        entry.due = match entry.lane.work {
            Work::Placement { .. } if now >= entry.repeated_until => return true,
            Work::Placement { .. } => {
                (now + PLACEMENT_DELAYS.delay(entry.attempts)).min(entry.repeated_until)
            }
            // The last attempt keeps its entry. Otherwise its own result would start the count again.
            _ if entry.attempts > VERIFICATIONS_MAX => return false,
            Work::Backlog(_) => now + BACKLOG_RETRY_DELAY,
            _ => now + VERIFICATION_DELAYS.delay(entry.attempts),
        };
        self.insert(device, entry);
        true
    }

    pub(crate) fn cancel(&mut self, device: &DeviceId) {
        self.remove(device);
    }

    fn get(&self, device: &DeviceId, epoch: Epoch) -> Option<Entry> {
        self.by_device.get(device).filter(|entry| entry.epoch == epoch).copied()
    }

    fn remove(&mut self, device: &DeviceId) -> Option<Entry> {
        let entry = self.by_device.remove(device)?;
        self.backlog_len -= usize::from(entry.lane.work.is_backlog());
        self.lanes.get_mut(&entry.lane)?.remove(&(entry.due, device.clone()));
        Some(entry)
    }

    fn insert(&mut self, device: &DeviceId, entry: Entry) {
        self.remove(device);
        let is_backlog = entry.lane.work.is_backlog();
        // `add_to_backlog` bounds the backlog.
        if is_backlog || self.by_device.len() - self.backlog_len < QUEUED_MAX {
            self.backlog_len += usize::from(is_backlog);
            self.by_device.insert(device.clone(), entry);
            self.lanes.entry(entry.lane).or_default().insert((entry.due, device.clone()));
        }
    }
}
