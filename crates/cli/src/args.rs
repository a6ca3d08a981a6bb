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

/// Most results go to stdout; what is going on goes to stderr.
#[derive(Debug, Parser)]
#[command(
    name = "berth",
    version,
    about = "Keeps which IoT hub every device is on: replicated, durable, linearizable",
    after_help = "\
Exit codes: 0 done, 1 refused or failed, 2 wrong usage, 3 not found, 4 unavailable, 5 a figure missed what is expected.
Each flag can stand in the environment too: BERTH_ and the words of command and flag, such as BERTH_IMPORT_FORMAT;
those of `berth server` go without the command, such as BERTH_DATA_DIR.",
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

/// All commands, with a variable of the environment behind every flag: `BERTH_` and the words of command and flag,
/// unless the flag names its own.
pub(crate) fn full_command() -> clap::Command {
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

/// What every command that talks to a cluster takes.
#[derive(Debug, Clone, Args)]
pub(crate) struct Common {
    /// Client addresses of some nodes, separated by commas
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
    /// Whether somebody named them; else a configuration file may.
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
    /// How long a call may take with all its repeats, such as 500ms, 10s or 2m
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
    /// Who asks, for the record of changes; by default your user name
    #[arg(
        long,
        global = true,
        help_heading = HEADING,
        hide_env = true,
        env = "BERTH_ACTOR",
        value_name = "NAME"
    )]
    pub(crate) actor: Option<String>,
    /// Where whoever waits is told of it.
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

/// What every read takes.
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
    /// Run a node; without arguments, a working cluster of one
    Server(Box<server::ServerArgs>),
    /// Emulate DPS, IoT hubs and Traffic Manager; or drive an emulator that runs
    Emulator(emulator::EmulatorArgs),
    /// Serve apps as one IoT hub does, and reach each device on the hub that it is on
    Gateway(Box<gateway::GatewayArgs>),
    /// Play the main job on a cluster in this process, and check it
    Demo(demo::DemoArgs),
    /// Say which hub devices are on now
    #[command(visible_alias = "get")]
    Lookup(lookup::LookupArgs),
    /// Tell what was seen at a hub, and have the mapping verified where that contradicts it
    Report(report::ReportArgs),
    /// Compare devices with Azure, and see and end disagreements
    Reconcile(reconcile::ReconcileArgs),
    /// Move a population of devices to another hub or stamp, and back
    #[command(aliases = ["migration", "migrations"])]
    Migrate(Box<migrate::MigrateArgs>),
    /// Empty a hub or stamp in an emergency: closed to newcomers, and all its devices moved at one revision
    Evacuate(migrate::EvacuateArgs),
    /// Assign, move, read, list and remove devices
    #[command(alias = "devices")]
    Device(device::DeviceArgs),
    /// Import devices from a file
    Import(import::ImportArgs),
    /// Export all devices at one revision
    Export(export::ExportArgs),
    /// Make the topology as a file describes it, in one revision
    Apply(apply::ApplyArgs),
    /// List and change stamps
    #[command(alias = "stamps")]
    Stamp(ObjectArgs<v1::Stamp>),
    /// List and change hubs
    #[command(alias = "hubs")]
    Hub(ObjectArgs<v1::Hub>),
    /// List and change provisioning scopes
    #[command(alias = "scopes")]
    Scope(ObjectArgs<v1::Scope>),
    /// List and change routes from an app key to a stamp
    #[command(alias = "routes")]
    Route(ObjectArgs<v1::Route>),
    /// Say how full stamps and hubs are, and what they cost
    Capacity(place::CapacityArgs),
    /// Say where new devices would be put
    Suggest(place::SuggestArgs),
    /// Look at the cluster and change who is in it
    Cluster(cluster::ClusterArgs),
    /// Show the nodes and their health; short for `cluster status`
    Status,
    /// Generate load and measure it
    Bench(bench::BenchArgs),
    /// The bare service that `bench` compares with
    #[command(hide = true)]
    BenchEcho(bench::echo::EchoArgs),
    /// Print the completions for a shell
    Completions(shell::CompletionsArgs),
    /// Write the manual pages into a folder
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
