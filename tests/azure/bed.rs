//! A test bed of one Berth node and the Azure emulator, on a simulated machine.
//!
//! By default the emulator enforces Azure's documented quotas. Both share a clock that advances whenever the
//! node sleeps, so a sweep of several hours takes seconds and still respects the quotas.

mod clock;
pub mod helpers;
pub mod migration;
mod outages;

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::id::{DeviceId, HostName};
use berth_azure::{Credential, Endpoints, KeySource, Transport, dps, hub};
use berth_client::v1::SweepState;
use berth_client::{Client, v1};
use berth_emulator::{Clock as _, Command, FailNext, RunningEmulator};
use berth_host::net::TcpListener;
use berth_reconcile::HttpAzureApi;
use berth_server::config::{AzureConfig, AzureSettings, Settings};
use berth_server::run::Dependencies;
use berth_tests::emulator::{DPS_POLICY, EmulatorBuilder, HUB_POLICY};
use berth_tests::node::{NodeBuilder, RunningNode, free_address};
use tempfile::TempDir;

use self::clock::{BedClock, NodeClock};
use crate::KEY;

pub(super) const SCOPE: &str = "0ne00000001";
pub(super) const DPS: &str = "dps-a.azure-devices-provisioning.net";

/// A second DPS instance with the same hubs. [`AzureBed::add_second_scope`] adds it to the topology.
pub(super) const SECOND_SCOPE: &str = "0ne00000009";
pub(super) const SECOND_DPS: &str = "dps-b.azure-devices-provisioning.net";
/// A DPS instance that accepts connections but never responds.
pub(super) const SILENT_DPS: &str = "dps-silent.azure-devices-provisioning.net";
/// Two hubs linked to the scope, one unlinked hub, and one hub that is not in the topology.
pub(super) const HUBS: [&str; 4] = [
    "hub-a.azure-devices.net",
    "hub-b.azure-devices.net",
    "hub-c.azure-devices.net",
    "hub-d.azure-devices.net",
];
pub(super) const HOOK_SECRET: &str = "a-secret-that-only-dps-knows";
/// Bearer token for Azure Resource Manager.
pub(super) const ARM_TOKEN: &str = "owner-token";
/// The node rests if it neither calls Azure nor writes for this long. That covers a call with a TLS handshake.
const QUIET_TIME: Duration = Duration::from_millis(12);
const QUERY_LAG_MS: u64 = 1_400;
/// Jumps of the time of day do not count.
pub(super) const SWEEP_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct AzureBed {
    pub(super) clock: BedClock,
    pub(super) azure: RunningEmulator,
    pub(super) azure_client: berth_azure::Client,
    pub(super) dps: dps::Service,
    pub(super) second_dps: dps::Service,
    pub(super) hubs: BTreeMap<&'static str, hub::Service>,
    pub(super) node: RunningNode,
    pub(super) client: Client,
    pub(super) dir: TempDir,
    /// The listener of [`SILENT_DPS`].
    _silent: TcpListener,
}

/// Describes the emulator of a bed.
pub(super) fn emulator() -> EmulatorBuilder {
    EmulatorBuilder::new(&HUBS)
        .dps(SCOPE, DPS)
        .dps(SECOND_SCOPE, SECOND_DPS)
        .bearer(ARM_TOKEN)
        .traffic_manager()
}

/// Like [`emulator`]. Hub queries lag, and listings have pages of 100 rows.
pub(super) fn realistic_emulator() -> EmulatorBuilder {
    emulator().page_rows(100).query_lag_ms(QUERY_LAG_MS)
}

