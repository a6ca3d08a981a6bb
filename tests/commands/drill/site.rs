//! One node with a scope for each case. Each scope has its own emulator, behind a proxy that records the traffic.

use std::io::{BufRead, BufReader, Read};
use std::net::SocketAddr;
use std::path::Path;
use std::process::{Child, ChildStderr, Command as Process, Stdio};
use std::sync::Arc;

use berth_emulator::{Allocation, Command, Config, PolicyConfig, RunningEmulator, WallClock};
pub use berth_tests::emulator::KEY;
use berth_tests::emulator::{EmulatorBuilder, policy};
use berth_tests::node::NodeBuilder;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Handle, Runtime};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::ServerConfig;
use tokio_rustls::rustls::pki_types::PrivateKeyDer;

use crate::{CommandOutput, berth_at};

pub const TOKEN: &str = "canary-token";
pub const DPS_RIGHTS: [&str; 4] =
    ["EnrollmentRead", "EnrollmentWrite", "RegistrationStatusRead", "RegistrationStatusWrite"];
pub const HUB_RIGHTS: [&str; 3] = ["RegistryRead", "RegistryWrite", "ServiceConnect"];

type Traffic = Arc<Mutex<Vec<u8>>>;

/// A change to the emulator's configuration, and the test to run against it.
pub struct Case {
    pub name: &'static str,
    pub configure: Box<dyn Fn(&mut Config)>,
    pub test: Box<dyn Fn(&Site) + Sync>,
}

/// A DPS instance and its two hubs.
pub struct Site {
    pub scope: String,
    pub dps: String,
    pub hubs: [String; 2],
    emulator: RunningEmulator,
    pub proxy: SocketAddr,
    requests: Traffic,
    runtime: Handle,
    dir: Arc<Path>,
    endpoint: String,
}

/// Runs all cases at once, because a drill mostly waits.
pub fn run_all(cases: &[Case]) {
    let (runtime, temp) = (Runtime::new().unwrap(), tempfile::tempdir().unwrap());
    let dir: Arc<Path> = temp.path().into();
    let names = ["*.azure-devices.net", "*.azure-devices-provisioning.net"].map(str::to_owned);
    let certified = rcgen::generate_simple_self_signed(names).unwrap();
    std::fs::write(dir.join("ca.pem"), certified.cert.pem()).unwrap();
    std::fs::write(dir.join("token"), TOKEN).unwrap();
    let key = PrivateKeyDer::Pkcs8(certified.signing_key.serialize_der().into());
    #[expect(deprecated, reason = "the product uses ring")]
    let tls =
        ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certified.cert.into()], key);
    let tls = TlsAcceptor::from(Arc::new(tls.unwrap()));
    let start = |(no, case)| runtime.block_on(Site::start(no, case, &tls, &dir));
    let mut sites: Vec<_> = cases.iter().enumerate().map(start).collect();

    let mut azure = json!({
        "authority_file": dir.join("ca.pem"), "all_at": "127.0.0.1:1", "sweep_every": "0", "quota_factor": 100,
    });
    let (mut hubs, mut scopes) = (Vec::new(), Vec::new());
    for site in &sites {
        azure["addresses"][&site.dps] = json!(site.proxy);
        for hub in &site.hubs {
            azure["addresses"][hub] = json!(site.proxy);
            azure["hub_credentials"][hub] = json!(site.credential(hub, "all"));
            hubs.push(json!({ "name": hub, "stamp": "s" }));
        }
        scopes.push(json!({
            "name": site.scope, "service_host": site.dps, "linked_hubs": site.hubs,
            "credential_ref": site.credential(&site.dps, "all"),
        }));
    }
    let settings = serde_json::from_value(json!({ "azure": azure })).unwrap();
    let node = NodeBuilder::with_settings(settings).start_blocking();
    let topology = dir.join("topology.json");
    std::fs::write(
        &topology,
        json!({ "stamps": [{ "name": "s" }], "hubs": hubs, "scopes": scopes }).to_string(),
    )
    .unwrap();
    berth_at(&node.endpoint(), &["apply", "-f", topology.to_str().unwrap()]).assert_exit(0, &[]);
    sites.iter_mut().for_each(|site| site.endpoint = node.endpoint());
    std::thread::scope(|threads| {
        let running = Vec::from_iter(sites.iter().zip(cases).map(|(site, Case { name, test, .. })| {
            let thread = std::thread::Builder::new().name((*name).to_owned());
            (name, thread.spawn_scoped(threads, || test(site)).unwrap())
        }));
        let failed =
            Vec::from_iter(running.into_iter().filter_map(|(name, case)| case.join().err().map(|_| name)));
        assert!(failed.is_empty(), "these cases failed: {failed:?}");
    });
    assert_eq!(sites[0].berth("migrate list"), json!([]));
    assert_eq!(berth_at(&sites[0].endpoint, &["reconcile", "drift", "--json"]).out, "[]\n");
}

