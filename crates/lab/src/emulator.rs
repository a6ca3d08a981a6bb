//! `berth emulator`: runs the Azure emulator, or sends a command to a running one.

mod api;
mod control;
mod messages;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::screen::{Format, Screen};
use berth_emulator::{Config, Emulator, SystemRandomness, WallClock};
use clap::Args;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};

use self::control::ControlCommand;
use crate::CommandFuture;

/// One DPS instance, two hubs and 1,000 devices. The file is a symlink to `deploy/emulator.toml`, so that
/// `cargo package` includes it.
const DEFAULT_CONFIG: &str = include_str!("../emulator.toml");

/// Flags of `berth emulator`. They override the configuration file.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct EmulatorArgs {
    /// TOML configuration file; defaults to a built-in copy of deploy/emulator.toml
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Listen address for HTTPS
    #[arg(long, value_name = "ADDR")]
    listen: Option<SocketAddr>,
    /// Listen address for plain HTTP, used by the control commands
    #[arg(long, value_name = "ADDR")]
    listen_http: Option<SocketAddr>,
    /// Additional listen address for AMQP with TLS; Azure's SDKs need port 5671
    #[arg(long, value_name = "ADDR")]
    listen_amqp: Option<SocketAddr>,
    /// Output file for the CA certificate that clients must trust
    #[arg(long, value_name = "FILE")]
    ca_file: Option<PathBuf>,
    /// Show connections and activity five minutes late, as Azure can
    #[arg(long)]
    late_presence: bool,
    #[command(subcommand)]
    control: Option<ControlCommand>,
}

pub fn run(args: EmulatorArgs, screen: &mut Screen) -> CommandFuture<'_> {
    match args.control {
        Some(control) => Box::pin(control::run(control, screen)),
        None => Box::pin(serve(args, screen)),
    }
}

fn read_config(args: &EmulatorArgs) -> Result<Config, Failure> {
    let (text, source) = match &args.config {
        Some(file) => {
            let text = berth_commands::text::read_file(file)?;
            (text, file.as_path())
        }
        None => (DEFAULT_CONFIG.to_owned(), Path::new("the built-in configuration")),
    };
    let mut config =
        Config::from_toml(&text).map_err(|e| Failure::usage(format!("{}: {e}", source.display())))?;
    if let Some(listen) = args.listen {
        config.listen = listen;
    }
    config.listen_http = args.listen_http.or(config.listen_http);
    config.listen_amqp = args.listen_amqp.or(config.listen_amqp);
    config.ca_file = args.ca_file.clone().or(config.ca_file);
    config.switches.late_presence |= args.late_presence;
    Ok(config)
}

async fn serve(args: EmulatorArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let config = read_config(&args)?;
    berth_commands::logging::start();
    let ca_file = config.ca_file.clone();
    let hosts: Vec<String> = config
        .dps
        .iter()
        .map(|dps| dps.host.clone())
        .chain(config.hubs.iter().map(|h| h.host.clone()))
        .collect();
    // Install the handlers first, so that a signal during startup is not lost.
    let listen = |kind| signal(kind).map_err(|e: io::Error| Failure::refused(e.to_string()));
    let (mut interrupt, mut terminate) = (listen(SignalKind::interrupt())?, listen(SignalKind::terminate())?);
    let running = Emulator::start(config, Arc::new(WallClock::new()), Arc::new(SystemRandomness)).await;
    let running = running.map_err(|e| Failure::refused(error_chain(&e)))?;
    let http = running.http_address();
    let amqp = running.amqp_address().unwrap_or(running.https_address());
    match screen.format {
        Format::Table => {
            screen.print_text(&format!("Azure emulator: https://{}", running.https_address()))?;
            if let Some(http) = http {
                screen.print_text(&format!("Plain HTTP: http://{http}"))?;
            }
            screen.print_text(&format!("AMQP: amqps://{amqp}"))?;
            screen.print_text(&format!("Hosts: {}", hosts.join(", ")))?;
            if let Some(file) = &ca_file {
                screen.print_text(&format!("CA certificate: {}", file.display()))?;
            }
            screen.print_text("Press Ctrl-C to stop.")?;
        }
        _ => screen.print_object(&json!({
            "https": running.https_address().to_string(),
            "http": http.map(|http| http.to_string()),
            "amqp": amqp.to_string(),
            "hosts": hosts,
            "ca_file": ca_file.map(|file| file.display().to_string()),
        }))?,
    }
    screen.flush()?;
    tokio::select! {
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    running.stop().await.map_err(|e| Failure::refused(format!("the state could not be saved: {e}")))?;
    Ok(EXIT_DONE)
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}
