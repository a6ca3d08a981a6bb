//! An in-process Azure emulator, served over TLS. It has two DPS instances with two hubs each:
//!
//! - The *field* instance holds passive device records, which the caller seeds and moves.
//! - The *pilot* instance serves the *fleet*: simulated devices that register and reconnect automatically.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use berth_azure::dps;
use berth_azure::hub::{self, MethodCall};
use berth_azure::id::{DeviceId, HostName, RegistrationId};
use berth_azure::{Client, Credential, Endpoints, IfMatch, KeySource, System, Transport};
use berth_client::v1;
use berth_commands::failure::Failure;
use berth_emulator::{
    Behaviour, Command, Config, Emulator, MessageRecord, RunningEmulator, SystemRandomness, WallClock,
};
use berth_server::config::AzureSettings;

pub(crate) const FIELD_SCOPE: &str = "0ne000DEMO1";
pub(crate) const FIELD_DPS: &str = "contoso-demo.azure-devices-provisioning.net";
/// Initial hub of the field devices.
pub(crate) const FIELD_HUB_1: &str = "contoso-field-1.azure-devices.net";
/// Hub that field devices move to.
pub(crate) const FIELD_HUB_2: &str = "contoso-field-2.azure-devices.net";

pub(crate) const PILOT_SCOPE: &str = "0ne000DEMO2";
const PILOT_DPS: &str = "contoso-pilot.azure-devices-provisioning.net";
/// Initial hub of the fleet.
pub(crate) const TEST_HUB: &str = "contoso-test-1.azure-devices.net";
/// Target hub of the fleet's migrations.
pub(crate) const PROD_HUB: &str = "contoso-prod-1c.azure-devices.net";
/// The device host name by which DPS links [`PROD_HUB`].
const PROD_LINK: &str = "contoso-prod-1c.device.azure-devices.net";
pub(crate) const FLEET_SIZE: u32 = 20;

/// The key of every service: a public test value, bytes 0 to 31.
pub(crate) const KEY: &str = "AAECAwQFBgcICQoLDA0ODxAREhMUFRYXGBkaGxwdHh8=";
const FIELD_PREFIX: &str = "pump-";
const FLEET_PREFIX: &str = "sensor-";
/// Slightly longer than the field hubs' `query_lag_ms`.
pub(crate) const QUERY_LAG: Duration = Duration::from_millis(1_500);
/// Emulator configuration. [`EmulatedAzure::start`] replaces the upper-case placeholders.
const CONFIG_TEMPLATE: &str = r#"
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

#[derive(Debug, Clone, Copy)]
pub(crate) struct FleetConfig {
    /// At most one million, because IDs have six digits.
    pub(crate) devices: u32,
    /// Multiplier for Azure's quotas.
    pub(crate) factor: u32,
    /// Tier of the fleet's hubs.
    pub(crate) tier: &'static str,
    /// Period over which the first registrations are spread.
    pub(crate) spread: Duration,
}

/// The default fleet, with Azure's real quotas.
pub(crate) const SMALL_FLEET: FleetConfig =
    FleetConfig { devices: FLEET_SIZE, factor: 1, tier: "S3", spread: Duration::from_millis(500) };

/// A running emulator and its credential files.
pub(crate) struct EmulatedAzure {
    running: RunningEmulator,
    factor: u32,
    hubs: Vec<String>,
    dir: PathBuf,
    /// Calls the emulator directly, bypassing Berth.
    client: Client,
}

/// Returns the ID of a field device.
pub(crate) fn device_id(number: u32) -> String {
    format!("{FIELD_PREFIX}{number:06}")
}

pub(crate) fn fleet_id(number: u32) -> String {
    format!("{FLEET_PREFIX}{number:06}")
}

/// Returns the registration ID of a fleet device. The import file does not contain it.
pub(crate) fn fleet_registration_id(device: &str) -> String {
    device.replace(FLEET_PREFIX, "serial-")
}

/// Writes an import file that maps the field devices to [`FIELD_HUB_1`].
pub(crate) fn write_field_file(file: &Path, devices: u32) -> Result<(), Failure> {
    write_lines(
        file,
        (0..devices).map(|number| format!("{},{FIELD_HUB_1},{FIELD_SCOPE}\n", device_id(number))),
    )
}

