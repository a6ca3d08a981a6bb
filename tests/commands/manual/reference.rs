//! Checks that the pages in `docs/reference` match their sources. Set `INSTA_UPDATE=always` to rewrite them.

mod grpc;

use std::fs;
use std::path::{Path, PathBuf};

use berth_proto::kinds::ConditionKind;
use berth_server::config::{Config, Settings};
use berth_server::metrics::Metrics;
use clap::{Arg, Command};

const UPDATE: &str = "INSTA_UPDATE=always cargo test --workspace --test commands reference::";

fn repo_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn check_page(name: &str, title: &str, body: &str) {
    let page =
        format!("# {title}\n\nThis page is generated. To update it, run `{UPDATE}`.\n\n{}\n", body.trim());
    check_file(name, &page);
}

fn check_file(name: &str, page: &str) {
    let path = repo_path("docs/reference").join(name);
    if berth_tests::updates_records() {
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, page).unwrap();
        return;
    }
    let committed = fs::read_to_string(path).unwrap_or_default();
    let difference = committed.lines().zip(page.lines()).find(|(old, new)| old != new);
    assert!(committed == page, "{name} is missing or outdated; run `{UPDATE}`\n{difference:#?}");
}

/// Escapes Markdown outside code spans and preserves line breaks.
fn escape(text: &str) -> String {
    let mut parts: Vec<String> = text.trim().split('`').map(str::to_owned).collect();
    for prose in parts.iter_mut().step_by(2) {
        *prose = prose.replace('<', "&lt;").replace('*', "\\*").replace('\n', "<br>");
    }
    parts.join("`")
}

fn paragraph(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("{}\n\n", escape(text)) }
}

fn code(text: &str) -> String {
    if text.is_empty() { String::new() } else { format!("`{text}`") }
}

fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> String {
    if rows.is_empty() {
        return String::new();
    }
    let mut text = format!("| {} |\n{}|\n", header.join(" | "), "|---".repeat(N));
    for row in rows {
        let cells = row.each_ref().map(|cell| escape(cell).replace('|', "\\|"));
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text + "\n"
}

/// Joins comment lines. Indented lines are list items and keep their line breaks.
fn join_comment(lines: &[&str]) -> String {
    let mut text = String::new();
    let mut after_item = false;
    for line in lines {
        let is_item = line.starts_with("  ");
        text.push(if is_item || after_item { '\n' } else { ' ' });
        match line.trim().split_once("  ") {
            Some((term, meaning)) if is_item => text += &format!("`{term}`: {}", meaning.trim()),
            _ => text += line.trim(),
        }
        after_item = is_item;
    }
    text
}

fn argument_row(arg: &Arg) -> [String; 3] {
    let short = arg.get_short().map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    let mut default = String::new();
    if arg.get_action().takes_values() {
        let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_str().unwrap()).collect();
        default = defaults.join(",");
        // Flags that override a configuration file state their default in the help text.
        if let Some(start) = help.find(" [default: ") {
            default = help.split_off(start).replace(" [default: ", "").replace(']', "");
        }
        let values: Vec<_> = arg.get_possible_values().iter().map(|value| code(value.get_name())).collect();
        if !values.is_empty() && !arg.is_hide_possible_values_set() && arg.is_positional() {
            help += &format!(": {}", values.join(", "));
        }
    }
    if let Some(aliases) = arg.get_visible_aliases().filter(|aliases| !aliases.is_empty()) {
        help += &format!(". Alias: `--{}`", aliases.join("`, `--"));
    }
    if let Some(variable) = arg.get_env().filter(|_| arg.is_global_set() || !arg.is_hide_env_set()) {
        help += &format!(". Variable: `{}`", variable.to_str().unwrap());
    }
    [format!("`{short}{arg}`"), code(&default), help]
}

/// Renders a command and its subcommands. Only the root lists the global options.
fn command_section(command: &Command, path: &str, root: &Command) -> String {
    let depth = path.split(' ').count();
    let about = |command: &Command| command.get_about().map(ToString::to_string).unwrap_or_default();
    let mut text = format!("{} {path}\n\n{}.", "#".repeat(depth.max(2)), escape(&about(command)));
    let aliases: Vec<_> = command.get_visible_aliases().map(code).collect();
    if !aliases.is_empty() {
        text += &format!(" Aliases: {}.", aliases.join(", "));
    }
    text += &format!("\n\n```text\n{}\n```\n\n", command.clone().render_usage());

    let rows: Vec<_> = command
        .get_arguments()
        .filter(|arg| !arg.is_hide_set())
        .filter(|arg| depth == 1 || root.get_arguments().all(|global| global.get_id() != arg.get_id()))
        .map(argument_row)
        .collect();
    text += &table([if depth == 1 { "Global option" } else { "Argument" }, "Default", "Description"], &rows);
    let notes = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    let (notes, examples) = notes.split_once("Examples:\n").unwrap_or((&notes, ""));
    text += &paragraph(notes);
    if !examples.is_empty() {
        text += &format!("```sh\n{}\n```\n\n", examples.trim().replace("\n  ", "\n"));
    }

    let mut index = Vec::new();
    let mut sections = String::new();
    for sub in command.get_subcommands().filter(|sub| !sub.is_hide_set() && sub.get_name() != "help") {
        let path = format!("{path} {}", sub.get_name());
        index.push([format!("[`{}`](#{})", sub.get_name(), path.replace(' ', "-")), about(sub)]);
        sections += &command_section(sub, &path, root);
    }
    [text, table(["Command", "Description"], &index), sections].concat()
}

