//! The streaming reader behind every command that takes a list of devices.
//!
//! [`detect`] picks a layout from the first lines: a table with a header, a plain list of IDs, JSON lines or a
//! JSON document. Each layout yields the same [`Entry`] values. Ambiguous input is refused with the flag that
//! settles it. Assumptions and ignored content are recorded in [`Warnings`], and so are [`suspects`]: valid IDs
//! that are probably not devices.

mod detect;
mod document;
mod entry;
mod header;
mod json;
mod limits;
mod options;
mod row_numbers;
mod suspects;
mod table;
#[cfg(test)]
mod tests;
mod warnings;

use std::borrow::Cow;
use std::io::{self, Read};

use berth_core::{DeviceId, RegistrationId};
use berth_ops::formula;
use encoding_rs::UTF_8;

use crate::text::Input;
use detect::Layout;
use document::Document;
pub(crate) use entry::{Device, Entry, Origin, Skip, labels_text};
pub(crate) use json::describe as describe_json_error;
pub(crate) use limits::LINE_BYTES_MAX;
pub(crate) use options::{FileFormat, IdListArgs, ListArgs, Options, Purpose};
use suspects::Suspects;
use table::Table;
pub(crate) use warnings::{Warnings, redact};

/// A line number, from 1, with the value or the error found there.
pub(crate) type NumberedLine<T> = (u64, Result<T, String>);

/// A cursor over the entries of a device list.
pub(crate) struct DeviceList {
    source: EntryReader,
    options: Options,
    warnings: Warnings,
    is_blank: bool,
    /// `None` if each line is taken literally, and after the report.
    suspects: Option<Suspects>,
    /// The line of the current entry, until [`DeviceList::entry`] has examined it.
    unexamined: Option<u64>,
    /// The devices so far that a hub has listed.
    hub_records: u64,
}

enum EntryReader {
    Table(Box<Table>),
    Ids { lines: Lines, padding: Option<char>, has_heading: bool },
    JsonLines(Lines),
    Document(Document),
}

impl DeviceList {
    /// Detects the layout of `file`. Fails if the file is unreadable or ambiguous.
    pub(crate) fn open(file: Box<dyn Read + Send>, options: Options, warnings: Warnings) -> io::Result<Self> {
        let mut input = Input::new(file, Some(options.encoding()))?;
        let sample = detect::sample(&mut input)?;
        let layout = detect::layout(&sample, &options, &warnings);
        let layout = layout.map_err(|problem| problem + &detect::encoding_hint(&sample));
        let (layout, first_line) = layout.map_err(|problem| io::Error::other(redact(&problem)))?;
        input.skip_to_line(first_line)?;
        let names = if let Layout::Table(header) = &layout { &header.names[..] } else { &[] };
        let suspects = (options.format != Some(FileFormat::Ids)).then(|| Suspects::new(names));
        let source = match layout {
            Layout::Table(header) => EntryReader::Table(Box::new(Table::new(input, header))),
            Layout::Ids { padding } => {
                EntryReader::Ids { lines: Lines::new(input), padding, has_heading: false }
            }
            Layout::Results => {
                EntryReader::Ids { lines: Lines::new(input), padding: None, has_heading: true }
            }
            Layout::JsonLines => EntryReader::JsonLines(Lines::new(input)),
            Layout::Document { is_wrapped } => EntryReader::Document(Document::new(input, is_wrapped)),
        };
        Ok(Self {
            source,
            options,
            warnings,
            is_blank: sample.is_empty(),
            suspects,
            unexamined: None,
            hub_records: 0,
        })
    }

    /// Returns true if the file holds only white space.
    pub(crate) fn is_blank(&self) -> bool {
        self.is_blank
    }

    /// Moves to the next entry and returns the line on which it starts.
    pub(crate) fn advance(&mut self) -> io::Result<Option<u64>> {
        let is_literal = self.options.format == Some(FileFormat::Ids);
        self.unexamined = match &mut self.source {
            EntryReader::Table(table) => table.advance(&self.warnings),
            EntryReader::Ids { lines, has_heading, .. } => lines.advance(|line| {
                let is_repeat = *has_heading && (line == detect::RESULT || detect::is_rule(line));
                if is_repeat {
                    self.warnings.once(&format!("skipped `{line:.40}`, which repeats the header"));
                }
                is_repeat || (!is_literal && detect::is_filler(line))
            }),
            EntryReader::JsonLines(lines) => lines.advance(detect::is_comment),
            EntryReader::Document(document) => document.advance(&self.warnings),
        }?;
        if self.unexamined.is_none() {
            self.report_suspects(true);
            if self.hub_records == 1_000 && matches!(self.source, EntryReader::Document(_)) {
                self.warnings.once("the list has exactly 1,000 devices, where `az` stops by default; repeat it with --top -1");
            }
        }
        Ok(self.unexamined)
    }

    fn report_suspects(&mut self, is_complete: bool) {
        if let Some(suspects) = self.suspects.take() {
            suspects.report(is_complete, &self.options, &self.warnings);
        }
    }

