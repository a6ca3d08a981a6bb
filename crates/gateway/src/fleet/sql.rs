//! Checks that a query can be merged across hubs, and rewrites it so that every row names its device.

use std::iter::Peekable;
use std::str::CharIndices;

pub(super) const DEVICE_ID: &str = "deviceId";
/// The column that the gateway adds to a projection without the device ID.
pub(super) const ADDED_ID: &str = "berthDeviceId";
const AGGREGATES: [&str; 5] = ["count", "sum", "avg", "min", "max"];
/// Collections allowed after `FROM`.
const SOURCES: [&str; 2] = ["devices", "devices.modules"];

/// The query that each hub runs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HubQuery {
    pub(super) text: String,
    /// The field of each row that holds the device ID.
    pub(super) id_field: &'static str,
    /// The `TOP` count. The gateway applies it, because a hub would also count copies.
    pub(super) top: Option<usize>,
}

impl HubQuery {
    /// The error is a message for the caller.
    pub(super) fn new(query: &str) -> Result<Self, &'static str> {
        check_mergeable(query)?;
        let tokens: Vec<_> = QueryTokens::new(query).collect();
        let token = |index: usize| tokens.get(index).map_or("", |(_, token)| *token);
        let is = |index: usize, word: &str| token(index).eq_ignore_ascii_case(word);
        let has_top = is(1, "top") && ![",", "as", "from"].iter().any(|word| is(2, word));
        let top = has_top.then(|| token(2).parse()).transpose().map_err(|_| "TOP needs a number of rows")?;
        let first = if has_top { 3 } else { 1 };
        let from = (first + 1..tokens.len()).find(|index| is(*index, "from")).filter(|_| is(0, "select"));
        let from = from.ok_or("expected a query of the form SELECT … FROM devices")?;
        let (columns, rest) = (query[tokens[first].0..tokens[from].0].trim_end(), &query[tokens[from].0..]);
        let has_id = tokens[first..from]
            .split(|(_, token)| *token == ",")
            .any(|column| matches!(column, [(_, "*" | DEVICE_ID)]));
        if has_id {
            return Ok(Self { text: format!("SELECT {columns} {rest}"), id_field: DEVICE_ID, top });
        }
        if columns.contains(ADDED_ID) {
            return Err("the gateway reserves the column name `berthDeviceId`; also select `deviceId`");
        }
        let alias = if is(from + 2, "as") { from + 3 } else { from + 2 };
        let prefix =
            if is(alias, "") || is(alias, "where") { String::new() } else { format!("{}.", token(alias)) };
        let text = format!("SELECT {columns}, {prefix}{DEVICE_ID} AS {ADDED_ID} {rest}");
        Ok(Self { text, id_field: ADDED_ID, top })
    }
}

/// Checks that each row of the result depends on only one device.
fn check_mergeable(query: &str) -> Result<(), &'static str> {
    let tokens: Vec<String> = QueryTokens::new(query).map(|(_, token)| token.to_lowercase()).collect();
    let token = |index: usize| tokens.get(index).map(String::as_str).unwrap_or_default();
    for index in 0..tokens.len() {
        match (token(index), token(index + 1)) {
            (name, "(") if AGGREGATES.contains(&name) => {
                return Err(
                    "the query aggregates rows, which is not supported across hubs; fetch the rows, or \
                     query each hub",
                );
            }
            ("group" | "order", "by") => {
                return Err(
                    "the query groups or orders rows, which is not supported across hubs; query each hub",
                );
            }
            ("distinct" | "value", next)
                if (index == 1 || (index == 3 && token(1) == "top"))
                    && !["from", ",", "as"].contains(&next) =>
            {
                return Err("DISTINCT and VALUE are not supported across hubs; select the fields");
            }
            ("from", source) if !SOURCES.contains(&source) => {
                return Err(
                    "only `devices` and `devices.modules` can be queried across hubs; query the hub directly",
                );
            }
            _ => {}
        }
    }
    // The hubs report all other errors.
    Ok(())
}

/// Splits a query into words and symbols, with their byte offsets. Each string literal becomes `''`.
struct QueryTokens<'a> {
    text: &'a str,
    rest: Peekable<CharIndices<'a>>,
}

