//! The public gRPC services. A handler validates the request, calls the directory and converts the result.
//! The rules themselves are in `berth-core`. `plan` has the planning of moves, and `diagnose` the explanations.

mod access;
mod backup;
mod cluster;
pub(crate) mod common;
mod copies;
mod cost;
mod departures;
pub(crate) mod device;
mod dispatch;
mod doctor;
mod drift;
mod export;
mod fleet;
mod follow;
mod import;
mod list;
mod lookup;
pub(crate) mod migration;
mod moves;
pub(crate) mod names;
pub(crate) mod reconcile;
mod removal;
mod replies;
mod report;
mod revoke;
mod routes;
mod routing;
mod scan;
mod sweep;
mod topology;
mod unary;
pub(crate) mod walk;
mod watch;

use std::sync::Arc;

use berth_consensus::directory::Directory;
use berth_consensus::raft::peer_service::ForwardHandler;
use berth_core::{DeviceId, Epoch, MigrationNo};
use berth_edge::failure_log::LineLimit;
use berth_migrate::{ArmClient, Migrator};
use berth_proto::error::ApiError;
use berth_proto::{internal as peer, v1};
use berth_reconcile::hook::Allocator;
use berth_reconcile::{Doctor, Reconciler};
use replies::LocalReplies;
use tokio::task::JoinSet;

use crate::diagnose::finalized::FinalizedCounts;

pub use cluster::ClusterApi;
pub use routes::services;

/// Implements all public services except `ClusterService`.
#[derive(Clone)]
pub struct Api {
    pub(crate) directory: Directory,
    pub(crate) reconciler: Reconciler,
    pub(crate) migrator: Arc<Migrator>,
    pub(crate) doctor: Arc<Doctor>,
    /// `None` without a Resource Manager credential.
    pub(crate) arm: Option<Arc<ArmClient>>,
    allowed_credentials: Arc<berth_reconcile::AllowedCredentials>,
    resolved_drift: LocalReplies<v1::ResolveDriftResponse>,
    started_sweeps: LocalReplies<v1::StartSweepResponse>,
    pub(crate) balance_lock: Arc<tokio::sync::Mutex<()>>,
    pub(crate) finalized_counts: FinalizedCounts,
    watches: Arc<watch::WatchShared>,
    failed_reports: Arc<LineLimit>,
}

impl Api {
    pub fn new(
        directory: Directory,
        reconciler: Reconciler,
        migrator: Arc<Migrator>,
        doctor: Arc<Doctor>,
        arm: Option<ArmClient>,
        azure: &berth_reconcile::AzureConfig,
        history_bytes_max: u64,
    ) -> Self {
        Self {
            directory,
            reconciler,
            migrator,
            doctor,
            arm: arm.map(Arc::new),
            allowed_credentials: Arc::new(azure.allowed_credentials.clone()),
            resolved_drift: LocalReplies::default(),
            started_sweeps: LocalReplies::default(),
            failed_reports: Arc::default(),
            balance_lock: Arc::default(),
            finalized_counts: Arc::default(),
            watches: Arc::new(watch::WatchShared::new(history_bytes_max)),
        }
    }

    /// Returns the handler for calls that peers forward. It runs them on the current runtime.
    ///
    /// Raft owns the handler and `Api` owns Raft, so the handler holds a weak reference. A cycle would leak
    /// both and keep the data directory locked.
    pub fn forward_handler(self: &Arc<Self>) -> ForwardHandler {
        let (api, runtime) = (Arc::downgrade(self), tokio::runtime::Handle::current());
        Box::new(move |request| {
            let Some(api) = api.upgrade() else {
                return Box::pin(async { Err(ApiError::NotLeader { leader: None }.into()) });
            };
            // Raft's threads serve peers and must not wait for Azure. The `JoinSet` aborts the task if the
            // call is dropped.
            let mut task = JoinSet::new();
            task.spawn_on(
                berth_edge::audit::inherit(async move { api.handle_forwarded(request).await }),
                &runtime,
            );
            Box::pin(async move {
                match task.join_next().await {
                    Some(Ok(result)) => result.map_err(tonic::Status::from),
                    Some(Err(error)) => Err(berth_edge::scan_pool::task_failed(&error).into()),
                    None => Err(ApiError::NotLeader { leader: None }.into()),
                }
            })
        })
    }

