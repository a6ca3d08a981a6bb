//! Opens the import file and checks it against the flags.

use std::io::{self, Read};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_client::v1;

use super::labels::LabelTag;
use super::line::{Converter, ImportLine};
use super::{IfExists, ImportArgs, tag_scan};
use crate::device_list::{
    DeviceList, Entry, FileFormat, NumberedLine, Options, Origin, Purpose, Warnings, redact,
};
use crate::failure::Failure;
use crate::text;

/// The size of the import file, and the number of bytes read from it.
#[derive(Clone)]
pub(super) struct FilePosition {
    /// `None` for stdin and pipes.
    size: Option<u64>,
    offset: Arc<AtomicU64>,
}

impl FilePosition {
    /// Estimates the number of unread lines from the average line length so far.
    pub(super) fn lines_left(&self, lines_read: u64) -> Option<u64> {
        let offset = self.offset.load(Ordering::Relaxed);
        self.size?.saturating_sub(offset).checked_mul(lines_read)?.checked_div(offset)
    }
}

struct CountingReader {
    file: Box<dyn Read + Send>,
    offset: Arc<AtomicU64>,
}

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.file.read(buffer)?;
        self.offset.fetch_add(len as u64, Ordering::Relaxed);
        Ok(len)
    }
}

/// The validated lines of an import file.
pub(super) struct ImportSource {
    pub(super) position: FilePosition,
    /// Azure wrote the first record, so Azure already agrees with the file.
    pub(super) is_from_azure: bool,
    /// The first record has the column or field `labels`.
    pub(super) lists_labels: bool,
    list: DeviceList,
    converter: Converter,
    /// The line of the first entry, which `open` has read but `next_line` has not returned.
    peeked: Option<u64>,
    /// The error in that entry. It is kept because an oversized record is slow to parse.
    peeked_error: Option<String>,
}

impl ImportSource {
    pub(super) fn open(args: &ImportArgs, warnings: &Warnings) -> Result<Self, Failure> {
        let tags: Result<Vec<_>, _> = args.label_tags.iter().map(|tag| LabelTag::parse(tag)).collect();
        let tags = tags.map_err(Failure::usage)?;
        let (path, name) = (&args.file, args.file.display());
        let is_json = text::has_extension(path, &["json", "jsonl", "ndjson"]);
        let format = args.format.or(is_json.then_some(FileFormat::Jsonl));
        let options = Options { purpose: Purpose::Import, format, args: args.list.clone() };
        let failed = |error| Failure::file("read", path, &error);
        let metadata = path.metadata().ok().filter(std::fs::Metadata::is_file);
        let position = FilePosition { size: metadata.map(|metadata| metadata.len()), offset: Arc::default() };
        let (file, has_all_tags) = tag_scan::open(path, &options, &tags, warnings)?;
        let file = CountingReader { file, offset: Arc::clone(&position.offset) };
        let mut list = DeviceList::open(Box::new(file), options, warnings.clone()).map_err(failed)?;
        let peeked = list.advance().map_err(failed)?;
        let (mut default_hub, mut peeked_error) = (args.hub.clone(), None);
        let (mut is_from_azure, mut lists_labels) = (false, false);
        if peeked.is_none() {
            if list.is_blank() && matches!(format, None | Some(FileFormat::Csv)) && tags.is_empty() {
                return Err(Failure::refused(format!(
                    "{name}: the file is empty; if it is the export of a hub without devices, use --format iothub"
                )));
            }
            warnings.once(&format!("{name} is empty: it lists no devices"));
        } else if let Ok(Entry::Device(first)) = list.entry().map_err(|problem| peeked_error = Some(problem))
        {
            if !tags.is_empty()
                && (matches!(first.origin, Origin::Table | Origin::IdList) || first.labels.is_some())
            {
                return Err(Failure::usage(format!(
                    "--label-tag needs a hub export or JSON from `az`, but {name} has no twin tags; omit the flag"
                )));
            }
            (is_from_azure, lists_labels) = (first.has_azure_state, first.lists_labels);
            let needs_hub = match first.origin {
                Origin::Hub => first.hub.is_empty(),
                Origin::IdList => args.scope.is_none(),
                Origin::Table | Origin::Json | Origin::Dps => false,
            };
            if needs_hub && default_hub.is_none() {
                return Err(Failure::usage(format!(
                    "{name} does not name the hub of its devices; name it with --hub"
                )));
            }
            // A default would assign devices that have never registered.
            if first.origin == Origin::Dps && default_hub.take().is_some() {
                warnings.once("ignored --hub: DPS records name their assigned hub");
            }
        }
        Ok(Self {
            position,
            is_from_azure,
            lists_labels,
            list,
            converter: Converter {
                tags,
                lacks_tag: !has_all_tags,
                keeps_labels: args.keep_labels,
                needs_revisions: args.if_exists == IfExists::Unchanged,
                default_hub,
                warnings: warnings.clone(),
                ..Converter::default()
            },
            peeked,
            peeked_error,
        })
    }

    pub(super) fn set_hubs(&mut self, hubs: &[v1::Usage]) {
        self.converter.set_hubs(hubs);
    }

    /// The hub for rows that name none, or an empty string.
    pub(super) fn default_hub(&self) -> &str {
        self.converter.default_hub.as_deref().unwrap_or_default()
    }

    pub(super) fn next_line(&mut self) -> io::Result<Option<NumberedLine<ImportLine>>> {
        let number = match self.peeked.take() {
            None => self.list.advance()?,
            peeked => peeked,
        };
        Ok(number.map(|number| {
            let entry = self.peeked_error.take().map_or_else(|| self.list.entry(), Err);
            let line = entry.and_then(|entry| self.converter.convert(entry));
            (number, line.map_err(|problem| redact(&problem)))
        }))
    }
}
