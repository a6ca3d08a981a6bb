//! The parts of a node that all terms share.

pub mod budget;
pub mod config;
pub mod directory;
pub mod hook_secrets;
pub mod left_twins;
pub mod metrics;
pub mod scope_access;

use std::sync::Arc;

use berth_consensus::directory::Directory;
use berth_consensus::raft::{Clock, RaftNode};
use berth_core::{Command, DeviceId, Mapping, Outcome, Proposal, Rejection};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::node::budget::Quotas;
use crate::node::metrics::ReconcileMetrics;
use crate::outcome::{QueryError, QueryResult, WAITING_MAX};

/// The actor recorded for the reconciler's commands.
const ACTOR: &str = "reconciler";

pub struct NodeContext {
    pub directory: Directory,
    pub raft: Arc<RaftNode>,
    pub clock: Arc<dyn Clock>,
    pub metrics: Arc<ReconcileMetrics>,
    pub quotas: Quotas,
    /// Enforces [`WAITING_MAX`].
    pub(crate) waiting: Semaphore,
    /// `None` after the node has stopped.
    tasks: Mutex<Option<JoinSet<()>>>,
}

impl NodeContext {
    pub fn new(
        directory: Directory,
        raft: Arc<RaftNode>,
        clock: Arc<dyn Clock>,
        metrics: Arc<ReconcileMetrics>,
        quotas: Quotas,
    ) -> Self {
        Self {
            directory,
            raft,
            clock,
            metrics,
            quotas,
            waiting: Semaphore::new(WAITING_MAX),
            tasks: Mutex::new(Some(JoinSet::new())),
        }
    }

    pub fn mapping(&self, device: &DeviceId) -> QueryResult<Option<Mapping>> {
        self.directory.newest().device(device).map_err(QueryError::temporary)
    }

    pub async fn propose(&self, reason: &str, command: Command) -> QueryResult<Result<Outcome, Rejection>> {
        let actor = ACTOR.to_owned();
        let reason = reason.to_owned();
        let proposal = Proposal { request_id: None, payload_hash: 0, actor, reason, command };
        berth_edge::audit::side_effect(self.directory.try_propose(proposal))
            .await
            .map_err(QueryError::temporary)
    }

    /// Runs a task until it ends or the node stops. It does not restart after a panic.
    pub fn spawn(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_with_cleanup(name, task, || ());
    }

    /// Like [`Self::spawn`], but the task has run up to its first wait when this returns.
    pub(crate) fn spawn_eagerly(&self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        let mut task = self.catch_panic(name, task.boxed(), || ());
        if (&mut task).now_or_never().is_none() {
            self.track(task);
        }
    }

    /// Like [`Self::spawn`], but calls `clean_up` after a panic.
    pub(crate) fn spawn_with_cleanup(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
        clean_up: impl FnOnce() + Send + 'static,
    ) {
        self.track(self.catch_panic(name, task.boxed(), clean_up));
    }

    fn catch_panic(
        &self,
        name: &'static str,
        task: BoxFuture<'static, ()>,
        clean_up: impl FnOnce() + Send + 'static,
    ) -> BoxFuture<'static, ()> {
        let panics = self.raft.panics().clone();
        async move { panics.catch(name, task).await.unwrap_or_else(clean_up) }.boxed()
    }

    fn track(&self, task: BoxFuture<'static, ()>) {
        let mut tasks = self.tasks.lock();
        // A request can start a query while the node stops. Nothing would abort it, and it would keep the store open.
        let Some(tasks) = tasks.as_mut() else { return };
        while tasks.try_join_next().is_some() {}
        tasks.spawn(task);
    }

    /// Waits until each spawned task has ended.
    #[cfg(test)]
    pub(crate) async fn join_tasks(&self) {
        let take = || self.tasks.lock().as_mut().map(std::mem::take);
        while let Some(tasks) = take().filter(|tasks| !tasks.is_empty()) {
            tasks.join_all().await;
        }
    }

    /// Aborts all queries in flight and waits for their tasks to end.
    pub async fn stop(&self) {
        let tasks = self.tasks.lock().take();
        if let Some(mut tasks) = tasks {
            tasks.shutdown().await;
        }
    }
}
