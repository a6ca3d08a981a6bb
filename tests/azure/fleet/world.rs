//! The fleet of one case: its devices, the operator's terminal, the app and the passing of time.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use berth_azure::dps::{
    self, AllocationPolicy, Attestation, CustomAllocation, EnrollmentGroup, IndividualEnrollment,
    ReprovisionPolicy,
};
use berth_azure::hub::{MOVE_MARKER, MethodCall};
use berth_azure::id::{EnrollmentGroupId, HostName, IdScope, RegistrationId};
use berth_azure::{DeviceKey, IfMatch, Secret, SharedKey, Unknown};
use berth_client::{Call, Resolver, ResolverOptions, Source, v1};
use berth_emulator::{Clock as _, Command, Config, Time};

use super::answers::GatewayApp;
use super::case::{DEVICES, HUB_COUNT, Kind, Step, Trait};
use super::checks::Invariant;
use super::without_dps::PUMP;
use crate::bed::{
    AzureBed, DPS, HOOK_SECRET, HUBS, SCOPE, SECOND_DPS, SECOND_SCOPE, device, realistic_emulator,
};
use crate::ledger::apps::Apps;
use crate::ledger::{Event, Ledger, Tally, counts_losses};
use crate::{KEY, OTHER_KEY};

pub const ACTOR: &str = "operator";
const QUOTA_FACTOR: u32 = 100;
/// An app gives up on a device that is offline or still moving.
pub const APP_CALL: Call = Call {
    deadline: Duration::from_millis(150),
    repeatable: false,
    only_reads: false,
    kind: berth_client::v1::OperationKind::Method,
    accept_loss: false,
};
const JUMPS_MAX: u32 = 2_000;

pub struct Fleet {
    pub bed: AzureBed,
    pub app: Resolver,
    /// It starts at its first call.
    pub gateway: Option<GatewayApp>,
    pub writers: Box<Apps>,
    pub ledger: Ledger,
    /// The device that does not connect until it registers.
    pub sleeper: Option<&'static str>,
    traits: Vec<Trait>,
    pub devices: [Device; DEVICES],
    /// The device without DPS.
    pub pump: Option<Device>,
    /// The hubs that it has used.
    pub pump_hubs: BTreeSet<&'static str>,
    /// The last mapping of each device that has neither its identity nor a record.
    pub absent_mappings: [Option<berth_core::Mapping>; DEVICES],
    pub hubs_down: BTreeSet<&'static str>,
    pub hubs_returned_at: BTreeMap<&'static str, Time>,
    pub may_dps_fail: bool,
    /// The revision of the operator's last change of devices.
    pub undoable: Option<u64>,
    /// The migrations whose outcomes have been checked.
    pub judged: BTreeSet<String>,
    /// Each migration with the devices that were astray after its creation.
    pub astray_in: BTreeSet<(String, &'static str)>,
    /// The hub that a group without the hook names.
    pub group_hub: Option<&'static str>,
    /// The first step of the case that closes a device.
    pub lockout: Option<Step>,
    pub report: Report,
}

/// All that the test remembers of a device.
#[derive(Debug, Clone, Copy, Default)]
pub struct Device {
    pub id: &'static str,
    /// The hub that DPS assigned last.
    pub hub: Option<&'static str>,
    /// The number of the last write of the step `WriteTwin`.
    pub twin: Option<usize>,
    /// Berth stored its revocation before it was redirected.
    pub must_stay: bool,
    /// The operator has given up the twin in a move of this device.
    pub may_lose_twin: bool,
    /// The device or its mapping has changed without a migration, so only a report or a sweep can find it.
    pub is_astray: bool,
    /// The hub to which the operator has assigned it, or at which they have forgotten it. This ends once its lookup is right.
    pub chosen_hub: Option<&'static str>,
    /// It has no identity, and registers only after it has left its box.
    pub is_boxed: bool,
    /// Its enrollment was deleted, so it cannot register.
    pub is_scrapped: bool,
    /// The start of its last registration without an identity.
    pub returned_at: Time,
    /// The hub at which another tool has enrolled it. A move there is no migration's work.
    pub redirected_to: Option<&'static str>,
    /// Someone has disabled, deleted or revoked it, or has tried to.
    pub was_closed: bool,
    /// `berth device revoke` has exited with 0, and nobody has opened a way in since.
    pub is_revoked: bool,
    /// A revocation may have given it an enrollment, which refuses the key of its group.
    pub may_be_blocked: bool,
    pub was_imported: bool,
    pub has_lost_record: bool,
    pub is_in_group: bool,
    pub is_in_second_scope: bool,
}

impl Device {
    pub fn scope(self) -> &'static str {
        if self.id == PUMP {
            return "";
        }
        if self.is_in_second_scope { SECOND_SCOPE } else { SCOPE }
    }
}

