//! Device IDs from arguments or a device list. The list is streamed again for each pass.

use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use berth_client::{STAGE_CHUNK_IDS_MAX, v1};
use berth_core::{DeviceId, counted};
use berth_host::BlockingSender;
use berth_io::shell;
use berth_json::migration::RefusedLine;
use clap::Args;
use parking_lot::Mutex;

use crate::device_list::{DeviceList, IdListArgs, NumberedLine, Purpose, Warnings};
use crate::failure::Failure;
use crate::screen::Screen;
use crate::text::open;

/// Maximum number of runs of consecutive lines in a [`LineIndex`]. Each takes 16 bytes.
const RUNS_MAX: usize = 1_000_000;

/// Flags that list devices.
#[derive(Debug, Clone, Args)]
pub(crate) struct IdArgs {
    /// Device IDs
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// A device list: one ID per line, CSV, a hub export or JSON from `az`; - reads stdin
    #[arg(long, value_name = "FILE", conflicts_with = "ids", help_heading = "Device list")]
    ids_file: Option<PathBuf>,
    #[command(flatten)]
    list: IdListArgs,
}

impl IdArgs {
    /// Returns the ID if exactly one was given as an argument.
    pub(crate) fn single(&self) -> Option<&str> {
        self.ids.first().filter(|_| self.ids.len() == 1).map(String::as_str)
    }

    pub(crate) fn has_file(&self) -> bool {
        self.ids_file.is_some()
    }

    /// Returns `None` if no IDs and no file were specified. Prints a file's warnings and adds them to the JSON result.
    pub(crate) fn into_list(self, screen: &mut Screen) -> Result<Option<IdList>, Failure> {
        match self.ids_file {
            Some(path) => {
                let warnings = Warnings::default();
                let list = IdList::from_file(path, self.list, warnings.clone())?;
                warnings.print(&screen.stderr());
                screen.attach("warnings", warnings.messages().into());
                Ok(Some(list))
            }
            None if self.ids.is_empty() => Ok(None),
            None => Ok(Some(IdList { source: IdSource::Arguments(self.ids) })),
        }
    }
}

/// A list of device IDs that can be read several times.
#[derive(Debug, Clone)]
pub(crate) struct IdList {
    source: IdSource,
}

#[derive(Debug, Clone)]
enum IdSource {
    Arguments(Vec<String>),
    File(Arc<ListFile>),
}

#[derive(Debug)]
struct ListFile {
    path: PathBuf,
    /// A copy of stdin or another pipe, which can be read only once.
    spool: Option<std::fs::File>,
    args: IdListArgs,
    valid: u64,
    has_invalid: bool,
}

impl ListFile {
    fn open(&self, warnings: Warnings) -> Result<DeviceList, Failure> {
        let failed = |e| Failure::file("read", &self.path, &e);
        let file = match &self.spool {
            None => open(&self.path)?,
            Some(spool) => {
                let mut file = spool.try_clone().map_err(failed)?;
                file.seek(SeekFrom::Start(0)).map_err(failed)?;
                Box::new(file)
            }
        };
        DeviceList::open(file, self.args.options(Purpose::DeviceIds), warnings).map_err(failed)
    }
}

impl IdList {
    /// Reads the whole file once, so that its errors and warnings precede any write.
    fn from_file(path: PathBuf, args: IdListArgs, warnings: Warnings) -> Result<Self, Failure> {
        let mut spool = None;
        if path == Path::new("-") || !path.is_file() {
            let failed = |e| Failure::file("read", &path, &e);
            let copy = tempfile::tempfile().map_err(|error| {
                Failure::refused(format!(
                    "cannot copy `{}` to the temporary folder `{}`: {error}; set TMPDIR to a writable folder, or pass a file",
                    path.display(),
                    std::env::temp_dir().display()
                ))
            })?;
            std::io::copy(&mut open(&path)?, spool.insert(copy)).map_err(failed)?;
        }
        let mut file = ListFile { path, spool, args, valid: 0, has_invalid: false };
        let mut list = file.open(warnings)?;
        while let Some((_, id)) = list.next_id().map_err(|e| Failure::file("read", &file.path, &e))? {
            file.valid += u64::from(id.is_ok());
            file.has_invalid |= id.is_err();
        }
        Ok(Self { source: IdSource::File(Arc::new(file)) })
    }

    /// Names the list in messages.
    pub(super) fn source_name(&self) -> String {
        match &self.source {
            IdSource::Arguments(_) => "the arguments".to_owned(),
            _ if self.is_stdin() => "stdin".to_owned(),
            IdSource::File(file) => file.path.display().to_string(),
        }
    }

    pub(crate) fn is_stdin(&self) -> bool {
        matches!(&self.source, IdSource::File(file) if ["-", "/dev/stdin"].map(Path::new).contains(&&*file.path))
    }

