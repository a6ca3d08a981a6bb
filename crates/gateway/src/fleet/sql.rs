//! Checks that a query can be merged across hubs, and rewrites it so that every row names its device or group.

use std::collections::BTreeSet;

pub(super) const DEVICE_ID: &str = "deviceId";
/// The column that the gateway adds to a projection without the device ID.
pub(super) const ADDED_ID: &str = "berthDeviceId";
/// The prefix of the columns that the gateway adds for `GROUP BY` fields that the query does not select.
pub(super) const ADDED_GROUP: &str = "berthGroup";
const AGGREGATES: [&str; 4] = ["sum", "avg", "min", "max"];
/// Collections allowed after `FROM`.
const SOURCES: [&str; 2] = ["devices", "devices.modules"];
/// Tokens that can follow a column. They show that a word such as `top` names a column.
const AFTER_COLUMN: [&str; 3] = [",", "as", "from"];

/// The query that each hub runs.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct HubQuery {
    pub(super) text: String,
    /// The field of each row that holds the device ID.
    pub(super) id_field: &'static str,
    /// The `TOP` count. The gateway applies it, because a hub would also count copies.
    pub(super) top: Option<usize>,
    /// The name of the `COUNT()` column.
    pub(super) count: Option<String>,
}

impl HubQuery {
    /// The error is a message for the caller.
    pub(super) fn new(query: &str) -> Result<Self, &'static str> {
        check_mergeable(query)?;
        let mut cursor = Cursor::new(query);
        let is_select = cursor.is_at(&["select"]);
        cursor.next();
        let top = take_top(&mut cursor)?;
        let columns = take_columns(&mut cursor).filter(|_| is_select);
        let columns = columns.ok_or("expected a query of the form SELECT … FROM devices")?;
        let rest = cursor.rest;
        let (count, groups) = (count_column(columns)?, group_fields(rest));
        if count.is_some() {
            let text = format!("SELECT {} {rest}", with_groups(columns, &groups)?);
            return Ok(Self { text, id_field: DEVICE_ID, top, count });
        }
        if !groups.is_empty() {
            return Err(
                "GROUP BY without COUNT() is not supported across hubs; add COUNT(), or query each hub",
            );
        }
        if selects_device_id(columns) {
            return Ok(Self { text: format!("SELECT {columns} {rest}"), id_field: DEVICE_ID, top, count });
        }
        if columns.contains(ADDED_ID) {
            return Err("the gateway reserves the column name `berthDeviceId`; also select `deviceId`");
        }
        let prefix = take_alias(&mut cursor).map(|alias| format!("{alias}.")).unwrap_or_default();
        let text = format!("SELECT {columns}, {prefix}{DEVICE_ID} AS {ADDED_ID} {rest}");
        Ok(Self { text, id_field: ADDED_ID, top, count })
    }
}

/// Returns the name of the column that holds `COUNT()`. A hub calls an unnamed column `$1`.
fn count_column(columns: &str) -> Result<Option<String>, &'static str> {
    let tokens: Vec<_> = Cursor::new(columns).collect();
    let is_call = |pair: &[&str]| matches!(pair, [name, "("] if is_any(name, &["count"]));
    let mut counts = tokens.split(|token| *token == ",").filter(|column| column.windows(2).any(is_call));
    let name = match (counts.next(), counts.next()) {
        (None, _) => return Ok(None),
        (Some([_, "(", ")", alias @ ..] | [_, "(", _, ")", alias @ ..]), None) => match alias {
            [] => Some("$1"),
            [keyword, name] if is_any(keyword, &["as"]) => Some(name.trim_matches(['[', ']'])),
            _ => None,
        },
        _ => None,
    };
    Ok(Some(name.ok_or("a query across hubs can have one count; write it as `COUNT() AS name`")?.to_owned()))
}

