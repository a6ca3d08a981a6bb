//! A subset of the IoT Hub query language for device and module twins:
//! `SELECT * | COUNT() AS name | path [AS name], … FROM devices[.modules] [WHERE condition] [GROUP BY path, …]`, with comparisons,
//! `IN`, `AND`, `OR`, `NOT`, parentheses, `is_defined(path)`, `startswith(path, 'text')` and `array_contains(path, value)`.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::error::HubApiError;
use super::fields::Object;
use super::hub::{Hub, IdentityRef};
use super::identity::Identity;
use super::page::{self, Page, PageRequest};
use crate::clock::Time;

const QUERY_BYTES_MAX: usize = 16_384;

/// Maximum total of columns, comparisons and `IN` values. Each is evaluated for every device.
const TERMS_MAX: usize = 128;

/// Bounds the parser's recursion on parentheses and `NOT`.
const NESTING_MAX: usize = 32;

/// Maximum page size (IoT Hub REST API, query).
const ROWS_MAX: usize = 1_000;

const ROWS_DEFAULT: usize = 100;

#[derive(Debug, Clone, PartialEq)]
enum Token {
    Word(String),
    Text(String),
    Number(f64),
    Symbol(&'static str),
}

type FieldPath = Vec<String>;

#[derive(Debug, Clone, PartialEq)]
enum Condition {
    Compare(FieldPath, &'static str, Value),
    In(FieldPath, Vec<Value>),
    IsDefined(FieldPath),
    StartsWith(FieldPath, String),
    Contains(FieldPath, Value),
    Not(Box<Condition>),
    And(Box<Condition>, Box<Condition>),
    Or(Box<Condition>, Box<Condition>),
}

#[derive(Debug, Clone, PartialEq)]
enum Columns {
    All,
    Paths(Vec<(FieldPath, String)>),
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Query {
    columns: Columns,
    /// The name of the `COUNT()` column.
    count: Option<String>,
    groups: Vec<FieldPath>,
    from_modules: bool,
    condition: Option<Condition>,
}

impl Query {
    /// Returns `None` if the query is invalid or exceeds a limit.
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let tokens = (text.len() <= QUERY_BYTES_MAX).then(|| tokenize(text)).flatten()?;
        let mut parser = QueryParser { tokens, position: 0, depth: 0, terms: 0 };
        parser.query()
    }

    pub(super) fn accepts(&self, id: IdentityRef<'_>, identity: &Identity) -> bool {
        self.condition.as_ref().is_none_or(|condition| condition.evaluate(id, identity) == Some(true))
    }

    /// Returns the IDs that the condition is restricted to, or `None` if any device can match.
    fn device_ids(&self) -> Option<BTreeSet<&str>> {
        self.condition.as_ref()?.device_ids()
    }

    fn count_groups<'a>(
        &self,
        name: &str,
        twins: impl Iterator<Item = (IdentityRef<'a>, &'a Identity)>,
    ) -> Vec<Value> {
        if self.groups.is_empty() {
            return vec![json!({ name: twins.count() })];
        }
        let mut rows = BTreeMap::new();
        for (id, identity) in twins {
            let key = Value::from_iter(self.groups.iter().map(|path| resolve_path(id, identity, path)));
            let row = rows.entry(key.to_string()).or_insert_with(|| self.row(id, identity));
            row[name] = json!(row[name].as_u64().unwrap_or(0) + 1);
        }
        rows.into_values().collect()
    }

