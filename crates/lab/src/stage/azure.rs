//! An emulated Azure in this process, over real TLS: a provisioning service with two hubs for devices that nobody simulates,
//! and another one with two hubs for a small fleet that registers and reconnects by itself.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_azure::dps;
use berth_azure::hub::{self, MethodCall};
use berth_azure::id::{DeviceId, HostName, RegistrationId};
use berth_azure::{Client, Credential, Endpoints, IfMatch, KeySource, Missing, System, Transport};
use berth_client::v1;
use berth_commands::failure::Failure;
use berth_emulator::{Behaviour, Command, Config, Emulator, Running, SystemRandomness, WallClock};
use berth_server::config::AzureSettings;

/// ID scope of the provisioning service.
pub(crate) const SCOPE: &str = "0ne000DEMO1";
/// Host of the provisioning service.
pub(crate) const DPS: &str = "contoso-demo.azure-devices-provisioning.net";
/// The hub that devices are registered in at first.
pub(crate) const FIELD_1: &str = "contoso-field-1.azure-devices.net";
/// The hub that some are moved to.
pub(crate) const FIELD_2: &str = "contoso-field-2.azure-devices.net";

/// ID scope of the provisioning service that the fleet registers with.
pub(crate) const PILOT_SCOPE: &str = "0ne000DEMO2";
/// Host of that provisioning service.
const PILOT_DPS: &str = "contoso-pilot.azure-devices-provisioning.net";
/// The hub that the fleet registers in at first.
pub(crate) const TEST: &str = "contoso-test-1.azure-devices.net";
/// The hub that it goes to for production.
pub(crate) const PROD: &str = "contoso-prod-1c.azure-devices.net";
/// The device host name by which DPS links that hub.
pub(crate) const PROD_LINK: &str = "contoso-prod-1c.device.azure-devices.net";
/// Devices of the fleet.
pub(crate) const FLEET: u32 = 20;

/// The key of every service: the documented test vector, bytes 0 to 31.
const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
/// What the IDs of its devices begin with.
const PREFIX: &str = "pump-";
/// What the IDs of the fleet's devices begin with.
const FLEET_PREFIX: &str = "sensor-";
/// Every hub.
const HUBS: [&str; 4] = [FIELD_1, FIELD_2, TEST, PROD];
/// How long the listings of the hubs lag behind, and a little.
pub(crate) const QUERY_LAG: Duration = Duration::from_millis(1_500);
/// What is emulated, with Azure's own throttles, or with such that are raised.
const EMULATED: &str = r#"
listen = "127.0.0.1:0"

[throttle]
factor = FACTOR.0

[[hubs]]
host = "contoso-field-1.azure-devices.net"
tier = "S2"
units = 1
query_lag_ms = 1400
[[hubs.policies]]
name = "iothubowner"
primary_key = "KEY"

[[hubs]]
host = "contoso-field-2.azure-devices.net"
tier = "S2"
units = 1
query_lag_ms = 1400
[[hubs.policies]]
name = "iothubowner"
primary_key = "KEY"

[[hubs]]
host = "contoso-test-1.azure-devices.net"
tier = "TIER"
[[hubs.policies]]
name = "iothubowner"
primary_key = "KEY"

[[hubs]]
host = "contoso-prod-1c.azure-devices.net"
tier = "TIER"
[[hubs.policies]]
name = "iothubowner"
primary_key = "KEY"

[[dps]]
id_scope = "0ne000DEMO1"
host = "contoso-demo.azure-devices-provisioning.net"
hubs = [
    { host = "contoso-field-1.azure-devices.net" },
    { host = "contoso-field-2.azure-devices.net" },
]
[[dps.policies]]
name = "provisioningserviceowner"
primary_key = "KEY"

[[dps]]
id_scope = "0ne000DEMO2"
host = "contoso-pilot.azure-devices-provisioning.net"
allocation = "static"
hubs = [
    { host = "contoso-test-1.azure-devices.net" },
    { host = "contoso-prod-1c.device.azure-devices.net" },
]
assigning_ms = 100
retry_after_s = 1
[[dps.policies]]
name = "provisioningserviceowner"
primary_key = "KEY"

[[fleets]]
id_scope = "0ne000DEMO2"
devices = FLEET
prefix = "sensor-"
registration_prefix = "serial-"
back_off = { start_spread_ms = SPREAD, first_ms = 100, max_ms = 1000 }
"#;

