//! Decides, from the history alone, which devices return to an earlier state.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use berth_client::v1;
use berth_json::azure_advice::{REMOVAL_WARNING, STATUS_WARNING};
use serde::Serialize;

use super::marker::is_undo;

/// Stands for a registration ID that equals the device ID, so that such devices share their states.
pub(super) const SAME_ID: &str = "=";

/// The parts of a mapping that an undo restores. The stamp follows from the hub.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct State {
    pub(super) hub: String,
    pub(super) status: i32,
    pub(super) scope: String,
    pub(super) labels: Rc<BTreeMap<String, String>>,
    /// Empty if there is none, or if the history lacks it.
    pub(super) registration: String,
}

/// A write that returns a device to its earlier state. `None` means that the device does not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Step {
    pub(super) device: String,
    pub(super) current: Option<Rc<State>>,
    pub(super) earlier: Option<Rc<State>>,
}

impl Step {
    /// Returns the hubs before and after the write. Each is empty if there is none.
    pub(super) fn hubs(&self) -> [&str; 2] {
        [&self.current, &self.earlier].map(|state| state.as_ref().map_or("", |state| state.hub.as_str()))
    }

    /// Returns a warning if the write removes a device that has a scope, or changes its status.
    pub(super) fn azure_warning(&self) -> Option<&'static str> {
        let current = self.current.as_ref().filter(|current| !current.scope.is_empty())?;
        match &self.earlier {
            None => Some(REMOVAL_WARNING),
            Some(earlier) => (earlier.status != current.status).then_some(STATUS_WARNING),
        }
    }

    pub(super) fn skip(&self, cause: Cause, detail: impl Into<String>) -> Skipped {
        Skipped { device_id: self.device.clone(), cause, detail: detail.into() }
    }
}

/// Why a device keeps its current state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(super) enum Cause {
    ChangedLater,
    MovedByMigration,
    InMigration,
    GainedHub,
    GainedScope,
    GainedRegistrationId,
    HubDeleted,
    HubClosed,
    HubFull,
    ChangedDuringUndo,
    Rejected,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Skipped {
    pub(super) device_id: String,
    pub(super) cause: Cause,
    pub(super) detail: String,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) steps: Vec<Step>,
    pub(super) skipped: Vec<Skipped>,
    /// Number of devices that are in their earlier state already.
    pub(super) unchanged: usize,
}

/// A device's history since its first selected change.
struct Track {
    earlier: Option<Rc<State>>,
    current: Option<Rc<State>>,
    revision: u64,
    /// The first change that must not be overwritten.
    obstacle: Option<Rc<(Cause, String)>>,
    /// The state before the obstacle, until the device returns to it.
    before_obstacle: Option<Option<Rc<State>>>,
}

/// Builds a plan from all changes between the start of the range and the head.
#[derive(Default)]
pub(super) struct Planner {
    devices: BTreeMap<String, Track>,
    /// Most devices share their states with many others.
    states: BTreeSet<Rc<State>>,
    labels: BTreeSet<Rc<BTreeMap<String, String>>>,
}

impl Planner {
    /// Adds events in revision order. Ignores the events that a resumed stream repeats.
    pub(super) fn add(
        &mut self,
        revision: u64,
        change: &v1::Change,
        is_selected: bool,
        events: Vec<v1::DeviceEvent>,
    ) {
        let obstacle = match (is_selected, change.migration.as_str()) {
            (true, "") => None,
            (_, "") => Some((Cause::ChangedLater, format!("by {} at revision {revision}", change.actor))),
            (_, migration) => Some((Cause::MovedByMigration, migration.to_owned())),
        }
        .map(Rc::new);
        for v1::DeviceEvent { device_id, before, after, .. } in events {
            let mut share = |state: Option<v1::DeviceState>| {
                let v1::DeviceState { hub, status, scope, labels, registration_id, .. } = state?;
                let id = registration_id.unwrap_or_default();
                let registration = if id == device_id { SAME_ID.to_owned() } else { id };
                let labels = intern(&mut self.labels, labels);
                Some(intern(&mut self.states, State { hub, status, scope, labels, registration }))
            };
            match self.devices.get_mut(&device_id) {
                Some(track) if track.revision < revision => {
                    let before = std::mem::replace(&mut track.current, share(after));
                    track.revision = revision;
                    if track.obstacle.is_none() {
                        track.obstacle.clone_from(&obstacle);
                        track.before_obstacle = Some(before);
                    } else if track.before_obstacle.take_if(|state| *state == track.current).is_some()
                        && is_undo(change)
                    {
                        // Any other write that returns a device is a decision that must stay.
                        track.obstacle = None;
                    }
                }
                None if is_selected => {
                    let (earlier, current, obstacle) = (share(before), share(after), obstacle.clone());
                    let track = Track { earlier, current, revision, obstacle, before_obstacle: None };
                    self.devices.insert(device_id, track);
                }
                _ => {}
            }
        }
    }