    fn row(&self, id: IdentityRef<'_>, identity: &Identity) -> Value {
        match &self.columns {
            Columns::Paths(paths) => {
                let mut row = Object::new();
                for (path, name) in paths {
                    if let Some(value) = resolve_path(id, identity, path) {
                        row.insert(name.clone(), value);
                    }
                }
                Value::Object(row)
            }
            _ => Value::Object(identity.twin_json(id)),
        }
    }
}

impl Hub {
    /// Runs a twin query, subject to the hub's query lag.
    pub(crate) fn query(&self, text: &str, request: &PageRequest, now: Time) -> Result<Page, HubApiError> {
        let query = Query::parse(text).ok_or_else(|| HubApiError::argument("BadRequest"))?;
        let mut after = match &request.continuation {
            None => None,
            Some(token) => Some(
                page::decode_token(token)
                    .ok_or_else(|| HubApiError::argument("Invalid continuation token"))?,
            ),
        };
        // The token of a count is an offset into its groups.
        let offset = after.take_if(|_| query.count.is_some()).and_then(|key| key.parse().ok()).unwrap_or(0);
        // A key is `device/module`. The previous page may have ended among a device's modules.
        let last = after.as_deref().map(|key| key.split_once('/').unwrap_or((key, "")));
        let after = last.map(|(device, _)| device);
        let resumed = after.and_then(|device| self.get_for_query(device, now));
        // Look up explicit device IDs directly to avoid a full scan.
        let rows: Box<dyn Iterator<Item = (&str, &Identity)>> = match query.device_ids() {
            Some(ids) => {
                let ids = ids.into_iter().filter(|id| after.is_none_or(|after| *id > after));
                let rows: Vec<_> = ids.filter_map(|id| self.get_for_query(id, now)).collect();
                Box::new(rows.into_iter())
            }
            None => Box::new(self.scan_for_query(after, now)),
        };
        let from_modules = query.from_modules;
        let rows = resumed
            .into_iter()
            .chain(rows)
            .flat_map(|(device, identity)| twins_of(device, identity, from_modules))
            .filter(|(id, _)| last.is_none_or(|last| (id.device, id.module.unwrap_or_default()) > last))
            .filter(|(id, identity)| query.accepts(*id, identity));
        let rows_max = request.rows_max.unwrap_or(ROWS_DEFAULT).clamp(1, ROWS_MAX);
        if let Some(name) = &query.count {
            let groups = query.count_groups(name, rows).into_iter().enumerate().skip(offset);
            return Ok(page::take_page(
                groups.map(|(index, row)| ((index + 1).to_string(), row)),
                rows_max,
                "Raw",
            ));
        }
        let item_type = if query.columns == Columns::All { "Twin" } else { "Raw" };
        let rows = rows.map(|(id, identity)| {
            (format!("{}/{}", id.device, id.module.unwrap_or_default()), query.row(id, identity))
        });
        Ok(page::take_page(rows, rows_max, item_type))
    }
}

/// Returns either the device's module twins or its own twin.
fn twins_of<'a>(
    device: &'a str,
    identity: &'a Identity,
    from_modules: bool,
) -> impl Iterator<Item = (IdentityRef<'a>, &'a Identity)> {
    let modules = identity.modules.iter().filter(move |_| from_modules).flatten();
    let modules = modules.map(move |(id, module)| (IdentityRef { device, module: Some(&**id) }, module));
    modules.chain((!from_modules).then_some((IdentityRef { device, module: None }, identity)))
}

fn resolve_path(id: IdentityRef<'_>, identity: &Identity, path: &FieldPath) -> Option<Value> {
    let path: Vec<&str> = path.iter().map(String::as_str).collect();
    match path.as_slice() {
        ["moduleId"] => id.module.map(Value::from),
        path => identity.find(id.device, path),
    }
}

