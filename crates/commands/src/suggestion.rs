//! Adds the connection flags to the commands that a message suggests, so that they address the same cluster.
//!
//! A suggested command is in backticks, or fills a line after an optional lead such as `Next:` or `To resume:`.

use serde_json::Value;

/// Commands that call no cluster.
const LOCAL: &str = "server,certs,access,restore,recover,emulator,demo,discover,backup keygen,backup verify";
/// JSON fields that Berth words. Any other field may hold a user's text.
const ADVICE: &str =
    "command undo_command next_steps fix problem problems warning warnings caveats notes message hindrance";

/// Adds `flags`, which start with a space, to each command in a line.
pub(crate) fn in_text(line: &str, flags: &str) -> String {
    let (mut done, mut rest, mut is_chained) = (String::new(), line, false);
    while let Some(start) = rest.find("berth ") {
        let lead = rest[..start].trim();
        is_chained = rest[..start].ends_with('`')
            || (is_chained && matches!(lead, ";" | "&&"))
            || matches!(lead, "" | "Next:" | "or:" | "Fix:")
            || (lead.starts_with("To ") && lead.ends_with(':'));
        let (before, tail) = rest.split_at(start + "berth ".len());
        let command = if is_chained { until(tail, &["`", ";", " && "]) } else { "" };
        let is_local = command.ends_with("--help") || LOCAL.split(',').any(|name| command.starts_with(name));
        let (options, operands) = command.split_at(until(command, &[" -- "]).len());
        done.extend([before, options, if is_chained && !is_local { flags } else { "" }, operands]);
        rest = &tail[command.len()..];
    }
    done + rest
}

/// Adds `flags` to the commands in the value of the field `key`.
pub(crate) fn in_json(key: &str, value: &mut Value, flags: &str) {
    match value {
        Value::String(text) if text.contains("berth ") && ADVICE.split(' ').any(|name| name == key) => {
            *text = in_text(text, flags);
        }
        Value::Array(items) => items.iter_mut().for_each(|item| in_json(key, item, flags)),
        Value::Object(fields) if key != "labels" => {
            fields.iter_mut().for_each(|(key, field)| in_json(key, field, flags));
        }
        _ => {}
    }
}

/// Returns the text before the first of `ends` that is outside shell quotes.
fn until<'a>(text: &'a str, ends: &[&str]) -> &'a str {
    let mut is_quoted = false;
    let end = text.char_indices().find(|&(at, c)| {
        is_quoted ^= c == '\'' && (is_quoted || !text[..at].ends_with('\\'));
        !is_quoted && ends.iter().any(|end| text[at..].starts_with(end))
    });
    end.map_or(text, |(at, _)| &text[..at])
}
