//! Starts a node, in the five steps of [`Node::open`].

use std::net::SocketAddr;
use std::sync::Arc;

use berth_consensus::directory::{Directory, DirectoryParts, NodeName, SpaceGate};
use berth_consensus::fence::Fence;
use berth_consensus::raft::node::ClusterSeed;
use berth_consensus::raft::{
    ForwardHandlers, MachineAdaptor, MachineView, RaftNode, RaftNodeOptions, Timing,
};
use berth_edge::access::Authenticator;
use berth_edge::audit::AuditLog;
use berth_edge::listener::{self, AccessControl, BoundPort, Listener};
use berth_edge::tasks::{Task, Tasks};
use berth_host::net::TcpListener;
use berth_migrate::{ArmClient, Migrator};
use berth_reconcile::hook::Hook;
use berth_reconcile::{Doctor, NodeContext, Quotas, Reconciler};
use berth_store::log::LogStore;
use berth_store::machine::MachineHandle;
use berth_store::raft::BerthNode;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::load::{self, Loaded};
use super::open::{self, NodeStorage};
use super::startup::StartupReporter;
use super::tasks::BackgroundTasks;
use super::upstream::LeaderLink;
use super::{Addresses, Dependencies, Node, StartError, descriptors, history, watchdog};
use crate::backup::schedule::Scheduler;
use crate::backup::source::BackupSource;
use crate::config::Config;
use crate::health::{self, Health};
use crate::http::{self, HttpRoutes};
use crate::metrics::Metrics;
use crate::monitor::Monitor;
use crate::rpc::{self, Api, ClusterApi};

impl Node {
    pub(super) async fn open(config: Config, deps: Dependencies) -> Result<Self, StartError> {
        let mut starter = Starter::new(config, deps)?;
        // Binding comes first, so that a port conflict is detected before anything is written.
        let ports = starter.bind()?;
        let addresses = ports.addresses;
        let storage = starter.open_storage(&ports.node).await?;
        let (replica, clients) = starter.start_raft(ports, storage).await?;
        let workers = starter.spawn_tasks(&replica).await?;
        starter.serve(replica, workers, clients, addresses)
    }
}

/// The state that all steps share.
struct Starter {
    config: Config,
    deps: Dependencies,
    loaded: Loaded,
    metrics: Arc<Metrics>,
    audit: AuditLog,
    access: Arc<AccessControl>,
    hook: Arc<Hook>,
    health: Health,
    stop: watch::Sender<bool>,
    listeners: Tasks,
    tasks: Tasks,
}

/// The gRPC ports, which are bound but not served yet.
struct Ports {
    client: BoundPort,
    peer: TcpListener,
    addresses: Addresses,
    /// This node, as its peers know it.
    node: BerthNode,
}

/// The running replica of the directory.
struct Replica {
    raft: Arc<RaftNode>,
    machine: MachineHandle,
    log: LogStore,
    directory: Directory,
    space: SpaceGate,
    leader_link: LeaderLink,
    /// True if the latest checkpoint was damaged and the node started from the previous one.
    fell_back: bool,
}

/// The background work that the API calls or reports on.
struct Workers {
    monitor: Arc<Monitor>,
    backups: BackupSource,
    reconciler: Reconciler,
    migrator: Arc<Migrator>,
    plan_arm: Option<ArmClient>,
    doctor: Arc<Doctor>,
    corruption: watch::Sender<Option<String>>,
}

