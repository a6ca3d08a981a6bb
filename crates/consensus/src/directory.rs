//! Read and write access to the replicated directory.
//!
//! A read resolves a consistency level to one [`Snapshot`], and the handler reads only that snapshot. A write
//! is encoded, batched and replicated, and returns the state machine's decision.

mod pins;
mod serving;
mod token;

use std::sync::Arc;
use std::time::Duration;

use berth_core::{
    Command, Decision, MigrationAction, Outcome, Proposal, Rejection, RequestId, Revision, View, decide,
};
use berth_proto::ReadToken;
use berth_proto::convert::Consistency;
use berth_proto::disk;
use berth_proto::error::{ApiError, LeaderHint, NEEDED_WITHOUT_FILES, rejection_reason};
use berth_store::machine::{AzureHold, DirectoryReader, MachinePosition, Snapshot, ViewQuery};
use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tonic::Code;

pub use pins::{PINS_MAX, PinnedSnapshot, Pins};
pub use serving::{GateState, ReadGate};

use crate::metrics::WorkMetrics;
use crate::raft::disk_space::SharedDiskSpace;
use crate::raft::{Clock, RaftNode, ReadError, Role, WriteError, leader_hint};

/// Maximum wait for a write's outcome, even if the caller's deadline is longer. Raft also gives up by then.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(10);

/// Time without quorum confirmation after which the node reports itself unready. It spans several elections.
pub const UNCONFIRMED_MAX: Duration = Duration::from_secs(5);

/// What the rules make of a proposal.
pub type Verdict = Result<Outcome, Rejection>;

/// One node's handle to the directory. Cheap to clone.
#[derive(Clone)]
pub struct Directory {
    inner: Arc<DirectoryInner>,
}

struct DirectoryInner {
    node: NodeName,
    reader: DirectoryReader,
    raft: Arc<RaftNode>,
    serving: ReadGate,
    pins: Pins,
    clock: Arc<dyn Clock>,
    space: SpaceGate,
    work: Arc<WorkMetrics>,
}

/// Identifies this node in responses.
#[derive(Debug, Clone)]
pub struct NodeName {
    pub id: u64,
    pub name: String,
}

/// Arguments of [`Directory::new`].
pub struct DirectoryParts {
    pub node: NodeName,
    pub reader: DirectoryReader,
    pub raft: Arc<RaftNode>,
    pub clock: Arc<dyn Clock>,
    pub space: SpaceGate,
    pub work: Arc<WorkMetrics>,
}

/// A snapshot and its freshness guarantee.
#[derive(Clone)]
pub struct FreshSnapshot {
    pub snapshot: Snapshot,
    /// Upper bound on the snapshot's staleness. `Duration::MAX` if unknown.
    pub age_bound: Duration,
    /// This node's role at the time of the read.
    pub role: Role,
}

/// Rejects writes while disk space is low. The disk monitor updates it.
#[derive(Debug, Clone, Default)]
pub struct SpaceGate {
    space: Arc<SharedDiskSpace>,
}

impl SpaceGate {
    pub fn set(&self, free_bytes: u64, needed_bytes: u64) {
        self.space.set(free_bytes, needed_bytes);
    }

    /// Allows removals, because they free space, unless the files are lost.
    fn check(&self, command: &Command) -> Result<(), ApiError> {
        let (free_bytes, needed_bytes) = self.space.get();
        let is_removal = matches!(command, Command::Remove(_) | Command::BatchRemove(_));
        if needed_bytes == NEEDED_WITHOUT_FILES || (free_bytes < needed_bytes && !is_removal) {
            return Err(ApiError::DiskFull { free_bytes, needed_bytes });
        }
        Ok(())
    }
}

impl Directory {
    pub fn new(parts: DirectoryParts) -> Self {
        let DirectoryParts { node, reader, raft, clock, space, work } = parts;
        let (serving, pins) = (ReadGate::default(), Pins::default());
        let inner = DirectoryInner { node, reader, raft, serving, pins, clock, space, work };
        Self { inner: Arc::new(inner) }
    }

