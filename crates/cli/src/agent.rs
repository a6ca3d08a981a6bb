//! `berth agent`: serves lookups to local apps until SIGTERM or SIGINT.

use std::net::SocketAddr;
use std::path::PathBuf;

use berth_azure::id::HostName;
use berth_azure::{Cloud, Endpoints};
use berth_client::{Client, Options, Resolver, v1};
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::options::GlobalArgs;
use berth_commands::signals::Signals;
use berth_gateway::config::{FallbackConfig, FallbackSettings};
use berth_host::net::TcpListener;
use berth_server::notify::Notifier;
use clap::Args;

use crate::backup::refused;
use crate::service::apply_flag;

/// Flags of `berth agent`.
#[derive(Debug, Args)]
#[command(after_help = "\
Every process on this machine can look up devices with the agent's credentials. The agent needs the role `report`, and
`viewer` for watches. It forwards no writes.")]
pub(crate) struct AgentArgs {
    /// Listen address on loopback
    #[arg(long, value_name = "ADDR", default_value = "127.0.0.1:7450", value_parser = loopback)]
    listen: SocketAddr,
    #[command(flatten)]
    region: RegionArgs,
    #[command(flatten)]
    fallback: FallbackArgs,
    /// Azure cloud of --dps: public, government or china
    #[arg(long, env = "BERTH_CLOUD", value_name = "CLOUD", default_value = "public", value_parser = berth_commands::parse::cloud)]
    cloud: Cloud,
    /// Connect to this address for every Azure host, such as an emulator's
    #[arg(long, value_name = "ADDR")]
    all_at: Option<HostName>,
    /// PEM file with additional root certificates for Azure's hosts
    #[arg(long, value_name = "FILE")]
    authority_file: Option<PathBuf>,
}

/// Flags of the agent and the gateway that keep lookups in their region.
#[derive(Debug, Args)]
pub(crate) struct RegionArgs {
    /// Take the first hub of a call from a node's replica: local or bounded:AGE. A write to an outdated hub can be
    /// lost [default: linearizable]
    #[arg(long, value_name = "LEVEL", value_parser = berth_commands::parse::first_step)]
    pub(crate) first_step: Option<v1::Consistency>,
    /// Use discovered nodes only while none of --endpoints is healthy
    #[arg(long)]
    pub(crate) prefer_endpoints: bool,
}

/// Flags of the agent and the gateway for an outage of the cluster.
#[derive(Debug, Args)]
pub(crate) struct FallbackArgs {
    /// File that keeps recently used mappings across a restart, for an outage of the cluster
    #[arg(long, value_name = "FILE")]
    cache_file: Option<PathBuf>,
    /// DPS instance to query during an outage; repeat it for each scope
    #[arg(long, value_name = "SCOPE=HOST", value_delimiter = ',')]
    dps: Option<Vec<String>>,
    /// Credential for --dps, such as file:PATH or workload-identity; give one for all instances, or one for each
    #[arg(long, value_name = "REF", value_delimiter = ',')]
    dps_credential: Option<Vec<String>>,
}

impl FallbackArgs {
    /// Overrides `settings` with the flags that are set.
    pub(crate) fn apply(&self, settings: &mut FallbackSettings) {
        apply_flag(&mut settings.cache_file, &self.cache_file);
        apply_flag(&mut settings.dps, &self.dps);
        apply_flag(&mut settings.dps_credentials, &self.dps_credential);
    }
}

fn loopback(text: &str) -> Result<SocketAddr, String> {
    let address: SocketAddr = text.parse().map_err(|_| "expected IP:port, such as 127.0.0.1:7450")?;
    if !address.ip().is_loopback() {
        let problem = "the agent does not authenticate its callers, so it listens only on loopback; run one agent \
                       beside each app, or use a node's HTTP API";
        return Err(problem.to_owned());
    }
    Ok(address)
}

pub(crate) async fn run(common: &GlobalArgs, args: Box<AgentArgs>) -> Result<u8, Failure> {
    let mut settings = FallbackSettings::default();
    args.fallback.apply(&mut settings);
    let fallback = settings.resolve().map_err(|error| Failure::usage(error.to_string()))?;
    berth_commands::logging::start();
    let mut signals = Signals::new().map_err(refused)?;
    let listener = TcpListener::bind(args.listen).map_err(|error| {
        refused(format!(
            "cannot listen on {}: {error}; change --listen, and BERTH_AGENT in the app",
            args.listen
        ))
    })?;
    let start = Box::pin(resolver(common.clone(), args, fallback));
    let Ok(resolver) = crate::service::start(start, &mut signals).await? else { return Ok(EXIT_DONE) };
    let resolver = resolver?;
    tracing::info!(apps = %listener.local_addr()?, "the agent runs");
    // Clients wait for the cluster through the agent, so they may start now.
    let notifier = Notifier::new(std::env::var_os("NOTIFY_SOCKET"));
    notifier.ready();
    let stop = Box::pin(async {
        let signal = signals.next().await;
        tracing::info!(signal, "stopping");
        notifier.stopping();
    });
    berth_agent::serve(listener, resolver, stop).await;
    tracing::info!("stopped");
    Ok(EXIT_DONE)
}

/// Reads the credentials and the cache file, so it may block.
async fn resolver(
    common: GlobalArgs,
    args: Box<AgentArgs>,
    fallback: FallbackConfig,
) -> Result<Resolver, Failure> {
    let (authority, all_at) = (args.authority_file.as_deref(), args.all_at.as_ref());
    let endpoints = Endpoints::configured(authority, all_at, &[].into(), false).map_err(refused)?;
    let options = fallback.resolver_options(args.cloud, endpoints).await.map_err(refused)?;
    let client = Options { deadline: common.timeout, ..Options::default() };
    let client = Client::connect_with(&common.endpoints, client, common.credentials()?)?;
    if args.region.prefer_endpoints {
        client.prefer_endpoints();
    }
    Ok(Resolver::new(client, options).map_err(refused)?.with_first_step(args.region.first_step))
}
