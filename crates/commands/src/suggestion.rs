//! Adds the connection flags to the commands that a message suggests, so that they address the same cluster.
//!
//! The caller says what a text is: a command line, a message or stored data. A message marks its commands with
//! backticks, because nodes send their advice as text. Stored data stays unchanged.

use serde_json::Value;

/// Commands that call no cluster.
const LOCAL: &str = "server,certs,access,restore,recover,emulator,demo,discover,backup keygen,backup verify";
/// JSON fields that hold command lines.
const COMMAND_FIELDS: [&str; 3] = ["command", "undo_command", "next_steps"];
/// JSON fields that hold Berth's messages. Any other field may hold a user's text.
const MESSAGE_FIELDS: &str = "caveats,choices,error,fix,hindrance,message,next_step,notes,obstacles,problem,problems,\
                              summary,text,trouble,warning,warnings";
/// Fields that hold a message only in the elements of one list. The history has fields of the same names.
const LISTED_MESSAGE_FIELDS: [(&str, &str); 4] =
    [("waiting", "reason"), ("checks", "detail"), ("target_checks", "detail"), ("assumptions", "detail")];

/// Adds `flags`, which start with a space, to each call of `berth` in a shell command line.
pub(crate) fn in_command(line: &str, flags: &str) -> String {
    let mut done = String::new();
    let mut rest = line;
    while !rest.is_empty() {
        let call = until(rest, &[";", " && "]);
        let (options, operands) = call.split_at(until(call, &[" -- "]).len());
        let added = if calls_cluster(call) { flags } else { "" };
        let tail = &rest[call.len()..];
        rest = tail.trim_start_matches([';', '&', ' ']);
        let separator = &tail[..tail.len() - rest.len()];
        done.extend([options, added, operands, separator]);
    }
    done
}

fn calls_cluster(call: &str) -> bool {
    let Some(arguments) = call.strip_prefix("berth ") else { return false };
    !arguments.ends_with("--help") && !LOCAL.split(',').any(|name| arguments.starts_with(name))
}

/// Adds `flags` to each command that a message has in backticks.
pub(crate) fn in_message(message: &str, flags: &str) -> String {
    let mut done = String::new();
    let mut rest = message;
    while let Some(backtick) = rest.find("`berth ") {
        let (before, tail) = rest.split_at(backtick + 1);
        let command = until(tail, &["`"]);
        done.push_str(before);
        done.push_str(&in_command(command, flags));
        rest = &tail[command.len()..];
    }
    done + rest
}

/// Adds `flags` to the commands in the value of the field `key`.
pub(crate) fn in_json(key: &str, value: &mut Value, flags: &str) {
    match value {
        Value::String(text) if COMMAND_FIELDS.contains(&key) => *text = in_command(text, flags),
        Value::String(text) if MESSAGE_FIELDS.split(',').any(|name| name == key) => {
            *text = in_message(text, flags)
        }
        Value::Array(items) => items.iter_mut().for_each(|item| in_json(key, item, flags)),
        Value::Object(fields) if key != "labels" => {
            for (name, field) in fields {
                let is_message = LISTED_MESSAGE_FIELDS.contains(&(key, name.as_str()));
                in_json(if is_message { "message" } else { name }, field, flags);
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_call_of_a_cluster_gets_the_flags() {
        assert_eq!(
            in_command("berth lookup -- '-a; berth b' && berth status; berth server; az login", " -F"),
            "berth lookup -F -- '-a; berth b' && berth status -F; berth server; az login"
        );
    }

    #[test]
    fn only_backticks_mark_a_command_in_a_message() {
        assert_eq!(
            in_message("Next: berth 7 or `berth status`", " -F"),
            "Next: berth 7 or `berth status -F`"
        );
    }
}
