//! Stages the members of a migration from a stream of device IDs, and acknowledges each chunk in order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::{Directory, data_loss};
use berth_core::migration::{MemberSource, Migration, Phase, Population};
use berth_core::plan::Planner;
use berth_core::{
    Command, DeviceId, HubNo, Mapping, MigrationAction, MigrationNo, MigrationStep, ObjectKind, Rejection,
    SoftLimit,
};
use berth_edge::audit;
use berth_edge::listener::StreamActivity;
use berth_migrate::{Stager, StagingError, StagingOrder};
use berth_proto::convert::{Consistency, PackedIds, warning_message};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::stage_migration_request::Message;
use berth_store::machine::Snapshot;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::{find_migration, parse_migration_name, unknown_migration};
use crate::plan::migration::FinishPlan;
use crate::plan::preflight::{StartPreflight, obstacle_error};
use crate::rpc::Api;
use crate::rpc::common::WriteContext;
use crate::rpc::device::check_batch_size;

/// Number of responses buffered for a slow reader.
const RESPONSE_BUFFER: usize = 4;
/// Maximum rejected devices listed per response.
const ERRORS_MAX: usize = 2_000;
/// Time limit for the first message.
const START_TIMEOUT: Duration = Duration::from_secs(10);

pub type StageStream = BoxStream<'static, Result<v1::StageMigrationResponse, Status>>;

/// The state of one `StageMigration` call.
struct StagingCall {
    api: Api,
    write: WriteContext,
    migration: MigrationNo,
    continue_on_error: bool,
    seals: bool,
    stager: Stager,
    received: u64,
    members_before: u64,
    refused: u64,
    /// Number of devices that a dry run has accepted.
    dry_run_accepted: u64,
    /// Checks the target's capacity in a dry run.
    planner: Option<Planner>,
    /// Rejected devices to report in the next response.
    errors: Vec<v1::RefusedDevice>,
}

impl Api {
    /// Reads the start message and spawns a task that processes the chunks.
    pub(super) async fn start_staging(
        &self,
        actor: String,
        mut messages: Streaming<v1::StageMigrationRequest>,
        movement: StreamActivity,
    ) -> Result<StageStream, Status> {
        let first = tokio::time::timeout(START_TIMEOUT, messages.message()).await;
        let first = first.map_err(|_| ApiError::DeadlineExceeded {
            waiting_for: "waiting for the first staging message".to_owned(),
        })?;
        let Some(Message::Start(start)) = first?.and_then(|first| first.message) else {
            return Err(
                ApiError::invalid("start", "is missing; it must be the first message of the stream").into()
            );
        };
        let write = WriteContext::parse(actor, &start.request_id, &start.reason, start.validate_only)?;
        let no = parse_migration_name(&start.name)?;
        let continue_on_error = match v1::OnError::try_from(start.on_error) {
            Ok(on_error) => on_error == v1::OnError::Continue,
            Err(_) => {
                let problem =
                    format!("{} is not known; the caller may be newer than the server", start.on_error);
                return Err(ApiError::invalid("start.on_error", problem).into());
            }
        };
        // If writes are unavailable, fail before the client sends its members.
        self.directory.check_writes()?;
        let fresh = self.directory.barrier().await?;
        let migration = match fresh.snapshot.migrations().get(no) {
            Some(migration) if migration.spec.population == Population::Listed => migration,
            None if !self.is_repeat(&write)? => return Err(unknown_migration(no).into()),
            _ => {
                let response = self.stage_selected(&write, no).await?;
                return Ok(futures_util::stream::iter([Ok(response)]).boxed());
            }
        };
        check_phase(migration.head.phase, no)?;
        let actor_and_reason = (write.actor(), write.reason());
        let stager = Stager::new(&self.directory, no, actor_and_reason, StagingOrder::Unordered);
        let stager = stager.ok_or_else(|| unknown_migration(no))?;
        let planner = write.validate_only().then(|| {
            let planner = fresh.snapshot.view(StartPreflight::Existing(&migration.spec));
            planner.map_err(|damage| data_loss(&damage))?.map_err(ApiError::from)
        });
        let planner = planner.transpose()?;
        let staging = StagingCall {
            api: self.clone(),
            write,
            migration: no,
            continue_on_error,
            seals: start.seal,
            stager,
            received: 0,
            members_before: 0,
            refused: 0,
            dry_run_accepted: 0,
            planner,
            errors: Vec::new(),
        };
        let (responses, receiver) = mpsc::channel(RESPONSE_BUFFER);
        tokio::spawn(audit::inherit(staging.run(messages, responses, movement.clone())).boxed());
        Ok(ReceiverStream::new(receiver).inspect(move |_| movement.record_response()).boxed())
    }

