//! The values of a file in any format, and the limits that apply while they are read.

use std::rc::Rc;

use berth_core::Topology;
use berth_core::secret::redact;

/// The largest export has 146 MiB.
pub(super) const BYTES_MAX: usize = 160 << 20;
/// The largest export has 968,005 values.
const VALUES_MAX: usize = 1_000_000;
/// A topology needs four levels.
const DEPTH_MAX: usize = 16;
pub(super) const LIST_ITEMS_MAX: usize = Topology::ROUTES_MAX;
/// It also bounds the search for a key.
const TABLE_KEYS_MAX: usize = 32;
const TEXT_BYTES_MAX: usize = 4_096;
/// Maximum input for one value. It bounds what a parser buffers before the other limits apply.
pub(super) const LOOKAHEAD_BYTES_MAX: usize = 512 << 10;

#[derive(Debug)]
pub(super) struct Problem {
    pub(super) line: usize,
    pub(super) message: String,
}

pub(super) type Parsed<T> = Result<T, Problem>;

pub(super) fn problem(line: usize, message: impl Into<String>) -> Problem {
    Problem { line, message: message.into() }
}

/// Clones share their content, so a YAML alias needs no memory.
#[derive(Clone)]
pub(super) struct Node {
    pub(super) line: usize,
    pub(super) value: Value,
}

#[derive(Clone)]
pub(super) enum Value {
    Null,
    Scalar(Kind, Rc<str>),
    List(Rc<Vec<Node>>),
    Table(Rc<Vec<(Rc<str>, Node)>>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Text,
    /// A YAML scalar without quotes. Its field decides the type.
    Plain,
    Integer,
    Float,
    Boolean,
}

impl Node {
    pub(super) fn push(&mut self, item: Self) -> Parsed<()> {
        match &mut self.value {
            Value::List(items) if items.len() < LIST_ITEMS_MAX => append(Rc::make_mut(items), item),
            Value::List(_) => {
                return Err(problem(
                    item.line,
                    format!("a list has more than the limit of {LIST_ITEMS_MAX} items"),
                ));
            }
            _ => return Err(problem(item.line, "the key is already set to a value that is not a list")),
        }
        Ok(())
    }

    pub(super) fn insert(&mut self, key: Rc<str>, node: Self) -> Parsed<()> {
        let refuse = |message| Err(problem(node.line, message));
        if self.get(&key).is_some() {
            return refuse(format!("duplicate key `{:.64}`; remove one of them", redact(&key)));
        }
        match &mut self.value {
            Value::Table(entries) if entries.len() < TABLE_KEYS_MAX => {
                append(Rc::make_mut(entries), (key, node))
            }
            Value::Table(_) => {
                return refuse(format!("a table has more than the limit of {TABLE_KEYS_MAX} keys"));
            }
            _ => return refuse("the key is already set to a value that is not a table".to_owned()),
        }
        Ok(())
    }

    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        let Value::Table(entries) = &self.value else { return None };
        entries.iter().find(|(name, _)| **name == *key).map(|(_, node)| node)
    }
}

/// The default first allocation holds four items, which would double the memory of many small tables.
fn append<T>(items: &mut Vec<T>, item: T) {
    items.reserve_exact(usize::from(items.is_empty()));
    items.push(item);
}

/// The size of a file so far, with its aliases expanded.
#[derive(Clone, Copy, Default)]
pub(super) struct Size {
    values: usize,
    bytes: usize,
}

impl Size {
    pub(super) fn since(self, earlier: Self) -> Self {
        Self { values: self.values - earlier.values, bytes: self.bytes - earlier.bytes }
    }

    pub(super) fn add(&mut self, line: usize, other: Self) -> Parsed<()> {
        (self.values, self.bytes) = (self.values + other.values, self.bytes + other.bytes);
        let limit = if self.values > VALUES_MAX {
            format!("{VALUES_MAX} values")
        } else if self.bytes > BYTES_MAX {
            format!("{} MiB of text", BYTES_MAX >> 20)
        } else {
            return Ok(());
        };
        Err(problem(line, format!("the file expands to more than the limit of {limit}")))
    }

    pub(super) fn text(&mut self, line: usize, text: &str) -> Parsed<Rc<str>> {
        check_length(line, text.len(), TEXT_BYTES_MAX)?;
        self.add(line, Self { values: 0, bytes: text.len() })?;
        Ok(text.into())
    }

    pub(super) fn node(&mut self, line: usize, value: Value) -> Parsed<Node> {
        self.add(line, Self { values: 1, bytes: 0 })?;
        Ok(Node { line, value })
    }

    pub(super) fn scalar(&mut self, line: usize, kind: Kind, text: &str) -> Parsed<Node> {
        let text = self.text(line, text)?;
        self.node(line, Value::Scalar(kind, text))
    }

    /// `depth` is the number of lists and tables around the new one.
    pub(super) fn list(&mut self, line: usize, depth: usize) -> Parsed<Node> {
        check_depth(line, depth)?;
        self.node(line, Value::List(Rc::default()))
    }

    pub(super) fn table(&mut self, line: usize, depth: usize) -> Parsed<Node> {
        check_depth(line, depth)?;
        self.node(line, Value::Table(Rc::default()))
    }
}

pub(super) fn check_depth(line: usize, depth: usize) -> Parsed<()> {
    if depth < DEPTH_MAX { Ok(()) } else { Err(too_deep(line)) }
}

pub(super) fn too_deep(line: usize) -> Problem {
    problem(line, format!("values are nested deeper than the limit of {DEPTH_MAX} levels"))
}

/// Refuses a text if its `bytes` exceed `max`. Before decoding, `max` must leave room for escapes.
pub(super) fn check_length(line: usize, bytes: usize, max: usize) -> Parsed<()> {
    match bytes <= max {
        true => Ok(()),
        false => Err(problem(line, format!("a text is longer than the limit of {TEXT_BYTES_MAX} bytes"))),
    }
}

pub(super) fn too_far_ahead(line: usize) -> Problem {
    let limit = LOOKAHEAD_BYTES_MAX >> 10;
    problem(line, format!("the next value is longer than the limit of {limit} KiB"))
}

/// Converts ascending byte offsets to line numbers.
pub(super) struct Lines<'a> {
    text: &'a [u8],
    offset: usize,
    line: usize,
}

impl<'a> Lines<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        Self { text: text.as_bytes(), offset: 0, line: 1 }
    }

    pub(super) fn at(&mut self, offset: usize) -> usize {
        if let Some(passed) = self.text.get(self.offset..offset) {
            self.line += memchr::memchr_iter(b'\n', passed).count();
            self.offset = offset;
        }
        self.line
    }
}