/// Returns the policy `all`, and for each right a policy of that name that lacks it.
fn policies(rights: &[&str]) -> Vec<PolicyConfig> {
    let without = |name: &&str| {
        let others: Vec<_> = rights.iter().filter(|right| *right != name).collect();
        policy(name, serde_json::from_value(json!(others)).unwrap())
    };
    rights.iter().chain(&["all"]).map(without).collect()
}

async fn relay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, log: Option<Traffic>) {
    let mut buffer = vec![0; 16_384];
    while let Ok(length @ 1..) = from.read(&mut buffer).await {
        log.iter().for_each(|log| log.lock().extend(&buffer[..length]));
        if to.write_all(&buffer[..length]).await.and(to.flush().await).is_err() {
            break;
        }
    }
    let _ = to.shutdown().await;
}

async fn serve_proxy(listener: TcpListener, tls: TlsAcceptor, target: SocketAddr, requests: Traffic) {
    while let Ok((client, _)) = listener.accept().await {
        let (tls, requests) = (tls.clone(), Arc::clone(&requests));
        tokio::spawn(async move {
            let (Ok(client), Ok(server)) = (tls.accept(client).await, TcpStream::connect(target).await)
            else {
                return;
            };
            let ((from_client, to_client), (from_server, to_server)) =
                (tokio::io::split(client), server.into_split());
            tokio::join!(relay(from_client, to_server, Some(requests)), relay(from_server, to_client, None));
        });
    }
}

impl Site {
    async fn start(no: usize, case: &Case, tls: &TlsAcceptor, dir: &Arc<Path>) -> Self {
        let (scope, dps) = (format!("0ne{no}"), format!("dps{no}.azure-devices-provisioning.net"));
        let hubs = ["a", "b"].map(|name| format!("{name}{no}.azure-devices.net"));
        let emulator =
            EmulatorBuilder::new(&hubs).dps(&scope, &dps).bearer(TOKEN).without_quotas().quick_polls();
        let emulator = emulator.edit(|config| {
            config.hubs.iter_mut().for_each(|hub| hub.policies = policies(&HUB_RIGHTS));
            config.dps[0].policies = policies(&DPS_RIGHTS);
            config.dps[0].allocation = Allocation::default();
        });
        let emulator = emulator.edit(&case.configure).start(WallClock::new()).await;
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (proxy, requests) = (listener.local_addr().unwrap(), Traffic::default());
        tokio::spawn(serve_proxy(
            listener,
            tls.clone(),
            emulator.http_address().unwrap(),
            Arc::clone(&requests),
        ));
        let (runtime, dir) = (Handle::current(), Arc::clone(dir));
        Self { scope, dps, hubs, emulator, proxy, requests, runtime, dir, endpoint: String::new() }
    }

    /// Returns a reference to a connection string.
    pub fn credential(&self, host: &str, policy: &str) -> String {
        let path = self.dir.join(format!("{host}-{policy}"));
        if !path.exists() {
            std::fs::write(
                &path,
                format!("HostName={host};SharedAccessKeyName={policy};SharedAccessKey={KEY}"),
            )
            .unwrap();
        }
        format!("file:{}", path.display())
    }

    pub fn token(&self) -> String {
        format!("token-file:{}", self.dir.join("token").display())
    }

