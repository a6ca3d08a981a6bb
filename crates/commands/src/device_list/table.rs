//! Reads the rows of a delimited table.

use std::borrow::Cow;
use std::io::{self, Read};

use berth_core::counted;
use berth_ops::formula::unescape;
use csv::{ByteRecord, ReaderBuilder};

use super::entry::{check_not_rounded, check_single_value, parse_labels};
use super::header::{Column, Header};
use super::{Device, Entry, LINE_BYTES_MAX, Options, Skip, Warnings, decode, detect, trim, unquote};
use crate::text::{Input, count_lines};

const BUFFER_BYTES: usize = 1 << 16;
/// Exports of earlier versions end before the evidence columns.
const EXPORT_COLUMNS_MIN: usize = 10;

/// Feeds the CSV parser. Appends a final LF and ends the input inside an oversized row.
struct Feed {
    input: Input,
    /// Bytes supplied since the current row began.
    row_bytes: usize,
    sent_final_lf: bool,
    /// The parser saw the end of the input. A row that ends this way is incomplete.
    at_eof: bool,
}

impl Read for Feed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.sent_final_lf || self.row_bytes > LINE_BYTES_MAX {
            self.at_eof = true;
            return Ok(0);
        }
        if !self.input.fill_to(1)? {
            self.sent_final_lf = true;
            return b"\n".as_slice().read(buffer);
        }
        let (len, line) = (self.input.buffered().read(buffer)?, self.input.line());
        self.input.consume(len);
        // The parser skips empty lines, so a run of them is not a long row.
        self.row_bytes += if self.input.line() - line == len as u64 { 1 } else { len };
        Ok(len)
    }
}

/// A cursor over the rows below a header.
pub(super) struct Table {
    reader: csv::Reader<Feed>,
    header: Header,
    row: ByteRecord,
    lines_before: u64,
    id_at: usize,
    /// Number of fields up to the last named column.
    fields_min: usize,
    /// `berth export` wrote the table, so spaces in label values are significant.
    is_export: bool,
    /// The previous row repeated the header, so a rule may follow.
    is_below_header: bool,
}

impl Table {
    pub(super) fn new(input: Input, header: Header) -> Self {
        Self {
            lines_before: input.line() - 1,
            reader: ReaderBuilder::new()
                .has_headers(false)
                .flexible(true)
                .delimiter(header.separator)
                .buffer_capacity(BUFFER_BYTES)
                .from_reader(Feed { input, row_bytes: 0, sent_final_lf: false, at_eof: false }),
            row: ByteRecord::new(),
            id_at: header.position(&Column::Id).unwrap_or(0),
            fields_min: header
                .columns
                .iter()
                .rposition(|column| *column != Column::Unnamed)
                .map_or(0, |at| at + 1),
            is_export: header
                .names
                .iter()
                .take(EXPORT_COLUMNS_MIN)
                .eq(&crate::export::CSV_HEADER[..EXPORT_COLUMNS_MIN]),
            is_below_header: false,
            header,
        }
    }

    /// Moves to the next data row and returns its first line.
    pub(super) fn advance(&mut self, warnings: &Warnings) -> io::Result<Option<u64>> {
        let start = self.reader.position().line();
        while self.reader.read_byte_record(&mut self.row)? {
            self.reader.get_mut().row_bytes = 0;
            let is_complete = !self.reader.get_ref().at_eof;
            let is_below_header = std::mem::take(&mut self.is_below_header);
            if is_complete && (self.is_filler() || (is_below_header && self.is_rule())) {
                continue;
            }
            if is_complete && self.repeats_header() {
                self.is_below_header = true;
                continue;
            }
            // The row's start position precedes skipped empty lines, so count back from its end.
            let breaks = if self.reader.position().line() == start + 1 && is_complete {
                0
            } else {
                count_lines(self.row.as_slice())
            };
            let line = self.lines_before + self.reader.position().line() - breaks - u64::from(is_complete);
            if is_complete && breaks > 0 && self.row.as_slice().contains(&self.header.separator) {
                warnings.add("multi-line row", || {
                    format!("lines {line} to {} were read as one row; check their quotes", line + breaks)
                });
            }
            return Ok(Some(line));
        }
        Ok(None)
    }

    fn is_filler(&self) -> bool {
        let bytes = self.row.as_slice().trim_ascii();
        bytes.is_empty() || (self.row.len() == 1 && detect::is_comment(&decode(bytes)))
    }

    fn is_rule(&self) -> bool {
        str::from_utf8(self.row.as_slice()).is_ok_and(detect::is_rule)
    }

    /// Detects the header of the next file in a concatenation. A lone `id` is a device.
    fn repeats_header(&self) -> bool {
        let is_name = |cell: &[u8], name: &String| unquote(trim(&decode(cell))) == name;
        self.row.get(self.id_at).is_some_and(|id| {
            id.trim_ascii_end().last() == self.header.names[self.id_at].as_bytes().last()
                || id.ends_with(b"\"")
        }) && self.row.as_slice() != b"id"
            && self.row.iter().zip(&self.header.names).all(|(cell, name)| is_name(cell, name))
    }

