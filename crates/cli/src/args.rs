//! The command line as a whole; each command's own flags stand with the command.

use std::ffi::OsString;
use std::time::Duration;

use berth_client::{Client, Error, v1};
use berth_proto::token::ReadToken;
use clap::parser::ValueSource;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::failure::{EXIT_UNAVAILABLE, Failure};
use crate::screen::{Format, Remarks};
use crate::topology::ObjectArgs;
use crate::{
    apply, awaited, bench, cluster, demo, device, emulator, export, gateway, import, lookup, migrate, parse,
    place, present, reconcile, report, server, shell, usage,
};

/// The parsed command line.
#[derive(Debug, Parser)]
#[command(
    name = "berth",
    version,
    about = "A replicated directory of IoT devices and their Azure IoT hubs",
    after_help = "\
Exit codes: 0 success, 1 rejected or failed, 2 usage error, 3 not found, 4 unavailable, 5 a measurement
missed its target.
Every flag has an environment variable named BERTH_COMMAND_FLAG, such as BERTH_IMPORT_FORMAT.
Global options and the flags of `berth server` omit the command, as in BERTH_DATA_DIR.",
    propagate_version = true
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) common: Common,
    /// Short for --output json
    #[arg(long, global = true, hide = true)]
    json: bool,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Reads a command line, and the environment behind it.
    pub(crate) fn read<I, T>(args: I) -> Result<Self, clap::Error>
    where
        I: IntoIterator<Item = T>,
        T: Into<OsString> + Clone,
    {
        let mut matches = full_command()
            .try_get_matches_from(args)
            .map_err(|error| usage::improve(error, full_command()))?;
        let output_given = matches.value_source("output") == Some(ValueSource::CommandLine);
        let by_default = matches.value_source("endpoints") == Some(ValueSource::DefaultValue);
        let read = Self::from_arg_matches_mut(&mut matches);
        let mut cli = read.map_err(|error| error.format(&mut full_command()))?;
        cli.common.endpoints_given = !by_default;
        if cli.json && !output_given {
            cli.common.output = Format::Json;
        }
        Ok(cli)
    }
}

/// Builds the command tree. Each flag gets the environment variable `BERTH_COMMAND_FLAG` unless it declares
/// its own.
pub fn full_command() -> clap::Command {
    with_environment(usage::with_aliases(Cli::command()), "BERTH")
}

fn with_environment(mut command: clap::Command, prefix: &str) -> clap::Command {
    if let Some(text) = command.get_after_help().map(|text| flowing(&text.to_string())) {
        command = command.after_help(text);
    }
    let prefix_of_flags = prefix.to_owned();
    let command = command.mut_args(with_values).mut_args(move |arg| match arg.get_long() {
        Some(long) if arg.get_env().is_none() && !matches!(long, "help" | "version") => {
            let variable = format!("{prefix_of_flags}_{}", words(long));
            // clap wants names that live as long as the process; there are as many as there are flags. They are not told with
            // each flag, since all are made alike.
            arg.env(&*Box::leak(variable.into_boxed_str())).hide_env(true)
        }
        _ => arg,
    });
    let prefix = prefix.to_owned();
    command.mut_subcommands(move |sub| {
        let prefix = format!("{prefix}_{}", words(sub.get_name()));
        with_environment(sub, &prefix)
    })
}

/// Tells in the help itself what each value means: as a list of its own it would give every flag several lines.
fn with_values(arg: clap::Arg) -> clap::Arg {
    let values = arg.get_possible_values();
    let (Some(help), true) = (arg.get_help(), values.iter().any(|value| value.get_help().is_some())) else {
        return arg;
    };
    if arg.is_hide_possible_values_set() {
        return arg;
    }
    let told = values.iter().map(|value| {
        let meaning = value.get_help().map(ToString::to_string).unwrap_or_default();
        let mut letters = meaning.trim_end_matches('.').chars();
        let first = letters.next().map(|c| c.to_ascii_lowercase());
        format!("{} ({})", value.get_name(), first.into_iter().chain(letters).collect::<String>())
    });
    let help = format!("{help}: {}", told.collect::<Vec<_>>().join(", "));
    arg.help(help).hide_possible_values(true)
}

