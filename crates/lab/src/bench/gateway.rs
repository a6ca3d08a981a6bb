//! `berth bench gateway`: measures a gateway's added latency, CPU time and behaviour under overload.
//!
//! Rounds of twin reads alternate between the gateway and the hub. The gateway runs as a child process. The
//! cluster and the emulator run in this process.

mod overload;

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_azure::id::{DeviceId, HostName};
use berth_azure::{CONNECTIONS_PER_HOST, Endpoints, hub};
use berth_commands::failure::{EXIT_DONE, EXIT_MISSED, Failure};
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Screen;
use berth_edge::metrics::cpu_seconds;
use berth_emulator::Command as EmulatorCommand;
use clap::Args;
use rcgen::{CertificateParams, KeyPair, PKCS_ECDSA_P256_SHA256};

use super::progress::PhaseProgress;
use super::report::BenchReport;
use super::round::{Round, latency};
use super::{ROUND_DURATION, WARM_UP, reconcile, round_to_thousandths};
use crate::testbed::azure::{FIELD_HUB_1, SMALL_FLEET, device_id};
use crate::testbed::gateway::{HOST, POLICY, connect_app, write_key_file};
use crate::testbed::{self, EmulatedAzure, LocalCluster, TIMEOUT, client, free_addresses};

pub(super) const DEVICES: u32 = 1_000;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Flags of `berth bench gateway`.
#[derive(Debug, Args)]
#[command(after_help = "\
Both paths use TLS and persistent connections. Added latency is measured with one caller, and includes the
lookup, which is also shown separately. CPU time covers only the gateway process, under concurrent load.
A second gateway with low limits then receives four times its capacity for ten seconds.")]
pub(super) struct GatewayBench {
    /// Concurrent callers when measuring CPU time (1 to 512)
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(1..=512))]
    callers: u16,
    /// Duration in seconds (10 to 600)
    #[arg(long, default_value_t = 30, value_parser = clap::value_parser!(u16).range(10..=600))]
    seconds: u16,
    /// Exit with 5 if throughput under overload or recovery from overload misses its target
    #[arg(long)]
    check: bool,
}

/// A gateway child process, which is killed on drop.
pub(super) struct GatewayProcess {
    child: Child,
    /// Has the address and credential for the AMQP listener.
    pub(super) amqp: hub::Service,
}

