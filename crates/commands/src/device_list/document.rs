//! Streams the records of a JSON document, holding one record in memory at a time.
//!
//! This module walks the enclosing arrays and objects. `serde_json` finds the end of each record.

use std::{fmt, io};

use serde::Deserializer as _;
use serde::de::{IgnoredAny, MapAccess, Visitor};

use super::limits::{LINE_BYTES_MAX, VALUE_BYTES_MAX};
use super::{Entry, Options, Warnings, decode, header, json};
use crate::text::Input;

/// Maximum depth of containers around the records.
const DEPTH_MAX: usize = 4;
/// Keys under which a top-level object holds the list.
pub(super) const LIST_KEYS: [&str; 4] = ["devices", "enrollments", "items", "value"];
/// The other sections of `az iot hub state export`. They precede `devices` and can be long.
const STATE_KEYS: [&str; 2] = ["arm", "configurations"];
/// Keys that lead to the next page, normalized.
const PAGE_KEYS: [&str; 3] = ["nextlink", "@odata.nextlink", "continuationtoken"];

/// Returns true if `head` starts an object that holds a list and is not a record itself.
pub(super) fn is_wrapper(head: &str, options: &Options) -> bool {
    struct Keys<'a>(&'a mut Vec<String>);

    impl<'de> Visitor<'de> for Keys<'_> {
        type Value = ();

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an object")
        }

        fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
            while let Some(key) = map.next_key()? {
                self.0.push(key);
                map.next_value::<IgnoredAny>()?;
            }
            Ok(())
        }
    }

    let mut keys = Vec::new();
    // `head` usually ends inside the object. The keys up to that point are enough.
    let _ = serde_json::Deserializer::from_str(head).deserialize_map(Keys(&mut keys));
    let has_list = keys.iter().any(|key| LIST_KEYS.contains(&key.as_str()));
    // A twin also has `configurations`, but never as its first key.
    let is_state = keys.first().is_some_and(|key| STATE_KEYS.contains(&key.as_str()));
    (has_list || is_state) && !keys.iter().any(|key| json::is_id_field(key, options))
}

#[derive(Clone, Copy)]
enum Container {
    Array,
    /// The top-level object around the list.
    Wrapper,
    /// An object that maps device IDs to records.
    DeviceMap,
}

enum ReadError {
    Io(io::Error),
    Syntax(String),
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

fn syntax<T>(problem: impl Into<String>) -> Result<T, ReadError> {
    Err(ReadError::Syntax(problem.into()))
}

/// A cursor over the records of one or more concatenated documents.
pub(super) struct Document {
    input: Input,
    is_wrapped: bool,
    has_list: bool,
    has_next_page: bool,
    open: Vec<Container>,
    records: u64,
    /// The current record's key in a [`Container::DeviceMap`].
    key: Option<String>,
    /// The current record, or the syntax error that ended the document.
    current: Result<String, String>,
    /// The text since the previous record is valid UTF-8.
    is_utf8: bool,
}

impl Document {
    pub(super) fn new(input: Input, is_wrapped: bool) -> Self {
        Self {
            input,
            is_wrapped,
            has_list: false,
            has_next_page: false,
            open: Vec::new(),
            records: 0,
            key: None,
            current: Ok(String::new()),
            is_utf8: true,
        }
    }

    /// Moves to the next record and returns its first line. A syntax error is the last entry.
    pub(super) fn advance(&mut self, warnings: &Warnings) -> io::Result<Option<u64>> {
        if self.current.is_err() {
            return Ok(None);
        }
        match self.next_record(warnings) {
            Ok(line) => Ok(line),
            Err(ReadError::Io(error)) => Err(error),
            Err(ReadError::Syntax(problem)) => {
                self.current = Err(format!("{problem}; reading ended here"));
                Ok(Some(self.input.line()))
            }
        }
    }

    pub(super) fn is_utf8(&self) -> bool {
        self.is_utf8
    }

    pub(super) fn entry(&self, options: &Options, warnings: &Warnings) -> Result<Entry<'_>, String> {
        let text = self.current.as_ref().map_err(String::clone)?;
        json::parse(text, self.key.as_deref(), options, warnings)
            .map_err(|problem| format!("record {}: {problem}", self.records))
    }

