//! Lets each argument that takes a hub also take the hub's name in Azure, the first label of its host name.
//!
//! Such an argument has the value name `HUB` or `HUB|STAMP`, or is the name of an existing hub in `berth hub`.
//! This module looks up the host names and parses the command line again, so commands see only host names.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::ffi::OsString;

use berth_client::v1;
use berth_commands::ClientCommand;
use berth_commands::failure::Failure;
use berth_commands::options::GlobalArgs;
use berth_core::HubName;
use berth_ops::hub_name::find_host;
use clap::{ArgMatches, Command, FromArgMatches, Id};

/// The replacement for each typed value, by argument.
type Hosts = BTreeMap<Id, BTreeMap<String, String>>;

/// The values of a command line that may be names in Azure.
#[derive(Debug, Default)]
pub(crate) struct ShortNames {
    args: Vec<OsString>,
    /// The names of the subcommands.
    path: Vec<String>,
    names: Vec<ShortName>,
    /// The command's own level, so that a local read still needs no quorum.
    consistency: Option<v1::Consistency>,
}

#[derive(Debug)]
struct ShortName {
    arg: Id,
    typed: String,
    takes_stamp: bool,
}

impl ShortNames {
    pub(crate) fn find(mut command: &Command, mut matches: &ArgMatches, args: Vec<OsString>) -> Self {
        let mut path = Vec::new();
        while let Some((name, inner)) = matches.subcommand()
            && let Some(subcommand) = command.find_subcommand(name)
        {
            path.push(name.to_owned());
            command = subcommand;
            matches = inner;
        }
        let names_existing_hub = matches!(&path[..], [noun, verb] if noun == "hub" && verb != "create");
        let mut names = Vec::new();
        for arg in command.get_arguments() {
            let value_names = arg.get_value_names().unwrap_or_default();
            let takes_stamp = match value_names.first().map(|name| name.as_str()) {
                Some("HUB|STAMP") => true,
                Some("HUB") => false,
                Some("NAME") if names_existing_hub && arg.is_positional() => false,
                _ => continue,
            };
            let values = matches.get_raw(arg.get_id().as_str()).into_iter().flatten();
            for typed in values.filter_map(|raw| raw.to_str()).filter(|typed| !typed.contains('.')) {
                names.push(ShortName { arg: arg.get_id().clone(), typed: typed.to_owned(), takes_stamp });
            }
        }
        let consistency = matches.try_get_one("consistency").ok().flatten().cloned();
        Self { args, path, names, consistency }
    }

    /// Replaces the names in `command` with host names. The command itself reports a name that matches no hub.
    pub(crate) async fn expand(
        self,
        common: &GlobalArgs,
        command: &mut ClientCommand,
    ) -> Result<(), Failure> {
        if self.names.is_empty() {
            return Ok(());
        }
        // The capacity report lists both hubs and stamps, and every role that may name a hub may read it.
        let request = v1::GetCapacityRequest { consistency: self.consistency, ..Default::default() };
        let places = match berth_ops::read::capacity(&common.client()?, request).await {
            Ok(places) => places,
            // The command's own refusal names the role that it needs.
            Err(error) if error.is_access_denied() => return Ok(()),
            Err(error) => return Err(error.into()),
        };
        let mut hosts = Hosts::new();
        for name in self.names {
            if let Some(host) = name.host(&places)? {
                hosts.entry(name.arg).or_default().insert(name.typed, host);
            }
        }
        let matches = with_hosts(crate::full_command(), &self.path, &hosts).try_get_matches_from(self.args);
        let parsed = matches.and_then(|matches| ClientCommand::from_arg_matches(&matches));
        *command = parsed.map_err(|error| Failure::usage(error.to_string()))?;
        Ok(())
    }
}

impl ShortName {
    /// Returns the value that replaces this one. A stamp or a hub that is stored under the name takes precedence.
    fn host(&self, places: &v1::GetCapacityResponse) -> Result<Option<String>, Failure> {
        let prefix = if self.takes_stamp && self.typed.starts_with("hub:") { "hub:" } else { "" };
        let name = &self.typed[prefix.len()..];
        if self.takes_stamp && places.stamps.iter().any(|stamp| stamp.name == self.typed) {
            return Ok(None);
        }
        let host = find_host(places.hubs.iter().map(|hub| &hub.name), name).map_err(Failure::usage)?;
        Ok(host.map(|host| format!("{prefix}{host}")))
    }
}

/// Makes the parsers of the subcommand at `path` apply the replacements.
fn with_hosts(command: Command, path: &[String], hosts: &Hosts) -> Command {
    if let [name, rest @ ..] = path {
        return command.mut_subcommand(name, |subcommand| with_hosts(subcommand, rest, hosts));
    }
    command.mut_args(|arg| {
        let Some(hosts) = hosts.get(arg.get_id()).cloned() else { return arg };
        let host = move |typed: &str| hosts.get(typed).map_or(typed, String::as_str).to_owned();
        if arg.get_value_parser().type_id() == TypeId::of::<HubName>() {
            return arg.value_parser(move |typed: &str| HubName::parse(&host(typed)));
        }
        arg.value_parser(move |typed: &str| Ok::<_, !>(host(typed)))
    })
}
