//! `berth server`: runs a node until SIGTERM or SIGINT.

use std::path::{Path, PathBuf};

use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Screen;
use berth_commands::signals::Signals;
use berth_server::config::{Config, Settings};
use berth_server::health::Readiness;
use berth_server::notify::Notifier;
use berth_server::run::{Dependencies, Node};
use clap::Args;

use crate::service::{self, apply_flag};

/// Flags of `berth server`. Precedence: flag, environment, file, default.
#[derive(Debug, Args)]
pub(crate) struct ServerArgs {
    /// TOML configuration file
    #[arg(long, env = "BERTH_CONFIG", value_name = "FILE")]
    config: Option<PathBuf>,
    /// Validate the configuration and the files that it names, then exit
    #[arg(long, env = "BERTH_CHECK")]
    pub(crate) check: bool,
    /// Data directory [default: berth-data]
    #[arg(long, env = "BERTH_DATA_DIR", value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Listen address for clients [default: 127.0.0.1:7400]
    #[arg(long, env = "BERTH_LISTEN", value_name = "ADDR")]
    listen: Option<String>,
    /// Listen address for peers [default: 127.0.0.1:7401]
    #[arg(long, env = "BERTH_PEER_LISTEN", value_name = "ADDR")]
    peer_listen: Option<String>,
    /// Listen address for metrics, probes and the allocation hook [default: 127.0.0.1:7402]
    #[arg(long, env = "BERTH_HTTP_LISTEN", value_name = "ADDR")]
    http_listen: Option<String>,
    /// Node name, unique in the cluster [default: n1]
    #[arg(long, env = "BERTH_NODE_NAME", value_name = "NAME")]
    node_name: Option<String>,
    /// Create a cluster from these node names and peer addresses, including this node
    #[arg(long, env = "BERTH_BOOTSTRAP", value_name = "N1=A1,N2=A2,…", conflicts_with = "join")]
    bootstrap: Option<String>,
    /// Join an existing cluster through these peer addresses
    #[arg(long, env = "BERTH_JOIN", value_name = "A1,A2,…")]
    join: Option<String>,
    /// Address advertised to clients; defaults to --listen
    #[arg(long, env = "BERTH_ADVERTISE", value_name = "ADDR")]
    advertise: Option<String>,
    /// Address advertised to peers; defaults to --peer-listen
    #[arg(long, env = "BERTH_PEER_ADVERTISE", value_name = "ADDR")]
    peer_advertise: Option<String>,
    /// Serve the allocation hook only on this address, instead of --http-listen
    #[arg(long, env = "BERTH_HOOK_LISTEN", value_name = "ADDR")]
    hook_listen: Option<String>,
    /// Folder with tls.crt and tls.key for the HTTP and hook listeners; defaults to --tls
    #[arg(long, env = "BERTH_HTTP_TLS", value_name = "DIR")]
    http_tls: Option<PathBuf>,
    /// Further host names that plain HTTP/JSON and console requests may use
    #[arg(long, env = "BERTH_HTTP_HOSTS", value_name = "NAME,…")]
    http_hosts: Option<String>,
    /// Role file
    #[arg(long, env = "BERTH_ACCESS", value_name = "FILE")]
    access: Option<PathBuf>,
    /// Write the audit log to this file instead of the node's log
    #[arg(long, env = "BERTH_AUDIT_FILE", value_name = "FILE")]
    audit_file: Option<PathBuf>,
    /// Credential references and folders that scopes may use; replaces azure.allowed_credentials
    #[arg(long, env = "BERTH_ALLOWED_CREDENTIALS", value_name = "REF,…", value_delimiter = ',')]
    allowed_credentials: Option<Vec<String>>,
    /// Allow plain connections on any address, and give callers without credentials full access
    #[arg(long, env = "BERTH_INSECURE", value_parser = clap::builder::BoolishValueParser::new(), num_args = 0..=1,
        require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    insecure: Option<bool>,
    /// Forward writes and other leader-only calls to the leader [default: true]
    #[arg(long, env = "BERTH_FORWARD_TO_LEADER", value_parser = clap::builder::BoolishValueParser::new(),
        value_name = "BOOL")]
    forward_to_leader: Option<bool>,
    /// Exit when this parent process ends; for `berth dev`
    #[arg(long, hide = true, value_name = "PID")]
    parent: Option<u32>,
}

