//! Reads YAML into one tree for each document. It resolves aliases and merge keys.

use std::cell::Cell;
use std::collections::BTreeMap;

use granit_parser::{Event, Parser, ScalarStyle, ScanError, Span};

use super::tree::{
    Kind, LIST_ITEMS_MAX, LOOKAHEAD_BYTES_MAX, Node, Parsed, Problem, Size, Value, problem, too_deep,
    too_far_ahead,
};

/// Parts of the parser's messages, with their usual cause.
const CAUSES: [(&str, &str); 11] = [
    ("tab", "indent YAML with spaces, not tabs"),
    ("unknown anchor", "an alias names no anchor; put a value that starts with `*` in quotes"),
    ("escape", "a backslash starts an escape in double quotes; use single quotes"),
    ("hexadecimal", "a backslash starts an escape in double quotes; use single quotes"),
    ("quote", "a quote is missing or misplaced"),
    ("mapping values", "unexpected `:`; check the indentation, or put the value in quotes"),
    ("simple key", "expected `KEY: VALUE`, with a space after the colon"),
    ("flow", "a comma or closing bracket is missing"),
    ("indentation", "the indentation does not match the lines above"),
    ("block", "the indentation does not match the lines above"),
    ("unexpected character", "a value starts with a reserved character; put it in quotes"),
];

pub(super) fn parse(text: &str) -> Parsed<Vec<Node>> {
    // The parser buffers a whole scalar, so its input ends at the limit.
    let lookahead = Cell::new(0);
    let input = text.chars().take_while(|_| lookahead.replace(lookahead.get() + 1) <= LOOKAHEAD_BYTES_MAX);
    let mut parser = Parser::new_from_iter(input);
    let (events, size, anchors) = (&mut parser, Size::default(), BTreeMap::new());
    let mut reader = Reader { events, lookahead: &lookahead, line: 1, size, anchors };
    let mut documents = Vec::new();
    loop {
        match reader.next()? {
            Event::StreamEnd { .. } => return Ok(documents),
            Event::StreamStart { .. } | Event::DocumentStart { .. } | Event::DocumentEnd { .. } => {}
            event => documents.push(reader.node(event, 0)?),
        }
    }
}

struct Reader<'a, 'input> {
    events: &'a mut dyn Iterator<Item = Result<(Event<'input>, Span), ScanError>>,
    /// Characters that the parser has read since its last event.
    lookahead: &'a Cell<usize>,
    line: usize,
    size: Size,
    anchors: BTreeMap<usize, (Node, Size)>,
}

impl<'input> Reader<'_, 'input> {
    fn next(&mut self) -> Parsed<Event<'input>> {
        let next = self.events.next();
        if self.lookahead.replace(0) > LOOKAHEAD_BYTES_MAX {
            return Err(too_far_ahead(self.line));
        }
        let (event, span) =
            next.ok_or_else(|| problem(self.line, "the file ends too early"))?.map_err(describe)?;
        self.line = span.start.line();
        Ok(event)
    }

    fn node(&mut self, event: Event<'input>, depth: usize) -> Parsed<Node> {
        let (line, before) = (self.line, self.size);
        let (node, anchor, tag) = match event {
            Event::Alias { anchor_id: anchor, .. } => {
                let unknown = || problem(line, "an alias refers to a value that contains it");
                let (node, size) = self.anchors.get(&anchor).ok_or_else(unknown)?;
                self.size.add(line, *size)?;
                return Ok(Node { line, ..node.clone() });
            }
            Event::Scalar { value: text, style, anchor_id: anchor, tag, .. } => {
                let is_plain = matches!(style, ScalarStyle::Plain { .. })
                    && tag.as_ref().is_none_or(|tag| tag.suffix() != "str");
                let node = match &*text {
                    "" | "~" | "null" | "Null" | "NULL" if is_plain => self.size.node(line, Value::Null)?,
                    _ => self.size.scalar(line, if is_plain { Kind::Plain } else { Kind::Text }, &text)?,
                };
                (node, anchor, tag)
            }
            Event::SequenceStart { anchor_id: anchor, tag, .. } => (self.list(depth)?, anchor, tag),
            Event::MappingStart { anchor_id: anchor, tag, .. } => (self.table(depth)?, anchor, tag),
            _ => return Err(problem(line, "expected a value")),
        };
        if tag.is_some_and(|tag| !tag.is_yaml_core_schema()) {
            return Err(problem(
                line,
                "tags such as `!Ref` are not supported; write the value, in quotes if it starts with `!`",
            ));
        }
        if anchor > LIST_ITEMS_MAX {
            return Err(problem(
                line,
                format!("the file has more than the limit of {LIST_ITEMS_MAX} anchors"),
            ));
        }
        if anchor > 0 {
            self.anchors.insert(anchor, (node.clone(), self.size.since(before)));
        }
        Ok(node)
    }

    fn list(&mut self, depth: usize) -> Parsed<Node> {
        let mut list = self.size.list(self.line, depth)?;
        loop {
            match self.next()? {
                Event::SequenceEnd { .. } => return Ok(list),
                event => list.push(self.node(event, depth + 1)?)?,
            }
        }
    }

    fn table(&mut self, depth: usize) -> Parsed<Node> {
        let (mut table, mut merged) = (self.size.table(self.line, depth)?, Vec::new());
        loop {
            let (key, is_merge) = match self.next()? {
                Event::MappingEnd { .. } => break,
                Event::Scalar { value: key, style, anchor_id: 0, tag: None, .. } => (
                    self.size.text(self.line, &key)?,
                    matches!(style, ScalarStyle::Plain { .. }) && key == "<<",
                ),
                event => match self.node(event, depth + 1)? {
                    Node { value: Value::Scalar(_, key), .. } => (key, false),
                    Node { line, .. } => {
                        return Err(problem(
                            line,
                            "a key is not text; fill in any placeholder such as `{{ name }}`",
                        ));
                    }
                },
            };
            let (line, event) = (self.line, self.next()?);
            match self.node(event, depth + 1)? {
                Node { value: Value::List(tables), .. } if is_merge => merged.extend(tables.iter().cloned()),
                node if is_merge => merged.push(node),
                node => table.insert(key, Node { line, ..node })?,
            }
        }
        // The table's own keys take precedence, then those of earlier merges.
        for source in merged {
            let Value::Table(entries) = source.value else {
                return Err(problem(source.line, "`<<` needs a table, an alias of one, or a list of those"));
            };
            for (key, node) in entries.iter() {
                if table.get(key).is_none() {
                    table.insert(key.clone(), node.clone())?;
                }
            }
        }
        Ok(table)
    }
}

fn describe(error: ScanError) -> Problem {
    let (line, info) = (error.marker().line(), error.info());
    if info.contains("recursion limit") {
        return too_deep(line);
    }
    match CAUSES.iter().find(|(part, _)| info.contains(part) && !info.contains("unprintable")) {
        Some((_, cause)) => problem(line, *cause),
        None => problem(line, format!("invalid YAML: {info}")),
    }
}
