//! Groups lines into chunks, and maps acknowledged rows back to line numbers.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_client::{CHUNK_ROWS_MAX, v1};
use berth_host::BlockingSender;
use parking_lot::Mutex;
use prost::Message;
use serde::Serialize;

use super::line::ImportLine;
use super::source::ImportSource;
use super::{ImportArgs, OnError};
use crate::device_list::Skip;
use crate::failure::Failure;

/// Maximum number of devices tracked for duplicate detection (about 330 MB). Later devices are checked
/// against these only.
const TRACKED_DEVICES_MAX: usize = 1 << 25;
/// Size at which a chunk is sent. The server accepts 2 MiB.
const CHUNK_BYTES_FULL: usize = 3 << 19;

/// A line that was not imported.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct BadLine {
    /// Line number, from 1.
    pub(super) line: u64,
    pub(super) problem: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReadOutcome {
    Done,
    /// A bad line stopped the import.
    Stopped,
    ReceiverClosed,
}

/// The line numbers of unacknowledged chunks, and line counters.
#[derive(Debug, Default)]
pub(super) struct LineTracker {
    sent: Mutex<VecDeque<(u64, Vec<u64>)>>,
    lines_read: AtomicU64,
    skipped: [AtomicU64; Skip::ALL.len()],
    resume_skipped: AtomicU64,
    acked_lines: AtomicU64,
}

impl LineTracker {
    fn record_sent(&self, chunk_no: u64, lines: Vec<u64>) {
        self.sent.lock().push_back((chunk_no, lines));
    }

    /// Removes an acknowledged chunk and returns its line numbers in row order.
    pub(super) fn acknowledge(&self, chunk_no: u64) -> Vec<u64> {
        let mut sent = self.sent.lock();
        while let Some((no, lines)) = sent.pop_front() {
            self.acked_lines.fetch_add(lines.len() as u64, Ordering::Relaxed);
            if no == chunk_no {
                return lines;
            }
        }
        Vec::new()
    }

    pub(super) fn acked_lines(&self) -> u64 {
        self.acked_lines.load(Ordering::Relaxed)
    }

    pub(super) fn unacked_lines(&self) -> u64 {
        self.sent.lock().iter().map(|(_, lines)| lines.len() as u64).sum()
    }

    pub(super) fn lines_read(&self) -> u64 {
        self.lines_read.load(Ordering::Relaxed)
    }

    /// Number of lines skipped because they precede `--from-chunk`.
    pub(super) fn resume_skipped(&self) -> u64 {
        self.resume_skipped.load(Ordering::Relaxed)
    }

    pub(super) fn skipped(&self, kind: Skip) -> u64 {
        self.skipped[kind as usize].load(Ordering::Relaxed)
    }
}

pub(super) struct ChunkReader {
    source: ImportSource,
    tracker: Arc<LineTracker>,
    stop_on_error: bool,
    from_chunk: u64,
    duplicates: DuplicateFilter,
}

/// Hashes of the device IDs in earlier chunks. The cluster detects duplicates within a chunk.
#[derive(Default)]
struct DuplicateFilter {
    hasher: RandomState,
    devices: HashSet<u64>,
}

impl DuplicateFilter {
    fn contains(&self, hash: u64) -> bool {
        self.devices.contains(&hash)
    }

    fn extend(&mut self, chunk: Vec<u64>) {
        let free = TRACKED_DEVICES_MAX.saturating_sub(self.devices.len());
        self.devices.extend(chunk.into_iter().take(free));
    }
}

impl ChunkReader {
    pub(super) fn new(source: ImportSource, args: &ImportArgs, tracker: Arc<LineTracker>) -> Self {
        let stop_on_error = args.on_error == OnError::Stop && !args.dry_run;
        let (from_chunk, duplicates) = (args.from_chunk.unwrap_or(1), DuplicateFilter::default());
        Self { source, tracker, stop_on_error, from_chunk, duplicates }
    }