    fn check_shape(&self) -> Result<(), String> {
        if self.reader.get_ref().at_eof {
            return Err(format!(
                "a quote is opened and never closed, or the row is longer than {LINE_BYTES_MAX} bytes; the rest of \
                 the file was not read"
            ));
        }
        let (found, expected) = (self.row.len(), self.header.columns.len());
        let has_surplus =
            found > expected && self.row.iter().skip(expected).any(|cell| !cell.trim_ascii().is_empty());
        if found < self.fields_min || has_surplus {
            let start = String::from_utf8_lossy(self.row.get(0).unwrap_or_default());
            let found = counted(found as u64, "field");
            return Err(format!(
                "the line has {found} where the header has {expected}, and starts with `{start:.40}`; \
                 separate fields with {:?} and quote values that contain it",
                char::from(self.header.separator)
            ));
        }
        Ok(())
    }

    pub(super) fn is_utf8(&self) -> bool {
        self.row.as_slice().is_ascii() || self.row.iter().all(|cell| str::from_utf8(cell).is_ok())
    }

    pub(super) fn entry(&self, options: &Options, warnings: &Warnings) -> Result<Entry<'_>, String> {
        self.check_shape()?;
        let (mut device, mut enabled) = (Device::default(), Cow::Borrowed(""));
        let (mut module_id, mut import_mode) = (Cow::Borrowed(""), Cow::Borrowed(""));
        let (mut device_scope, mut job_error_fields) = (Cow::Borrowed(""), 0);
        for (at, (column, bytes)) in (0..).zip(self.header.columns.iter().zip(&self.row)) {
            device.blank_cells |= u64::from(bytes.trim_ascii().is_empty()).unbounded_shl(at);
            let text = || cell(bytes, |text| unescape(text.trim()));
            match column {
                Column::Id => device.id = text(),
                Column::Hub => device.hub = text(),
                Column::Status => device.status = text(),
                Column::Enabled => enabled = text(),
                Column::Scope => device.scope = text(),
                Column::RegistrationId => device.registration_id = text(),
                Column::Stamp => device.stamp = text(),
                Column::Revision => device.revision = text(),
                Column::Epoch => device.is_exported = true,
                Column::Origin => (device.mapping_origin, device.is_exported) = (text(), true),
                Column::EvidenceSource => device.evidence_source = text(),
                Column::EvidenceTime => device.evidence_time = text(),
                Column::ModuleId => module_id = text(),
                Column::ImportMode => import_mode = text(),
                Column::DeviceScope => device_scope = text(),
                Column::EdgeEnabled => device.is_edge = text().eq_ignore_ascii_case("true"),
                Column::ErrorCode | Column::ErrorStatus => {
                    job_error_fields += u8::from(device.note_error(&text()))
                }
                Column::ErrorMessage => drop(device.note_error(&text())),
                Column::Labels => {
                    let text =
                        if self.is_export { cell(bytes, |text| unescape(text.trim_start())) } else { text() };
                    let labels = parse_labels(&text)?;
                    if !self.is_export && labels.iter().any(|(_, value)| crate::parse::is_label_list(value)) {
                        warnings.once("read a list in `labels` as one label; separate labels with `;`");
                    }
                    device.labels.get_or_insert_default().extend(labels);
                    device.lists_labels = true;
                }
                Column::Label(key) => {
                    // No export has this column, and a label value may start with `'` and a space.
                    let labels = device.labels.get_or_insert_default();
                    let value = cell(bytes, str::trim);
                    if !value.is_empty() {
                        labels.push((key.clone(), value.into_owned()));
                    }
                }
                Column::Unnamed if !bytes.trim_ascii().is_empty() => {
                    warnings.once("ignored values in a column that has no name");
                }
                Column::Unnamed | Column::Unknown | Column::Unused => {}
            }
        }
        device.apply_enabled(&enabled);
        device.is_job_error = job_error_fields == 2 && device.status.is_empty();
        device.apply_edge_scope(&device_scope);
        check_not_rounded(&device.id, options)?;
        // An ID that contains the table's own separator was quoted, so it is deliberate.
        if self.header.columns.len() == 1 && !device.id.as_bytes().contains(&self.header.separator) {
            check_single_value(&device.id, options)?;
        }
        Ok(Skip::classify(&module_id, &import_mode)?.map_or(Entry::Device(device), Entry::Skipped))
    }
}

/// Decodes a cell, and returns the part that `clean` selects.
fn cell(bytes: &[u8], clean: impl Fn(&str) -> &str) -> Cow<'_, str> {
    match decode(bytes) {
        Cow::Borrowed(text) => clean(text).into(),
        Cow::Owned(text) => clean(&text).to_owned().into(),
    }
}
