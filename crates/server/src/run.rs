//! Node lifecycle. The first line shows startup, and the second shows graceful shutdown.
//!
//! ```text
//! ports ─▶ lock and identity ─▶ log ─▶ checkpoint ─▶ Raft ─▶ accept clients ─▶ first barrier ─▶ serving
//! not ready ─▶ transfer leadership ─▶ drain ─▶ checkpoint ─▶ stop Raft
//! ```

mod check;
mod checkpoints;
mod descriptors;
mod history;
mod load;
mod open;
mod start;
mod startup;
mod tasks;
#[cfg(test)]
pub(crate) mod tests;
mod tls;
mod upstream;
mod watchdog;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::Directory;
use berth_consensus::raft::RaftNode;
use berth_consensus::raft::node::NodeStopReason;
use berth_edge::audit::AuditLog;
use berth_edge::tasks::Tasks;
use berth_migrate::Migrator;
use berth_reconcile::Reconciler;
use berth_store::machine::MachineHandle;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use crate::backup::checkpoint::checkpoint_all;
use crate::config::Config;
use crate::health::{Health, Readiness};
use crate::rpc::Api;

pub use open::{Dependencies, StartError};

/// Time limit for the checkpoint at shutdown. Skipping it is safe, because the log has the same data.
const FINAL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);
/// The limit grows by a second for this much data. That covers a running checkpoint and the final one.
const FINAL_CHECKPOINT_BYTES_PER_SECOND: u64 = 8 << 20;

/// A running node.
pub struct Node {
    raft: Arc<RaftNode>,
    machine: MachineHandle,
    directory: Directory,
    health: Health,
    addresses: Addresses,
    stop: watch::Sender<bool>,
    listeners: Tasks,
    tasks: Tasks,
    /// Set if a scrub finds that the in-memory state is corrupt.
    corruption: watch::Sender<Option<String>>,
    /// True while the client runtime makes no progress.
    stalled: watch::Receiver<bool>,
    reconciler: Reconciler,
    migrator: Arc<Migrator>,
    audit: AuditLog,
    /// Keeps the handler for forwarded calls alive. Raft holds only a weak reference.
    _api: Arc<Api>,
}

/// The addresses that a node has bound.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Addresses {
    pub client: SocketAddr,
    pub peer: SocketAddr,
    /// For metrics, probes and the allocation hook.
    pub http: SocketAddr,
    /// Set if the allocation hook has its own listener.
    pub hook: Option<SocketAddr>,
}

impl Node {
    /// Opens the data directory, joins or forms the cluster, and starts serving.
    ///
    /// Reads its configuration files with blocking calls. Returns once Raft is running.
    /// [`Node::health`] reports when the node is ready for reads.
    pub fn start(config: Config, deps: Dependencies) -> BoxFuture<'static, Result<Self, StartError>> {
        // The lifecycle futures are boxed. Otherwise every crate that awaits them would compile them again,
        // including all of Raft.
        Box::pin(Self::open(config, deps))
    }

    pub fn addresses(&self) -> Addresses {
        self.addresses
    }

    pub fn health(&self) -> &Health {
        &self.health
    }

    pub fn directory(&self) -> &Directory {
        &self.directory
    }

    pub fn reconciler(&self) -> &Reconciler {
        &self.reconciler
    }

    pub fn raft(&self) -> &RaftNode {
        &self.raft
    }

    /// Waits until the node is removed from its cluster or hits a fatal error.
    pub fn ended(&self) -> BoxFuture<'_, NodeStopReason> {
        Box::pin(async {
            let mut corruption = self.corruption.subscribe();
            let corrupted = async {
                match corruption.wait_for(Option::is_some).await.ok().and_then(|problem| problem.clone()) {
                    Some(problem) => NodeStopReason::Corrupt(problem),
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                ended = self.raft.wait_for_stop() => ended,
                corruption = corrupted => corruption,
            }
        })
    }

    /// Completes once the runtime that serves clients is stalled. The node then cannot shut down gracefully.
    pub fn stalled(&self) -> BoxFuture<'static, ()> {
        let mut stalled = self.stalled.clone();
        Box::pin(async move {
            // The watchdog ends with Raft.
            if stalled.wait_for(|is_stalled| *is_stalled).await.is_err() {
                std::future::pending::<()>().await;
            }
        })
    }

    /// Shuts down gracefully.
    pub fn shutdown(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.migrator.release_before_shutdown().await;
            self.directory.serving().stop();
            self.health.stop();
            self.raft.resign().await;
            self.stop.send_replace(true);
            while self.listeners.join_next().await.is_some() {}
            self.reconciler.stop().await;
            self.final_checkpoint().await;
            self.tasks.shutdown().await;
            self.raft.shutdown().await;
            self.audit.flush().await;
        })
    }

    /// Simulates a crash: stops without transferring the leadership, writing a checkpoint or notifying anyone.
    pub fn halt(mut self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            self.raft.halt().await;
            self.listeners.abort_all();
            self.tasks.abort_all();
            while self.listeners.join_next().await.is_some() {}
            while self.tasks.join_next().await.is_some() {}
            self.reconciler.stop().await;
            self.audit.flush().await;
        })
    }

    /// Returns the time that the size of the directory adds to the limit of [`Self::shutdown`].
    pub fn extra_stop_time(&self) -> Duration {
        Duration::from_secs(self.machine.reader().snapshot().live_bytes() / FINAL_CHECKPOINT_BYTES_PER_SECOND)
    }

    async fn final_checkpoint(&self) {
        self.machine.lift_checkpoint_rate_limit();
        let mut deferrals = self.machine.checkpoint_deferrals();
        let problem = tokio::select! {
            biased;
            _ = checkpoint_all(&self.machine, || self.raft.checkpoint()) => return,
            _ = deferrals.wait_for(|is_deferred| *is_deferred) => "the disk is too full for the final checkpoint",
            () = tokio::time::sleep(FINAL_CHECKPOINT_TIMEOUT + self.extra_stop_time()) => "the final checkpoint timed out",
        };
        if self.machine.has_lost_files() {
            tracing::error!(
                "this node has lost files and wrote no final checkpoint; replace it, or restore a backup"
            );
        } else {
            tracing::warn!("{problem}; the next start will replay the log");
        }
    }
}

fn readiness(check: Result<(), berth_proto::error::ApiError>) -> Readiness {
    match check {
        Ok(()) => Readiness::Ready,
        Err(error) => Readiness::NotReady(error.to_string()),
    }
}