/// What there is of the fleet that registers by itself.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Fleet {
    /// Devices, below a million.
    pub(crate) devices: u32,
    /// By how much Azure's quotas are raised.
    pub(crate) factor: u32,
    /// Tier of its hubs.
    pub(crate) tier: &'static str,
    /// Within which time the devices register for the first time.
    pub(crate) spread: Duration,
}

/// The fleet of the demo, and of those who need none.
pub(crate) const SMALL: Fleet =
    Fleet { devices: FLEET, factor: 1, tier: "S3", spread: Duration::from_millis(500) };

/// An emulator that runs, and where its credentials are kept.
pub(crate) struct Azure {
    running: Running,
    factor: u32,
    folder: PathBuf,
    /// A gateway's way to the hubs.
    client: Client,
}

/// ID of the device of this number, below a million.
pub(crate) fn device_id(no: u32) -> String {
    format!("{PREFIX}{no:06}")
}

/// ID of the fleet's device of this number, below a million.
pub(crate) fn fleet_id(no: u32) -> String {
    format!("{FLEET_PREFIX}{no:06}")
}

/// Returns the registration ID of a fleet device. The import file does not contain it.
pub(crate) fn fleet_registration_id(device: &str) -> String {
    device.replace(FLEET_PREFIX, "serial-")
}

/// Writes a file for an import: so many devices, all in the first hub.
pub(crate) fn write_file(file: &Path, devices: u32) -> Result<(), Failure> {
    write_lines(file, (0..devices).map(|no| format!("{},{FIELD_1},{SCOPE}\n", device_id(no))))
}

/// Writes a file for an import of a fleet of so many devices.
pub(crate) fn write_fleet_file(file: &Path, devices: u32) -> Result<(), Failure> {
    write_lines(file, (0..devices).map(|no| format!("{},{TEST},{PILOT_SCOPE}\n", fleet_id(no))))
}

fn write_lines(file: &Path, lines: impl Iterator<Item = String>) -> Result<(), Failure> {
    let text = std::iter::once("device_id,hub,scope\n".to_owned()).chain(lines).collect::<String>();
    std::fs::write(file, text).map_err(|e| Failure::file("write", file, &e))
}

/// What a hub said of a direct method.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Called {
    /// The device answered.
    Answered,
    /// The hub does not know the device (404001).
    NotFound,
}

impl Azure {
    /// Starts it with this fleet, and writes the certificate and a connection string for each service below `folder`.
    pub(crate) async fn start(folder: &Path, fleet: Fleet) -> Result<Self, Failure> {
        let refused = |problem: String| Failure::refused(format!("cannot start the emulator: {problem}"));
        let emulated = EMULATED
            .replace("KEY", KEY)
            .replace("FLEET", &fleet.devices.to_string())
            .replace("FACTOR", &fleet.factor.to_string())
            .replace("TIER", fleet.tier)
            .replace("SPREAD", &fleet.spread.as_millis().to_string());
        let config = Config::from_toml(&emulated).map_err(|e| refused(e.to_string()))?;
        let hubs = HUBS.map(|hub| (hub, "iothubowner"));
        let policies = [DPS, PILOT_DPS].map(|dps| (dps, "provisioningserviceowner"));
        for (host, policy) in hubs.into_iter().chain(policies) {
            let text = format!("HostName={host};SharedAccessKeyName={policy};SharedAccessKey={KEY}");
            let file = credential_file(folder, host);
            std::fs::write(&file, text).map_err(|e| Failure::file("write", &file, &e))?;
        }
        let running = Emulator::start(config, Arc::new(WallClock::new()), Arc::new(SystemRandomness)).await;
        let running = running.map_err(|e| refused(e.to_string()))?;
        let authority = authority_file(folder);
        std::fs::write(&authority, running.ca_pem()).map_err(|e| Failure::file("write", &authority, &e))?;
        let address =
            HostName::new(&running.https_address().to_string()).map_err(|e| refused(e.to_string()))?;
        let endpoints = Endpoints::public().all_at(address).trust_pem(running.ca_pem().as_bytes());
        let transport = endpoints.and_then(Transport::new).map_err(|e| refused(e.to_string()))?;
        let client = Client::new(transport, Arc::new(System::new()));
        Ok(Self { running, factor: fleet.factor, folder: folder.to_owned(), client })
    }

