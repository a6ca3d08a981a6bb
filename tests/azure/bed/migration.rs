//! A bed that starts and follows migrations through the API.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_azure::dps::ReprovisionPolicy;
use berth_azure::id::{HostName, RegistrationId};
use berth_client::v1;
use berth_emulator::{Clock as _, Command};
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_tests::emulator::EmulatorBuilder;
use berth_tests::process::eventually;
use tonic::transport::Channel;

use crate::bed::{AzureBed, DPS, HUBS, emulator, ids};

pub const DEVICES: u32 = 60;

/// A test bed with a migration client. Methods act on `migrations/1` unless they take a name or number.
pub(crate) struct MigrationTest {
    pub(crate) bed: AzureBed,
    pub(crate) migrations: MigrationServiceClient<Channel>,
}

impl MigrationTest {
    /// Starts with [`DEVICES`] devices on the first hub, in both the directory and Azure.
    pub async fn start() -> Self {
        Self::with_emulator(emulator()).await
    }

    pub async fn with_emulator(emulator: EmulatorBuilder) -> Self {
        let bed = AzureBed::start(emulator).await;
        bed.seed_and_assign("unit-", HUBS[0], DEVICES).await;
        // Make later writes newer than the seeded registrations.
        bed.clock.advance(Duration::from_secs(300));
        Self::new(bed)
    }

    pub(crate) fn new(bed: AzureBed) -> Self {
        Self { migrations: MigrationServiceClient::new(bed.node.channel()), bed }
    }

