//! An emulated Azure for cluster tests: several hubs, one DPS and simulated devices.

use std::sync::Arc;

use berth_azure::id::HostName;
use berth_azure::{Client, Credential, Endpoints, KeySource, System, Transport, dps, hub};
use berth_emulator::{Command, Config, Emulator, RunningEmulator, SystemRandomness, WallClock};
use berth_proto::v1;
use tempfile::TempDir;

use crate::process::eventually;

pub const SCOPE: &str = "0ne00000001";
pub const DPS: &str = "dps.azure-devices-provisioning.net";
/// An example key, not a secret.
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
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

impl Azure {
    /// Starts the emulator and waits until all devices are connected to the first hub.
    pub async fn start(hubs: &[String], devices: u64) -> Self {
        Self::start_fleet(hubs, devices, "[fleets.back_off]\nstart_spread_ms = 1000\nmax_ms = 20000").await
    }

    /// Like [`Self::start`]. `fleet` is TOML for the fleet's other settings.
    pub async fn start_fleet(hubs: &[String], devices: u64, fleet: &str) -> Self {
        let tables =
            format!("[[fleets]]\nid_scope = \"{SCOPE}\"\ndevices = {devices}\nprefix = \"sim-\"\n{fleet}\n");
        let azure = Self::start_with(hubs, &tables).await;
        azure.wait_until(|status| status["hubs"][0]["connected"] == devices).await;
        azure
    }

    /// Starts the emulator and waits for no device. `tables` is appended to its configuration.
    pub async fn start_with(hubs: &[String], tables: &str) -> Self {
        Self::configured(hubs, tables, |_| ()).await
    }

    /// Like [`Self::start_with`], with changes to the emulator's configuration.
    pub async fn configured(hubs: &[String], tables: &str, edit: impl FnOnce(&mut Config)) -> Self {
        let policy = format!("primary_key = \"{KEY}\"\n");
        let mut text = format!("listen_http = \"127.0.0.1:0\"\n[throttle]\nfactor = {QUOTA_FACTOR}.0\n");
        for hub in hubs {
            text +=
                &format!("[[hubs]]\nhost = \"{hub}\"\n[[hubs.policies]]\nname = \"iothubowner\"\n{policy}");
        }
        let linked: Vec<String> = hubs.iter().map(|hub| format!("{{ host = \"{hub}\" }}")).collect();
        text += &format!(
            "[[dps]]\nid_scope = \"{SCOPE}\"\nhost = \"{DPS}\"\nallocation = \"static\"\nassigning_ms = 0\n\
             hubs = [{}]\n[[dps.policies]]\nname = \"provisioningserviceowner\"\n{policy}{tables}",
            linked.join(", ")
        );
        let mut config = Config::from_toml(&text).unwrap();
        edit(&mut config);
        let running =
            Emulator::start(config, Arc::new(WallClock::new()), Arc::new(SystemRandomness)).await.unwrap();
        Self { running, secrets_dir: tempfile::tempdir().unwrap(), hubs: hubs.to_vec() }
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
        write_credential(DPS, "provisioningserviceowner");
        self.hubs.iter().for_each(|hub| write_credential(hub, "iothubowner"));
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
