//! `ClusterService`: status, membership changes and state digests.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::{Directory, FreshSnapshot};
use berth_consensus::raft::RaftNode;
use berth_edge::scan_pool;
use berth_proto::convert::{Consistency, Envelope, duration_message};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_store::machine::MachineHandle;
use berth_store::raft::LogId;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::Api;
use crate::backup::source::BackupSource;
use crate::monitor::Monitor;

/// Number of hubs, and of stamps, in a status response.
const FULLEST_MAX: usize = 3;

#[derive(Clone)]
pub struct ClusterApi {
    api: Api,
    directory: Directory,
    raft: Arc<RaftNode>,
    machine: MachineHandle,
    monitor: Arc<Monitor>,
    backups: BackupSource,
    started: Instant,
}

impl ClusterApi {
    pub fn new(
        api: Api,
        directory: Directory,
        raft: Arc<RaftNode>,
        machine: MachineHandle,
        monitor: Arc<Monitor>,
        backups: BackupSource,
    ) -> Self {
        Self { api, directory, raft, machine, monitor, backups, started: Instant::now() }
    }

    /// Builds a header for the latest local state, with no age bound.
    fn local_header(&self) -> v1::ResponseHeader {
        let (snapshot, role) = (self.directory.newest(), self.raft.role());
        self.api.header(&FreshSnapshot { snapshot, age_bound: Duration::MAX, role })
    }

    fn local_status(&self) -> v1::StatusResponse {
        let status = self.raft.status();
        let snapshot = self.directory.newest();
        let cluster = snapshot.cluster();
        let last = status.last_index.unwrap_or(0);
        let (disk, levels) = (self.machine.disk_stats(), self.machine.feature_levels());
        let observed = self.monitor.observe();
        let places = observed.places.chunk_by(|a, b| a.kind == b.kind);
        let nodes = status.members.iter().map(|member| {
            let health = observed.nodes.iter().find(|node| node.id == member.id);
            let unreachable_for = health.and_then(|node| node.unreachable_for);
            let role = match (status.leader == Some(member.id), member.voter) {
                (true, _) => v1::NodeRole::Leader,
                (false, true) => v1::NodeRole::Follower,
                (false, false) => v1::NodeRole::Learner,
            };
            // Only the leader tracks replication progress. Its own match index is its last log index.
            let matched =
                if member.id == status.id { Some(last) } else { member.matched.map(|id| id.index()) };
            let matched_index = matched.filter(|_| status.is_leader);
            v1::Node {
                id: member.id,
                name: member.node.name.clone(),
                peer_address: member.node.peer_addr.clone(),
                client_address: member.node.client_addr.clone(),
                role: role as i32,
                voter: member.voter,
                matched_index,
                lag: matched_index.map(|matched| last.saturating_sub(matched)),
                last_contact: unreachable_for.or(member.response_age).map(duration_message),
                unreachable: unreachable_for.is_some(),
                security: health.and_then(|node| node.security.clone()),
                clock_offset_ms: health.and_then(|node| node.clock_offset_ms),
                free_bytes: health.and_then(|node| node.space).map(|(free, _)| free),
            }
        });
        let index = |position: Option<LogId>| position.map_or(0, |id| id.index());
        v1::StatusResponse {
            header: Some(self.local_header()),
            cluster_id: cluster.map_or_else(String::new, |cluster| cluster.id.to_string()),
            node_id: status.id,
            leader_id: status.leader.unwrap_or(0),
            term: status.term,
            last_log_index: last,
            committed_index: index(status.committed),
            applied_index: index(self.directory.position().applied),
            checkpoint_index: index(status.snapshot),
            devices: snapshot.device_count(),
            nodes: nodes.collect(),
            disk: Some(v1::DiskUsage {
                pages_bytes: disk.disk_bytes,
                log_bytes: self.monitor.disk.log_bytes(),
                free_bytes: self.monitor.disk.free_space().map_or(0, |free| free.free_bytes),
                live_bytes: snapshot.live_bytes(),
            }),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            feature_level: levels.active,
            known_feature_level: levels.supported,
            serving_reads: observed.serving_reads,
            serving_writes: observed.serving_writes,
            conditions: observed.conditions,
            leader_changes: observed.leader_changes,
            since_leader_change: observed.since_leader_change.map(duration_message),
            fullest: places.flat_map(|places| places.iter().take(FULLEST_MAX).cloned()).collect(),
            migrations: observed.migrations,
            backup: self.monitor.backups.get().map(|state| state.status()),
            history: self.api.history_extent(&snapshot),
            restore_epoch: cluster.map_or(0, |cluster| cluster.restore_epoch.into()),
            uptime: Some(duration_message(self.started.elapsed())),
        }
    }

