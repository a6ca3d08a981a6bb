//! Observes the cluster's health for the status call, the log and the metrics.
//!
//! An [`Observation`] holds figures and *conditions*: problems with their fixes. It needs no leader and no
//! quorum, because every node polls its peers itself.

pub(crate) mod certificates;
mod commits;
pub(crate) mod conditions;
mod devices;
pub(crate) mod disk;
mod fleet;
mod full_places;
mod journal;
mod limits;
mod peers;
mod replication;
mod security;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use berth_consensus::directory::{Directory, UNCONFIRMED_MAX};
use berth_consensus::raft::{Clock, RaftNode};
use berth_edge::listener::AccessControl;
use berth_migrate::Migrator;
use berth_proto::kinds::ConditionKind;
use berth_proto::v1::Condition;
use berth_store::machine::MachineHandle;
use certificates::Certificates;
use commits::CommitWatch;
use journal::Journal;
use parking_lot::Mutex;
use peers::Peers;
use tokio::time::Instant;

use crate::backup::state::ScheduleState;
use crate::metrics::{MonitorMetrics, Observation};

const OBSERVE_INTERVAL: Duration = Duration::from_secs(1);
/// A leader whose term is shorter than this can go uncounted.
const LEADER_INTERVAL: Duration = Duration::from_millis(50);

pub struct Monitor {
    raft: Arc<RaftNode>,
    machine: MachineHandle,
    directory: Directory,
    access: Arc<AccessControl>,
    certificates: Certificates,
    /// The size limit of the history in bytes, and the hours that it should cover.
    history: (u64, u64),
    peers: Peers,
    pub(crate) disk: disk::DiskGauge,
    /// Set if backups are scheduled.
    pub(crate) backups: OnceLock<ScheduleState>,
    /// Set once the node has started.
    pub(crate) migrator: OnceLock<Arc<Migrator>>,
    started: Instant,
    /// The number of leader changes and the time of the last one.
    leader_changes: Mutex<(u64, Option<Instant>)>,
}

impl Monitor {
    pub(crate) fn new(
        raft: Arc<RaftNode>,
        machine: MachineHandle,
        directory: Directory,
        access: Arc<AccessControl>,
        certificates: Certificates,
        history: (u64, u64),
    ) -> Arc<Self> {
        Arc::new(Self {
            raft,
            machine,
            directory,
            access,
            certificates,
            history,
            peers: Peers::default(),
            disk: disk::DiskGauge::new(),
            backups: OnceLock::new(),
            migrator: OnceLock::new(),
            started: Instant::now(),
            leader_changes: Mutex::default(),
        })
    }

    /// Polls the peers, logs changes and updates the metrics, until the node begins to stop. Never returns.
    pub(crate) async fn run(self: Arc<Self>, clock: Arc<dyn Clock>, metrics: MonitorMetrics) {
        // If the monitor itself keeps panicking, this reports that instead of outdated figures.
        let conditions = Vec::from_iter(self.panicked());
        self.raft.links().conditions.lock().clone_from(&conditions);
        metrics.publish(Observation { conditions, ..Observation::default() });
        let report = async {
            let mut journal = Journal::default();
            let mut commits = CommitWatch::default();
            while !self.raft.is_stopping() {
                let next = tokio::time::sleep(OBSERVE_INTERVAL);
                *self.raft.links().security.lock() = Some(self.certificates.add_to(self.access.status()));
                self.peers.poll(&self.raft, &*clock).await;
                self.share_conditions(&mut commits);
                let observation = self.observe();
                journal.log_conditions(&observation.conditions);
                if observation.has_quorum {
                    journal.log_migrations(self.directory.newest().migrations());
                }
                metrics.publish(observation);
                next.await;
            }
        };
        tokio::join!(report, self.watch_leader());
    }

    /// Offers the peers the conditions that only this node knows, and adopts the leader's view of its commits.
    fn share_conditions(&self, commits: &mut CommitWatch) {
        let status = self.raft.status();
        let mut own = Vec::from_iter(commits.check(&status, self.raft.lacks_quorum()));
        own.extend(self.panicked());
        if let Some(migrator) = self.migrator.get() {
            let (mut problems, snapshot) = (migrator.problems(), self.directory.newest());
            let retired = std::mem::take(&mut problems.retired_devices);
            *self.raft.links().retired_devices.lock() = full_places::keep_relevant(retired, &snapshot);
            *self.raft.links().revoked_unreachable.lock() = migrator.revoked_unreachable();
            own.extend(devices::leader_conditions(problems, snapshot.topology()));
        }
        let of_peers = self.peers.conditions(status.leader);
        let is_stalled = own.iter().chain(&of_peers).any(|found| found.kind == ConditionKind::CommitsStalled);
        *self.raft.links().stalled_leader.lock() = if is_stalled { status.leader } else { None };
        *self.raft.links().conditions.lock() = own;
    }

    fn panicked(&self) -> Option<Condition> {
        conditions::panicked(&self.directory.node().name, &self.raft.panics().recent())
    }

    /// Extends the effect of a divergence to the reads that need no quorum.
    pub(crate) async fn stop_serving_if_diverged(self: Arc<Self>) {
        let (mut divergence, gate) = (self.raft.divergence(), self.directory.serving());
        loop {
            let found = divergence.borrow_and_update().clone();
            if found.fork.is_some() {
                return gate.fail("the cluster's history has forked; see `berth cluster status`".to_owned());
            }
            if !found.digests.is_empty() {
                // Only a node that a quorum agrees with completes another barrier.
                gate.close_until_barrier();
            }
            if divergence.changed().await.is_err() {
                return;
            }
        }
    }

