//! Tasks that panic. Only a debug build can inject that, while `BERTH_PANIC_DIR` has a file with the task's name.
#![cfg(debug_assertions)]

use berth_proto::v1;
use berth_tests::azure::{Azure, device};
use berth_tests::final_check::expect_errors;
use berth_tests::process::{Cluster, ClusterOptions, eventually};
use tempfile::TempDir;

use crate::common::binary;
use crate::moves::cut_overs::{HUBS, get_migration};
use crate::moves::handover;

const DEVICES: u64 = 40;
const SECRET: &str = "SharedAccessKey=c2VjcmV0";
const METRIC: &str = r#"berth_condition{kind="TASK_PANICKED"}"#;

struct FaultyCluster {
    cluster: Cluster,
    folder: TempDir,
}

impl FaultyCluster {
    async fn start(nodes: usize, extra_config: String) -> Self {
        let folder = TempDir::new().unwrap();
        let environment = vec![("BERTH_PANIC_DIR".to_owned(), folder.path().display().to_string())];
        let options = ClusterOptions { environment, extra_config, ..ClusterOptions::production() };
        let cluster = Cluster::start(binary(), nodes, options);
        cluster.wait_all_ready().await;
        Self { cluster, folder }
    }

    async fn with_fleet(nodes: usize) -> (Self, Azure) {
        let azure = Azure::start(&HUBS.map(str::to_owned), DEVICES).await;
        let faulty = Self::start(nodes, azure.node_config()).await;
        handover::populate(&faulty.cluster, &azure, DEVICES).await;
        (faulty, azure)
    }

    fn break_task(&self, task: &str) {
        std::fs::write(self.folder.path().join(task), SECRET).unwrap();
    }

    fn mend_task(&self, task: &str) {
        std::fs::remove_file(self.folder.path().join(task)).unwrap();
    }

    /// Waits until the first node reports a panic of `task` for this many nodes.
    async fn await_conditions(&self, task: &str, nodes: usize) {
        let is_shown = eventually(|| async {
            let conditions = self.cluster.status(0).await?.conditions;
            let found = conditions
                .iter()
                .filter(|found| found.kind == "TASK_PANICKED" && found.problem.contains(task));
            (found.count() == nodes).then_some(())
        });
        assert!(is_shown.await.is_some(), "{}", self.cluster.logs());
    }

    async fn await_completion(&self) {
        let completed = eventually(|| async {
            let migration = get_migration(&self.cluster, "migrations/1").await;
            migration.filter(|migration| migration.phase() == v1::MigrationPhase::Completed)
        });
        let migration = completed.await.unwrap_or_else(|| panic!("{}", self.cluster.logs()));
        assert_eq!(migration.outcomes.unwrap().settled, DEVICES);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_finishes_after_its_driver_has_panicked() {
    let _expected = expect_errors(&["panicked"]);
    let (faulty, _azure) = FaultyCluster::with_fleet(3).await;
    let cluster = &faulty.cluster;
    handover::create(cluster, v1::MigrationMode::Handover, DEVICES).await;
    faulty.break_task("migration-driver");
    faulty.await_conditions("migration-driver", 3).await;
    for node in 0..3 {
        cluster.cli(node).ok(&format!("lookup {}", device(0)));
    }
    let migration = get_migration(cluster, "migrations/1").await.unwrap();
    assert_ne!(migration.phase(), v1::MigrationPhase::Completed);

    faulty.mend_task("migration-driver");
    faulty.await_completion().await;
    faulty.await_conditions("migration-driver", 0).await;
    let log = cluster.log(0);
    assert!(log.lines().any(|line| line.contains("ERROR") && line.contains("migration-driver")), "{log}");
    assert!(!log.contains(SECRET), "{log}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_finishes_after_its_worker_has_panicked() {
    let _expected = expect_errors(&["panicked"]);
    let (faulty, _azure) = FaultyCluster::with_fleet(1).await;
    handover::create(&faulty.cluster, v1::MigrationMode::Handover, DEVICES).await;
    faulty.break_task("scope-worker");
    faulty.await_conditions("scope-worker", 1).await;
    faulty.mend_task("scope-worker");
    faulty.await_completion().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sweep_that_has_panicked_does_not_block_the_next() {
    let _expected = expect_errors(&["panicked"]);
    let (faulty, _azure) = FaultyCluster::with_fleet(1).await;
    faulty.break_task("sweep");
    let cli = faulty.cluster.cli(0);
    let first = cli.run("reconcile sweep --watch");
    assert_eq!(first.code, Some(1), "{}", faulty.cluster.logs());
    faulty.await_conditions("sweep", 1).await;
    faulty.mend_task("sweep");
    cli.ok("reconcile sweep --watch");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_resume_after_their_task_has_panicked() {
    let _expected = expect_errors(&["panicked"]);
    let faulty = FaultyCluster::start(1, String::new()).await;
    faulty.break_task("writes");
    faulty.await_conditions("writes", 1).await;
    faulty.mend_task("writes");
    let cli = faulty.cluster.cli(0);
    let written = eventually(|| async { (cli.run("stamp create s").code == Some(0)).then_some(()) });
    assert!(written.await.is_some(), "{}", faulty.cluster.logs());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitor_reports_its_own_panic() {
    let _expected = expect_errors(&["panicked"]);
    let faulty = FaultyCluster::start(1, String::new()).await;
    faulty.break_task("monitor");
    faulty.await_conditions("monitor", 1).await;
    assert_eq!(eventually(|| async { faulty.cluster.metric(0, METRIC) }).await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn panic_in_the_store_stops_the_node() {
    let _expected = expect_errors(&["panicked"]);
    let mut faulty = FaultyCluster::start(1, String::new()).await;
    faulty.break_task("checkpoints");
    let status = faulty.cluster.wait_for_exit(0).expect("the node stops");
    assert_eq!(status.code(), Some(1));
    let log = faulty.cluster.log(0);
    assert!(log.contains("the task `checkpoints` panicked") && !log.contains(SECRET), "{log}");
}
