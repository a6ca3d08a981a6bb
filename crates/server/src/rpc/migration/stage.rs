//! Staging: device IDs in, an answer for each chunk of them out, in order.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Migration, Phase, Planner, Population, Source};
use berth_core::{
    Command, DeviceId, HubNo, Mapping, MigrationNo, MigrationStep, ObjectKind, Rejection, SoftLimit, Verb,
};
use berth_proto::convert::{Consistency, PackedIds, warning_message};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::stage_migration_request::Message;
use berth_store::machine::Snapshot;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::foresee::{Foreseen, in_words};
use super::plan::End;
use super::{named, told, unknown};
use crate::directory::{Directory, data_loss};
use crate::edge::Movement;
use crate::migrate::{Arrival, Stager, Stuck};
use crate::rpc::Api;
use crate::rpc::answer::Asked;
use crate::rpc::device::check_batch_size;

/// Answers that wait for a slow reader.
const ANSWERS_AHEAD_MAX: usize = 4;
/// Refused devices that one answer tells of.
const TOLD_MAX: usize = 2_000;
/// How long the first message may take.
const START_WAIT_MAX: Duration = Duration::from_secs(10);

/// The answers of a staging.
pub type Answers = BoxStream<'static, Result<v1::StageMigrationResponse, Status>>;

/// A staging under way.
struct Staging {
    api: Api,
    change: Asked,
    migration: MigrationNo,
    goes_on: bool,
    seals: bool,
    stager: Stager,
    received: u64,
    members_before: u64,
    refused: u64,
    /// Devices that would be taken, where nothing is to be written.
    would: u64,
    /// Whether there are seats for these.
    planner: Option<Planner>,
    /// Those that were refused and not told of yet.
    errors: Vec<v1::RefusedDevice>,
}

impl Api {
    /// Reads the start, and takes chunks in the background.
    pub(super) async fn start_staging(
        &self,
        actor: String,
        mut messages: Streaming<v1::StageMigrationRequest>,
        movement: Movement,
    ) -> Result<Answers, Status> {
        let first = tokio::time::timeout(START_WAIT_MAX, messages.message()).await;
        let first = first.map_err(|_| ApiError::DeadlineExceeded {
            waiting_for: "the first message of the staging".to_owned(),
        })?;
        let Some(Message::Start(start)) = first?.and_then(|first| first.message) else {
            return Err(ApiError::invalid("start", "is missing; it is the first message of a staging").into());
        };
        let change = Asked::read(actor, &start.request_id, &start.reason, start.validate_only)?;
        let no = named(&start.name)?;
        let goes_on = match v1::OnError::try_from(start.on_error) {
            Ok(on_error) => on_error == v1::OnError::Continue,
            Err(_) => {
                let problem =
                    format!("{} is not known; the caller may be newer than the server", start.on_error);
                return Err(ApiError::invalid("start.on_error", problem).into());
            }
        };
        // Only the leader takes members in; whoever asks another node is told so before it sends them.
        self.directory.check_writes()?;
        let fresh = self.directory.barrier().await?;
        let migration = match fresh.snapshot.migrations().get(no) {
            Some(migration) if migration.spec.population == Population::Listed => migration,
            None if !self.is_repeat(&change)? => return Err(unknown(no).into()),
            _ => {
                let answer = self.open(&change, no).await?;
                return Ok(futures_util::stream::iter([Ok(answer)]).boxed());
            }
        };
        check_phase(migration.head.phase, no)?;
        let who = (change.actor(), change.reason());
        let stager = Stager::new(&self.directory, no, who, Arrival::Anyhow);
        let stager = stager.ok_or_else(|| unknown(no))?;
        let planner = change.validate_only().then(|| {
            let begun = fresh.snapshot.view(Foreseen::Written(&migration.spec));
            begun.map_err(|damage| data_loss(&damage))?.map_err(ApiError::from)
        });
        let planner = planner.transpose()?;
        let staging = Staging {
            api: self.clone(),
            change,
            migration: no,
            goes_on,
            seals: start.seal,
            stager,
            received: 0,
            members_before: 0,
            refused: 0,
            would: 0,
            planner,
            errors: Vec::new(),
        };
        let (answers, taken) = mpsc::channel(ANSWERS_AHEAD_MAX);
        tokio::spawn(staging.run(messages, answers, movement.clone()));
        Ok(ReceiverStream::new(taken).inspect(move |_| movement.answered()).boxed())
    }

