//! Detects the layout of a device list from its first lines.

use std::cmp::Reverse;
use std::io;

use berth_core::{DeviceId, HubName};
use serde::de::IgnoredAny;

use super::entry::{ENCODING_ADVICE, has_hub_or_key, is_rounded};
use super::header::{Column, Header, normalize, split};
use super::{
    FileFormat, LINE_BYTES_MAX, Options, Purpose, Warnings, decode, document, row_numbers, trim, unquote,
};
use crate::text::{Input, count_lines};

/// Number of lines that detection examines.
const SAMPLE_LINES: usize = 100;
/// Field separators, in order of preference.
const SEPARATORS: [u8; 4] = *b",;\t|";
/// Common column names that an import does not take for a device ID on the first line.
const HEADINGS: [&str; 10] = [
    "device",
    "devices",
    "devicename",
    "name",
    "serial",
    "serialnumber",
    "hub",
    "registrationid",
    "imei",
    "column1",
];

/// The header of `az -o table` for a list of strings.
pub(super) const RESULT: &str = "Result";

pub(super) enum Layout {
    Table(Header),
    /// One ID per line. `padding` is a separator that ends every line.
    Ids {
        padding: Option<char>,
    },
    /// One ID per line, below [`RESULT`] and a rule.
    Results,
    JsonLines,
    /// JSON that is not split by lines. If `is_wrapped`, a top-level object holds the list.
    Document {
        is_wrapped: bool,
    },
}

/// A non-blank line near the start of the file.
pub(super) struct Line {
    number: u64,
    text: String,
}

impl Line {
    fn value(&self) -> &str {
        unquote(trim(&self.text))
    }

    fn is_id(&self) -> bool {
        DeviceId::parse(self.value()).is_ok()
    }

    fn starts_json(&self) -> bool {
        let text = trim(&self.text);
        let rest = text.trim_start_matches(['[', '{', ' ', '\t']);
        text.starts_with(['[', '{']) && (rest.is_empty() || rest.starts_with(['"', '\'', ']', '}']))
    }
}

/// Returns true for the dashes that `az -o table`, PowerShell and SQL clients print under a header.
pub(super) fn is_rule(line: &str) -> bool {
    line.contains("--") && line.chars().all(|c| "-|:+ ".contains(c))
}

/// Returns the first lines without consuming them. The result does not depend on the size of reads.
pub(super) fn sample(input: &mut Input) -> io::Result<Vec<Line>> {
    while input.fill_to(1)? && input.buffered().starts_with(b"\n") {
        input.consume(1);
    }
    while count_lines(input.buffered()) < SAMPLE_LINES as u64
        && input.buffered().len() < LINE_BYTES_MAX
        && input.fill_to(input.buffered().len() + 1)?
    {}
    let bytes = input.buffered();
    let lines = bytes[..bytes.len().min(LINE_BYTES_MAX)].split(|byte| *byte == b'\n').take(SAMPLE_LINES);
    let lines = (input.line()..).zip(lines).map(|(number, line)| Line { number, text: decode(line).into() });
    Ok(lines.filter(|line| !trim(&line.text).is_empty()).collect())
}

/// Returns the end of an error about the layout, which a header in another encoding may have caused.
pub(super) fn encoding_hint(sample: &[Line]) -> String {
    let line = sample.iter().find(|line| line.text.contains(char::REPLACEMENT_CHARACTER));
    line.map(|line| format!("; line {} also cannot be decoded, so {ENCODING_ADVICE}", line.number))
        .unwrap_or_default()
}

/// Returns true for a comment or a Markdown code fence. Neither is a valid ID.
pub(super) fn is_comment(line: &str) -> bool {
    matches!(line.as_bytes(), [b'#', b' ', ..] | [b'/', b'/', ..] | [b'`', b'`', b'`', ..])
}

/// Returns true for a comment or an empty spreadsheet row.
pub(super) fn is_filler(line: &str) -> bool {
    is_comment(line) || line.bytes().all(|byte| matches!(byte, b',' | b';' | b'\t' | b' '))
}