/// The state of a device's identity at its hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    Enabled,
    Revoked,
    /// Berth has disabled it.
    Marked,
    Missing,
}

/// The result of a case.
#[derive(Debug, Clone, Default)]
pub struct Report {
    pub events: Vec<String>,
    /// The time, the log index and the calls to Azure at each event.
    pub trace: Vec<String>,
    /// The first one.
    pub violation: Option<(Invariant, String)>,
    pub succeeded: BTreeSet<Kind>,
    pub commands: usize,
    pub refusals: usize,
    pub writes: Tally,
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.events.iter().try_for_each(|event| writeln!(f, "  {event}"))
    }
}

impl Fleet {
    /// Starts with two devices on the first hub, one on the second, and one that has not registered yet.
    pub async fn start(traits: &[Trait]) -> Self {
        Box::pin(Self::configured(traits, |_| ())).await
    }

    /// Like [`Self::start`], with changes to the emulator's configuration.
    pub async fn configured(traits: &[Trait], edit: impl FnOnce(&mut Config)) -> Self {
        let emulator = realistic_emulator()
            .quota_factor(QUOTA_FACTOR)
            .edit(|config| super::azure::configure(config, traits));
        let bed = Box::pin(AzureBed::real_time(emulator.edit(edit), QUOTA_FACTOR)).await;
        bed.azure.record_deliveries();
        let mut fleet = Self {
            app: resolver(&bed),
            writers: Box::new(Apps::new(&bed, counts_losses())),
            ledger: Ledger::default(),
            sleeper: None,
            bed,
            traits: traits.to_vec(),
            devices: ["m0", "m1", "m2", "m3"].map(|id| Device {
                id,
                is_in_group: traits.contains(&Trait::Group),
                ..Device::default()
            }),
            hubs_down: BTreeSet::new(),
            hubs_returned_at: BTreeMap::new(),
            may_dps_fail: false,
            gateway: None,
            undoable: None,
            pump: None,
            absent_mappings: Default::default(),
            pump_hubs: BTreeSet::new(),
            judged: BTreeSet::new(),
            astray_in: BTreeSet::new(),
            group_hub: None,
            lockout: None,
            report: Report::default(),
        };
        fleet.link_scope().await;
        if fleet.has(Trait::SecondScope) || fleet.has(Trait::Tested) {
            fleet.bed.add_second_scope().await;
            // Otherwise a case without `ReadsThrough` would read through, and a kept case would change.
            fleet.bed.berth(&format!("scope update {SECOND_SCOPE} --read-through false")).await;
        }
        if fleet.has(Trait::Tested) && !fleet.has(Trait::Unloaded) {
            fleet.run_factory_test().await;
        }
        for (index, hub) in [HUBS[0], HUBS[0], HUBS[1]].into_iter().enumerate() {
            fleet.enroll(index, hub).await;
            fleet.register(index).await;
        }
        if fleet.has(Trait::Boxed) {
            fleet.import_boxed(DEVICES - 1, HUBS[0]).await;
        } else {
            fleet.enroll(DEVICES - 1, HUBS[2]).await;
        }
        if fleet.has(Trait::Group) && fleet.has(Trait::NoHook) {
            fleet.point_group(HUBS[0]).await;
        }
        if fleet.has(Trait::WithoutDps) {
            fleet.add_pump().await;
        }
        fleet.use_hook().await;
        if fleet.has(Trait::Imported) {
            fleet.import_table().await;
        } else if !fleet.has(Trait::Unloaded) {
            fleet.bed.pass_query_lag();
            fleet.bed.client.start_sweep(v1::StartSweepRequest::default()).await.unwrap();
            fleet.finish_sweep().await;
        }
        fleet.pass(120).await;
        fleet.start_lag().await;
        fleet.report.events.clear();
        if fleet.has(Trait::Wanders) {
            fleet.wander().await;
        }
        fleet
    }

