//! Writes the log on its own thread, so that a reader that stops cannot block the threads that log.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

/// Further records are dropped.
const QUEUED_BYTES_MAX: usize = 4 << 20;
/// Maximum wait for one record. The wait keeps a crash from losing the last records. It is below Raft's election timeout.
const WRITE_WAIT: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct LogQueue {
    state: Mutex<State>,
    has_records: Condvar,
    has_written: Condvar,
}

#[derive(Default)]
struct State {
    records: Vec<u8>,
    /// Numbers of records since the start.
    queued: u64,
    written: u64,
    /// Records dropped since the last warning.
    lost: u64,
    /// Set after a wait has timed out. No record waits until the queue is empty again.
    is_behind: bool,
}

impl LogQueue {
    pub(super) fn start(out: impl Write + Send + 'static) -> Arc<Self> {
        let queue = Arc::new(Self::default());
        let drained = Arc::clone(&queue);
        #[expect(clippy::disallowed_methods, reason = "no call waits for this thread")]
        std::thread::spawn(move || drained.drain(out));
        queue
    }

    /// Waits until all queued records are written. Returns false on a timeout.
    pub(super) fn wait_until_written(&self, timeout: Duration) -> bool {
        let mut state = self.state.lock();
        let last = state.queued;
        self.has_written.wait_while_for(&mut state, |state| state.written < last, timeout);
        let is_written = state.written >= last;
        state.is_behind |= !is_written;
        is_written
    }

    fn drain(&self, mut out: impl Write) {
        loop {
            let (records, last) = {
                let mut state = self.state.lock();
                self.has_records.wait_while(&mut state, |state| state.records.is_empty());
                (std::mem::take(&mut state.records), state.queued)
            };
            // A failed write to the log cannot be reported.
            let _ = out.write_all(&records);
            let lost = {
                let mut state = self.state.lock();
                state.written = last;
                state.is_behind &= !state.records.is_empty();
                if state.is_behind { 0 } else { std::mem::take(&mut state.lost) }
            };
            self.has_written.notify_all();
            if lost > 0 {
                tracing::warn!(target: "berth::logging", lost, "log records were lost, because stderr is too slow");
            }
        }
    }
}

pub(super) struct QueueWriter<'a> {
    pub(super) queue: &'a LogQueue,
    /// Wait briefly until the record is written.
    pub(super) waits: bool,
}

/// Each write is one record.
impl Write for QueueWriter<'_> {
    fn write(&mut self, record: &[u8]) -> io::Result<usize> {
        let mut state = self.queue.state.lock();
        if state.records.len() >= QUEUED_BYTES_MAX {
            state.lost += 1;
            return Ok(record.len());
        }
        state.records.extend_from_slice(record);
        state.queued += 1;
        let is_behind = state.is_behind;
        drop(state);
        self.queue.has_records.notify_one();
        if self.waits && !is_behind {
            self.queue.wait_until_written(WRITE_WAIT);
        }
        Ok(record.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