    pub async fn evacuate(&mut self) {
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

    /// Starts a migration of all devices on the first hub to the second.
    pub(crate) async fn start_handover(&mut self, spec: v1::MigrationSpec) {
        let selector = v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
        self.start_migration(1, selector, spec).await;
    }

    pub(crate) async fn start_handover_accepting(&mut self, kinds: &[&str]) {
        let accept = kinds.iter().map(ToString::to_string).collect();
        self.start_handover(v1::MigrationSpec { accept, ..Default::default() }).await;
    }

    /// Creates, stages and starts `migrations/{number}`, with the second hub as its target.
    pub async fn start_migration(
        &mut self,
        number: u32,
        selector: v1::DeviceSelector,
        spec: v1::MigrationSpec,
    ) {
        let hub = |name: &str| {
            Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(name.to_owned())) })
        };
        let spec = v1::MigrationSpec {
            population: Some(v1::migration_spec::Population::Selector(selector)),
            target: hub(HUBS[1]),
            ..spec
        };
        let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
        let migration =
            self.migrations.create_migration(request).await.unwrap().into_inner().migration.unwrap();
        assert_eq!(migration.name, format!("migrations/{number}"));
        if migration.spec.is_some_and(|spec| spec.automatic) {
            return;
        }
        let start = v1::StageMigrationStart { name: migration.name.clone(), ..Default::default() };
        let message = Some(v1::stage_migration_request::Message::Start(start));
        let request = futures_util::stream::iter([v1::StageMigrationRequest { message }]);
        self.migrations.stage_migration(request).await.unwrap();
        self.wait_for_phase_of(&migration.name, v1::MigrationPhase::Staged).await;
        let request = v1::StartMigrationRequest { name: migration.name, ..Default::default() };
        self.migrations.start_migration(request).await.unwrap();
    }

    pub(crate) async fn complete(&mut self, stragglers_max: u64) -> Result<v1::Migration, tonic::Status> {
        let name = "migrations/1".to_owned();
        let request = v1::CompleteMigrationRequest { name, stragglers_max, ..Default::default() };
        Ok(self.migrations.complete_migration(request).await?.into_inner().migration.unwrap())
    }

    pub(crate) async fn roll_back(&mut self, at_once: bool) {
        let name = "migrations/1".to_owned();
        let request = v1::RollBackMigrationRequest { name, at_once, ..Default::default() };
        self.migrations.roll_back_migration(request).await.unwrap();
    }

    pub(crate) async fn wait_for_settled(&mut self, count: u32) {
        let mut tries = 0;
        while self.get().await.members.unwrap().settled < u64::from(count) {
            tries += 1;
            assert!(tries < 3_000, "{:?}", self.get().await);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) async fn get(&mut self) -> v1::Migration {
        self.get_by_name("migrations/1").await
    }

    async fn get_by_name(&mut self, name: &str) -> v1::Migration {
        let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
        self.migrations.get_migration(request).await.unwrap().into_inner().migration.unwrap()
    }

    pub(crate) async fn wait_for_phase(&mut self, phase: v1::MigrationPhase) -> v1::Migration {
        self.wait_for_phase_of("migrations/1", phase).await
    }

    pub async fn wait_for_phase_of(&mut self, name: &str, phase: v1::MigrationPhase) -> v1::Migration {
        for _ in 0..3_000 {
            let migration = self.get_by_name(name).await;
            if migration.phase() == phase {
                return migration;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("still not {phase:?}: {:?}", self.get_by_name(name).await)
    }

    pub async fn wait_for_instructed(&mut self, count: u64) -> v1::Migration {
        for _ in 0..3_000 {
            let migration = self.get().await;
            if migration.members.unwrap().instructed == count {
                return migration;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        panic!("{:?}", self.get().await)
    }

    pub async fn members(&mut self, phase: v1::MemberPhase) -> Vec<String> {
        let parent = "migrations/1".to_owned();
        let request = v1::ListMembersRequest { parent, phases: vec![phase as i32], ..Default::default() };
        let page = self.migrations.list_members(request).await.unwrap().into_inner();
        page.members.into_iter().map(|member| member.device_id).collect()
    }

    pub async fn register_all(&self, devices: &[String], hub: &str) {
        for registration_id in devices.iter().cloned() {
            let (dps, hub) = (DPS.to_owned(), hub.to_owned());
            self.bed.run(Command::Place { dps, registration_id, hub }).await;
        }
    }

    /// Waits until every device's enrollment names `hub`.
    pub async fn wait_for_enrollments(&mut self, hub: &str) {
        let expected = [HostName::new(hub).unwrap()];
        for id in ids("unit-", DEVICES) {
            let id = RegistrationId::new(&id).unwrap();
            let mut tries = 0;
            while self.bed.dps.enrollment(&id).await.unwrap().iot_hubs.as_deref() != Some(&expected[..]) {
                tries += 1;
                assert!(tries < 3_000, "the enrollment of {id} was not updated: {:?}", self.get().await);
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }

    /// Registers the first `count` devices on `hub`.
    pub async fn register(&self, hub: &str, count: u32) {
        for registration_id in ids("unit-", count) {
            let (dps, hub) = (DPS.to_owned(), hub.to_owned());
            self.bed.run(Command::Place { dps, registration_id, hub }).await;
        }
    }

    pub async fn disable_reprovisioning(&self, id: &str) {
        let (id, dps) = (RegistrationId::new(id).unwrap(), &self.bed.dps);
        let mut enrollment = dps.enrollment(&id).await.unwrap();
        enrollment.attestation = dps.attestation(&id).await.unwrap();
        enrollment.reprovision_policy = Some(ReprovisionPolicy::never());
        dps.put_enrollment(&enrollment, &IfMatch::Any).await.unwrap();
    }

    /// Waits until a pending member shows a reason that contains `text`, and returns that member.
    pub async fn wait_for_reason(&mut self, text: &str) -> String {
        let request = v1::ListMembersRequest { parent: "migrations/1".to_owned(), ..Default::default() };
        let found = eventually(|| async {
            let page = self.migrations.clone().list_members(request.clone()).await.unwrap().into_inner();
            page.members.into_iter().find(|member| member.hindrance.contains(text))
        });
        match found.await {
            Some(member) => member.device_id,
            None => panic!("no member shows `{text}`: {:?}", self.migrations.list_members(request).await),
        }
    }

    /// Restarts the node, so that a new term begins.
    pub async fn restart(self) -> Self {
        Self::new(self.bed.restart().await)
    }

    pub async fn assert_all_on(&self, hub: &str) {
        for id in ids("unit-", DEVICES) {
            assert_eq!(self.bed.mapping(&id).await.hub, hub, "{id}");
        }
    }

    /// Returns the total number of enrollment updates and the maximum for any one enrollment.
    pub(crate) async fn enrollment_writes(&self) -> (u64, u64) {
        let status = self.bed.run(Command::Status).await;
        let number = |name: &str| status["dps"][0][name].as_u64().unwrap();
        (number("rewrites"), number("rewrites_most"))
    }

    /// Waits until `count` devices are connected to `HUBS[hub]`.
    pub(crate) async fn wait_for_connected(&self, hub: usize, count: u32) {
        let mut tries = 0;
        loop {
            let status = self.bed.run(Command::Status).await;
            if status["hubs"][hub]["connected"] == count {
                return;
            }
            tries += 1;
            assert!(tries < 6_000, "{status}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    /// Counts the successful Azure calls of an operation.
    pub(crate) fn calls(&self, operation: &'static str) -> u64 {
        self.bed.azure.calls().get(&(operation, 200)).copied().unwrap_or(0)
    }

    pub(crate) async fn stop(self) {
        assert_eq!(self.bed.throttled(), 0, "Azure throttled a call");
        self.bed.stop().await;
    }
}