    async fn import_table(&mut self) {
        let rows = self.devices.iter().filter_map(|device| Some(format!("{},{}\n", device.id, device.hub?)));
        let path = self.bed.dir.path().join("fleet.csv");
        std::fs::write(&path, format!("device_id,hub\n{}", String::from_iter(rows))).unwrap();
        let scope = if self.has(Trait::NamesScope) { format!("--scope {SCOPE}") } else { String::new() };
        self.bed.berth(&format!("import {} {scope}", path.display())).await;
        for device in &mut self.devices {
            device.was_imported = device.hub.is_some();
            // A move does not ask DPS about a device without a scope.
            device.is_astray = device.was_imported && scope.is_empty();
        }
    }

    async fn import_boxed(&mut self, index: usize, hub: &str) {
        self.enroll(index, hub).await;
        self.devices[index].is_boxed = true;
        let path = self.bed.dir.path().join("boxed.txt");
        std::fs::write(&path, self.devices[index].id).unwrap();
        self.bed.berth(&format!("import {} --format ids --hub {hub} --scope {SCOPE}", path.display())).await;
    }

    pub fn has(&self, name: Trait) -> bool {
        self.traits.contains(&name)
    }

    pub fn log(&mut self, event: impl ToString) {
        if self.report.violation.is_none() {
            self.report.events.push(event.to_string());
            let AzureBed { clock, node, azure, .. } = &self.bed;
            self.report
                .trace
                .push(format!("{:?}", (clock.now(), node.raft().status().last_index, azure.calls())));
        }
    }

    async fn link_scope(&self) {
        let repair = if self.has(Trait::Enforces) { v1::RepairRule::Enforce } else { v1::RepairRule::Adopt };
        let hubs = HUBS[..HUB_COUNT].iter().map(ToString::to_string).collect();
        let scope = v1::DesiredScope {
            name: SCOPE.to_owned(),
            linked_hubs: Some(v1::DesiredLinkedHubs { hubs }),
            repair: Some(repair.into()),
            read_through: Some(self.has(Trait::ReadsThrough)),
            ..Default::default()
        };
        let desired = Some(v1::DesiredTopology { scopes: vec![scope], ..Default::default() });
        self.bed.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    }

    pub fn policy(&self) -> Option<ReprovisionPolicy> {
        Some(match (self.has(Trait::NeverMoves), self.has(Trait::Resets)) {
            (true, _) => ReprovisionPolicy::never(),
            (false, true) => ReprovisionPolicy::reset(),
            (false, false) => ReprovisionPolicy::migrate(),
        })
    }

    /// Makes DPS send a device to `hub`. In a group, this affects all devices.
    pub async fn enroll(&self, index: usize, hub: &str) {
        if self.has(Trait::Group) {
            return self.put_group(&[hub], None).await;
        }
        let id = RegistrationId::new(self.devices[index].id).unwrap();
        let mut enrollment = IndividualEnrollment::new(id, attestation());
        enrollment.iot_hubs = Some(vec![HostName::new(hub).unwrap()]);
        enrollment.reprovision_policy = self.policy();
        let condition = if self.devices[index].hub.is_some() { IfMatch::Any } else { IfMatch::Absent };
        self.bed.dps.put_enrollment(&enrollment, &condition).await.unwrap();
    }

    /// Points the group at the node's current address.
    async fn use_hook(&self) {
        if self.has(Trait::Group) && !self.has(Trait::NoHook) {
            let address = self.bed.node.addresses().http;
            let url = format!("http://{address}/hooks/dps/allocate?scope={SCOPE}&code={HOOK_SECRET}");
            let api_version = "2021-10-01".to_owned();
            let hook =
                CustomAllocation { webhook_url: Secret::new(url), api_version, unknown: Unknown::default() };
            self.put_group(&HUBS[..HUB_COUNT], Some(hook)).await;
        }
    }

    /// Redirects the whole group. Berth has not checked the devices outside its moves, and holds no revoked device.
    pub async fn point_group(&mut self, hub: &'static str) {
        self.log(format!("the operator points the group at {hub}"));
        self.put_group(&[hub], None).await;
        self.group_hub = Some(hub);
    }

