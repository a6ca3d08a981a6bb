//! `Hello` calls, which identify the node at an address.

use std::sync::Arc;
use std::time::Duration;

use berth_auth::tls::Tls;
use berth_proto::internal as pb;
use futures_util::future::BoxFuture;
use tonic::{Code, Status};

use super::{Client, Lane, PeerLinks, with_timeout};
use crate::raft::dial::{Dial, TcpDial, TlsDial, lazy_channel, warn_unauthenticated};
use crate::raft::identity::{read_uuid, rejection_status, uuid_bytes};

const HELLO_TIMEOUT: Duration = Duration::from_secs(1);

/// Queries the node at a peer address from outside the cluster. The call has no effect on the node.
///
/// Fails with `UNAUTHENTICATED` if a node runs there but cannot be queried with `tls`.
pub fn probe_peer(addr: &str, tls: Option<Tls>) -> BoxFuture<'_, Result<pb::HelloResponse, Status>> {
    Box::pin(async move {
        // Every running node responds to a plain call, whatever the state of the certificates.
        match (probe_with(Arc::new(TcpDial), addr).await, tls) {
            (Err(status), Some(tls)) if status.code() == Code::Unauthenticated => {
                let dial = TlsDial { inner: Arc::new(TcpDial), tls, allows_plain: false };
                probe_with(Arc::new(dial), addr)
                    .await
                    .map_err(|status| Status::unauthenticated(status.message()))
            }
            (result, _) => result,
        }
    })
}

async fn probe_with(dial: Arc<dyn Dial>, addr: &str) -> Result<pb::HelloResponse, Status> {
    let mut client = Client::new(lazy_channel(&dial, addr).map_err(Status::invalid_argument)?);
    with_timeout(2 * dial.timeout(), client.hello(pb::HelloRequest::default())).await
}

impl PeerLinks {
    /// Exchanges identities with the node at `addr`. Fails if either node is superseded.
    pub async fn hello(&self, addr: &str) -> Result<pb::HelloResponse, Status> {
        self.hello_on(Lane::Control, addr).await
    }

    /// Tells a node of the cluster before its restore, if one still has `addr`, that it is superseded.
    pub(in crate::raft) async fn hello_former_peer(&self, addr: &str) {
        let _ = self.hello_on(Lane::FormerPeers, addr).await;
    }

    /// Like [`probe_peer`], with this node's credentials.
    pub(in crate::raft) async fn probe(&self, addr: &str) -> Option<pb::HelloResponse> {
        let mut client = self.client(addr, Lane::FormerPeers).ok()?;
        with_timeout(HELLO_TIMEOUT, client.hello(pb::HelloRequest::default())).await.ok()
    }

    async fn hello_on(&self, lane: Lane, addr: &str) -> Result<pb::HelloResponse, Status> {
        let identity = self.identity_store.identity();
        let request = pb::HelloRequest {
            name: identity.name,
            incarnation: uuid_bytes(Some(identity.incarnation)),
            cluster: uuid_bytes(identity.cluster),
            restore_epoch: identity.restore_epoch,
            founder: uuid_bytes(identity.founder),
            peer_addr: self.addresses.advertised(),
            applied_index: self.detector.applied().map(|applied| applied.index),
        };
        let mut client = self.client(addr, lane).map_err(Status::invalid_argument)?;
        let hello = with_timeout(HELLO_TIMEOUT, client.hello(request)).await.inspect_err(|status| {
            if status.code() == Code::Unauthenticated && lane != Lane::FormerPeers {
                warn_unauthenticated(addr, status.message());
            }
        })?;
        self.identity_store
            .check_epoch(read_uuid(&hello.cluster), hello.restore_epoch, read_uuid(&hello.founder))
            .map_err(|rejection| rejection_status(&rejection))?;
        Ok(hello)
    }

    /// Queries member `id` at its registered address, or at its new address if it has moved.
    pub async fn hello_member(&self, id: u64, registered: &str) -> Option<pb::HelloResponse> {
        let moved = self.addresses.moved(id);
        self.hello_member_at(id, moved.as_deref().unwrap_or(registered)).await
    }

    /// Returns `None` unless the node at `addr` is member `id` with its registered data directory.
    ///
    /// Compares the two replicas, so every poll of a member also checks for divergence.
    pub(in crate::raft) async fn hello_member_at(&self, id: u64, addr: &str) -> Option<pb::HelloResponse> {
        let hello = self.hello(addr).await.ok()?;
        // A founder has no cluster ID before the first election.
        let cluster = read_uuid(&hello.cluster);
        let is_member = hello.node_id == Some(id)
            && (cluster.is_none() || cluster == self.identity_store.identity().cluster)
            && self.view.incarnation_of(id).is_none_or(|known| Some(known) == read_uuid(&hello.incarnation));
        if !is_member {
            return None;
        }
        self.detector.compare_hello(id, &hello, self.view.as_ref());
        if hello.stalled {
            self.stalled_members.lock().insert(id);
        } else {
            self.stalled_members.lock().remove(&id);
        }
        Some(hello)
    }
}