#[test]
fn cli_page_is_current() {
    let mut root = berth::full_command();
    root.build();
    check_page("cli.md", "Command reference", &command_section(&root, "berth", &root));
}

/// Renders an annotated TOML file. `# text` describes the setting below it, and `#key = value` is an example.
fn settings_section(title: &str, file: &str) -> String {
    const HEADER: [&str; 3] = ["Setting", "Default or example", "Description"];
    let source = fs::read_to_string(repo_path(file)).unwrap();
    let mut text = format!("## {title}\n\nSource: [{file}](../../{file}).\n\n");
    let mut rows: Vec<[String; 3]> = Vec::new();
    let mut comment = Vec::new();
    let mut section = "";
    for line in source.lines() {
        let content = line.trim_start_matches('#');
        if line == "#" || line.starts_with("# ") {
            comment.push(content);
            continue;
        }
        if content.starts_with('[') {
            section = content;
            text += &table(HEADER, &rows);
            text += &format!("### {title}: `{section}`\n\n{}", paragraph(&join_comment(&comment)));
            rows.clear();
        } else if let Some((key, value)) = content.split_once(" = ") {
            // There are no default policies, certificates or role files.
            let is_example =
                line.starts_with('#') || value.starts_with("\"/etc/") || section.starts_with("[policies.");
            let value = if is_example { format!("Example: `{value}`") } else { code(value) };
            assert!(!comment.is_empty(), "`{key}` in {file} has no comment");
            rows.push([code(key), value, join_comment(&comment)]);
        } else {
            assert!(line.is_empty(), "unsupported line in {file}: {line}");
        }
        comment.clear();
    }
    [text, table(HEADER, &rows)].concat()
}

#[test]
fn configuration_page_is_current() {
    let intro = "\
`berth server` and `berth gateway` read a TOML file given with `--config`. Unknown settings are errors.
Each setting comes from the first source that defines it:

1. A flag, such as `--listen`.
2. An environment variable, such as `BERTH_LISTEN` (node) or `BERTH_GATEWAY_LISTEN` (gateway).
3. The configuration file.
4. The default.

Only settings with a [flag](cli.md) have an environment variable.";
    let node = settings_section("Node", "deploy/berth.toml");
    let gateway = settings_section("Gateway", "deploy/gateway.toml");
    check_page("configuration.md", "Configuration reference", &format!("{intro}\n\n{node}{gateway}"));
}

fn metrics_table(exposition: &str) -> String {
    let mut rows = Vec::new();
    for family in exposition.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
        let suffix = match kind {
            "counter" => "_total",
            "info" => "_info",
            _ => "",
        };
        let sample = lines.find(|line| !line.starts_with('#')).unwrap_or_default();
        let labels: Vec<_> = sample
            .split(['{', ','])
            .filter_map(|pair| pair.split_once('='))
            .map(|(key, _)| code(key))
            .collect();
        let help = help.trim_end_matches('.').to_owned();
        rows.push([format!("`{name}{suffix}`"), kind.to_owned(), labels.join(", "), help]);
    }
    assert!(!rows.is_empty(), "{exposition}");
    rows.sort();
    table(["Name", "Type", "Labels", "Description"], &rows)
}

#[test]
#[cfg_attr(not(target_os = "linux"), ignore = "process metrics require /proc")]
fn metrics_page_is_current() {
    let intro = "\
Nodes and gateways serve OpenMetrics text at `/metrics` on their `http_listen` address, and agents on their only address.
A metric with labels may be absent until its first sample. No label contains a device ID.";
    let config = Config::from_settings(Settings::default()).unwrap();
    let node = metrics_table(&Metrics::example(&config.limits).text().unwrap());
    let gateway = metrics_table(&berth_gateway::example_metrics().unwrap());
    let agent = metrics_table(&berth_agent::example_metrics());
    check_page(
        "metrics.md",
        "Metrics reference",
        &format!("{intro}\n\n## Node\n\n{node}## Gateway\n\n{gateway}## Agent\n\n{agent}"),
    );
}

#[test]
fn errors_page_is_current() {
    let source = fs::read_to_string(repo_path("proto/berth/v1/errors.proto")).unwrap();
    let mut text = String::new();
    let mut rows = Vec::new();
    let mut comment = Vec::new();
    for line in source.lines().map(str::trim) {
        if let Some(content) = line.strip_prefix("//") {
            comment.push(content);
            continue;
        }
        if line.starts_with("enum ErrorReason") {
            text += &paragraph(&join_comment(&comment));
        } else if let Some(value) = line.strip_prefix("ERROR_REASON_") {
            let (reason, _) = value.split_once(' ').unwrap();
            let status = comment.pop().and_then(|line| line.strip_prefix(" Status: ")).expect(reason);
            assert!(!comment.is_empty(), "{reason} has no comment");
            rows.push([code(reason), status.trim_end_matches('.').to_owned(), join_comment(&comment)]);
        }
        comment.clear();
    }
    assert!(!rows.is_empty(), "errors.proto defines no reasons");
    text += &table(["Reason", "gRPC status", "Description"], &rows);
    check_page("errors.md", "Error reference", &text);
}

#[test]
fn openapi_document_is_current() {
    check_file("openapi.json", &format!("{:#}\n", berth_web::openapi()));
}

#[test]
fn runbook_lists_every_condition() {
    let page = fs::read_to_string(repo_path("docs/reference/runbooks.md")).unwrap();
    let section = page.split("\n## ").find(|section| section.starts_with("Conditions")).unwrap();
    let cells = section.lines().filter_map(|row| row.split('|').nth(1));
    let listed = Vec::from_iter(cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)));
    assert_eq!(listed, ConditionKind::ALL.map(ConditionKind::as_str));
}
