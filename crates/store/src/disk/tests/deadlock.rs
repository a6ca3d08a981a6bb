//! Reproduces the deadlock of sled that `PageTree::apply` prevents.
//!
//! The deadlock needs a disk that falls behind the writer. sled has no hook for its I/O, but its threads log each step,
//! so a logger can hold them. The messages are those of the pinned version.

use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::time::{Duration, Instant};

use crate::disk::keys::KEY_BYTES;
use crate::disk::tree::{BATCH_OPS_MAX, PageTree};

/// The disk lags by this many buffers, which is more than sled has I/O threads.
const BUFFERS_BEHIND: usize = 10;
const VALUE_BYTES: usize = 2_000;
/// A writer that never waits for the disk deadlocks after about 75 batches.
const BATCHES: usize = 200;
/// The disk completes a write once the writer has waited this long.
const WRITER_WAITS: Duration = Duration::from_millis(30);
const DEADLOCKED: Duration = Duration::from_secs(60);
const IS_CHILD: &str = "BERTH_TEST_SLOW_DISK";

static DISK: SlowDisk = SlowDisk {
    batches: AtomicUsize::new(0),
    queued: AtomicUsize::new(0),
    awaits_truncation: AtomicBool::new(false),
};

struct SlowDisk {
    /// The writer's progress.
    batches: AtomicUsize,
    /// Buffers that the disk has not written yet.
    queued: AtomicUsize,
    /// The disk stands still while a truncation is queued.
    awaits_truncation: AtomicBool,
}

impl SlowDisk {
    /// Polls `is_done`. Returns false if the writer makes no progress for `patience` first.
    fn wait_while_writer_runs(&self, patience: Duration, is_done: impl Fn() -> bool) -> bool {
        let mut batches = self.batches.load(Relaxed);
        let mut progressed = Instant::now();
        while !is_done() {
            std::thread::sleep(Duration::from_millis(1));
            if self.batches.load(Relaxed) != batches {
                batches = self.batches.load(Relaxed);
                progressed = Instant::now();
            } else if progressed.elapsed() > patience {
                return false;
            }
        }
        true
    }

    fn write_buffer(&self) {
        let dequeue = |queued: usize| (queued > BUFFERS_BEHIND).then(|| queued - 1);
        let may_write = || {
            !self.awaits_truncation.load(Relaxed) && self.queued.try_update(Relaxed, Relaxed, dequeue).is_ok()
        };
        if !self.wait_while_writer_runs(WRITER_WAITS, may_write) {
            self.queued.fetch_sub(1, Relaxed);
        }
    }
}

impl log::Log for SlowDisk {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        ["iobuf", "logger", "segment"].iter().any(|module| metadata.target().ends_with(module))
    }

    fn log(&self, record: &log::Record<'_>) {
        if !self.enabled(record.metadata()) {
            return;
        }
        let message = record.args().to_string();
        if message.starts_with("asynchronously writing") {
            self.queued.fetch_add(1, Relaxed);
        } else if message.starts_with("wrote lsns") {
            self.write_buffer();
        } else if message.starts_with("asynchronously truncating") {
            self.awaits_truncation.store(true, Relaxed);
        } else if message.starts_with("truncating") {
            self.awaits_truncation.store(false, Relaxed);
        }
    }

    fn flush(&self) {}
}

#[test]
fn writer_that_outruns_the_disk_does_not_deadlock() {
    // All trees of a process share the logger and the I/O threads, so the test runs in its own process.
    if std::env::var_os(IS_CHILD).is_none() {
        let mut child = Command::new(std::env::current_exe().unwrap());
        let output = child.arg("writer_that_outruns_the_disk").env(IS_CHILD, "1").output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && printed.contains("1 passed"), "{printed}");
        return;
    }
    log::set_logger(&DISK).unwrap();
    log::set_max_level(log::LevelFilter::Trace);
    let dir = tempfile::tempdir().unwrap();
    let tree = PageTree::create(dir.path()).unwrap();
    let writer = std::thread::spawn(move || {
        for round in 0..BATCHES {
            // Overwriting a few keys frees the end of the file, which sled then truncates.
            let mut batch = sled::Batch::default();
            for key in 0..BATCH_OPS_MAX {
                let key = (round % 2 * BATCH_OPS_MAX + key) as u8;
                batch.insert(&[key; KEY_BYTES], vec![round as u8; VALUE_BYTES]);
            }
            tree.apply(batch, &[]).unwrap();
            DISK.batches.fetch_add(1, Relaxed);
        }
    });
    assert!(DISK.wait_while_writer_runs(DEADLOCKED, || writer.is_finished()), "sled is deadlocked");
    writer.join().unwrap();
}