impl Starter {
    /// Reads the files that the settings name.
    fn new(mut config: Config, mut deps: Dependencies) -> Result<Self, StartError> {
        config.limits.connections = descriptors::raise_and_fit(config.limits.connections);
        let metrics = Metrics::new(berth_host::now());
        let security = &config.security;
        let authenticates = security.tls.is_some() || security.access.is_some();
        let audit = AuditLog::start(
            security.audit_file.as_deref(),
            &config.node_name,
            authenticates,
            metrics.audit.clone(),
        )?;
        let mut tasks = Tasks::default();
        let loaded = Loaded::new(&config, &deps, &metrics, &audit, &mut tasks)?;
        deps.dial = loaded.tls.dial(deps.dial);
        tasks.spawn("role-file", Task::restartable(Arc::clone(&loaded.authenticator), Authenticator::run));
        tasks
            .spawn("hub-credentials", load::follow_hub_credentials(&config, loaded.hub_credentials.clone())?);
        let authenticator = Arc::clone(&loaded.authenticator);
        Ok(Self {
            access: AccessControl::new(
                authenticator,
                loaded.tls.grpc.tls.clone(),
                config.insecure,
                audit.clone(),
            ),
            hook: Hook::new(config.azure.hook_secret.clone(), Arc::clone(&metrics.hook)),
            health: Health::new(),
            stop: watch::Sender::new(false),
            listeners: Tasks::new(tasks.panics()),
            config,
            deps,
            loaded,
            metrics,
            audit,
            tasks,
        })
    }

    /// Binds all ports, and serves probes and metrics at once.
    fn bind(&mut self) -> Result<Ports, StartError> {
        let config = &self.config;
        let client = BoundPort::bind(config.listen)?;
        let peer = listener::listen(config.peer_listen)?;
        let http = listener::listen(config.http_listen)?;
        let hook = config.hook_listen.map(listener::listen).transpose()?;
        let addresses = Addresses {
            client: client.addr(),
            peer: local_addr(&peer)?,
            http: local_addr(&http)?,
            hook: hook.as_ref().map(local_addr).transpose()?,
        };
        let node = BerthNode {
            name: config.node_name.clone(),
            peer_addr: config.peer_addr(addresses.peer),
            client_addr: config.client_addr(addresses.client),
        };
        let context = http::HttpContext {
            metrics: Arc::clone(&self.metrics),
            health: self.health.clone(),
            hook: Arc::clone(&self.hook),
            client_addr: node.client_addr.clone(),
        };
        let sockets = match hook {
            Some(hook) => vec![(http, HttpRoutes::Monitoring), (hook, HttpRoutes::Hook)],
            None => vec![(http, HttpRoutes::All)],
        };
        for (socket, routes) in sockets {
            let listener = Listener::new(socket, self.loaded.tls.http.clone());
            let serving = http::serve(listener, routes, context.clone(), wait_for_stop(&self.stop));
            self.listeners.spawn("http-listener", Task::essential(serving));
        }
        Ok(Ports { client, peer, addresses, node })
    }

    async fn open_storage(&mut self, node: &BerthNode) -> Result<NodeStorage, StartError> {
        let storage = open::open(&self.config, &self.deps, node).await?;
        if storage.rebuilt {
            self.metrics.store.rebuilt.inc();
        }
        if storage.fell_back {
            self.metrics.store.fell_back.inc();
        }
        let metrics = self.metrics.monitor.clone();
        storage.log.observe_syncs(move |duration| metrics.record_log_sync(duration));
        Ok(storage)
    }

