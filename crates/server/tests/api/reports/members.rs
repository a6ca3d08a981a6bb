//! Members of a handover that no provisioning service knows: a gateway misses them, and their other hub has them.

use std::time::Duration;

use berth_core::reconcile::IdentitySeen;
use berth_proto::v1;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_proto::v1::{HubObservation, MigrationPhase, ReportFinding};
use tonic::Code;
use tonic::transport::Channel;

use super::stage::{Stage, hub_of};
use crate::{HUB_1, HUB_2};

const NAME: &str = "migrations/1";

async fn get(migrations: &mut MigrationServiceClient<Channel>) -> v1::Migration {
    let request = v1::GetMigrationRequest { name: NAME.to_owned(), ..Default::default() };
    migrations.get_migration(request).await.unwrap().into_inner().migration.unwrap()
}

/// Writes down a handover of all that is on the first hub, and has it staged.
async fn hand_over(migrations: &mut MigrationServiceClient<Channel>) {
    let selector = v1::DeviceSelector { hub: HUB_1.to_owned(), ..Default::default() };
    let target = v1::migration_place::Place::Hub(HUB_2.to_owned());
    let spec = v1::MigrationSpec {
        population: Some(v1::migration_spec::Population::Selector(selector)),
        target: Some(v1::MigrationPlace { place: Some(target) }),
        ..Default::default()
    };
    let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
    migrations.create_migration(request).await.unwrap();
    let start = v1::StageMigrationStart { name: NAME.to_owned(), ..Default::default() };
    let message = Some(v1::stage_migration_request::Message::Start(start));
    let messages = futures_util::stream::iter([v1::StageMigrationRequest { message }]);
    migrations.stage_migration(messages).await.unwrap();
    while get(migrations).await.phase() != MigrationPhase::Staged {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_nobody_sends_comes_by_a_report() {
    let mut stage = Stage::start().await;
    let epoch = stage.bench.assign("loner", HUB_1).await.epoch;
    let uri = format!("http://{}", stage.bench.node.addresses().client);
    let mut migrations = MigrationServiceClient::connect(uri).await.unwrap();
    hand_over(&mut migrations).await;

    // That nobody can send it is said before it begins, and afterwards where people look.
    let start = v1::StartMigrationRequest { name: NAME.to_owned(), ..Default::default() };
    let refused = migrations.start_migration(start.clone()).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition, "{refused:?}");
    let start = v1::StartMigrationRequest { accept_no_lever: true, ..start };
    migrations.start_migration(start).await.unwrap();
    let request = v1::ListMembersRequest { parent: NAME.to_owned(), ..Default::default() };
    let members = migrations.list_members(request).await.unwrap().into_inner().members;
    assert_eq!(members[0].straggler_reason(), v1::StragglerReason::NoLever);
    let is_told = |migration: &v1::Migration| {
        migration.history.iter().any(|change| change.reason.contains("affects `loner`"))
    };
    let mut tries = 0;
    while !is_told(&get(&mut migrations).await) {
        tries += 1;
        assert!(tries < 3_000, "{:?}", get(&mut migrations).await.history);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    stage.authority.identity("loner", Ok(IdentitySeen::Missing));
    let missed = stage.report("loner", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((missed.finding(), hub_of(&missed)), (ReportFinding::NotVerified, HUB_1), "{missed:?}");
    assert!(missed.problem.contains(HUB_2), "{}", missed.problem);
    stage.authority.identity("loner", Ok(IdentitySeen::Enabled));
    stage.clock.advance(Duration::from_secs(10));
    // The gateway is mistaken: its hub has it, though the identity at the other one is made already.
    let there = stage.report("loner", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((there.finding(), hub_of(&there)), (ReportFinding::Confirmed, HUB_1), "{there:?}");
    stage.authority.gone_from(HUB_1, "loner");
    stage.clock.advance(Duration::from_secs(10));
    let come = stage.report("loner", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((come.finding(), hub_of(&come)), (ReportFinding::Changed, HUB_2), "{come:?}");
    assert_eq!(stage.authority.registrations(), 0, "there is no provisioning service to ask");
    stage.stop().await;
}
