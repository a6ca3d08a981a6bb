//! Devices that ignore nudges, under leader kills.

use std::fs;

use berth_azure::IfMatch;
use berth_azure::hub::{ConnectionState, Identity, MOVE_MARKER, TwinChange};
use berth_azure::id::DeviceId;
use berth_emulator::Command;
use berth_tests::azure::{Azure, device};
use berth_tests::emulator::Devices;
use berth_tests::process::{Cluster, ClusterOptions, eventually};
use serde_json::Value;

use crate::backups::hold::run;
use crate::common::binary;
use crate::moves::cut_overs::HUBS;
use crate::moves::handover::populate;

pub struct StubbornFleet {
    pub azure: Azure,
    pub cluster: Cluster,
    pub ids: Vec<DeviceId>,
}

impl StubbornFleet {
    pub async fn start(nodes: usize, fleet: Devices) -> Self {
        let devices = u64::from(fleet.count());
        let azure = Azure::start_fleet(&HUBS[..2], fleet.ignoring_nudges()).await;
        let options = ClusterOptions { extra_config: azure.node_config(), ..ClusterOptions::default() };
        let cluster = Cluster::start(binary(), nodes, options);
        cluster.wait_all_ready().await;
        populate(&cluster, &azure, devices).await;
        Self { azure, cluster, ids: (0..devices).map(|no| DeviceId::new(&device(no)).unwrap()).collect() }
    }

    pub async fn identities(&self, hub: usize) -> Vec<Identity> {
        let (hub, mut found) = (self.azure.hub(HUBS[hub]), Vec::new());
        for id in &self.ids {
            found.extend(hub.identity(id).await.ok());
        }
        found
    }

    async fn marked(&self) -> usize {
        let all = self.identities(0).await.into_iter().chain(self.identities(1).await);
        all.filter(|identity| identity.status_reason.as_deref() == Some(MOVE_MARKER)).count()
    }

    async fn wait_for_markers(&self, has_any: bool) {
        let reached = eventually(|| async { ((self.marked().await > 0) == has_any).then_some(()) });
        assert!(reached.await.is_some(), "{}\n{}", self.status(), self.cluster.logs());
    }

    pub async fn tag(&self, hub: usize, id: &DeviceId, tags: Value) {
        let change = TwinChange { tags: Some(tags), desired: None };
        self.azure.hub(HUBS[hub]).patch_twin(id, &change, &IfMatch::Any).await.unwrap();
    }

    async fn kill_leader(&mut self) {
        let leader = self.cluster.leader().await;
        self.cluster.kill(leader);
        self.cluster.spawn(leader);
        self.cluster.wait_all_ready().await;
    }

    pub fn status(&self) -> Value {
        run(&self.cluster, "migrate status 1")
    }

    /// Returns the device's open connection, if it has one.
    async fn connection(&self, id: &DeviceId) -> Option<String> {
        for hub in &HUBS[..2] {
            if let Ok(identity) = self.azure.hub(hub).attempts(1).identity(id).await
                && identity.connection_state == Some(ConnectionState::Connected)
            {
                return Some(format!("{hub} since {:?}", identity.connection_state_updated_time));
            }
        }
        None
    }

    /// Calls the devices in turn until `is_done`, and kills the leader once `is_midway`. A device that stays connected
    /// during a call must answer it, unless the migration counts devices as unreachable.
    pub async fn call_until(
        &mut self,
        call: &impl Fn(&DeviceId) -> (u16, String),
        is_midway: impl Fn(&Value) -> bool,
        is_done: impl Fn(&Value) -> bool,
    ) {
        let (ids, mut has_killed, started) = (self.ids.clone(), false, std::time::Instant::now());
        for group in ids.chunks(10).cycle() {
            let status = self.status();
            assert!(started.elapsed().as_secs() < 900, "{status}\n{}", self.cluster.logs());
            if !has_killed && is_midway(&status) {
                self.kill_leader().await;
                has_killed = true;
            } else if has_killed && is_done(&status) {
                return;
            }
            for id in group {
                let (before, (code, body)) = (self.connection(id).await, call(id));
                let is_offline = code == 200 || before.is_none() || before != self.connection(id).await;
                assert!(
                    is_offline || status["unreachable"] != 0,
                    "{id} at {before:?}: {code} {body}\n{status}"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_marker_outlives_a_kill_a_removal_or_a_restore() {
    // These devices take minutes to register again, so only Berth can end their disconnects.
    let slow = Devices::new("sim-", 3).retries_ms(600_000, 600_000);
    let mut fleet = StubbornFleet::start(1, slow).await;
    let backup = fleet.cluster.path("backup");
    run(&fleet.cluster, &format!("backup --out {}", backup.display()));
    run(
        &fleet.cluster,
        &format!("migrate create {} --to {} --disconnect 30m --automatic", device(0), HUBS[1]),
    );
    fleet.wait_for_markers(true).await;
    run(&fleet.cluster, &format!("device remove {}", device(0)));
    fleet.wait_for_markers(false).await;

    run(
        &fleet.cluster,
        &format!("migrate create {} --to {} --disconnect 30m --automatic", device(1), HUBS[1]),
    );
    fleet.wait_for_markers(true).await;
    // The outage keeps this leader from releasing the device, and the pause keeps the next from disabling it again.
    fleet.azure.running().command(Command::Outage { service: HUBS[0].to_owned(), out: true }).await.unwrap();
    run(&fleet.cluster, "migrate pause 2");
    fleet.cluster.kill(0);
    fleet.azure.running().command(Command::Outage { service: HUBS[0].to_owned(), out: false }).await.unwrap();
    assert_eq!(fleet.marked().await, 1);
    fleet.cluster.spawn(0);
    fleet.wait_for_markers(false).await;

    run(&fleet.cluster, "migrate resume 2");
    fleet.wait_for_markers(true).await;
    fleet.cluster.kill(0);
    let data = &fleet.cluster.nodes()[0].data_dir;
    fs::remove_dir_all(data).unwrap();
    run(
        &fleet.cluster,
        &format!("restore {} --data-dir {} --node-name n1", backup.display(), data.display()),
    );
    fleet.cluster.spawn(0);
    fleet.wait_for_markers(false).await;
}
