//! Reads JSON into a tree.

use std::cell::Cell;
use std::{fmt, io};

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};

use super::tree::{
    Kind, LOOKAHEAD_BYTES_MAX, Lines, Node, Parsed, Problem, Size, Value, problem, too_far_ahead,
};
use crate::device_list::describe_json_error;

pub(super) fn parse(text: &str) -> Parsed<Node> {
    let position = Position::default();
    let mut state =
        State { position: &position, lines: Lines::new(text), size: Size::default(), problem: None };
    let mut parser =
        serde_json::Deserializer::from_reader(Input { bytes: text.as_bytes(), position: &position });
    let root = Seed { state: &mut state, depth: 0 }.deserialize(&mut parser);
    root.and_then(|root| parser.end().map(|()| root)).map_err(|error| match state.problem.take() {
        Some(problem) => problem,
        None if error.is_io() => too_far_ahead(state.lines.at(position.last_value.get())),
        None => {
            let message = describe_json_error(&error, text.as_bytes());
            problem(
                error.line(),
                message.rsplit_once(" at line ").map_or(message.as_str(), |(start, _)| start),
            )
        }
    })
}

/// Byte offsets in the text.
#[derive(Default)]
struct Position {
    read: Cell<usize>,
    last_value: Cell<usize>,
}

/// Supplies one byte at a time, so that the offset gives the line of each value.
struct Input<'a> {
    bytes: &'a [u8],
    position: &'a Position,
}

impl io::Read for Input<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let offset = self.position.read.get();
        if offset - self.position.last_value.get() > LOOKAHEAD_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let (Some(byte), [first, ..]) = (self.bytes.get(offset), buffer) else { return Ok(0) };
        *first = *byte;
        self.position.read.set(offset + 1);
        Ok(1)
    }
}

struct State<'a> {
    position: &'a Position,
    lines: Lines<'a>,
    size: Size,
    /// The cause of the error that the parser returns.
    problem: Option<Problem>,
}

impl State<'_> {
    /// Calls `build` with the current line.
    fn build<T, E: Error>(&mut self, build: impl FnOnce(&mut Size, usize) -> Parsed<T>) -> Result<T, E> {
        let offset = self.position.read.get();
        self.position.last_value.set(offset);
        // After a number, the parser has read one more byte.
        build(&mut self.size, self.lines.at(offset.saturating_sub(1))).map_err(|problem| {
            self.problem = Some(problem);
            E::custom("")
        })
    }
}

struct Seed<'s, 'a> {
    state: &'s mut State<'a>,
    depth: usize,
}

impl<'a> Seed<'_, 'a> {
    fn inner(&mut self) -> Seed<'_, 'a> {
        Seed { state: self.state, depth: self.depth + 1 }
    }

    fn scalar<E: Error>(self, kind: Kind, text: &str) -> Result<Node, E> {
        self.state.build(|size, line| size.scalar(line, kind, text))
    }
}

impl<'de> DeserializeSeed<'de> for Seed<'_, '_> {
    type Value = Node;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Node, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Seed<'_, '_> {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a JSON value")
    }

    fn visit_unit<E: Error>(self) -> Result<Node, E> {
        self.state.build(|size, line| size.node(line, Value::Null))
    }

    fn visit_bool<E: Error>(self, flag: bool) -> Result<Node, E> {
        self.scalar(Kind::Boolean, &flag.to_string())
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<Node, E> {
        self.scalar(Kind::Integer, &number.to_string())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<Node, E> {
        self.scalar(Kind::Integer, &number.to_string())
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<Node, E> {
        self.scalar(Kind::Float, &format!("{number:?}"))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Node, E> {
        self.scalar(Kind::Text, text)
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<Node, A::Error> {
        let mut list = self.state.build(|size, line| size.list(line, self.depth))?;
        while let Some(item) = items.next_element_seed(self.inner())? {
            self.state.build(|_, _| list.push(item))?;
        }
        Ok(list)
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<Node, A::Error> {
        let mut table = self.state.build(|size, line| size.table(line, self.depth))?;
        while let Some(key) = entries.next_key::<String>()? {
            let key = self.state.build(|size, line| size.text(line, &key))?;
            let node = entries.next_value_seed(self.inner())?;
            self.state.build(|_, _| table.insert(key, node))?;
        }
        Ok(table)
    }
}
