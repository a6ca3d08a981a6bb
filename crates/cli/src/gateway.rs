//! `berth gateway`: runs the gateway until SIGTERM or SIGINT.

mod token;

use std::path::PathBuf;

use berth_client::KeySource;
use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Screen;
use berth_commands::signals::Signals;
use berth_gateway::{Config, Gateway, Settings};
use berth_server::notify::Notifier;
use clap::{Args, Subcommand};

use crate::service::{apply_flag, read_settings};

/// Flags of `berth gateway`. Precedence: flag, environment, file, default.
#[derive(Debug, Args)]
#[command(after_help = "\
Set access policies and hub credentials in the configuration file (see deploy/gateway.toml).
--endpoints, --tls and --token-file apply to the connection to the Berth cluster.
--certificate-file and --key-file apply to connections from applications.")]
pub(crate) struct GatewayArgs {
    /// TOML configuration file
    #[arg(long, global = true, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Validate the configuration and the files that it names, then exit
    #[arg(long)]
    check: bool,
    /// Listen address for applications [default: 127.0.0.1:7443]
    #[arg(long, value_name = "ADDR")]
    listen: Option<String>,
    /// Listen address for cloud-to-device messages, or `off` [default: port 5671 at the IP of --listen]
    #[arg(long, value_name = "ADDR")]
    amqp_listen: Option<String>,
    /// Listen address for metrics and probes [default: 127.0.0.1:7444]
    #[arg(long, value_name = "ADDR")]
    http_listen: Option<String>,
    /// PEM file containing the TLS certificate chain
    #[arg(long, value_name = "FILE")]
    certificate_file: Option<PathBuf>,
    /// PEM file containing the TLS private key
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Host names that applications use for the gateway [default: localhost,127.0.0.1]
    #[arg(long, global = true, value_name = "A,B,C", value_delimiter = ',')]
    hosts: Option<Vec<String>>,
    /// Allow non-loopback addresses for plain HTTP and AMQP, including metrics and probes
    #[arg(long)]
    insecure: bool,
    /// Send twin writes and messages even to a hub that could lose them, instead of holding them
    #[arg(long)]
    accept_loss: bool,
    #[command(flatten)]
    region: crate::agent::RegionArgs,
    #[command(flatten)]
    fallback: crate::agent::FallbackArgs,
    #[command(subcommand)]
    command: Option<GatewayCommand>,
}

#[derive(Debug, Subcommand)]
enum GatewayCommand {
    /// Print a SAS token for the Authorization header of calls to the gateway
    Token(token::TokenArgs),
}

impl GatewayArgs {
    /// Returns true if the command runs a gateway.
    pub(crate) fn is_service(&self) -> bool {
        self.command.is_none() && !self.check
    }

    /// Reads the file's settings, and overrides them with the flags that are set.
    fn settings(&self, common: &GlobalArgs) -> Result<Settings, Failure> {
        let mut settings: Settings = read_settings(self.config.as_deref())?;
        apply_flag(&mut settings.listen, &self.listen);
        apply_flag(&mut settings.amqp_listen, &self.amqp_listen);
        apply_flag(&mut settings.http_listen, &self.http_listen);
        apply_flag(&mut settings.hosts, &self.hosts);
        apply_flag(&mut settings.tls.certificate_file, &self.certificate_file);
        apply_flag(&mut settings.tls.key_file, &self.key_file);
        apply_flag(&mut settings.directory.tls, &common.tls);
        apply_flag(&mut settings.directory.tls_name, &common.tls_name);
        apply_flag(&mut settings.first_step, &self.region.first_step);
        self.fallback.apply(&mut settings.fallback);
        if let Some(source) = &common.token {
            settings.directory.token = Some(match source {
                KeySource::File(path) => format!("file:{}", path.display()),
                KeySource::Environment(name) => format!("env:{name}"),
            });
        }
        if common.endpoints_given {
            settings.endpoints = Some(common.endpoints.clone());
        }
        if self.region.prefer_endpoints {
            settings.prefer_endpoints = Some(true);
        }
        if self.accept_loss {
            settings.accept_loss = Some(true);
        }
        if self.insecure {
            settings.insecure = Some(true);
        }
        Ok(settings)
    }
}

pub(crate) async fn run(
    common: &GlobalArgs,
    args: Box<GatewayArgs>,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let settings = args.settings(common)?;
    if let Some(GatewayCommand::Token(token)) = &args.command {
        if args.config.is_none() {
            return Err(Failure::usage("a token needs the gateway's policies; specify --config FILE"));
        }
        return token::run(token, settings, screen);
    }
    let config = Config::from_settings(settings).map_err(|error| Failure::usage(error.to_string()))?;
    if args.check {
        Gateway::check(config).await.map_err(|error| Failure::refused(error.to_string()))?;
        return crate::service::print_valid(args.config.as_deref(), screen);
    }
    let config = Config { file: crate::service::reloadable(args.config.as_deref()), ..config };
    berth_commands::logging::start();
    let mut signals = Signals::new().map_err(|error| Failure::refused(error.to_string()))?;
    let notifier = Notifier::new(std::env::var_os("NOTIFY_SOCKET"));
    notifier.starting("waiting for a response from a node");
    let gateway = match crate::service::start(Gateway::start(config), &mut signals).await? {
        Ok(gateway) => gateway.map_err(|error| Failure::refused(error.to_string()))?,
        Err(signal) => {
            tracing::info!(signal, "stopping before the gateway had started");
            return Ok(EXIT_DONE);
        }
    };
    let addresses = gateway.addresses();
    let amqp = addresses.amqp.map(tracing::field::display);
    tracing::info!(apps = %addresses.calls, http = %addresses.http, amqp, "the gateway runs");
    let ready = async {
        gateway.ready().await;
        // Scripts wait for this exact message.
        tracing::info!("the gateway serves");
        notifier.ready();
        std::future::pending().await
    };
    let signal = tokio::select! {
        signal = signals.next() => signal,
        () = ready => return Ok(EXIT_DONE),
    };
    tracing::info!(signal, "stopping");
    notifier.stopping();
    crate::service::stop(std::time::Duration::ZERO, gateway.shutdown()).await?;
    tracing::info!("stopped");
    Ok(EXIT_DONE)
}
