//! Device IDs from arguments or a device list. The list is streamed again for each pass.

use std::io::{Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};

use berth_client::{STAGE_CHUNK_IDS_MAX, v1};
use berth_core::DeviceId;
use clap::Args;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use crate::device_list::{DeviceList, IdListArgs, NumberedLine, Purpose, Warnings};
use crate::failure::Failure;
use crate::screen::Remarks;
use crate::text::open;

/// Stretches of lines, with others in between that name no device, whose places are kept: 16 bytes each.
const STRETCHES_MAX: usize = 1_000_000;

/// Flags that name devices.
#[derive(Debug, Clone, Args)]
pub(crate) struct IdArgs {
    /// Device IDs
    #[arg(value_name = "ID")]
    ids: Vec<String>,
    /// A device list: one ID per line, CSV, a hub export or JSON from `az`; - reads stdin
    #[arg(long, value_name = "FILE", conflicts_with = "ids")]
    ids_file: Option<PathBuf>,
    #[command(flatten)]
    list: IdListArgs,
}

impl IdArgs {
    /// Returns the ID if exactly one was given as an argument.
    pub(crate) fn single(&self) -> Option<&str> {
        self.ids.first().filter(|_| self.ids.len() == 1).map(String::as_str)
    }

    /// The devices that are named, where any are.
    pub(crate) fn named(self) -> Result<Option<Ids>, Failure> {
        match self.ids_file {
            Some(path) => Ids::of_file(path, self.list).map(Some),
            None if self.ids.is_empty() => Ok(None),
            None => Ok(Some(Ids { source: Source::Words(self.ids) })),
        }
    }
}

/// Devices that are named.
#[derive(Debug, Clone)]
pub(crate) struct Ids {
    source: Source,
}

#[derive(Debug, Clone)]
enum Source {
    Words(Vec<String>),
    File(Arc<ListFile>),
}

#[derive(Debug)]
struct ListFile {
    path: PathBuf,
    /// A copy of stdin or another pipe, which can be read only once.
    spool: Option<std::fs::File>,
    args: IdListArgs,
    /// Prints the warnings after the first pass only.
    warn: Once,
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

impl Ids {
    fn of_file(path: PathBuf, args: IdListArgs) -> Result<Self, Failure> {
        let mut spool = None;
        if path == Path::new("-") || !path.is_file() {
            let failed = |e| Failure::file("read", &path, &e);
            std::io::copy(&mut open(&path)?, spool.insert(tempfile::tempfile().map_err(failed)?))
                .map_err(failed)?;
        }
        let file = ListFile { path, spool, args, warn: Once::new() };
        // Refuse an ambiguous file before the command writes anything.
        file.open(Warnings::default())?;
        Ok(Self { source: Source::File(Arc::new(file)) })
    }

    /// What people call all of them.
    pub(super) fn told(&self) -> String {
        match &self.source {
            Source::Words(_) => "the IDs named".to_owned(),
            Source::File(file) if file.path == Path::new("-") => "stdin".to_owned(),
            Source::File(file) => file.path.display().to_string(),
        }
    }

    /// What people call the one at this line.
    pub(crate) fn place(&self, line: u64) -> String {
        match &self.source {
            Source::Words(_) => format!("ID {line}"),
            _ => format!("{} line {line}", self.told()),
        }
    }

    /// What names them again, at the end of a command line.
    pub(super) fn again(&self) -> String {
        match &self.source {
            Source::Words(ids) => {
                let words = ids.iter().map(|id| quoted(id)).collect::<Vec<_>>().join(" ");
                // An ID may begin as a flag does.
                if ids.iter().any(|id| id.starts_with('-')) { format!("-- {words}") } else { words }
            }
            Source::File(file) => {
                let mut words = file.args.to_words();
                words.extend(["--ids-file".to_owned(), file.path.display().to_string()]);
                words.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ")
            }
        }
    }

    /// Calls `each` for every line until it says that there is no use in more.
    fn walk(
        &self,
        mut each: impl FnMut(NumberedLine<String>) -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let failed = |e| Failure::refused(format!("cannot read {}: {e}", self.told()));
        let file = match &self.source {
            Source::Words(ids) => {
                for (line, id) in (1..).zip(ids) {
                    if !each((line, checked(id)))? {
                        break;
                    }
                }
                return Ok(());
            }
            Source::File(file) => file,
        };
        let warnings = Warnings::default();
        let mut list = file.open(warnings.clone())?;
        while let Some(line) = list.next_id().map_err(failed)? {
            if !each(line)? {
                break;
            }
        }
        file.warn.call_once(|| warnings.print(&Remarks::default()));
        Ok(())
    }

    /// Reads all of them, calls `bad` for each that is malformed, and counts the others.
    pub(crate) fn scan(&self, mut bad: impl FnMut(BadLine)) -> Result<u64, Failure> {
        let mut good = 0;
        self.walk(|(line, id)| {
            match id {
                Ok(_) => good += 1,
                Err(problem) => bad(BadLine { line, problem }),
            }
            Ok(true)
        })?;
        Ok(good)
    }

