//! The emulated fleet of `berth dev`: one DPS instance, two hubs, connected devices on the first, and a Traffic
//! Manager profile.

use std::path::Path;
use std::time::Duration;

use berth_client::{CHUNK_ROWS_MAX, Client, v1};
use berth_commands::failure::Failure;
use berth_commands::topology_file;
use berth_emulator::Command;
use tokio::sync::mpsc;

use super::DevArgs;
use super::addresses::Addresses;
use crate::testbed::EmulatedAzure;
use crate::testbed::azure::{KEY, credential_ref};
use crate::testbed::poll::Poller;

pub(super) const HUBS: [&str; 2] = ["prod-1.azure-devices.net", "prod-2.azure-devices.net"];
pub(super) const DPS: &str = "example-dps.azure-devices-provisioning.net";
pub(super) const SCOPE: &str = "0ne00112233";
pub(super) const GROUP: &str = "meters";
/// The bearer token that the hubs, DPS and Resource Manager accept. It is a public test value.
pub(super) const TOKEN: &str = "dev";
const PREFIX: &str = "meter-";
/// A moving device is on neither hub for this long.
const ASSIGNING_MS: u64 = 1_000;
/// The timeout suits the largest fleet in an unoptimized build.
const CONNECTING: Poller = Poller { interval: Duration::from_millis(50), timeout: Duration::from_secs(300) };

pub(super) fn device_id(number: u32) -> String {
    format!("{PREFIX}{number:06}")
}

/// Starts the emulator without Azure's quotas and delays, so that all devices connect at once.
pub(super) async fn start(
    dir: &Path,
    args: &DevArgs,
    addresses: &Addresses,
) -> Result<EmulatedAzure, Failure> {
    let Addresses { emulator_https, emulator_http, .. } = addresses;
    let [first, second] = HUBS;
    let devices = args.devices;
    let group = if args.group { format!("enrollment_group = '{GROUP}'") } else { String::new() };
    // Users report pages of 100 rows, and the pages of a group decide how fast Berth follows its moves.
    let pages = if args.group { "switches.query_page_max = 100" } else { "" };
    let config = format!(
        "listen = '{emulator_https}'
        listen_http = '{emulator_http}'
        control.enabled = true
        throttle.enabled = false
        {pages}
        bearers = [{{ token = '{TOKEN}' }}]
        hubs = [
            {{ host = '{first}', tier = 'S3', policies = [{{ name = 'iothubowner', primary_key = '{KEY}' }}] }},
            {{ host = '{second}', tier = 'S3', policies = [{{ name = 'iothubowner', primary_key = '{KEY}' }}] }},
        ]

        [[dps]]
        id_scope = '{SCOPE}'
        host = '{DPS}'
        allocation = 'static'
        assigning_ms = 0
        retry_after_s = 1
        hubs = [{{ host = '{first}' }}, {{ host = '{second}' }}]
        policies = [{{ name = 'provisioningserviceowner', primary_key = '{KEY}' }}]

        [[profiles]]
        subscription = 'dev'
        resource_group = 'apps'
        name = 'portal'
        ttl = 1
        endpoints = [
            {{ name = 'stamp-1', target = 'stamp-1.example.net' }},
            {{ name = 'stamp-2', target = 'stamp-2.example.net', enabled = false }},
        ]

        [[fleets]]
        id_scope = '{SCOPE}'
        devices = {devices}
        prefix = '{PREFIX}'
        back_off = {{ start_spread_ms = 0, first_ms = 100, max_ms = 5000 }}
        {group}"
    );
    EmulatedAzure::start_from(dir, &config).await
}

/// Fills the directory. When all devices are connected, it turns Azure's quotas and delays on.
pub(super) async fn load(
    dir: &Path,
    devices: u32,
    azure: &EmulatedAzure,
    cluster: &Client,
) -> Result<(), Failure> {
    apply_topology(dir, cluster).await?;
    import(devices, cluster).await?;
    let are_connected = async || Ok(azure.connected_devices(HUBS[0]).await? == u64::from(devices));
    CONNECTING.until("all devices are connected", are_connected).await?;
    azure.command(Command::Assigning { dps: DPS.to_owned(), ms: ASSIGNING_MS }).await?;
    azure.command(Command::Throttle { enabled: true, factor: 1.0 }).await
}

async fn apply_topology(dir: &Path, cluster: &Client) -> Result<(), Failure> {
    let [first, second] = HUBS;
    let credential = toml::Value::from(credential_ref(dir, DPS));
    let topology = format!(
        "stamps = [{{ name = 'stamp-1' }}, {{ name = 'stamp-2' }}]
        hubs = [
            {{ name = '{first}', stamp = 'stamp-1', tier = 'S3', units = 1 }},
            {{ name = '{second}', stamp = 'stamp-2', tier = 'S3', units = 1 }},
        ]

        [[scopes]]
        name = '{SCOPE}'
        service_host = '{DPS}'
        credential_ref = {credential}
        linked_hubs = ['{first}', '{second}']"
    );
    let (desired, _) = topology_file::read("topology.toml", &topology).map_err(Failure::refused)?;
    cluster.apply(v1::ApplyRequest { desired: Some(desired), ..Default::default() }).await?;
    Ok(())
}

async fn import(devices: u32, cluster: &Client) -> Result<(), Failure> {
    let row = |id: String| v1::DeviceAssignment {
        device_id: id.clone(),
        registration_id: id,
        ..Default::default()
    };
    let rows = Vec::from_iter((0..devices).map(device_id).map(row));
    let (sender, chunks) = mpsc::channel(rows.len().div_ceil(CHUNK_ROWS_MAX));
    for (chunk_no, rows) in (1..).zip(rows.chunks(CHUNK_ROWS_MAX)) {
        // The channel has room for all chunks.
        let _ = sender.try_send(v1::ImportChunk { chunk_no, rows: rows.to_vec(), ..Default::default() });
    }
    drop(sender);
    let start = v1::ImportStart {
        default_hub: HUBS[0].to_owned(),
        default_scope: SCOPE.to_owned(),
        ..Default::default()
    };
    let created = cluster.import(start, chunks, |_| ()).await?.created;
    if created != u64::from(devices) {
        return Err(Failure::refused(format!("the cluster accepted only {created} of {devices} devices")));
    }
    Ok(())
}