    /// A selected population is chosen by whoever leads.
    async fn open(&self, change: &Asked, no: MigrationNo) -> Result<v1::StageMigrationResponse, ApiError> {
        let snapshot = self.directory.newest();
        let planned = snapshot.migrations().get(no).filter(|found| found.head.phase == Phase::Planned);
        let planned = planned.map(|migration| Arc::clone(&migration.spec));
        drop(snapshot);
        if let Some(spec) = planned
            && !self.is_repeat(change)?
        {
            self.unless_repeat(change, self.check_staging(&spec).await)?;
        }
        let step = MigrationStep { migration: no, expected: None, verb: Verb::Open };
        let (header, migration) = self.changed(change, Command::Migration(step)).await?;
        let migration = migration.filter(|_| !change.validate_only());
        Ok(v1::StageMigrationResponse { header: Some(header), migration, ..Default::default() })
    }
}

fn check_phase(phase: Phase, migration: MigrationNo) -> Result<(), ApiError> {
    if matches!(phase, Phase::Planned | Phase::Staging) {
        return Ok(());
    }
    let advice = "members are taken in while it is PLANNED or STAGING".to_owned();
    Err(Rejection::WrongPhase { migration, phase, verb: "staged".to_owned(), advice }.into())
}

impl Staging {
    /// Ends with the stream, with the first failure, or when nobody takes the answers.
    async fn run(
        mut self,
        mut messages: Streaming<v1::StageMigrationRequest>,
        answers: mpsc::Sender<Result<v1::StageMigrationResponse, Status>>,
        movement: Movement,
    ) {
        loop {
            let took = match messages.message().await {
                Ok(Some(v1::StageMigrationRequest { message: Some(Message::Chunk(chunk)) })) => {
                    movement.received();
                    self.chunk(&chunk).await.map_err(Status::from)
                }
                Ok(Some(_)) => {
                    Err(ApiError::invalid("message", "is no chunk; only chunks follow the start").into())
                }
                Ok(None) => Ok(false),
                Err(status) => Err(status),
            };
            let (answer, is_last) = match took {
                Ok(true) => (self.told().await.map_err(Status::from), false),
                Ok(false) => (self.end().await.map_err(Status::from), true),
                Err(status) => (Err(status), true),
            };
            let is_last = is_last || answer.is_err();
            if answers.send(answer).await.is_err() || is_last {
                return;
            }
        }
    }

    /// Takes up the devices of one chunk; whether more are to come.
    async fn chunk(&mut self, chunk: &v1::StageMigrationChunk) -> Result<bool, ApiError> {
        check_batch_size(PackedIds::new(&chunk.packed_device_ids).count_ids())?;
        // A barrier waits for the chunks that are on their way, and few devices are refused: only a refusal has to be right
        // by what was written before it, since what is taken is decided once more.
        let mut snapshot = self.api.directory.newest();
        let mut is_fresh = false;
        if self.change.validate_only() {
            (snapshot, is_fresh) = (self.api.directory.barrier().await?.snapshot, true);
        }
        for id in PackedIds::new(&chunk.packed_device_ids) {
            let ordinal = self.received;
            self.received += 1;
            let looked = match id.map_err(|error| error.to_string()).and_then(parsed) {
                Ok(device) => {
                    let mut looked = self.look(&snapshot, &device);
                    if !is_fresh && !matches!(looked, Ok(Some(_))) {
                        (snapshot, is_fresh) = (self.api.directory.barrier().await?.snapshot, true);
                        looked = self.look(&snapshot, &device);
                    }
                    match looked {
                        Ok(Some(found)) => Ok((device, found)),
                        Ok(None) => {
                            self.members_before += 1;
                            continue;
                        }
                        Err(error) => Err((device.to_string(), error)),
                    }
                }
                Err(problem) => Err((String::new(), ApiError::invalid("packed_device_ids", problem))),
            };
            match looked {
                Ok((device, (mapping, _))) if self.change.validate_only() => {
                    self.would += 1;
                    if let Some(planner) = &mut self.planner {
                        planner.add(snapshot.topology(), &device, Some(&mapping), None);
                    }
                }
                Ok((device, (_, source))) => {
                    self.stager.push(device, source, ordinal).await.map_err(|stuck| self.stuck(stuck))?;
                }
                Err((device_id, error)) => {
                    self.refuse(ordinal, device_id, error);
                    if !self.goes_on && !self.change.validate_only() {
                        return Ok(false);
                    }
                }
            }
        }
        self.take_refused();
        Ok(self.refused == 0 || self.goes_on || self.change.validate_only())
    }

    fn refuse(&mut self, ordinal: u64, device_id: String, error: ApiError) {
        self.refused += 1;
        if self.errors.len() < TOLD_MAX {
            self.errors.push(v1::RefusedDevice { ordinal, device_id, error: Some(error.into()) });
        }
    }