    pub fn allocator(&self) -> Allocator {
        Allocator::new(self.directory.clone(), self.reconciler.clone())
    }

    async fn handle_forwarded(
        &self,
        request: peer::ForwardRequest,
    ) -> Result<peer::ForwardResponse, ApiError> {
        let response = match request.call {
            Some(peer::forward_request::Call::Report(report)) => {
                return self.handle_forwarded_report(&report).await;
            }
            Some(peer::forward_request::Call::ReadThrough(search)) => {
                self.reconciler.read_through(&parse_device_id(&search.device_id)?).await?;
                peer::forward_response::Answer::LookAgain(peer::Empty {})
            }
            Some(peer::forward_request::Call::Verify(verify)) => {
                let device = parse_device_id(&verify.device_id)?;
                self.reconciler.recheck(&device, Epoch(verify.epoch)).await?;
                peer::forward_response::Answer::LookAgain(peer::Empty {})
            }
            Some(peer::forward_request::Call::AdmitWrite(mapping)) => {
                // The follower may have applied the cause of the doubt first.
                self.directory.barrier().await?;
                self.reconciler
                    .admit_write(
                        &parse_device_id(&mapping.device_id)?,
                        Epoch(mapping.epoch),
                        mapping.is_message,
                    )
                    .await?;
                return Ok(peer::ForwardResponse::default());
            }
            Some(peer::forward_request::Call::Allocate(request)) => {
                let response = self.allocator().handle_forwarded(&request).await?;
                peer::forward_response::Answer::Allocated(response)
            }
            Some(peer::forward_request::Call::ReadEnrollments(_)) => {
                self.reconciler.learn_registrations().await;
                peer::forward_response::Answer::EnrollmentsRead(peer::EnrollmentsRead {})
            }
            Some(peer::forward_request::Call::SurveyMove(request)) => {
                peer::forward_response::Answer::MoveSurveyed(self.migrator.survey(request).await)
            }
            Some(peer::forward_request::Call::FindSplitGroups(request)) => {
                let names = self.migrator.split_groups(request).await;
                peer::forward_response::Answer::SplitGroups(peer::SplitGroups { names })
            }
            Some(peer::forward_request::Call::ReadHindrances(request)) => {
                peer::forward_response::Answer::HindrancesRead(self.read_block_reasons(&request)?)
            }
            Some(peer::forward_request::Call::CheckTargets(request)) => {
                let checks = self.doctor.check_targets(request).await;
                peer::forward_response::Answer::TargetsChecked(berth_proto::v1::DiagnoseResponse { checks })
            }
            Some(peer::forward_request::Call::ReadActivity(no)) => {
                peer::forward_response::Answer::Activity(Box::pin(self.own_activity(MigrationNo(no))).await)
            }
            Some(peer::forward_request::Call::Probe(request)) => {
                peer::forward_response::Answer::Probe(self.doctor.probe(request).await?)
            }
            Some(peer::forward_request::Call::BackOffs(back_offs)) => {
                self.reconciler.adopt_back_offs(&back_offs);
                return Ok(peer::ForwardResponse::default());
            }
            Some(peer::forward_request::Call::RefusedReports(batch)) => {
                self.reconciler.keep_reports(&batch);
                return Ok(peer::ForwardResponse::default());
            }
            None => return Err(ApiError::invalid("call", "is not supported by this version")),
        };
        Ok(peer::ForwardResponse { answer: Some(response), no_leave: None })
    }
}

pub(crate) fn parse_device_id(text: &str) -> Result<DeviceId, ApiError> {
    DeviceId::parse(text).map_err(|error| ApiError::invalid("device_id", error))
}
