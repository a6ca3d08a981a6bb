//! Builds the components of a Raft node and spawns their tasks.

use std::sync::{Arc, OnceLock};

use berth_edge::listener;
use berth_edge::tasks::{Task, Tasks};
use berth_store::log::LogStore;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, pending};

use super::barrier::RaftBarrier;
use super::bootstrap::{ResolvedNode, resolve_node};
use super::changes::{self, Changes};
use super::discovery::Discovery;
use super::feature_upgrade;
use super::floor;
use super::grouper::Grouper;
use super::identity::SharedIdentity;
use super::machine::{MachineView, Raft, RaftMachine};
use super::maintenance::MaintenanceTask;
use super::membership::MembershipManager;
use super::network::{PeerLinks, PeerNetwork};
use super::node::{RaftNodeOptions, RaftStartError, silence_max};
use super::peer_service::{ForwardHandlers, PeerPort, RaftHandles};
use super::quorum::RaftReplicate;
use super::read_index::ReadIndex;
use super::vote_guard::VoteGuard;
use super::{election, founders, probe, removal, succession};

pub(super) struct RaftParts {
    pub(super) id: u64,
    pub(super) raft: Raft,
    pub(super) changes: Changes,
    pub(super) membership: MembershipManager,
    pub(super) grouper: Grouper,
    pub(super) reads: ReadIndex,
    /// Serves `reads`. The caller spawns it.
    pub(super) read_task: BoxFuture<'static, ()>,
    pub(super) links: Arc<PeerLinks>,
    pub(super) forwarded: Arc<OnceLock<ForwardHandlers>>,
    pub(super) guard: Arc<VoteGuard>,
    pub(super) tasks: Tasks,
}

/// What the restartable tasks share. Each reads the state of Raft again when it starts.
#[derive(Clone)]
struct Upkeep {
    raft: Raft,
    links: Arc<PeerLinks>,
    membership: MembershipManager,
    changes: Changes,
}

impl Upkeep {
    fn spawn<F: Future<Output = ()> + Send + 'static>(
        &self,
        tasks: &mut Tasks,
        name: &'static str,
        run: impl Fn(Self) -> F + Send + 'static,
    ) {
        tasks.spawn(name, Task::restartable(self.clone(), run));
    }
}

/// Builds the node's components and spawns its tasks. Must run on Raft's runtime.
pub(super) async fn assemble(
    options: RaftNodeOptions,
    identity_store: SharedIdentity,
    log: LogStore,
    machine: RaftMachine,
    view: Arc<dyn MachineView>,
    stop_reads: BoxFuture<'static, ()>,
) -> Result<RaftParts, RaftStartError> {
    let RaftNodeOptions {
        start,
        node,
        listener,
        security,
        timing,
        dial,
        clock,
        seed,
        audit,
        snapshot_bytes_per_second,
        work,
        panics,
    } = options;
    let mut tasks = Tasks::new(&panics);
    let config = timing.config()?;
    let links = Arc::new(PeerLinks::new(
        dial,
        Arc::clone(&identity_store),
        Arc::clone(&view),
        snapshot_bytes_per_second,
    ));

    let listener = listener.into_current_runtime()?;
    let forwarded = Arc::<OnceLock<ForwardHandlers>>::default();
    let port = Arc::new(PeerPort::new(
        Arc::clone(&links),
        node.clone(),
        Arc::clone(&forwarded),
        Arc::clone(&work),
        Arc::clone(&clock),
        log.last(),
    ));
    let peers = listener::serve_peers(listener::Listener::new(listener, security), port.service());
    tasks.spawn("peer-listener", Task::Essential(peers));

    let ResolvedNode { node_id, initial_members, founder_levels } =
        resolve_node(&links, &start, &node, seed.cluster_id, !log.is_blank(), || port.enable_hello()).await?;
    let (network, term) = (PeerNetwork(Arc::clone(&links)), log.current_term());
    let raft = Raft::new(node_id, config, network, log, machine)
        .await
        .map_err(|fatal| RaftStartError::Fatal(fatal.to_string()))?;
    let membership =
        MembershipManager::new(raft.clone(), Arc::clone(&links), Arc::clone(&clock), audit.clone());
    let new_barrier = || Arc::new(RaftBarrier::new(raft.clone(), Arc::clone(&links), term.clone()));
    let (reads, read_task) = ReadIndex::new(new_barrier(), view.applied(), Arc::clone(&work), stop_reads);
    // The reads of peers must not wait for this node's clients.
    let barrier = new_barrier();
    let (peer_reads, peer_task) =
        ReadIndex::new(barrier.clone(), view.applied(), Arc::clone(&work), pending().boxed());
    tasks.spawn("peer-reads", Task::Essential(peer_task));
    let guard = VoteGuard::start(&raft, Arc::clone(&links), reads.clone(), &mut tasks).await;
    port.enable_raft(RaftHandles {
        guard: Arc::clone(&guard),
        raft: raft.clone(),
        membership: membership.clone(),
        reads: peer_reads,
        barrier,
    });
    if let Some(members) = initial_members {
        raft.initialize(members).await.map_err(|error| RaftStartError::Fatal(error.to_string()))?;
    }
    let changes = changes::watch(&raft, &mut tasks);
    let upkeep = Upkeep {
        raft: raft.clone(),
        links: Arc::clone(&links),
        membership: membership.clone(),
        changes: changes.clone(),
    };
    let discovery = Discovery {
        links: Arc::clone(&links),
        membership: membership.clone(),
        start: start.clone(),
        local: node.clone(),
    };
    let maintenance = MaintenanceTask {
        raft: raft.clone(),
        links: Arc::clone(&links),
        membership: membership.clone(),
        clock: Arc::clone(&clock),
        local: node,
        hash_key: seed.hash_key,
        founder_levels,
    };
    let configured = start.addresses();
    upkeep.spawn(&mut tasks, "founders", move |up| {
        founders::promote_replacements(up.raft, up.links, up.membership, start.clone())
    });
    upkeep.spawn(&mut tasks, "discovery", move |up| discovery.clone().run(up.changes));
    upkeep.spawn(&mut tasks, "membership", move |up| maintenance.clone().run(up.changes));
    upkeep.spawn(&mut tasks, "peer-probes", move |up| probe::run(up.raft, up.links, timing));
    let votes = Arc::clone(&guard);
    upkeep.spawn(&mut tasks, "elections", move |up| {
        election::run(up.raft, up.changes, up.links, Arc::clone(&votes), timing)
    });
    upkeep.spawn(&mut tasks, "succession", |up| succession::run(up.links, up.membership));
    upkeep.spawn(&mut tasks, "own-term", async |up| up.links.detector().watch_own_term(&up.raft).await);
    upkeep.spawn(&mut tasks, "former-peers", move |up| {
        removal::notify_former_peers(up.links, configured.clone())
    });
    upkeep.spawn(&mut tasks, "removal", move |up| removal::watch(up.raft, up.links, Arc::clone(&port)));
    upkeep.spawn(&mut tasks, "level-floor", |up| floor::raise(up.raft, up.links, up.membership));
    let upgrade_clock = Arc::clone(&clock);
    upkeep.spawn(&mut tasks, "feature-level", move |up| {
        feature_upgrade::watch(up.raft, up.links, up.membership, Arc::clone(&upgrade_clock))
    });
    let grouper = Grouper::start(
        RaftReplicate { id: node_id, raft: raft.clone(), silence_max: silence_max(&timing) },
        clock,
        work,
        audit,
        &mut tasks,
    );
    Ok(RaftParts {
        id: node_id,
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
    })
}