    async fn put_group(&self, hubs: &[&str], hook: Option<CustomAllocation>) {
        let mut group = EnrollmentGroup::new(EnrollmentGroupId::new("meters").unwrap(), attestation());
        group.iot_hubs = Some(hubs.iter().map(|hub| HostName::new(hub).unwrap()).collect());
        group.allocation_policy =
            Some(if hook.is_some() { AllocationPolicy::Custom } else { AllocationPolicy::Static });
        group.custom_allocation_definition = hook;
        group.reprovision_policy = self.policy();
        // The group may be new, and a step may have made DPS fail.
        for condition in [IfMatch::Any, IfMatch::Absent].iter().cycle().take(32) {
            if self.bed.dps.attempts(1).put_group(&group, condition).await.is_ok() {
                return;
            }
        }
        panic!("DPS refuses the group");
    }

    pub fn firmware(&self, device: Device) -> dps::Device {
        let id = RegistrationId::new(device.id).unwrap();
        let key = SharedKey::decode(&Secret::new(KEY.to_owned())).unwrap();
        let key = if device.is_in_group { key.derive(&id) } else { key };
        let host = HostName::new(if device.is_in_second_scope { SECOND_DPS } else { DPS }).unwrap();
        let scope = IdScope::new(device.scope()).unwrap();
        dps::Device::new(self.bed.azure_client.clone(), host, scope, id, DeviceKey::Held(key)).unwrap()
    }

    /// Restarts a device. If its registration fails, it stays on its hub. Returns true if DPS assigned a hub.
    pub async fn register(&mut self, index: usize) -> bool {
        let before = self.devices[index];
        if before.is_boxed || before.is_scrapped {
            return false;
        }
        self.sleeper.take_if(|id| *id == before.id);
        self.check_outcomes().await;
        self.absent_mappings[index] = None;
        let mapping = self.stored(before).await;
        let snapshot = self.bed.node.directory().newest();
        let has_identity = before.hub.is_some_and(|hub| self.identity(before.id, hub).is_some());
        if !has_identity {
            self.devices[index].returned_at = self.bed.clock.now();
        }
        let was_revoked =
            self.is_disabled(before) && self.stored_status(before).await == v1::MappingStatus::Disabled;

        let is_accepted = match self.firmware(before).begin(None).await {
            Ok(operation) => operation.status == dps::RegistrationStatus::Assigning,
            Err(_) if before.is_in_group && before.may_be_blocked => false,
            Err(error) => panic!("{}: {error}, after:\n{}", before.id, self.report),
        };
        if self.has(Trait::CallsEarly) && mapping.is_some() {
            self.check_report(self.devices[index]).await;
        }
        // DPS retries a hook that refuses the device.
        self.pass_while(async |fleet| {
            fleet.assignment(before).is_some_and(|record| record.status == "assigning")
        })
        .await;
        let record = self.assignment(before).filter(|record| is_accepted && record.status == "assigned");
        let Some(hub) = record.and_then(|record| record.hub) else {
            self.log(format!("{} fails to register", before.id));
            self.connect_all().await;
            return false;
        };
        self.devices[index].hub = HUBS.into_iter().find(|name| *name == hub);
        self.log(format!("{} registers at {hub}", before.id));
        // DPS leaves the old identity if it has no record, but a device has only one connection.
        if let Some(old) = before.hub.filter(|old| *old != hub) {
            let disconnect = Command::Disconnect { hub: old.to_owned(), device: before.id.to_owned() };
            let _ = self.bed.azure.command(disconnect).await;
        }
        self.connect_all().await;
        let after = self.devices[index];
        let was_mapped =
            mapping.as_ref().is_some_and(|mapping| mapping.status() == v1::MappingStatus::Assigned);
        let has_moved = before.hub != after.hub && (before.hub.is_some() || was_mapped);
        if has_moved && (before.redirected_to == after.hub || !self.is_sent_to(mapping, &hub).await) {
            self.devices[index].is_astray = true;
        }
        if has_identity {
            self.check_departure(&snapshot, before, &hub);
        }
        if was_revoked && before.must_stay && after.hub != before.hub && !self.is_disabled(after) {
            self.violate(Invariant::MovesKeepRevocations, format!("a move has enabled {}", after.id));
        }
        true
    }