impl Drop for GatewayProcess {
    fn drop(&mut self) {
        // The child may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub(super) async fn run(
    common: &GlobalArgs,
    args: &GatewayBench,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let work = async |dir: &Path, azure: &EmulatedAzure, nodes: &LocalCluster| {
        measure(common, args, dir, azure, nodes, screen).await
    };
    testbed::run(SMALL_FLEET, work).await
}

async fn measure(
    common: &GlobalArgs,
    args: &GatewayBench,
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let cluster = client(&nodes.addresses())?;
    nodes.wait_ready(&cluster).await?;
    reconcile::prepare_field_devices(common, DEVICES, dir, azure, nodes, &cluster, screen).await?;
    // Otherwise the benchmark would measure the hub's throttles.
    azure.command(EmulatorCommand::Throttle { enabled: false, factor: 1.0 }).await?;
    let direct = azure.hub(FIELD_HUB_1)?;
    let (process, proxied) = start(dir, azure, nodes, CONNECTIONS_PER_HOST, "").await?;
    let callers = usize::from(args.callers);
    for service in [&direct, &proxied] {
        twin_round(service, callers, WARM_UP).await?;
    }
    let (mut single, mut single_direct, mut concurrent, mut concurrent_direct) =
        (vec![], vec![], vec![], vec![]);
    let mut lookups = Vec::new();
    let mut cpu = 0.0;
    // Each iteration runs five rounds.
    let total = (u64::from(args.seconds) / (5 * ROUND_DURATION.as_secs())).max(1);
    let progress = PhaseProgress::new("iterations", total);
    for _ in 0..total {
        lookups.push(lookup_round(&cluster, ROUND_DURATION).await);
        single_direct.push(twin_round(&direct, 1, ROUND_DURATION).await?);
        single.push(twin_round(&proxied, 1, ROUND_DURATION).await?);
        concurrent_direct.push(twin_round(&direct, callers, ROUND_DURATION).await?);
        let before = gateway_cpu_seconds(&process)?;
        concurrent.push(twin_round(&proxied, callers, ROUND_DURATION).await?);
        cpu += gateway_cpu_seconds(&process)? - before;
        progress.set_rounds(&concurrent);
    }
    drop(progress);
    drop(process);
    let limits = format!("[limits]\ncalls = {}\n", overload::CONCURRENCY_LIMIT);
    let (_process, app) = start(dir, azure, nodes, overload::CALLERS, &limits).await?;
    let overload = overload::measure(azure, &app).await?;

    let calls: u64 = concurrent.iter().map(|round| round.calls).sum();
    let (p50, p50_direct) = (latency(&single, 0.5), latency(&single_direct, 0.5));
    let report = BenchReport::new("gateway", &concurrent, 1)
        .with_baseline("direct", &concurrent_direct)
        .with("callers", args.callers)
        .with("single_p50_us", p50)
        .with("single_direct_p50_us", p50_direct)
        .with("single_lookup_p50_us", latency(&lookups, 0.5))
        .with("added_p50_us", p50.saturating_sub(p50_direct))
        .with(
            "gateway_cpu_us_per_call",
            round_to_thousandths(cpu * 1e6 / f64::from(u32::try_from(calls.max(1)).unwrap_or(u32::MAX))),
        )
        .with("overload", overload.results);
    let rounds = [lookups, single, single_direct, concurrent, concurrent_direct].into_iter().flatten();
    let rounds: Vec<Round> = rounds.chain(overload.rounds).collect();
    let code = super::print_report(&report, &rounds, screen)?;
    for missed in &overload.missed {
        screen.print_diagnostic(missed);
    }
    let is_missed = args.check && !overload.missed.is_empty();
    Ok(if code == EXIT_DONE && is_missed { EXIT_MISSED } else { code })
}

fn device(number: u32) -> Result<DeviceId, Failure> {
    DeviceId::new(&device_id(number)).map_err(|e| Failure::refused(e.to_string()))
}

pub(super) fn gateway_cpu_seconds(process: &GatewayProcess) -> Result<f64, Failure> {
    cpu_seconds(&process.child.id().to_string()).ok_or_else(|| {
        Failure::refused(
            "cannot read the gateway's CPU time; it has exited, or this system does not report it",
        )
    })
}

/// Starts a gateway with additional TOML `settings` and waits until it serves. Returns it with a client.
pub(super) async fn start(
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
    connections: usize,
    settings: &str,
) -> Result<(GatewayProcess, hub::Service), Failure> {
    let (process, app) = spawn(dir, azure, nodes, connections, settings)?;
    let started = Instant::now();
    while let Err(error) = app.attempts(1).twin(&device(0)?).await {
        if started.elapsed() > TIMEOUT {
            return Err(Failure::refused(format!("the gateway did not become ready: {error}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok((process, app))
}

fn spawn(
    dir: &Path,
    azure: &EmulatedAzure,
    nodes: &LocalCluster,
    connections: usize,
    extra_settings: &str,
) -> Result<(GatewayProcess, hub::Service), Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::refused(format!("cannot start a gateway: {error}"));
    let signing_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|e| failed(&e))?;
    let params = CertificateParams::new([HOST.to_owned()]).map_err(|e| failed(&e))?;
    let cert = params.self_signed(&signing_key).map_err(|e| failed(&e))?;
    let settings = azure.settings();
    let display = |path: Option<std::path::PathBuf>| path.unwrap_or_default().display().to_string();
    let credentials = settings.hub_credentials.unwrap_or_default();
    let credentials: Vec<String> =
        credentials.iter().map(|(hub, key)| format!("\"{hub}\" = \"{key}\"")).collect();
    let config = format!(
        "hosts = [\"{HOST}\"]\n{extra_settings}[policies.{POLICY}]\npermissions = [\"ServiceConnect\"]\nprimary_key = \"file:{}\"\n\
         [azure]\nauthority_file = \"{}\"\nall_at = \"{}\"\nhub_credentials = {{ {} }}\n",
        write_key_file(dir)?.display(),
        display(settings.authority_file),
        settings.all_at.unwrap_or_default(),
        credentials.join(", "),
    );
    let file = |name: &str, text: &str| {
        let file = dir.join(name);
        std::fs::write(&file, text).map_err(|e| Failure::file("write", &file, &e)).map(|()| file)
    };
    let addresses = free_addresses(3).map_err(|e| failed(&e))?;
    let [apps, http, amqp] = addresses.as_slice() else { return Err(failed(&"no ports")) };
    let connect = |address: &std::net::SocketAddr| {
        let host = HostName::new(HOST).map_err(|e| failed(&e))?;
        let address = HostName::new(&address.to_string()).map_err(|e| failed(&e))?;
        let endpoints = Endpoints::public().at(host, address).trust_pem(cert.pem().as_bytes());
        connect_app(dir, endpoints.map_err(|e| failed(&e))?, connections)
    };
    let (app, amqp_app) = (connect(apps)?, connect(amqp)?);
    let child = Command::new(std::env::current_exe().map_err(|e| failed(&e))?)
        .arg("gateway")
        .arg("--config")
        .arg(file("gateway.toml", &config)?)
        .arg("--certificate-file")
        .arg(file("gateway.pem", &cert.pem())?)
        .arg("--key-file")
        .arg(file("gateway.key", &signing_key.serialize_pem())?)
        .args(["--listen", &apps.to_string(), "--http-listen", &http.to_string()])
        .args(["--amqp-listen", &amqp.to_string()])
        .args(["--endpoints", &nodes.addresses().join(",")])
        .env("BERTH_LOG", "warn")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .map_err(|e| failed(&e))?;
    Ok((GatewayProcess { child, amqp: amqp_app }, app))
}

/// Measures sequential lookups, which are the directory's share of a gateway call.
async fn lookup_round(cluster: &berth_client::Client, duration: Duration) -> Round {
    Round::run(1, &|_, mut meter| {
        let (cluster, mut ids) = (cluster.clone(), (0..DEVICES).cycle().map(device_id));
        Box::pin(async move {
            meter.start();
            while meter.elapsed() < duration
                && let Some(id) = ids.next()
            {
                let response = cluster.lookup(&id, berth_client::linearizable()).await;
                meter.record(response.map(drop).map_err(|error| error.to_string()));
            }
            meter
        })
    })
    .await
}

/// Measures twin reads by `callers` concurrent callers.
async fn twin_round(service: &hub::Service, callers: usize, duration: Duration) -> Result<Round, Failure> {
    let devices = (0..DEVICES).map(device).collect::<Result<Arc<[DeviceId]>, Failure>>()?;
    let round = Round::run(callers, &|caller, mut meter| {
        let (service, devices) = (service.attempts(1), Arc::clone(&devices));
        Box::pin(async move {
            let mut devices = devices.iter().cycle().skip(caller * 61);
            meter.start();
            while meter.elapsed() < duration
                && let Some(device) = devices.next()
            {
                meter.record(service.twin(device).await.map(drop).map_err(|error| error.to_string()));
            }
            meter
        })
    });
    Ok(round.await)
}
