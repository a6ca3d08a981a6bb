//! Command aliases and hints for usage errors.

use berth_core::secret::{HIDDEN, looks_secret};
use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Commands that are suggested only if the user typed their first letters.
const DESTRUCTIVE: [&str; 5] = ["remove", "rm", "delete", "forget", "evacuate"];

/// Adds the usual synonyms to all subcommands.
pub(crate) fn with_aliases(command: Command) -> Command {
    command.mut_subcommands(|sub| {
        let aliases: &[&str] = match sub.get_name() {
            "list" => &["ls"],
            "get" => &["show"],
            "remove" => &["rm", "delete"],
            "delete" => &["rm", "remove"],
            _ => &[],
        };
        with_aliases(sub.visible_aliases(aliases.iter().copied()))
    })
}

/// Corrects the usage line and the suggestions of a parse error.
pub(crate) fn improve(mut error: clap::Error, mut root: Command) -> clap::Error {
    let is_unknown = error.kind() == ErrorKind::UnknownArgument;
    let quoted = if is_unknown { ContextKind::InvalidArg } else { ContextKind::InvalidValue };
    if error.get(quoted).is_some_and(|typed| looks_secret(&typed.to_string())) {
        error.insert(quoted, ContextValue::String(HIDDEN.to_owned()));
        error.remove(ContextKind::Suggested);
    }
    let Some(usage) = error.get(ContextKind::Usage).map(ToString::to_string) else { return error };
    root.build();
    // The line has the form `Usage: berth device assign <ID>`.
    let mut command = &root;
    for word in usage.split_whitespace().skip(2) {
        let Some(sub) = command.find_subcommand(word) else { break };
        command = sub;
    }
    // clap's own line shows flags set in the environment as if they were required.
    error.insert(ContextKind::Usage, ContextValue::StyledStr(command.clone().render_usage()));

    let Some(typed) = error.get(ContextKind::InvalidSubcommand).map(ToString::to_string) else {
        return error;
    };
    let similar = error.remove(ContextKind::SuggestedSubcommand);
    if let Some(hint) = hint(command.get_name(), &typed) {
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![hint.into()]));
    } else if let Some(ContextValue::Strings(mut names)) = similar {
        names.retain(|name| {
            !DESTRUCTIVE.contains(&name.as_str()) || name.chars().take(3).eq(typed.chars().take(3))
        });
        if !names.is_empty() {
            error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(names));
        }
    }
    error
}

/// Returns advice for a command that other tools have and Berth does not.
fn hint(parent: &str, typed: &str) -> Option<&'static str> {
    Some(match (parent, typed) {
        ("berth", "start" | "run" | "serve" | "init") => {
            "`berth server` runs a node; `berth migrate start` starts a migration"
        }
        ("berth" | "cluster", "health" | "members" | "member" | "nodes" | "list" | "ls") => {
            "`berth status` shows the nodes and their health; `berth device list` lists devices"
        }
        ("berth" | "cluster", "backup" | "snapshot" | "dump") => {
            "`berth backup --out FILE` saves the whole directory; `berth export` writes a device list"
        }
        ("berth" | "cluster", "restore" | "load") => {
            "`berth restore` loads a backup, `berth apply -f` a topology, and `berth import` devices"
        }
        ("berth" | "device", "watch" | "events" | "tail") => "`berth watch` prints changes as they happen",
        ("berth" | "device" | "migrate", "history" | "audit" | "log") => {
            "`berth history ID` shows a device's changes; `berth migrate status` shows a migration's history"
        }
        ("berth" | "hub" | "stamp", "move" | "mv") => {
            "`berth migrate run ID --to HUB` moves a device; `--from HUB` instead of the ID moves all devices of a hub"
        }
        ("berth" | "device", "add" | "create" | "put" | "set" | "update" | "assign") => {
            "`berth device assign ID --hub HUB` creates or updates a device"
        }
        ("berth", "remove" | "rm" | "delete") => "`berth device remove ID` removes a device",
        ("berth", "drift" | "sweep") => "see `berth reconcile drift` and `berth reconcile sweep`",
        ("berth", "plan" | "rollback") => "see `berth migrate plan` and `berth migrate rollback`",
        _ => return None,
    })
}