impl<'a> QueryTokens<'a> {
    fn new(text: &'a str) -> Self {
        Self { text, rest: text.char_indices().peekable() }
    }
}

impl<'a> Iterator for QueryTokens<'a> {
    type Item = (usize, &'a str);

    fn next(&mut self) -> Option<Self::Item> {
        let (start, first) = self.rest.find(|(_, char)| !char.is_whitespace())?;
        if first == '\'' || first == '"' {
            while let Some((_, '\\')) = self.rest.find(|(_, char)| *char == first || *char == '\\') {
                self.rest.next();
            }
            return Some((start, "''"));
        }
        let is_word_char = |char: char| char.is_alphanumeric() || matches!(char, '_' | '$' | '.');
        let mut end = start + first.len_utf8();
        if is_word_char(first) {
            while let Some((at, char)) = self.rest.next_if(|(_, char)| is_word_char(*char)) {
                end = at + char.len_utf8();
            }
        }
        Some((start, self.text.get(start..end)?))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_plain_row_queries_are_mergeable() {
        for query in [
            "SELECT * FROM devices",
            "select deviceId, tags.count from devices where tags.group = 'order by' and tags.n IN [1, 2]",
            "SELECT * FROM devices.modules WHERE properties.reported.max > 3",
            "SELECT top FROM devices",
            "SELECT * FROM devices WHERE startswith(deviceId, \"count(\")",
            "invalid text that the hub rejects",
            "",
        ] {
            assert_eq!(check_mergeable(query), Ok(()), "{query}");
        }
        for (query, expected) in [
            ("SELECT COUNT() AS n FROM devices", "aggregates"),
            ("SELECT tags.site, Avg ( tags.n ) FROM devices", "aggregates"),
            ("SELECT tags.site FROM devices GROUP  BY tags.site", "groups or orders"),
            ("SELECT * FROM devices order\nby deviceId", "groups or orders"),
            ("SELECT TOP 5 DISTINCT status FROM devices", "DISTINCT"),
            (r"SELECT a FROM devices WHERE b = 'it\'s' GROUP BY a", "groups or orders"),
            ("SELECT * FROM devices.jobs", "only `devices`"),
        ] {
            assert!(check_mergeable(query).unwrap_err().contains(expected), "{query}");
        }
    }

    #[test]
    fn rewritten_query_selects_device_id_and_has_no_top() {
        for (query, text, top) in [
            ("select top 5 * from devices", "SELECT * from devices", Some(5)),
            ("SELECT top, deviceId FROM devices", "SELECT top, deviceId FROM devices", None),
            (
                "SELECT a AS deviceId FROM devices",
                "SELECT a AS deviceId, deviceId AS berthDeviceId FROM devices",
                None,
            ),
            ("SELECT C.a FROM devices C", "SELECT C.a, C.deviceId AS berthDeviceId FROM devices C", None),
        ] {
            let rewritten = HubQuery::new(query).unwrap();
            assert_eq!((rewritten.text.as_str(), rewritten.top), (text, top));
        }
        for query in
            ["", "SELECT FROM devices", "SELECT TOP -1 * FROM devices", "SELECT berthDeviceId FROM devices"]
        {
            assert!(HubQuery::new(query).is_err(), "{query}");
        }
    }

    proptest! {
        #[test]
        fn string_literals_are_ignored(text in "[a-zA-Z(), ]{0,40}") {
            prop_assert_eq!(check_mergeable(&format!("SELECT * FROM devices WHERE tags.a = '{text}' AND tags.b = 1")), Ok(()));
        }

        #[test]
        fn aggregate_is_detected_at_any_position(
            before in "[a-z., ]{0,30}", name in "count|SUM|Avg|MIN|max", space in "[ \n]{0,3}",
        ) {
            let query = format!("SELECT {before} {name}{space}(x) FROM devices");
            prop_assert!(check_mergeable(&query).is_err());
        }

        #[test]
        fn check_never_panics(text in "\\PC{0,120}") {
            let _ = HubQuery::new(&text);
            let _ = HubQuery::new(&format!("SELECT {text} FROM devices {text}"));
        }
    }
}