/// Returns the fields after `GROUP BY`.
fn group_fields(text: &str) -> Vec<&str> {
    let mut cursor = Cursor::new(text);
    while let Some(token) = cursor.next() {
        if is_any(token, &["group"]) && cursor.eat("by") {
            return split_at_commas(cursor);
        }
    }
    Vec::new()
}

/// Splits the rest of a query. A comma inside a name or a string does not count.
fn split_at_commas(mut cursor: Cursor<'_>) -> Vec<&str> {
    let mut items = Vec::new();
    while !cursor.rest.is_empty() {
        let start = cursor.rest;
        let _comma = cursor.find(|token| *token == ",");
        let item = start.strip_suffix(cursor.rest).unwrap_or(start);
        items.push(item.trim_end().trim_end_matches(',').trim_end());
    }
    items
}

/// Adds the `groups` that `columns` lacks. Rows from different hubs cannot be matched without them.
fn with_groups(columns: &str, groups: &[&str]) -> Result<String, &'static str> {
    if columns.contains(ADDED_GROUP) {
        return Err("the gateway reserves column names with `berthGroup`; choose another name");
    }
    let selected: BTreeSet<_> =
        columns.split(',').filter_map(|column| column.split_whitespace().next()).collect();
    let missing = groups.iter().filter(|group| !selected.contains(**group)).enumerate();
    Ok(missing
        .fold(columns.to_owned(), |all, (index, group)| all + &format!(", {group} AS {ADDED_GROUP}{index}")))
}

/// Consumes an optional `TOP count`.
fn take_top(cursor: &mut Cursor<'_>) -> Result<Option<usize>, &'static str> {
    if !cursor.is_at_modifier(&["top"]) {
        return Ok(None);
    }
    cursor.next();
    cursor.next().and_then(|count| count.parse().ok()).map(Some).ok_or("TOP needs a number of rows")
}

/// Consumes at least one token, and stops at `FROM`. Returns the consumed text, or `None` without a `FROM`.
fn take_columns<'a>(cursor: &mut Cursor<'a>) -> Option<&'a str> {
    let start = cursor.rest;
    cursor.next()?;
    while !cursor.is_at(&["from"]) {
        cursor.next()?;
    }
    start.strip_suffix(cursor.rest).map(str::trim_end)
}

/// Consumes `FROM source [[AS] alias]`, and returns the alias.
fn take_alias<'a>(cursor: &mut Cursor<'a>) -> Option<&'a str> {
    let (_from, _source) = (cursor.next(), cursor.next());
    cursor.eat("as");
    if cursor.is_at(&["where"]) { None } else { cursor.next() }
}

fn selects_device_id(columns: &str) -> bool {
    let tokens: Vec<_> = Cursor::new(columns).collect();
    tokens.split(|token| *token == ",").any(|column| matches!(column, ["*" | DEVICE_ID]))
}

/// Refuses the clauses whose results cannot be merged. The hubs report all other errors.
fn check_mergeable(query: &str) -> Result<(), &'static str> {
    let mut cursor = Cursor::new(query);
    let _select = cursor.next();
    if cursor.eat("top") {
        let _count = cursor.next();
    }
    if cursor.is_at_modifier(&["distinct", "value"]) {
        return Err("DISTINCT and VALUE are not supported across hubs; select the fields");
    }
    let mut cursor = Cursor::new(query);
    while let Some(token) = cursor.next() {
        if is_any(token, &AGGREGATES) && cursor.is_at(&["("]) {
            return Err(
                "aggregates other than COUNT() are not supported across hubs; fetch the rows, or query each hub",
            );
        }
        if is_any(token, &["order"]) && cursor.is_at(&["by"]) {
            return Err("the query orders rows, which is not supported across hubs; query each hub");
        }
        if is_any(token, &["from"]) && !cursor.is_at(&SOURCES) {
            return Err(
                "only `devices` and `devices.modules` can be queried across hubs; query the hub directly",
            );
        }
    }
    Ok(())
}