    pub(super) fn device_count(&self) -> usize {
        self.devices.len()
    }

    pub(super) fn finish(self) -> Plan {
        let mut plan = Plan::default();
        for (device, Track { earlier, current, obstacle, .. }) in self.devices {
            let step = Step { device, current, earlier };
            match (obstacle, &step.earlier, &step.current) {
                (_, earlier, current) if earlier == current => plan.unchanged += 1,
                (Some(obstacle), ..) => plan.skipped.push(step.skip(obstacle.0, &obstacle.1)),
                // No assignment takes a hub, a scope or a registration ID away from a device.
                (_, Some(earlier), Some(current)) if earlier.hub.is_empty() && !current.hub.is_empty() => {
                    plan.skipped.push(step.skip(Cause::GainedHub, &current.hub));
                }
                (_, Some(earlier), Some(current))
                    if earlier.scope.is_empty() && !current.scope.is_empty() =>
                {
                    plan.skipped.push(step.skip(Cause::GainedScope, &current.scope));
                }
                (_, Some(earlier), Some(current))
                    if earlier.registration.is_empty() && !current.registration.is_empty() =>
                {
                    plan.skipped.push(step.skip(Cause::GainedRegistrationId, ""));
                }
                _ => plan.steps.push(step),
            }
        }
        plan
    }
}

fn intern<T: Ord>(values: &mut BTreeSet<Rc<T>>, value: T) -> Rc<T> {
    values.get(&value).cloned().unwrap_or_else(|| {
        let shared = Rc::new(value);
        values.insert(Rc::clone(&shared));
        shared
    })
}

impl Plan {
    /// Skips the steps for which `obstacle` returns a cause and its detail.
    pub(super) fn skip_if(&mut self, mut obstacle: impl FnMut(&Step) -> Option<(Cause, String)>) {
        let skipped = &mut self.skipped;
        self.steps.retain(|step| {
            let found = obstacle(step).map(|(cause, detail)| skipped.push(step.skip(cause, detail)));
            found.is_none()
        });
    }

    /// Skips the devices that their earlier hub would not accept. Devices that leave make room for others.
    pub(super) fn check_hubs(&mut self, capacity: &v1::GetCapacityResponse) {
        fn by_name(usage: &[v1::Usage]) -> BTreeMap<&str, &v1::Usage> {
            usage.iter().map(|usage| (usage.name.as_str(), usage)).collect()
        }
        let (hubs, stamps) = (by_name(&capacity.hubs), by_name(&capacity.stamps));
        let stamp_of = |hub: &str| stamps.get(hubs.get(hub)?.stamp.as_str()).copied();
        let is_closed = |usage: &v1::Usage| usage.state() != v1::AcceptState::Active;
        self.skip_if(|step| match step.hubs() {
            [from, to] if to.is_empty() || from == to => None,
            [_, to] => match hubs.get(to) {
                None => Some((Cause::HubDeleted, to.to_owned())),
                Some(hub) => (is_closed(hub) || stamp_of(to).is_some_and(is_closed))
                    .then(|| (Cause::HubClosed, to.to_owned())),
            },
        });
        self.check_room(&|hub| hubs.get(hub).copied());
        self.check_room(&stamp_of);
    }

    /// `place` maps the name of a hub to the hub or to its stamp.
    fn check_room<'a>(&mut self, place: &dyn Fn(&str) -> Option<&'a v1::Usage>) {
        let mut net_arrivals = BTreeMap::<&str, i64>::new();
        for from in
            self.steps.iter().filter_map(|step| place(step.hubs()[0]).filter(|_| crosses(step, place)))
        {
            *net_arrivals.entry(&from.name).or_default() -= 1;
        }
        self.skip_if(|step| {
            let to = place(step.hubs()[1]).filter(|_| crosses(step, place))?;
            let arrivals = net_arrivals.entry(&to.name).or_default();
            *arrivals += 1;
            // Only a configured limit refuses a write.
            let headroom = to.headroom.filter(|_| to.capacity.is_none_or(|limits| limits.hard.is_some()))?;
            (*arrivals > headroom.cast_signed()).then(|| (Cause::HubFull, to.name.clone()))
        });
    }
}

fn crosses<'a>(step: &Step, place: &dyn Fn(&str) -> Option<&'a v1::Usage>) -> bool {
    let [from, to] = step.hubs().map(|hub| place(hub).map(|usage| &usage.name));
    from != to
}

#[cfg(test)]
mod tests;
