//! `berth dev`: a temporary cluster with an emulated fleet, a gateway and an agent.
//!
//! The nodes are child processes, so that a test can kill or freeze one. Everything else runs in this process.

mod addresses;
mod fleet;
mod nodes;
mod summary;

use std::future::pending;
use std::path::Path;

use berth_client::{Client, Options, Resolver, ResolverOptions};
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::screen::Screen;
use berth_commands::signals::Signals;
use berth_gateway::{Gateway, Settings};
use berth_host::net::TcpListener;
use clap::{Args, value_parser};
use tokio::signal::unix::{SignalKind, signal};

use self::addresses::Addresses;
use self::nodes::Nodes;
use crate::CommandFuture;
use crate::testbed::{self, EmulatedAzure};

/// Flags of `berth dev`.
#[derive(Debug, Args)]
#[command(after_help = "\
Everything listens on loopback, and nothing is kept after Ctrl-C. A node that dies is restarted.
With --json, the command prints one line when the fleet is ready.")]
pub struct DevArgs {
    /// Number of nodes (1 to 5)
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u16).range(1..=5))]
    nodes: u16,
    /// Number of simulated devices (1 to 100000)
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = value_parser!(u32).range(1..=100_000))]
    devices: u32,
    /// Enroll the devices in one group instead of individually
    #[arg(long)]
    group: bool,
    /// Use free ports instead of the default ones
    #[arg(long)]
    random_ports: bool,
}

pub fn run(args: DevArgs, screen: &mut Screen) -> CommandFuture<'_> {
    Box::pin(async move {
        let mut signals = Signals::new().map_err(os_error)?;
        let mut hangup = signal(SignalKind::hangup()).map_err(os_error)?;
        let dir = testbed::temp_dir()?;
        // A signal drops `serve`, which kills the nodes before their directory is removed.
        tokio::select! {
            Err(failure) = Box::pin(serve(&args, dir.path(), screen)) => Err(failure),
            _ = signals.next() => Ok(EXIT_DONE),
            _ = hangup.recv() => Ok(EXIT_DONE),
        }
    })
}

async fn serve(args: &DevArgs, dir: &Path, screen: &mut Screen) -> Result<!, Failure> {
    let addresses = Addresses::choose(args.nodes, args.random_ports)?;
    let azure = fleet::start(dir, args, &addresses).await?;
    let mut nodes = Nodes::start(dir, &addresses.nodes, &azure)?;
    let cluster = testbed::client(&addresses.endpoints())?;
    nodes.wait_until_ready(&cluster).await?;
    start_agent(&addresses)?;
    let _gateway = start_gateway(dir, &azure, &addresses).await?;
    fleet::load(dir, args.devices, &azure, &cluster).await?;
    summary::print(dir, args, &addresses, &nodes, screen)?;
    nodes.supervise(screen).await
}

async fn start_gateway(dir: &Path, azure: &EmulatedAzure, addresses: &Addresses) -> Result<Gateway, Failure> {
    let settings = Settings {
        listen: Some(addresses.gateway.to_string()),
        amqp_listen: Some(addresses.gateway_amqp.to_string()),
        http_listen: Some(addresses.gateway_http.to_string()),
        endpoints: Some(addresses.endpoints()),
        ..Settings::default()
    };
    testbed::gateway::start_with(dir, azure, settings).await
}

fn start_agent(addresses: &Addresses) -> Result<(), Failure> {
    let listener = TcpListener::bind(addresses.agent).map_err(os_error)?;
    let client = Client::connect(&addresses.endpoints(), Options::default())?;
    let resolver = Resolver::new(client, ResolverOptions::default());
    let resolver = resolver.map_err(|error| Failure::refused(error.to_string()))?;
    tokio::spawn(berth_agent::serve(listener, resolver, Box::pin(pending())));
    Ok(())
}

fn os_error(error: std::io::Error) -> Failure {
    Failure::refused(format!("cannot run the fleet's services: {error}"))
}
