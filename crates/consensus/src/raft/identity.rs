//! Stores this node's identity and checks the sender and receiver of peer calls.
//!
//! Each data directory has a random ID, its *incarnation*. The cluster permanently binds it to the node ID at
//! first contact. Peer calls carry an *envelope* with the cluster ID and the IDs and incarnations of both
//! nodes. The check rejects a wiped node that reuses its ID, a node of another cluster, and a different node
//! at a reused address. Any of them could otherwise vote twice or claim data that it does not have.
//!
//! A copy of a directory has the same incarnation. [`IdentityStore::check_not_copied`] detects it by a file's
//! creation time, which copying does not preserve.

mod file;
mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use berth_proto::internal::PeerEnvelope;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::watch;
use tonic::Status;
use tonic::metadata::{BinaryMetadataValue, MetadataMap};
use uuid::Uuid;

use self::file::{io_error, read, write};
pub use self::restore::{RestoredIdentity, read_identity, write_restored};
use berth_edge::listener::REJECTION_KEY;

use super::machine::MachineView;

const ENVELOPE_KEY: &str = "berth-peer-bin";
/// The reason sent to a removed node.
const REMOVED: &str = "removed";
/// Carries the current restore epoch when a superseded node is rejected.
const EPOCH_KEY: &str = "berth-current-epoch";
const FILE_NAME: &str = "IDENTITY";
/// The lock file is created with the directory and never replaced, so its creation time identifies the
/// original.
const LOCK_NAME: &str = "LOCK";
/// An operator creates this file to confirm that the directory was moved permanently.
const MOVED_NAME: &str = "MOVED";
/// Holds the evidence of a fork. An operator deletes this file to confirm that the node's history is the one to keep.
const FORKED_NAME: &str = "FORKED";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// Random ID of the data directory.
    pub incarnation: Uuid,
    pub name: String,
    pub node_id: Option<u64>,
    pub cluster: Option<Uuid>,
    /// True once the node has participated in Raft. From then on, an empty log means data loss.
    pub has_participated: bool,
    /// Creation time of the lock file in Unix nanoseconds, if known.
    pub created: Option<u64>,
    /// Last known peer addresses by node ID. The node uses them to recover lost state.
    pub peers: BTreeMap<u64, String>,
    /// 0 if the cluster was never restored.
    pub restore_epoch: u64,
    /// The higher restore epoch that a peer reported. If set, the node refuses to start.
    pub superseded_by: Option<u64>,
    /// Peer addresses of the nodes that this node superseded.
    pub former_peers: BTreeSet<String>,
    /// The incarnation of the restore's first node. It orders two restores of the same epoch.
    pub founder: Option<Uuid>,
    /// Set until a restored or recovered node has decided to serve. It is the restore epoch of the node's data.
    pub newcomer_from: Option<u64>,
    /// The peer address at which a newcomer has found its cluster serving. If set, the node refuses to start.
    pub yielded_to: Option<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("cannot {action} {path}: {source}")]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error(
        "{path} is damaged or was written by a newer Berth: {problem}. Restore it, or replace this node with an empty data directory and --join"
    )]
    Damaged { path: PathBuf, problem: String },
    #[error(
        "{path} shows that this data directory belongs to node {found:?}, not {expected:?}; use the \
         correct directory, or start with {}",
        berth_io::shell::option("--node-name", found)
    )]
    WrongName { path: PathBuf, found: String, expected: String },
    #[error(
        "{dir} is a copy of the data directory of node {name:?}, or was restored. If the original also \
         runs, both vote as one node and acknowledged writes can be lost. If the original is permanently \
         gone and this copy has all its data, create the file {moved} and restart. Otherwise start with \
         an empty data directory and --join"
    )]
    Copied {
        dir: PathBuf,
        name: String,
        /// The marker file that overrides this check.
        moved: PathBuf,
    },
    #[error(
        "this restored or recovered node has stopped, because its cluster already serves at {addr}. Its data is \
         unchanged. To join that cluster, move the data directory aside, and start with an empty one and {}. To \
         replace it, stop all its nodes, and run `berth recover` on this node's data directory",
        berth_io::shell::option("--join", addr)
    )]
    Yielded { addr: String },
    #[error("cannot start from {dir}: {rejection}")]
    Rejected { dir: PathBuf, rejection: PeerRejection },
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PeerRejection {
    /// The envelope is missing or malformed.
    #[error("the call carries no peer envelope")]
    NoEnvelope,
    #[error("the caller belongs to cluster {theirs}, this node to {ours}")]
    WrongCluster { ours: Uuid, theirs: Uuid },
    #[error("the call is addressed to node {addressee}, but this node's ID is {}", ours.map_or("not assigned yet".to_owned(), |id| id.to_string()))]
    WrongNode { ours: Option<u64>, addressee: u64 },
    /// The caller's incarnation differs from the recorded one.
    #[error(
        "node {from} is registered with data directory {known}, but the caller has {theirs}; a node that \
         lost its data must join again with --join"
    )]
    SenderIncarnation { from: u64, known: Uuid, theirs: Uuid },
    /// This node's incarnation differs from the recorded one.
    #[error(
        "this node is registered with data directory {known}, but has {ours}; its data was lost, so it \
         must join again with --join"
    )]
    ReceiverIncarnation { known: Uuid, ours: Uuid },
    #[error("node {from} was removed from the cluster")]
    Removed { from: u64 },
    #[error(
        "this node is superseded: its cluster was restored or recovered at restore epoch {current}, and its data \
         has epoch {ours}. Move its data directory aside, then start it with an empty one and --join"
    )]
    Superseded { ours: u64, current: u64 },
    #[error("the peer is superseded: it has restore epoch {theirs}, but the cluster has {current}")]
    PeerSuperseded { theirs: u64, current: u64 },
    /// This node has no cluster yet, and the caller is not an expected founder.
    #[error("this node belongs to no cluster and does not expect node {from}")]
    UnexpectedCaller { from: u64 },
}