    /// Names a line or an argument in messages.
    pub(crate) fn location(&self, line: u64) -> String {
        match &self.source {
            IdSource::Arguments(_) => format!("ID {line}"),
            _ => format!("{} line {line}", self.source_name()),
        }
    }

    /// Returns the arguments that repeat this list at the end of a suggested command.
    pub(super) fn to_arguments(&self) -> String {
        match &self.source {
            IdSource::Arguments(ids) => shell::operands(&Vec::from_iter(ids.iter().map(String::as_str))),
            IdSource::File(file) => {
                let mut words = file.args.to_words();
                words.push(shell::option("--ids-file", &file.path.to_string_lossy()));
                words.join(" ")
            }
        }
    }

    /// Calls `visit` for each line until it returns false.
    fn walk(
        &self,
        mut visit: impl FnMut(NumberedLine<String>) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let failed = |e| Failure::refused(format!("cannot read {}: {e}", self.source_name()));
        let file = match &self.source {
            IdSource::Arguments(ids) => {
                for (line, id) in (1..).zip(ids) {
                    if !visit((line, validate_id(id)))? {
                        break;
                    }
                }
                return Ok(());
            }
            IdSource::File(file) => file,
        };
        let mut list = file.open(Warnings::default())?;
        while let Some(line) = list.next_id().map_err(failed)? {
            if !visit(line)? {
                break;
            }
        }
        Ok(())
    }

    /// Returns the number of valid IDs, and calls `on_invalid` for the others.
    pub(crate) fn scan(&self, mut on_invalid: impl FnMut(RefusedLine)) -> Result<u64, Failure> {
        if let IdSource::File(file) = &self.source
            && !file.has_invalid
        {
            return Ok(file.valid);
        }
        let mut valid = 0;
        self.walk(|(line, id)| {
            match id {
                Ok(_) => valid += 1,
                Err(problem) => on_invalid(RefusedLine { line, problem }),
            }
            Ok(true)
        })?;
        Ok(valid)
    }

    /// Counts the IDs. If any are malformed, prints them and fails with `advice`.
    pub(super) fn validate(&self, advice: &str, screen: &mut Screen) -> Result<u64, Failure> {
        let mut invalid = 0_u64;
        let valid = self.scan(|line| {
            invalid += 1;
            screen.print_note(&format!("{}: {}", self.location(line.line), line.problem));
        })?;
        let (total, source) = (invalid + valid, self.source_name());
        let problem = format!(
            "{invalid} of {} in {source} {}{advice}",
            counted(total, "line"),
            if invalid == 1 { "is not a valid device ID" } else { "are not valid device IDs" }
        );
        if invalid == 0 { Ok(valid) } else { Err(Failure::refused(problem)) }
    }

    /// Returns the number of valid IDs.
    pub(super) fn count(&self) -> Option<u64> {
        match &self.source {
            IdSource::File(file) => Some(file.valid),
            IdSource::Arguments(_) => self.scan(|_| ()).ok(),
        }
    }

    /// Sends the valid IDs in chunks, records their line numbers, and calls `on_invalid` for the others.
    /// Stops if the channel closes.
    pub(super) fn send(
        &self,
        chunks: &BlockingSender<v1::StageMigrationChunk>,
        line_index: &LineIndex,
        mut on_invalid: impl FnMut(RefusedLine),
    ) -> Result<(), Failure> {
        let (mut packed, mut count) = (Vec::new(), 0);
        let mut is_open = true;
        let flush = |packed: &mut Vec<u8>| {
            let chunk = v1::StageMigrationChunk { packed_device_ids: std::mem::take(packed).into() };
            chunks.send(chunk)
        };
        self.walk(|(line, id)| {
            match id {
                Ok(id) => {
                    line_index.record(line).map_err(|problem| {
                        Failure::refused(format!("cannot read {}: {problem}", self.source_name()))
                    })?;
                    // A device ID has at most 128 bytes.
                    packed.push(u8::try_from(id.len()).unwrap_or(u8::MAX));
                    packed.extend_from_slice(id.as_bytes());
                    count += 1;
                }
                Err(problem) => on_invalid(RefusedLine { line, problem }),
            }
            if count == STAGE_CHUNK_IDS_MAX {
                count = 0;
                is_open = flush(&mut packed);
            }
            Ok(is_open)
        })?;
        if is_open && !packed.is_empty() {
            // If the channel is closed, the receiver reports the error.
            flush(&mut packed);
        }
        Ok(())
    }
}

fn validate_id(id: &str) -> Result<String, String> {
    DeviceId::parse(id).map_err(|error| error.to_string())?;
    Ok(id.to_owned())
}

