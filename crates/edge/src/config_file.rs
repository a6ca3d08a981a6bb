//! Reads TOML files. Errors quote no values, because a file may contain a secret by mistake.

use std::path::Path;

use serde::de::DeserializeOwned;
use toml::de::Error;

const FILE_BYTES_MAX: u64 = 1024 * 1024;
const TABLES_MAX: usize = 100_000;

/// Reads a configuration file as text, and normalizes its line endings.
pub fn read_text(path: &Path) -> std::io::Result<String> {
    Ok(berth_io::text::read(&mut std::fs::File::open(path)?, FILE_BYTES_MAX)?.expose().to_owned())
}

/// Parses TOML. An error names the line, the setting and the expected type, but never a value.
pub fn from_toml<T: DeserializeOwned>(text: &str) -> Result<T, String> {
    // Each of these characters can open a table, for which the parser needs over a kilobyte.
    if text.bytes().filter(|byte| b"[{.".contains(byte)).count() > TABLES_MAX {
        return Err(format!("the file has more than the limit of {TABLES_MAX} opening brackets and dots"));
    }
    toml::from_str(text).map_err(|error| describe_error(text, &error))
}

/// Returns the line number, the setting and the expected input.
fn describe_error(text: &str, error: &Error) -> String {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
    let line_no = before.matches('\n').count() + 1;
    let line_start = before.rfind('\n').map_or(0, |end| end + 1);
    let line = text.get(line_start..).and_then(|rest| rest.lines().next()).unwrap_or_default();
    let message = error.message().split_whitespace().collect::<Vec<_>>().join(" ");
    // These messages contain only setting names.
    if message.starts_with("unknown field") || message.starts_with("missing field") {
        return format!("line {line_no}: {message}");
    }
    if message.starts_with("duplicate key") {
        return format!("line {line_no}: this table or setting is already defined; keep one definition");
    }
    // serde writes "invalid ...: VALUE, expected TYPE". Split at the last match, because the value can
    // contain it too.
    let expected = match message.rsplit_once(", expected ") {
        Some((_, expected)) if message.starts_with("invalid ") || message.starts_with("unknown variant") => {
            expected.to_owned()
        }
        _ if line.starts_with("```") => "TOML without a Markdown code fence".to_owned(),
        _ if line.contains('\u{a0}') => "a plain space instead of the non-breaking space".to_owned(),
        _ => "TOML; see the example in deploy/".to_owned(),
    };
    // Do not mistake a line of a multi-line string for a setting.
    let is_setting_name = |name: &str| name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_');
    match line
        .split_once('=')
        .map(|(name, _)| name.trim())
        .filter(|name| !name.is_empty() && is_setting_name(name))
    {
        Some(name) => format!("line {line_no}: `{name}` has an invalid value; expected {expected}"),
        None => format!("line {line_no}: expected {expected}"),
    }
}