    async fn compute_digest(&self, request: v1::DigestRequest) -> Result<v1::DigestResponse, ApiError> {
        let fresh = self.directory.read(Consistency::from_message(request.consistency.as_ref())?).await?;
        let header = self.api.header(&fresh);
        let snapshot = fresh.snapshot;
        let recount = match request.recount.then(|| snapshot.clone()) {
            Some(snapshot) => Some(scan_pool::run_long(move || snapshot.recount()).await?),
            None => None,
        };
        let digest = format!("{:032x}", snapshot.digest());
        Ok(v1::DigestResponse {
            header: Some(header),
            applied_index: snapshot.meta().applied.map_or(0, |id| id.index()),
            devices: snapshot.device_count(),
            recount: recount.map(|recount| v1::Recount {
                digest: digest.clone(),
                devices: snapshot.device_count(),
                agrees: recount.is_ok(),
                disagreements: recount.err().map(|error| error.to_string()).into_iter().collect(),
            }),
            digest,
        })
    }
}

/// The handlers of `ClusterService`.
impl ClusterApi {
    pub(super) async fn backup(
        &self,
        request: Request<v1::BackupRequest>,
    ) -> Result<Response<super::backup::BackupStream>, Status> {
        Ok(Response::new(super::backup::start(self.backups.clone(), request.into_inner()).await?))
    }

    pub(super) async fn status(
        &self,
        _: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        Ok(Response::new(self.local_status()))
    }

    pub(super) async fn add_learner(
        &self,
        request: Request<v1::AddLearnerRequest>,
    ) -> Result<Response<v1::AddLearnerResponse>, Status> {
        let request = request.into_inner();
        let reason = parse_reason(&request.reason)?;
        let invited =
            self.raft.add_learner(&request.peer_address, &request.name, &request.client_address).await;
        let node_id = invited.map_err(ApiError::from)?;
        tracing::info!(node = node_id, reason, "added a learner");
        Ok(Response::new(v1::AddLearnerResponse { header: Some(self.local_header()), node_id }))
    }

    pub(super) async fn promote(
        &self,
        request: Request<v1::PromoteRequest>,
    ) -> Result<Response<v1::PromoteResponse>, Status> {
        let request = request.into_inner();
        let reason = parse_reason(&request.reason)?;
        note_node(request.node_id);
        self.raft.membership().promote(request.node_id).await.map_err(ApiError::from)?;
        tracing::info!(node = request.node_id, reason, "promoted a node");
        Ok(Response::new(v1::PromoteResponse { header: Some(self.local_header()) }))
    }

    pub(super) async fn remove_node(
        &self,
        request: Request<v1::RemoveNodeRequest>,
    ) -> Result<Response<v1::RemoveNodeResponse>, Status> {
        let request = request.into_inner();
        let reason = parse_reason(&request.reason)?;
        note_node(request.node_id);
        self.raft.membership().remove(request.node_id).await.map_err(ApiError::from)?;
        tracing::info!(node = request.node_id, reason, "removed a node");
        Ok(Response::new(v1::RemoveNodeResponse { header: Some(self.local_header()) }))
    }

    pub(super) async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        let reason = parse_reason(&request.reason)?;
        note_node(request.node_id);
        let leader_id = match request.node_id {
            0 => self.raft.membership().transfer_to_any().await,
            to => self.raft.membership().transfer(to).await.map(|()| to),
        };
        let leader_id = leader_id.map_err(ApiError::from)?;
        tracing::info!(to = leader_id, reason, "transferred the leadership");
        Ok(Response::new(v1::TransferLeaderResponse { header: Some(self.local_header()), leader_id }))
    }

    pub(super) async fn digest(
        &self,
        request: Request<v1::DigestRequest>,
    ) -> Result<Response<v1::DigestResponse>, Status> {
        Ok(Response::new(self.compute_digest(request.into_inner()).await?))
    }
}

/// Names the node in the audit line of a refused call. Zero names no node.
fn note_node(id: u64) {
    if id != 0 {
        berth_edge::audit::note_object(format!("nodes/{id}"), serde_json::Value::Null);
    }
}

fn parse_reason(reason: &str) -> Result<String, ApiError> {
    berth_edge::audit::note_request("", reason, false);
    Envelope::from_fields("", reason).map(|envelope| envelope.reason)
}
