//! The devices of a case, in the emulator and in the directory.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::dps::{self, AllocationPolicy, Attestation, CustomAllocation, ReprovisionPolicy};
use berth_azure::hub::{Identity, MethodCall};
use berth_azure::{DeviceKey, IfMatch, Secret, SharedKey, Unknown};
use berth_client::{Client, v1};
use berth_emulator::{Command, Tier};
use berth_tests::azure::{Azure, DPS, HOOK_CODE, SCOPE};
use berth_tests::emulator::Devices;
use berth_tests::history::{Device, Hub, OpKind};
use berth_tests::load::{self, device_id, hub_name, hub_number};
use futures_util::future::join_all;

use super::case::Trait;
use super::cluster::{AZURE, OPERATOR, PATIENCE, Sim};
use super::moves::NUDGE;
use super::record::Invariant;
use super::relays::{HOOK, balance_hook};
use crate::bed::{ARM_TOKEN, device};
use crate::{KEY, OTHER_KEY};

/// The members of the moves. They start at the first of [`FLEET_HUBS`].
pub const FLEET: Range<Device> = load::DEVICES..load::DEVICES + 30;
/// These are connected, and obey nudges.
pub const AWAKE: Range<Device> = FLEET.start..FLEET.start + 20;
/// These register only at the end. Each has its own enrollment.
pub const ASLEEP: Range<Device> = AWAKE.end..AWAKE.end + 8;
/// The other members have only an identity, and nobody reconfigures them.
pub const WITH_DPS: Range<Device> = AWAKE.start..ASLEEP.end;
/// The device of [`Trait::Wanders`].
pub const WANDERER: Device = AWAKE.start;
pub const FLEET_HUBS: Range<Hub> = 0..3;
pub const GROUP: &str = "meters";
/// The hub of [`SLEEPER`] and [`DELETED`], which never move.
const STILL_HUB: Hub = 3;
pub const SLEEPER: &str = "still-000000";
pub const DELETED: &str = "still-000001";
/// The interval at which the test notes the hubs of the devices.
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(40);

/// Returns `None` unless the device is in [`FLEET`].
pub fn device_number(id: &str) -> Option<Device> {
    Some(FLEET.start + id.strip_prefix("sim-")?.parse::<Device>().ok()?)
}

pub async fn start_azure(traits: Vec<Trait>) -> Azure {
    let group = traits.contains(&Trait::Group).then_some(GROUP);
    let fleet = Devices::new("sim-", AWAKE.len() as u32).group(group);
    let fleet = fleet.spread_ms(100).retries_ms(500, 2_000).hub_attempts(1);
    let emulator = berth_tests::azure::emulator(&load::hubs()).bearer(ARM_TOKEN).traffic_manager();
    // A hub's queue outlasts the fault `throttle`. One S1 unit would then create an identity a minute.
    let emulator =
        emulator.edit(|config| config.hubs.iter_mut().for_each(|hub| (hub.tier, hub.units) = (Tier::S3, 2)));
    let emulator = emulator.edit(|config| config.switches.late_presence = traits.contains(&Trait::LateHubs));
    let azure = Azure::start_with(emulator.late_writes().quick_polls().devices(fleet)).await;
    azure.wait_until(|status| status["hubs"][0]["connected"] == AWAKE.len()).await;
    let asleep = ("sim-", FLEET_HUBS.start, AWAKE.len() as u32, ASLEEP.len() as u32);
    for (prefix, hub, first, count) in [asleep, ("still-", STILL_HUB, 0, 2)] {
        let (dps, hub, prefix) = (DPS.to_owned(), hub_name(hub), prefix.to_owned());
        let seed = Command::Seed { dps, hub, prefix, registration_prefix: None, first, count };
        azure.running().command(seed).await.unwrap();
    }
    azure
}

