//! Tests of Berth against the Azure emulator, on a simulated machine.
//!
//! This file runs `berth-azure` through the same scenario as the official Azure SDKs. The client and the
//! emulator share no code.
#![cfg(debug_assertions)]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]
#![allow(clippy::print_stdout, reason = "the fleet model prints its failing seeds")]
// These tests use only part of the shared module.
#[allow(dead_code)]
#[path = "../../crates/azure/tests/scenarios.rs"]
mod scenarios;

mod app;
mod bed;
mod evacuations;
mod fleet;
mod gateway;
mod hook;
mod hub_names;
mod journeys;
mod ledger;
mod moves;
mod reports;
mod revocations;
#[path = "../sim/mod.rs"]
mod sim;
mod status;
mod sweeps;
mod writes;

use std::assert_matches;
use std::path::Path;
use std::sync::Arc;

use berth_azure::id::{DeviceId, HostName, IdScope};
use berth_azure::{Endpoints, KeySource, System};
use berth_emulator::{
    Behaviour, Command, Config, Emulator, FailNext, RunningEmulator, SystemRandomness, WallClock,
};
use berth_sim::{apply, simulated};
use berth_tests::emulator::KEY;
use futures_util::future::BoxFuture;
use scenarios::{Controls, Presence, ScenarioTarget};
use serde_json::Value;
use tempfile::TempDir;

const DPS: &str = "dps-a.azure-devices-provisioning.net";
const HUBS: [&str; 2] = ["hub-a.azure-devices.net", "hub-b.azure-devices.net"];
/// Bytes 31 to 0.
const OTHER_KEY: &str = "Hx4dHBsaGRgXFhUUExIREA8ODQwLCgkIBwYFBAMCAQA=";
/// Emulator configuration, shared with the SDK tests.
const CONFIG: &str = include_str!("../sdk/emulator.toml");
/// Duration of a slow assignment. It exceeds the delay before a device's first poll.
const SLOW_MS: u64 = 2_500;

struct EmulatorControls(Arc<RunningEmulator>);

impl EmulatorControls {
    fn run(&self, commands: Vec<Command>) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            for command in commands {
                let description = format!("{command:?}");
                self.0.command(command).await.map_err(|error| format!("{description}: {error}"))?;
            }
            Ok(())
        })
    }
}

impl Controls for EmulatorControls {
    fn set_presence<'a>(
        &'a self,
        hub: &'a HostName,
        device: &'a DeviceId,
        presence: Presence,
    ) -> BoxFuture<'a, Result<(), String>> {
        let (hub, device) = (hub.to_string(), device.to_string());
        match presence {
            Presence::Echoes => self.run(vec![
                Command::Connect { hub, device: device.clone() },
                Command::Behave { device, behaviour: Behaviour::Echo },
            ]),
            // `Disconnect` fails if the device never connected.
            Presence::Offline => Box::pin(async {
                let _ = self.0.command(Command::Disconnect { hub, device }).await;
                Ok(())
            }),
        }
    }

    fn assign_slowly(&self, slowly: bool) -> BoxFuture<'_, Result<(), String>> {
        let ms = if slowly { SLOW_MS } else { 0 };
        self.run(vec![Command::Assigning { dps: DPS.to_owned(), ms }])
    }

    fn throttle_once<'a>(&'a self, host: &'a HostName) -> BoxFuture<'a, Result<(), String>> {
        let operation = if host.as_str() == DPS { "dps" } else { "hub" };
        let fault = FailNext {
            operation: operation.to_owned(),
            host: Some(host.to_string()),
            status: 429,
            code: None,
            message: None,
            retry_after_s: None,
            body: None,
            count: 1,
        };
        self.run(vec![Command::FailNext { fault }])
    }

    fn refresh_index<'a>(&'a self, hub: &'a HostName) -> BoxFuture<'a, Result<(), String>> {
        self.run(vec![Command::QueryLag { hub: hub.to_string(), ms: 0 }])
    }
}

/// Writes a connection string to the file `name`.
fn connection_string(dir: &Path, name: &str, host: &str, policy: &str, key: &str) -> KeySource {
    let path = dir.join(name);
    std::fs::write(&path, format!("HostName={host};SharedAccessKeyName={policy};SharedAccessKey={key}"))
        .unwrap();
    KeySource::File(path)
}

async fn start_emulator(dir: &TempDir) -> (ScenarioTarget, Arc<RunningEmulator>) {
    let config = Config::from_toml(CONFIG).unwrap();
    let running = Emulator::start(config, Arc::new(WallClock::new()), Arc::new(SystemRandomness)).await;
    let running = Arc::new(running.unwrap());
    let address = HostName::new(&running.https_address().to_string()).unwrap();
    let key = |name, host, policy, key| connection_string(dir.path(), name, host, policy, key);
    let bed = ScenarioTarget {
        endpoints: Endpoints::public().all_at(address).trust_pem(running.ca_pem().as_bytes()).unwrap(),
        clock: Arc::new(System::new()),
        dps: key("dps", DPS, "provisioningserviceowner", KEY),
        dps_wrong_key: key("wrong-key", DPS, "provisioningserviceowner", OTHER_KEY),
        device_host: HostName::new(berth_azure::dps::GLOBAL_HOST).unwrap(),
        id_scope: IdScope::new("0ne00000001").unwrap(),
        hubs: [key("hub-a", HUBS[0], "iothubowner", KEY), key("hub-b", HUBS[1], "iothubowner", KEY)],
        controls: Arc::new(EmulatorControls(Arc::clone(&running))),
    };
    (bed, running)
}

#[apply(simulated!)]
async fn azure_client_passes_the_sdk_scenario() {
    let dir = tempfile::tempdir().unwrap();
    let (bed, running) = start_emulator(&dir).await;
    let steps = scenarios::run(&bed).await.unwrap_or_else(|failed| panic!("{failed}"));
    assert_eq!(steps.len(), scenarios::steps().len());
    let status = running.command(Command::Status).await.unwrap();
    assert_matches!(status, Value::Object(_));
}

#[apply(simulated!)]
async fn hub_outage_fails_the_first_hub_step() {
    let dir = tempfile::tempdir().unwrap();
    let (bed, running) = start_emulator(&dir).await;
    running.command(Command::Outage { service: HUBS[0].to_owned(), out: true }).await.unwrap();
    let failed = scenarios::run(&bed).await.expect_err("the scenario should fail during a hub outage");
    assert_eq!(failed.step, "hub_keeps_identities", "{failed}");
}