    /// Joins or forms the cluster. Also returns the listener for clients.
    async fn start_raft(
        &mut self,
        ports: Ports,
        storage: NodeStorage,
    ) -> Result<(Replica, TcpListener), StartError> {
        let Self { config, deps, metrics, .. } = self;
        let machine = storage.machine.handle();
        let view: Arc<dyn MachineView> = Arc::new(MachineAdaptor::new(machine.clone()));
        let options = RaftNodeOptions {
            start: config.start.clone(),
            node: ports.node,
            listener: ports.peer,
            security: self.loaded.tls.grpc.clone(),
            timing: Timing {
                heartbeat: config.raft.heartbeat,
                election_min: config.raft.election_min,
                election_max: config.raft.election_max,
                adaptive: config.raft.adaptive,
            },
            dial: Arc::clone(&deps.dial),
            clock: Arc::clone(&deps.clock),
            seed: ClusterSeed { cluster_id: super::open::random_uuid(), hash_key: berth_host::random() },
            audit: self.audit.clone(),
            snapshot_bytes_per_second: config.checkpoint.bytes_per_second,
            work: Arc::clone(&metrics.work),
            panics: self.tasks.panics().clone(),
        };
        let identity_store = storage.identity_store;
        let start = RaftNode::start(
            options,
            Arc::clone(&identity_store),
            storage.log.clone(),
            storage.machine,
            Arc::clone(&view),
        );
        let reporter = StartupReporter {
            reason: identity_store.startup_wait(),
            health: &self.health,
            metrics: &metrics.monitor,
            listeners: &mut self.listeners,
            security: &self.loaded.tls.grpc,
        };
        let (raft, clients) = reporter.run(ports.client, start).await?;
        let raft = Arc::new(raft?);

        let space = SpaceGate::default();
        let directory = Directory::new(DirectoryParts {
            node: NodeName { id: raft.id(), name: config.node_name.clone() },
            reader: machine.reader(),
            raft: Arc::clone(&raft),
            clock: Arc::clone(&deps.clock),
            space: space.clone(),
            work: Arc::clone(&metrics.work),
        });
        let leader_link = LeaderLink {
            raft: Arc::clone(&raft),
            identity_store,
            view,
            dial: Arc::clone(&deps.dial),
            channels: Default::default(),
        };
        let replica = Replica {
            raft,
            machine,
            log: storage.log,
            directory,
            space,
            leader_link,
            fell_back: storage.fell_back,
        };
        Ok((replica, clients))
    }

    /// Starts monitoring, backups, the upkeep of the store, and the leader's tasks.
    async fn spawn_tasks(&mut self, replica: &Replica) -> Result<Workers, StartError> {
        let Self { config, metrics, tasks, .. } = self;
        let Replica { raft, machine, directory, .. } = replica;
        let clock = &self.deps.clock;
        let monitor = Monitor::new(
            Arc::clone(raft),
            machine.clone(),
            directory.clone(),
            Arc::clone(&self.access),
            self.loaded.tls.certificates.clone(),
            (config.history_bytes, config.history_warn_hours),
        );
        // The disk task logs a failure.
        let _ = monitor.measure_disk(&replica.log).await;
        let shared = (Arc::clone(&monitor), Arc::clone(clock), metrics.monitor.clone());
        tasks.spawn(
            "monitor",
            Task::restartable(shared, |(monitor, clock, metrics)| monitor.run(clock, metrics)),
        );
        tasks.spawn("divergence-gate", Task::essential(Arc::clone(&monitor).stop_serving_if_diverged()));

        let backups =
            BackupSource::new(directory.clone(), Arc::clone(raft), machine.clone(), Arc::clone(clock));

        let fence = Arc::new(Fence::new(directory.clone(), Arc::clone(raft), Arc::clone(clock)));
        let node = NodeContext::new(
            directory.clone(),
            Arc::clone(raft),
            Arc::clone(clock),
            Arc::clone(&metrics.reconcile),
            Quotas(config.azure.quotas.clone()),
        );
        let reconciler = Reconciler::new(node, fence, Arc::clone(&self.loaded.azure_api));

        let scheduler = Scheduler::new(
            config,
            backups.clone(),
            directory.clone(),
            Arc::clone(clock),
            self.audit.clone(),
        )?;
        if let Some(scheduler) = scheduler {
            metrics.registry.register_collector(scheduler.state.clone());
            monitor.backups.get_or_init(|| scheduler.state.clone());
            let shared = (Arc::new(scheduler), reconciler.clone());
            tasks.spawn(
                "backups",
                Task::restartable(shared, |(scheduler, reconciler)| scheduler.run(reconciler)),
            );
        }

        let doctor =
            Arc::new(Doctor::new(reconciler.clone(), &config.azure, self.loaded.hub_credentials.clone())?);
        let migrator = Migrator::new(reconciler.clone(), Arc::clone(&doctor));
        let plan_arm = self.loaded.arm.as_ref().map(ArmClient::for_plans);
        monitor.migrator.get_or_init(|| Arc::clone(&migrator));

        let corruption = watch::Sender::new(None);
        let background = BackgroundTasks {
            fell_back: replica.fell_back,
            raft: Arc::clone(raft),
            machine: machine.clone(),
            log: replica.log.clone(),
            directory: directory.clone(),
            health: self.health.clone(),
            checkpoint: config.checkpoint,
            ballast_bytes: config.ballast_bytes,
            scrub_interval: config.scrub_interval,
            monitor: Arc::clone(&monitor),
            scrubs: metrics.scrubs.clone(),
            corruption: corruption.clone(),
            space: replica.space.clone(),
        };
        background.register_sampler(metrics, &migrator);
        background.spawn(tasks);
        let shared = (Arc::clone(raft), replica.log.clone());
        tasks.spawn(
            "sync-watchdog",
            Task::restartable(shared, |(raft, log)| watchdog::watch_syncs(raft, log)),
        );

        // These tasks run on every node, and work while it is the leader.
        let shared = (Arc::clone(raft), directory.clone(), config.history_bytes);
        let trim = Task::restartable(shared, |(raft, directory, bytes)| {
            history::trim_history(raft, directory, bytes)
        });
        tasks.spawn("history", trim);
        let moving = migrator.tasks(self.loaded.arm.take(), config.azure.traffic_margin, self.audit.clone());
        for (name, task) in reconciler.tasks(config.azure.sweep_every).into_iter().chain(moving) {
            tasks.spawn(name, task);
        }
        Ok(Workers { monitor, backups, reconciler, migrator, plan_arm, doctor, corruption })
    }