    /// Starts staging a selected population. The leader then selects the members in the background.
    async fn stage_selected(
        &self,
        write: &WriteContext,
        no: MigrationNo,
    ) -> Result<v1::StageMigrationResponse, ApiError> {
        let snapshot = self.directory.newest();
        let planned =
            snapshot.migrations().get(no).filter(|candidate| candidate.head.phase == Phase::Planned);
        let planned = planned.map(|migration| Arc::clone(&migration.spec));
        drop(snapshot);
        if let Some(spec) = planned
            && !self.is_repeat(write)?
        {
            self.unless_repeat(write, self.check_staging(&spec).await)?;
        }
        let step = MigrationStep { migration: no, expected: None, action: MigrationAction::BeginStaging };
        let (header, migration) = self.write_migration(write, Command::Migration(step)).await?;
        let migration = migration.filter(|_| !write.validate_only());
        Ok(v1::StageMigrationResponse { header: Some(header), migration, ..Default::default() })
    }
}

fn check_phase(phase: Phase, migration: MigrationNo) -> Result<(), ApiError> {
    if matches!(phase, Phase::Planned | Phase::Staging) {
        return Ok(());
    }
    let advice = "members can be added only while it is PLANNED or STAGING".to_owned();
    Err(Rejection::WrongPhase { migration, phase, verb: "staged".to_owned(), advice }.into())
}

impl StagingCall {
    /// Runs until the stream ends, an error occurs or the client disconnects.
    async fn run(
        mut self,
        mut messages: Streaming<v1::StageMigrationRequest>,
        responses: mpsc::Sender<Result<v1::StageMigrationResponse, Status>>,
        movement: StreamActivity,
    ) {
        loop {
            let has_more = match messages.message().await {
                Ok(Some(v1::StageMigrationRequest { message: Some(Message::Chunk(chunk)) })) => {
                    movement.record_request();
                    self.stage_chunk(&chunk).await.map_err(Status::from)
                }
                Ok(Some(_)) => Err(ApiError::invalid(
                    "message",
                    "is not a chunk; only chunks can follow the start message",
                )
                .into()),
                Ok(None) => Ok(false),
                Err(status) => Err(status),
            };
            let (response, is_last) = match has_more {
                Ok(true) => (self.progress().await.map_err(Status::from), false),
                Ok(false) => (self.finish().await.map_err(Status::from), true),
                Err(status) => (Err(status), true),
            };
            let is_last = is_last || response.is_err();
            if responses.send(response).await.is_err() || is_last {
                return;
            }
        }
    }