fn compare_values(a: &Value, b: &Value) -> Option<Ordering> {
    match (a, b) {
        (Value::Number(a), Value::Number(b)) => a.as_f64()?.partial_cmp(&b.as_f64()?),
        (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
        (a, b) => (a == b).then_some(Ordering::Equal),
    }
}

impl Condition {
    fn device_ids(&self) -> Option<BTreeSet<&str>> {
        let is_id = |path: &FieldPath| path.len() == 1 && path[0] == "deviceId";
        match self {
            Condition::Compare(path, "=", value) if is_id(path) => Some(value.as_str().into_iter().collect()),
            Condition::In(path, values) if is_id(path) => {
                Some(values.iter().filter_map(Value::as_str).collect())
            }
            Condition::And(a, b) => a.device_ids().or_else(|| b.device_ids()),
            Condition::Or(a, b) => Some(a.device_ids()?.into_iter().chain(b.device_ids()?).collect()),
            _ => None,
        }
    }

    /// Uses three-valued logic: comparing a missing value gives `None`. Neither `a = 1` nor `NOT a = 1`
    /// matches a device without `a`.
    fn evaluate(&self, id: IdentityRef<'_>, identity: &Identity) -> Option<bool> {
        match self {
            Condition::Compare(path, symbol, expected) => {
                let order = compare_values(&resolve_path(id, identity, path)?, expected);
                Some(match *symbol {
                    "=" => order == Some(Ordering::Equal),
                    "!=" => order != Some(Ordering::Equal),
                    "<" => order == Some(Ordering::Less),
                    ">" => order == Some(Ordering::Greater),
                    "<=" => matches!(order, Some(Ordering::Less | Ordering::Equal)),
                    _ => matches!(order, Some(Ordering::Greater | Ordering::Equal)),
                })
            }
            Condition::In(path, values) => {
                let actual = resolve_path(id, identity, path)?;
                Some(values.iter().any(|value| compare_values(&actual, value) == Some(Ordering::Equal)))
            }
            Condition::IsDefined(path) => Some(resolve_path(id, identity, path).is_some()),
            Condition::StartsWith(path, start) => {
                let actual = resolve_path(id, identity, path)?;
                Some(actual.as_str().is_some_and(|text| text.starts_with(start)))
            }
            Condition::Contains(path, item) => {
                let items = resolve_path(id, identity, path)?;
                Some(
                    items
                        .as_array()?
                        .iter()
                        .any(|value| compare_values(value, item) == Some(Ordering::Equal)),
                )
            }
            Condition::Not(inner) => inner.evaluate(id, identity).map(|holds| !holds),
            Condition::And(a, b) => match (a.evaluate(id, identity), b.evaluate(id, identity)) {
                (Some(false), _) | (_, Some(false)) => Some(false),
                (a, b) => a.and(b),
            },
            Condition::Or(a, b) => match (a.evaluate(id, identity), b.evaluate(id, identity)) {
                (Some(true), _) | (_, Some(true)) => Some(true),
                (a, b) => a.and(b),
            },
        }
    }
}

fn tokenize(text: &str) -> Option<Vec<Token>> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(first) = rest.chars().next() {
        let (token, length) = if first == '\'' || first == '"' {
            let end = rest[1..].find(first)?;
            (Token::Text(rest[1..=end].to_owned()), end + 2)
        } else if first.is_ascii_digit() || first == '-' {
            let ends_number = |c: char| !(c.is_ascii_digit() || "+-.eE".contains(c));
            let end = rest.find(ends_number).unwrap_or(rest.len());
            (Token::Number(rest[..end].parse().ok()?), end)
        } else if first.is_ascii_alphabetic() || first == '$' || first == '_' || rest.starts_with("[[") {
            let (_, end) = read_path(rest)?;
            (Token::Word(rest[..end].to_owned()), end)
        } else {
            const SYMBOLS: [&str; 13] = ["<=", ">=", "!=", "<>", "=", "<", ">", "(", ")", "[", "]", ",", "*"];
            let symbol = SYMBOLS.into_iter().find(|symbol| rest.starts_with(symbol))?;
            (Token::Symbol(if symbol == "<>" { "!=" } else { symbol }), symbol.len())
        };
        tokens.push(token);
        rest = rest[length..].trim_start();
    }
    Some(tokens)
}

/// Returns the path at the start of `text`, and its length in bytes. A name in `[[` and `]]` can contain anything.
fn read_path(text: &str) -> Option<(FieldPath, usize)> {
    let ends_name = |c: char| !(c.is_ascii_alphanumeric() || "$_-".contains(c));
    let mut path = Vec::new();
    let mut rest = text;
    loop {
        let (name, after) = match rest.strip_prefix("[[") {
            Some(escaped) => escaped.split_once("]]")?,
            None => rest.split_at(rest.find(ends_name).unwrap_or(rest.len())),
        };
        path.push(name.to_owned());
        match after.strip_prefix('.') {
            Some(next) => rest = next,
            None => return Some((path, text.len() - after.len())),
        }
    }
}

/// A recursive descent parser. Each method returns `None` if the input does not match.
struct QueryParser {
    tokens: Vec<Token>,
    position: usize,
    depth: usize,
    terms: usize,
}

impl QueryParser {
    fn query(&mut self) -> Option<Query> {
        self.keyword("select")?;
        let (columns, count) = self.columns()?;
        self.keyword("from")?;
        let from_modules = self.keyword("devices.modules").is_some();
        if !from_modules {
            self.keyword("devices")?;
        }
        let condition = match self.keyword("where") {
            Some(()) => Some(self.or_expression()?),
            None => None,
        };
        let mut groups = Vec::new();
        if count.is_some() && self.keyword("group").is_some() {
            self.keyword("by")?;
            while groups.is_empty() || self.symbol(",").is_some() {
                self.count_term()?;
                groups.push(self.path()?);
            }
        }
        let is_grouped =
            matches!(&columns, Columns::Paths(paths) if paths.iter().all(|(path, _)| groups.contains(path)));
        let is_valid = self.position == self.tokens.len() && (count.is_none() || is_grouped);
        is_valid.then_some(Query { columns, count, groups, from_modules, condition })
    }

    /// Also returns the name of the `COUNT()` column.
    fn columns(&mut self) -> Option<(Columns, Option<String>)> {
        if self.symbol("*").is_some() {
            return Some((Columns::All, None));
        }
        let (mut paths, mut count) = (Vec::new(), None);
        loop {
            if count.is_none() && self.keyword("count").is_some() {
                self.symbol("(")?;
                self.symbol(")")?;
                count = Some(self.column_name("$1")?);
            } else {
                let path = self.path()?;
                let name = self.column_name(path.last()?)?;
                self.count_term()?;
                paths.push((path, name));
            }
            if self.symbol(",").is_none() {
                return Some((Columns::Paths(paths), count));
            }
        }
    }

