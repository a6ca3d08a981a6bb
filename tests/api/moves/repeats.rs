//! A repeated request ID returns the first outcome.

use berth_proto::v1;
use berth_proto::v1::stage_migration_request::Message;
use futures_util::stream;
use tonic::Code;

use super::{MigrationNode, hub_cut_over};
use crate::{expect_error, request_id};

/// Cancels a migration and forgets it three times under one request ID.
async fn forget_repeatedly(test: &mut MigrationNode, name: &str) {
    let cancel = v1::CancelMigrationRequest { name: name.to_owned(), ..Default::default() };
    test.migrations.cancel_migration(cancel).await.unwrap();
    let expected_revision = test.wait_for_phase(name, v1::MigrationPhase::Cancelled).await.revision;
    let (request_id, name) = (request_id(), name.to_owned());
    let request = v1::ForgetMigrationRequest { request_id, name, expected_revision, ..Default::default() };
    let forget = |request: v1::ForgetMigrationRequest| {
        let mut client = test.migrations.clone();
        async move { client.forget_migration(request).await }
    };
    let (first, concurrent) = tokio::join!(forget(request.clone()), forget(request.clone()));
    let revision = test.server.node.directory().newest().revision().0;
    for response in [first, concurrent, forget(request.clone()).await] {
        assert_eq!(response.unwrap().into_inner().header.unwrap().revision, revision);
    }
    let reused = v1::ForgetMigrationRequest { name: "migrations/99".to_owned(), ..request.clone() };
    assert_eq!(expect_error(forget(reused).await).1.reason(), "REQUEST_ID_REUSED");
    let without_id = v1::ForgetMigrationRequest { request_id: String::new(), ..request };
    assert_eq!(expect_error(forget(without_id).await).0, Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn repeats_succeed_after_the_migration_is_forgotten() {
    let mut test = MigrationNode::start(2_500).await;
    let empty = test.create(hub_cut_over()).await.name;
    forget_repeatedly(&mut test, &empty).await;

    let name = test.create(hub_cut_over()).await.name;
    let start =
        v1::StageMigrationStart { request_id: request_id(), name: name.clone(), ..Default::default() };
    let stage = [v1::StageMigrationRequest { message: Some(Message::Start(start)) }];
    test.migrations.stage_migration(stream::iter(stage.clone())).await.unwrap();
    test.wait_for_phase(&name, v1::MigrationPhase::Staged).await;
    forget_repeatedly(&mut test, &name).await;
    test.migrations.stage_migration(stream::iter(stage)).await.unwrap();
    test.server.stop().await;
}