    /// What a node's configuration says of Azure.
    pub(crate) fn settings(&self) -> AzureSettings {
        let reference = |host: &str| (host.to_owned(), credential_ref(&self.folder, host));
        AzureSettings {
            authority_file: Some(authority_file(&self.folder)),
            all_at: Some(self.running.https_address().to_string()),
            hub_credentials: Some(HUBS.into_iter().map(reference).collect()),
            quota_factor: Some(self.factor),
            ..AzureSettings::default()
        }
    }

    /// The provisioning service as the directory's scope.
    pub(crate) fn scope(&self) -> v1::Scope {
        v1::Scope {
            name: SCOPE.to_owned(),
            service_host: DPS.to_owned(),
            credential_ref: credential_ref(&self.folder, DPS),
            linked_hubs: vec![FIELD_1.to_owned(), FIELD_2.to_owned()],
            read_through: true,
            ..Default::default()
        }
    }

    /// The fleet's provisioning service as another scope, whose budget is for the directory alone.
    pub(crate) fn pilot_scope(&self) -> v1::Scope {
        v1::Scope {
            name: PILOT_SCOPE.to_owned(),
            service_host: PILOT_DPS.to_owned(),
            credential_ref: credential_ref(&self.folder, PILOT_DPS),
            linked_hubs: vec![TEST.to_owned(), PROD.to_owned()],
            budget_percent: 100,
            ..Default::default()
        }
    }

    /// Has the provisioning service know so many devices from this number on, all in the first hub; their IDs are
    /// [`device_id`]'s.
    pub(crate) async fn seed(&self, first: u32, count: u32) -> Result<(), Failure> {
        let (dps, hub, prefix) = (DPS.to_owned(), FIELD_1.to_owned(), PREFIX.to_owned());
        self.command(Command::Seed { dps, hub, prefix, registration_prefix: None, first, count }).await
    }

    /// Drives it.
    pub(crate) async fn command(&self, command: Command) -> Result<(), Failure> {
        let told = format!("{command:?}");
        let done = self.running.command(command).await;
        done.map(drop).map_err(|e| Failure::refused(format!("the emulator refuses {told}: {e}")))
    }

    /// Moves a device to the second hub as if it had registered anew, and nobody had seen it.
    pub(crate) async fn place_unseen(&self, device: &str) -> Result<(), Failure> {
        let (dps, hub) = (DPS.to_owned(), FIELD_2.to_owned());
        self.command(Command::Place { dps, registration_id: device.to_owned(), hub }).await
    }

    /// The same with a device that is connected there at once, and answers.
    pub(crate) async fn move_unseen(&self, device: &str) -> Result<(), Failure> {
        self.place_unseen(device).await?;
        let hub = FIELD_2.to_owned();
        self.command(Command::Connect { hub, device: device.to_owned() }).await?;
        self.command(Command::Behave { device: device.to_owned(), behaviour: Behaviour::Echo }).await
    }

    /// Questions about single devices that the provisioning service has answered or refused so far.
    pub(crate) fn questions(&self) -> u64 {
        let asked = ["dps.registration.get", "dps.enrollment.get"];
        self.calls(|operation, _| asked.contains(&operation))
    }

    /// Counts DPS service API calls, including rejected ones.
    pub(crate) fn operations(&self) -> u64 {
        self.calls(|operation, _| operation.starts_with("dps."))
    }

    /// Calls that were refused for their number so far.
    pub(crate) fn throttled(&self) -> u64 {
        self.calls(|_, status| status == 429)
    }

    fn calls(&self, is_counted: impl Fn(&str, u16) -> bool) -> u64 {
        let calls = self.running.calls();
        let counted = calls.iter().filter(|((operation, status), _)| is_counted(operation, *status));
        counted.map(|(_, count)| count).sum()
    }

    /// Devices that are connected to a hub.
    pub(crate) async fn connected(&self, hub: &str) -> Result<u64, Failure> {
        let status = self.status().await?;
        let hubs = status["hubs"].as_array().into_iter().flatten();
        let found = hubs.into_iter().find(|told| told["host"] == hub);
        Ok(found.and_then(|told| told["connected"].as_u64()).unwrap_or(0))
    }

    /// Enrollments of the fleet that were written since it was made, and how often the one that was most often.
    pub(crate) async fn rewrites(&self) -> Result<(u64, u64), Failure> {
        let status = self.status().await?;
        let services = status["dps"].as_array().into_iter().flatten();
        let pilot = services.into_iter().find(|told| told["host"] == PILOT_DPS);
        let figure = |name: &str| pilot.and_then(|told| told[name].as_u64()).unwrap_or(0);
        Ok((figure("rewrites"), figure("rewrites_most")))
    }