    fn column_name(&mut self, default: &str) -> Option<String> {
        Some(if self.keyword("as").is_some() { self.path()?.join(".") } else { default.to_owned() })
    }

    fn or_expression(&mut self) -> Option<Condition> {
        let mut condition = self.and_expression()?;
        while self.keyword("or").is_some() {
            condition = Condition::Or(Box::new(condition), Box::new(self.and_expression()?));
        }
        Some(condition)
    }

    fn and_expression(&mut self) -> Option<Condition> {
        let mut condition = self.nested_expression()?;
        while self.keyword("and").is_some() {
            condition = Condition::And(Box::new(condition), Box::new(self.nested_expression()?));
        }
        Some(condition)
    }

    fn nested_expression(&mut self) -> Option<Condition> {
        self.depth += 1;
        if self.depth > NESTING_MAX {
            return None;
        }
        let condition = self.primary_expression();
        self.depth -= 1;
        condition
    }

    fn primary_expression(&mut self) -> Option<Condition> {
        if self.keyword("not").is_some() {
            return Some(Condition::Not(Box::new(self.nested_expression()?)));
        }
        if self.symbol("(").is_some() {
            let inner = self.or_expression()?;
            self.symbol(")")?;
            return Some(inner);
        }
        self.count_term()?;
        if self.keyword("is_defined").is_some() {
            self.symbol("(")?;
            let path = self.path()?;
            self.symbol(")")?;
            return Some(Condition::IsDefined(path));
        }
        if self.keyword("startswith").is_some() {
            let (path, Value::String(start)) = self.arguments()? else { return None };
            return Some(Condition::StartsWith(path, start));
        }
        if self.keyword("array_contains").is_some() {
            return self.arguments().map(|(path, item)| Condition::Contains(path, item));
        }
        let path = self.path()?;
        if self.keyword("in").is_some() {
            self.symbol("[")?;
            let mut values = vec![self.literal()?];
            while self.symbol(",").is_some() {
                self.count_term()?;
                values.push(self.literal()?);
            }
            self.symbol("]")?;
            return Some(Condition::In(path, values));
        }
        let symbol =
            ["=", "!=", "<=", ">=", "<", ">"].into_iter().find(|symbol| self.symbol(symbol).is_some())?;
        Some(Condition::Compare(path, symbol, self.literal()?))
    }

    /// Parses `(path, literal)`.
    fn arguments(&mut self) -> Option<(FieldPath, Value)> {
        self.symbol("(")?;
        let path = self.path()?;
        self.symbol(",")?;
        let value = self.literal()?;
        self.symbol(")").map(|()| (path, value))
    }

    /// Returns `None` if the term limit is exceeded.
    fn count_term(&mut self) -> Option<()> {
        self.terms += 1;
        (self.terms <= TERMS_MAX).then_some(())
    }

    fn literal(&mut self) -> Option<Value> {
        let value = match self.tokens.get(self.position)? {
            Token::Text(text) => json!(text),
            Token::Number(number) => json!(number),
            Token::Word(word) if word.eq_ignore_ascii_case("true") => json!(true),
            Token::Word(word) if word.eq_ignore_ascii_case("false") => json!(false),
            Token::Word(word) if word.eq_ignore_ascii_case("null") => Value::Null,
            _ => return None,
        };
        self.position += 1;
        Some(value)
    }

    fn path(&mut self) -> Option<FieldPath> {
        let Token::Word(word) = self.tokens.get(self.position)? else { return None };
        let (mut path, _) = read_path(word)?;
        self.position += 1;
        // A `devices.` prefix is supported. Aliases, as in `SELECT c.deviceId FROM devices c`, are not.
        if path.len() > 1 && path.first().is_some_and(|first| first.eq_ignore_ascii_case("devices")) {
            path.remove(0);
        }
        path.iter().all(|name| !name.is_empty()).then_some(path)
    }

    fn keyword(&mut self, word: &str) -> Option<()> {
        match self.tokens.get(self.position)? {
            Token::Word(actual) if actual.eq_ignore_ascii_case(word) => self.position += 1,
            _ => return None,
        }
        Some(())
    }

    fn symbol(&mut self, symbol: &str) -> Option<()> {
        match self.tokens.get(self.position)? {
            Token::Symbol(actual) if *actual == symbol => self.position += 1,
            _ => return None,
        }
        Some(())
    }
}

#[cfg(test)]
mod tests;
