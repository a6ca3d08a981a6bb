//! The invariants, which compare what Berth says with the emulator's state. `exemptions` lists their exceptions.

use berth_client::ResolveError;
use berth_client::v1::{self, DriftResolution, NegativeKind};

use super::case::DEVICES;
use super::ending::ROUNDS_MAX;
use super::steps::resolution_flag;
use super::world::{Device, Fleet, Presence};
use crate::bed::device;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Invariant {
    /// An enabled device is looked up at its hub. Otherwise it counts as unreachable, or is listed as drift.
    LookupsAreRight,
    /// Without a report or a sweep, each member and straggler is looked up at its hub, or counts as unreachable.
    LookupsFollowMoves,
    /// A member that ends as settled is at its target, and one that ends as rolled back is at its source.
    OutcomesAreTrue,
    /// A call of a connected device succeeds, unless Berth has counted or listed that device.
    CallsSucceed,
    /// A known device that works, or is registering, gets no final "not found".
    LiveDevicesAreNotDenied,
    /// A deleted or sleeping device without an identity elsewhere gets its final answer within ten seconds.
    FinalAnswersArePrompt,
    /// After a sweep, a retired device has no hub, unless an operator has chosen one.
    RetiredDevicesHaveNoHub,
    /// An app's call does not retire a device that is registering.
    ReportsRetireNothing,
    /// A device does not get the scope of a registration that is older than its mapping.
    OldRecordsTakeNothing,
    /// The resolution that a drift entry offers puts the lookup right, at once or after a restart of the device.
    ResolutionsWork,
    /// A revocation that a sweep has seen shows in lookups.
    RevocationsShow,
    /// No move enables a device whose revocation Berth had stored before it was redirected.
    MovesKeepRevocations,
    /// Berth leaves no device disabled.
    MarkersAreReleased,
    /// "Also on HUB" names neither a device's only identity nor the one in use.
    SecondIdentitiesAreSpare,
    /// Without a record in DPS, a mapping follows no copy that its device does not use.
    CopiesMoveNothing,
    /// A twin value is lost only if the operator has accepted that, or after a warning about an evacuation or a group.
    TwinsSurvive,
    /// A move takes a device whose policy resets twins only in a `Departure`.
    ResetsAreAccepted,
    /// Each acknowledged twin write and message has reached its device, or is at its hub. `ledger` has the exceptions.
    WritesArrive,
    /// The commands that `migrate status` prints end every migration, and leave no working device that keeps restarting.
    MigrationsEnd,
    /// After a power cut, every device registers at the hub that the directory stores.
    RestartsAreAnnounced,
    /// When all lookups are right, no drift, seat or unreachable count remains, except real second identities.
    NothingRemains,
    /// After `--source-lost` and the commands that it prints, no registration fails because of that hub, unless it
    /// names the device.
    LostHubIsLeft,
    /// After an outage and the way home, a twin has its old values and those that were written meanwhile.
    TwinsComeHome,
    /// A device does not connect after its revocation has exited with 0. Nor does it after its lost hub has returned.
    RevocationsHold,
    /// The mapping of a device with DPS shows that an app has disabled it through the gateway.
    DisablingsShow,
    /// After an outage and the way home, a disabled device connects nowhere, and a deleted one not through its old identity.
    LockoutsHold,
    /// The identity that a device uses is enabled, unless someone has closed that device.
    OnlyClosedDevicesAreOut,
    /// No command ends with an internal error, no sweep or other call of the test fails, and the counters equal a recount.
    NothingFails,
}

impl Fleet {
    pub fn violate(&mut self, invariant: Invariant, problem: impl ToString) {
        self.log(format!("VIOLATED {invariant:?}: {}", problem.to_string()));
        self.report.violation.get_or_insert((invariant, problem.to_string()));
    }

    /// Returns the hub that a lookup names, or the reason why it names none.
    async fn look_up(&self, device: Device) -> Result<String, NegativeKind> {
        match self.app.resolve(device.id).await {
            Ok(resolved) => Ok(resolved.hub),
            Err(ResolveError::NoHub(no_hub)) => Err(no_hub.kind),
            Err(_) => Err(NegativeKind::Unspecified),
        }
    }

