//! `DeviceService`: reads and writes of device mappings.

use berth_core::doubt::Doubt;
use berth_core::{Assign, Command, DeviceId, Epoch, EvidenceSource, Origin, Outcome, Remove};
use berth_edge::call_log;
use berth_edge::listener::Allowance;
use berth_proto::convert::{
    AssignReader, Consistency, PackedIds, doubt_message, mapping_message, precondition_from, warning_message,
};
use berth_proto::error::ApiError;
use berth_proto::v1::get_request::Device;
use berth_proto::v1::{
    AssignRequest, AssignResponse, BatchAssignRequest, BatchAssignResponse, ExportRequest, GetRequest,
    GetResponse, ImportRequest, ListRequest, ListResponse, MappingOnlyMove, RemoveRequest, RemoveResponse,
};
use berth_store::machine::Snapshot;
use tonic::{Request, Response, Status, Streaming};

use super::common::{WriteContext, request_actor, unexpected_outcome};
use super::copies::copy_hubs;
use super::departures::Departures;
use super::names::DeviceKey;
use super::{Api, export, import};

/// The handlers of `DeviceService`.
impl Api {
    pub(super) async fn assign(
        &self,
        request: Request<AssignRequest>,
    ) -> Result<Response<AssignResponse>, Status> {
        let actor = request_actor(&request);
        let request = request.into_inner();
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let mut reader = AssignReader::new(Origin::Placed, EvidenceSource::Operator);
        let assign = reader.read(|| "assignment".to_owned(), &request.assignment.unwrap_or_default());
        reader.take_error()?;
        let assign = assign.ok_or_else(|| ApiError::invalid("assignment", "is malformed"))?;
        let before = self.state_before(write.validate_only()).await?;
        let mapping_only = mapping_only_move(&before, &assign);
        let is_in_scope = assign.scope.is_some() || has_scope(&before, &assign.device);
        let azure_prevails = assign.status.is_some() && is_in_scope;
        let command = Command::Assign(assign);
        let departures = Departures::predict(&before, &command);
        drop(before);
        let (header, outcome) = self.execute(&write, command).await?;
        let Outcome::Assigned { epoch, created, moved, over_soft, .. } = &outcome else {
            return Err(unexpected_outcome(&outcome).into());
        };
        Ok(Response::new(AssignResponse {
            header: Some(header),
            epoch: epoch.0,
            created: *created,
            moved: *moved,
            left_migration: departures.migration_at(outcome.revision()),
            mapping_only: mapping_only.filter(|(after, _)| after == epoch).map(|(_, change)| change),
            azure_prevails,
            warnings: over_soft.iter().map(warning_message).collect(),
        }))
    }

    pub(super) async fn batch_assign(
        &self,
        request: Request<BatchAssignRequest>,
    ) -> Result<Response<BatchAssignResponse>, Status> {
        let actor = request_actor(&request);
        let request = request.into_inner();
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let command = Command::BatchAssign(parse_batch(&request)?);
        let departures = Departures::predict(&self.state_before(write.validate_only()).await?, &command);
        let (header, outcome) = self.execute(&write, command).await?;
        let Outcome::BatchAssigned { created, moved, touched, unchanged, over_soft, .. } = &outcome else {
            return Err(unexpected_outcome(&outcome).into());
        };
        Ok(Response::new(BatchAssignResponse {
            header: Some(header),
            created: u64::from(*created),
            moved: u64::from(*moved),
            touched: u64::from(*touched),
            unchanged: u64::from(*unchanged),
            left_migrations: departures.at(outcome.revision()),
            warnings: over_soft.iter().map(warning_message).collect(),
        }))
    }