    async fn status(&self) -> Result<serde_json::Value, Failure> {
        let told = self.running.command(Command::Status).await;
        told.map_err(|e| Failure::refused(format!("the emulator does not tell how it is: {e}")))
    }

    /// Whether the fleet's provisioning service has been told that a device belongs on this hub, and on no other.
    pub(crate) async fn is_told(&self, device: &str, hub: &str) -> Result<bool, Failure> {
        let failed = |e: &dyn std::fmt::Display| {
            Failure::refused(format!("{PILOT_DPS} does not tell of {device}: {e}"))
        };
        let host = HostName::new(PILOT_DPS).map_err(|e| failed(&e))?;
        let id = RegistrationId::new(&fleet_registration_id(device)).map_err(|e| failed(&e))?;
        let service = dps::Service::new(self.client.clone(), host, self.credential(PILOT_DPS)?);
        let enrollment = service.enrollment(&id).await.map_err(|e| failed(&e))?;
        let hubs = enrollment.iot_hubs.unwrap_or_default();
        let link = if hub == PROD { PROD_LINK } else { hub };
        Ok(hubs.len() == 1 && hubs.iter().all(|named| named.as_str() == link))
    }

    /// Whether a device answers a direct method at a hub now.
    pub(crate) async fn answers(&self, hub: &str, device: &str) -> Result<bool, Failure> {
        let device = DeviceId::new(device).map_err(|e| Failure::refused(e.to_string()))?;
        Ok(self.hub(hub)?.invoke(&device, &MethodCall::new("ping")).await.is_ok())
    }

    /// Has a simulated device register anew, by a direct method at the hub that it is connected to.
    pub(crate) async fn have_registered(&self, hub: &str, device: &str) -> Result<(), Failure> {
        let failed =
            |e: &dyn std::fmt::Display| Failure::refused(format!("{device} at {hub} does not listen: {e}"));
        let id = DeviceId::new(device).map_err(|e| failed(&e))?;
        let invoked = self.hub(hub)?.invoke(&id, &MethodCall::new("reprovision")).await;
        invoked.map(drop).map_err(|e| failed(&e))
    }

    /// A hub, as a gateway has it.
    pub(crate) fn hub(&self, name: &str) -> Result<hub::Service, Failure> {
        let failed = |e: &dyn std::fmt::Display| Failure::refused(format!("{name} cannot be called: {e}"));
        let host = HostName::new(name).map_err(|e| failed(&e))?;
        Ok(hub::Service::new(self.client.clone(), host, self.credential(name)?))
    }

    fn credential(&self, host: &str) -> Result<Arc<Credential>, Failure> {
        let source = KeySource::File(credential_file(&self.folder, host));
        Credential::connection_string(source)
            .map_err(|e| Failure::refused(format!("the credential of {host} cannot be read: {e}")))
    }

    /// Deletes a device's identity at a hub, as people do by mistake.
    pub(crate) async fn delete_identity(&self, hub: &str, device: &str) -> Result<(), Failure> {
        let failed =
            |e: &dyn std::fmt::Display| Failure::refused(format!("deleting {device} at {hub} failed: {e}"));
        let device = DeviceId::new(device).map_err(|e| failed(&e))?;
        self.hub(hub)?.delete_identity(&device, &IfMatch::Any).await.map_err(|e| failed(&e))
    }

    /// Calls a direct method of a device at a hub, as a gateway does.
    pub(crate) async fn call_method(&self, hub: &str, device: &str) -> Result<Called, Failure> {
        let failed =
            |e: &dyn std::fmt::Display| Failure::refused(format!("calling {device} at {hub} failed: {e}"));
        let device = DeviceId::new(device).map_err(|e| failed(&e))?;
        match self.hub(hub)?.invoke(&device, &MethodCall::new("ping")).await {
            Ok(_) => Ok(Called::Answered),
            Err(error) if error.is_missing(Missing::Device) => Ok(Called::NotFound),
            Err(error) => Err(failed(&error)),
        }
    }

    pub(crate) async fn stop(self) {
        // It has no state to save, so that there is nothing to fail.
        let _ = self.running.stop().await;
    }
}

fn authority_file(folder: &Path) -> PathBuf {
    folder.join("azure.pem")
}

fn credential_file(folder: &Path, host: &str) -> PathBuf {
    folder.join(format!("{host}.txt"))
}

fn credential_ref(folder: &Path, host: &str) -> String {
    format!("file:{}", credential_file(folder, host).display())
}