    pub fn control(&self, command: Value) -> Value {
        let command: Command = serde_json::from_value(command).unwrap();
        self.runtime.block_on(self.emulator.command(command)).unwrap()
    }

    pub fn berth(&self, line: &str) -> Value {
        let args = Vec::from_iter(line.split(' ').chain(["--json", "--timeout", "2m"]));
        let output = berth_at(&self.endpoint, &args);
        output.assert_exit(0, &[]);
        serde_json::from_str(&output.out).unwrap()
    }

    /// Returns all that the node and the drills have sent to Azure.
    pub fn requests(&self) -> String {
        String::from_utf8_lossy(&self.requests.lock()).into_owned()
    }

    /// Counts enrollments, registrations, the identities of both hubs, and the devices in the directory.
    pub fn counts(&self) -> [u64; 5] {
        let status = self.control(json!({ "command": "status" }));
        let devices =
            json!(self.berth(&format!("device list --scope {}", self.scope)).as_array().unwrap().len());
        let (dps, hubs) = (&status["dps"][0], &status["hubs"]);
        [&dps["enrollments"], &dps["registrations"], &hubs[0]["devices"], &hubs[1]["devices"], &devices]
            .map(|count| count.as_u64().unwrap())
    }

    /// Starts a drill. The site's settings are in the environment, so that `flags` can override them.
    pub fn spawn(&self, flags: &str) -> RunningDrill<'_> {
        self.spawn_at(&self.proxy.to_string(), &[], flags)
    }

    /// Starts a drill that reaches Azure at `address`, with more environment variables.
    pub fn spawn_at(&self, address: &str, variables: &[(&str, &str)], flags: &str) -> RunningDrill<'_> {
        let hub_credentials = self.hubs.each_ref().map(|hub| self.credential(hub, "all")).join(",");
        let mut child = Process::new(env!("CARGO_BIN_EXE_berth_under_test"))
            .args(["drill", "--endpoints", &self.endpoint, "--all-at", address, "--authority-file"])
            .arg(self.dir.join("ca.pem"))
            .args(flags.split_whitespace())
            .env_clear()
            // All drills share one node, so the default timeout is too short for a busy machine.
            .env("BERTH_TIMEOUT", "2m")
            .envs(variables.iter().copied())
            .env("BERTH_DRILL_SCOPE", &self.scope)
            .env("BERTH_DRILL_FROM", &self.hubs[0])
            .env("BERTH_DRILL_TO", &self.hubs[1])
            .env("BERTH_DRILL_DPS_CREDENTIAL", self.credential(&self.dps, "all"))
            .env("BERTH_DRILL_HUB_CREDENTIAL", hub_credentials)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        RunningDrill { site: self, child, stderr, err: String::new() }
    }

    pub fn drill(&self, flags: &str) -> CommandOutput {
        self.spawn(flags).finish()
    }
}

pub struct RunningDrill<'a> {
    site: &'a Site,
    child: Child,
    stderr: BufReader<ChildStderr>,
    err: String,
}

impl RunningDrill<'_> {
    /// Reads stderr until it contains `text`.
    pub fn until(mut self, text: &str) -> Self {
        while !self.err.contains(text) {
            assert!(self.stderr.read_line(&mut self.err).unwrap() > 0, "no `{text}` in: {}", self.err);
        }
        self
    }

    pub fn signal(self, signal: Signal) -> Self {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
        self
    }

    /// Waits for the exit, and checks that the output contains no secret.
    pub fn finish(mut self) -> CommandOutput {
        let output = self.child.wait_with_output().unwrap();
        self.stderr.read_to_string(&mut self.err).unwrap();
        let (out, requests) = (String::from_utf8(output.stdout).unwrap(), self.site.requests());
        let sent = ["aryKey\":\"", "sig="].into_iter().flat_map(|marker| requests.split(marker).skip(1));
        for secret in sent.filter_map(|rest| rest.get(..20)).chain([KEY, TOKEN]) {
            assert!(
                !out.contains(secret) && !self.err.contains(secret),
                "`{secret}` is in: {out}{}",
                self.err
            );
        }
        CommandOutput { code: output.status.code().map_or(u8::MAX, |code| code as u8), out, err: self.err }
    }
}