impl ServerArgs {
    /// Overrides `settings` with the flags that are set.
    fn apply(&self, common: &GlobalArgs, settings: &mut Settings) {
        // `bootstrap` and `join` are mutually exclusive, so either flag overrides both settings.
        if self.bootstrap.is_some() || self.join.is_some() {
            settings.bootstrap.clone_from(&self.bootstrap);
            settings.join.clone_from(&self.join);
        }
        apply_flag(&mut settings.data_dir, &self.data_dir);
        apply_flag(&mut settings.node_name, &self.node_name);
        apply_flag(&mut settings.listen, &self.listen);
        apply_flag(&mut settings.peer_listen, &self.peer_listen);
        apply_flag(&mut settings.http_listen, &self.http_listen);
        apply_flag(&mut settings.hook_listen, &self.hook_listen);
        apply_flag(&mut settings.advertise, &self.advertise);
        apply_flag(&mut settings.peer_advertise, &self.peer_advertise);
        apply_flag(&mut settings.insecure, &self.insecure);
        apply_flag(&mut settings.tls, &common.tls);
        apply_flag(&mut settings.tls_name, &common.tls_name);
        apply_flag(&mut settings.http_tls, &self.http_tls);
        apply_flag(&mut settings.http_hosts, &self.http_hosts);
        apply_flag(&mut settings.access, &self.access);
        apply_flag(&mut settings.audit_file, &self.audit_file);
        apply_flag(&mut settings.forward_to_leader, &self.forward_to_leader);
        apply_flag(&mut settings.azure.allowed_credentials, &self.allowed_credentials);
    }

    fn config(&self, common: &GlobalArgs) -> Result<Config, Failure> {
        let mut settings = service::read_settings(self.config.as_deref())?;
        self.apply(common, &mut settings);
        let config = Config::from_settings(settings).map_err(|error| Failure::usage(error.to_string()))?;
        Ok(Config { file: service::reloadable(self.config.as_deref()), ..config })
    }
}

pub(crate) async fn run(
    common: &GlobalArgs,
    args: Box<ServerArgs>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    if let Some(parent) = args.parent {
        service::exit_with(parent)?;
    }
    let config = args.config(common)?;
    if args.check {
        config
            .backup
            .iter()
            .try_for_each(|backup| backup.check_keep())
            .map_err(|error| Failure::refused(error.to_string()))?;
        Node::check(config).await.map_err(|error| Failure::refused(error.to_string()))?;
        return service::print_valid(args.config.as_deref(), screen);
    }
    let requires_tls = config.requires_tls();
    let (scheme, advertised) = (if requires_tls { "https" } else { "http" }, config.advertise.clone());
    berth_commands::logging::start();
    let failure = |error: &dyn std::fmt::Display| Failure::refused(error.to_string());
    // Install the handlers first, so that a node can be stopped while it waits for its peers.
    let mut signals = Signals::new().map_err(|error| failure(&error))?;
    let notifier = Notifier::new(std::env::var_os("NOTIFY_SOCKET"));
    notifier.starting("loading the data or waiting for peers");
    let data_dir = config.data_dir.display().to_string();
    let start = async move {
        if has_unrelated_files(&config.data_dir) {
            tracing::warn!(
                data_dir = %config.data_dir.display(),
                "the new data directory is not empty; use a dedicated directory for --data-dir"
            );
        }
        Node::start(config, Dependencies::default()).await
    };
    berth_edge::tasks::install_panic_hook();
    let node = match service::start(Box::pin(start), &mut signals).await? {
        Ok(node) => node.map_err(|error| failure(&error))?,
        Err(signal) => {
            tracing::info!(signal, "stopping before the node had started");
            return Ok(EXIT_DONE);
        }
    };
    let addresses = node.addresses();
    if !requires_tls && ![addresses.client, addresses.peer].iter().all(|address| address.ip().is_loopback()) {
        tracing::warn!(
            "`insecure` is set; any client that can reach its ports can read and change all \
             data"
        );
    }
    tracing::info!(
        node = node.raft().id(),
        clients = %addresses.client,
        peers = %addresses.peer,
        http = %addresses.http,
        hook = addresses.hook.map(tracing::field::display),
        console = format!("{scheme}://{}/console/", advertised.unwrap_or_else(|| addresses.client.to_string())),
        data_dir,
        "the node runs"
    );
    let mut read_health = node.health().watch_read();
    let ready = async {
        let mut has_served = false;
        read_health.mark_changed();
        // The sender lives as long as the node.
        while read_health.changed().await.is_ok() {
            let readiness = read_health.borrow_and_update().clone();
            if let Readiness::NotReady(reason) = readiness {
                notifier.not_ready(&reason);
                continue;
            }
            if !std::mem::replace(&mut has_served, true) {
                // Scripts wait for this exact message.
                tracing::info!("the node serves");
            }
            notifier.ready();
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = ready => Ok(EXIT_DONE),
        name = signals.next() => {
            tracing::info!(signal = name, "stopping");
            notifier.stopping();
            let stalled = node.stalled();
            tokio::select! {
                stopped = service::stop(node.extra_stop_time(), node.shutdown()) => stopped?,
                () = stalled => return Err(failure(&"the node is stalled, so it exits without a graceful stop")),
            }
            tracing::info!("stopped");
            Ok(EXIT_DONE)
        }
        cause = node.ended() => {
            notifier.stopping();
            let message = cause.to_string();
            // Halt without a graceful shutdown, which would write to a disk that may have failed.
            // The cause matters more than a halt that times out.
            let _ = service::stop(std::time::Duration::ZERO, node.halt()).await;
            Err(Failure::refused(message))
        }
    }
}

/// Returns true if `dir` has entries but has never been used by a node.
fn has_unrelated_files(dir: &Path) -> bool {
    let mut entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    !dir.join("LOCK").exists() && entries.any(|entry| entry.file_name() != "lost+found")
}