    /// Sends all of them in chunks, notes where each stands, and calls `bad` for each that is malformed. Ends early where
    /// nobody takes the chunks any more.
    pub(super) fn send(
        &self,
        chunks: &mpsc::Sender<v1::StageMigrationChunk>,
        places: &Places,
        mut bad: impl FnMut(BadLine),
    ) -> Result<(), Failure> {
        let (mut packed, mut count) = (Vec::new(), 0);
        let mut is_taken = true;
        let full = |packed: &mut Vec<u8>| {
            let chunk = v1::StageMigrationChunk { packed_device_ids: std::mem::take(packed).into() };
            chunks.blocking_send(chunk).is_ok()
        };
        self.walk(|(line, id)| {
            match id {
                Ok(id) => {
                    places.note(line).map_err(|problem| {
                        Failure::refused(format!("cannot read {}: {problem}", self.told()))
                    })?;
                    // A device ID has at most 128 bytes.
                    packed.push(u8::try_from(id.len()).unwrap_or(u8::MAX));
                    packed.extend_from_slice(id.as_bytes());
                    count += 1;
                }
                Err(problem) => bad(BadLine { line, problem }),
            }
            if count == STAGE_CHUNK_IDS_MAX {
                count = 0;
                is_taken = full(&mut packed);
            }
            Ok(is_taken)
        })?;
        if is_taken && !packed.is_empty() {
            // Where nobody takes the last chunk the staging has ended already, and says why.
            full(&mut packed);
        }
        Ok(())
    }
}

/// A word as a shell reads it back.
pub(super) fn quoted(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-:/=%@,+".contains(c);
    match !word.is_empty() && word.chars().all(is_plain) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}

fn checked(id: &str) -> Result<String, String> {
    DeviceId::parse(id).map_err(|error| error.to_string())?;
    Ok(id.to_owned())
}

/// A line that names no device, or one that was refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BadLine {
    /// Its number, from 1.
    pub(crate) line: u64,
    /// Why.
    pub(crate) problem: String,
}

/// From which line each device came, by its position among all that were sent.
#[derive(Debug, Default)]
pub(super) struct Places(Mutex<Stretches>);

#[derive(Debug, Default)]
struct Stretches {
    /// Position and line at which each stretch of adjacent lines begins.
    begins: Vec<(u64, u64)>,
    next: u64,
}

impl Places {
    /// The next device stands in this line.
    fn note(&self, line: u64) -> Result<(), String> {
        let mut stretches = self.0.lock();
        let at = stretches.next;
        let goes_on = stretches.begins.last().is_some_and(|(from, began)| at - from == line - began);
        if !goes_on {
            if stretches.begins.len() == STRETCHES_MAX {
                return Err(format!(
                    "line {line}: more than {STRETCHES_MAX} times lines that name no device lie between those that do; take them out"
                ));
            }
            stretches.begins.push((at, line));
        }
        stretches.next = at + 1;
        Ok(())
    }

    /// The line of the device at this position; 0 where none was sent.
    pub(super) fn line(&self, ordinal: u64) -> u64 {
        let stretches = self.0.lock();
        let after = stretches.begins.partition_point(|(from, _)| *from <= ordinal);
        match after.checked_sub(1).and_then(|at| stretches.begins.get(at)) {
            Some((from, began)) if ordinal < stretches.next => began + (ordinal - from),
            _ => 0,
        }
    }

    /// How many devices were sent.
    pub(super) fn sent(&self) -> u64 {
        self.0.lock().next
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::os::fd::AsRawFd;

    use super::*;

    fn sent(ids: &Ids) -> (Vec<usize>, Vec<BadLine>, Places) {
        let (sender, mut receiver) = mpsc::channel(1_000);
        let (places, mut bad) = (Places::default(), Vec::new());
        ids.send(&sender, &places, |line| bad.push(line)).unwrap();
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
        (chunks, bad, places)
    }

    #[test]
    fn a_file_comes_in_bounded_chunks_that_know_their_lines() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        write!(file, "\u{feff}d1\r\n\n  d2\nbad id\n").unwrap();
        for no in 0..STAGE_CHUNK_IDS_MAX {
            writeln!(file, "e{no}").unwrap();
        }
        let ids = Ids::of_file(file.path().to_owned(), IdListArgs::default()).unwrap();
        let (chunks, bad, places) = sent(&ids);
        assert_eq!(chunks, [STAGE_CHUNK_IDS_MAX, 2]);
        assert_eq!((bad.len(), bad[0].line), (1, 4));
        assert!(bad[0].problem.contains("`bad id`"), "{bad:?}");
        assert_eq!([0, 1, 2, 3, 2_001].map(|at| places.line(at)), [1, 3, 5, 6, 2_004]);
        assert_eq!((places.line(2_002), places.sent()), (0, 2_002), "none was sent there");
        assert_eq!(ids.scan(|_| ()).unwrap(), 2_002);
        assert!(ids.place(7).ends_with(" line 7"));
    }

    #[test]
    fn pipe_can_be_read_twice() {
        let (reader, mut writer) = std::io::pipe().unwrap();
        writer.write_all(b"a\nb\n").unwrap();
        drop(writer);
        let ids =
            Ids::of_file(format!("/dev/fd/{}", reader.as_raw_fd()).into(), IdListArgs::default()).unwrap();
        assert_eq!((ids.scan(|_| ()).unwrap(), sent(&ids).0), (2, vec![2]));
    }

    #[test]
    fn words_are_numbered_too() {
        let ids = Ids { source: Source::Words(vec!["a".into(), "a\nb".into(), "c".into()]) };
        let (chunks, bad, places) = sent(&ids);
        assert_eq!((chunks, bad[0].line, places.line(1)), (vec![2], 2, 3));
        assert_eq!(ids.place(3), "ID 3");
        let again = |ids: &[&str]| {
            Ids { source: Source::Words(ids.iter().map(|id| (*id).to_owned()).collect()) }.again()
        };
        assert_eq!(again(&["d-1", "it's#2"]), r"d-1 'it'\''s#2'");
        assert_eq!(again(&["a", "-b"]), "-- a -b");
    }
}
