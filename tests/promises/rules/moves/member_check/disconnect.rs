//! The model of the hubs' identities, of an operator who revokes devices, and of the leader's disconnects.

use std::collections::BTreeMap;

use berth_core::disconnect::{Disconnect, DisconnectStep, Side, StepResult};
use berth_core::reconcile::ObservedIdentity::{self, Disabled, Enabled, Marked, Missing};
use berth_core::{HubNo, Timestamp};

use super::directory::{HUBS, SOURCE};
use super::schedule::MemberModel;

/// A device's identity at each hub, with its etag.
#[derive(Debug)]
pub struct Identities {
    by_hub: BTreeMap<&'static str, (ObservedIdentity, u32)>,
    next_etag: u32,
    /// DPS copies the status and its reason to the new hub. Otherwise the identity arrives enabled.
    copies_status: bool,
    keeps_old: bool,
    /// A write that the hub applies after its call has timed out.
    late_write: Option<(&'static str, u32, ObservedIdentity)>,
}

impl Identities {
    pub fn new(copies_status: bool, keeps_old: bool) -> Self {
        Self {
            by_hub: [(SOURCE, (Enabled, 0))].into(),
            next_etag: 1,
            copies_status,
            keeps_old,
            late_write: None,
        }
    }

    pub fn at(&self, hub: &str) -> ObservedIdentity {
        self.by_hub.get(hub).map_or(Missing, |(state, _)| *state)
    }

    pub fn has_marker(&self) -> bool {
        self.by_hub.values().any(|(state, _)| *state == Marked)
    }

    fn set(&mut self, hub: &'static str, state: ObservedIdentity) -> u32 {
        self.next_etag += 1;
        self.by_hub.insert(hub, (state, self.next_etag));
        self.next_etag
    }

    pub fn follow_move(&mut self, from: &'static str, to: &'static str) {
        if from != to {
            self.set(to, if self.copies_status { self.at(from) } else { Enabled });
            self.by_hub.retain(|hub, _| self.keeps_old || *hub != from);
        }
    }

    /// Applies one of Berth's writes. Returns the new etag.
    fn write(&mut self, hub: &'static str, etag: u32, state: ObservedIdentity) -> Result<u32, StepResult> {
        match self.by_hub.get(hub) {
            None => Err(StepResult::Found(Missing)),
            Some((_, current)) if *current != etag => Err(StepResult::Conflict),
            Some((current, _)) => {
                assert_ne!(*current, Disabled, "Berth changed an identity that someone else had disabled");
                Ok(self.set(hub, state))
            }
        }
    }
}

pub struct RunningDisconnect {
    machine: Disconnect,
    hubs: [HubNo; 2],
    etags: [u32; 2],
    since: Timestamp,
}

impl MemberModel {
    /// The operator disables the identity with a reason of their own, or enables it again.
    pub fn toggle_revocation(&mut self, index: usize) {
        self.outside_events += 1;
        let device = &mut self.devices[index];
        let state = if device.identities.at(device.hub) == Disabled { Enabled } else { Disabled };
        device.identities.set(device.hub, state);
        device.was_ever_disabled = true;
        self.trace.push(format!("d{index}: the operator sets the identity to {state:?}"));
    }

    pub fn start_disconnect(&mut self, index: usize, hub: HubNo) {
        if let Some(to) =
            self.disconnect_destination(index, hub).filter(|_| self.leader[index].disconnect.is_none())
        {
            let running = RunningDisconnect {
                machine: Disconnect::start(),
                hubs: [hub, to],
                etags: [0; 2],
                since: self.cluster.now,
            };
            self.leader[index].disconnect = Some(running);
        }
    }

    fn disconnect_destination(&self, index: usize, hub: HubNo) -> Option<HubNo> {
        self.cluster.model.migrations.disconnect_destination(&self.cluster.mapping(index)?, hub)
    }

    /// Takes the next step of the device's disconnect. Without one, searches the hubs for its marker.
    pub fn run_disconnect(&mut self, index: usize) {
        let identities = &mut self.devices[index].identities;
        if let Some((hub, etag, state)) = identities.late_write.take() {
            let _ = identities.write(hub, etag, state);
        }
        // The hold closes the fence.
        if self.is_on_hold {
            return;
        }
        let Some(mut running) = self.leader[index].disconnect.take().or_else(|| self.find_marker(index))
        else {
            return;
        };
        let Some(step) = running.machine.step() else { return };
        let is_wanted = self.disconnect_destination(index, running.hubs[0]).is_some();
        let result = match step {
            DisconnectStep::Wait if is_wanted && self.cluster.now.0 < running.since.0 + 6_000 => None,
            DisconnectStep::Wait => Some(StepResult::Done),
            DisconnectStep::Disable if !is_wanted => return,
            DisconnectStep::Disable => Some(self.call_hub(index, &mut running, Side::Old, Some(Marked))),
            DisconnectStep::Enable(side) => Some(self.call_hub(index, &mut running, side, Some(Enabled))),
            DisconnectStep::Read(side) => Some(self.call_hub(index, &mut running, side, None)),
        };
        if let Some(result) = result {
            self.trace.push(format!("d{index}: {step:?} -> {result:?}"));
            running.machine.observe(result);
        }
        self.leader[index].disconnect = running.machine.step().map(|_| running);
    }

    /// After a restore, the sweep shows the markers that no migration knows about.
    fn find_marker(&self, index: usize) -> Option<RunningDisconnect> {
        if !self.is_restored && self.cluster.migration().head.trial.is_none() {
            return None;
        }
        let name = HUBS.into_iter().find(|hub| self.devices[index].identities.at(hub) == Marked)?;
        let hub = self.cluster.model.topology.hub_named(&name.parse().unwrap())?.no;
        Some(RunningDisconnect {
            machine: Disconnect::release(),
            hubs: [hub; 2],
            etags: [0; 2],
            since: self.cluster.now,
        })
    }

    fn call_hub(
        &mut self,
        index: usize,
        running: &mut RunningDisconnect,
        side: Side,
        write: Option<ObservedIdentity>,
    ) -> StepResult {
        let (hub, etag) =
            (self.cluster.hub_name(running.hubs[side as usize]), &mut running.etags[side as usize]);
        let (is_lost, is_late) = (self.hubs_down.contains(hub) || self.inject_fault(), self.inject_fault());
        let identities = &mut self.devices[index].identities;
        match write {
            _ if is_lost => StepResult::Failed,
            Some(state) if is_late => {
                identities.late_write = Some((hub, *etag, state));
                StepResult::Failed
            }
            Some(state) => {
                identities.write(hub, *etag, state).map(|new| *etag = new).err().unwrap_or(StepResult::Done)
            }
            None => {
                *etag = identities.by_hub.get(hub).map_or(0, |(_, etag)| *etag);
                StepResult::Found(identities.at(hub))
            }
        }
    }
}