impl Sim {
    pub fn prepare_devices(&mut self) {
        self.world.spawn(OPERATOR, balance_hook(self.record.clone()));
        self.call(AZURE, enroll(Arc::clone(&self.azure), self.traits.clone()));
        if self.has(Trait::SlowDps) {
            self.tell_azure(Command::Latency { operation: "dps".to_owned(), ms: 300 });
        }
        for (name, ms) in [(Trait::Lags, 1_000), (Trait::LagsLonger, 4_900)] {
            if self.has(name) {
                self.tell_azure(Command::Lie { service: DPS.to_owned(), ms });
                self.tell_azure(Command::QueryLag { hub: DPS.to_owned(), ms: 4 * ms });
            }
        }
        // `mappings` checks these changes more closely than the checker of histories can.
        let items = FLEET.flat_map(|device| FLEET_HUBS.map(move |hub| (device, hub))).collect();
        self.record.add(0, u64::MAX, OpKind::ExternalChange { items, until: u64::MAX });
        self.call(OPERATOR, load_directory(self.operator.clone(), self.azure.scope()));
    }

    /// Returns the hub that DPS has assigned to each device of the fleet.
    pub fn true_hubs(&self) -> BTreeMap<Device, Hub> {
        let records = self.world.enter(AZURE, || self.azure.running().assignments(SCOPE));
        let assigned = records
            .iter()
            .map(|record| device_number(&record.device_id).zip(hub_number(record.hub.as_ref()?)));
        assigned.flatten().collect()
    }

    pub fn observe_devices(&self) {
        let now = self.world.now();
        if now >= self.record.lock().mappings.observed_at + OBSERVATION_INTERVAL {
            let hubs = self.true_hubs();
            self.record.lock().mappings.observe(hubs, now);
        }
    }

    /// Waits until the awake devices are connected. A disconnect that has landed late can delay that by a minute.
    pub fn wait_for_connections(&mut self) {
        let deadline = self.world.now() + PATIENCE;
        loop {
            let azure = Arc::clone(&self.azure);
            let status = self.call(AZURE, async move { azure.status().await });
            let hubs = status["hubs"].as_array().unwrap();
            let connected: u64 = hubs.iter().map(|hub| hub["connected"].as_u64().unwrap()).sum();
            let identities =
                |hub| self.world.enter(AZURE, || self.azure.running().identities(&hub_name(hub)));
            let disabled =
                Vec::from_iter(FLEET_HUBS.flat_map(identities).filter(|(_, is_enabled)| !is_enabled));
            if connected == AWAKE.len() as u64 && disabled.is_empty() {
                return;
            }
            if self.world.now() > deadline {
                let invariant =
                    if disabled.is_empty() { Invariant::CallsSucceed } else { Invariant::DisconnectsEnd };
                return self
                    .record
                    .violate(invariant, format!("{connected} are connected; disabled: {disabled:?}"));
            }
            self.pass(Duration::from_millis(200));
        }
    }

    /// Makes every device with DPS register, and connects it.
    pub fn register_all(&mut self) {
        self.record.log("all devices register again");
        let (azure, hubs) = (Arc::clone(&self.azure), self.true_hubs());
        self.call(AZURE, async move {
            join_all(WITH_DPS.map(|number| register(&azure, number, hubs.get(&number).copied()))).await
        });
        let has_ended = |sim: &Self| {
            let records = sim.world.enter(AZURE, || sim.azure.running().assignments(SCOPE));
            records.iter().all(|record| record.status == "assigned")
        };
        self.wait_for_connections();
        if !self.pass_until(PATIENCE, has_ended) {
            return self.record.violate(Invariant::RegistrationsAgree, "a registration fails");
        }
        for (number, hub) in self.true_hubs().range(ASLEEP) {
            self.tell_azure(Command::Connect { hub: hub_name(*hub), device: device_id(*number) });
        }
    }
}

/// Makes an awake device register again, if it is connected to `hub`.
pub async fn restart(azure: &Azure, number: Device, hub: Hub) {
    let _offline =
        azure.hub(&hub_name(hub)).invoke(&device(&device_id(number)), &MethodCall::new(NUDGE)).await;
}