    /// Connects each device that its hub admits.
    pub async fn connect_all(&self) {
        for Device { id, hub, .. } in self.all_devices() {
            let Some(hub) = hub else { continue };
            if self.sleeper == Some(id) {
                continue;
            }
            let _ =
                self.bed.azure.command(Command::Connect { hub: hub.to_owned(), device: id.to_owned() }).await;
        }
    }

    pub fn assignment(&self, device: Device) -> Option<berth_emulator::Assignment> {
        self.bed
            .azure
            .assignments(device.scope())
            .into_iter()
            .find(|record| record.registration_id == device.id)
    }

    /// Returns whether the identity at `hub` is enabled, or `None` if there is none. This works during an outage.
    pub fn identity(&self, id: &str, hub: &str) -> Option<bool> {
        self.bed
            .azure
            .identities(hub)
            .into_iter()
            .find(|(other, _)| other == id)
            .map(|(_, is_enabled)| is_enabled)
    }

    pub fn is_disabled(&self, device: Device) -> bool {
        device.hub.and_then(|hub| self.identity(device.id, hub)) == Some(false)
    }

    /// The device's hub must be up.
    pub async fn presence(&self, Device { id, hub, .. }: Device) -> Presence {
        let Some(hub) = hub.filter(|hub| self.identity(id, hub).is_some()) else { return Presence::Missing };
        let identity = self.bed.hubs[hub].identity(&device(id)).await.unwrap();
        match identity.status_reason.as_deref() {
            _ if identity.is_enabled() => Presence::Enabled,
            Some(MOVE_MARKER) => Presence::Marked,
            _ => Presence::Revoked,
        }
    }

    /// Reads a mapping. Unlike a lookup, this never asks Azure.
    pub async fn stored(&self, Device { id, .. }: Device) -> Option<v1::Mapping> {
        let device = Some(v1::get_request::Device::DeviceId(id.to_owned()));
        self.bed.client.get(v1::GetRequest { device, consistency: None }).await.ok()?.mapping
    }

    pub async fn stored_status(&self, device: Device) -> v1::MappingStatus {
        self.stored(device).await.unwrap_or_default().status()
    }

    /// Calls a device as an app does. The resolver reports a wrong hub. Returns true if the device answered.
    pub async fn call(&self, device: Device) -> bool {
        self.call_within(device, APP_CALL).await
    }

    pub async fn call_within(&self, Device { id, .. }: Device, call: Call) -> bool {
        let invoke = |at: berth_client::Resolved| async move {
            self.bed.hubs[at.hub.as_str()].attempts(1).invoke(&device(id), &MethodCall::new("ping")).await
        };
        self.app.with_device(id, call, invoke).await.is_ok()
    }

    /// Notes each device whose revocation Berth knows while its enrollment still names its hub.
    pub async fn note_revocations(&mut self) {
        for index in 0..DEVICES {
            let device = self.devices[index];
            if !self.is_disabled(device) || self.stored_status(device).await != v1::MappingStatus::Disabled {
                self.devices[index].must_stay = false;
            } else if device.is_in_group && self.group_hub.is_none() {
                // The hook decides at each registration, but needs the record to know the hub.
                self.devices[index].must_stay |=
                    self.assignment(device).is_some_and(|record| record.hub.is_some());
            } else if !device.must_stay
                && let Ok(enrollment) =
                    self.dps(device).attempts(1).enrollment(&RegistrationId::new(device.id).unwrap()).await
            {
                let names_its_hub =
                    enrollment.iot_hubs.iter().flatten().all(|hub| Some(hub.as_str()) == device.hub);
                self.devices[index].must_stay = names_its_hub;
            }
        }
    }

    /// Runs a command. Returns its output, or `None` if it was refused.
    pub async fn berth(&mut self, line: &str) -> Option<String> {
        self.try_berth(line).await.ok()
    }