/// Returns the layout and the line on which the data starts.
pub(super) fn layout(
    sample: &[Line],
    options: &Options,
    warnings: &Warnings,
) -> Result<(Layout, u64), String> {
    let mut lines: Vec<&Line> = sample.iter().filter(|line| !is_filler(trim(&line.text))).collect();
    let json_start = lines.iter().position(|line| line.starts_json());
    match (options.format, json_start) {
        (Some(FileFormat::Ids), _) => return Ok((Layout::Ids { padding: None }, 1)),
        (Some(FileFormat::Jsonl | FileFormat::Iothub), _) | (None, Some(0)) => {
            return Ok(json_layout(&lines, json_start, options, warnings));
        }
        _ => {}
    }
    let (mut separators, mut start) = (SEPARATORS.to_vec(), 1);
    if let Some(separator) = lines.first().and_then(|line| declared_separator(&line.text)) {
        (separators, start) = (vec![separator], lines.remove(0).number + 1);
    }
    let Some(first) = lines.first() else { return Ok((Layout::Ids { padding: None }, start)) };
    if let Some(names) = &options.args.columns {
        let header = explicit_header(names, first, &separators, options)?;
        return Ok((Layout::Table(header.validate(options, warnings)?), first.number));
    }
    let above_json = lines.iter().take_while(|line| !line.starts_json()).count();
    if let Some((at, header)) = find_header(&lines[..above_json], &separators, options) {
        return table_layout(&lines, at, header, options, warnings);
    }
    if options.format.is_none() && json_start.is_some() && !first.is_id() {
        return Ok(json_layout(&lines, json_start, options, warnings));
    }
    if let Some(name) = &options.args.id_column {
        return Err(format!(
            "no header in the first {SAMPLE_LINES} lines has a column `{name}`; check --id-column"
        ));
    }
    if let Some(rule) = lines.get(1).filter(|line| is_rule(&line.text)) {
        if first.value() == RESULT {
            return Ok((Layout::Results, rule.number + 1));
        }
        return Err(
            "it is a table formatted for display, as from `az -o table`; use `-o json` or CSV".to_owned()
        );
    }
    // Its semicolons would make it a table without a header.
    if first.value().starts_with("HostName=") {
        super::entry::check_no_key(first.value(), options)?;
    }
    Ok((id_layout(&lines, first, options, warnings)?, start))
}

/// Parses Excel's `sep=;` line.
fn declared_separator(line: &str) -> Option<u8> {
    match line.replace('"', "").to_ascii_lowercase().strip_prefix("sep=")?.as_bytes() {
        b"\\t" => Some(b'\t'),
        [separator, rest @ ..] if !separator.is_ascii_alphanumeric() => {
            rest.trim_ascii().iter().all(|byte| SEPARATORS.contains(byte)).then_some(*separator)
        }
        _ => None,
    }
}

fn json_layout(
    lines: &[&Line],
    start: Option<usize>,
    options: &Options,
    warnings: &Warnings,
) -> (Layout, u64) {
    let Some(json @ [first, ..]) = start.and_then(|start| lines.get(start..)) else {
        return (Layout::JsonLines, 1);
    };
    let text = trim(&first.text);
    let head: String = json.iter().map(|line| trim(&line.text)).collect();
    let is_wrapped = document::is_wrapper(&head, options);
    // An incomplete first line that is followed by another record is a damaged line, not a document.
    let spans_lines = serde_json::from_str::<IgnoredAny>(text).is_err_and(|error| error.is_eof())
        && json.get(1).is_some_and(|next| !next.starts_json());
    if !(text.starts_with('[') || is_wrapped || spans_lines) {
        return (Layout::JsonLines, 1);
    }
    let preamble = &lines[..lines.len() - json.len()];
    // A document that lost its beginning is read from line 1, where it fails.
    if preamble.iter().any(|line| trim(&line.text).starts_with(['"', '}', '[', '{'])) {
        return (Layout::Document { is_wrapped }, 1);
    }
    if !preamble.is_empty() {
        warnings.once(&format!("skipped the text above the JSON on line {}", first.number));
    }
    (Layout::Document { is_wrapped }, first.number)
}

/// Builds the header from `--columns`. The separator is the one that yields that many fields.
fn explicit_header(
    names: &str,
    first: &Line,
    separators: &[u8],
    options: &Options,
) -> Result<Header, String> {
    let names = split(names, b',');
    let fits = |separator: &u8| split(&first.text, *separator).len() == names.len();
    // Tabs and bars come first, since IDs cannot contain them.
    let Some(separator) = separators.iter().copied().rfind(fits) else {
        return Err(format!(
            "line {} does not have as many fields as --columns names ({})",
            first.number,
            names.len()
        ));
    };
    if Header::new(split(&first.text, separator), separator, options).columns.contains(&Column::Id) {
        return Err(format!("line {} is a header; omit --columns", first.number));
    }
    let header = Header::new(names, separator, options);
    header.position(&Column::Id).ok_or("--columns names no ID column; write it as device_id,hub")?;
    Ok(header)
}

/// Finds the line and separator that give an ID column and the most known columns.
fn find_header(lines: &[&Line], separators: &[u8], options: &Options) -> Option<(usize, Header)> {
    let candidates = lines.iter().enumerate().flat_map(|(at, line)| {
        separators
            .iter()
            .map(move |&separator| (at, Header::new(split(&line.text, separator), separator, options)))
    });
    let is_header = |(at, header): &(usize, Header)| {
        // Below other IDs, a line such as `id` or `device,7` is one more ID.
        let continues_list = *at > 0
            && header.score() == (1, false)
            && options.args.id_column.is_none()
            && lines[..=*at].iter().all(|line| line.is_id() && !line.value().ends_with([',', ';']));
        let has_number = header.score() == (1, false)
            && lines[*at].is_id()
            && header.names.iter().any(|name| name.parse::<u64>().is_ok());
        // A row such as `pump-2,device,error` has known names too. Unlike a title, the real header is as wide.
        let width = |cells: &[String]| cells.iter().filter(|cell| !cell.is_empty()).count();
        let is_as_wide = |line: &&Line| width(&split(&line.text, header.separator)) >= width(&header.names);
        let is_named = header.score().1 || options.args.id_column.is_some();
        let is_row = || !is_named && header.names.len() > 1 && lines[..*at].iter().any(is_as_wide);
        header.columns.contains(&Column::Id) && !continues_list && !has_number && !is_row()
    };
    candidates
        .filter(is_header)
        .min_by_key(|(at, header)| (Reverse(header.score()), *at, Reverse(header.names.len())))
}

