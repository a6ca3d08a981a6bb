//! Parses Azure's answers. An error names the field, and none of the values.

use serde::Deserialize;
use serde_json::error::Category;

use crate::error::redact;

const PROBLEM_CHARS_MAX: usize = 160;

pub(super) fn parse<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Result<T, String> {
    let mut reader = serde_json::Deserializer::from_slice(json);
    let value = serde_path_to_error::deserialize(&mut reader)
        .map_err(|error| describe(&error.path().to_string(), error.inner()))?;
    reader.end().map_err(|error| describe(".", &error))?;
    Ok(value)
}

fn describe(path: &str, error: &serde_json::Error) -> String {
    let position = format!(" at line {} column {}", error.line(), error.column());
    let cause = match error.classify() {
        Category::Eof => "unexpected end of input".to_owned(),
        Category::Syntax | Category::Io => "invalid JSON".to_owned(),
        Category::Data => without_value(error.to_string().trim_end_matches(&position)),
    };
    let field = if path == "." { String::new() } else { format!(", in `{path}`") };
    redact(&format!("parsing failed{position}{field}: {cause}"), PROBLEM_CHARS_MAX)
}

/// Keeps the parts of serde's own messages that describe types. Any other message may quote the answer.
fn without_value(message: &str) -> String {
    if message.starts_with("missing field `") {
        return message.to_owned();
    }
    let is_standard = ["invalid type: ", "invalid value: ", "invalid length "]
        .iter()
        .any(|start| message.starts_with(start));
    match message.rsplit_once(", expected ") {
        Some((found, expected)) if is_standard => {
            let kind = found.split(['`', '"']).next().unwrap_or_default().trim_end();
            format!("{kind}, expected {expected}")
        }
        _ => "invalid value".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hub::Identity;

    #[test]
    fn error_names_the_field_and_no_value() {
        for (fields, expected) in [
            (
                r#""deviceId":"d","capabilities":{"iotEdge":null}"#,
                "`capabilities.iotEdge`: invalid type: null, expected a boolean",
            ),
            (
                r#""deviceId":"d","capabilities":{"iotEdge":"4711, expected 4711"}"#,
                "`capabilities.iotEdge`: invalid type: string, expected a boolean",
            ),
            (r#""deviceId":4711"#, "`deviceId`: invalid type: integer"),
            (r#""deviceId":"4711, expected 4711""#, "`deviceId`: invalid value"),
            ("", "missing field `deviceId`"),
        ] {
            let problem = parse::<Identity>(format!("{{{fields}}}").as_bytes()).unwrap_err();
            assert!(problem.contains(expected) && !problem.contains("4711"), "{problem}");
        }
    }
}