async fn register(azure: &Azure, number: Device, hub: Option<Hub>) {
    let id = device_id(number);
    if AWAKE.contains(&number) {
        // A device whose record Berth has deleted is still at its first hub, or at a later source.
        for hub in FLEET_HUBS.filter(|other| hub.is_none_or(|hub| hub == *other)) {
            restart(azure, number, hub).await;
        }
        return;
    }
    let (client, host, _) = azure.access(DPS);
    let key = DeviceKey::Held(SharedKey::decode(&Secret::new(KEY.to_owned())).unwrap());
    let firmware = dps::Device::new(client, host, SCOPE.parse().unwrap(), id.parse().unwrap(), key).unwrap();
    firmware.begin(None).await.unwrap();
}

/// Gives the enrollments the form in which a handover leaves them, unless they use the hook.
async fn enroll(azure: Arc<Azure>, traits: Vec<Trait>) {
    let attestation =
        || Attestation::symmetric(Secret::new(KEY.to_owned()), Secret::new(OTHER_KEY.to_owned()));
    let allocation = |uses_hook: bool| {
        if !uses_hook {
            return (
                Some(AllocationPolicy::Static),
                Some(vec![hub_name(FLEET_HUBS.start).parse().unwrap()]),
                None,
            );
        }
        let webhook_url =
            Secret::new(format!("http://{HOOK}/hooks/dps/allocate?scope={SCOPE}&code={HOOK_CODE}"));
        let hook = CustomAllocation {
            webhook_url,
            api_version: "2021-10-01".to_owned(),
            unknown: Unknown::default(),
        };
        (Some(AllocationPolicy::Custom), None, Some(hook))
    };
    let (dps, has_hook) = (azure.dps(), traits.contains(&Trait::Hook));
    let mut individuals = WITH_DPS;
    if traits.contains(&Trait::Group) {
        individuals = ASLEEP;
        let mut group = dps::EnrollmentGroup::new(GROUP.parse().unwrap(), attestation());
        (group.allocation_policy, group.iot_hubs, group.custom_allocation_definition) = allocation(has_hook);
        group.reprovision_policy = Some(ReprovisionPolicy::migrate());
        dps.put_group(&group, &IfMatch::Any).await.unwrap();
    }
    let put = async |number| {
        let mut one = dps::IndividualEnrollment::new(device_id(number).parse().unwrap(), attestation());
        (one.allocation_policy, one.iot_hubs, one.custom_allocation_definition) =
            allocation(has_hook && AWAKE.contains(&number));
        one.reprovision_policy = Some(ReprovisionPolicy::migrate());
        dps.put_enrollment(&one, &IfMatch::Any).await.unwrap();
    };
    join_all(individuals.map(put)).await;

    let first_hub = azure.hub(&hub_name(FLEET_HUBS.start));
    for number in WITH_DPS.end..FLEET.end {
        first_hub.put_identity(&Identity::new(device(&device_id(number))), &IfMatch::Absent).await.unwrap();
    }
    azure.hub(&hub_name(STILL_HUB)).delete_identity(&device(DELETED), &IfMatch::Any).await.unwrap();
}

async fn load_directory(operator: Client, scope: v1::DesiredScope) {
    let hub = |name| v1::DesiredHub {
        name,
        tier: Some(v1::HubTier::S1.into()),
        units: Some(1),
        stamp: Some("s".to_owned()),
        ..Default::default()
    };
    let hubs = load::hubs().into_iter().map(hub).collect();
    let stamps = vec![v1::DesiredStamp { name: "s".to_owned(), ..Default::default() }];
    let desired = Some(v1::DesiredTopology { stamps, hubs, scopes: vec![scope], ..Default::default() });
    operator.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();

    let scope = |device| if WITH_DPS.contains(&device) { SCOPE } else { "" };
    let fleet = FLEET.map(|device| (device_id(device), FLEET_HUBS.start, scope(device)));
    let devices = fleet.chain([SLEEPER, DELETED].map(|id| (id.to_owned(), STILL_HUB, SCOPE)));
    let assignment = |(device_id, hub, scope): (_, _, &str)| v1::DeviceAssignment {
        device_id,
        hub: hub_name(hub),
        scope: scope.to_owned(),
        ..Default::default()
    };
    let items = devices.map(assignment).collect();
    operator.batch_assign(v1::BatchAssignRequest { items, ..Default::default() }).await.unwrap();
}
