//! Runs reads that can block without limit, such as those of files and host names, away from the async threads.
//!
//! A read on a stalled mount cannot be cancelled. It therefore gets its own thread, which neither a runtime nor the exit
//! of the process waits for.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fmt, fs, io};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

/// Time limit for a small file. It is shorter than the wait of a report, so that the error names the file.
pub const FILE_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum threads of one [`SharedReads`], including those that are stuck.
const THREADS_MAX: usize = 64;
/// Interval at which a read looks for a free thread.
const THREAD_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Runs at most one read per source. Concurrent callers share its result.
pub struct SharedReads<T> {
    timeout: Duration,
    /// Each thread owns its entry, so no result stays in memory.
    running: Mutex<BTreeMap<String, Weak<Read<T>>>>,
}

struct Read<T> {
    deadline: Instant,
    result: watch::Sender<Option<T>>,
}

type Work<T> = Box<dyn FnOnce() -> T + Send>;
/// The deadline and the result of a read.
type Joined<T> = (Instant, watch::Receiver<Option<T>>);

impl<T: Clone + Send + Sync + 'static> SharedReads<T> {
    pub const fn new(timeout: Duration) -> Self {
        Self { timeout, running: Mutex::new(BTreeMap::new()) }
    }

    /// Runs `work`, or waits for the read of `source` that is in progress.
    ///
    /// Fails when that read exceeds the timeout. Later calls fail immediately until it ends.
    pub async fn run(&self, source: &str, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        if berth_host::is_simulated() {
            return Ok(work());
        }
        let timed_out = |problem| io::Error::new(io::ErrorKind::TimedOut, problem);
        let (mut work, started) = (Some(Box::new(work) as Work<T>), Instant::now());
        let (deadline, mut result) = loop {
            if let Some(joined) = self.join(source, &mut work)? {
                break joined;
            }
            if started.elapsed() >= self.timeout {
                return Err(timed_out(format!("{THREADS_MAX} other reads have not finished")));
            }
            tokio::time::sleep(THREAD_POLL_INTERVAL).await;
        };
        let finished = timeout_at(deadline, result.wait_for(Option::is_some)).await;
        let finished =
            finished.map_err(|_| timed_out(format!("the read did not finish within {:?}", self.timeout)))?;
        finished.ok().and_then(|value| value.clone()).ok_or_else(|| io::Error::other("the read panicked"))
    }

    /// Starts `work` without waiting for it, unless a read of `source` is in progress or no thread is free.
    pub fn start(&self, source: &str, work: impl FnOnce() -> T + Send + 'static) {
        if berth_host::is_simulated() {
            return drop(work());
        }
        let _ = self.join(source, &mut Some(Box::new(work)));
    }

    /// Returns `None`, and leaves `work` in place, if no thread is free.
    #[expect(clippy::disallowed_methods, reason = "a simulation reads in place")]
    fn join(&self, source: &str, work: &mut Option<Work<T>>) -> io::Result<Option<Joined<T>>> {
        let mut running = self.running.lock();
        running.retain(|_, read| read.upgrade().is_some_and(|read| read.result.borrow().is_none()));
        if let Some(read) = running.get(source).and_then(Weak::upgrade) {
            return Ok(Some((read.deadline, read.result.subscribe())));
        }
        let Some(work) = work.take_if(|_| running.len() < THREADS_MAX) else { return Ok(None) };
        let (deadline, (result, receiver)) = (Instant::now() + self.timeout, watch::channel(None));
        let read = Arc::new(Read { deadline, result });
        running.insert(source.to_owned(), Arc::downgrade(&read));
        let thread = std::thread::Builder::new().name("berth-read".to_owned());
        thread.spawn(move || drop(read.result.send_replace(Some(work()))))?;
        Ok(Some((deadline, receiver)))
    }
}

impl<T> fmt::Debug for SharedReads<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedReads").field("timeout", &self.timeout).finish_non_exhaustive()
    }
}

/// Fails unless `path` is a regular file or a link to one. Blocking.
///
/// Opening a pipe waits for a writer, and a second read finds it empty.
pub fn check_regular(path: &Path) -> io::Result<()> {
    match fs::metadata(path)?.is_file() {
        true => Ok(()),
        false => Err(io::Error::other("it is a directory, pipe, socket or device; use a regular file")),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[tokio::test]
    async fn stuck_reads_time_out_and_hold_a_bounded_number_of_threads() {
        let reads = SharedReads::new(Duration::from_millis(20));
        let (mount, started) = (Arc::new(std::sync::OnceLock::new()), Arc::new(AtomicUsize::new(0)));
        let read = |source: usize| {
            let (reads, mount, started) = (&reads, Arc::clone(&mount), Arc::clone(&started));
            let work = move || {
                started.fetch_add(1, Ordering::SeqCst);
                mount.wait();
                source
            };
            async move { reads.run(&source.to_string(), work).await }
        };
        let sources = (0..2 * THREADS_MAX).flat_map(|source| [source; 3]);
        for result in futures_util::future::join_all(sources.map(read)).await {
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
        assert_eq!(reads.running.lock().len(), THREADS_MAX);

        mount.set(()).unwrap();
        while Arc::strong_count(&mount) > 1 {
            tokio::task::yield_now().await;
        }
        assert_eq!(started.load(Ordering::SeqCst), THREADS_MAX);
        while read(0).await.is_err() {}
    }
}