    async fn watch_leader(&self) {
        let mut previous: Option<String> = None;
        loop {
            if let Some((_, leader)) = self.raft.leader()
                && previous.as_ref() != Some(&leader.name)
            {
                let term = self.raft.status().term;
                if previous.is_some() {
                    tracing::info!(leader = leader.name, previous, term, "the leader changed");
                    let mut changes = self.leader_changes.lock();
                    *changes = (changes.0 + 1, Some(Instant::now()));
                }
                previous = Some(leader.name);
            }
            tokio::time::sleep(LEADER_INTERVAL).await;
        }
    }

    /// Combines the local state with the last poll of the peers.
    pub(crate) fn observe(&self) -> Observation {
        let (status, snapshot) = (self.raft.status(), self.directory.newest());
        let disk = self.disk.free_space();
        let space = disk.as_ref().map(|disk| (disk.free_bytes, disk.needed_bytes(snapshot.live_bytes())));
        let security = self.certificates.add_to(self.access.status());
        let nodes = self.peers.health(&status, space, &security, self.raft.links().is_stalled());
        let places = fleet::fullest_places(&snapshot);
        let limits = limits::usage(
            snapshot.topology(),
            snapshot.migrations(),
            snapshot.label_set_count(),
            snapshot.device_count(),
        );
        let can_commit = self.directory.check_writes().is_ok();
        let confirmed = self.raft.fresh_as_of();
        let unconfirmed_for = confirmed.unwrap_or(self.started).elapsed();
        let lacks_space = conditions::lacks_space(&nodes, status.leader);
        let stalls_writes = conditions::stalls_writes(&nodes, status.leader);

        let quorum = conditions::no_quorum(&nodes).filter(|_| !can_commit).or_else(|| {
            let local = nodes.iter().find(|node| node.is_local)?;
            // A stopping node no longer asks for confirmations.
            let is_overdue = unconfirmed_for > UNCONFIRMED_MAX && !self.raft.is_stopping();
            is_overdue.then(|| conditions::not_ready(local, unconfirmed_for))
        });
        let divergence = self.raft.divergence().borrow().clone();
        let has_quorum = quorum.is_none() && confirmed.is_some() && divergence.fork.is_none();
        let mut found = replication::diverged(&nodes, &divergence);
        // The advice to wait, to repair a link or to replace a node does not apply after a fork.
        if divergence.fork.is_none() {
            found.extend(quorum);
            found.extend(replication::elections(&nodes, self.raft.blocking_voter()));
            let reversions = self.raft.links().log_reversions();
            let reverted = nodes.iter().filter(|node| reversions.contains_key(&node.id));
            found.extend(reverted.map(conditions::entries_lost));
        }
        // Each way to the floor needs a quorum.
        if has_quorum && let Some(floor) = self.raft.below_floor() {
            found.push(replication::below_floor(&self.directory.node().name, floor));
        }
        found.extend(replication::too_few_voters(&nodes, self.raft.voters_expected(nodes.len())));
        found.extend(nodes.iter().filter_map(|node| conditions::unreachable(node, has_quorum)));
        found.extend(nodes.iter().filter_map(|node| conditions::stalled(node, stalls_writes)));
        found.extend(nodes.iter().filter_map(|node| conditions::low_disk(node, lacks_space)));
        found.extend(
            nodes.iter().filter_map(|node| conditions::clock_skew(node, &self.directory.node().name)),
        );
        let mut retired = self.raft.links().retired_devices.lock().clone();
        retired.extend(self.peers.retired_devices(status.leader));
        found.extend(full_places::conditions(&places, if has_quorum { &retired } else { &[] }));
        found.extend(limits.iter().filter_map(limits::condition));
        found.extend(snapshot.migrations().open().filter_map(conditions::paused));
        let mut revoked = self.raft.links().revoked_unreachable.lock().clone();
        revoked.extend(self.peers.revoked_unreachable(status.leader));
        found.extend(devices::migration_conditions(&snapshot, &revoked, self.directory.now()));
        found.extend(self.raft.links().conditions.lock().clone());
        found.extend(self.peers.conditions(status.leader));
        found.extend(snapshot.meta().azure_hold.map(conditions::azure_hold));
        let (log, now) = (snapshot.meta().changes, self.directory.now());
        found.extend(log.and_then(|log| conditions::short_history(log, self.history, now.0)));
        found.extend(self.backups.get().and_then(ScheduleState::condition));
        found.extend(security::conditions(&nodes));
        found.sort_by_key(|condition| !condition.critical);

        let (leader_changes, changed_at) = *self.leader_changes.lock();
        Observation {
            serving_reads: has_quorum && self.directory.serving().check().is_ok(),
            serving_writes: can_commit && !lacks_space && !stalls_writes,
            has_quorum,
            leader_changes,
            since_leader_change: changed_at.map(|at| at.elapsed()),
            disk,
            nodes,
            places,
            limits,
            migrations: snapshot.migrations().open().map(fleet::summarize).collect(),
            conditions: found,
        }
    }
}
