//! Reads TOML into a tree, one statement at a time. The `toml` crate needs a hundred times the size of the file.

use std::borrow::Cow;
use std::rc::Rc;

use toml_parser::decoder::ScalarKind;
use toml_parser::lexer::{Token, TokenKind};
use toml_parser::parser::{Event, EventKind, RecursionGuard, parse_document};
use toml_parser::{Expected, ParseError, Source};

use super::tree::{
    Kind, LOOKAHEAD_BYTES_MAX, Lines, Node, Parsed, Problem, Size, Value, check_depth, check_length, problem,
};

/// Enough for an inline list of all routes.
const STATEMENT_TOKENS_MAX: usize = 2_000_000;
/// Bounds the parser's recursion if brackets do not match.
const RECURSION_MAX: u32 = 64;

pub(super) fn parse(text: &str) -> Parsed<Node> {
    let (source, mut size) = (Source::new(text), Size::default());
    let mut root = size.table(1, 0)?;
    let (lines, events) = (Lines::new(text), Vec::new().into_iter());
    let mut reader = Reader { source, lines, size, events, section: Vec::new() };
    let (mut tokens, mut depth) = (Vec::new(), 0_usize);
    for token in source.lex() {
        match token.kind() {
            TokenKind::LeftSquareBracket | TokenKind::LeftCurlyBracket => {
                check_depth(0, depth).map_err(|error| reader.locate(token, error.message))?;
                depth += 1;
            }
            TokenKind::RightSquareBracket | TokenKind::RightCurlyBracket => depth = depth.saturating_sub(1),
            TokenKind::Newline if tokens.is_empty() => continue,
            _ => {}
        }
        tokens.push(token);
        if tokens.len() > STATEMENT_TOKENS_MAX {
            let limit = format!("a value has more than the limit of {STATEMENT_TOKENS_MAX} tokens");
            return Err(reader.locate(tokens[0], limit));
        }
        if token.kind() == TokenKind::Eof || token.kind() == TokenKind::Newline && depth == 0 {
            reader.statement(&tokens, &mut root)?;
            tokens.clear();
        }
    }
    Ok(root)
}

struct Reader<'a> {
    source: Source<'a>,
    lines: Lines<'a>,
    size: Size,
    /// The rest of the current statement.
    events: std::vec::IntoIter<Event>,
    /// The keys of the last header.
    section: Vec<Rc<str>>,
}

impl<'a> Reader<'a> {
    fn locate(&mut self, token: Token, message: String) -> Problem {
        problem(self.lines.at(token.span().start()), message)
    }

    fn statement(&mut self, tokens: &[Token], root: &mut Node) -> Parsed<()> {
        let (mut events, mut error) = (Vec::new(), None);
        let mut receive = |event: Event| {
            use EventKind::{Comment, KeySep, Newline, ValueSep, Whitespace};
            if !matches!(event.kind(), Comment | KeySep | Newline | ValueSep | Whitespace) {
                events.push(event);
            }
        };
        parse_document(tokens, &mut RecursionGuard::new(&mut receive, RECURSION_MAX), &mut error);
        self.check(error)?;
        self.events = events.into_iter();
        let Some(first) = self.events.as_slice().first().copied() else { return Ok(()) };
        if first.kind() == EventKind::SimpleKey {
            let line = self.lines.at(first.span().start());
            let table = descend(root, &self.section, 0, line, &mut self.size)?;
            return self.entry(table, self.section.len());
        }
        self.events.next();
        let line;
        (self.section, line) = self.keys(0)?;
        if let Some((last, path)) =
            self.section.split_last().filter(|_| first.kind() == EventKind::ArrayTableOpen)
        {
            let parent = descend(root, path, 0, line, &mut self.size)?;
            if parent.get(last).is_none() {
                parent.insert(last.clone(), self.size.list(line, path.len() + 1)?)?;
            }
            return child(parent, last)?.push(self.size.table(line, path.len() + 2)?);
        }
        match descend(root, &self.section, 0, line, &mut self.size)? {
            Node { value: Value::Table(entries), .. } if entries.is_empty() => Ok(()),
            _ => {
                Err(problem(line, "the table is already defined; start each object with [[double brackets]]"))
            }
        }
    }

    /// Reads a dotted key and the `=` or `]` after it.
    fn keys(&mut self, depth: usize) -> Parsed<(Vec<Rc<str>>, usize)> {
        let (mut keys, mut line) = (Vec::new(), 0);
        while let Some(event) = self.events.next().filter(|event| event.kind() == EventKind::SimpleKey) {
            line = self.lines.at(event.span().start());
            check_depth(line, depth + keys.len())?;
            let (_, key) = self.decode(event, line)?;
            keys.push(self.size.text(line, &key)?);
        }
        Ok((keys, line))
    }

