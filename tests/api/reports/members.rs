//! Reports for handover members. Without a scope, only the hubs can show that a member has arrived.

use std::time::Duration;

use berth_core::reconcile::ObservedIdentity;
use berth_proto::v1;
use berth_proto::v1::migration_service_client::MigrationServiceClient;
use berth_proto::v1::{HubObservation, MigrationPhase, ReportFinding};
use tonic::Code;
use tonic::transport::Channel;

use super::bed::{MockAzureBed, assigned, hub_of};
use crate::{HUB_1, HUB_2, HUB_3};

const NAME: &str = "migrations/1";

async fn get(migrations: &mut MigrationServiceClient<Channel>) -> v1::Migration {
    let request = v1::GetMigrationRequest { name: NAME.to_owned(), ..Default::default() };
    migrations.get_migration(request).await.unwrap().into_inner().migration.unwrap()
}

/// Creates and stages a handover of all devices on the first hub.
async fn stage_handover(migrations: &mut MigrationServiceClient<Channel>) {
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
async fn report_detects_arrival_of_unscoped_member() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.server.assign("unscoped", HUB_1).await.epoch;
    let mut migrations = MigrationServiceClient::new(bed.server.node.channel());
    stage_handover(&mut migrations).await;

    // Starting requires `accept_no_lever`. The member list and the history then show the reason.
    let start = v1::StartMigrationRequest { name: NAME.to_owned(), ..Default::default() };
    let error = migrations.start_migration(start.clone()).await.unwrap_err();
    assert_eq!(error.code(), Code::FailedPrecondition, "{error:?}");
    let start = v1::StartMigrationRequest { accept_no_lever: true, ..start };
    migrations.start_migration(start).await.unwrap();
    let request = v1::ListMembersRequest { parent: NAME.to_owned(), ..Default::default() };
    let members = migrations.list_members(request).await.unwrap().into_inner().members;
    assert_eq!(members[0].straggler_reason(), v1::StragglerReason::NoLever);
    let has_reason = |migration: &v1::Migration| {
        migration.history.iter().any(|change| change.reason.contains("affects `unscoped`"))
    };
    let mut tries = 0;
    while !has_reason(&get(&mut migrations).await) {
        tries += 1;
        assert!(tries < 3_000, "{:?}", get(&mut migrations).await.history);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    bed.azure_api.set_identity("unscoped", Ok(ObservedIdentity::Missing));
    let missing = bed.report("unscoped", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((missing.finding(), hub_of(&missing)), (ReportFinding::NotVerified, HUB_1), "{missing:?}");
    assert!(missing.problem.contains(HUB_2), "{}", missing.problem);
    bed.azure_api.set_identity("unscoped", Ok(ObservedIdentity::Enabled));
    bed.clock.advance(Duration::from_secs(10));
    // Both hubs have the identity, so the mapping stays on the source.
    let confirmed = bed.report("unscoped", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((confirmed.finding(), hub_of(&confirmed)), (ReportFinding::Confirmed, HUB_1), "{confirmed:?}");
    // The mock has the identity at every hub. With a second unused copy, Berth could not know which one the device has.
    bed.azure_api.remove_identity(HUB_3, "unscoped");
    bed.azure_api.remove_identity(HUB_1, "unscoped");
    bed.clock.advance(Duration::from_secs(10));
    let arrived = bed.report("unscoped", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!((arrived.finding(), hub_of(&arrived)), (ReportFinding::Changed, HUB_2), "{arrived:?}");
    assert_eq!(bed.azure_api.registration_queries(), 0, "an unscoped device needs no DPS query");
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn arrival_that_a_report_reveals_has_the_evidence_of_dps() {
    let mut bed = MockAzureBed::start().await;
    let epoch = bed.enroll("d-1", HUB_1).await;
    let mut migrations = MigrationServiceClient::new(bed.server.node.channel());
    stage_handover(&mut migrations).await;
    bed.azure_api.set_registration("d-1", Ok(Some(assigned("d-1", HUB_2, None))));
    let arrived = bed.report("d-1", HUB_1, epoch, HubObservation::NotFound).await.unwrap();
    assert_eq!(hub_of(&arrived), HUB_2);
    // Any other evidence would outrank a registration of the next minute.
    assert_eq!(bed.server.get("d-1").await.unwrap().evidence.unwrap().source(), v1::EvidenceSource::Dps);
    bed.stop().await;
}
