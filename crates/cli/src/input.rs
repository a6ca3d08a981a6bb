//! Checks the arguments of all commands for input that is easily misread.

use std::any::TypeId;
use std::path::Path;

use berth_commands::parse::{distinct_labels, is_label_list};
use berth_core::secret::redact;
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches};

/// Arguments that narrow a selection. The API reads an empty one as "all".
const SELECTORS: [&str; 6] = ["hub", "stamp", "scope", "from", "source", "empty"];
/// Commands in which those arguments are values to store or report.
const SETTERS: [&str; 3] = ["assign", "import", "report"];
/// Commands in which `--label` sets a label. In all others, it is a filter.
const LABEL_SETTERS: [&str; 3] = ["berth device assign", "berth stamp create", "berth stamp update"];
/// Where `chrono` looks for a time zone.
const ZONE_DIRS: [&str; 4] =
    ["/usr/share/zoneinfo", "/share/zoneinfo", "/etc/zoneinfo", "/usr/share/lib/zoneinfo"];

pub(crate) fn refuse_empty_selector(command: &str, arg: Arg) -> Arg {
    let is_selector = SELECTORS.contains(&arg.get_id().as_str()) && !SETTERS.contains(&command);
    if !is_selector || arg.get_value_parser().type_id() != TypeId::of::<String>() {
        return arg;
    }
    let name = arg.get_long().map_or_else(|| "the value".to_owned(), |long| format!("--{long}"));
    arg.value_parser(move |text: &str| match text.trim() {
        "" => Err(format!("{name} is empty; specify a name")),
        _ => Ok(text.to_owned()),
    })
}

/// Refuses a filter with two values for one label. Returns a warning instead if the command sets labels.
pub(crate) fn check_repeated_labels(
    command: &str,
    matches: &ArgMatches,
) -> Result<Option<String>, clap::Error> {
    if let Some((name, matches)) = matches.subcommand() {
        return check_repeated_labels(&format!("{command} {name}"), matches);
    }
    let pairs = matches.try_get_many("labels").ok().flatten().into_iter().flatten().cloned();
    let Err(problem) = distinct_labels(pairs) else { return Ok(None) };
    if LABEL_SETTERS.contains(&command) {
        return Ok(Some(format!("--label {problem}, so the last one is used")));
    }
    let message = format!("--label {problem}, so run the command once for each\n");
    Err(clap::Error::raw(ErrorKind::ArgumentConflict, message))
}

pub(crate) fn warnings(command: &str, matches: &ArgMatches) -> Vec<String> {
    if let Some((command, matches)) = matches.subcommand() {
        return warnings(command, matches);
    }
    let values =
        |id| matches.try_get_raw(id).ok().flatten().into_iter().flatten().filter_map(|raw| raw.to_str());
    let lists = values("labels").chain(values("label_tags")).filter(|text| is_label_list(text));
    let lists =
        lists.map(|text| format!("read `{}` as one label; for several, repeat the flag", redact(text)));
    let expressions = values("labels").filter_map(expression_warning);
    let uses_zone = matches!(command, "history" | "watch" | "undo") || values("at").next().is_some();
    let zone = std::env::var("TZ").ok().filter(|zone| uses_zone && !is_known_zone(zone)).map(|zone| {
        format!(
            "time zone `{zone}` was not found, so times are in the system's zone or UTC; correct TZ, \
             install tzdata, or add an offset such as +01:00"
        )
    });
    lists.chain(expressions).chain(zone).collect()
}

/// Returns a warning for a label whose value seems to hold an operator, a pattern or quotes.
fn expression_warning(label: &str) -> Option<String> {
    let (_, value) = redact(label).split_once('=')?;
    if !value.starts_with(['=', '~', '!', '<', '>', '\'', '"', ' ']) && !value.contains('*') {
        return None;
    }
    Some(format!(
        "read `{label}` as a label with the exact value `{value}`; write KEY=VALUE without an operator, a pattern or quotes"
    ))
}

/// Returns true for a zone file or a POSIX rule. `chrono` ignores any other value without an error.
fn is_known_zone(zone: &str) -> bool {
    let offset = zone.split_once('>').map_or(zone.trim_start_matches(char::is_alphabetic), |(_, rest)| rest);
    let summer = offset.trim_start_matches(|c: char| c.is_ascii_digit() || "+-:".contains(c));
    let hours = offset[..offset.len() - summer.len()].split(':').next().and_then(|hours| hours.parse().ok());
    let has_offset = zone.len() >= offset.len() + 3 && matches!(hours, Some(-23..=23_i8));
    let name = zone.trim_start_matches(':');
    (has_offset && (summer.is_empty() || summer.matches(',').count() == 2))
        || matches!(name, "" | "UTC" | "Etc/UTC" | "GMT" | "localtime")
        || ZONE_DIRS.iter().any(|dir| Path::new(dir).join(name).is_file())
}
