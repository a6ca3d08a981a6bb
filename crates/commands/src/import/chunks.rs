//! From lines to chunks, and from the cluster's answers back to line numbers.

use std::collections::{HashSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_client::{CHUNK_ROWS_MAX, v1};
use parking_lot::Mutex;
use prost::Message;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::labels::EdgeRole;
use super::line::Line;
use super::source::Source;
use super::{ImportArgs, OnError};
use crate::device_list::Skip;
use crate::failure::Failure;

/// Devices of earlier chunks that are kept in mind, lest one is written twice: a third of a gigabyte. A larger file is checked
/// against its first so many.
const DEVICES_KEPT_MAX: usize = 1 << 25;
/// Bytes of rows after which a chunk is full; the server takes 2 MiB.
const CHUNK_BYTES_FULL: usize = 3 << 19;
/// Maximum encoded size of a label set. A chunk reserves it for each row that gets its labels later.
const LABEL_SET_BYTES_MAX: usize = 1_100;

/// A line that was not imported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct BadLine {
    /// Its number, from 1.
    pub(super) line: u64,
    /// Why.
    pub(super) problem: String,
}

impl BadLine {
    /// As the result lists it.
    pub(super) fn to_json(&self) -> Value {
        json!({"line": self.line, "problem": self.problem})
    }
}

/// How reading ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReaderEnd {
    /// The file is read.
    Done,
    /// A bad line ended it.
    Stopped,
    /// Nobody took the chunks any more.
    NotTaken,
}

/// A chunk before the IoT Edge labels are added.
#[derive(Debug, PartialEq)]
pub(super) struct Chunk {
    pub(super) message: v1::ImportChunk,
    /// Indexes of the rows that get IoT Edge labels.
    pub(super) edge_rows: Vec<(usize, EdgeRole)>,
}

/// Which lines went into which chunk, and how far everything is.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    sent: Mutex<VecDeque<(u64, Vec<u64>)>>,
    lines_read: AtomicU64,
    skipped: [AtomicU64; Skip::ALL.len()],
    passed_over: AtomicU64,
    settled_lines: AtomicU64,
}

impl Ledger {
    fn enter(&self, chunk_no: u64, lines: Vec<u64>) {
        self.sent.lock().push_back((chunk_no, lines));
    }

    /// A chunk is acknowledged: its lines, in the order of its rows.
    pub(super) fn settle(&self, chunk_no: u64) -> Vec<u64> {
        let mut sent = self.sent.lock();
        while let Some((no, lines)) = sent.pop_front() {
            self.settled_lines.fetch_add(lines.len() as u64, Ordering::Relaxed);
            if no == chunk_no {
                return lines;
            }
        }
        Vec::new()
    }

    pub(super) fn settled_lines(&self) -> u64 {
        self.settled_lines.load(Ordering::Relaxed)
    }

    pub(super) fn lines_read(&self) -> u64 {
        self.lines_read.load(Ordering::Relaxed)
    }

    /// Lines of chunks before the one that the import goes on from.
    pub(super) fn passed_over(&self) -> u64 {
        self.passed_over.load(Ordering::Relaxed)
    }

    pub(super) fn skipped(&self, kind: Skip) -> u64 {
        self.skipped[kind as usize].load(Ordering::Relaxed)
    }
}

/// Reads a file into chunks.
pub(super) struct Reader {
    source: Source,
    ledger: Arc<Ledger>,
    stops: bool,
    from_chunk: u64,
    earlier: Earlier,
}

/// Devices of chunks that are full, by a hash. What stands in one chunk twice the cluster tells, with both lines.
#[derive(Default)]
struct Earlier {
    hasher: RandomState,
    devices: HashSet<u64>,
}

impl Earlier {
    fn has(&self, hash: u64) -> bool {
        self.devices.contains(&hash)
    }

    fn take_in(&mut self, chunk: Vec<u64>) {
        let room = DEVICES_KEPT_MAX.saturating_sub(self.devices.len());
        self.devices.extend(chunk.into_iter().take(room));
    }
}

impl Reader {
    pub(super) fn new(source: Source, args: &ImportArgs, ledger: Arc<Ledger>) -> Self {
        let stops = args.on_error == OnError::Stop && !args.dry_run;
        let (from_chunk, earlier) = (args.from_chunk.unwrap_or(1), Earlier::default());
        Self { source, ledger, stops, from_chunk, earlier }
    }