    fn entry(&mut self, table: &mut Node, depth: usize) -> Parsed<()> {
        let (mut keys, line) = self.keys(depth)?;
        let node = self.value(line, depth + keys.len())?;
        let last = keys.pop().ok_or_else(|| problem(node.line, "expected a key"))?;
        descend(table, &keys, depth, line, &mut self.size)?.insert(last, node)
    }

    fn value(&mut self, line: usize, depth: usize) -> Parsed<Node> {
        let event = self.events.next().ok_or_else(|| problem(line, "expected a value"))?;
        let line = self.lines.at(event.span().start());
        match event.kind() {
            EventKind::ArrayOpen => {
                let mut list = self.size.list(line, depth)?;
                while !self.closes(EventKind::ArrayClose) {
                    list.push(self.value(line, depth + 1)?)?;
                }
                Ok(list)
            }
            EventKind::InlineTableOpen => {
                let mut table = self.size.table(line, depth)?;
                while !self.closes(EventKind::InlineTableClose) {
                    self.entry(&mut table, depth)?;
                }
                Ok(table)
            }
            _ => {
                let (kind, text) = self.decode(event, line)?;
                self.size.scalar(line, kind, &text)
            }
        }
    }

    fn closes(&mut self, kind: EventKind) -> bool {
        self.events.as_slice().first().is_none_or(|event| event.kind() == kind) && {
            self.events.next();
            true
        }
    }

    fn decode(&mut self, event: Event, line: usize) -> Parsed<(Kind, Cow<'a, str>)> {
        check_length(line, event.span().len(), LOOKAHEAD_BYTES_MAX)?;
        let raw = self.source.get(event).ok_or_else(|| problem(line, "expected a value"))?;
        let (mut text, mut error, mut kind) = (Cow::Borrowed(""), None, ScalarKind::String);
        match event.kind() {
            EventKind::SimpleKey => raw.decode_key(&mut text, &mut error),
            _ => kind = raw.decode_scalar(&mut text, &mut error),
        }
        self.check(error)?;
        Ok(match kind {
            ScalarKind::String => (Kind::Text, text),
            ScalarKind::Boolean(flag) => (Kind::Boolean, flag.to_string().into()),
            ScalarKind::Float => (Kind::Float, text),
            ScalarKind::Integer(radix) => {
                let number = i128::from_str_radix(&text, radix.value());
                (
                    Kind::Integer,
                    number.map_err(|_| problem(line, "the number is too large"))?.to_string().into(),
                )
            }
            ScalarKind::DateTime => return Err(problem(line, "the value reads as a date; put it in quotes")),
        })
    }

    /// The parser's descriptions quote no input.
    fn check(&mut self, error: Option<ParseError>) -> Parsed<()> {
        let Some(error) = error else { return Ok(()) };
        let expected = error.expected().unwrap_or_default().iter().filter_map(|expected| match expected {
            Expected::Literal("\n") => Some("a new line".to_owned()),
            Expected::Literal(text) => Some(format!("`{text}`")),
            Expected::Description(text) => Some((*text).to_owned()),
            _ => None,
        });
        let expected = expected.collect::<Vec<_>>().join(", ");
        let separator = if expected.is_empty() { "" } else { ", expected " };
        let offset = error.unexpected().or(error.context()).map_or(0, |span| span.start());
        Err(problem(self.lines.at(offset), format!("{}{separator}{expected}", error.description())))
    }
}

/// Follows `keys` and creates missing tables. In a list of tables, it enters the last one.
fn descend<'n>(
    mut node: &'n mut Node,
    keys: &[Rc<str>],
    depth: usize,
    line: usize,
    size: &mut Size,
) -> Parsed<&'n mut Node> {
    for (key, depth) in keys.iter().zip(depth + 1..) {
        if node.get(key).is_none() {
            node.insert(key.clone(), size.table(line, depth)?)?;
        }
        node = match child(node, key)? {
            Node { value: Value::List(items), .. } => Rc::make_mut(items)
                .last_mut()
                .ok_or_else(|| problem(line, "the key is already set to a list"))?,
            table => table,
        };
    }
    Ok(node)
}

fn child<'n>(table: &'n mut Node, key: &str) -> Parsed<&'n mut Node> {
    let entry = match &mut table.value {
        Value::Table(entries) => Rc::make_mut(entries).iter_mut().find(|(name, _)| **name == *key),
        _ => None,
    };
    entry.map(|(_, node)| node).ok_or_else(|| problem(table.line, "expected a table"))
}
