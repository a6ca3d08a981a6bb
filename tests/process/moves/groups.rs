//! The handover of a pointed group and its rollback, while leaders are killed. No app reports, and no sweep runs.

use std::path::Path;

use berth_emulator::Command;
use berth_tests::azure::{Azure, SCOPE, device};
use berth_tests::process::{Cluster, ClusterOptions, eventually};

use crate::backups::hold::run;
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;

const DEVICES: u64 = 12;

pub struct GroupMove {
    azure: Azure,
    pub cluster: Cluster,
}

impl GroupMove {
    /// Starts a handover on three nodes, and waits for its first wave of two devices.
    pub async fn start(binary: impl AsRef<Path>) -> Self {
        let fleet = berth_tests::azure::devices(DEVICES).group("meters").retries_ms(1_000, 2_000);
        let azure = Azure::start_fleet(&HUBS, fleet).await;
        let options = ClusterOptions { extra_config: azure.node_config(), ..ClusterOptions::default() };
        let cluster = Cluster::start(binary, 3, options);
        cluster.wait_all_ready().await;
        populate(&cluster, &azure, DEVICES).await;
        let test = Self { azure, cluster };
        test.point_at(HUBS[1]).await;
        let members = Vec::from_iter((0..DEVICES).map(device)).join(" ");
        run(
            &test.cluster,
            &format!("migrate create {members} --to {} --wave 2 --wave rest --nudge reprovision", HUBS[1]),
        );
        run(&test.cluster, "migrate start 1");
        test.azure.wait_until(|status| status["hubs"][1]["connected"] == 2).await;
        test
    }

    async fn point_at(&self, hub: &str) {
        let dps = self.azure.scope().service_host.unwrap();
        self.azure
            .running()
            .command(Command::PointGroup { dps, group: "meters".to_owned(), hub: hub.to_owned() })
            .await
            .unwrap();
    }

    /// Lets three members register at the target before their turn.
    pub async fn move_early(&self) {
        let at_source = self.azure.running().identities(HUBS[0]).into_iter().take(3);
        self.azure.place_devices(at_source.map(|(id, _)| (id, HUBS[1].to_owned())).collect()).await;
    }

    async fn kill_leader(&mut self) {
        let leader = self.cluster.leader().await;
        self.cluster.kill(leader);
        self.cluster.spawn(leader);
        self.cluster.wait_all_ready().await;
    }

    pub async fn wait_for_right_lookups(&self) {
        for hub in HUBS {
            for (id, _) in self.azure.running().identities(hub) {
                let is_right = eventually(|| async {
                    (run(&self.cluster, &format!("lookup {id}"))["hub"] == hub).then_some(())
                });
                is_right.await.unwrap_or_else(|| panic!("{id} is at {hub}"));
            }
        }
    }

    /// Rolls back while more members move, and checks that all of them return.
    pub async fn roll_back(&mut self) {
        run(&self.cluster, "migrate rollback 1");
        self.kill_leader().await;
        self.move_early().await;
        self.point_at(HUBS[0]).await;
        self.kill_leader().await;
        let status = || run(&self.cluster, "migrate status 1");
        eventually(|| async { (status()["phase"] == "ROLLED_BACK").then_some(()) })
            .await
            .unwrap_or_else(|| panic!("{}", status()));
        assert_eq!(status()["outcomes"]["rolled_back"], DEVICES);
        let records = self.azure.running().assignments(SCOPE);
        assert!(records.iter().all(|record| record.hub.as_deref() == Some(HUBS[0])), "{records:?}");
        self.wait_for_right_lookups().await;
        self.cluster.assert_equal_digests().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lookups_and_outcomes_agree_with_the_hubs_under_leader_kills() {
    let mut test = GroupMove::start(binary()).await;
    test.move_early().await;
    test.kill_leader().await;
    test.wait_for_right_lookups().await;
    test.roll_back().await;
}