    pub fn node(&self) -> &NodeName {
        &self.inner.node
    }

    /// Request metrics. `Directory` counts writes, and the handlers count lookups.
    pub fn work(&self) -> &WorkMetrics {
        &self.inner.work
    }

    pub fn serving(&self) -> &ReadGate {
        &self.inner.serving
    }

    /// Snapshots pinned for listings and exports.
    pub fn pins(&self) -> &Pins {
        &self.inner.pins
    }

    /// The state machine's applied position.
    pub fn position(&self) -> MachinePosition {
        *self.inner.reader.position().borrow()
    }

    /// Subscribes to changes of the applied position.
    pub fn positions(&self) -> tokio::sync::watch::Receiver<MachinePosition> {
        self.inner.reader.position()
    }

    /// Returns the latest local snapshot, with no freshness guarantee.
    pub fn newest(&self) -> Snapshot {
        self.inner.reader.snapshot()
    }

    /// The earliest time that a new change can get.
    pub fn now(&self) -> berth_core::Timestamp {
        self.newest().meta().log_time.max(berth_core::Timestamp(self.inner.clock.now_ms()))
    }

    pub fn azure_hold(&self) -> Option<AzureHold> {
        self.newest().meta().azure_hold
    }

    /// The last leader known to this node.
    pub fn leader(&self) -> Option<LeaderHint> {
        self.inner.raft.leader().map(|(node_id, node)| leader_hint(node_id, &node))
    }

    pub fn role(&self) -> Role {
        self.inner.raft.role()
    }

    /// Returns a snapshot that satisfies `consistency`.
    pub async fn read(&self, consistency: Consistency) -> Result<FreshSnapshot, ApiError> {
        match consistency {
            Consistency::Linearizable => self.barrier().await,
            Consistency::Local => {
                self.check_local_reads()?;
                Ok(self.read_local())
            }
            Consistency::Bounded(age_max) => {
                self.check_local_reads()?;
                let fresh = self.read_local();
                // If the replica is too stale, a barrier brings it up to date.
                if fresh.age_bound <= age_max { Ok(fresh) } else { self.barrier().await }
            }
            Consistency::AtLeast(token) => {
                self.check_local_reads()?;
                Box::pin(self.wait_for_token(token)).await
            }
        }
    }

    /// Checks that this node can serve reads without a barrier.
    fn check_local_reads(&self) -> Result<(), ApiError> {
        self.inner.serving.check().map_err(|closed| self.floor_error().unwrap_or(closed))
    }

    /// Runs `find` on a snapshot that satisfies `consistency`.
    ///
    /// A "not found" error from a weaker level is retried after a barrier, because a stale replica may not
    /// have the object yet.
    pub async fn find<T>(
        &self,
        consistency: Consistency,
        find: impl Fn(&Snapshot) -> Result<T, ApiError>,
    ) -> Result<(FreshSnapshot, T), ApiError> {
        let fresh = self.read(consistency).await?;
        match find(&fresh.snapshot) {
            Err(error) if consistency != Consistency::Linearizable && error.code() == Code::NotFound => {
                let confirmed = self.barrier().await?;
                let found = find(&confirmed.snapshot)?;
                Ok((confirmed, found))
            }
            found => found.map(|found| (fresh, found)),
        }
    }

    /// Performs a linearizable read: confirms the read index with a quorum and waits until it is applied.
    pub async fn barrier(&self) -> Result<FreshSnapshot, ApiError> {
        let installs = self.inner.serving.installs();
        let point = self.inner.raft.confirm_read().await;
        // Reads continue during a graceful shutdown, but not after a removal or a fatal error.
        self.inner.serving.check_not_failed()?;
        let point = point.map_err(|e| self.read_error(e))?;
        // The level never falls, so it needs no check while the gate is open.
        if !self.inner.serving.is_open() {
            self.check_initialized()?;
            self.inner.serving.on_barrier(installs);
        }
        let snapshot = self.inner.reader.snapshot();
        Ok(FreshSnapshot { snapshot, age_bound: point.sent_at.elapsed(), role: point.role })
    }