/// The sender of a call with a valid envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerCaller {
    pub id: u64,
    /// False if the caller has not applied this node's admission entry.
    pub knows_our_incarnation: bool,
}

/// Persists the identity and checks peer calls against it.
pub struct IdentityStore {
    path: PathBuf,
    identity: Mutex<Identity>,
    /// Until this node has a cluster, it adopts the cluster ID of any of these callers.
    founders: Mutex<Vec<u64>>,
    /// Set when a peer reports that this node is removed, superseded or registered with another incarnation.
    expulsion: watch::Sender<Option<PeerRejection>>,
    startup_wait: watch::Sender<Option<String>>,
    stored_fork: Option<String>,
}

/// Reads the identity in `dir`, if it has one. Fails if the node `name` must not use it. Blocking.
pub fn check_identity(dir: &Path, name: &str) -> Result<Option<Identity>, IdentityError> {
    let path = dir.join(FILE_NAME);
    match read(&path)? {
        Some(found) if found.name != name => {
            Err(IdentityError::WrongName { path, found: found.name, expected: name.to_owned() })
        }
        Some(Identity { yielded_to: Some(addr), .. }) => Err(IdentityError::Yielded { addr }),
        Some(Identity { superseded_by: Some(current), restore_epoch: ours, .. }) => {
            let rejection = PeerRejection::Superseded { ours, current };
            Err(IdentityError::Rejected { dir: dir.to_path_buf(), rejection })
        }
        found => Ok(found),
    }
}

impl IdentityStore {
    /// Reads the identity in `dir`, or creates one with the random `incarnation`.
    pub fn open(dir: &Path, name: &str, incarnation: Uuid) -> Result<Self, IdentityError> {
        let path = dir.join(FILE_NAME);
        let identity = match check_identity(dir, name)? {
            Some(found) => found,
            None => {
                let new = Identity { incarnation, name: name.to_owned(), ..Identity::default() };
                write(&path, &new)?;
                new
            }
        };
        Ok(Self {
            path,
            identity: Mutex::new(identity),
            founders: Mutex::default(),
            expulsion: watch::Sender::new(None),
            startup_wait: watch::Sender::new(None),
            stored_fork: file::read_fork(&dir.join(FORKED_NAME))?,
        })
    }

    /// Returns the evidence of a fork that an earlier process stored.
    pub(super) fn stored_fork(&self) -> Option<String> {
        self.stored_fork.clone()
    }

    /// Stores the evidence of a fork. Blocking.
    pub(super) fn store_fork(&self, evidence: &str) -> Result<(), IdentityError> {
        file::write_text(&self.path.with_file_name(FORKED_NAME), &format!("{evidence}\n"))
    }