/// Writes an import file that maps the fleet to [`TEST_HUB`].
pub(crate) fn write_fleet_file(file: &Path, devices: u32) -> Result<(), Failure> {
    write_lines(file, (0..devices).map(|number| format!("{},{TEST_HUB},{PILOT_SCOPE}\n", fleet_id(number))))
}

fn write_lines(file: &Path, lines: impl Iterator<Item = String>) -> Result<(), Failure> {
    let text = std::iter::once("device_id,hub,scope\n".to_owned()).chain(lines).collect::<String>();
    std::fs::write(file, text).map_err(|e| Failure::file("write", file, &e))
}

/// Result of a direct method call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MethodOutcome {
    Responded,
    /// The hub does not know the device (404001).
    NotFound,
}

impl EmulatedAzure {
    /// Starts the field and pilot instances.
    pub(crate) async fn start(dir: &Path, fleet: FleetConfig) -> Result<Self, Failure> {
        let toml = CONFIG_TEMPLATE
            .replace("KEY", KEY)
            .replace("FLEET", &fleet.devices.to_string())
            .replace("FACTOR", &fleet.factor.to_string())
            .replace("TIER", fleet.tier)
            .replace("SPREAD", &fleet.spread.as_millis().to_string());
        Self::start_from(dir, &toml).await
    }

    /// Starts an emulator whose owner policies have [`KEY`]. Writes its CA certificate and a connection string for each
    /// service to `dir`.
    pub(crate) async fn start_from(dir: &Path, toml: &str) -> Result<Self, Failure> {
        let refused = |problem: String| Failure::refused(format!("cannot start the emulator: {problem}"));
        let config = Config::from_toml(toml).map_err(|e| refused(e.to_string()))?;
        let factor = config.throttle.factor as u32;
        let hubs = Vec::from_iter(config.hubs.iter().map(|hub| hub.host.clone()));
        let dps_policies = config.dps.iter().map(|dps| (&dps.host, "provisioningserviceowner"));
        for (host, policy) in hubs.iter().map(|hub| (hub, "iothubowner")).chain(dps_policies) {
            let text = format!("HostName={host};SharedAccessKeyName={policy};SharedAccessKey={KEY}");
            let file = credential_file(dir, host);
            std::fs::write(&file, text).map_err(|e| Failure::file("write", &file, &e))?;
        }
        let running = Emulator::start(config, Arc::new(WallClock::new()), Arc::new(SystemRandomness)).await;
        let running = running.map_err(|e| refused(e.to_string()))?;
        let authority = authority_file(dir);
        std::fs::write(&authority, running.ca_pem()).map_err(|e| Failure::file("write", &authority, &e))?;
        let address =
            HostName::new(&running.https_address().to_string()).map_err(|e| refused(e.to_string()))?;
        let endpoints = Endpoints::public().all_at(address).trust_pem(running.ca_pem().as_bytes());
        let transport = endpoints.and_then(Transport::new).map_err(|e| refused(e.to_string()))?;
        let client = Client::new(transport, Arc::new(System::new()));
        Ok(Self { running, factor, hubs, dir: dir.to_owned(), client })
    }

    /// Returns the node settings that direct all Azure calls to this emulator.
    pub(crate) fn settings(&self) -> AzureSettings {
        let reference = |host: &String| (host.clone(), credential_ref(&self.dir, host));
        AzureSettings {
            authority_file: Some(authority_file(&self.dir)),
            all_at: Some(self.running.https_address().to_string()),
            hub_credentials: Some(self.hubs.iter().map(reference).collect()),
            quota_factor: Some(self.factor),
            ..AzureSettings::default()
        }
    }

    pub(crate) fn field_scope(&self) -> v1::Scope {
        v1::Scope {
            name: FIELD_SCOPE.to_owned(),
            service_host: FIELD_DPS.to_owned(),
            credential_ref: credential_ref(&self.dir, FIELD_DPS),
            linked_hubs: vec![FIELD_HUB_1.to_owned(), FIELD_HUB_2.to_owned()],
            read_through: true,
            ..Default::default()
        }
    }

