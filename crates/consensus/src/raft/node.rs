//! Starts and stops Raft, and exposes it to the rest of the server.
//!
//! Raft has a dedicated runtime, so client load, large responses or a slow disk cannot starve heartbeats. The barriers
//! of this node's own reads run on the caller's runtime, which saves two hand-offs between threads.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_edge::listener;
use berth_edge::tasks::{Panics, Task, Tasks};
use berth_host::Threads;
use berth_proto::internal as pb;
use berth_store::log::LogStore;
use berth_store::machine::FIRST_LEVEL;
use berth_store::raft::BerthNode;
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;
use uuid::Uuid;

use super::assemble::{RaftParts, assemble};
use super::bootstrap::{BootstrapError, StartMode};
use super::changes::Changes;
use super::clock::Clock;
use super::dial::Dial;
use super::disk_space::VoterDiskSpace;
use super::divergence::Divergence;
use super::founders::Founders;
use super::grouper::{CommittedCommand, Grouper, WriteError};
use super::heartbeats::vote_and_voters;
use super::identity::{PeerRejection, SharedIdentity};
use super::machine::{MachineView, Raft, RaftMachine};
use super::membership::{JoiningNode, MembershipError, MembershipManager};
use super::network::PeerLinks;
use super::peer_service::ForwardHandlers;
use super::quorum::current_role;
use super::read_index::{ReadError, ReadIndex, ReadPoint, Role};
use super::status::{Leadership, NodeStatus, current_leader};
use super::succession;
use super::timing::Timing;
use super::vote_guard::VoteGuard;
use crate::metrics::WorkMetrics;

/// One thread for openraft's core task, and one for peer calls, grouping and applying.
const THREADS: usize = 2;
/// Election timeouts without a quorum after which a leader rejects writes. This tolerates a busy peer. After
/// that long, either another leader exists or none can be elected.
const SILENT_ELECTIONS_MAX: u32 = 3;
/// Shutdown abandons tasks that run longer than this.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

pub struct RaftNodeOptions {
    pub start: StartMode,
    pub node: BerthNode,
    /// The peer listener.
    pub listener: berth_host::net::TcpListener,
    pub security: listener::ListenerSecurity,
    pub timing: Timing,
    pub dial: Arc<dyn Dial>,
    pub clock: Arc<dyn Clock>,
    /// Used only if this node initializes a cluster.
    pub seed: ClusterSeed,
    pub audit: berth_edge::audit::AuditLog,
    /// Rate limit for snapshots sent to peers. `None` is unlimited.
    pub snapshot_bytes_per_second: Option<u64>,
    pub work: Arc<WorkMetrics>,
    pub panics: Panics,
}

/// Random values for a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClusterSeed {
    pub cluster_id: Uuid,
    /// The key of the hash that spreads devices over pages.
    pub hash_key: [u8; 16],
}

#[derive(Debug, thiserror::Error)]
pub enum RaftStartError {
    #[error("invalid election timers: {0}")]
    Timing(#[from] openraft::ConfigError),
    #[error("cannot start Raft's threads or use the peer listener: {0}")]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The log is empty although the node has participated in Raft.
    #[error(
        "this data directory belongs to node {0} of a cluster, but its Raft log is empty. Its votes and \
         acknowledged entries are lost, so it must not vote again. Remove it on a healthy node (`berth \
         cluster remove {0}`), move its data directory aside, and start it with an empty one and `--join`"
    )]
    LogLost(u64),
    #[error("cannot start Raft from the stored state: {0}")]
    Fatal(String),
}

/// The reason why a running node must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NodeStopReason {
    /// The node is superseded, or its ID is bound to another data directory.
    #[error("the cluster refuses this data directory: {0}")]
    IdentityRejected(PeerRejection),
    #[error(
        "node {0} was removed from its cluster and has stopped serving. To add it again, move its data \
         directory aside and start it with an empty one and --join"
    )]
    Removed(u64),
    /// Raft failed: a disk error or a damaged entry.
    #[error("Raft stopped: {0}")]
    Failed(String),
    /// An integrity check (scrub) found inconsistent state in memory.
    #[error("the state in memory is corrupt: {0}; restart the node to reload it from disk")]
    Corrupt(String),
    #[error(
        "the task `{0}` panicked and cannot restart safely; start the node again, and report this bug with its log"
    )]
    Panicked(&'static str),
}

