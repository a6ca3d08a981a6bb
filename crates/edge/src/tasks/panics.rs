//! Catches, logs and remembers the panics of one node.

use std::any::Any;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::collections::BTreeMap;
use std::io::Write;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

/// A task has recovered once it has run this long without a panic. The time spans two scrapes of the metrics.
pub(super) const RECOVERY_TIME: Duration = Duration::from_secs(30);

/// Clones share state.
#[derive(Clone, Default)]
pub struct Panics {
    /// The time at which each task that has panicked counts as recovered.
    recovers_at: Arc<Mutex<BTreeMap<&'static str, Instant>>>,
    fatal: watch::Sender<Option<&'static str>>,
}

impl Panics {
    /// Returns `None` if `work` panics.
    pub async fn catch<T>(&self, name: &'static str, work: BoxFuture<'_, T>) -> Option<T> {
        #[cfg(debug_assertions)]
        let work = with_injected_panic(name, work);
        match AssertUnwindSafe(work).catch_unwind().await {
            Ok(output) => Some(output),
            // A simulated case must fail.
            Err(panic) if berth_host::is_simulated() => resume_unwind(panic),
            Err(panic) => {
                tracing::error!(task = name, panic = panic_message(&*panic), "a task panicked");
                self.record(name, Duration::ZERO);
                None
            }
        }
    }

    /// Returns the names of the tasks that have panicked and not yet recovered.
    pub fn recent(&self) -> Vec<&'static str> {
        let mut recovers_at = self.recovers_at.lock();
        recovers_at.retain(|_, at| *at > Instant::now());
        recovers_at.keys().copied().collect()
    }

    /// Waits until an essential task panics, and returns its name.
    pub async fn fatal(&self) -> &'static str {
        let mut fatal = self.fatal.subscribe();
        fatal.wait_for(Option::is_some).await.ok().and_then(|name| *name).unwrap_or_default()
    }

    pub(super) fn record(&self, name: &'static str, restart_delay: Duration) {
        let at = Instant::now() + restart_delay + RECOVERY_TIME;
        // Several tasks can have one name.
        self.recovers_at.lock().entry(name).and_modify(|known| *known = at.max(*known)).or_insert(at);
    }

    pub(super) fn stop_node(&self, name: &'static str) {
        self.fatal.send_replace(Some(name));
    }
}

/// Returns the message only if it is a constant. A formatted one can quote a secret, as that of a bad string slice does.
pub fn panic_message(panic: &(dyn Any + Send)) -> &'static str {
    panic
        .downcast_ref::<&'static str>()
        .copied()
        .unwrap_or("the message is withheld, because it can hold a secret")
}

/// Replaces the process's default hook, which prints every message.
pub fn install_panic_hook() {
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        let mut text = format!("a thread panicked at {place}: {}\n", panic_message(panic.payload()));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &backtrace.to_string();
        }
        // The logger may be what has panicked.
        let _ = std::io::stderr().write_all(text.as_bytes());
    }));
}

/// Panics while the folder `BERTH_PANIC_DIR` has a file with the task's name. The file's text is the message.
#[cfg(debug_assertions)]
async fn with_injected_panic<T>(name: &'static str, mut work: BoxFuture<'_, T>) -> T {
    let Some(folder) = std::env::var_os("BERTH_PANIC_DIR") else { return work.await };
    if let Some(output) = (&mut work).now_or_never() {
        return output;
    }
    loop {
        let file = std::path::Path::new(&folder).join(name);
        if let Ok(Ok(message)) = berth_host::spawn_blocking(|| std::fs::read_to_string(file)).await {
            panic!("{message}");
        }
        if let Ok(output) = tokio::time::timeout(Duration::from_millis(100), &mut work).await {
            return output;
        }
    }
}
