//! Migrations of devices that are enrolled at the emulated Azure, over real TCP. In a cut-over the directory is first, DPS
//! is made to follow, and it is done when the devices have registered at their new hub. In a handover DPS is told first,
//! and each device is where it was until it has registered.

mod evacuations;
mod groups;
mod hosts;
mod nudges;
mod plans;
mod registration_ids;
mod retries;
mod troubles;

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::dps::ReprovisionPolicy;
use berth_azure::id::{HostName, RegistrationId};
use berth_client::v1;
use berth_emulator::{Clock as _, Command};
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use tonic::transport::Channel;

use crate::world::{DPS, HUBS, SCOPE, SILENT_DPS, World, fail, ids};

const DEVICES: u32 = 60;

pub(super) struct Moves {
    pub(super) world: World,
    pub(super) migrations: MigrationServiceClient<Channel>,
}

impl Moves {
    /// Devices on the first hub, as both the directory and Azure know.
    async fn start() -> Self {
        Self::with("").await
    }

    async fn with(fleet: &str) -> Self {
        let world = World::start(fleet).await;
        world.agree("unit-", HUBS[0], DEVICES).await;
        // Later than all that DPS has done so far.
        world.clock.advance(Duration::from_secs(300));
        Self::over(world).await
    }

    pub(super) async fn over(world: World) -> Self {
        let uri = format!("http://{}", world.node.addresses().client);
        let channel = Channel::from_shared(uri).unwrap().connect().await.unwrap();
        Self { world, migrations: MigrationServiceClient::new(channel) }
    }