    /// Returns the fleet's scope. Berth may use its entire DPS quota.
    pub(crate) fn pilot_scope(&self) -> v1::Scope {
        v1::Scope {
            name: PILOT_SCOPE.to_owned(),
            service_host: PILOT_DPS.to_owned(),
            credential_ref: credential_ref(&self.dir, PILOT_DPS),
            linked_hubs: vec![TEST_HUB.to_owned(), PROD_HUB.to_owned()],
            budget_percent: 100,
            ..Default::default()
        }
    }

    /// Registers `count` field devices on [`FIELD_HUB_1`], numbered from `first`.
    pub(crate) async fn seed(&self, first: u32, count: u32) -> Result<(), Failure> {
        let (dps, hub, prefix) = (FIELD_DPS.to_owned(), FIELD_HUB_1.to_owned(), FIELD_PREFIX.to_owned());
        self.command(Command::Seed { dps, hub, prefix, registration_prefix: None, first, count }).await
    }

    pub(crate) async fn command(&self, command: Command) -> Result<(), Failure> {
        let description = format!("{command:?}");
        let result = self.running.command(command).await;
        result.map(drop).map_err(|e| Failure::refused(format!("the emulator rejected {description}: {e}")))
    }

    /// Registers a field device on [`FIELD_HUB_2`] without notifying Berth.
    pub(crate) async fn move_device(&self, device: &str) -> Result<(), Failure> {
        let (dps, hub) = (FIELD_DPS.to_owned(), FIELD_HUB_2.to_owned());
        self.command(Command::Place { dps, registration_id: device.to_owned(), hub }).await
    }

    /// Like [`Self::move_device`], but the device also connects and responds to direct methods.
    pub(crate) async fn move_and_connect(&self, device: &str) -> Result<(), Failure> {
        self.move_device(device).await?;
        let hub = FIELD_HUB_2.to_owned();
        self.command(Command::Connect { hub, device: device.to_owned() }).await?;
        self.command(Command::Behave { device: device.to_owned(), behaviour: Behaviour::Echo }).await
    }

    /// Counts DPS reads of a single registration or enrollment, including rejected ones.
    pub(crate) fn dps_queries(&self) -> u64 {
        let operations = ["dps.registration.get", "dps.enrollment.get"];
        self.count_calls(|operation, _| operations.contains(&operation))
    }

    /// Counts DPS service API calls, including rejected ones.
    pub(crate) fn dps_operations(&self) -> u64 {
        self.count_calls(|operation, _| operation.starts_with("dps."))
    }

    /// Counts calls that were rejected with status 429.
    pub(crate) fn throttled_calls(&self) -> u64 {
        self.count_calls(|_, status| status == 429)
    }

    /// Counts the cloud-to-device messages that the hubs have queued.
    pub(crate) fn queued_messages(&self) -> u64 {
        self.count_calls(|operation, status| (operation, status) == ("hub.message.send", 204))
    }

    pub(crate) fn messages(&self) -> Vec<MessageRecord> {
        self.running.messages()
    }

    fn count_calls(&self, is_counted: impl Fn(&str, u16) -> bool) -> u64 {
        let calls = self.running.calls();
        let counted = calls.iter().filter(|((operation, status), _)| is_counted(operation, *status));
        counted.map(|(_, count)| count).sum()
    }

    /// Counts the devices connected to `hub`.
    pub(crate) async fn connected_devices(&self, hub: &str) -> Result<u64, Failure> {
        let status = self.status().await?;
        let hubs = status["hubs"].as_array().into_iter().flatten();
        let found = hubs.into_iter().find(|entry| entry["host"] == hub);
        Ok(found.and_then(|entry| entry["connected"].as_u64()).unwrap_or(0))
    }

    /// Returns the total number of updates to the fleet's enrollments, and the maximum for one enrollment.
    pub(crate) async fn enrollment_updates(&self) -> Result<(u64, u64), Failure> {
        let status = self.status().await?;
        let services = status["dps"].as_array().into_iter().flatten();
        let pilot = services.into_iter().find(|entry| entry["host"] == PILOT_DPS);
        let counter = |name: &str| pilot.and_then(|entry| entry[name].as_u64()).unwrap_or(0);
        Ok((counter("rewrites"), counter("rewrites_most")))
    }

    async fn status(&self) -> Result<serde_json::Value, Failure> {
        let result = self.running.command(Command::Status).await;
        result.map_err(|e| Failure::refused(format!("cannot read the emulator's status: {e}")))
    }