    /// Reads the whole file, or up to the first bad line if `stop_on_error` is set.
    pub(super) fn run(
        mut self,
        chunks: &BlockingSender<v1::ImportChunk>,
        on_bad_line: &mut dyn FnMut(BadLine),
    ) -> Result<ReadOutcome, Failure> {
        let mut chunk = ChunkBuilder { chunk_no: 1, ..Default::default() };
        loop {
            let next = self.source.next_line();
            let next = next.map_err(|e| Failure::refused(format!("cannot read the import file: {e}")))?;
            let Some((number, line)) = next else { break };
            self.tracker.lines_read.fetch_add(1, Ordering::Relaxed);
            match line.and_then(|line| self.check_duplicate(line, &mut chunk)) {
                Ok(ImportLine::Skipped(kind)) => {
                    self.tracker.skipped[kind as usize].fetch_add(1, Ordering::Relaxed);
                }
                Ok(line) => chunk.push(number, line),
                // The interrupted run already reported the bad lines of skipped chunks.
                Err(_) if chunk.chunk_no < self.from_chunk && !self.stop_on_error => {
                    self.tracker.resume_skipped.fetch_add(1, Ordering::Relaxed);
                }
                Err(problem) => {
                    on_bad_line(BadLine { line: number, problem });
                    if self.stop_on_error {
                        return Ok(ReadOutcome::Stopped);
                    }
                }
            }
            if chunk.is_full() && !self.send(&mut chunk, chunks) {
                return Ok(ReadOutcome::ReceiverClosed);
            }
        }
        let is_sent = chunk.is_empty() || self.send(&mut chunk, chunks);
        Ok(if is_sent { ReadOutcome::Done } else { ReadOutcome::ReceiverClosed })
    }

    /// Rejects a device that is in an earlier chunk. Otherwise the later line would silently overwrite it.
    fn check_duplicate(&self, line: ImportLine, chunk: &mut ChunkBuilder) -> Result<ImportLine, String> {
        let device = match &line {
            ImportLine::Plain(id) => id.as_str(),
            ImportLine::Row(row) => row.device_id.as_str(),
            ImportLine::Skipped(_) => return Ok(line),
        };
        let hash = self.duplicates.hasher.hash_one(device);
        if self.duplicates.contains(hash) {
            return Err(format!(
                "device `{device}` is already listed on an earlier line; remove the duplicate"
            ));
        }
        chunk.devices.push(hash);
        Ok(line)
    }

    fn send(&mut self, chunk: &mut ChunkBuilder, chunks: &BlockingSender<v1::ImportChunk>) -> bool {
        self.duplicates.extend(std::mem::take(&mut chunk.devices));
        let (chunk_no, lines, message) = chunk.take();
        if chunk_no < self.from_chunk {
            self.tracker.resume_skipped.fetch_add(lines.len() as u64, Ordering::Relaxed);
            return true;
        }
        self.tracker.record_sent(chunk_no, lines);
        chunks.send(message)
    }
}

#[derive(Default)]
struct ChunkBuilder {
    chunk_no: u64,
    rows: Vec<v1::DeviceAssignment>,
    row_lines: Vec<u64>,
    packed: Vec<u8>,
    packed_lines: Vec<u64>,
    /// Hashes of the device IDs.
    devices: Vec<u64>,
    bytes: usize,
}

impl ChunkBuilder {
    fn push(&mut self, number: u64, line: ImportLine) {
        match line {
            ImportLine::Plain(id) => {
                // A device ID has at most 128 bytes.
                self.packed.push(u8::try_from(id.len()).unwrap_or(u8::MAX));
                self.packed.extend_from_slice(id.as_bytes());
                self.packed_lines.push(number);
                self.bytes += id.len() + 1;
            }
            ImportLine::Row(mut row) => {
                // The revision does not count, so that every release resumes with the same chunks.
                let precondition = row.precondition.take();
                self.bytes += row.encoded_len() + 4;
                row.precondition = precondition;
                self.rows.push(*row);
                self.row_lines.push(number);
            }
            ImportLine::Skipped(_) => {}
        }
    }

    fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.packed.is_empty()
    }

    fn is_full(&self) -> bool {
        self.row_lines.len() + self.packed_lines.len() >= CHUNK_ROWS_MAX || self.bytes >= CHUNK_BYTES_FULL
    }

    /// Returns the chunk number, the line numbers in row order and the chunk. Starts the next chunk.
    fn take(&mut self) -> (u64, Vec<u64>, v1::ImportChunk) {
        let full = std::mem::take(self);
        self.chunk_no = full.chunk_no + 1;
        let mut lines = full.row_lines;
        lines.extend(full.packed_lines);
        let message = v1::ImportChunk {
            chunk_no: full.chunk_no,
            rows: full.rows,
            packed_device_ids: full.packed.into(),
        };
        (full.chunk_no, lines, message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device_list::{LINE_BYTES_MAX, Warnings};

    fn read_all(
        text: &str,
        stop_on_error: bool,
        from_chunk: u64,
    ) -> (Vec<v1::ImportChunk>, Vec<BadLine>, ReadOutcome, Arc<LineTracker>) {
        let tracker = Arc::new(LineTracker::default());
        let file = tempfile::NamedTempFile::with_suffix(".jsonl").unwrap();
        std::fs::write(&file, text).unwrap();
        let args = ImportArgs { format: None, ..ImportArgs::from_csv(file.path().to_owned()) };
        let source = ImportSource::open(&args, &Warnings::default()).unwrap();
        let duplicates = DuplicateFilter::default();
        let reader =
            ChunkReader { source, tracker: Arc::clone(&tracker), stop_on_error, from_chunk, duplicates };
        let (sender, mut receiver) = berth_host::blocking_channel(1_000);
        let mut bad = Vec::new();
        let end = reader.run(&sender, &mut |line| bad.push(line)).unwrap();
        drop(sender);
        let chunks = std::iter::from_fn(|| receiver.try_recv().ok()).collect();
        (chunks, bad, end, tracker)
    }

    fn lines(count: usize) -> String {
        (0..count).map(|i| format!("{{\"device_id\":\"d{i}\",\"status\":\"assigned\"}}\n")).collect()
    }

    #[test]
    fn chunks_are_bounded_and_track_line_numbers() {
        let text = format!("\n{}", lines(CHUNK_ROWS_MAX + 5));
        let (chunks, bad, end, tracker) = read_all(&text, true, 1);
        assert!(bad.is_empty());
        assert_eq!(end, ReadOutcome::Done);
        assert_eq!(chunks.iter().map(|c| c.chunk_no).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(tracker.acknowledge(1)[0], 2, "the blank first line is counted");
        assert_eq!(tracker.acknowledge(2).len(), 5);
        assert_eq!(tracker.acked_lines(), CHUNK_ROWS_MAX as u64 + 5);
    }

    #[test]
    fn bad_line_stops_before_its_chunk_or_is_skipped() {
        let text = format!("{}invalid\n{}", lines(3), lines(2));
        let (chunks, bad, end, _) = read_all(&text, true, 1);
        assert_eq!((chunks.len(), end), (0, ReadOutcome::Stopped));
        assert_eq!(bad[0].line, 4);
        let (chunks, bad, end, tracker) = read_all(&text, false, 1);
        assert_eq!((chunks.len(), bad.len(), end), (1, 1, ReadOutcome::Done));
        assert_eq!(tracker.acknowledge(1), [1, 2, 3, 5, 6]);
    }

    #[test]
    fn resume_sends_identical_remaining_chunks() {
        let text = lines(3 * CHUNK_ROWS_MAX);
        let (all, ..) = read_all(&text, true, 1);
        let (rest, _, _, tracker) = read_all(&text, true, 3);
        assert_eq!(rest, all[2..]);
        assert_eq!(tracker.resume_skipped(), 2 * CHUNK_ROWS_MAX as u64);
    }

    #[test]
    fn duplicate_of_earlier_chunk_is_rejected() {
        let text = format!("{}{}", lines(CHUNK_ROWS_MAX + 3), lines(1));
        let (chunks, bad, end, _) = read_all(&text, false, 1);
        assert_eq!((chunks.len(), bad.len(), end), (2, 1, ReadOutcome::Done));
        assert_eq!(bad[0].line, CHUNK_ROWS_MAX as u64 + 4);
        assert!(bad[0].problem.contains("`d0` is already listed"), "{}", bad[0].problem);
        let (chunks, _, end, _) = read_all(&text, true, 1);
        assert_eq!((chunks.len(), end), (1, ReadOutcome::Stopped));
    }

    #[test]
    fn oversized_line_is_rejected() {
        let text = format!("{}\n{}", "x".repeat(2 * LINE_BYTES_MAX + 7), lines(1));
        let (chunks, bad, ..) = read_all(&text, false, 1);
        assert_eq!((bad.len(), bad[0].line), (1, 1));
        assert!(bad[0].problem.contains("longer than"));
        assert_eq!(chunks.len(), 1);
    }
}