    /// Gives Berth ten minutes to retire an instructed member.
    async fn look_up_absent(&mut self, device: Device) -> Result<String, NegativeKind> {
        for _ in 0..5 {
            let mapping = self.bed.node.directory().newest().device(&device.id.parse().unwrap()).unwrap();
            if mapping
                .and_then(|mapping| mapping.member)
                .is_some_and(|member| member.is_instructed && !member.is_retired)
            {
                self.pass(120).await;
            }
        }
        self.look_up(device).await
    }

    /// Describes the lookup if it does not name the hub of an enabled device.
    pub async fn wrong_lookup(&self, device: Device) -> Option<String> {
        let hub = device.hub?;
        let answer = self.look_up(device).await;
        let is_wrong = answer.as_deref() != Ok(hub) && self.presence(device).await == Presence::Enabled;
        is_wrong.then(|| format!("{} works at {hub}, but its lookup gives {answer:?}", device.id))
    }

    /// Waits for a sweep of the whole fleet, and checks what it must have seen. All hubs must be up.
    pub async fn check_sweep(&mut self) {
        let Some(sweep) = self.finish_sweep().await else { return };
        if sweep.state() != v1::SweepState::Completed || sweep.unverified > 0 {
            return self.violate(Invariant::NothingFails, format!("a sweep did not complete: {sweep:?}"));
        }
        let snapshot = self.bed.node.directory().newest();
        let topology = snapshot.topology();
        let states = topology.hubs().map(|hub| hub.state).chain(topology.stamps().map(|stamp| stamp.state));
        if Vec::from_iter(states).contains(&berth_core::PlaceState::Offline) {
            // The sweep has skipped a hub.
            return;
        }
        let drifts = self.drifts().await;
        for device in self.all_devices() {
            if !device.is_in_second_scope
                && self.is_misfiled(device).await
                && !self.is_exempt(Invariant::OldRecordsTakeNothing, device).await
            {
                self.violate(
                    Invariant::OldRecordsTakeNothing,
                    format!("{} has the scope of its factory test", device.id),
                );
            }
            if !self.is_exempt(Invariant::RevocationsShow, device).await
                && self.presence(device).await == Presence::Revoked
                && self.look_up(device).await.is_ok()
            {
                self.violate(
                    Invariant::RevocationsShow,
                    format!("{} is revoked, but its lookup names a hub", device.id),
                );
            }
            if device.is_boxed
                && self.count_identities(device.id) == 0
                && !self.is_exempt(Invariant::RetiredDevicesHaveNoHub, device).await
                && let Ok(hub) = self.look_up_absent(device).await
            {
                self.violate(
                    Invariant::RetiredDevicesHaveNoHub,
                    format!("{} is retired, but its lookup names {hub}", device.id),
                );
            }
            for drift in drifts.iter().filter(|drift| drift.device_id == device.id && drift.second_identity) {
                let hub = drift.theirs.as_ref().unwrap().hub.as_str();
                let is_in_use = device.hub == Some(hub)
                    && !self.is_exempt(Invariant::SecondIdentitiesAreSpare, device).await;
                // A revoked device must use no identity, so Berth lists even its only one.
                if (is_in_use || self.count_identities(device.id) < 2) && !self.is_still_revoked(device).await
                {
                    self.violate(
                        Invariant::SecondIdentitiesAreSpare,
                        format!("{} needs its identity at {hub}", device.id),
                    );
                }
            }
        }
    }

    pub async fn check_markers(&mut self) {
        for device in self.devices {
            for _ in 0..ROUNDS_MAX {
                if self.presence(device).await == Presence::Marked {
                    self.pass(120).await;
                }
            }
            if self.presence(device).await == Presence::Marked {
                self.violate(Invariant::MarkersAreReleased, format!("{} is still disabled", device.id));
            }
        }
    }