    /// Stages one chunk. Returns false if staging must stop.
    async fn stage_chunk(&mut self, chunk: &v1::StageMigrationChunk) -> Result<bool, ApiError> {
        check_batch_size(PackedIds::new(&chunk.packed_device_ids).count_ids())?;
        // A barrier would wait for the in-flight chunks, so use one only to confirm a rejection, which is
        // rare. A stale snapshot is enough to accept a device, because `decide` checks it again.
        let mut snapshot = self.api.directory.newest();
        let mut is_fresh = false;
        if self.write.validate_only() {
            (snapshot, is_fresh) = (self.api.directory.barrier().await?.snapshot, true);
        }
        for id in PackedIds::new(&chunk.packed_device_ids) {
            let ordinal = self.received;
            self.received += 1;
            let checked = match id.map_err(|error| error.to_string()).and_then(parse_id) {
                Ok(device) => {
                    let mut checked = self.check_device(&snapshot, &device);
                    if !is_fresh && !matches!(checked, Ok(Some(_))) {
                        (snapshot, is_fresh) = (self.api.directory.barrier().await?.snapshot, true);
                        checked = self.check_device(&snapshot, &device);
                    }
                    match checked {
                        Ok(Some(candidate)) => Ok((device, candidate)),
                        Ok(None) => {
                            self.members_before += 1;
                            continue;
                        }
                        Err(error) => Err((device.to_string(), error)),
                    }
                }
                Err(problem) => Err((String::new(), ApiError::invalid("packed_device_ids", problem))),
            };
            match checked {
                Ok((device, (mapping, _))) if self.write.validate_only() => {
                    self.dry_run_accepted += 1;
                    if let Some(planner) = &mut self.planner {
                        planner.add(snapshot.topology(), &device, Some(&mapping), None);
                    }
                }
                Ok((device, (_, source))) => {
                    self.stager
                        .push(device, source, ordinal)
                        .await
                        .map_err(|error| self.staging_error(error))?;
                }
                Err((device_id, error)) => {
                    self.refuse(ordinal, device_id, error);
                    if !self.continue_on_error && !self.write.validate_only() {
                        return Ok(false);
                    }
                }
            }
        }
        self.collect_rejections();
        Ok(self.refused == 0 || self.continue_on_error || self.write.validate_only())
    }

    fn refuse(&mut self, ordinal: u64, device_id: String, error: ApiError) {
        self.refused += 1;
        if self.errors.len() < ERRORS_MAX {
            self.errors.push(v1::RefusedDevice { ordinal, device_id, error: Some(error.into()) });
        }
    }

    /// Records the devices that `decide` rejected after they passed the local check.
    fn collect_rejections(&mut self) {
        for (ordinal, device, rejection) in std::mem::take(&mut self.stager.progress().refused) {
            self.refuse(ordinal, device.to_string(), rejection.into());
        }
    }

    async fn progress(&mut self) -> Result<v1::StageMigrationResponse, ApiError> {
        let header = self.api.header(&self.api.directory.read(Consistency::Local).await?);
        let taken =
            if self.write.validate_only() { self.dry_run_accepted } else { self.stager.progress().accepted };
        Ok(v1::StageMigrationResponse {
            header: Some(header),
            received: self.received,
            taken,
            members_before: self.members_before,
            refused: self.refused,
            errors: std::mem::take(&mut self.errors),
            ..Default::default()
        })
    }

    /// Returns the mapping and source of an eligible device, or `None` if it is already a member.
    fn check_device(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
    ) -> Result<Option<(Mapping, MemberSource)>, ApiError> {
        let mapping = snapshot.device(device).map_err(|damage| data_loss(&damage))?;
        let Some(mapping) = mapping else {
            return Err(Rejection::DeviceUnknown { device: device.to_string() }.into());
        };
        match &mapping.member {
            Some(member) if member.migration == self.migration => return Ok(None),
            Some(member) => {
                let (device, migration) = (device.to_string(), member.migration);
                return Err(Rejection::InMigration { device, migration }.into());
            }
            None => {}
        }
        let Some(source) = MemberSource::from_mapping(&mapping) else {
            return Err(Rejection::HubRequired { device: device.to_string() }.into());
        };
        let topology = snapshot.topology();
        let is_at_target = snapshot
            .migrations()
            .get(self.migration)
            .is_some_and(|migration| migration.spec.is_at_target(topology, source.hub));
        if is_at_target {
            let place = topology.hub(source.hub).map(|hub| hub.name.to_string()).unwrap_or_default();
            return Err(Rejection::TargetIsSource { place }.into());
        }
        Ok(Some((mapping, source)))
    }