    /// Parses the current entry. Pass errors through [`redact`] before printing them.
    pub(crate) fn entry(&mut self) -> Result<Entry<'_>, String> {
        let line = self.unexamined.take();
        let mut entry = self.source.entry(&self.options, &self.warnings)?;
        let (Entry::Device(device), purpose) = (&mut entry, self.options.purpose) else { return Ok(entry) };
        entry::check_no_key(&device.id, &self.options)?;
        // The decoder of another encoding replaces invalid bytes before the reader sees them.
        let encoding = self.options.encoding();
        device.lossy_encoding = (encoding != UTF_8 || !self.source.is_utf8()).then_some(encoding);
        device.check_used_fields(purpose)?;
        self.hub_records += u64::from(line.is_some() && device.is_from_azure && device.origin == Origin::Hub);
        // Another command may apply to exactly the devices that a hub rejected.
        if device.is_job_error && purpose == Purpose::Import {
            if let Some(line) = line {
                self.warnings.add("job error", || {
                    redact(&format!(
                        "line {line}: skipped `{:.128}`, whose record reports an error",
                        device.id
                    ))
                });
            }
            return Ok(Entry::Skipped(Skip::ErrorRecord));
        }
        if let (Some(line), Some(suspects), false) = (line, &mut self.suspects, device.is_from_azure) {
            suspects.check(line, device, &self.options);
        }
        Ok(entry)
    }

    /// Returns the next validated ID, for commands that need no other field.
    pub(crate) fn next_id(&mut self) -> io::Result<Option<NumberedLine<String>>> {
        let purpose = self.options.purpose;
        let is_named = self.options.args.id_column.is_some();
        while let Some(line) = self.advance()? {
            let id = match self.entry() {
                Ok(Entry::Device(device)) => Self::validated_id(device, purpose, is_named),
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

    fn validated_id(device: Device<'_>, purpose: Purpose, is_named: bool) -> Result<String, String> {
        if purpose != Purpose::RegistrationIds {
            DeviceId::parse(&device.id).map_err(|e| e.to_string())?;
            return Ok(device.id.into_owned());
        }
        let id = match device.origin {
            Origin::IdList | Origin::Table => device.id,
            _ if is_named => device.id,
            _ if device.registration_id.is_empty() => {
                return Err("the record has no registration ID; omit --registration-id".to_owned());
            }
            _ => device.registration_id,
        };
        RegistrationId::parse(&id).map_err(|e| e.to_string())?;
        Ok(id.into_owned())
    }
}

/// A command that stops early still gets the warnings about the lines that it has read.
impl Drop for DeviceList {
    fn drop(&mut self) {
        self.report_suspects(false);
    }
}

impl EntryReader {
    /// Returns false if the current entry has bytes that were read as U+FFFD.
    fn is_utf8(&self) -> bool {
        match self {
            Self::Table(table) => table.is_utf8(),
            Self::Ids { lines, .. } | Self::JsonLines(lines) => str::from_utf8(&lines.bytes).is_ok(),
            Self::Document(document) => document.is_utf8(),
        }
    }

    fn entry(&self, options: &Options, warnings: &Warnings) -> Result<Entry<'_>, String> {
        match self {
            Self::Table(table) => table.entry(options, warnings),
            Self::Ids { lines, padding, .. } => {
                let id = unquote(lines.current()?.trim_end_matches(padding.as_slice()).trim_end());
                if options.format != Some(FileFormat::Ids) {
                    entry::check_no_key(id, options)?;
                    entry::check_not_rounded(id, options)?;
                    entry::check_single_value(id, options)?;
                }
                Ok(Entry::from_id(id.into()))
            }
            Self::JsonLines(lines) => {
                json::parse(lines.current()?.trim_end_matches(','), None, options, warnings)
            }
            Self::Document(document) => document.entry(options, warnings),
        }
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

    fn advance(&mut self, skip: impl Fn(&str) -> bool) -> io::Result<Option<u64>> {
        loop {
            let number = self.input.line();
            if !self.input.read_line(&mut self.bytes, LINE_BYTES_MAX + 1)? {
                return Ok(None);
            }
            if self.bytes.len() > LINE_BYTES_MAX {
                return Ok(Some(number));
            }
            trim(&decode(&self.bytes)).clone_into(&mut self.text);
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

/// Reads invalid bytes as U+FFFD. [`Device::check_decoded`] refuses them in a value that is used.
fn decode(bytes: &[u8]) -> Cow<'_, str> {
    UTF_8.decode_without_bom_handling(bytes).0
}

/// Trims white space, and the byte order marks inside concatenated files.
fn trim(text: &str) -> &str {
    text.strip_prefix('\u{feff}').unwrap_or(text).trim()
}

/// Removes the quotes around a cell, and the prefix that an export puts before a formula.
fn unquote(text: &str) -> &str {
    formula::unescape(text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"')).unwrap_or(text))
}