pub struct RaftNode {
    id: u64,
    raft: Raft,
    changes: Changes,
    membership: MembershipManager,
    grouper: Grouper,
    reads: ReadIndex,
    identity_store: SharedIdentity,
    links: Arc<PeerLinks>,
    forwarded: Arc<OnceLock<ForwardHandlers>>,
    guard: Arc<VoteGuard>,
    start: StartMode,
    /// Time without a response after which the leader considers the quorum lost.
    silence_max: Duration,
    /// `None` once the node has stopped.
    threads: Mutex<Option<Threads>>,
    /// The task behind `reads`. It ends when the sender is dropped.
    read_task: Mutex<Option<(oneshot::Sender<()>, Tasks)>>,
    /// The tasks on `threads`.
    tasks: Mutex<Tasks>,
    panics: Panics,
}

impl RaftNode {
    /// Starts Raft. Bootstrapping or joining waits for peers, but this does not wait for an election.
    pub fn start(
        options: RaftNodeOptions,
        identity_store: SharedIdentity,
        log: LogStore,
        machine: RaftMachine,
        view: Arc<dyn MachineView>,
    ) -> BoxFuture<'static, Result<Self, RaftStartError>> {
        Box::pin(async move {
            let identity = identity_store.identity();
            if let (Some(id), true, true) = (identity.node_id, identity.has_participated, log.is_blank()) {
                return Err(RaftStartError::LogLost(id));
            }
            let threads = Threads::start(|builder| {
                builder
                    .worker_threads(THREADS)
                    .thread_name("berth-raft")
                    // The allocator releases the free memory of a thread when it ends.
                    .thread_keep_alive(Duration::from_secs(1))
                    .enable_all()
            })?;
            let (silence_max, start) = (silence_max(&options.timing), options.start.clone());
            let (stop_reads, stopped) = oneshot::channel();
            let assembling =
                assemble(options, Arc::clone(&identity_store), log, machine, view, stopped.map(drop).boxed());
            let assembled = threads.handle().spawn(assembling).await;
            let parts = match assembled.unwrap_or_else(|error| Err(RaftStartError::Fatal(error.to_string())))
            {
                Ok(parts) => parts,
                Err(error) => {
                    // The log stays open until the last task ends, and a retry must be able to open it.
                    threads.stop(STOP_TIMEOUT).await;
                    return Err(error);
                }
            };
            let RaftParts {
                id,
                raft,
                changes,
                membership,
                grouper,
                reads,
                read_task,
                links,
                forwarded,
                guard,
                tasks,
            } = parts;
            let panics = tasks.panics().clone();
            let mut reading = Tasks::new(&panics);
            reading.spawn("reads", Task::Essential(read_task));
            Ok(Self {
                id,
                raft,
                changes,
                membership,
                grouper,
                reads,
                identity_store,
                links,
                forwarded,
                guard,
                start,
                silence_max,
                threads: Mutex::new(Some(threads)),
                read_task: Mutex::new(Some((stop_reads, reading))),
                tasks: Mutex::new(tasks),
                panics,
            })
        })
    }

    #[must_use]
    pub fn id(&self) -> u64 {
        self.id
    }

    #[must_use]
    pub fn links(&self) -> &Arc<PeerLinks> {
        &self.links
    }

    /// Returns the panics of all of this node's tasks.
    #[must_use]
    pub fn panics(&self) -> &Panics {
        &self.panics
    }

    /// Runs `task` on Raft's threads until Raft stops.
    pub fn spawn(&self, name: &'static str, task: Task) {
        if let Some(threads) = &*self.threads.lock() {
            let _runtime = threads.handle().enter();
            self.tasks.lock().spawn(name, task);
        }
    }

    /// Replicates one encoded command, grouped with concurrent ones.
    pub async fn propose(&self, command: Bytes) -> Result<CommittedCommand, WriteError> {
        self.grouper.propose(command).await
    }

    /// Waits until the local state can serve a linearizable read that starts now.
    pub async fn confirm_read(&self) -> Result<ReadPoint, ReadError> {
        if self.links.is_stalled() {
            // Boxing this rare path keeps the future of every other read small.
            return Box::pin(self.reads.confirm_while_stalled()).await;
        }
        self.reads.confirm().await
    }

    /// See [`ReadIndex::fresh_as_of`].
    #[must_use]
    pub fn fresh_as_of(&self) -> Option<Instant> {
        self.reads.fresh_as_of()
    }

    /// Returns the leader's ID and addresses, if known.
    #[must_use]
    pub fn leader(&self) -> Option<(u64, BerthNode)> {
        current_leader(&self.raft)
    }

    /// Returns the leader and its term, if known. It names this node only while this node is in the leader
    /// state.
    #[must_use]
    pub fn leadership(&self) -> Option<Leadership> {
        Leadership::from_raft(self.id, &self.raft)
    }

    /// Returns the current term if this node is the leader.
    #[must_use]
    pub fn leading_term(&self) -> Option<u64> {
        self.leadership().filter(|leadership| leadership.leader == self.id).map(|leadership| leadership.term)
    }

    #[must_use]
    pub fn role(&self) -> Role {
        current_role(&self.raft)
    }

    /// Returns whether this node considers itself the leader. It may already have been replaced.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.raft.metrics().borrow_watched().state == ServerState::Leader
    }

    /// On the leader, returns the term and the time since a quorum last confirmed it.
    ///
    /// The age comes from `heartbeats`, which never mistakes an old response for a new one.
    /// [`NodeStatus::quorum_age`] does not guarantee that.
    #[must_use]
    pub fn term_and_quorum_age(&self) -> Option<(u64, Option<Duration>)> {
        let (vote, voters) = vote_and_voters(&self.raft);
        if !self.is_leader() || vote.leader_id.voted_for != self.id {
            return None;
        }
        let quorum_at = self.links.acks().last_quorum((self.id, &vote), &voters);
        Some((vote.leader_id.term, quorum_at.map(|at| at.elapsed())))
    }

    /// Returns whether this node is a leader that has lost contact with its quorum.
    #[must_use]
    pub fn lacks_quorum(&self) -> bool {
        self.status().lacks_quorum_for(self.silence_max)
    }

    /// Watches the differences between this node and other members.
    #[must_use]
    pub fn divergence(&self) -> watch::Receiver<Divergence> {
        self.links.detector().watch()
    }

    /// Returns the voter because of which this restarted node currently refuses all candidates.
    #[must_use]
    pub fn blocking_voter(&self) -> Option<u64> {
        self.guard.blocking_voter()
    }

    /// Returns the number of voters that this cluster should have, given its number of members.
    #[must_use]
    pub fn voters_expected(&self, members: usize) -> usize {
        Founders::new(&self.start, self.links.view().as_ref()).voters_expected(members)
    }

    /// Starts serving calls that followers forward. Only the first call has an effect.
    pub fn set_forward_handlers(&self, forwarded: ForwardHandlers) {
        let _ = self.forwarded.set(forwarded);
    }

    /// Forwards a call to the leader, without retries. Returns `None` if no other node is known to lead.
    pub fn forward(
        &self,
        call: pb::ForwardRequest,
    ) -> BoxFuture<'_, Option<Result<pb::ForwardResponse, tonic::Status>>> {
        Box::pin(async move {
            let (leader, node) = self.leader().filter(|(leader, _)| *leader != self.id)?;
            Some(self.links.forward(leader, &node, call).await)
        })
    }

    /// Sends a call to another member.
    pub fn call_peer<'a>(
        &'a self,
        peer: u64,
        node: &'a BerthNode,
        call: pb::ForwardRequest,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<pb::ForwardResponse, tonic::Status>> {
        Box::pin(async move { self.links.call(peer, node, call, timeout).await })
    }

    #[must_use]
    pub fn membership(&self) -> &MembershipManager {
        &self.membership
    }

    /// Triggers a checkpoint, after which the log is purged. Does not wait for completion.
    pub fn checkpoint(&self) -> BoxFuture<'_, Result<(), MembershipError>> {
        Box::pin(async move { self.raft.trigger().snapshot().await.map_err(|_| MembershipError::Stopped) })
    }

    #[must_use]
    pub fn status(&self) -> NodeStatus {
        NodeStatus::from_raft(self.id, &self.raft)
    }

    /// Like [`NodeStatus::has_lagging_member`], but ignores stalled members. They answer heartbeats without catching up.
    #[must_use]
    pub fn has_member_catching_up(&self, entries_behind: u64, silence_max: Duration) -> bool {
        let mut status = self.status();
        status.members.retain(|member| !self.links.stalled_members.lock().contains(&member.id));
        status.has_lagging_member(entries_behind, silence_max)
    }

    /// Waits until Raft fails, an essential task panics, or the cluster rejects this node.
    pub fn wait_for_stop(&self) -> BoxFuture<'_, NodeStopReason> {
        Box::pin(async move {
            let mut expulsion = self.identity_store.expulsion();
            // The full metrics change with every Raft event, and would wake this task for each. This channel changes
            // rarely, and it closes right after Raft has published its error.
            let mut server = self.changes.clone();
            loop {
                tokio::select! {
                    biased;
                    task = self.panics.fatal() => return NodeStopReason::Panicked(task),
                    changed = server.changed() => if changed.is_err() {
                        let fatal = self.raft.metrics().borrow_watched().running_state.clone().err();
                        let cause = fatal.map_or_else(|| "its core task exited".to_owned(), |fatal| fatal.to_string());
                        return NodeStopReason::Failed(cause);
                    },
                    rejection = expulsion.wait_for(Option::is_some) => {
                        match rejection.ok().and_then(|rejection| rejection.clone()) {
                            Some(PeerRejection::Removed { from }) => return NodeStopReason::Removed(from),
                            Some(rejection) => return NodeStopReason::IdentityRejected(rejection),
                            None => {}
                        }
                    }
                }
            }
        })
    }

    /// Admits the node at `peer_addr`, which was started with `--join`, and returns its ID. Idempotent.
    ///
    /// `name` and `client_addr` must be empty or match the values that the node reports.
    pub fn add_learner<'a>(
        &'a self,
        peer_addr: &'a str,
        name: &'a str,
        client_addr: &'a str,
    ) -> BoxFuture<'a, Result<u64, MembershipError>> {
        Box::pin(async move {
            let ineligible =
                |problem| MembershipError::Ineligible { peer_addr: peer_addr.to_owned(), problem };
            let hello = self.links.hello(peer_addr).await.map_err(|status| MembershipError::Unreachable {
                peer_addr: peer_addr.to_owned(),
                cause: status.message().to_owned(),
            })?;
            let theirs = super::identity::read_uuid(&hello.cluster);
            if theirs.is_some() && theirs != self.identity_store.identity().cluster {
                return Err(ineligible("that node belongs to another cluster"));
            }
            let incarnation = super::identity::read_uuid(&hello.incarnation)
                .ok_or_else(|| ineligible("that node reports no data directory ID"))?;
            for (field, expected, actual) in
                [("name", name, &hello.name), ("client address", client_addr, &hello.client_addr)]
            {
                if !expected.is_empty() && expected != actual {
                    return Err(MembershipError::NodeMismatch {
                        peer_addr: peer_addr.to_owned(),
                        field,
                        expected: expected.to_owned(),
                        actual: actual.clone(),
                    });
                }
            }
            let node = BerthNode {
                name: hello.name.clone(),
                peer_addr: peer_addr.to_owned(),
                client_addr: hello.client_addr.clone(),
            };
            let feature_level = hello.feature_level.max(FIRST_LEVEL);
            self.membership.admit(JoiningNode { incarnation, node, feature_level }).await.map(|(_, id)| id)
        })
    }

    /// Sets the disk space that this node reports to peers.
    pub fn set_disk_space(&self, free_bytes: u64, needed_bytes: u64) {
        self.links.disk_space.set(free_bytes, needed_bytes);
    }

    /// Queries the disk space of the other voters.
    pub fn query_disk_space(&self) -> BoxFuture<'_, VoterDiskSpace> {
        Box::pin(async move {
            let voters: Vec<_> = self.status().members.into_iter().filter(|member| member.voter).collect();
            let queries = voters.iter().filter(|voter| voter.id != self.id).map(|voter| async move {
                let hello = self.links.hello(&voter.node.peer_addr).await.ok()?;
                (hello.node_id == Some(voter.id))
                    .then_some((voter.id, (hello.free_bytes, hello.needed_bytes)))
            });
            let reports = futures_util::future::join_all(queries).await.into_iter().flatten();
            VoterDiskSpace { voters: voters.len(), reports: reports.collect() }
        })
    }

    /// Marks this node as stopping, so that it may not lead. A leader waits for one attempt to hand over.
    pub fn resign(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.links.is_stopping.store(true, Ordering::Relaxed);
            // After a failure, `succession` tries again until Raft stops.
            let _ = succession::hand_over(&self.links, &self.membership).await;
        })
    }

    /// Returns true after [`Self::resign`].
    #[must_use]
    pub fn is_stopping(&self) -> bool {
        self.links.is_stopping.load(Ordering::Relaxed)
    }

    /// Transfers leadership if necessary, then stops Raft.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.resign().await;
            // An error means that Raft has already stopped.
            let _ = self.raft.shutdown().await;
            self.stop_threads().await;
        })
    }

    /// Stops immediately without notifying peers, like a crash.
    pub fn halt(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // A simulation has no threads whose end would drop Raft's tasks, so they would keep the files open.
            if berth_host::is_simulated() {
                let _ = self.raft.shutdown().await;
            }
            self.stop_threads().await;
        })
    }

    async fn stop_threads(&self) {
        let read_task = self.read_task.lock().take();
        if let Some((stop, mut task)) = read_task {
            drop(stop);
            task.join_next().await;
        }
        let threads = self.threads.lock().take();
        if let Some(threads) = threads {
            threads.stop(STOP_TIMEOUT).await;
        }
    }
}

pub(super) fn silence_max(timing: &Timing) -> Duration {
    timing.election_max * SILENT_ELECTIONS_MAX
}