    /// Takes over those that the directory refused after all.
    fn take_refused(&mut self) {
        for (ordinal, device, rejection) in std::mem::take(&mut self.stager.staged().refused) {
            self.refuse(ordinal, device.to_string(), rejection.into());
        }
    }

    /// How far it is.
    async fn told(&mut self) -> Result<v1::StageMigrationResponse, ApiError> {
        let header = self.api.header(&self.api.directory.read(Consistency::Local).await?);
        let taken = if self.change.validate_only() { self.would } else { self.stager.staged().taken };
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

    /// How a device is mapped that can be a member, and where it comes from; none where it is one already.
    fn look(&self, snapshot: &Snapshot, device: &DeviceId) -> Result<Option<(Mapping, Source)>, ApiError> {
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
        let Some(source) = Source::of(&mapping) else {
            return Err(Rejection::HubRequired { device: device.to_string() }.into());
        };
        let topology = snapshot.topology();
        let is_there = snapshot
            .migrations()
            .get(self.migration)
            .is_some_and(|migration| migration.spec.is_at_target(topology, source.hub));
        if is_there {
            let place = topology.hub(source.hub).map(|hub| hub.name.to_string()).unwrap_or_default();
            return Err(Rejection::TargetIsSource { place }.into());
        }
        Ok(Some((mapping, source)))
    }

    fn stuck(&self, stuck: Stuck) -> ApiError {
        match stuck {
            Stuck::NoRoom { source } => no_room(&self.api.directory, self.migration, &source),
            Stuck::Refused(rejection) => rejection.into(),
            Stuck::Failed(error) => error,
        }
    }

    /// Refuses what its target has no room for, before anything of it takes the last seats.
    fn check_seats(&self, planner: Planner) -> Result<(), ApiError> {
        let snapshot = self.api.directory.newest();
        let plan = snapshot.view(End(planner)).map_err(|damage| data_loss(&damage))?;
        let full = plan.obstacles.iter().find(|obstacle| matches!(obstacle, Rejection::Full { .. }));
        let migration = snapshot.migrations().get(self.migration);
        match full.zip(migration) {
            Some((full, migration)) => Err(in_words(&migration.spec, full)),
            None => Ok(()),
        }
    }

    /// Waits for what is on its way, seals the population where that is asked for, and tells the migration.
    async fn end(&mut self) -> Result<v1::StageMigrationResponse, ApiError> {
        if let Some(planner) = self.planner.take() {
            self.check_seats(planner)?;
        }
        self.stager.finish().await.map_err(|stuck| self.stuck(stuck))?;
        self.take_refused();
        let is_whole = self.refused == 0 || self.goes_on;
        if self.seals && is_whole && !self.change.validate_only() {
            let step = MigrationStep { migration: self.migration, expected: None, verb: Verb::Seal };
            self.api.directory.propose(self.change.anonymous(Command::Migration(step))).await?;
        }
        let mut answer = self.told().await?;
        let snapshot = self.api.directory.newest();
        let migration = snapshot.migrations().get(self.migration);
        let warnings = migration.map(|migration| soft_limits(&snapshot, migration)).unwrap_or_default();
        answer.warnings = warnings.iter().map(warning_message).collect();
        let migration = told(&snapshot, self.migration);
        answer.migration = migration.filter(|_| !self.change.validate_only());
        Ok(answer)
    }
}

/// Targets that are past a soft capacity.
fn soft_limits(snapshot: &Snapshot, migration: &Migration) -> Vec<SoftLimit> {
    let topology = snapshot.topology();
    let triples = migration.waves.iter().flat_map(|wave| wave.triples.keys());
    let targets: BTreeSet<HubNo> = triples.map(|(_, target)| *target).collect();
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
    let past = hubs.chain(stamps).filter_map(|(kind, name, soft, used)| {
        soft.filter(|limit| used > *limit).map(|limit| SoftLimit { kind, name, used, limit })
    });
    past.collect()
}

fn parsed(id: &str) -> Result<DeviceId, String> {
    DeviceId::parse(id).map_err(|error| error.to_string())
}

/// No hub of the target takes more devices.
fn no_room(directory: &Directory, no: MigrationNo, source: &str) -> ApiError {
    let snapshot = directory.newest();
    let name = snapshot.migrations().get(no).map(|migration| migration.spec.name.clone()).unwrap_or_default();
    let problem = format!(
        "its target has no room for more devices of hub `{source}`; raise a hard capacity, or choose another target"
    );
    Rejection::BadMigration { name, problem }.into()
}
