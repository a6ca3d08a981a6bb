//! A repeated request ID returns the first outcome.

use berth_proto::v1;
use berth_proto::v1::stage_migration_request::Message;
use futures_util::stream;
use tonic::Code;

use super::{Moves, everybody};
use crate::{refused, request_id};

/// Cancels a migration and forgets it three times under one request ID.
async fn forget_repeatedly(moves: &mut Moves, name: &str) {
    let cancel = v1::CancelMigrationRequest { name: name.to_owned(), ..Default::default() };
    moves.migrations.cancel_migration(cancel).await.unwrap();
    let expected_revision = moves.until(name, v1::MigrationPhase::Cancelled).await.revision;
    let (request_id, name) = (request_id(), name.to_owned());
    let request = v1::ForgetMigrationRequest { request_id, name, expected_revision, ..Default::default() };
    let forget = |request: v1::ForgetMigrationRequest| {
        let mut client = moves.migrations.clone();
        async move { client.forget_migration(request).await }
    };
    let (first, concurrent) = tokio::join!(forget(request.clone()), forget(request.clone()));
    let revision = moves.bench.node.directory().newest().revision().0;
    for response in [first, concurrent, forget(request.clone()).await] {
        assert_eq!(response.unwrap().into_inner().header.unwrap().revision, revision);
    }
    let reused = v1::ForgetMigrationRequest { name: "migrations/99".to_owned(), ..request.clone() };
    assert_eq!(refused(forget(reused).await).1.reason(), "REQUEST_ID_REUSED");
    let without_id = v1::ForgetMigrationRequest { request_id: String::new(), ..request };
    assert_eq!(refused(forget(without_id).await).0, Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn repeats_succeed_after_the_migration_is_forgotten() {
    let mut moves = Moves::start(2_500).await;
    let empty = moves.create(everybody()).await.name;
    forget_repeatedly(&mut moves, &empty).await;

    let name = moves.create(everybody()).await.name;
    let start =
        v1::StageMigrationStart { request_id: request_id(), name: name.clone(), ..Default::default() };
    let stage = [v1::StageMigrationRequest { message: Some(Message::Start(start)) }];
    moves.migrations.stage_migration(stream::iter(stage.clone())).await.unwrap();
    moves.until(&name, v1::MigrationPhase::Staged).await;
    forget_repeatedly(&mut moves, &name).await;
    moves.migrations.stage_migration(stream::iter(stage)).await.unwrap();
    moves.bench.stop().await;
}
