//! The command groups and examples of `--help`.

use clap::Command;

/// The top-level commands by task. A build omits those that it does not have.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Find and change devices", &["lookup", "device", "history", "watch", "import", "export", "undo"]),
    ("Move devices", &["migrate", "evacuate", "balance"]),
    (
        "Manage the topology",
        &["discover", "apply", "stamp", "hub", "scope", "route", "capacity", "cost", "suggest"],
    ),
    ("Check the cluster and Azure", &["status", "console", "doctor", "reconcile", "report", "drill"]),
    ("Run services", &["server", "gateway", "agent"]),
    ("Administer the cluster", &["cluster", "backup", "restore", "recover", "certs", "access", "whoami"]),
    (
        "Try Berth and set up your shell",
        &["dev", "demo", "emulator", "bench", "completions", "man", "version"],
    ),
];

/// Each line appears in the help of the command that it runs.
const EXAMPLES: &str = "\
berth lookup meter-17
berth lookup --stdin --output jsonl < devices.txt
berth lookup meter-17 --at 2h
berth device assign meter-17 --hub prod-1.azure-devices.net --if-absent --label ring=2
berth device move meter-17 --to prod-2 --reason TICKET-42
berth device list --stamp prod-1 --label ring=2 --limit 20
berth device revoke --ids-file stolen.csv --reason stolen --dry-run
berth device remove --ids-file retired.txt --dry-run
berth history meter-17
berth watch --stamp prod-1 --after 2h
berth import devices.csv --dry-run
berth import export.txt --hub prod-1.azure-devices.net --scope 0ne00112233
berth export --stamp prod-1 --out devices.csv
berth undo --from 2h --by alice
berth migrate run meter-17 meter-18 --to prod-2 --nudge reprovision
berth migrate plan --from test-1 --to prod-1 --wave 5% --nudge reprovision
berth migrate create meter-17 meter-18 --to prod-2.azure-devices.net
berth migrate create --from test-1 --to prod-1 --wave 5% --nudge reprovision --automatic
berth migrate status 17
berth migrate watch 17 --require-confirmed
berth evacuate prod-1 --to prod-2 --source-lost --reason outage --dry-run
berth balance --empty prod-1.azure-devices.net
berth discover --subscription 00000000-0000-0000-0000-000000000000 --dps-credential managed-identity
berth apply -f topology.toml --dry-run
berth capacity --stamp prod-1
berth status --endpoints berth-1:7400,berth-2:7400 --tls /etc/berth/tls
berth doctor --output json
berth reconcile sweep --hub prod-1.azure-devices.net
berth server --data-dir /var/lib/berth
berth server --config /etc/berth/berth.toml
berth gateway --config /etc/berth/gateway.toml
berth backup --out fleet.backup";

/// The flags that `-h` shows if a command with this prefix has more than ten. `--help` shows all.
const COMMON_FLAGS: [(&str, &str); 3] = [
    ("berth migrate ", "ids-file from to cut-over wave automatic nudge seal dry-run yes verbose"),
    ("berth evacuate ", "to reason source-lost nudge disconnect overcommit watch dry-run yes verbose"),
    ("berth balance ", "empty tolerance across label within create cut-over automatic nudge verbose"),
];

fn with_short_help(mut command: Command, path: &str) -> Command {
    let is_long = command.get_arguments().filter_map(clap::Arg::get_long).count() > 10;
    let common = COMMON_FLAGS.iter().find(|(prefix, _)| is_long && path.starts_with(prefix));
    let Some((_, common)) = common else { return command };
    if command.get_groups().any(|group| group.get_id() == "population") {
        command = command.override_usage(format!("{path}[OPTIONS] --to <HUB|STAMP> <ID...|SELECTOR>"));
    }
    command.mut_args(|arg| {
        let is_rare = arg.get_long().is_some_and(|long| common.split(' ').all(|flag| flag != long));
        arg.hide_short_help(is_rare)
    })
}

/// Lists the commands under the headings of their groups. clap itself has only one heading for commands.
pub(crate) fn with_groups(root: Command) -> Command {
    let mut rows = Command::new("berth").help_template("\n{subcommands}").disable_help_subcommand(true);
    for name in GROUPS.iter().flat_map(|(_, names)| *names) {
        let Some(command) = root.find_subcommand(name) else { continue };
        let mut about = command.get_about().map(ToString::to_string).unwrap_or_default();
        about.extend(command.get_visible_aliases().map(|alias| format!(" [alias: {alias}]")));
        rows = rows.subcommand(Command::new(name).about(about));
    }
    // One list gives all groups the same column widths.
    let mut list = format!("\n{}", rows.render_help());
    for (heading, names) in GROUPS {
        let row = |name: &&str| [' ', '\n'].iter().find_map(|end| list.find(&format!("\n  {name}{end}")));
        if let Some(start) = names.iter().find_map(row) {
            list.insert_str(start, &format!("\n\n{heading}:"));
        }
    }
    root.help_template(format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}\n\nOptions:\n{{options}}{{after-help}}",
        list.trim()
    ))
}

/// Adds the examples to the help of all commands below `parent`, whose full name is `path`, and shortens `-h`.
pub(crate) fn with_examples(parent: Command, path: &str) -> Command {
    parent.mut_subcommands(|mut command| {
        let path = format!("{path}{} ", command.get_name());
        let is_own =
            |rest: &str| rest.split(' ').next().and_then(|word| command.find_subcommand(word)).is_none();
        let lines =
            Vec::from_iter(EXAMPLES.lines().filter(|line| line.strip_prefix(&path).is_some_and(is_own)));
        if !lines.is_empty() {
            let notes = command.get_after_help().map(|notes| format!("{notes}\n\n")).unwrap_or_default();
            command = command.after_help(format!("{notes}Examples:\n  {}", lines.join("\n  ")));
        }
        with_examples(with_short_help(command, &path), &path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::args::{Cli, full_command};

    fn help(args: &[&str]) -> String {
        Cli::from_args([&["berth"], args].concat()).unwrap_err().render().to_string()
    }

    #[test]
    fn every_command_is_in_one_group() {
        let text = help(&["--help"]);
        for command in full_command().get_subcommands().filter(|command| !command.is_hide_set()) {
            let name = command.get_name();
            let groups = Vec::from_iter(GROUPS.iter().filter(|(_, names)| names.contains(&name)));
            assert_eq!(groups.len(), 1, "add `{name}` to exactly one group");
            let section = text.split("\n\n").find(|section| section.starts_with(groups[0].0)).unwrap();
            assert!(section.lines().any(|row| row.split(' ').nth(2) == Some(name)), "{name}: {text}");
        }
        for args in [&["-h"][..], &["help"], &[]] {
            assert_eq!(help(args), text, "{args:?}");
        }
    }

    #[test]
    fn examples_parse_and_appear_in_their_help() {
        for example in EXAMPLES.lines() {
            let words = Vec::from_iter(example.split(' ').take_while(|word| *word != "<"));
            assert!(Cli::from_args(&words).inspect_err(|error| eprintln!("{error}")).is_ok(), "{example}");
            let text = help(&[&words[1..], &["--help"]].concat());
            // A narrow terminal wraps the line.
            assert!(Vec::from_iter(text.split_whitespace()).join(" ").contains(example), "{text}");
        }
        assert!(!help(&["migrate", "--help"]).contains("Examples:"));
    }
}