/// Lines put together that were broken only for the source: the terminal's width breaks them. What ends with a sentence or a
/// colon, or is indented, keeps its line.
fn flowing(text: &str) -> String {
    let mut told = String::with_capacity(text.len());
    let mut was_indented = false;
    for line in text.lines() {
        let is_indented = line.starts_with(' ');
        let is_over = was_indented || is_indented || told.ends_with(['.', ':']);
        if !told.is_empty() {
            told.push(if is_over { '\n' } else { ' ' });
        }
        told.push_str(line);
        was_indented = is_indented;
    }
    told
}

fn words(name: &str) -> String {
    name.replace('-', "_").to_ascii_uppercase()
}

/// What the flags that every command takes stand under.
const HEADING: &str = "Connection and output";

/// Global options.
#[derive(Debug, Clone, Args)]
pub(crate) struct Common {
    /// Comma-separated client addresses of one or more nodes
    #[arg(
        long,
        global = true,
        help_heading = HEADING,
        hide_env_values = true,
        env = "BERTH_ENDPOINTS",
        value_name = "A,B,C",
        value_delimiter = ',',
        default_value = "127.0.0.1:7400"
    )]
    pub(crate) endpoints: Vec<String>,
    /// True if a flag or variable set the endpoints. Otherwise a configuration file may set them.
    #[arg(skip)]
    pub(crate) endpoints_given: bool,
    /// Output format: table, json (or --json) or jsonl (one value per line)
    #[arg(
        long,
        short,
        global = true,
        help_heading = HEADING,
        hide_env = true,
        hide_possible_values = true,
        env = "BERTH_OUTPUT",
        value_name = "FORMAT",
        default_value = "table"
    )]
    pub(crate) output: Format,
    /// Timeout per call, including retries, such as 500ms, 10s or 2m
    #[arg(
        long,
        global = true,
        help_heading = HEADING,
        hide_env = true,
        env = "BERTH_TIMEOUT",
        value_name = "DURATION",
        default_value = "10s",
        value_parser = parse::duration
    )]
    pub(crate) timeout: Duration,
    /// Name to record with changes; defaults to your user name
    #[arg(
        long,
        global = true,
        help_heading = HEADING,
        hide_env = true,
        env = "BERTH_ACTOR",
        value_name = "NAME"
    )]
    pub(crate) actor: Option<String>,
    /// Destination of progress messages.
    #[arg(skip)]
    pub(crate) remarks: Remarks,
}

impl Common {
    /// A client of these endpoints.
    pub(crate) fn client(&self) -> Result<Client, Error> {
        let actor = self.actor.clone().unwrap_or_else(user);
        let options = berth_client::Options { deadline: self.timeout, actor, ..Default::default() };
        let client = Client::connect(&self.endpoints, options)?;
        awaited::tell(self.endpoints.clone(), self.timeout, self.remarks.clone());
        Ok(client)
    }
}

/// Returns the operating-system user, which is the default actor.
fn user() -> String {
    let from_environment = |variable: &str| std::env::var(variable).ok().filter(|name| !name.is_empty());
    from_environment("USER").or_else(|| from_environment("LOGNAME")).unwrap_or_else(|| {
        let uid = rustix::process::getuid().as_raw().to_string();
        let passwd = std::fs::read_to_string("/etc/passwd").unwrap_or_default();
        let entry = passwd.lines().find(|line| line.split(':').nth(2) == Some(uid.as_str()));
        entry.and_then(|line| line.split(':').next()).map_or_else(|| format!("uid-{uid}"), str::to_owned)
    })
}

/// How long a node may take to say how far it is, where a read has failed already.
const STATUS_WAIT: Duration = Duration::from_secs(1);

/// Flags shared by all reads.
#[derive(Debug, Clone, Args)]
pub(crate) struct ReadArgs {
    /// Read consistency: linearizable, local, bounded:DURATION (at most 10m) or at-least:TOKEN
    #[arg(long, value_name = "LEVEL", default_value = "linearizable", value_parser = parse::consistency)]
    pub(crate) consistency: v1::Consistency,
}