    /// Returns the latest local snapshot and its staleness bound.
    fn read_local(&self) -> FreshSnapshot {
        let as_of = self.inner.raft.fresh_as_of();
        // Read the timestamp first, so that the snapshot is never staler than its bound.
        let snapshot = self.inner.reader.snapshot();
        let age_bound = as_of.map_or(Duration::MAX, |at: Instant| at.elapsed());
        FreshSnapshot { snapshot, age_bound, role: self.role() }
    }

    /// Proposes a command and waits for its outcome. Dropping the future does not cancel the command.
    pub async fn propose(&self, proposal: Proposal) -> Result<Outcome, ApiError> {
        self.try_propose(proposal).await?.map_err(ApiError::from)
    }

    /// Like [`Directory::propose`], but returns the full rejection. An [`ApiError`] lists only the first
    /// rejected items of a batch.
    pub fn try_propose(&self, proposal: Proposal) -> BoxFuture<'_, Result<Verdict, ApiError>> {
        Box::pin(async move {
            let devices = device_count(&proposal.command);
            let result = self.commit(proposal).await;
            match &result {
                Ok(Ok(_)) => self.inner.work.record_accepted_write(devices),
                Ok(Err(rejection)) => self.inner.work.record_failed_write(rejection_reason(rejection)),
                Err(error) => self.inner.work.record_failed_write(error.reason()),
            }
            result
        })
    }

    async fn commit(&self, proposal: Proposal) -> Result<Result<Outcome, Rejection>, ApiError> {
        self.inner.serving.check_not_failed()?;
        if let Err(uninitialized) = self.check_initialized() {
            return match self.inner.raft.leader() {
                Some((id, node)) if id != self.inner.node.id => {
                    Err(ApiError::NotLeader { leader: Some(leader_hint(id, &node)) })
                }
                _ => Err(uninitialized),
            };
        }
        if let Err(rejection) = self.newest().topology().check_no_secret(&proposal.command) {
            return Ok(Err(rejection));
        }
        // Only the leader checks disk space. A follower with a full disk must still redirect callers to the
        // leader.
        if self.inner.raft.is_leader()
            && let Err(full) = self.inner.space.check(&proposal.command)
        {
            if !self.has_reply(proposal.request_id)? {
                return Err(full);
            }
            // A dry run returns the first outcome of a repeat and needs no disk space.
            return Ok(Box::pin(self.try_dry_run(proposal)).await?.1);
        }
        let request_id = proposal.request_id;
        let bytes = disk::encode_proposal(&proposal).map_err(|e| ApiError::invalid("request", e))?;
        drop(proposal);
        // The command stays queued for replication if this future is dropped.
        let committed = match tokio::time::timeout(WRITE_WAIT_MAX, self.inner.raft.propose(bytes)).await {
            Ok(Ok(committed)) => committed,
            Ok(Err(error)) => return Err(self.write_error(error, request_id)),
            Err(_) => return Err(outcome_unknown(request_id, "the deadline passed", true)),
        };
        tracing::debug!(index = committed.log_id.index(), accepted = committed.result.is_ok(), "committed");
        Ok(committed.result)
    }

    /// Returns the outcome of an accepted request, if this node has applied it and still remembers it.
    pub fn reply(&self, id: RequestId) -> Result<Option<Outcome>, ApiError> {
        recorded_outcome(&self.newest(), id)
    }

    pub fn has_reply(&self, id: Option<RequestId>) -> Result<bool, ApiError> {
        id.map_or(Ok(false), |id| Ok(self.reply(id)?.is_some()))
    }

    /// Checks that this node can accept writes or redirect them to a leader.
    pub fn check_writes(&self) -> Result<(), ApiError> {
        if *self.inner.serving.watch().borrow() == GateState::Stopping {
            return Err(self.inner.serving.stopped());
        }
        self.check_initialized()?;
        match self.inner.raft.leader() {
            Some(_) if self.inner.raft.lacks_quorum() => Err(quorum_lost()),
            Some((id, _)) if *self.inner.raft.links().stalled_leader.lock() == Some(id) => {
                Err(ApiError::NoQuorum {
                    cause: "the leader's entries do not commit; see `berth cluster status`".to_owned(),
                })
            }
            // A follower keeps reporting a dead leader until a new one is elected.
            Some(_) if !self.inner.raft.is_leader() && self.read_local().age_bound > UNCONFIRMED_MAX => {
                Err(ApiError::NoQuorum {
                    cause: "the leader has not confirmed this node's state recently".to_owned(),
                })
            }
            Some(_) => Ok(()),
            None => Err(ApiError::NoQuorum { cause: "no leader is known".to_owned() }),
        }
    }

    /// Fails until this node has applied the entries that create the cluster and raise it to the level floor.
    fn check_initialized(&self) -> Result<(), ApiError> {
        let levels = self.inner.raft.links().view().feature_levels();
        if levels.active > 0 && !levels.is_below_floor() {
            return Ok(());
        }
        let forming = || ApiError::NotServing { state: "the cluster is being formed or upgraded".to_owned() };
        Err(self.floor_error().unwrap_or_else(forming))
    }

    fn floor_error(&self) -> Option<ApiError> {
        Some(ApiError::NotServing { state: self.inner.raft.below_floor()?.to_string() })
    }

    /// Decides a proposal on a linearizable snapshot without writing anything.
    pub async fn dry_run(&self, proposal: Proposal) -> Result<(FreshSnapshot, Outcome), ApiError> {
        let (fresh, decision) = self.try_dry_run(proposal).await?;
        decision.map_err(ApiError::from).map(|outcome| (fresh, outcome))
    }

    /// Like [`Directory::dry_run`], but returns the full rejection.
    pub fn try_dry_run(
        &self,
        proposal: Proposal,
    ) -> BoxFuture<'_, Result<(FreshSnapshot, Verdict), ApiError>> {
        Box::pin(async move {
            let fresh = self.barrier().await?;
            if let Err(rejection) = fresh.snapshot.topology().check_no_secret(&proposal.command) {
                return Ok((fresh, Err(rejection)));
            }
            let bytes = disk::encode_proposal(&proposal).map_err(|e| ApiError::invalid("request", e))?;
            // Decoding computes the payload hash, which is needed to recognize a retry.
            let proposal = disk::decode_proposal(&bytes).map_err(|e| ApiError::invalid("request", e))?;
            let query =
                DryRun { proposal: &proposal, revision: fresh.snapshot.revision().next(), now: self.now() };
            let decision = fresh.snapshot.view(query).map_err(|damage| data_loss(&damage))?;
            Ok((fresh, decision))
        })
    }

    pub fn token(&self, snapshot: &Snapshot, revision: Revision) -> Option<ReadToken> {
        let cluster = snapshot.cluster()?;
        Some(ReadToken { cluster: cluster.id, restore_epoch: cluster.restore_epoch, revision })
    }

    fn read_error(&self, error: ReadError) -> ApiError {
        match error {
            ReadError::NoLeader => ApiError::NoQuorum { cause: "no leader is known".to_owned() },
            ReadError::NoQuorum(cause) => ApiError::NoQuorum { cause },
            ReadError::LeaderUnreachable { leader, cause } => {
                ApiError::NoQuorum { cause: format!("cannot query the leader `{}`: {cause}", leader.name) }
            }
            ReadError::Behind { index } => ApiError::ReplicaBehind {
                asked: format!("log index {index}"),
                actual: format!("log index {}", self.position().applied.map_or(0, |id| id.index())),
            },
            ReadError::Overloaded => ApiError::Overloaded {
                what: "reads waiting for quorum confirmation".to_owned(),
                limit: crate::raft::read_index::READ_WAITERS_MAX as u64,
                retry_after: Duration::from_millis(20),
            },
            ReadError::Stopped => stopping(),
        }
    }

    fn write_error(&self, error: WriteError, request_id: Option<RequestId>) -> ApiError {
        match error {
            WriteError::NotLeader { leader } => {
                let leader = leader.or_else(|| self.inner.raft.leader());
                ApiError::NotLeader { leader: leader.map(|(id, node)| leader_hint(id, &node)) }
            }
            WriteError::NoQuorum => quorum_lost(),
            WriteError::Overloaded => ApiError::Overloaded {
                what: "writes in flight".to_owned(),
                limit: crate::raft::grouper::IN_FLIGHT_COMMANDS_MAX as u64,
                retry_after: Duration::from_millis(50),
            },
            WriteError::TooLarge(bytes) => ApiError::invalid(
                "request",
                format_args!("the command takes {bytes} bytes, which exceeds the log entry limit; split it"),
            ),
            WriteError::Stopped => stopping(),
            WriteError::Unknown(cause) => outcome_unknown(request_id, &cause, false),
        }
    }
}

