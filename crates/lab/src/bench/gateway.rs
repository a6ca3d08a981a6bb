//! What a gateway costs: twins are read through one, in a process of its own, and right from their hub, in turns; and what it does
//! with more calls than it takes. It brings up three nodes and an emulated Azure in this process.

mod overload;

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_azure::id::{DeviceId, HostName};
use berth_azure::{CONNECTIONS_PER_HOST, Endpoints, hub};
use berth_commands::failure::{EXIT_DONE, EXIT_MISSED, Failure};
use berth_commands::options::Common;
use berth_commands::screen::Screen;
use berth_emulator::Command as Control;
use berth_server::metrics::cpu_seconds;
use clap::Args;
use hdrhistogram::Histogram;
use rcgen::{CertifiedKey, generate_simple_self_signed};
use tokio::task::JoinSet;

use super::load::Round;
use super::report::{Report, latency};
use super::{ROUND, WARM_UP, reconcile, thousandths};
use crate::stage::azure::{FIELD_1, SMALL, device_id};
use crate::stage::gateway::{HOST, POLICY, app, key_file};
use crate::stage::{self, Azure, Nodes, PATIENCE, client, free_addresses};

/// Devices whose twins are read.
const DEVICES: u32 = 1_000;
/// Between two tries to reach the gateway.
const LOOK_EVERY: Duration = Duration::from_millis(50);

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

/// A gateway in another process; it ends with this value.
struct GatewayProcess(Child);