fn table_layout(
    lines: &[&Line],
    at: usize,
    header: Header,
    options: &Options,
    warnings: &Warnings,
) -> Result<(Layout, u64), String> {
    let number = lines[at].number;
    if lines[at].text.matches('"').count() % 2 == 1 {
        return Err(format!(
            "line {number}: a quote in the header is not closed; keep the header on one line"
        ));
    }
    if let Some(row) = lines[..at].iter().find(|line| looks_like_data(line, &header)) {
        return Err(format!(
            "line {} looks like a device, but the header is on line {number}; move the header to the top, or use \
             {} to read each line as one ID",
            row.number,
            options.literal_flag()
        ));
    }
    if at > 0 {
        warnings.once(&format!("skipped the title rows above the header on line {number}"));
    }
    if options.args.id_column.is_none() {
        let rows: Vec<_> = lines[at + 1..].iter().map(|line| split(&line.text, header.separator)).collect();
        row_numbers::check(&header, &rows, warnings)?;
    }
    let header = header.validate(options, warnings).map_err(|problem| format!("line {number}: {problem}"))?;
    let rule = lines.get(at + 1).filter(|line| is_rule(&line.text));
    Ok((Layout::Table(header), rule.map_or(number, |rule| rule.number) + 1))
}

/// Distinguishes a data row above the header, as in a sorted file, from a title.
fn looks_like_data(line: &Line, header: &Header) -> bool {
    let cells = split(&line.text, header.separator);
    let cell = |column| header.position(&column).and_then(|at| cells.get(at));
    let Some(id) = cell(Column::Id).filter(|id| DeviceId::parse(id).is_ok()) else { return false };
    let is_host =
        |hub: &String| hub.contains('.') && hub.ends_with(char::is_alphabetic) && HubName::parse(hub).is_ok();
    let is_full = cells.iter().filter(|cell| !cell.is_empty()).count() == header.columns.len();
    cell(Column::Hub).map_or(is_full && has_digit(id), is_host)
}

fn has_digit(text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_digit())
}

/// Accepts a file without a header as a list of IDs, unless it could be a table.
fn id_layout(
    lines: &[&Line],
    first: &Line,
    options: &Options,
    warnings: &Warnings,
) -> Result<Layout, String> {
    let (is_import, literal) = (options.purpose == Purpose::Import, options.literal_flag());
    let most_lines =
        |test: &dyn Fn(&Line) -> bool| lines.iter().filter(|line| test(line)).count() * 2 > lines.len();
    let no_header = |finding: &str| {
        let id = if options.purpose == Purpose::RegistrationIds { "registration_id" } else { "device_id" };
        format!(
            "{finding}, and there is no column `{id}`; name the ID column with --id-column, give a missing header \
             with --columns {id},hub, or use {literal} to read each line as one ID"
        )
    };
    if options.format == Some(FileFormat::Csv) {
        return Err(no_header("CSV needs a header"));
    }
    let is_padded =
        |separator: &char| lines.len() > 1 && lines.iter().all(|line| trim(&line.text).ends_with(*separator));
    let padding = [',', ';'].into_iter().find(is_padded);
    let unpadded = |line: &Line| trim(&line.text).trim_end_matches(padding.as_slice()).to_owned();
    for separator in SEPARATORS {
        let is_row = |line: &Line| {
            let text = unpadded(line);
            let could_be_id = !is_import && padding.is_none() && line.is_id() && !has_hub_or_key(&text);
            split(&text, separator).len() > 1 && !is_rounded(&text) && !could_be_id
        };
        if most_lines(&is_row) {
            return Err(no_header(&format!(
                "the lines have fields separated by {:?}",
                char::from(separator)
            )));
        }
    }
    if is_import {
        let name = unpadded(first);
        let name = unquote(&name);
        let stands_out = name.chars().all(|c| c.is_alphabetic() || " _.".contains(c))
            && lines.len() > 1
            && lines[1..].iter().all(|line| has_digit(&line.text));
        if stands_out || HEADINGS.contains(&normalize(name).as_str()) {
            return Err(format!(
                "line {} is either a device or the header of an unknown column `{name:.40}`; use \
                 {} if it is a header, or {literal} if it is a device",
                first.number,
                berth_io::shell::option("--id-column", &format!("{name:.40}"))
            ));
        }
        if lines.len() > 2 && most_lines(&|line| DeviceId::parse(unquote(&unpadded(line))).is_err()) {
            return Err(no_header("most lines are neither IDs nor JSON"));
        }
    }
    if let Some(separator) = padding {
        warnings
            .once(&format!("ignored the `{separator}` at the end of each line; use {literal} to keep it"));
    }
    Ok(Layout::Ids { padding })
}
