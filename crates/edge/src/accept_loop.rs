//! The accept loop of every listener: the node's, the gateway's and that of `berth console`.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use berth_core::Backoff;
use berth_host::net::{TcpListener, TcpStream};
use futures_util::future::BoxFuture;
use tokio::task::{Id, JoinError, JoinSet};

/// Pauses after a failed accept. Without them, the loop would spin when file descriptors run out.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));
const TICK: Duration = Duration::from_secs(1);

/// Decides which connections a listener serves, and how.
pub trait Admission: Send {
    /// Spawns the connection's task on `tasks`, or drops `stream` to refuse it.
    fn open(&mut self, stream: TcpStream, peer: SocketAddr, tasks: &mut JoinSet<()>);

    /// Reports that a connection's task has ended.
    fn closed(&mut self, _task: Id) {}

    /// Runs once a second.
    fn tick(&mut self) {}
}

impl<F: FnMut(TcpStream, SocketAddr, &mut JoinSet<()>) + Send> Admission for F {
    fn open(&mut self, stream: TcpStream, peer: SocketAddr, tasks: &mut JoinSet<()>) {
        self(stream, peer, tasks);
    }
}

/// The connections that were open when their listener stopped. Dropping this closes them.
#[derive(Debug)]
pub struct OpenConnections(JoinSet<()>);

/// Accepts connections until `stop` completes, and then closes the listener.
pub fn run<'a>(
    listener: TcpListener,
    mut stop: BoxFuture<'a, ()>,
    admission: &'a mut dyn Admission,
) -> BoxFuture<'a, OpenConnections> {
    Box::pin(async move {
        let (mut tasks, mut backoff) = (JoinSet::<()>::new(), BACKOFF);
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            let accepted = tokio::select! {
                biased;
                () = &mut stop => break,
                Some(result) = tasks.join_next_with_id() => {
                    admission.closed(result.as_ref().map_or_else(JoinError::id, |(id, ())| *id));
                    log_panic(result.map(drop));
                    continue;
                }
                _ = tick.tick() => {
                    admission.tick();
                    continue;
                }
                accepted = listener.accept() => accepted,
            };
            match accepted {
                Ok((stream, peer)) => {
                    backoff.reset();
                    admission.open(stream, peer, &mut tasks);
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    let pause = backoff.next_delay();
                    tracing::warn!(%error, pause_ms = pause.as_millis(), "cannot accept a connection; backing off");
                    if tokio::time::timeout(pause, &mut stop).await.is_ok() {
                        break;
                    }
                }
            }
        }
        OpenConnections(tasks)
    })
}

impl OpenConnections {
    /// Waits until the connections end, and closes those that remain after `timeout`.
    pub async fn drain(self, timeout: Duration) {
        let Self(mut tasks) = self;
        let drained = async {
            while let Some(result) = tasks.join_next().await {
                log_panic(result);
            }
        };
        if tokio::time::timeout(timeout, drained).await.is_err() {
            tracing::info!(connections = tasks.len(), "drain timed out; closing the remaining connections");
            tasks.shutdown().await;
        }
    }
}

/// Returns whether an accept error affects only one connection, so that no backoff is needed.
fn is_connection_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(error.kind(), ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted)
}

fn log_panic(result: Result<(), JoinError>) {
    if let Err(error) = result
        && let Ok(panic) = error.try_into_panic()
    {
        tracing::error!(panic = crate::tasks::panic_message(&*panic), "a connection's task panicked");
    }
}