impl Drop for GatewayProcess {
    fn drop(&mut self) {
        // It may have ended by itself; either way it is gone afterwards.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

pub(super) async fn run(common: &Common, args: &GatewayBench, screen: &mut Screen) -> Result<u8, Failure> {
    let work = async |folder: &Path, azure: &Azure, nodes: &Nodes| {
        measure(common, args, folder, azure, nodes, screen).await
    };
    stage::run(SMALL, work).await
}

async fn measure(
    common: &Common,
    args: &GatewayBench,
    folder: &Path,
    azure: &Azure,
    nodes: &Nodes,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let cluster = client(&nodes.addresses())?;
    nodes.settled(&cluster).await?;
    reconcile::field(common, DEVICES, folder, azure, nodes, &cluster, screen).await?;
    // The hub's own throttles would be measured otherwise.
    azure.command(Control::Throttle { enabled: false, factor: 1.0 }).await?;
    let direct = azure.hub(FIELD_1)?;
    let (process, through) = start(folder, azure, nodes, CONNECTIONS_PER_HOST, "").await?;
    let callers = usize::from(args.callers);
    for service in [&direct, &through] {
        round(service, callers, WARM_UP).await?;
    }
    let (mut alone, mut alone_direct, mut many, mut many_direct) = (vec![], vec![], vec![], vec![]);
    let mut lookups = Vec::new();
    let mut cpu = 0.0;
    // A turn is five rounds.
    for _ in 0..(u64::from(args.seconds) / (5 * ROUND.as_secs())).max(1) {
        lookups.push(asked(&cluster, ROUND).await?);
        alone_direct.push(round(&direct, 1, ROUND).await?);
        alone.push(round(&through, 1, ROUND).await?);
        many_direct.push(round(&direct, callers, ROUND).await?);
        let before = used(&process)?;
        many.push(round(&through, callers, ROUND).await?);
        cpu += used(&process)? - before;
    }
    drop(process);
    let places = format!("[limits]\ncalls = {}\n", overload::PLACES);
    let (_process, app) = start(folder, azure, nodes, overload::CALLERS, &places).await?;
    let overload = overload::measure(azure, &app).await?;

    let calls: u64 = many.iter().map(|round| round.calls).sum();
    let (p50, p50_direct) = (latency(&alone, 0.5), latency(&alone_direct, 0.5));
    let report = Report::new("gateway", &many, 1)
        .compared("direct", &many_direct)
        .with("callers", args.callers)
        .with("single_p50_us", p50)
        .with("single_direct_p50_us", p50_direct)
        .with("single_lookup_p50_us", latency(&lookups, 0.5))
        .with("added_p50_us", p50.saturating_sub(p50_direct))
        .with(
            "gateway_cpu_us_per_call",
            thousandths(cpu * 1e6 / f64::from(u32::try_from(calls.max(1)).unwrap_or(u32::MAX))),
        )
        .with("overload", overload.figures);
    let rounds = [lookups, alone, alone_direct, many, many_direct].into_iter().flatten();
    let rounds: Vec<Round> = rounds.chain(overload.rounds).collect();
    let told = super::tell(&report, &rounds, screen)?;
    for missed in &overload.missed {
        screen.complain(missed);
    }
    let is_missed = args.check && !overload.missed.is_empty();
    Ok(if told == EXIT_DONE && is_missed { EXIT_MISSED } else { told })
}

fn device(no: u32) -> Result<DeviceId, Failure> {
    DeviceId::new(&device_id(no)).map_err(|e| Failure::refused(e.to_string()))
}

/// Processor time of the gateway so far, in seconds.
fn used(process: &GatewayProcess) -> Result<f64, Failure> {
    cpu_seconds(&process.0.id().to_string()).ok_or_else(|| {
        Failure::refused("the gateway has ended, or the system does not tell its processor time")
    })
}

/// Starts this same program as a gateway, with further settings, and an app that knows it, with so many connections; waits until it
/// serves.
async fn start(
    folder: &Path,
    azure: &Azure,
    nodes: &Nodes,
    connections: usize,
    settings: &str,
) -> Result<(GatewayProcess, hub::Service), Failure> {
    let (process, app) = spawn(folder, azure, nodes, connections, settings)?;
    let begin = Instant::now();
    while let Err(error) = app.attempts(1).twin(&device(0)?).await {
        if begin.elapsed() > PATIENCE {
            return Err(Failure::refused(format!("the gateway does not serve: {error}")));
        }
        tokio::time::sleep(LOOK_EVERY).await;
    }
    Ok((process, app))
}

fn spawn(
    folder: &Path,
    azure: &Azure,
    nodes: &Nodes,
    connections: usize,
    further: &str,
) -> Result<(GatewayProcess, hub::Service), Failure> {
    let failed = |error: &dyn std::fmt::Display| Failure::refused(format!("cannot start a gateway: {error}"));
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed([HOST.to_owned()]).map_err(|e| failed(&e))?;
    let settings = azure.settings();
    let place = |path: Option<std::path::PathBuf>| path.unwrap_or_default().display().to_string();
    let credentials = settings.hub_credentials.unwrap_or_default();
    let credentials: Vec<String> =
        credentials.iter().map(|(hub, key)| format!("\"{hub}\" = \"{key}\"")).collect();
    let config = format!(
        "hosts = [\"{HOST}\"]\n{further}[policies.{POLICY}]\npermissions = [\"ServiceConnect\"]\nprimary_key = \"file:{}\"\n\
         [azure]\nauthority_file = \"{}\"\nall_at = \"{}\"\nhub_credentials = {{ {} }}\n",
        key_file(folder)?.display(),
        place(settings.authority_file),
        settings.all_at.unwrap_or_default(),
        credentials.join(", "),
    );
    let file = |name: &str, text: &str| {
        let file = folder.join(name);
        std::fs::write(&file, text).map_err(|e| Failure::file("write", &file, &e)).map(|()| file)
    };
    let addresses = free_addresses(2).map_err(|e| failed(&e))?;
    let [apps, http] = addresses.as_slice() else { return Err(failed(&"no ports")) };
    let child = Command::new(std::env::current_exe().map_err(|e| failed(&e))?)
        .arg("gateway")
        .arg("--config")
        .arg(file("gateway.toml", &config)?)
        .arg("--certificate-file")
        .arg(file("gateway.pem", &cert.pem())?)
        .arg("--key-file")
        .arg(file("gateway.key", &signing_key.serialize_pem())?)
        .args(["--listen", &apps.to_string(), "--http-listen", &http.to_string()])
        .args(["--endpoints", &nodes.addresses().join(",")])
        .env("BERTH_LOG", "warn")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .spawn()
        .map_err(|e| failed(&e))?;
    let process = GatewayProcess(child);
    let host = HostName::new(HOST).map_err(|e| failed(&e))?;
    let address = HostName::new(&apps.to_string()).map_err(|e| failed(&e))?;
    let endpoints = Endpoints::public().at(host.clone(), address).trust_pem(cert.pem().as_bytes());
    Ok((process, app(folder, endpoints.map_err(|e| failed(&e))?, connections)?))
}

fn empty_round() -> Result<Round, Failure> {
    let no_latencies = Histogram::new_with_max(60_000_000, 3);
    Ok(Round::new(no_latencies.map_err(|e| Failure::refused(format!("cannot measure latencies: {e}")))?))
}

/// What of each call is the directory's: lookups, one after the other, for so long.
async fn asked(cluster: &berth_client::Client, length: Duration) -> Result<Round, Failure> {
    let (mut round, begin) = (empty_round()?, Instant::now());
    for no in (0..DEVICES).cycle() {
        let began = Instant::now();
        if began >= begin + length {
            break;
        }
        match cluster.lookup(&device_id(no), berth_client::linearizable()).await {
            Ok(_) => round.succeed(began.elapsed()),
            Err(error) => round.fail(error.to_string()),
        }
    }
    round.seconds = begin.elapsed().as_secs_f64();
    Ok(round)
}

/// Twins, one after the other by each caller, for so long.
async fn round(service: &hub::Service, callers: usize, length: Duration) -> Result<Round, Failure> {
    let devices = (0..DEVICES).map(device).collect::<Result<Arc<[DeviceId]>, Failure>>()?;
    let (begin, mut calling) = (Instant::now(), JoinSet::new());
    for caller in 0..callers {
        let (service, devices) = (service.attempts(1), Arc::clone(&devices));
        let mut round = empty_round()?;
        calling.spawn(async move {
            for device in devices.iter().cycle().skip(caller * 61) {
                let began = Instant::now();
                if began >= begin + length {
                    break;
                }
                match service.twin(device).await {
                    Ok(_) => round.succeed(began.elapsed()),
                    Err(error) => round.fail(error.to_string()),
                }
            }
            round
        });
    }
    let mut round = empty_round()?;
    while let Some(part) = calling.join_next().await {
        round.add(&part.map_err(|e| Failure::refused(format!("a caller broke off: {e}")))?);
    }
    round.seconds = begin.elapsed().as_secs_f64();
    Ok(round)
}