    async fn evacuate(&mut self) {
        let hub = |name: &str| {
            Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(name.to_owned())) })
        };
        let request = v1::EvacuateRequest {
            reason: "its hub is down".to_owned(),
            source: hub(HUBS[0]),
            target: hub(HUBS[1]),
            ..Default::default()
        };
        self.migrations.evacuate(request).await.unwrap();
    }

    /// Writes a handover of all devices of the first hub to the second down, and stages it.
    pub(super) async fn hand_over(&mut self, spec: v1::MigrationSpec) {
        let selector = v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
        self.begin(1, selector, spec).await;
    }

    /// The same of these devices, as the migration of this number, or a cut-over where that is asked for.
    async fn begin(&mut self, number: u32, selector: v1::DeviceSelector, spec: v1::MigrationSpec) {
        let hub = |name: &str| {
            Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(name.to_owned())) })
        };
        let spec = v1::MigrationSpec {
            population: Some(v1::migration_spec::Population::Selector(selector)),
            target: hub(HUBS[1]),
            ..spec
        };
        let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
        let made = self.migrations.create_migration(request).await.unwrap().into_inner().migration.unwrap();
        assert_eq!(made.name, format!("migrations/{number}"));
        if made.spec.is_some_and(|spec| spec.automatic) {
            return;
        }
        let start = v1::StageMigrationStart { name: made.name.clone(), ..Default::default() };
        let message = Some(v1::stage_migration_request::Message::Start(start));
        let request = futures_util::stream::iter([v1::StageMigrationRequest { message }]);
        self.migrations.stage_migration(request).await.unwrap();
        self.until_of(&made.name, v1::MigrationPhase::Staged).await;
        let request = v1::StartMigrationRequest { name: made.name, ..Default::default() };
        self.migrations.start_migration(request).await.unwrap();
    }

    pub(super) async fn complete(&mut self, stragglers_max: u64) -> Result<v1::Migration, tonic::Status> {
        let name = "migrations/1".to_owned();
        let request = v1::CompleteMigrationRequest { name, stragglers_max, ..Default::default() };
        Ok(self.migrations.complete_migration(request).await?.into_inner().migration.unwrap())
    }

    pub(super) async fn roll_back(&mut self, at_once: bool) {
        let name = "migrations/1".to_owned();
        let request = v1::RollBackMigrationRequest { name, at_once, ..Default::default() };
        self.migrations.roll_back_migration(request).await.unwrap();
    }

    pub(super) async fn settled(&mut self, count: u32) {
        let mut tries = 0;
        while self.get().await.members.unwrap().settled < u64::from(count) {
            tries += 1;
            assert!(tries < 3_000, "{:?}", self.get().await);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(super) async fn get(&mut self) -> v1::Migration {
        self.get_of("migrations/1").await
    }

    async fn get_of(&mut self, name: &str) -> v1::Migration {
        let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
        self.migrations.get_migration(request).await.unwrap().into_inner().migration.unwrap()
    }

    pub(super) async fn until(&mut self, phase: v1::MigrationPhase) -> v1::Migration {
        self.until_of("migrations/1", phase).await
    }

    async fn until_of(&mut self, name: &str, phase: v1::MigrationPhase) -> v1::Migration {
        for _ in 0..3_000 {
            let migration = self.get_of(name).await;
            if migration.phase() == phase {
                return migration;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("still not {phase:?}: {:?}", self.get_of(name).await)
    }

    async fn until_told(&mut self, count: u64) -> v1::Migration {
        for _ in 0..3_000 {
            let migration = self.get().await;
            if migration.members.unwrap().instructed == count {
                return migration;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("{:?}", self.get().await)
    }

    async fn members(&mut self, phase: v1::MemberPhase) -> Vec<String> {
        let parent = "migrations/1".to_owned();
        let request = v1::ListMembersRequest { parent, phases: vec![phase as i32], ..Default::default() };
        let page = self.migrations.list_members(request).await.unwrap().into_inner();
        page.members.into_iter().map(|member| member.device_id).collect()
    }

    async fn register_all(&self, devices: &[String], hub: &str) {
        for registration_id in devices.iter().cloned() {
            let (dps, hub) = (DPS.to_owned(), hub.to_owned());
            self.world.run(Command::Place { dps, registration_id, hub }).await;
        }
    }

    /// Waits until DPS was told this hub of every device.
    async fn told(&mut self, hub: &str) {
        let wanted = [HostName::new(hub).unwrap()];
        for id in ids("unit-", DEVICES) {
            let id = RegistrationId::new(&id).unwrap();
            let mut tries = 0;
            while self.world.dps.enrollment(&id).await.unwrap().iot_hubs.as_deref() != Some(&wanted[..]) {
                tries += 1;
                assert!(tries < 3_000, "DPS was not told of {id}: {:?}", self.get().await);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Has the first devices register, which come to the hub that DPS was told.
    async fn register(&self, hub: &str, count: u32) {
        for registration_id in ids("unit-", count) {
            let (dps, hub) = (DPS.to_owned(), hub.to_owned());
            self.world.run(Command::Place { dps, registration_id, hub }).await;
        }
    }

    /// Has the enrollment of a device keep it on its hub.
    async fn keep(&self, id: &str) {
        let (id, dps) = (RegistrationId::new(id).unwrap(), &self.world.dps);
        let mut enrollment = dps.enrollment(&id).await.unwrap();
        enrollment.attestation = dps.attestation(&id).await.unwrap();
        enrollment.reprovision_policy = Some(ReprovisionPolicy::never());
        dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    }

    async fn all_on(&self, hub: &str) {
        for id in ids("unit-", DEVICES) {
            assert_eq!(self.world.mapping(&id).await.hub, hub, "{id}");
        }
    }

    /// How often enrollments were rewritten: all together, and the one that was most often.
    pub(super) async fn writes(&self) -> (u64, u64) {
        let status = self.world.run(Command::Status).await;
        let number = |name: &str| status["dps"][0][name].as_u64().unwrap();
        (number("rewrites"), number("rewrites_most"))
    }

    /// Waits until so many devices are connected to a hub.
    pub(super) async fn connected(&self, hub: usize, count: u32) {
        let mut tries = 0;
        loop {
            let status = self.world.run(Command::Status).await;
            if status["hubs"][hub]["connected"] == count {
                return;
            }
            tries += 1;
            assert!(tries < 6_000, "{status}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Calls that Azure has answered well.
    pub(super) fn calls(&self, operation: &'static str) -> u64 {
        self.world.azure.calls().get(&(operation, 200)).copied().unwrap_or(0)
    }

    pub(super) async fn stop(self) {
        assert_eq!(self.world.throttled(), 0, "within the quotas");
        self.world.node.directory().newest().recount().unwrap();
        self.world.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn azure_follows_a_cut_over() {
    let mut moves = Moves::start().await;
    moves.evacuate().await;
    moves.until(v1::MigrationPhase::Settling).await;
    moves.all_on(HUBS[1]).await;
    moves.told(HUBS[1]).await;
    // DPS names the old hub of each until it registers: nothing of that is believed.
    let sweep = moves.world.sweep(v1::StartSweepRequest::default()).await;
    assert_eq!((sweep.repaired, sweep.adopted), (0, 0), "{sweep:?}");
    moves.all_on(HUBS[1]).await;
    let settling = moves.get().await;
    assert_eq!(settling.members.unwrap().arrived, u64::from(DEVICES), "none has been seen there");

    moves.register(HUBS[1], DEVICES - 1).await;
    while moves.get().await.members.unwrap().settled < u64::from(DEVICES) - 1 {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(moves.get().await.phase(), v1::MigrationPhase::Settling, "one has not come");
    moves.register(HUBS[1], DEVICES).await;
    let done = moves.until(v1::MigrationPhase::Completed).await;
    assert_eq!(done.outcomes.unwrap().settled, u64::from(DEVICES));
    assert_eq!(moves.writes().await, (u64::from(DEVICES), 1), "each enrollment was written once");
    // Ten in a call, but for those that were put off meanwhile.
    let calls = moves.calls("dps.enrollment.bulk");
    assert!(calls <= u64::from(DEVICES) / 5, "{calls} calls");
    moves.all_on(HUBS[1]).await;
    moves.stop().await;
}

/// Calls with several enrollments are refused as a whole. Then those that were in them go one by one, so that the one that is
/// meant holds up no other.
#[tokio::test(flavor = "multi_thread")]
async fn an_enrollment_that_dps_refuses_holds_up_no_other() {
    let mut moves = Moves::start().await;
    moves.world.run(fail("dps.enrollment.bulk", 400, None, 2)).await;
    moves.hand_over(v1::MigrationSpec::default()).await;
    let mut tries = 0;
    while moves.writes().await.0 < u64::from(DEVICES) - 1 {
        tries += 1;
        assert!(tries < 3_000, "{:?} written, {:?}", moves.writes().await, moves.get().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    assert_eq!(moves.writes().await.1, 1, "each once");
    let calls = moves.calls("dps.enrollment.bulk");
    let some_alone = u64::from(DEVICES) / 10 + 5..u64::from(DEVICES) - 10;
    assert!(some_alone.contains(&calls), "{calls} calls: only those that were refused together go alone");
    moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_provisioning_service_holds_up_no_other() {
    const SILENT: &str = "0ne00000002";
    let mut moves = Moves::start().await;
    let path = moves.world.folder.path().join(SILENT_DPS);
    let silent = v1::DesiredScope {
        name: SILENT.to_owned(),
        service_host: Some(SILENT_DPS.to_owned()),
        credential_ref: Some(format!("file:{}", path.display())),
        linked_hubs: Some(v1::DesiredLinkedHubs {
            hubs: HUBS[..2].iter().map(ToString::to_string).collect(),
        }),
        ..Default::default()
    };
    let desired = Some(v1::DesiredTopology { scopes: vec![silent], ..Default::default() });
    moves.world.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    moves.world.assign_in(SILENT, "silent-", HUBS[0], 1_000).await;
    for (number, scope) in [(1, SILENT), (2, SCOPE)] {
        let selector =
            v1::DeviceSelector { hub: HUBS[0].to_owned(), scope: scope.to_owned(), ..Default::default() };
        moves.begin(number, selector, v1::MigrationSpec::default()).await;
    }
    // Four seconds for each of those who are asked about side by side would be a minute for one pass.
    let told = tokio::time::timeout(Duration::from_secs(30), moves.told(HUBS[1]));
    told.await.expect("one handover waits for the other's provisioning service");
    moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn azure_follows_a_rollback() {
    let mut moves = Moves::start().await;
    moves.evacuate().await;
    moves.told(HUBS[1]).await;
    let request = v1::RollBackMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    moves.migrations.roll_back_migration(request).await.unwrap();
    moves.all_on(HUBS[0]).await;
    let done = moves.until(v1::MigrationPhase::RolledBack).await;
    assert_eq!(done.outcomes.unwrap().rolled_back, u64::from(DEVICES));
    moves.told(HUBS[0]).await;
    assert_eq!(
        moves.writes().await,
        (2 * u64::from(DEVICES), 2),
        "each enrollment was written there and back"
    );
    moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_are_online_are_known_to_be_before_they_have_come() {
    let mut moves = Moves::start().await;
    let items = ids("unit-", DEVICES).map(|device_id| v1::DeviceAssignment {
        device_id,
        status: v1::MappingStatus::Enrolling as i32,
        ..Default::default()
    });
    let request = v1::BatchAssignRequest { items: items.collect(), ..Default::default() };
    moves.world.client.batch_assign(request).await.unwrap();
    moves.hand_over(v1::MigrationSpec::default()).await;
    moves.told(HUBS[1]).await;
    for id in ids("unit-", DEVICES) {
        let mut tries = 0;
        while moves.world.mapping(&id).await.status() != v1::MappingStatus::Assigned {
            tries += 1;
            assert!(tries < 1_000, "{:?}", moves.world.mapping(&id).await);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    moves.all_on(HUBS[0]).await;
    let members = moves.get().await.members.unwrap();
    assert_eq!(members.instructed, u64::from(DEVICES), "they are members as before");
    moves.register(HUBS[1], DEVICES).await;
    moves.settled(DEVICES).await;
    moves.all_on(HUBS[1]).await;
    moves.complete(0).await.unwrap();
    moves.until(v1::MigrationPhase::Completed).await;
    moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn each_device_of_a_handover_is_where_it_was_until_it_has_registered() {
    let mut moves = Moves::start().await;
    let before = moves.world.mapping(&ids("unit-", 1).next().unwrap()).await.epoch;
    moves.hand_over(v1::MigrationSpec::default()).await;
    moves.told(HUBS[1]).await;
    // DPS was told, and no device has registered yet.
    moves.all_on(HUBS[0]).await;
    let told = moves.get().await.members.unwrap();
    assert_eq!((told.instructed, told.settled), (u64::from(DEVICES), 0));
    moves.register(HUBS[1], DEVICES - 2).await;
    moves.settled(DEVICES - 2).await;
    for (n, id) in ids("unit-", DEVICES).enumerate() {
        let mapping = moves.world.mapping(&id).await;
        let has_come = n < DEVICES as usize - 2;
        assert_eq!(
            (mapping.hub.as_str(), mapping.epoch),
            if has_come { (HUBS[1], before + 1) } else { (HUBS[0], before) }
        );
        assert_eq!(mapping.origin() == v1::Origin::Migrated, has_come);
    }
    let refused = moves.complete(1).await.unwrap_err();
    assert!(refused.message().contains("2 members"), "{refused:?}");
    // A report is another way to learn that a device has come.
    moves.register(HUBS[1], DEVICES - 1).await;
    let late = ids("unit-", DEVICES).nth(DEVICES as usize - 2).unwrap();
    let report = v1::ReportRequest {
        device_id: late,
        hub: HUBS[0].to_owned(),
        epoch: before,
        observation: v1::HubObservation::NotFound as i32,
    };
    moves.world.client.report(report).await.unwrap();
    moves.settled(DEVICES - 1).await;
    let done = match moves.complete(1).await {
        Ok(_) => moves.until(v1::MigrationPhase::Completed).await,
        Err(refused) => panic!("{refused:?}"),
    };
    let outcomes = done.outcomes.unwrap();
    assert_eq!((outcomes.settled, outcomes.stragglers), (u64::from(DEVICES) - 1, 1));
    assert_eq!(moves.writes().await, (u64::from(DEVICES), 1), "each enrollment was written once");
    moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handover_is_rolled_back_as_devices_return() {
    let mut moves = Moves::start().await;
    moves.hand_over(v1::MigrationSpec::default()).await;
    moves.told(HUBS[1]).await;
    moves.register(HUBS[1], 20).await;
    moves.settled(20).await;
    moves.roll_back(false).await;
    // Who has come stays until it is seen to be back; who has not is back already.
    moves.told(HUBS[0]).await;
    for (n, id) in ids("unit-", DEVICES).enumerate() {
        assert_eq!(moves.world.mapping(&id).await.hub, HUBS[usize::from(n < 20)]);
    }
    assert_eq!(moves.get().await.phase(), v1::MigrationPhase::RollingBack);
    moves.register(HUBS[0], 20).await;
    let done = moves.until(v1::MigrationPhase::RolledBack).await;
    assert_eq!(done.outcomes.unwrap().rolled_back, u64::from(DEVICES));
    moves.all_on(HUBS[0]).await;
    assert_eq!(
        moves.writes().await,
        (2 * u64::from(DEVICES), 2),
        "each enrollment was written there and back"
    );
    moves.stop().await;
}

/// What an enrollment says, and what was last heard, is not where a device is: who was told its target is looked for.
#[tokio::test(flavor = "multi_thread")]
async fn who_came_unseen_before_a_rollback_is_waited_for() {
    let mut moves = Moves::start().await;
    moves.hand_over(v1::MigrationSpec::default()).await;
    moves.told(HUBS[1]).await;
    // They come, and before anybody has looked the others are called back.
    moves.register(HUBS[1], 20).await;
    moves.roll_back(false).await;
    moves.settled(20).await;
    let mut tries = 0;
    while moves.get().await.members.unwrap().instructed > 0 {
        tries += 1;
        assert!(tries < 3_000, "{:?}", moves.get().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let returning = moves.get().await;
    assert_eq!(
        (returning.phase(), returning.members.unwrap().settled),
        (v1::MigrationPhase::RollingBack, 20)
    );
    moves.told(HUBS[0]).await;
    moves.register(HUBS[0], 20).await;
    let done = moves.until(v1::MigrationPhase::RolledBack).await;
    assert_eq!(done.outcomes.unwrap().rolled_back, u64::from(DEVICES));
    moves.all_on(HUBS[0]).await;
    moves.stop().await;
}

/// Somebody has decided that a device stays where it is: the others are moved, and people are told.
#[tokio::test(flavor = "multi_thread")]
async fn who_cannot_be_sent_is_told_of() {
    let mut moves = Moves::start().await;
    moves.keep(&ids("unit-", 1).next().unwrap()).await;
    moves.hand_over(v1::MigrationSpec::default()).await;
    let why = |migration: &v1::Migration| {
        let told = migration.history.iter().find(|change| change.reason.contains("re-provisioning policy"));
        told.map(|change| change.reason.clone())
    };
    let mut tries = 0;
    while why(&moves.get().await).is_none() {
        tries += 1;
        assert!(tries < 3_000, "{:?}", moves.get().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let migration = moves.get().await;
    assert!(why(&migration).unwrap().contains("`unit-"), "{:?}", migration.history);
    // Those that stood in one call with it are told a little later.
    let mut tries = 0;
    while moves.get().await.members.unwrap().staged != 1 {
        tries += 1;
        assert!(tries < 3_000, "the others are told: {:?}", moves.get().await);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let parent = "migrations/1".to_owned();
    let request = v1::ListMembersRequest { parent, ..Default::default() };
    // Other members may show a spent budget for a moment.
    let only_blocked = berth_tests::process::eventually(|| async {
        let mut members =
            moves.migrations.clone().list_members(request.clone()).await.unwrap().into_inner().members;
        members.retain(|member| !member.hindrance.is_empty());
        members.pop().filter(|_| members.is_empty())
    });
    let kept = only_blocked.await.expect("exactly one member is blocked");
    assert_eq!(kept.device_id, ids("unit-", 1).next().unwrap());
    assert!(kept.hindrance.contains("re-provisioning policy"), "{kept:?}");
    moves.stop().await;
}

/// Somebody has decided so after it was told where it goes. It has not gone, and will not.
#[tokio::test(flavor = "multi_thread")]
async fn who_is_kept_on_its_hub_holds_up_no_rollback() {
    for at_once in [false, true] {
        let mut moves = Moves::start().await;
        moves.hand_over(v1::MigrationSpec::default()).await;
        moves.told(HUBS[1]).await;
        moves.keep(&ids("unit-", 1).next().unwrap()).await;
        moves.roll_back(at_once).await;
        let done = moves.until(v1::MigrationPhase::RolledBack).await;
        assert_eq!(done.outcomes.unwrap().rolled_back, u64::from(DEVICES));
        moves.all_on(HUBS[0]).await;
        moves.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handover_is_rolled_back_at_once_where_that_is_asked_for() {
    let mut moves = Moves::start().await;
    moves.hand_over(v1::MigrationSpec::default()).await;
    moves.told(HUBS[1]).await;
    moves.register(HUBS[1], 20).await;
    moves.settled(20).await;
    moves.roll_back(true).await;
    let done = moves.until(v1::MigrationPhase::RolledBack).await;
    assert_eq!(done.outcomes.unwrap().rolled_back, u64::from(DEVICES));
    moves.all_on(HUBS[0]).await;
    moves.told(HUBS[0]).await;
    moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_automatic_handover_goes_wave_by_wave_and_stops_when_too_many_are_late() {
    let mut moves = Moves::start().await;
    let size = |size| v1::WaveSize { size: Some(size) };
    let ramp = v1::MigrationRamp {
        ready_basis_points: Some(9_000),
        abort: Some(v1::AbortRule {
            late_basis_points: Some(5_000),
            late_after: Some(prost_types::Duration { seconds: 1_800, nanos: 0 }),
            ..Default::default()
        }),
        ..Default::default()
    };
    let spec = v1::MigrationSpec {
        waves: vec![size(v1::wave_size::Size::Devices(10)), size(v1::wave_size::Size::Rest(v1::WaveRest {}))],
        automatic: true,
        ramp: Some(ramp),
        ..Default::default()
    };
    moves.hand_over(spec).await;
    let canary = moves.until_told(10).await;
    assert_eq!((canary.phase(), canary.waves[1].released), (v1::MigrationPhase::Moving, false));
    // The first ten that were staged: the devices are staged by their keys' pages, so the members tell which.
    let mut members = moves.members(v1::MemberPhase::Instructed).await;
    assert_eq!(members.len(), 10);
    let last = members.split_off(8);
    moves.register_all(&members, HUBS[1]).await;
    moves.settled(8).await;
    assert!(!moves.get().await.waves[1].released, "8 of 10 are not 90 %");
    moves.register_all(&last, HUBS[1]).await;
    moves.until_told(50).await;
    // None of the rest comes: half of all that are on their way are late.
    moves.world.clock.advance(Duration::from_secs(1_800));
    let paused = moves.until(v1::MigrationPhase::Paused).await;
    let why = paused.history.last().unwrap();
    assert!(why.reason.contains("50 of 60 devices have not come"), "{why:?}");
    assert_eq!(moves.writes().await, (u64::from(DEVICES), 1), "each enrollment was written once");
    // Who was told may come all the same.
    let late = moves.members(v1::MemberPhase::Instructed).await;
    moves.register_all(&late, HUBS[1]).await;
    moves.settled(DEVICES).await;
    let request = v1::ResumeMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    moves.migrations.resume_migration(request).await.unwrap();
    moves.until(v1::MigrationPhase::Completed).await;
    moves.stop().await;
}
