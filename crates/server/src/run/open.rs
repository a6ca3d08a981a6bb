//! Opens a data directory: lock, identity, log and checkpoint pages. Fetches the pages from a peer if they
//! are lost.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use berth_consensus::raft::MachineAdaptor;
use berth_consensus::raft::identity::{IdentityError, SharedIdentity};
use berth_consensus::raft::{Clock, Dial, RaftStartError, SystemClock, TcpDial};
use berth_edge::listener::ListenError;
use berth_reconcile::AzureApi;
use berth_store::disk::{DataDir, DiskError, Replacement};
use berth_store::log::{LogError, LogStore, PurgeGate};
use berth_store::machine::{InstallError, Machine, MachineOptions, OpenError};
use berth_store::raft::{BerthNode, LogId};
use uuid::Uuid;

use crate::config::Config;

const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(10);

/// External dependencies that tests can replace.
#[derive(Clone)]
pub struct Dependencies {
    pub clock: Arc<dyn Clock>,
    pub dial: Arc<dyn Dial>,
    pub machine: MachineOptions,
    /// Replaces the Azure client. `None` uses the one that the configuration describes.
    pub azure_api: Option<Arc<dyn AzureApi>>,
}

impl Default for Dependencies {
    fn default() -> Self {
        Self {
            clock: Arc::new(SystemClock),
            dial: Arc::new(TcpDial),
            machine: MachineOptions::default(),
            azure_api: None,
        }
    }
}