    /// Fails if the data directory is a copy.
    ///
    /// Moving the directory within its file system or mounting it elsewhere is allowed. The check passes if
    /// the file system does not record creation times.
    pub fn check_not_copied(&self) -> Result<(), IdentityError> {
        let dir = self.path.parent().unwrap_or(Path::new("."));
        let created = fs::metadata(dir.join(LOCK_NAME)).and_then(|lock| lock.created()).ok();
        let created = created.and_then(|created| created.duration_since(UNIX_EPOCH).ok());
        let Some(created) = created.and_then(|created| u64::try_from(created.as_nanos()).ok()) else {
            return Ok(());
        };
        let moved = dir.join(MOVED_NAME);
        let was_moved = moved.exists();
        let identity = self.identity();
        if identity.created.is_some_and(|known| known != created) && !was_moved {
            return Err(IdentityError::Copied { dir: dir.to_path_buf(), name: identity.name, moved });
        }
        self.update(|identity| identity.created = Some(created))?;
        if was_moved {
            // The marker confirms only this move.
            fs::remove_file(&moved).map_err(|source| io_error("remove", &moved, source))?;
        }
        Ok(())
    }

    /// Records an expulsion if a peer's error says that this node is removed or superseded.
    pub fn detect_removal(&self, status: &Status) {
        let value = |key: &str| status.metadata().get(key).and_then(|value| value.to_str().ok());
        let identity = self.identity();
        if let Some(epoch) = value(EPOCH_KEY).and_then(|epoch| epoch.parse().ok()) {
            let _ = self.check_epoch(identity.cluster, epoch, None);
        } else if let (Some(REMOVED), Some(from)) = (value(REJECTION_KEY), identity.node_id) {
            self.expulsion.send_replace(Some(PeerRejection::Removed { from }));
        }
    }

    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity.lock().clone()
    }

    /// Returns a peer's last known address.
    #[must_use]
    pub fn peer_addr(&self, id: u64) -> Option<String> {
        self.identity.lock().peers.get(&id).cloned()
    }

    /// Watches for the cluster to reject this node permanently. The node must then stop.
    #[must_use]
    pub fn expulsion(&self) -> watch::Receiver<Option<PeerRejection>> {
        self.expulsion.subscribe()
    }

    /// Watches the reason why bootstrapping or joining has not finished.
    #[must_use]
    pub fn startup_wait(&self) -> watch::Receiver<Option<String>> {
        self.startup_wait.subscribe()
    }

    /// Returns whether the reason changed.
    pub(super) fn set_startup_wait(&self, reason: Option<&str>) -> bool {
        self.startup_wait.send_if_modified(|current| {
            std::mem::replace(current, reason.map(str::to_owned)).as_deref() != reason
        })
    }

    /// Updates the identity and syncs it to disk. On error, the identity in memory is unchanged.
    pub fn update(&self, change: impl FnOnce(&mut Identity)) -> Result<(), IdentityError> {
        let mut identity = self.identity.lock();
        let mut changed = identity.clone();
        change(&mut changed);
        if changed != *identity {
            write(&self.path, &changed)?;
            *identity = changed;
        }
        Ok(())
    }

    /// Sets the nodes whose cluster ID this node may adopt.
    pub fn expect_founders(&self, founders: Vec<u64>) {
        *self.founders.lock() = founders;
    }

    /// Adds the envelope for a call to node `to`.
    pub fn add_envelope(&self, to: u64, view: &dyn MachineView, metadata: &mut MetadataMap) {
        let envelope = {
            let identity = self.identity.lock();
            PeerEnvelope {
                cluster: uuid_bytes(identity.cluster.or_else(|| view.cluster_id())),
                from: identity.node_id.unwrap_or_default(),
                to,
                from_incarnation: uuid_bytes(Some(identity.incarnation)),
                to_incarnation: uuid_bytes(view.incarnation_of(to)),
                restore_epoch: identity.restore_epoch,
            }
        };
        let value = BinaryMetadataValue::from_bytes(&envelope.encode_to_vec());
        metadata.insert_bin(ENVELOPE_KEY, value);
    }

    /// Checks the envelope of an incoming call. A failure carries [`REJECTION_KEY`].
    pub fn check(&self, metadata: &MetadataMap, view: &dyn MachineView) -> Result<PeerCaller, Status> {
        let envelope = metadata
            .get_bin(ENVELOPE_KEY)
            .and_then(|value| value.to_bytes().ok())
            .and_then(|bytes| PeerEnvelope::decode(bytes).ok())
            .ok_or_else(|| rejection_status(&PeerRejection::NoEnvelope))?;
        self.check_envelope(&envelope, view).map_err(|rejection| {
            if let PeerRejection::ReceiverIncarnation { .. } = &rejection {
                self.expulsion.send_replace(Some(rejection.clone()));
            }
            rejection_status(&rejection)
        })?;
        Ok(PeerCaller { id: envelope.from, knows_our_incarnation: !envelope.to_incarnation.is_empty() })
    }

    fn check_envelope(&self, envelope: &PeerEnvelope, view: &dyn MachineView) -> Result<(), PeerRejection> {
        let identity = self.identity.lock().clone();
        let from = envelope.from;
        let theirs = read_uuid(&envelope.cluster).ok_or(PeerRejection::NoEnvelope)?;
        let sender = read_uuid(&envelope.from_incarnation).ok_or(PeerRejection::NoEnvelope)?;
        if let Some(ours) = identity.cluster.filter(|&ours| ours != theirs) {
            return Err(PeerRejection::WrongCluster { ours, theirs });
        }
        // Compare epochs first. A superseded caller has outdated incarnations, which must not stop this node.
        self.check_epoch(Some(theirs), envelope.restore_epoch, None)?;
        if identity.node_id != Some(envelope.to) {
            return Err(PeerRejection::WrongNode { ours: identity.node_id, addressee: envelope.to });
        }
        let ours = identity.incarnation;
        if let Some(known) = read_uuid(&envelope.to_incarnation).filter(|&known| known != ours) {
            return Err(PeerRejection::ReceiverIncarnation { known, ours });
        }
        if let Some(known) = view.incarnation_of(from).filter(|&known| known != sender) {
            return Err(PeerRejection::SenderIncarnation { from, known, theirs: sender });
        }
        if identity.cluster.is_none() {
            if !self.founders.lock().contains(&from) || envelope.restore_epoch != 0 {
                return Err(PeerRejection::UnexpectedCaller { from });
            }
            // Persist the cluster ID before accepting the call, so that it survives a crash.
            self.update(|identity| identity.cluster = Some(theirs)).map_err(|error| {
                tracing::error!(%error, "cannot store the cluster ID");
                PeerRejection::UnexpectedCaller { from }
            })?;
        }
        Ok(())
    }
}