    /// Returns true if a fleet device's enrollment names `hub` and no other hub.
    pub(crate) async fn is_enrolled_for(&self, device: &str, hub: &str) -> Result<bool, Failure> {
        let failed = |e: &dyn std::fmt::Display| {
            Failure::refused(format!("cannot read the enrollment of {device} from {PILOT_DPS}: {e}"))
        };
        let host = HostName::new(PILOT_DPS).map_err(|e| failed(&e))?;
        let id = RegistrationId::new(&fleet_registration_id(device)).map_err(|e| failed(&e))?;
        let service = dps::Service::new(self.client.clone(), host, self.credential(PILOT_DPS)?);
        let enrollment = service.enrollment(&id).await.map_err(|e| failed(&e))?;
        let hubs = enrollment.iot_hubs.unwrap_or_default();
        let link = if hub == PROD_HUB { PROD_LINK } else { hub };
        Ok(hubs.len() == 1 && hubs.iter().all(|host| host.as_str() == link))
    }

    /// Returns true if a direct method call to the device at `hub` succeeds.
    pub(crate) async fn is_reachable(&self, hub: &str, device: &str) -> Result<bool, Failure> {
        let device = DeviceId::new(device).map_err(|e| Failure::refused(e.to_string()))?;
        Ok(self.hub(hub)?.invoke(&device, &MethodCall::new("ping")).await.is_ok())
    }

    /// Asks a fleet device that is connected to `hub` to register again.
    pub(crate) async fn nudge(&self, hub: &str, device: &str) -> Result<(), Failure> {
        let failed =
            |e: &dyn std::fmt::Display| Failure::refused(format!("cannot nudge {device} at {hub}: {e}"));
        let id = DeviceId::new(device).map_err(|e| failed(&e))?;
        let invoked = self.hub(hub)?.invoke(&id, &MethodCall::new("reprovision")).await;
        invoked.map(drop).map_err(|e| failed(&e))
    }

    /// Returns a service client for a hub.
    pub(crate) fn hub(&self, name: &str) -> Result<hub::Service, Failure> {
        let failed = |e: &dyn std::fmt::Display| Failure::refused(format!("invalid hub name {name}: {e}"));
        let host = HostName::new(name).map_err(|e| failed(&e))?;
        Ok(hub::Service::new(self.client.clone(), host, self.credential(name)?))
    }

    fn credential(&self, host: &str) -> Result<Arc<Credential>, Failure> {
        let source = KeySource::File(credential_file(&self.dir, host));
        Credential::connection_string(source)
            .map_err(|e| Failure::refused(format!("the credential of {host} cannot be read: {e}")))
    }

    pub(crate) async fn delete_identity(&self, hub: &str, device: &str) -> Result<(), Failure> {
        let failed =
            |e: &dyn std::fmt::Display| Failure::refused(format!("deleting {device} at {hub} failed: {e}"));
        let device = DeviceId::new(device).map_err(|e| failed(&e))?;
        self.hub(hub)?.delete_identity(&device, &IfMatch::Any).await.map_err(|e| failed(&e))
    }

    /// Calls a direct method. Any failure other than an unknown device is an error.
    pub(crate) async fn call_method(&self, hub: &str, device: &str) -> Result<MethodOutcome, Failure> {
        let failed =
            |e: &dyn std::fmt::Display| Failure::refused(format!("calling {device} at {hub} failed: {e}"));
        let device = DeviceId::new(device).map_err(|e| failed(&e))?;
        match self.hub(hub)?.invoke(&device, &MethodCall::new("ping")).await {
            Ok(_) => Ok(MethodOutcome::Responded),
            Err(error) if error.is_device_not_found() => Ok(MethodOutcome::NotFound),
            Err(error) => Err(failed(&error)),
        }
    }

    pub(crate) async fn stop(self) {
        // Stopping fails only when it saves state, and this emulator has no state file.
        let _ = self.running.stop().await;
    }
}

pub(crate) fn authority_file(dir: &Path) -> PathBuf {
    dir.join("azure.pem")
}

fn credential_file(dir: &Path, host: &str) -> PathBuf {
    dir.join(format!("{host}.txt"))
}

pub(crate) fn credential_ref(dir: &Path, host: &str) -> String {
    format!("file:{}", credential_file(dir, host).display())
}