/// Returns a UUID without a time, for a cluster or an incarnation of a node.
pub(super) fn random_uuid() -> Uuid {
    uuid::Builder::from_random_bytes(berth_host::random()).into_uuid()
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Listen(#[from] ListenError),
    #[error("cannot use a listener: {0}")]
    Listener(io::Error),
    #[error(transparent)]
    Tls(#[from] berth_auth::tls::TlsError),
    #[error(transparent)]
    AccessFile(#[from] berth_edge::access::AccessFileError),
    #[error(transparent)]
    AuditFile(#[from] berth_edge::audit::AuditFileError),
    /// The data directory is locked, unreadable, or damaged in a way that peers cannot repair.
    #[error(transparent)]
    Disk(#[from] DiskError),
    /// The identity file is unreadable or belongs to another node.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error(transparent)]
    Log(#[from] LogError),
    /// The checkpoint is damaged, and neither the log nor a peer can replace it.
    #[error(
        "DATA_LOSS: the pages of `{dir}` are damaged ({damage}) and {cause}. The damaged files are kept \
         {location}. This node does not start empty. If no other node has the data, use `berth restore`"
    )]
    PagesLost {
        dir: String,
        damage: String,
        /// The reason that recovery failed.
        cause: String,
        /// Location of the damaged files.
        location: &'static str,
    },
    #[error(transparent)]
    Machine(#[from] OpenError),
    #[error(transparent)]
    Raft(#[from] RaftStartError),
    #[error(
        "`berth restore` or `berth recover` was interrupted in {0}; repeat that command, then start the node"
    )]
    UnfinishedRestore(String),
    #[error("opening the data directory failed: {0}")]
    Opening(String),
    #[error("invalid settings in [azure]: {0}")]
    Azure(#[from] berth_azure::EndpointError),
    /// Only [`Node::check`](super::Node::check) returns this.
    #[error("the credential in `{setting}` is unusable: {source}")]
    Credential { setting: &'static str, source: berth_azure::CredentialError },
}

/// An opened data directory.
pub(super) struct NodeStorage {
    pub(super) identity_store: SharedIdentity,
    pub(super) log: LogStore,
    pub(super) machine: Machine,
    /// True if the pages were rebuilt from the log or fetched from a peer.
    pub(super) rebuilt: bool,
    /// True if the latest checkpoint was damaged and the previous one was used.
    pub(super) fell_back: bool,
}

pub(super) async fn open(
    config: &Config,
    deps: &Dependencies,
    local_node: &BerthNode,
) -> Result<NodeStorage, StartError> {
    let (data_dir, name) = (config.data_dir.clone(), local_node.name.clone());
    let incarnation = random_uuid();
    let mut options = deps.machine.clone();
    options.bytes_per_second = options.bytes_per_second.or(config.checkpoint.bytes_per_second);
    let files = berth_host::spawn_blocking(move || open_files(&data_dir, &name, incarnation, options)).await;
    let files = files.map_err(opening_panicked)??;
    let LocalStorage { identity_store, log, machine, damage, rebuilt, fell_back } = files;
    let machine = match damage {
        None => machine,
        Some(damage) => {
            let (purged, identity_store) = (log.purged(), Arc::clone(&identity_store));
            restore_from_peer(machine, purged, identity_store, deps, &damage, &config.data_dir).await?
        }
    };
    let applied = machine.handle().reader().position().borrow().applied;
    if let Some(applied) = applied {
        // Do this on every start, because the previous run may have crashed right after it fetched the pages.
        log.truncate_diverged(applied).await.map_err(|e| StartError::Opening(e.to_string()))?;
    }
    Ok(NodeStorage { identity_store, log, machine, rebuilt, fell_back })
}

struct LocalStorage {
    identity_store: SharedIdentity,
    log: LogStore,
    machine: Machine,
    /// Set if the pages are lost and the log alone cannot rebuild them.
    damage: Option<String>,
    rebuilt: bool,
    fell_back: bool,
}

fn open_files(
    data_dir: &std::path::Path,
    name: &str,
    incarnation: Uuid,
    options: MachineOptions,
) -> Result<LocalStorage, StartError> {
    let dir = Arc::new(lock(data_dir)?);
    check_restore_finished(data_dir)?;
    tracing::debug!(dir = %dir.path().display(), "opening the data directory");
    if dir.make_room_to_start()? {
        tracing::warn!("the disk is full; released any reserved space in order to start");
    }
    let identity_store =
        Arc::new(berth_consensus::raft::identity::IdentityStore::open(dir.path(), name, incarnation)?);
    identity_store.check_not_copied()?;
    let log = LogStore::open(&dir.path().join("log"), PurgeGate::closed())?;
    tracing::debug!(last = index(log.last()), "opened the log");
    match Machine::open(&dir, &log, options.clone()) {
        Ok((machine, report)) => {
            if let Some(damage) = &report.fell_back {
                tracing::warn!(
                    damage,
                    "the newest checkpoint is damaged; recovering from the previous checkpoint and the log"
                );
            }
            tracing::info!(
                generation = report.generation,
                index = index(report.position),
                "opened the pages"
            );
            let fell_back = report.fell_back.is_some();
            Ok(LocalStorage { identity_store, log, machine, damage: None, rebuilt: false, fell_back })
        }
        Err(error) if error.is_damage() => {
            let damage = error.to_string();
            // A complete log can be replayed. After a purge, only peers have the missing state.
            let is_log_complete =
                log.purged().is_none() && !log.is_blank() && log.unreachable_from(None).is_none();
            if !is_log_complete && identity_store.identity().peers.is_empty() {
                // Leave the files in place: no replacement exists, and the error may be transient, such as a
                // slow disk.
                let (dir, cause) =
                    (data_dir.display().to_string(), "no other node is known to have a copy".to_owned());
                return Err(StartError::PagesLost { dir, damage, cause, location: "in place" });
            }
            if matches!(error, OpenError::Gap { pages: None, .. } | OpenError::Lost { pages: None, .. }) {
                // An earlier start has already quarantined the damaged files.
                tracing::error!(damage, "the pages are lost");
            } else {
                let kept = dir.quarantine()?.dir.map(|path| path.display().to_string());
                tracing::error!(
                    damage,
                    kept,
                    "the pages are damaged; moved them to quarantine, replacing any earlier quarantine"
                );
            }
            let machine = Machine::open_for_rebuild(&dir, &log, options)?;
            let damage = (!is_log_complete).then_some(damage);
            Ok(LocalStorage { identity_store, log, machine, damage, rebuilt: true, fell_back: false })
        }
        Err(error) => Err(error.into()),
    }
}

pub(super) fn check_restore_finished(data_dir: &std::path::Path) -> Result<(), StartError> {
    match Replacement::is_unfinished(data_dir) {
        true => Err(StartError::UnfinishedRestore(data_dir.display().to_string())),
        false => Ok(()),
    }
}

/// Locks the data directory. Retries briefly, because a node that has just stopped in this process may still
/// hold the lock.
#[expect(clippy::disallowed_methods, reason = "the holder of the lock runs in real time")]
fn lock(data_dir: &std::path::Path) -> Result<DataDir, DiskError> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match DataDir::lock(data_dir) {
            Err(DiskError::InUse { .. }) if Instant::now() < deadline => std::thread::sleep(LOCK_RETRY_DELAY),
            locked => return locked,
        }
    }
}

/// Returns the log index, or 0 before the first entry.
fn index(position: Option<LogId>) -> u64 {
    position.map_or(0, |id| id.index)
}

/// Fetches a checkpoint from a peer before Raft starts. The log and the vote are kept, because other nodes
/// rely on them.
///
/// The checkpoint must reach `purged`, where the local log begins.
async fn restore_from_peer(
    mut machine: Machine,
    purged: Option<LogId>,
    identity_store: SharedIdentity,
    deps: &Dependencies,
    damage: &str,
    data_dir: &std::path::Path,
) -> Result<Machine, StartError> {
    let view: Arc<dyn berth_consensus::raft::MachineView> = Arc::new(MachineAdaptor::new(machine.handle()));
    let lost = |cause: String| StartError::PagesLost {
        dir: data_dir.display().to_string(),
        damage: damage.to_owned(),
        cause,
        location: "in quarantine",
    };
    let links = berth_consensus::raft::network::PeerLinks::new(
        Arc::clone(&deps.dial),
        identity_store,
        Arc::clone(&view),
        None,
    );
    let (meta, handle) = berth_consensus::raft::bootstrap::fetch_checkpoint(&links, &*view, purged)
        .await
        .map_err(|error| lost(error.to_string()))?;
    let position = meta.last_log_id;
    let machine = berth_host::spawn_blocking(move || machine.adopt(&meta, &handle).map(|()| machine))
        .await
        .map_err(opening_panicked)?
        .map_err(|error| match error {
            InstallError::UnsupportedLevel(cause) => StartError::Machine(OpenError::UnsupportedLevel(cause)),
            error => lost(error.to_string()),
        })?;
    tracing::info!(index = index(position), "the pages were rebuilt from a peer");
    Ok(machine)
}

/// Omits the panic's message, which could quote a secret.
fn opening_panicked(error: tokio::task::JoinError) -> StartError {
    StartError::Opening(std::io::Error::from(error).to_string())
}