    fn next_record(&mut self, warnings: &Warnings) -> Result<Option<u64>, ReadError> {
        (self.key, self.current, self.is_utf8) = (None, Ok(String::new()), true);
        loop {
            match (self.open.last().copied(), self.peek()?) {
                (None, None) if self.has_next_page => {
                    warnings
                        .once("the list is one page of several; follow its `nextLink` or token for the rest");
                    return Ok(None);
                }
                (None, None) => return Ok(None),
                (Some(_), None) => return syntax(json::TRUNCATED),
                (_, Some(b',')) => self.input.consume(1),
                (Some(Container::Wrapper), Some(b'}')) if !self.has_list => {
                    return syntax(
                        "the JSON has no `devices`; export the hub's state with `--aspects devices`",
                    );
                }
                (Some(Container::Array), Some(b']'))
                | (Some(Container::Wrapper | Container::DeviceMap), Some(b'}')) => {
                    self.input.consume(1);
                    self.open.pop();
                }
                (None | Some(Container::Array), Some(b'[')) => self.enter(Container::Array)?,
                (None, Some(b'{')) if self.is_wrapped => {
                    (self.has_list, self.has_next_page) = (false, false);
                    self.enter(Container::Wrapper)?;
                }
                (None, Some(b'{')) | (Some(Container::Array), _) => break,
                (None, _) => return syntax("invalid JSON: expected `{` or `[`"),
                (Some(Container::Wrapper), _) => {
                    let key = self.read_key()?;
                    let is_list = LIST_KEYS.contains(&key.as_str());
                    self.has_list |= is_list;
                    match self.peek()? {
                        Some(b'[') if is_list => self.enter(Container::Array)?,
                        Some(b'{') if is_list => self.enter(Container::DeviceMap)?,
                        _ if is_list => return syntax("the device list must be a JSON array or object"),
                        Some(b'"') if PAGE_KEYS.contains(&header::normalize(&key).as_str()) => {
                            self.has_next_page |= self.read_value()? != r#""""#;
                        }
                        _ => drop(self.read_value()?),
                    }
                }
                (Some(Container::DeviceMap), _) => {
                    self.key = Some(self.read_key()?);
                    break;
                }
            }
        }
        let line = self.input.line();
        self.current = Ok(self.read_value()?);
        self.records += 1;
        Ok(Some(line))
    }

    fn enter(&mut self, container: Container) -> Result<(), ReadError> {
        if self.open.len() == DEPTH_MAX {
            return syntax(format!("the list is nested more than {DEPTH_MAX} levels deep"));
        }
        self.input.consume(1);
        self.open.push(container);
        Ok(())
    }

    /// Skips white space, comments and byte order marks, and returns the next byte.
    fn peek(&mut self) -> io::Result<Option<u8>> {
        loop {
            self.input.fill_to(3)?;
            match self.input.buffered() {
                [b' ' | b'\t' | b'\n', ..] => self.input.consume(1),
                [0xef, 0xbb, 0xbf, ..] => self.input.consume(3),
                [b'/', b'/', ..] | [b'`', b'`', b'`', ..] => {
                    self.input.skip_to_line(self.input.line() + 1)?
                }
                bytes => return Ok(bytes.first().copied()),
            }
        }
    }

    fn read_key(&mut self) -> Result<String, ReadError> {
        match (serde_json::from_str(&self.read_value()?), self.peek()?) {
            (Ok(key), Some(b':')) => {
                self.input.consume(1);
                Ok(key)
            }
            _ => syntax("invalid JSON: expected a key and `:`"),
        }
    }

    fn read_value(&mut self) -> Result<String, ReadError> {
        let too_long = || syntax(format!("a JSON value is longer than {VALUE_BYTES_MAX} bytes"));
        let mut has_more = true;
        loop {
            let bytes = self.input.buffered();
            let mut values = serde_json::Deserializer::from_slice(bytes).into_iter::<IgnoredAny>();
            let (parsed, len) = (values.next(), values.byte_offset());
            match parsed {
                // A number at the end of the buffer may continue.
                Some(Ok(_)) if len < bytes.len() || !has_more => {
                    self.is_utf8 &= str::from_utf8(&bytes[..len]).is_ok();
                    let text = decode(&bytes[..len]).into_owned();
                    self.input.consume(len);
                    return if text.len() > VALUE_BYTES_MAX { too_long() } else { Ok(text) };
                }
                // The parser reports a number that is cut after `-`, `.` or `e` as invalid, so an error counts
                // only when no more input can change it.
                Some(Err(error)) if !has_more || bytes.len() >= VALUE_BYTES_MAX && !error.is_eof() => {
                    let problem = json::describe(&error, bytes);
                    self.input.skip_to_line(self.input.line() + error.line().saturating_sub(1) as u64)?;
                    return syntax(problem);
                }
                None if !has_more => return syntax(json::TRUNCATED),
                _ if bytes.len() >= VALUE_BYTES_MAX => return too_long(),
                // Each attempt parses the value from its start, so a large value gets only one more.
                _ if bytes.len() >= LINE_BYTES_MAX => has_more = self.input.fill_to(VALUE_BYTES_MAX)?,
                _ => has_more = self.input.fill_to(bytes.len() * 2 + 1)?,
            }
        }
    }
}