    /// Builds the API, and accepts clients.
    fn serve(
        self,
        replica: Replica,
        workers: Workers,
        clients: TcpListener,
        addresses: Addresses,
    ) -> Result<Node, StartError> {
        let Self { config, loaded, metrics, audit, access, hook, health, stop, mut listeners, tasks, .. } =
            self;
        let Replica { raft, machine, directory, leader_link, .. } = replica;
        let Workers { monitor, backups, reconciler, migrator, plan_arm, doctor, corruption } = workers;

        let api = Arc::new(Api::new(
            directory.clone(),
            reconciler.clone(),
            Arc::clone(&migrator),
            doctor,
            plan_arm,
            &config.azure,
            config.history_bytes,
        ));
        hook.serve(api.allocator());
        let cluster = ClusterApi::new(
            Api::clone(&api),
            directory.clone(),
            Arc::clone(&raft),
            machine.clone(),
            monitor,
            backups,
        );
        let routes = routes(&api, cluster, &health).with_audit(audit.clone());
        let leader_link: Arc<dyn listener::Upstream> = Arc::new(leader_link);
        let upstream = config.forward_to_leader.then_some(leader_link);
        let edge = listener::ClientEdge::new(&config.limits, &metrics.registry, routes, access, upstream);
        raft.set_forward_handlers(ForwardHandlers {
            internal: api.forward_handler(),
            public: edge.proxy_target(),
        });
        let serving = edge.serve(Listener::new(clients, loaded.tls.grpc), wait_for_stop(&stop));
        listeners.spawn("client-listener", Task::Essential(serving));
        Ok(Node {
            stalled: watchdog::start(&raft),
            raft,
            machine,
            directory,
            health,
            addresses,
            stop,
            listeners,
            tasks,
            corruption,
            reconciler,
            migrator,
            audit,
            _api: api,
        })
    }
}

/// Builds all gRPC services.
fn routes(api: &Arc<Api>, cluster: ClusterApi, health: &Health) -> listener::Services {
    let health = health.service();
    // Reflection keeps megabytes of descriptors, and most nodes never need it.
    rpc::services(api, &Arc::new(cluster))
        .with(|| Some(health))
        .with(|| health::reflection().build_v1().ok())
        .with(|| health::reflection().build_v1alpha().ok())
}

fn local_addr(listener: &TcpListener) -> Result<SocketAddr, StartError> {
    listener.local_addr().map_err(StartError::Listener)
}

fn wait_for_stop(stop: &watch::Sender<bool>) -> BoxFuture<'static, ()> {
    let mut stopping = stop.subscribe();
    // A dropped sender also means stop.
    Box::pin(async move { drop(stopping.wait_for(|stop| *stop).await) })
}
