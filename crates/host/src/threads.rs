//! Work on other threads. A simulation has one thread, so it runs that work as ordinary tasks.

use std::io;
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::mpsc::{self, Receiver, Sender};
use tokio::task::JoinHandle;

/// Like [`tokio::task::spawn_blocking`]. `work` must not wait for a task.
pub fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    simulate!(_ => tokio::spawn(async { work() }));
    tokio::task::spawn_blocking(work)
}

/// Returns a channel from a job of [`spawn_blocking`] to a task.
///
/// A simulated job cannot wait for the task, so its channel has no limit.
pub fn blocking_channel<T>(capacity: usize) -> (BlockingSender<T>, Receiver<T>) {
    let capacity = if crate::is_simulated() { tokio::sync::Semaphore::MAX_PERMITS } else { capacity };
    let (sender, receiver) = mpsc::channel(capacity);
    (BlockingSender(sender), receiver)
}

#[derive(Debug)]
pub struct BlockingSender<T>(Sender<T>);

impl<T> BlockingSender<T> {
    /// Waits for room. Returns false if the receiver is gone.
    pub fn send(&self, value: T) -> bool {
        simulate!(_ => self.0.try_send(value).is_ok());
        self.0.blocking_send(value).is_ok()
    }
}

/// Like [`tokio::task::block_in_place`].
pub fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    simulate!(_ => work());
    tokio::task::block_in_place(work)
}

/// A runtime with its own threads. Dropping it ends its tasks without waiting for them.
///
/// In a simulation, the tasks run on the caller's runtime, and end with it.
#[derive(Debug)]
pub struct Threads {
    runtime: Option<Runtime>,
    handle: Handle,
}

impl Threads {
    pub fn start(configure: impl FnOnce(&mut Builder) -> &mut Builder) -> io::Result<Self> {
        simulate!(_ => Ok(Self { runtime: None, handle: Handle::current() }));
        let runtime = configure(&mut Builder::new_multi_thread()).build()?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// Ends the tasks, and waits up to `timeout` for the threads.
    pub async fn stop(mut self, timeout: Duration) {
        if let Some(runtime) = self.runtime.take() {
            let _ = spawn_blocking(move || runtime.shutdown_timeout(timeout)).await;
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
