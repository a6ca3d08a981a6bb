//! Restore epochs. A restored cluster keeps its ID and supersedes all nodes that have a lower epoch.

use std::cmp::Ordering;
use std::path::Path;

use uuid::Uuid;

use super::{FILE_NAME, Identity, IdentityError, IdentityStore, PeerRejection, file};
use crate::raft::membership::NODES_MAX;

/// The identity of the first node of a restored or recovered cluster.
#[derive(Clone, Debug)]
pub struct RestoredIdentity {
    pub name: String,
    pub node_id: u64,
    pub incarnation: Uuid,
    pub cluster: Uuid,
    pub restore_epoch: u64,
    /// Peer addresses of the superseded nodes, most recent first.
    pub former_peers: Vec<String>,
    /// See [`Identity::newcomer_from`]. A copy with a new cluster ID has no rival.
    pub newcomer_from: Option<u64>,
}

/// Reads the identity of a data directory, even a superseded one. Returns `None` if it has none.
pub fn read_identity(dir: &Path) -> Result<Option<Identity>, IdentityError> {
    file::read(&dir.join(FILE_NAME))
}

/// Atomically replaces the identity of a data directory.
pub fn write_restored(dir: &Path, restored: RestoredIdentity) -> Result<(), IdentityError> {
    let identity = Identity {
        incarnation: restored.incarnation,
        name: restored.name,
        node_id: Some(restored.node_id),
        cluster: Some(restored.cluster),
        has_participated: true,
        restore_epoch: restored.restore_epoch,
        former_peers: restored.former_peers.into_iter().take(NODES_MAX).collect(),
        founder: Some(restored.incarnation),
        newcomer_from: restored.newcomer_from,
        ..Identity::default()
    };
    file::write(&dir.join(FILE_NAME), &identity)
}

impl IdentityStore {
    /// Fails if this node or the peer is superseded. A peer with a higher epoch stops this node permanently.
    ///
    /// The higher `founder` wins a tie, if both are known. Epochs of other clusters are ignored.
    pub fn check_epoch(
        &self,
        cluster: Option<Uuid>,
        theirs: u64,
        founder: Option<Uuid>,
    ) -> Result<(), PeerRejection> {
        let (ours, superseded_by, founders) = {
            let identity = self.identity.lock();
            if cluster.is_none() || cluster != identity.cluster {
                return Ok(());
            }
            (identity.restore_epoch, identity.superseded_by, identity.founder.zip(founder))
        };
        let order =
            ours.cmp(&theirs).then(founders.map_or(Ordering::Equal, |(ours, theirs)| ours.cmp(&theirs)));
        let current = theirs.max(superseded_by.unwrap_or(ours));
        if order.is_lt() || superseded_by.is_some() {
            if let Err(error) = self.update(|identity| identity.superseded_by = Some(current)) {
                tracing::error!(%error, "cannot record that this node is superseded");
            }
            let rejection = PeerRejection::Superseded { ours, current };
            self.expulsion.send_replace(Some(rejection.clone()));
            return Err(rejection);
        }
        if order.is_gt() { Err(PeerRejection::PeerSuperseded { theirs, current }) } else { Ok(()) }
    }
}