/// Maps the ordinal of each sent device to its line number.
#[derive(Debug, Default)]
pub(super) struct LineIndex(Mutex<LineRuns>);

#[derive(Debug, Default)]
struct LineRuns {
    /// The ordinal and line number at which each run of consecutive lines starts.
    starts: Vec<(u64, u64)>,
    next: u64,
}

impl LineIndex {
    /// Records the line number of the next device.
    fn record(&self, line: u64) -> Result<(), String> {
        let mut runs = self.0.lock();
        let ordinal = runs.next;
        let extends_run = runs
            .starts
            .last()
            .is_some_and(|(first_ordinal, first_line)| ordinal - first_ordinal == line - first_line);
        if !extends_run {
            if runs.starts.len() == RUNS_MAX {
                return Err(format!(
                    "line {line}: the list has more than {RUNS_MAX} gaps between device lines; remove \
                     blank and invalid lines"
                ));
            }
            runs.starts.push((ordinal, line));
        }
        runs.next = ordinal + 1;
        Ok(())
    }

    /// Returns the line number of a device, or 0 if the ordinal was not sent.
    pub(super) fn line(&self, ordinal: u64) -> u64 {
        let runs = self.0.lock();
        let after = runs.starts.partition_point(|(first_ordinal, _)| *first_ordinal <= ordinal);
        match after.checked_sub(1).and_then(|at| runs.starts.get(at)) {
            Some((first_ordinal, first_line)) if ordinal < runs.next => {
                first_line + (ordinal - first_ordinal)
            }
            _ => 0,
        }
    }

    /// Number of devices sent.
    pub(super) fn sent(&self) -> u64 {
        self.0.lock().next
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    fn sent(ids: &IdList) -> (Vec<usize>, Vec<RefusedLine>, LineIndex) {
        let (sender, mut receiver) = berth_host::blocking_channel(1_000);
        let (line_index, mut bad) = (LineIndex::default(), Vec::new());
        ids.send(&sender, &line_index, |line| bad.push(line)).unwrap();
        drop(sender);
        let count = |chunk: v1::StageMigrationChunk| {
            let (bytes, mut at, mut count) = (chunk.packed_device_ids, 0, 0);
            while at < bytes.len() {
                at += usize::from(bytes[at]) + 1;
                count += 1;
            }
            count
        };
        let chunks = std::iter::from_fn(|| receiver.try_recv().ok()).map(count).collect();
        (chunks, bad, line_index)
    }

    #[test]
    fn file_is_chunked_with_line_numbers() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        write!(file, "\u{feff}d1\r\n\n  d2\nbad id\n").unwrap();
        for no in 0..STAGE_CHUNK_IDS_MAX {
            writeln!(file, "e{no}").unwrap();
        }
        let ids =
            IdList::from_file(file.path().to_owned(), IdListArgs::default(), Warnings::default()).unwrap();
        let (chunks, bad, line_index) = sent(&ids);
        assert_eq!(chunks, [STAGE_CHUNK_IDS_MAX, 2]);
        assert_eq!((bad.len(), bad[0].line), (1, 4));
        assert!(bad[0].problem.contains("`bad id`"), "{bad:?}");
        assert_eq!([0, 1, 2, 3, 2_001].map(|at| line_index.line(at)), [1, 3, 5, 6, 2_004]);
        assert_eq!((line_index.line(2_002), line_index.sent()), (0, 2_002), "this ordinal was not sent");
        assert_eq!(ids.scan(|_| ()).unwrap(), 2_002);
        assert!(ids.location(7).ends_with(" line 7"));
    }

    #[test]
    fn pipe_can_be_read_twice() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"a\nb\n").unwrap();
        drop(writer);
        let ids = IdList::from_file(
            format!("/dev/fd/{}", reader.as_raw_fd()).into(),
            IdListArgs::default(),
            Warnings::default(),
        )
        .unwrap();
        assert_eq!((ids.scan(|_| ()).unwrap(), sent(&ids).0), (2, vec![2]));
    }

    #[test]
    fn arguments_are_numbered_and_quoted() {
        let ids = IdList { source: IdSource::Arguments(vec!["a".into(), "a\nb".into(), "c".into()]) };
        let (chunks, bad, line_index) = sent(&ids);
        assert_eq!((chunks, bad[0].line, line_index.line(1)), (vec![2], 2, 3));
        assert_eq!(ids.location(3), "ID 3");
        let to_arguments = |ids: &[&str]| {
            IdList { source: IdSource::Arguments(ids.iter().map(|id| (*id).to_owned()).collect()) }
                .to_arguments()
        };
        assert_eq!(to_arguments(&["d-1", "it's#2"]), r"d-1 'it'\''s#2'");
        assert_eq!(to_arguments(&["a", "-b"]), "-- a -b");
    }
}
