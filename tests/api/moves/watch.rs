//! The `WatchMigration` stream.

use std::time::{Duration, Instant};

use tonic::Streaming;

use super::*;

async fn watch(test: &mut MigrationNode, name: &str) -> Streaming<v1::WatchMigrationResponse> {
    let request = v1::WatchMigrationRequest { name: name.to_owned() };
    test.migrations.watch_migration(request).await.unwrap().into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn watch_streams_progress_until_migration_ends() {
    let mut test = MigrationNode::start(40).await;
    test.create(hub_cut_over()).await;
    let start = Instant::now();
    let mut responses = watch(&mut test, "migrations/1").await;
    let first = responses.message().await.unwrap().unwrap();
    assert_eq!(first.migration.as_ref().map(v1::Migration::phase), Some(v1::MigrationPhase::Planned));

    test.stage_selected("migrations/1").await;
    test.wait_for_phase("migrations/1", v1::MigrationPhase::Staged).await;
    let until_staged = async {
        loop {
            let response = responses.message().await.unwrap().unwrap();
            assert!(start.elapsed() >= Duration::from_secs(1), "updates must be at least one second apart");
            // Slow staging produces intermediate updates.
            if response.migration.as_ref().map(v1::Migration::phase) == Some(v1::MigrationPhase::Staged) {
                return response;
            }
        }
    };
    let staged =
        tokio::time::timeout(Duration::from_secs(60), until_staged).await.expect("no update in phase Staged");
    let migration = staged.migration.unwrap();
    assert_eq!((migration.phase(), migration.population), (v1::MigrationPhase::Staged, 40));
    assert!(staged.header.unwrap().revision > first.header.unwrap().revision);

    test.start_migration("migrations/1").await;
    test.complete("migrations/1").await;
    let mut last = migration;
    while let Some(response) = responses.message().await.unwrap() {
        let migration = response.migration.unwrap();
        assert!(migration.revision >= last.revision);
        last = migration;
    }
    assert_eq!(last.phase(), v1::MigrationPhase::Completed, "the stream ends with the migration, not before");

    // Watching a finished migration yields one message.
    let responses: Vec<_> = watch(&mut test, "migrations/1").await.collect().await;
    assert_eq!(responses.len(), 1);
    let unknown = v1::WatchMigrationRequest { name: "migrations/9".to_owned() };
    assert_eq!(expect_error(test.migrations.watch_migration(unknown).await).0, Code::NotFound);
    let malformed = v1::WatchMigrationRequest { name: "9".to_owned() };
    assert_eq!(expect_error(test.migrations.watch_migration(malformed).await).0, Code::InvalidArgument);
    test.server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shutdown_ends_watch_streams_promptly() {
    let mut test = MigrationNode::start(1).await;
    test.create(hub_cut_over()).await;
    let mut responses = watch(&mut test, "migrations/1").await;
    responses.message().await.unwrap().unwrap();
    let start = Instant::now();
    let reader = tokio::spawn(async move { (responses.message().await, start.elapsed()) });
    test.server.stop().await;
    let (result, elapsed) = reader.await.unwrap();
    let status = result.expect_err("a shutdown must end the stream with an error");
    assert_eq!(status.code(), Code::Unavailable, "{status}");
    assert!(elapsed < Duration::from_secs(4), "the stream stayed open for {elapsed:?}");
}
