//! An emulated Azure beside a cluster: hubs, one provisioning service, and devices that register where they are told to.

use std::sync::Arc;

use berth_emulator::{Command, Config, Emulator, Running, SystemRandomness, WallClock};
use berth_proto::v1;
use tempfile::TempDir;

use crate::process::eventually;

/// The ID scope of the devices.
pub const SCOPE: &str = "0ne00000001";
const DPS: &str = "dps.azure-devices-provisioning.net";
/// The key that documentation shows as an example.
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
/// What the allocation hook is called with.
pub const HOOK_CODE: &str = "the-code-of-the-hook";
/// By how much Azure's quotas are raised, so that devices come in seconds.
const FACTOR: u32 = 1_000;

/// Azure, and the files that hold what nodes need to ask it.
pub struct Azure {
    running: Running,
    folder: TempDir,
    hubs: Vec<String>,
}

/// ID of one of its devices.
pub fn device(no: u64) -> String {
    format!("sim-{no:06}")
}

impl Azure {
    /// These hubs, and devices that register at the first of them. Returns when all are connected.
    pub async fn start(hubs: &[String], devices: u64) -> Self {
        let policy = format!("primary_key = \"{KEY}\"\n");
        let mut text = format!("listen_http = \"127.0.0.1:0\"\n[throttle]\nfactor = {FACTOR}.0\n");
        for hub in hubs {
            text +=
                &format!("[[hubs]]\nhost = \"{hub}\"\n[[hubs.policies]]\nname = \"iothubowner\"\n{policy}");
        }
        let linked: Vec<String> = hubs.iter().map(|hub| format!("{{ host = \"{hub}\" }}")).collect();
        text += &format!(
            "[[dps]]\nid_scope = \"{SCOPE}\"\nhost = \"{DPS}\"\nallocation = \"static\"\nassigning_ms = 0\n\
             hubs = [{}]\n[[dps.policies]]\nname = \"provisioningserviceowner\"\n{policy}\
             [[fleets]]\nid_scope = \"{SCOPE}\"\ndevices = {devices}\nprefix = \"sim-\"\n[fleets.back_off]\nstart_spread_ms = 1000\nmax_ms = 20000\n",
            linked.join(", ")
        );
        let config = Config::from_toml(&text).unwrap();
        let running =
            Emulator::start(config, Arc::new(WallClock::new()), Arc::new(SystemRandomness)).await.unwrap();
        let azure = Self { running, folder: tempfile::tempdir().unwrap(), hubs: hubs.to_vec() };
        azure.until(|status| status["hubs"][0]["connected"] == devices).await;
        azure
    }

    /// The emulator itself.
    pub fn running(&self) -> &Running {
        &self.running
    }

    /// Waits until its figures are so.
    pub async fn until(&self, holds: impl Fn(&serde_json::Value) -> bool) {
        let reached = eventually(|| async { holds(&self.status().await).then_some(()) });
        if reached.await.is_none() {
            panic!("{}", self.status().await);
        }
    }

    /// Its figures.
    pub async fn status(&self) -> serde_json::Value {
        self.running.command(Command::Status).await.unwrap()
    }

    /// The nodes' configuration of Azure.
    pub fn tables(&self) -> String {
        let address = self.running.http_address().unwrap();
        let key = |host: &str, policy: &str| {
            let text = format!("HostName={host};SharedAccessKeyName={policy};SharedAccessKey={KEY}");
            std::fs::write(self.folder.path().join(host), text).unwrap();
        };
        key(DPS, "provisioningserviceowner");
        self.hubs.iter().for_each(|hub| key(hub, "iothubowner"));
        std::fs::write(self.folder.path().join("hook"), HOOK_CODE).unwrap();
        let of_hubs: Vec<String> =
            self.hubs.iter().map(|hub| format!("{hub:?} = {:?}", self.reference(hub))).collect();
        let hosts = self.hubs.iter().map(String::as_str).chain([DPS]);
        let hosts: Vec<String> = hosts.map(|host| format!("{host:?} = \"{address}\"")).collect();
        format!(
            "[azure]\nplain_http = true\nsweep_every = \"0\"\nquota_factor = {FACTOR}\nhook_secret = {:?}\n\
             addresses = {{ {} }}\nhub_credentials = {{ {} }}\n",
            self.reference("hook"),
            hosts.join(", "),
            of_hubs.join(", ")
        )
    }

    /// Its provisioning service, as the topology has it.
    pub fn scope(&self) -> v1::DesiredScope {
        v1::DesiredScope {
            name: SCOPE.to_owned(),
            service_host: Some(DPS.to_owned()),
            credential_ref: Some(self.reference(DPS)),
            linked_hubs: Some(v1::DesiredLinkedHubs { hubs: self.hubs.clone() }),
            ..Default::default()
        }
    }

    fn reference(&self, file: &str) -> String {
        format!("file:{}", self.folder.path().join(file).display())
    }

    /// Enrolls, registers and connects devices at these hubs, as an operator would.
    ///
    /// A device that is already there still needs its enrollment reset. It may have left a handover after its enrollment
    /// was updated, and Berth does not overwrite an enrollment that names a third hub.
    pub async fn follow(&self, devices: Vec<(String, String)>) {
        let assigned = self.running.assignments(SCOPE);
        for (device, hub) in devices {
            let is_there = |held: &berth_emulator::Assignment| {
                held.device_id == device && held.hub.as_deref() == Some(hub.as_str())
            };
            // The emulator refuses to place a device while it registers.
            let placed = eventually(|| async {
                let place =
                    Command::Place { dps: DPS.to_owned(), registration_id: device.clone(), hub: hub.clone() };
                self.running.command(place).await.ok()
            });
            assert!(placed.await.is_some(), "cannot place {device} on {hub}");
            if !assigned.iter().any(is_there) {
                self.running.command(Command::Connect { hub, device }).await.unwrap();
            }
        }
    }
}