    /// Checks each lookup, and then resolves the device's drift as the list offers.
    pub async fn check_lookups(&mut self, prefers_enforce: bool) {
        for device in self.all_devices() {
            let mut drifts = self.drifts().await;
            drifts.retain(|drift| drift.device_id == device.id && !drift.second_identity);
            if let Some(problem) = self.wrong_lookup(device).await
                && !self.is_exempt(Invariant::LookupsAreRight, device).await
            {
                self.violate(Invariant::LookupsAreRight, problem);
            }
            // Adopting a disabled enrollment is meant to disable the mapping.
            drifts.retain(|drift| drift.class() != v1::DriftClass::Disabled);
            let mut offers = vec![DriftResolution::Adopt];
            if prefers_enforce {
                offers.insert(0, DriftResolution::Enforce);
            }
            offers
                .retain(|offer| drifts.iter().any(|drift| drift.resolutions().any(|other| other == *offer)));
            let is_exempt = self.is_exempt(Invariant::ResolutionsWork, device).await;
            for offer in offers {
                let output =
                    self.berth(&format!("reconcile resolve {} {}", device.id, resolution_flag(offer))).await;
                if offer == DriftResolution::Adopt
                    && !is_exempt
                    && let Some(problem) = self.wrong_lookup(device).await
                {
                    self.violate(Invariant::ResolutionsWork, format!("after --adopt, {problem}"));
                }
                if output.is_some() {
                    break;
                }
            }
        }
    }

    pub async fn check_twins(&mut self) {
        for written in self.devices {
            let (Some(hub), Some(value)) = (written.hub, written.twin) else { continue };
            let Ok(twin) = self.bed.hubs[hub].twin(&device(written.id)).await else { continue };
            let stored = &serde_json::to_value(twin).unwrap()["properties"]["desired"][format!("w{value}")];
            if stored.is_null() && !self.is_exempt(Invariant::TwinsSurvive, written).await {
                self.violate(Invariant::TwinsSurvive, format!("the twin of {} lacks w{value}", written.id));
            }
        }
    }

    /// Lets every device register, also those in boxes. Returns whether each has succeeded.
    pub async fn check_power_cut(&mut self) -> [bool; DEVICES] {
        self.sweep().await;
        self.log("the power fails and returns");
        let mut has_registered = [false; DEVICES];
        for (index, before) in self.devices.into_iter().enumerate() {
            let mapped = self.stored(before).await.map(|mapping| mapping.hub);
            let is_exempt = self.is_exempt(Invariant::RestartsAreAnnounced, before).await;
            self.devices[index].is_boxed = false;
            has_registered[index] = self.register(index).await;
            let hub = self.devices[index].hub;
            if has_registered[index] && hub != mapped.as_deref() && !is_exempt {
                self.violate(
                    Invariant::RestartsAreAnnounced,
                    format!("{} is at {hub:?}, but the directory had {mapped:?}", before.id),
                );
            }
        }
        has_registered
    }

    /// Checks the final state. A device that cannot register may keep its drift.
    pub async fn check_leftovers(&mut self, has_registered: [bool; DEVICES]) {
        let registered =
            self.devices.into_iter().zip(has_registered).filter(|(_, has_registered)| *has_registered);
        let registered = Vec::from_iter(registered.map(|(device, _)| device).chain(self.pump));
        for device in &registered {
            if let Some(problem) = self.wrong_lookup(*device).await {
                self.violate(Invariant::ResolutionsWork, format!("after a restart, {problem}"));
            }
        }
        for _ in 0..ROUNDS_MAX {
            if self.leftover(&registered).await.is_none() {
                break;
            }
            self.pass(120).await;
        }
        if let Some(leftover) = self.leftover(&registered).await {
            self.violate(Invariant::NothingRemains, leftover);
        }
        if let Err(error) = self.bed.node.directory().newest().recount() {
            self.violate(Invariant::NothingFails, error);
        }
    }

    async fn leftover(&self, registered: &[Device]) -> Option<String> {
        let mut drifts = self.drifts().await.into_iter().filter(|drift| !drift.second_identity);
        if let Some(drift) = drifts.find(|drift| registered.iter().any(|device| device.id == drift.device_id))
        {
            return Some(format!("{drift:?}"));
        }
        let unreachable: u64 = self.migrations().await.iter().map(|migration| migration.unreachable).sum();
        if unreachable > 0 && registered.len() == self.all_devices().len() {
            return Some(format!("{unreachable} devices count as unreachable"));
        }
        let snapshot = self.bed.node.directory().newest();
        let reserved: u64 = snapshot.topology().hubs().map(|hub| snapshot.hub_seats(hub.no).reserved).sum();
        (reserved > 0).then(|| format!("{reserved} seats are reserved"))
    }
}