    /// Returns the output of a command, as the error if it was refused.
    pub async fn try_berth(&mut self, line: &str) -> Result<String, String> {
        self.note_revocations().await;
        self.excuse_copies(line);
        let mut forgotten = Vec::new();
        if let Some(name) = line.strip_prefix("migrate forget ").and_then(|rest| rest.split(' ').next()) {
            forgotten =
                self.stragglers_of(&v1::Migration { name: name.to_owned(), ..Default::default() }).await;
        }
        let (code, output) = self.bed.try_berth(&format!("{line} --actor {ACTOR}")).await;

        self.log(format!("$ berth {}", Vec::from_iter(line.split_whitespace()).join(" ")));
        if code != 0 {
            self.log(format!("  exit code {code}: {}", output.lines().last().unwrap_or_default()));
        }
        if code == 0 {
            self.excuse_twins(line, &output).await;
        }
        if code == 0
            && line.contains("--source-lost")
            && let Some(source) = line.strip_prefix("evacuate ").and_then(|rest| rest.split(' ').next())
        {
            self.ledger.note(&Event::HubLost(source.to_owned()));
        }
        if output.contains("internal error") {
            self.violate(Invariant::NothingFails, &output);
        }
        for (index, device) in self.devices.into_iter().enumerate() {
            let is_assigned = line.starts_with(&format!("device assign {} ", device.id));
            if code == 0 && (is_assigned || forgotten.iter().any(|id| id == device.id)) {
                let mapped = self.stored(device).await.unwrap_or_default().hub;
                self.devices[index].chosen_hub = HUBS.into_iter().find(|hub| *hub == mapped);
                self.devices[index].is_astray = true;
            }
        }
        let advised = required_command(&output).and_then(|command| command.split("--iot-hubs ").nth(1));
        if let Some(hub) = advised.and_then(|rest| HUBS.into_iter().find(|hub| rest.starts_with(hub))) {
            self.point_group(hub).await;
        }
        if code == 0 { Ok(output) } else { Err(output) }
    }

    pub fn dps(&self, device: Device) -> &dps::Service {
        if device.is_in_second_scope { &self.bed.second_dps } else { &self.bed.dps }
    }

    pub async fn migrations(&self) -> Vec<v1::Migration> {
        self.bed.client.migrations(v1::ListMigrationsRequest::default()).await.unwrap().migrations
    }

    pub async fn drifts(&self) -> Vec<v1::DriftRecord> {
        self.bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts
    }

    /// Waits for the latest sweep. It may have to retry a call.
    pub async fn finish_sweep(&self) -> Option<v1::Sweep> {
        let latest = async |fleet: &Self| fleet.bed.client.sweep().await.unwrap().sweep;
        self.pass_while(async |fleet| {
            latest(fleet).await.is_some_and(|sweep| sweep.state() == v1::SweepState::Running)
        })
        .await;
        latest(self).await
    }

    /// Waits for the end of a state. The clock advances only if the node rests in that state.
    pub async fn pass_while(&self, is_waiting: impl AsyncFn(&Self) -> bool) {
        for _ in 0..JUMPS_MAX {
            if !is_waiting(self).await {
                return;
            }
            self.bed.rest().await;
            if is_waiting(self).await {
                self.bed.clock.advance(Duration::from_secs(5));
            }
        }
        panic!("a wait did not end after these events:\n{}", self.report);
    }

    /// Advances the clock in four jumps, and lets the node work after each.
    pub async fn pass(&mut self, seconds: u64) {
        for _ in 0..4 {
            self.bed.clock.advance(Duration::from_secs(seconds) / 4);
            self.bed.rest().await;
        }
        self.connect_all().await;
        self.check_pump();
        self.check_copies();
        self.check_revocations();
        self.note_right_lookups().await;
    }

    pub async fn restart(self) -> Self {
        let bed = self.bed.crash().await;
        let fleet = Self {
            app: resolver(&bed),
            writers: Box::new(Apps::new(&bed, counts_losses())),
            gateway: None,
            bed,
            ..self
        };
        fleet.use_hook().await;
        fleet
    }

    pub async fn stop(self) -> Report {
        self.bed.node.halt().await;
        self.report
    }
}

pub fn attestation() -> Attestation {
    Attestation::symmetric(Secret::new(KEY.to_owned()), Secret::new(OTHER_KEY.to_owned()))
}

/// The resolver has no fallbacks, so it returns what the cluster says.
fn resolver(bed: &AzureBed) -> Resolver {
    let options = ResolverOptions { last_resort: Source::Linearizable, ..ResolverOptions::default() };
    Resolver::new(bed.client.clone(), options).unwrap()
}

/// Returns the text from the first command that points a group. A command that restores one does not count.
fn required_command(output: &str) -> Option<&str> {
    ["only after you run:", "run `az iot dps", "\"commands\": [\n"]
        .iter()
        .find_map(|start| Some(output.split_once(start)?.1))
}