fn topology() -> v1::DesiredTopology {
    let hubs = HUBS[..3].iter().map(|name| v1::DesiredHub {
        name: (*name).to_owned(),
        stamp: Some("s".to_owned()),
        tier: Some(v1::HubTier::S1 as i32),
        units: Some(1),
        ..Default::default()
    });
    let linked = HUBS[..2].iter().map(|name| (*name).to_owned()).collect();
    v1::DesiredTopology {
        stamps: vec![v1::DesiredStamp { name: "s".to_owned(), ..Default::default() }],
        hubs: hubs.collect(),
        scopes: vec![v1::DesiredScope {
            name: SCOPE.to_owned(),
            service_host: Some(DPS.to_owned()),
            credential_ref: None,
            linked_hubs: Some(v1::DesiredLinkedHubs { hubs: linked }),
            ..Default::default()
        }],
        routes: Vec::new(),
    }
}

impl AzureBed {
    /// Starts with a clock that skips the node's sleeps.
    pub(super) async fn start(emulator: EmulatorBuilder) -> Self {
        Self::open(emulator, None).await
    }

    /// Starts with a clock that does not, and with the node's quotas multiplied by `factor`.
    pub(super) async fn real_time(emulator: EmulatorBuilder, factor: u32) -> Self {
        Self::open(emulator, Some(factor)).await
    }

    async fn open(emulator: EmulatorBuilder, factor: Option<u32>) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let clock = BedClock::start();
        let azure = emulator.start(clock.clone()).await;
        let address = HostName::new(&azure.http_address().unwrap().to_string()).unwrap();
        let key = |host: &str, policy: &str| {
            let path = dir.path().join(host);
            let text = format!("HostName={host};SharedAccessKeyName={policy};SharedAccessKey={KEY}");
            std::fs::write(&path, text).unwrap();
            KeySource::File(path)
        };
        let dps_key = key(DPS, DPS_POLICY);
        key(SILENT_DPS, DPS_POLICY);
        let silent = TcpListener::bind(([127, 0, 0, 1], 0).into()).unwrap();
        let silent_address = HostName::new(&silent.local_addr().unwrap().to_string()).unwrap();
        let hub_keys: BTreeMap<_, _> = HUBS.iter().map(|host| (*host, key(host, HUB_POLICY))).collect();

        let environment = || Arc::new(clock.clone());
        let hosts = HUBS.iter().chain([&DPS, &SECOND_DPS]).map(|host| HostName::new(host).unwrap());
        let config = AzureConfig {
            plain_http: true,
            addresses: hosts
                .map(|host| (host, address.clone()))
                .chain([(HostName::new(SILENT_DPS).unwrap(), silent_address)])
                .collect(),
            hub_credentials: berth_azure::HubCredentials {
                listed: hub_keys
                    .iter()
                    .map(|(host, key)| {
                        (host.parse().unwrap(), berth_azure::CredentialRef::Stored(key.clone()))
                    })
                    .collect(),
                default: None,
            },
            ..AzureConfig::default()
        };
        let azure_api = HttpAzureApi::with_runtime(&config, environment()).unwrap();

        let endpoints: Endpoints = config.endpoints().unwrap();
        let azure_client = berth_azure::Client::new(Transport::new(endpoints).unwrap(), environment());
        let credential = |key: &KeySource| Credential::connection_string(key.clone()).unwrap();
        let dps = dps::Service::new(azure_client.clone(), HostName::new(DPS).unwrap(), credential(&dps_key));
        let second_key = key(SECOND_DPS, DPS_POLICY);
        let second_dps = dps::Service::new(
            azure_client.clone(),
            HostName::new(SECOND_DPS).unwrap(),
            credential(&second_key),
        );
        let hubs = hub_keys.iter().map(|(host, key)| {
            (*host, hub::Service::new(azure_client.clone(), HostName::new(host).unwrap(), credential(key)))
        });
        let hubs = hubs.collect();