fn is_any(token: &str, words: &[&str]) -> bool {
    words.iter().any(|word| token.eq_ignore_ascii_case(word))
}

/// Returns the length of the word or path at the start of `text`. A name in `[[` and `]]` can contain anything.
fn path_length(text: &str) -> usize {
    let mut rest = text;
    loop {
        rest = match rest.strip_prefix("[[") {
            Some(escaped) => escaped.split_once("]]").unwrap_or_default().1,
            None => rest.trim_start_matches(|char: char| char.is_alphanumeric() || matches!(char, '_' | '$')),
        };
        match rest.strip_prefix('.') {
            Some(next) => rest = next,
            None => return text.len() - rest.len(),
        }
    }
}

/// A position in a query. It yields words, symbols, and string literals as `''`.
#[derive(Clone)]
struct Cursor<'a> {
    /// The text from the next token on.
    rest: &'a str,
}

impl<'a> Cursor<'a> {
    fn new(text: &'a str) -> Self {
        Self { rest: text.trim_start() }
    }

    /// Returns true if the next token is one of `words`, in any case.
    fn is_at(&self, words: &[&str]) -> bool {
        self.clone().next().is_some_and(|token| is_any(token, words))
    }

    /// Like [`Self::is_at`], but false if the word is the name of a column.
    fn is_at_modifier(&self, words: &[&str]) -> bool {
        let mut ahead = self.clone();
        ahead.next().is_some_and(|token| is_any(token, words)) && !ahead.is_at(&AFTER_COLUMN)
    }

    /// Consumes the next token if it is `word`.
    fn eat(&mut self, word: &str) -> bool {
        self.is_at(&[word]) && self.next().is_some()
    }
}

impl<'a> Iterator for Cursor<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let mut chars = self.rest.chars();
        let (token, rest) = match chars.next()? {
            quote @ ('\'' | '"') => {
                // A backslash escapes the next character.
                while chars.find(|char| *char == quote || *char == '\\') == Some('\\') {
                    chars.next();
                }
                ("''", chars.as_str())
            }
            first => self.rest.split_at(path_length(self.rest).max(first.len_utf8())),
        };
        *self = Self::new(rest);
        Some(token)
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
            ("SELECT tags.site, Avg ( tags.n ) FROM devices", "aggregates"),
            ("SELECT * FROM devices order\nby deviceId", "orders"),
            ("SELECT TOP 5 DISTINCT status FROM devices", "DISTINCT"),
            (r"SELECT a FROM devices WHERE b = 'it\'s' ORDER BY a", "orders"),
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

    #[test]
    fn name_in_double_brackets_is_no_keyword() {
        for name in ["from", "order by", "max(", "it's", "a,b"] {
            let query = format!("SELECT deviceId, tags.[[{name}]].a FROM devices WHERE [[{name}]] IN [1]");
            assert_eq!(HubQuery::new(&query).unwrap().text, query);
            assert!(HubQuery::new(&format!("{query} ORDER BY a")).is_err(), "{name}");
        }
    }

    #[test]
    fn count_accepts_names_in_double_brackets() {
        let rest = "FROM devices GROUP BY tags.[[a,b]] , status";
        let query = HubQuery::new(&format!("SELECT status, COUNT() AS [[count]] {rest}")).unwrap();
        assert_eq!(
            query.text,
            format!("SELECT status, COUNT() AS [[count]], tags.[[a,b]] AS berthGroup0 {rest}")
        );
        assert_eq!(query.count.as_deref(), Some("count"));
    }

    proptest! {
        #[test]
        fn string_literals_are_ignored(text in "[a-zA-Z(), ]{0,40}") {
            prop_assert_eq!(check_mergeable(&format!("SELECT * FROM devices WHERE tags.a = '{text}' AND tags.b = 1")), Ok(()));
        }

        #[test]
        fn aggregate_is_detected_at_any_position(
            before in "[a-z., ]{0,30}", name in "SUM|Avg|MIN|max", space in "[ \n]{0,3}",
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