/// Encodes an optional UUID. `None` becomes empty bytes.
#[must_use]
pub fn uuid_bytes(uuid: Option<Uuid>) -> bytes::Bytes {
    uuid.map_or_else(bytes::Bytes::new, |uuid| bytes::Bytes::copy_from_slice(uuid.as_bytes()))
}

/// Decodes a UUID. Returns `None` for empty or malformed bytes.
#[must_use]
pub fn read_uuid(bytes: &[u8]) -> Option<Uuid> {
    Uuid::from_slice(bytes).ok()
}

pub type SharedIdentity = Arc<IdentityStore>;

#[must_use]
pub fn rejection_status(rejection: &PeerRejection) -> Status {
    let mut status = Status::permission_denied(rejection.to_string());
    let reason = match rejection {
        PeerRejection::NoEnvelope => "no-envelope",
        PeerRejection::WrongCluster { .. } => "cluster",
        PeerRejection::WrongNode { .. } => "node",
        PeerRejection::SenderIncarnation { .. } => "sender",
        PeerRejection::ReceiverIncarnation { .. } => "receiver",
        PeerRejection::Removed { .. } => REMOVED,
        PeerRejection::Superseded { .. } => "superseded",
        PeerRejection::PeerSuperseded { current, .. } => {
            status.metadata_mut().insert(EPOCH_KEY, (*current).into());
            // This reason also stops releases that do not know restore epochs.
            REMOVED
        }
        PeerRejection::UnexpectedCaller { .. } => "unexpected",
    };
    status.metadata_mut().insert(REJECTION_KEY, tonic::metadata::MetadataValue::from_static(reason));
    status
}

#[cfg(test)]
mod tests;