fn device_count(command: &Command) -> u64 {
    match command {
        Command::Assign(_) | Command::Remove(_) | Command::ClearScope(_) | Command::SetMark(_) => 1,
        Command::BatchAssign(assigns) => assigns.len() as u64,
        Command::BatchRemove(removes) => removes.len() as u64,
        Command::Learn(learn) => learn.devices.len() as u64,
        Command::Migration(step) => match &step.action {
            MigrationAction::Stage(chunk) => chunk.members.len() as u64,
            MigrationAction::UpdateMembers(update) => update.members.len() as u64,
            _ => 0,
        },
        Command::Topology(_) | Command::CreateMigration(_) => 0,
    }
}

/// Returns the outcome of an accepted request, if the snapshot's reply table still has it.
pub fn recorded_outcome(snapshot: &Snapshot, id: RequestId) -> Result<Option<Outcome>, ApiError> {
    let outcome = snapshot.view(ReplyQuery(id)).map_err(|damage| data_loss(&damage))?;
    Ok(outcome.inspect(|_| berth_edge::audit::note_repeat()))
}

struct ReplyQuery(RequestId);

impl ViewQuery for ReplyQuery {
    type Output = Option<Outcome>;

    fn run(self, view: &impl View) -> Self::Output {
        view.reply(&self.0).map(|reply| reply.outcome)
    }
}

