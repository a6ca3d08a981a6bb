//! Spawns the tasks of a node, so that none dies unnoticed.
//!
//! [`Tasks::spawn`] starts each long-lived task, and its [`Task`] says what follows a panic. Short work that has a task of
//! its own runs in [`Panics::catch`]. The monitor turns [`Panics::recent`] into a condition.

mod panics;
#[cfg(test)]
mod tests;

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use berth_core::Backoff;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use self::panics::RECOVERY_TIME;
pub use self::panics::{Panics, install_panic_hook, panic_message};

const RESTART_DELAYS: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(60));

pub enum Task {
    /// Starts again after a panic. See [`Task::restartable`].
    Restartable(Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>),
    /// Cannot restart safely, so its panic stops the node. A leader's task must never be essential: the same
    /// replicated state would stop each leader in turn.
    Essential(BoxFuture<'static, ()>),
}

impl Task {
    /// Each start calls `run` with a clone of `shared`. `run` must cope with whatever a panic leaves in shared state.
    pub fn restartable<S: Clone + Send + 'static, F: Future + Send + 'static>(
        shared: S,
        run: impl Fn(S) -> F + Send + 'static,
    ) -> Self {
        Self::Restartable(Box::new(move || run(shared.clone()).map(drop).boxed()))
    }

    pub fn essential(task: impl Future<Output = ()> + Send + 'static) -> Self {
        Self::Essential(task.boxed())
    }
}

/// Tasks that are aborted when this is dropped.
#[derive(Default)]
pub struct Tasks {
    panics: Panics,
    running: JoinSet<()>,
}

impl Tasks {
    pub fn new(panics: &Panics) -> Self {
        Self { panics: panics.clone(), running: JoinSet::new() }
    }

    pub fn panics(&self) -> &Panics {
        &self.panics
    }

    /// Runs `task` on the current runtime until it returns.
    pub fn spawn(&mut self, name: &'static str, task: Task) -> AbortHandle {
        while self.running.try_join_next().is_some() {}
        self.running.spawn(supervise(self.panics.clone(), name, task))
    }
}

impl Deref for Tasks {
    type Target = JoinSet<()>;

    fn deref(&self) -> &JoinSet<()> {
        &self.running
    }
}

impl DerefMut for Tasks {
    fn deref_mut(&mut self) -> &mut JoinSet<()> {
        &mut self.running
    }
}

async fn supervise(panics: Panics, name: &'static str, task: Task) {
    match task {
        Task::Essential(task) => {
            if panics.catch(name, task).await.is_none() {
                panics.stop_node(name);
            }
        }
        Task::Restartable(mut start) => {
            let mut delays = RESTART_DELAYS;
            let mut started = Instant::now();
            // The block also catches a panic of `start` itself.
            while panics.catch(name, async { start().await }.boxed()).await.is_none() {
                if started.elapsed() >= RECOVERY_TIME {
                    delays.reset();
                }
                let delay = delays.next_delay();
                panics.record(name, delay);
                tokio::time::sleep(delay).await;
                tracing::info!(task = name, ?delay, "restarting a task");
                started = Instant::now();
            }
        }
    }
}