    /// Reads to the end, or to the first bad line where that ends the import.
    pub(super) fn run(
        mut self,
        chunks: &mpsc::Sender<Chunk>,
        bad: &mut dyn FnMut(BadLine),
    ) -> Result<ReaderEnd, Failure> {
        let mut chunk = Filling { chunk_no: 1, ..Default::default() };
        loop {
            let next = self.source.next_line();
            let next = next.map_err(|e| Failure::refused(format!("cannot read the import file: {e}")))?;
            let Some((number, line)) = next else { break };
            self.ledger.lines_read.fetch_add(1, Ordering::Relaxed);
            match line.and_then(|line| self.once(line, &mut chunk)) {
                Ok(Line::Skipped(kind)) => {
                    self.ledger.skipped[kind as usize].fetch_add(1, Ordering::Relaxed);
                }
                Ok(line) => chunk.put(number, line),
                // What came before a chunk that is passed over was told the first time.
                Err(_) if chunk.chunk_no < self.from_chunk && !self.stops => {
                    self.ledger.passed_over.fetch_add(1, Ordering::Relaxed);
                }
                Err(problem) => {
                    bad(BadLine { line: number, problem });
                    if self.stops {
                        return Ok(ReaderEnd::Stopped);
                    }
                }
            }
            if chunk.is_full() && !self.send(&mut chunk, chunks) {
                return Ok(ReaderEnd::NotTaken);
            }
        }
        let is_sent = chunk.is_empty() || self.send(&mut chunk, chunks);
        Ok(if is_sent { ReaderEnd::Done } else { ReaderEnd::NotTaken })
    }

    /// Fails where a chunk before has the device: the later line would win without a word.
    fn once(&self, line: Line, chunk: &mut Filling) -> Result<Line, String> {
        let device = match &line {
            Line::Plain(id) => id.as_str(),
            Line::Row(row, _) => row.device_id.as_str(),
            Line::Skipped(_) => return Ok(line),
        };
        let hash = self.earlier.hasher.hash_one(device);
        if self.earlier.has(hash) {
            return Err(format!("device `{device}` stands further up already; leave one of the two out"));
        }
        chunk.devices.push(hash);
        Ok(line)
    }

    fn send(&mut self, chunk: &mut Filling, chunks: &mpsc::Sender<Chunk>) -> bool {
        self.earlier.take_in(std::mem::take(&mut chunk.devices));
        let (chunk_no, lines, message) = chunk.take();
        if chunk_no < self.from_chunk {
            self.ledger.passed_over.fetch_add(lines.len() as u64, Ordering::Relaxed);
            return true;
        }
        self.ledger.enter(chunk_no, lines);
        chunks.blocking_send(message).is_ok()
    }
}

/// A chunk that is being filled.
#[derive(Default)]
struct Filling {
    chunk_no: u64,
    rows: Vec<v1::DeviceAssignment>,
    row_lines: Vec<u64>,
    edge_rows: Vec<(usize, EdgeRole)>,
    packed: Vec<u8>,
    packed_lines: Vec<u64>,
    /// Hashes of its devices.
    devices: Vec<u64>,
    bytes: usize,
}

impl Filling {
    fn put(&mut self, number: u64, line: Line) {
        match line {
            Line::Plain(id) => {
                // A device ID has at most 128 bytes.
                self.packed.push(u8::try_from(id.len()).unwrap_or(u8::MAX));
                self.packed.extend_from_slice(id.as_bytes());
                self.packed_lines.push(number);
                self.bytes += id.len() + 1;
            }
            Line::Row(row, role) => {
                if role.has_labels() {
                    self.edge_rows.push((self.rows.len(), role));
                    self.bytes += LABEL_SET_BYTES_MAX;
                }
                self.bytes += row.encoded_len() + 4;
                self.rows.push(*row);
                self.row_lines.push(number);
            }
            Line::Skipped(_) => {}
        }
    }

    fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.packed.is_empty()
    }

    fn is_full(&self) -> bool {
        self.row_lines.len() + self.packed_lines.len() >= CHUNK_ROWS_MAX || self.bytes >= CHUNK_BYTES_FULL
    }

    /// The chunk's number, its lines in the order of its rows, and the chunk; the next one begins.
    fn take(&mut self) -> (u64, Vec<u64>, Chunk) {
        let full = std::mem::take(self);
        self.chunk_no = full.chunk_no + 1;
        let mut lines = full.row_lines;
        lines.extend(full.packed_lines);
        let message = v1::ImportChunk {
            chunk_no: full.chunk_no,
            rows: full.rows,
            packed_device_ids: full.packed.into(),
        };
        (full.chunk_no, lines, Chunk { message, edge_rows: full.edge_rows })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device_list::{LINE_BYTES_MAX, Warnings};

    fn read_all(
        text: &str,
        stops: bool,
        from_chunk: u64,
    ) -> (Vec<Chunk>, Vec<BadLine>, ReaderEnd, Arc<Ledger>) {
        let ledger = Arc::new(Ledger::default());
        let file = tempfile::NamedTempFile::with_suffix(".jsonl").unwrap();
        std::fs::write(&file, text).unwrap();
        let args = ImportArgs { format: None, ..ImportArgs::of_csv(file.path().to_owned()) };
        let source = Source::open(&args, &Warnings::default()).unwrap();
        let earlier = Earlier::default();
        let reader = Reader { source, ledger: Arc::clone(&ledger), stops, from_chunk, earlier };
        let (sender, mut receiver) = mpsc::channel(1_000);
        let mut bad = Vec::new();
        let end = reader.run(&sender, &mut |line| bad.push(line)).unwrap();
        drop(sender);
        let chunks = std::iter::from_fn(|| receiver.try_recv().ok()).collect();
        (chunks, bad, end, ledger)
    }

    fn lines(count: usize) -> String {
        (0..count).map(|i| format!("{{\"device_id\":\"d{i}\",\"status\":\"assigned\"}}\n")).collect()
    }

    #[test]
    fn chunks_are_bounded_numbered_and_know_their_lines() {
        let text = format!("\n{}", lines(CHUNK_ROWS_MAX + 5));
        let (chunks, bad, end, ledger) = read_all(&text, true, 1);
        assert!(bad.is_empty());
        assert_eq!(end, ReaderEnd::Done);
        assert_eq!(chunks.iter().map(|c| c.message.chunk_no).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(ledger.settle(1)[0], 2, "the blank first line is counted");
        assert_eq!(ledger.settle(2).len(), 5);
        assert_eq!(ledger.settled_lines(), CHUNK_ROWS_MAX as u64 + 5);
    }

    #[test]
    fn a_bad_line_stops_before_its_chunk_or_is_passed_over() {
        let text = format!("{}nonsense\n{}", lines(3), lines(2));
        let (chunks, bad, end, _) = read_all(&text, true, 1);
        assert_eq!((chunks.len(), end), (0, ReaderEnd::Stopped));
        assert_eq!(bad[0].line, 4);
        let (chunks, bad, end, ledger) = read_all(&text, false, 1);
        assert_eq!((chunks.len(), bad.len(), end), (1, 1, ReaderEnd::Done));
        assert_eq!(ledger.settle(1), [1, 2, 3, 5, 6]);
    }

    #[test]
    fn going_on_sends_the_same_chunks_from_the_one_asked_for() {
        let text = lines(3 * CHUNK_ROWS_MAX);
        let (all, ..) = read_all(&text, true, 1);
        let (rest, _, _, ledger) = read_all(&text, true, 3);
        assert_eq!(rest, all[2..]);
        assert_eq!(ledger.passed_over(), 2 * CHUNK_ROWS_MAX as u64);
    }

    #[test]
    fn a_device_of_an_earlier_chunk_is_a_bad_line() {
        let text = format!("{}{}", lines(CHUNK_ROWS_MAX + 3), lines(1));
        let (chunks, bad, end, _) = read_all(&text, false, 1);
        assert_eq!((chunks.len(), bad.len(), end), (2, 1, ReaderEnd::Done));
        assert_eq!(bad[0].line, CHUNK_ROWS_MAX as u64 + 4);
        assert!(bad[0].problem.contains("`d0` stands further up"), "{}", bad[0].problem);
        let (chunks, _, end, _) = read_all(&text, true, 1);
        assert_eq!((chunks.len(), end), (1, ReaderEnd::Stopped));
    }

    #[test]
    fn over_long_and_foreign_lines_are_bad_lines() {
        let text = format!("{}\n{}", "x".repeat(2 * LINE_BYTES_MAX + 7), lines(1));
        let (chunks, bad, ..) = read_all(&text, false, 1);
        assert_eq!((bad.len(), bad[0].line), (1, 1));
        assert!(bad[0].problem.contains("longer than"));
        assert_eq!(chunks.len(), 1);
    }
}
