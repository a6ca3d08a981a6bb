//! The streaming reader behind every command that takes a list of devices.
//!
//! [`detect`] picks a layout from the first lines: a table with a header, a plain list of IDs, JSON lines or a
//! JSON document. Each layout yields the same [`Entry`] values. Ambiguous input is refused with the flag that
//! settles it. Assumptions and ignored content are recorded in [`Warnings`].

mod detect;
mod document;
mod entry;
mod header;
mod json;
mod options;
mod table;
#[cfg(test)]
mod tests;
mod warnings;

use std::borrow::Cow;
use std::io::{self, Read};

use berth_core::{DeviceId, RegistrationId};

use crate::text::Input;
use detect::Layout;
use document::Document;
pub(crate) use entry::{Device, Entry, Origin, Skip, labels_text};
pub(crate) use json::describe as describe_json_error;
pub(crate) use options::{FileFormat, IdListArgs, ListArgs, Options, Purpose};
use table::Table;
pub(crate) use warnings::{Warnings, redact};

/// Maximum size of a line or table row. A device with a full twin takes about 100 KiB.
pub(crate) const LINE_BYTES_MAX: usize = 1 << 20;

/// A line number, from 1, with the value or the error found there.
pub(crate) type NumberedLine<T> = (u64, Result<T, String>);

/// A cursor over the entries of a device list.
pub(crate) struct DeviceList {
    source: EntryReader,
    options: Options,
    warnings: Warnings,
    is_blank: bool,
}

enum EntryReader {
    Table(Box<Table>),
    Ids { lines: Lines, padding: Option<char> },
    JsonLines(Lines),
    Document(Document),
}

impl DeviceList {
    /// Detects the layout of `file`. Fails if the file is unreadable or ambiguous.
    pub(crate) fn open(file: Box<dyn Read + Send>, options: Options, warnings: Warnings) -> io::Result<Self> {
        let mut input = Input::new(file, options.args.encoding)?;
        let sample = detect::sample(&mut input)?;
        let layout = detect::layout(&sample, &options, &warnings);
        let (layout, first_line) = layout.map_err(|problem| io::Error::other(redact(&problem)))?;
        input.skip_to_line(first_line)?;
        let source = match layout {
            Layout::Table(header) => EntryReader::Table(Box::new(Table::new(input, header))),
            Layout::Ids { padding } => EntryReader::Ids { lines: Lines::new(input), padding },
            Layout::JsonLines => EntryReader::JsonLines(Lines::new(input)),
            Layout::Document { is_wrapped } => EntryReader::Document(Document::new(input, is_wrapped)),
        };
        Ok(Self { source, options, warnings, is_blank: sample.is_empty() })
    }

    /// Returns true if the file holds only white space.
    pub(crate) fn is_blank(&self) -> bool {
        self.is_blank
    }

    /// Moves to the next entry and returns the line on which it starts.
    pub(crate) fn advance(&mut self) -> io::Result<Option<u64>> {
        let is_literal = self.options.format == Some(FileFormat::Ids);
        match &mut self.source {
            EntryReader::Table(table) => table.advance(&self.warnings),
            EntryReader::Ids { lines, .. } => {
                lines.advance(&self.warnings, |line| !is_literal && detect::is_filler(line))
            }
            EntryReader::JsonLines(lines) => lines.advance(&self.warnings, detect::is_comment),
            EntryReader::Document(document) => document.advance(&self.warnings),
        }
    }

    /// Parses the current entry. Pass errors through [`redact`] before printing them.
    pub(crate) fn entry(&self) -> Result<Entry<'_>, String> {
        match &self.source {
            EntryReader::Table(table) => table.entry(&self.options, &self.warnings),
            EntryReader::Ids { lines, padding } => {
                let id = unquote(lines.current()?.trim_end_matches(padding.as_slice()).trim_end());
                if self.options.format != Some(FileFormat::Ids) {
                    entry::check_not_rounded(id, &self.options)?;
                    entry::check_single_value(id, &self.options)?;
                }
                Ok(Entry::from_id(id.into()))
            }
            EntryReader::JsonLines(lines) => {
                json::parse(lines.current()?.trim_end_matches(','), None, &self.warnings)
            }
            EntryReader::Document(document) => document.entry(&self.warnings),
        }
    }

    /// Returns the next validated ID, for commands that need no other field.
    pub(crate) fn next_id(&mut self) -> io::Result<Option<NumberedLine<String>>> {
        while let Some(line) = self.advance()? {
            let id = match self.entry() {
                Ok(Entry::Device(device)) => self.validated_id(device),
                // Skipping these would make `device remove` remove exactly the devices that the file keeps.
                Ok(Entry::Skipped(Skip::Deletion)) => {
                    Err("the line has importMode `delete`, so the file is \
                    an IoT Hub import job; list only the IDs that this command applies to"
                        .to_owned())
                }
                Ok(Entry::Skipped(skip)) => {
                    self.warnings.add(skip.key(), || format!("line {line}: skipped {}", skip.description()));
                    continue;
                }
                Err(problem) => Err(problem),
            };
            return Ok(Some((line, id.map_err(|problem| redact(&problem)))));
        }
        Ok(None)
    }

    fn validated_id(&self, device: Device<'_>) -> Result<String, String> {
        if self.options.purpose != Purpose::RegistrationIds {
            DeviceId::parse(&device.id).map_err(|e| e.to_string())?;
            return Ok(device.id.into_owned());
        }
        let id = match device.origin {
            Origin::IdList | Origin::Table => device.id,
            _ if device.registration_id.is_empty() => {
                return Err("the record has no registration ID; omit --registration-id".to_owned());
            }
            _ => device.registration_id,
        };
        RegistrationId::parse(&id).map_err(|e| e.to_string())?;
        Ok(id.into_owned())
    }
}

/// A cursor over non-blank lines.
struct Lines {
    input: Input,
    bytes: Vec<u8>,
    text: String,
}

impl Lines {
    fn new(input: Input) -> Self {
        Self { input, bytes: Vec::new(), text: String::new() }
    }

    fn advance(&mut self, warnings: &Warnings, skip: impl Fn(&str) -> bool) -> io::Result<Option<u64>> {
        loop {
            let number = self.input.line();
            if !self.input.read_line(&mut self.bytes, LINE_BYTES_MAX + 1)? {
                return Ok(None);
            }
            if self.bytes.len() > LINE_BYTES_MAX {
                return Ok(Some(number));
            }
            trim(&decode(&self.bytes, warnings)).clone_into(&mut self.text);
            if !self.text.is_empty() && !skip(&self.text) {
                return Ok(Some(number));
            }
        }
    }

    fn current(&self) -> Result<&str, String> {
        if self.bytes.len() > LINE_BYTES_MAX {
            return Err(format!("the line is longer than {LINE_BYTES_MAX} bytes"));
        }
        Ok(&self.text)
    }
}

/// Decodes UTF-8, and falls back to Windows-1252 with a warning.
fn decode<'a>(bytes: &'a [u8], warnings: &Warnings) -> Cow<'a, str> {
    if let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    warnings.once("text that is not UTF-8 was read as Windows-1252; use --encoding for another code page");
    encoding_rs::WINDOWS_1252.decode_without_bom_handling(bytes).0
}

/// Trims white space, and the byte order marks inside concatenated files.
fn trim(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text).trim()
}

fn unquote(text: &str) -> &str {
    text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text)
}
