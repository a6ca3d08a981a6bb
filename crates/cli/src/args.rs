//! The command tree. Each command defines its flags in its own module.

use std::ffi::OsString;
use std::sync::LazyLock;

use berth_commands::ClientCommand;
use berth_commands::options::GlobalArgs;
use berth_commands::screen::Format;
#[cfg(feature = "lab")]
use berth_lab::{bench, demo, dev, emulator};
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use crate::hub_names::ShortNames;
use crate::{backup, gateway, help, input, recover, restore, server, shell, usage};

/// The parsed command line.
#[derive(Debug, Parser)]
#[command(
    name = "berth",
    version,
    about = "A replicated directory of IoT devices and their Azure IoT hubs",
    after_help = "\
Exit codes: 0 success, 1 rejected or failed, 2 usage error, 3 not found, 4 unavailable, 5 a measurement
missed its target.
A HUB is a host name or, if it is unique, the hub's name in Azure: prod-1 for prod-1.azure-devices.net. Where a
stamp is accepted too, a stamp of that name takes precedence.
Every flag has an environment variable named BERTH_COMMAND_FLAG, such as BERTH_IMPORT_FORMAT.
Global options and the flags of `berth server` omit the command, as in BERTH_DATA_DIR.",
    propagate_version = true
)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) common: GlobalArgs,
    /// Short for --output json
    #[arg(long, global = true, hide = true)]
    json: bool,
    #[arg(skip)]
    pub(crate) connection_flags: String,
    #[arg(skip)]
    pub(crate) warnings: Vec<String>,
    #[arg(skip)]
    pub(crate) short_names: ShortNames,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// Parses the arguments and the `BERTH_*` environment variables.
    pub(crate) fn from_args<I, T>(args: I) -> Result<Self, clap::Error>
    where
        I: IntoIterator<Item = T>,
        T: Into<OsString> + Clone,
    {
        let args = Vec::from_iter(args.into_iter().map(Into::<OsString>::into));
        let mut tree = full_command();
        let matches =
            tree.try_get_matches_from_mut(&args).map_err(|error| usage::improve(error, full_command()))?;
        let output_given = matches.value_source("output") == Some(ValueSource::CommandLine);
        let by_default = matches.value_source("endpoints") == Some(ValueSource::DefaultValue);
        let parsed = Self::from_arg_matches(&matches);
        let mut cli = parsed.map_err(|error| error.format(&mut full_command()))?;
        cli.common.endpoints_given = !by_default;
        cli.common.select_token();
        if cli.json && !output_given {
            cli.common.output = Format::Json;
        }
        cli.warnings = input::warnings("berth", &matches);
        cli.warnings.extend(input::check_repeated_labels("berth", &matches)?);
        cli.short_names = ShortNames::find(&tree, &matches, args);
        if !matches!(
            cli.command,
            Command::Server(_) | Command::Certs(_) | Command::Restore(_) | Command::Recover(_)
        ) {
            let ids = ["endpoints", "tls", "tls_name", "token_file"].into_iter();
            for id in ids.filter(|id| matches.value_source(id) == Some(ValueSource::CommandLine)) {
                let values = matches.get_raw(id).into_iter().flatten().map(|raw| raw.to_string_lossy());
                let (flag, value) =
                    (format!(" --{}", id.replace('_', "-")), Vec::from_iter(values).join(","));
                let is_path = std::path::Path::new(&value).exists();
                let value = if is_path { &value } else { berth_core::secret::redact(&value) };
                cli.connection_flags += &berth_io::shell::option(&flag, value);
            }
        }
        Ok(cli)
    }
}

/// Builds the command tree. Each flag gets the environment variable `BERTH_COMMAND_FLAG` unless it declares
/// its own. A process builds the tree, and reads those variables, only once.
pub fn full_command() -> clap::Command {
    static TREE: LazyLock<clap::Command> = LazyLock::new(|| {
        let command = with_environment(usage::with_aliases(Cli::command()), "BERTH");
        help::with_groups(help::with_examples(command, "berth "))
    });
    TREE.clone()
}

