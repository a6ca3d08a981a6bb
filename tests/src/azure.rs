//! An emulated Azure for cluster tests: several hubs, one DPS and simulated devices.

use std::sync::Arc;

use berth_azure::id::HostName;
use berth_azure::{Client, Credential, Endpoints, KeySource, System, Transport, dps, hub};
use berth_emulator::{Command, RunningEmulator, WallClock};
use berth_proto::v1;
use tempfile::TempDir;

use crate::emulator::{DPS_POLICY, Devices, EmulatorBuilder, HUB_POLICY, KEY};
use crate::process::eventually;

pub const SCOPE: &str = "0ne00000001";
pub const DPS: &str = "dps.azure-devices-provisioning.net";
/// The secret of the allocation hook.
pub const HOOK_CODE: &str = "the-code-of-the-hook";
/// Multiplier for Azure's quotas, so that devices register within seconds.
pub const QUOTA_FACTOR: u32 = 1_000;

/// The emulator and the credential files that nodes need to call it.
pub struct Azure {
    running: RunningEmulator,
    secrets_dir: TempDir,
    hubs: Vec<String>,
}

/// Returns the ID of a simulated device.
pub fn device(no: u64) -> String {
    format!("sim-{no:06}")
}

/// Describes an emulator with these hubs, one DPS and raised quotas.
pub fn emulator(hubs: &[impl AsRef<str>]) -> EmulatorBuilder {
    EmulatorBuilder::new(hubs).dps(SCOPE, DPS).quota_factor(QUOTA_FACTOR)
}

/// Describes `count` devices that [`device`] names.
pub fn devices(count: u64) -> Devices {
    Devices::new("sim-", count.try_into().unwrap()).spread_ms(1_000).retries_ms(1_000, 20_000)
}

impl Azure {
    /// Starts the emulator and waits until all devices are connected to the first hub.
    pub async fn start(hubs: &[String], count: u64) -> Self {
        Self::start_fleet(hubs, devices(count)).await
    }

    /// Like [`Self::start`], for other kinds of device.
    pub async fn start_fleet(hubs: &[impl AsRef<str>], devices: Devices) -> Self {
        let count = devices.count();
        let azure = Self::start_with(emulator(hubs).devices(devices)).await;
        azure.wait_until(|status| status["hubs"][0]["connected"] == count).await;
        azure
    }

    /// Starts an [`emulator`], and waits for no device.
    pub async fn start_with(emulator: EmulatorBuilder) -> Self {
        let hubs = emulator.hubs();
        let running = emulator.start(WallClock::new()).await;
        Self { running, secrets_dir: tempfile::tempdir().unwrap(), hubs }
    }

    pub fn running(&self) -> &RunningEmulator {
        &self.running
    }

    /// Waits until the emulator's status meets `condition`.
    pub async fn wait_until(&self, condition: impl Fn(&serde_json::Value) -> bool) {
        let reached = eventually(|| async { condition(&self.status().await).then_some(()) });
        if reached.await.is_none() {
            panic!("{}", self.status().await);
        }
    }

    pub async fn status(&self) -> serde_json::Value {
        self.running.command(Command::Status).await.unwrap()
    }

    /// Writes the credential files and returns the `[azure]` table for the nodes.
    pub fn node_config(&self) -> String {
        let address = self.running.http_address().unwrap();
        let write_credential = |host: &str, policy: &str| {
            let text = format!("HostName={host};SharedAccessKeyName={policy};SharedAccessKey={KEY}");
            std::fs::write(self.secrets_dir.path().join(host), text).unwrap();
        };
        write_credential(DPS, DPS_POLICY);
        self.hubs.iter().for_each(|hub| write_credential(hub, HUB_POLICY));
        std::fs::write(self.secrets_dir.path().join("hook"), HOOK_CODE).unwrap();
        let credentials: Vec<String> =
            self.hubs.iter().map(|hub| format!("{hub:?} = {:?}", self.secret_ref(hub))).collect();
        let hosts = self.hubs.iter().map(String::as_str).chain([DPS]);
        let hosts: Vec<String> = hosts.map(|host| format!("{host:?} = \"{address}\"")).collect();
        format!(
            "[azure]\nplain_http = true\nsweep_every = \"0\"\nquota_factor = {QUOTA_FACTOR}\nhook_secret = {:?}\n\
             addresses = {{ {} }}\nhub_credentials = {{ {} }}\n",
            self.secret_ref("hook"),
            hosts.join(", "),
            credentials.join(", ")
        )
    }

    /// Returns a client that calls a hub directly. [`Self::node_config`] must have written its credential.
    pub fn hub(&self, name: &str) -> hub::Service {
        let (client, host, credential) = self.access(name);
        hub::Service::new(client, host, credential)
    }

    /// Like [`Self::hub`], for the DPS instance.
    pub fn dps(&self) -> dps::Service {
        let (client, host, credential) = self.access(DPS);
        dps::Service::new(client, host, credential)
    }

    /// Returns what a direct call of a hub or of DPS needs.
    pub fn access(&self, name: &str) -> (Client, HostName, Arc<Credential>) {
        let (host, address) = (HostName::new(name).unwrap(), self.running.http_address().unwrap());
        let endpoints =
            Endpoints::public().plain_at(host.clone(), HostName::new(&address.to_string()).unwrap());
        let client = Client::new(Transport::new(endpoints).unwrap(), Arc::new(System::new()));
        let credential = Credential::connection_string(KeySource::File(self.secrets_dir.path().join(name)));
        (client, host, credential.unwrap())
    }

    /// Returns the topology entry for the emulated DPS.
    pub fn scope(&self) -> v1::DesiredScope {
        v1::DesiredScope {
            name: SCOPE.to_owned(),
            service_host: Some(DPS.to_owned()),
            credential_ref: Some(self.secret_ref(DPS)),
            linked_hubs: Some(v1::DesiredLinkedHubs { hubs: self.hubs.clone() }),
            ..Default::default()
        }
    }

    fn secret_ref(&self, file: &str) -> String {
        format!("file:{}", self.secrets_dir.path().join(file).display())
    }

    /// Enrolls, registers and connects devices at these hubs, as an operator would.
    ///
    /// A device that is already there still needs its enrollment reset. It may have left a handover after its enrollment
    /// was updated, and Berth does not overwrite an enrollment that names a third hub.
    pub async fn place_devices(&self, devices: Vec<(String, String)>) {
        let assigned = self.running.assignments(SCOPE);
        for (device, hub) in devices {
            let is_on_hub = |assignment: &berth_emulator::Assignment| {
                assignment.device_id == device && assignment.hub.as_deref() == Some(hub.as_str())
            };
            // The emulator refuses to place a device while it registers.
            let placed = eventually(|| async {
                let place =
                    Command::Place { dps: DPS.to_owned(), registration_id: device.clone(), hub: hub.clone() };
                self.running.command(place).await.ok()
            });
            assert!(placed.await.is_some(), "cannot place {device} on {hub}");
            if !assigned.iter().any(is_on_hub) {
                self.running.command(Command::Connect { hub, device }).await.unwrap();
            }
        }
    }
}