    pub(super) async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let request = request.into_inner();
        let key = match &request.device {
            Some(Device::DeviceId(id)) => DeviceKey::device(id)?,
            Some(Device::Registration(registration)) => DeviceKey::registration(registration)?,
            None => Err(ApiError::invalid("device_id", "is missing; name a device or a registration"))?,
        };
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| {
            let entry = key.find(snapshot)?;
            entry.mapping.map(|mapping| (entry.name, mapping)).ok_or_else(|| key.unknown())
        };
        let result = self.directory.find(consistency, find).await;
        let (fresh, (name, mapping)) = result.map_err(|error| self.lookup_status(error))?;
        let snapshot = &fresh.snapshot;
        let labels = snapshot.labels(mapping.labels);
        let topology = snapshot.topology();
        let doubt = snapshot.doubt(&name, &mapping);
        let copy_hubs = copy_hubs(snapshot, &name, &mapping).await?;
        let seen_at = match doubt {
            Some(Doubt::Marked(mark)) => mark.hub.and_then(|no| topology.hub(no)),
            _ => None,
        };
        let mapping = mapping_message(topology, snapshot.migrations(), labels, &name, &mapping);
        call_log::note_device(&name);
        call_log::note_hub(&mapping.hub);
        Ok(Response::new(GetResponse {
            header: Some(self.header(&fresh)),
            mapping: Some(mapping),
            doubt: doubt_message(doubt),
            copy_hubs,
            seen_at: seen_at.map(|hub| hub.name.to_string()).unwrap_or_default(),
        }))
    }

    pub(super) async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        Ok(Response::new(self.list_devices(Allowance::of(&request)?.holder, request.into_inner()).await?))
    }

    pub(super) async fn remove(
        &self,
        request: Request<RemoveRequest>,
    ) -> Result<Response<RemoveResponse>, Status> {
        let actor = request_actor(&request);
        let request = request.into_inner();
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let device =
            DeviceId::parse(&request.device_id).map_err(|error| ApiError::invalid("device_id", error))?;
        let precondition = precondition_from(request.precondition.as_ref());
        let before = self.state_before(write.validate_only()).await?;
        self.check_removal(&before, &[&device]).await?;
        let azure_prevails = has_scope(&before, &device);
        let command = Command::Remove(Remove { device, precondition });
        let departures = Departures::predict(&before, &command);
        drop(before);
        let (header, outcome) = self.execute(&write, command).await?;
        let Outcome::Removed { epoch, .. } = &outcome else {
            return Err(unexpected_outcome(&outcome).into());
        };
        let left_migration = departures.migration_at(outcome.revision());
        Ok(Response::new(RemoveResponse {
            header: Some(header),
            epoch: epoch.0,
            left_migration,
            azure_prevails,
        }))
    }

    pub(super) async fn import(
        &self,
        request: Request<Streaming<ImportRequest>>,
    ) -> Result<Response<import::ImportStream>, Status> {
        self.import_without_comparison(request).await.map(Response::new)
    }

    pub(super) async fn export(
        &self,
        request: Request<ExportRequest>,
    ) -> Result<Response<export::ExportStream>, Status> {
        Ok(Response::new(self.start_export(Allowance::of(&request)?.holder, request.into_inner()).await?))
    }
}

impl Api {
    /// Returns the state that a write starts from. A dry run may be served by a follower that lags.
    pub(super) async fn state_before(&self, is_dry_run: bool) -> Result<Snapshot, ApiError> {
        Ok(if is_dry_run { self.directory.barrier().await?.snapshot } else { self.directory.newest() })
    }
}

fn has_scope(snapshot: &Snapshot, device: &DeviceId) -> bool {
    matches!(snapshot.device(device), Ok(Some(mapping)) if mapping.scope.is_some())
}

/// Describes an assignment that changes the hub of a device with a scope. Also returns the epoch that it produces.
fn mapping_only_move(snapshot: &Snapshot, assign: &Assign) -> Option<(Epoch, MappingOnlyMove)> {
    let (topology, name) = (snapshot.topology(), assign.hub.as_ref()?);
    let mapping = snapshot.device(&assign.device).ok()??;
    let from = topology.hub(mapping.hub?).filter(|_| mapping.scope.is_some() || assign.scope.is_some())?;
    let to = topology.hub_named(&topology.canonical_hub(name)).filter(|to| to.no != from.no)?;
    let from_closed = !topology.accepts_new_devices(from);
    Some((
        mapping.epoch.next(),
        MappingOnlyMove { from: from.name.to_string(), to: to.name.to_string(), from_closed },
    ))
}

/// Parses a batch: first `items`, then `packed`.
fn parse_batch(request: &BatchAssignRequest) -> Result<Vec<berth_core::Assign>, ApiError> {
    // Check the size first. Parsed assignments, each with its labels, take about 100 times the memory of
    // packed IDs.
    let packed = request.packed.iter().map(|packed| PackedIds::new(&packed.packed_device_ids).count_ids());
    check_batch_size(packed.sum::<usize>().saturating_add(request.items.len()).max(1))?;
    let mut reader = AssignReader::new(Origin::Placed, EvidenceSource::Operator);
    let mut assigns = Vec::with_capacity(request.items.len());
    for (n, item) in request.items.iter().enumerate() {
        assigns.extend(reader.read(|| format!("items[{n}]"), item));
        if reader.is_full() {
            break;
        }
    }
    for (n, packed) in request.packed.iter().enumerate() {
        reader.read_packed(|| format!("packed[{n}]"), packed, &mut assigns);
    }
    reader.take_error()?;
    check_batch_size(assigns.len())?;
    Ok(assigns)
}

/// Rejects an empty or oversized batch before it is encoded, with the same error as `decide`.
pub(crate) fn check_batch_size(count: usize) -> Result<(), ApiError> {
    let max = berth_core::BATCH_DEVICES_MAX;
    if count == 0 || count > max {
        return Err(berth_core::Rejection::BatchSize { count: count as u64, max: max as u64 }.into());
    }
    Ok(())
}