impl ReadArgs {
    /// The failure of a read. Where the token that it goes by is ahead of the nodes, that is said.
    pub(crate) async fn explain(&self, client: &Client, error: Error) -> Failure {
        let token = match &self.consistency.level {
            Some(v1::consistency::Level::AtLeast(token)) => ReadToken::decode(token).ok(),
            _ => None,
        };
        let Some(wanted) = token.filter(|_| error.is_unavailable()).map(|token| token.revision.0) else {
            return error.into();
        };
        match client.with_deadline(STATUS_WAIT).status(v1::StatusRequest {}).await {
            Ok(status) if present::revision(status.header.as_ref()) < wanted => Failure {
                code: EXIT_UNAVAILABLE,
                message: format!(
                    "no node has reached revision {wanted} yet, which the token stands for: node {} is at {}",
                    status.node_id,
                    present::revision(status.header.as_ref())
                ),
            },
            _ => error.into(),
        }
    }
}

/// The commands.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node (a single-node cluster by default)
    Server(Box<server::ServerArgs>),
    /// Run or control an emulator of DPS, IoT Hub and Traffic Manager
    Emulator(emulator::EmulatorArgs),
    /// Run a gateway that routes IoT Hub service API calls to each device's hub
    Gateway(Box<gateway::GatewayArgs>),
    /// Run a self-checking demo on an in-process cluster
    Demo(demo::DemoArgs),
    /// Look up the current hub of devices
    #[command(visible_alias = "get")]
    Lookup(lookup::LookupArgs),
    /// Report a hub's response for a device, and verify the mapping if they conflict
    Report(report::ReportArgs),
    /// Compare the directory with Azure and resolve drift
    Reconcile(reconcile::ReconcileArgs),
    /// Migrate devices to another hub or stamp
    #[command(aliases = ["migration", "migrations"])]
    Migrate(Box<migrate::MigrateArgs>),
    /// Close a hub or stamp to new devices and cut over all its devices (for emergencies)
    Evacuate(migrate::EvacuateArgs),
    /// Assign, move, show, list and remove devices
    #[command(alias = "devices")]
    Device(device::DeviceArgs),
    /// Import devices from a file
    Import(import::ImportArgs),
    /// Export a consistent snapshot of the devices
    Export(export::ExportArgs),
    /// Apply a topology file atomically
    Apply(apply::ApplyArgs),
    /// Manage stamps
    #[command(alias = "stamps")]
    Stamp(ObjectArgs<v1::Stamp>),
    /// Manage hubs
    #[command(alias = "hubs")]
    Hub(ObjectArgs<v1::Hub>),
    /// Manage provisioning scopes (DPS instances)
    #[command(alias = "scopes")]
    Scope(ObjectArgs<v1::Scope>),
    /// Manage routes from a host or tenant to a stamp
    #[command(alias = "routes")]
    Route(ObjectArgs<v1::Route>),
    /// Show the usage, capacity and cost of stamps and hubs
    Capacity(place::CapacityArgs),
    /// Suggest a hub for new devices
    Suggest(place::SuggestArgs),
    /// Inspect the cluster and manage its nodes
    Cluster(cluster::ClusterArgs),
    /// Show the nodes and their health; short for `cluster status`
    Status,
    /// Run benchmarks
    Bench(bench::BenchArgs),
    /// Run the baseline gRPC service for `bench`
    #[command(hide = true)]
    BenchEcho(bench::echo::EchoArgs),
    /// Print a shell completion script
    Completions(shell::CompletionsArgs),
    /// Generate man pages
    Man(shell::ManArgs),
    /// Print the version
    Version,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        full_command().debug_assert();
    }

    #[test]
    fn help_flows_as_the_terminal_is_wide() {
        let text = "Broken for\nthe source. And\nagain.\nFormats:\n  csv  one\n  json two\nEnd";
        assert_eq!(flowing(text), "Broken for the source. And again.\nFormats:\n  csv  one\n  json two\nEnd");
    }

    #[test]
    fn every_flag_can_be_set_by_the_environment() {
        fn check(command: &clap::Command, path: &str) {
            for arg in command.get_arguments() {
                let is_flag = arg.get_long().is_some();
                let is_built_in = matches!(arg.get_id().as_str(), "help" | "version");
                if is_flag && !is_built_in && !arg.is_hide_set() {
                    let env = arg.get_env().and_then(|env| env.to_str()).unwrap_or_default();
                    assert!(
                        env.starts_with("BERTH_"),
                        "{path} --{:?} has no BERTH_ variable",
                        arg.get_long()
                    );
                }
            }
            for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set()) {
                check(sub, &format!("{path} {}", sub.get_name()));
            }
        }
        check(&full_command(), "berth");
    }
}