fn with_environment(mut command: clap::Command, prefix: &str) -> clap::Command {
    if let Some(text) = command.get_after_help().map(|text| unwrap_lines(&text.to_string())) {
        command = command.after_help(text);
    }
    let (name, flag_prefix) = (command.get_name().to_owned(), prefix.to_owned());
    let command = command.mut_args(|arg| input::refuse_empty_selector(&name, arg));
    let command = command.mut_args(inline_possible_values).mut_args(move |arg| match arg.get_long() {
        Some(long) if arg.get_env().is_none() && !matches!(long, "help" | "version") => {
            let variable = format!("{flag_prefix}_{}", to_env_case(long));
            // clap needs `'static` names. The leak is one string per flag. The help omits the variables,
            // because they all follow one pattern.
            arg.env(&*Box::leak(variable.into_boxed_str())).hide_env(true)
        }
        _ => arg,
    });
    let prefix = prefix.to_owned();
    command.mut_subcommands(move |sub| {
        let prefix = format!("{prefix}_{}", to_env_case(sub.get_name()));
        with_environment(sub, &prefix)
    })
}

/// Appends the possible values and their meanings to the help line. clap's own list takes several lines per
/// flag.
fn inline_possible_values(arg: clap::Arg) -> clap::Arg {
    let values = arg.get_possible_values();
    let (Some(help), true) = (arg.get_help(), values.iter().any(|value| value.get_help().is_some())) else {
        return arg;
    };
    if arg.is_hide_possible_values_set() {
        return arg;
    }
    let descriptions = values.iter().map(|value| {
        let meaning = value.get_help().map(ToString::to_string).unwrap_or_default();
        let mut letters = meaning.trim_end_matches('.').chars();
        let first = letters.next().map(|c| c.to_ascii_lowercase());
        format!("{} ({})", value.get_name(), first.into_iter().chain(letters).collect::<String>())
    });
    let help = format!("{help}: {}", descriptions.collect::<Vec<_>>().join(", "));
    arg.help(help).hide_possible_values(true)
}

/// Joins hard-wrapped lines, so that clap can wrap them to the terminal width. Keeps line breaks after a
/// period or colon, and around indented lines.
fn unwrap_lines(text: &str) -> String {
    let mut joined = String::with_capacity(text.len());
    let mut was_indented = false;
    for line in text.lines() {
        let is_indented = line.starts_with(' ');
        let keeps_break = was_indented || is_indented || joined.ends_with(['.', ':']);
        if !joined.is_empty() {
            joined.push(if keeps_break { '\n' } else { ' ' });
        }
        joined.push_str(line);
        was_indented = is_indented;
    }
    joined
}

fn to_env_case(name: &str) -> String {
    name.replace('-', "_").to_ascii_uppercase()
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a node (a single-node cluster by default)
    Server(Box<server::ServerArgs>),
    /// Run or control an emulator of DPS, IoT Hub and Traffic Manager
    #[cfg(feature = "lab")]
    Emulator(emulator::EmulatorArgs),
    /// Run a gateway that routes IoT Hub service API calls to each device's hub
    Gateway(Box<gateway::GatewayArgs>),
    /// Run an agent that serves lookups to apps on this machine
    Agent(Box<crate::agent::AgentArgs>),
    /// Serve the web console on this machine, with this command's credentials
    Console(crate::console::ConsoleArgs),
    /// Run a temporary cluster with an emulated fleet, a gateway and an agent
    #[cfg(feature = "lab")]
    Dev(dev::DevArgs),
    /// Run a self-checking demo on an in-process cluster
    #[cfg(feature = "lab")]
    Demo(demo::DemoArgs),
    #[command(flatten)]
    Client(Box<ClientCommand>),
    /// Create, renew, rotate and show TLS certificates
    Certs(crate::certs::CertsArgs),
    /// Check the role file, or create a static token
    Access(crate::access::AccessArgs),
    /// Back up the whole directory to a file, or verify a backup
    Backup(backup::BackupArgs),
    /// Create a node's data directory from a backup
    Restore(restore::RestoreArgs),
    /// Make a surviving node the only member after a majority is lost
    Recover(recover::RecoverArgs),
    /// Run benchmarks
    #[cfg(feature = "lab")]
    Bench(bench::BenchArgs),
    /// Run the baseline gRPC service for `bench`
    #[command(hide = true)]
    #[cfg(feature = "lab")]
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
    fn command_tree_is_valid() {
        full_command().debug_assert();
    }

    #[test]
    fn help_lines_are_unwrapped() {
        let text = "Broken for\nthe source. And\nagain.\nFormats:\n  csv  one\n  json two\nEnd";
        assert_eq!(
            unwrap_lines(text),
            "Broken for the source. And again.\nFormats:\n  csv  one\n  json two\nEnd"
        );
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