        let (token, authorities) = (dir.path().join("arm-token"), dir.path().join("authorities.pem"));
        std::fs::write(&token, ARM_TOKEN).unwrap();
        let hook_secret = dir.path().join("hook-secret");
        std::fs::write(&hook_secret, HOOK_SECRET).unwrap();
        std::fs::write(&authorities, azure.ca_pem()).unwrap();
        let settings = Settings {
            // A restarted node keeps its address.
            listen: Some(free_address()),
            // Disable scheduled sweeps, which a clock jump would trigger in the middle of a test.
            azure: AzureSettings {
                sweep_every: Some("0".to_owned()),
                traffic_margin_seconds: Some(2),
                quota_factor: factor,
                // Bearer tokens require TLS.
                all_at: Some(azure.https_address().to_string()),
                authority_file: Some(authorities),
                arm_credential: Some(format!("file:{}", token.display())),
                hook_secret: Some(format!("file:{}", hook_secret.display())),
                ..AzureSettings::default()
            },
            audit_file: Some(dir.path().join("audit")),
            ..Settings::default()
        };
        let injected = Dependencies {
            clock: Arc::new(NodeClock { clock: clock.clone(), skips_sleeps: factor.is_none() }),
            azure_api: Some(Arc::new(azure_api)),
            ..Dependencies::default()
        };
        let node = NodeBuilder::new(settings, injected).start().await;
        let bed = Self {
            clock,
            azure,
            azure_client,
            dps,
            second_dps,
            hubs,
            client: node.client(),
            node,
            dir,
            _silent: silent,
        };
        bed.apply_topology().await;
        bed
    }

    async fn apply_topology(&self) {
        let mut desired = topology();
        desired.scopes[0].credential_ref = Some(format!("file:{}", self.dir.path().join(DPS).display()));
        self.client.apply(v1::ApplyRequest { desired: Some(desired), ..Default::default() }).await.unwrap();
    }

    pub(super) async fn add_second_scope(&self) {
        let scope = v1::DesiredScope {
            name: SECOND_SCOPE.to_owned(),
            service_host: Some(SECOND_DPS.to_owned()),
            credential_ref: Some(format!("file:{}", self.dir.path().join(SECOND_DPS).display())),
            linked_hubs: Some(v1::DesiredLinkedHubs {
                hubs: HUBS[..3].iter().map(ToString::to_string).collect(),
            }),
            ..Default::default()
        };
        let desired = Some(v1::DesiredTopology { scopes: vec![scope], ..Default::default() });
        self.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    }

    /// Restarts the node, which begins a new Raft term.
    pub(super) async fn restart(self) -> Self {
        let node = self.node.shutdown().await.start().await;
        Self { client: node.client(), node, ..self }
    }

    /// Like [`Self::restart`], without a graceful stop.
    pub(super) async fn crash(self) -> Self {
        let node = self.node.halt().await.start().await;
        Self { client: node.client(), node, ..self }
    }

    /// Restarts the node with the default schedule of sweeps.
    pub(super) async fn with_scheduled_sweeps(self) -> Self {
        let mut stopped = self.node.shutdown().await;
        stopped.settings.azure.sweep_every = None;
        let node = stopped.start().await;
        Self { client: node.client(), node, ..self }
    }

    /// Restarts the node so that it can call only DPS.
    pub(super) async fn without_hub_credentials(self) -> Self {
        let mut stopped = self.node.shutdown().await;
        // The node then builds its own client from its settings, which name no hub.
        stopped.dependencies.azure_api = None;
        let node = stopped.start().await;
        Self { client: node.client(), node, ..self }
    }

    pub(super) async fn run(&self, command: Command) -> serde_json::Value {
        let description = format!("{command:?}");
        self.azure.command(command).await.unwrap_or_else(|error| panic!("{description}: {error}"))
    }

    /// Runs a command. Returns its exit code, and what it has printed to both streams.
    pub(super) async fn try_berth(&self, line: &str) -> (u8, String) {
        let line = format!("berth {line} --endpoints {}", self.node.endpoint());
        let words = Vec::from_iter(line.split_whitespace().map(str::to_owned));
        let path = self.dir.path().join("terminal");
        let terminal = File::create(&path).unwrap();
        let code = berth::run_async(words, Box::new(terminal.try_clone().unwrap()), Box::new(terminal)).await;
        (code, std::fs::read_to_string(path).unwrap())
    }

    /// Runs a command that must succeed.
    pub(super) async fn berth(&self, line: &str) -> String {
        let (code, output) = self.try_berth(line).await;
        assert_eq!(code, 0, "{line}: {output}");
        output
    }

    /// Creates registered devices in Azure only.
    pub(super) async fn seed(&self, prefix: &str, hub: &str, count: u32) {
        let (dps, hub, prefix) = (DPS.to_owned(), hub.to_owned(), prefix.to_owned());
        self.run(Command::Seed { dps, hub, prefix, registration_prefix: None, first: 0, count }).await;
    }

    /// Creates devices in both Azure and the directory.
    pub(super) async fn seed_and_assign(&self, prefix: &str, hub: &str, count: u32) {
        self.seed(prefix, hub, count).await;
        self.assign(prefix, hub, count).await;
    }

    pub(super) async fn assign(&self, prefix: &str, hub: &str, count: u32) {
        self.assign_in(SCOPE, prefix, hub, count).await;
    }

    pub(super) async fn assign_in(&self, scope: &str, prefix: &str, hub: &str, count: u32) {
        let ids: Vec<String> = ids(prefix, count).collect();
        for batch in ids.chunks(5_000) {
            let packed = v1::PackedAssignment {
                hub: hub.to_owned(),
                packed_device_ids: berth_client::pack_ids(batch).unwrap().into(),
                scope: scope.to_owned(),
                ..Default::default()
            };
            let request = v1::BatchAssignRequest { packed: vec![packed], ..Default::default() };
            self.client.batch_assign(request).await.unwrap();
        }
    }

    pub(super) async fn sweep(&self, request: v1::StartSweepRequest) -> v1::Sweep {
        let number = self.client.start_sweep(request).await.unwrap().sweep.unwrap().number;
        let ended = async {
            loop {
                let sweep = self.client.sweep().await.unwrap().sweep.unwrap();
                assert_eq!(sweep.number, number);
                if sweep.state() != SweepState::Running {
                    return sweep;
                }
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(SWEEP_TIMEOUT, ended).await.expect("the sweep ends")
    }

    pub(super) async fn mapping(&self, id: &str) -> v1::Mapping {
        let device = Some(v1::get_request::Device::DeviceId(id.to_owned()));
        let response = self.client.get(v1::GetRequest { device, consistency: None }).await;
        response.unwrap_or_else(|error| panic!("{id}: {error}")).mapping.unwrap()
    }

    /// Waits until the node has done the work that is due, so that Azure's call count and the log rest.
    pub(super) async fn rest(&self) {
        let _hold = self.clock.hold();
        let work = || (self.azure.calls(), self.node.raft().status().last_index);
        loop {
            let before = work();
            tokio::time::sleep(QUIET_TIME).await;
            if work() == before {
                return;
            }
        }
    }

    /// Lets hub queries catch up with the changes so far.
    pub(super) fn pass_query_lag(&self) {
        self.clock.advance(Duration::from_millis(QUERY_LAG_MS));
    }

    /// Counts the calls that Azure throttled.
    pub(super) fn throttled(&self) -> u64 {
        self.azure.calls().iter().filter(|((_, status), _)| *status == 429).map(|(_, count)| count).sum()
    }

    pub(super) async fn stop(self) {
        self.node.shutdown().await;
        self.azure.stop().await.unwrap();
        drop(self.dir);
    }
}

pub(super) fn ids(prefix: &str, count: u32) -> impl Iterator<Item = String> + use<'_> {
    (0..count).map(move |n| format!("{prefix}{n:06}"))
}

pub(super) fn device(id: &str) -> DeviceId {
    DeviceId::new(id).unwrap()
}

/// Builds a command that fails the next `count` calls of an operation.
pub(super) fn fail(operation: &str, status: u16, body: Option<&str>, count: u32) -> Command {
    let fault = FailNext {
        operation: operation.to_owned(),
        host: None,
        status,
        code: None,
        message: None,
        retry_after_s: None,
        body: body.map(ToOwned::to_owned),
        count,
    };
    Command::FailNext { fault }
}