/// Decides a proposal on a view.
struct DryRun<'a> {
    proposal: &'a Proposal,
    revision: Revision,
    now: berth_core::Timestamp,
}

impl ViewQuery for DryRun<'_> {
    type Output = Result<Outcome, Rejection>;

    fn run(self, view: &impl View) -> Self::Output {
        match decide(view, self.proposal, self.revision, self.now) {
            Decision::Accepted { outcome, .. } | Decision::Repeated(outcome) => Ok(outcome),
            Decision::Rejected(rejection) => Err(rejection),
        }
    }
}

/// Logs data corruption and returns an error that reveals only a correlation ID.
pub fn data_loss(damage: &dyn std::error::Error) -> ApiError {
    let correlation_id = berth_host::new_uuid().to_string();
    tracing::error!(%correlation_id, damage = %damage, "data is damaged; rebuild this node from its peers");
    ApiError::DataLoss { correlation_id }
}

fn quorum_lost() -> ApiError {
    ApiError::NoQuorum { cause: "the leader cannot reach a majority".to_owned() }
}

fn stopping() -> ApiError {
    ApiError::NotServing { state: "it is stopping".to_owned() }
}

fn outcome_unknown(request_id: Option<RequestId>, cause: &str, timed_out: bool) -> ApiError {
    ApiError::OutcomeUnknown {
        request_id: request_id.map(|id| id.to_string()),
        cause: cause.to_owned(),
        timed_out,
    }
}