    fn staging_error(&self, error: StagingError) -> ApiError {
        match error {
            StagingError::NoCapacity { source } => target_full(&self.api.directory, self.migration, &source),
            StagingError::Refused(rejection) => rejection.into(),
            StagingError::Failed(error) => error,
        }
    }

    /// Fails a dry run if the target lacks capacity, so that the client learns it before reserving any.
    fn check_capacity(&self, planner: Planner) -> Result<(), ApiError> {
        let snapshot = self.api.directory.newest();
        let plan = snapshot.view(FinishPlan(planner)).map_err(|damage| data_loss(&damage))?;
        let full = plan.obstacles.iter().find(|obstacle| matches!(obstacle, Rejection::Full { .. }));
        let migration = snapshot.migrations().get(self.migration);
        match full.zip(migration) {
            Some((full, migration)) => Err(obstacle_error(&migration.spec, full)),
            None => Ok(()),
        }
    }

    /// Waits for the in-flight chunks, seals the population if requested, and builds the final response.
    async fn finish(&mut self) -> Result<v1::StageMigrationResponse, ApiError> {
        if let Some(planner) = self.planner.take() {
            self.check_capacity(planner)?;
        }
        self.stager.finish().await.map_err(|error| self.staging_error(error))?;
        self.collect_rejections();
        let may_seal = self.refused == 0 || self.continue_on_error;
        if self.seals && may_seal && !self.write.validate_only() {
            let step =
                MigrationStep { migration: self.migration, expected: None, action: MigrationAction::Seal };
            self.api.directory.propose(self.write.proposal_without_id(Command::Migration(step))).await?;
        }
        let mut response = self.progress().await?;
        let snapshot = self.api.directory.newest();
        let migration = snapshot.migrations().get(self.migration);
        let warnings = migration.map(|migration| soft_limits(&snapshot, migration)).unwrap_or_default();
        response.warnings = warnings.iter().map(warning_message).collect();
        let migration = find_migration(&snapshot, self.migration);
        response.migration = migration.filter(|_| !self.write.validate_only());
        Ok(response)
    }
}

/// Returns the target hubs and stamps that exceed their soft capacity.
fn soft_limits(snapshot: &Snapshot, migration: &Migration) -> Vec<SoftLimit> {
    let topology = snapshot.topology();
    let targets: BTreeSet<HubNo> = migration.hub_pairs().map(|(_, target)| target).collect();
    let hubs = targets.iter().filter_map(|no| topology.hub(*no)).map(|hub| {
        (ObjectKind::Hub, hub.name.to_string(), hub.capacity.soft, snapshot.hub_seats(hub.no).taken())
    });
    let stamps: BTreeSet<_> =
        targets.iter().filter_map(|no| topology.hub(*no)).map(|hub| hub.stamp).collect();
    let stamps = stamps.into_iter().filter_map(|no| topology.stamp(no)).map(|stamp| {
        (
            ObjectKind::Stamp,
            stamp.name.to_string(),
            stamp.capacity.soft,
            snapshot.stamp_seats(stamp.no).taken(),
        )
    });
    let exceeded = hubs.chain(stamps).filter_map(|(kind, name, soft, used)| {
        soft.filter(|limit| used > *limit).map(|limit| SoftLimit { kind, name, used, limit })
    });
    exceeded.collect()
}

fn parse_id(id: &str) -> Result<DeviceId, String> {
    DeviceId::parse(id).map_err(|error| error.to_string())
}

fn target_full(directory: &Directory, no: MigrationNo, source: &str) -> ApiError {
    let snapshot = directory.newest();
    let name = snapshot.migrations().get(no).map(|migration| migration.spec.name.clone()).unwrap_or_default();
    let problem = format!(
        "its target has no capacity for more devices of hub `{source}`; raise a hard capacity, or choose \
         another target"
    );
    Rejection::BadMigration { name, problem }.into()
}
