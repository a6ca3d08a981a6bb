//! Looks up many devices in one snapshot.

use berth_consensus::directory::{FreshSnapshot, data_loss};
use berth_consensus::metrics::LookupOutcome;
use berth_core::{DeviceIdRef, HubNo, Mapping};
use berth_edge::call_log;
use berth_proto::convert::{Consistency, PackedIds, doubt_message, state_message};
use berth_proto::error::ApiError;
use berth_proto::v1::{
    AcceptState, BatchHub, BatchLookupRequest, BatchLookupResponse, BatchNegative, Negative,
};
use berth_store::machine::Snapshot;
use foldhash::HashMap;

use super::{negative_message, negative_outcome};
use crate::rpc::moves::BatchMoves;
use crate::rpc::{Api, names};

/// Keeps a batch within a few milliseconds and a few megabytes.
pub(super) const BATCH_IDS_MAX: usize = 10_000;
/// Number of IDs that a batch processes before it yields to other tasks.
const YIELD_EVERY: usize = 1_024;
/// Initial capacity of a batch's hub table.
const HUBS_EXPECTED: usize = 64;

impl Api {
    pub(in crate::rpc) async fn look_up_batch(
        &self,
        request: &BatchLookupRequest,
    ) -> Result<(BatchLookupResponse, FreshSnapshot), ApiError> {
        let ids = parse_ids(request)?;
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let fresh = self.directory.read(consistency).await?;
        let mut batch =
            BatchBuilder::new(&fresh.snapshot, consistency == Consistency::Linearizable, ids.len());
        for chunk in ids.chunks(YIELD_EVERY) {
            let read = fresh.snapshot.devices(chunk.iter().copied(), |mapping| batch.push(&ids, mapping));
            read.map_err(|damage| data_loss(&damage))?;
            if chunk.len() == YIELD_EVERY {
                tokio::task::yield_now().await;
            }
        }
        if batch.response.epochs.contains(&0) {
            names::check_has_had_hub(&fresh.snapshot)?;
        }
        self.count_batch(&batch.response);
        if call_log::is_enabled() {
            log_items(&ids, &batch.response).await;
        }
        Ok((BatchLookupResponse { header: Some(self.header(&fresh)), ..batch.response }, fresh))
    }

    /// Updates the lookup metrics with one increment per outcome.
    fn count_batch(&self, response: &BatchLookupResponse) {
        let kinds = response.negatives.iter().filter_map(|n| n.negative.as_ref()).map(Negative::kind);
        let unknown = kinds.filter(|kind| negative_outcome(*kind) == LookupOutcome::Unknown).count();
        let negatives = response.negatives.len();
        for (outcome, devices) in [
            (LookupOutcome::Hit, response.epochs.len() - negatives),
            (LookupOutcome::Unknown, unknown),
            (LookupOutcome::Unavailable, negatives - unknown),
        ] {
            if devices > 0 {
                self.directory.work().record_lookups(outcome, devices as u64);
            }
        }
    }
}

async fn log_items(ids: &[DeviceIdRef<'_>], response: &BatchLookupResponse) {
    for (id, number) in ids.iter().zip(&response.hub_numbers) {
        let hub = number.checked_sub(1).and_then(|index| response.hubs.get(index as usize));
        call_log::item(id.as_str(), hub.map(|hub| hub.hub.as_str()));
        tokio::task::consume_budget().await;
    }
}

/// Validates the listed IDs and then the packed ones.
fn parse_ids(request: &BatchLookupRequest) -> Result<Vec<DeviceIdRef<'_>>, ApiError> {
    let (device_ids, packed) = (&request.device_ids, &request.packed_device_ids);
    let count = device_ids.len() + PackedIds::new(packed).count_ids();
    if count > BATCH_IDS_MAX || count == 0 && packed.is_empty() {
        let field = if device_ids.is_empty() { "packed_device_ids" } else { "device_ids" };
        return Err(ApiError::invalid(field, format_args!("{count} IDs; 1 to {BATCH_IDS_MAX} are allowed")));
    }
    let mut ids = Vec::with_capacity(count);
    for (index, id) in device_ids.iter().enumerate() {
        ids.push(DeviceIdRef::parse(id).map_err(|e| invalid_id("device_ids", index, e))?);
    }
    for (index, id) in PackedIds::new(packed).enumerate() {
        let id = id.map_err(|e| invalid_id("packed_device_ids", index, e))?;
        ids.push(DeviceIdRef::parse(id).map_err(|e| invalid_id("packed_device_ids", index, e))?);
    }
    Ok(ids)
}

fn invalid_id(field: &str, index: usize, problem: impl std::fmt::Display) -> ApiError {
    ApiError::invalid(format!("{field}[{index}]"), problem)
}

/// Builds a batch response incrementally.
struct BatchBuilder<'a> {
    snapshot: &'a Snapshot,
    confirmed: bool,
    response: BatchLookupResponse,
    hub_numbers: HashMap<HubNo, u32>,
    moves: BatchMoves,
}

impl<'a> BatchBuilder<'a> {
    fn new(snapshot: &'a Snapshot, confirmed: bool, count: usize) -> Self {
        let response = BatchLookupResponse {
            hub_numbers: Vec::with_capacity(count),
            epochs: Vec::with_capacity(count),
            revisions: Vec::with_capacity(count),
            ..BatchLookupResponse::default()
        };
        let hub_numbers = HashMap::with_capacity_and_hasher(count.min(HUBS_EXPECTED), Default::default());
        let moves = BatchMoves::default();
        Self { snapshot, confirmed, response, hub_numbers, moves }
    }

    /// Adds the next one of `ids`.
    fn push(&mut self, ids: &[DeviceIdRef<'_>], mapping: Option<&Mapping>) {
        let negative = names::negative(mapping);
        let hub = mapping.filter(|_| negative.is_none()).and_then(|mapping| mapping.hub);
        if negative.is_some() {
            let index = u32::try_from(self.response.epochs.len()).unwrap_or(u32::MAX);
            let negative = negative_message(negative, mapping, self.confirmed);
            self.response.negatives.push(BatchNegative { index, negative: Some(negative) });
        }
        self.moves.push(&mut self.response, self.snapshot, mapping.filter(|_| hub.is_some()));
        let index = self.response.epochs.len();
        if let Some((id, mapping)) = ids.get(index).zip(mapping.filter(|_| hub.is_some()))
            && let doubt @ Some(_) = self.snapshot.doubt(id.as_str(), mapping)
        {
            self.response.doubts.resize(ids.len(), 0);
            self.response.doubts[index] = doubt_message(doubt);
        }
        let (epoch, revision) = mapping.map_or((0, 0), |mapping| (mapping.epoch.0, mapping.revision.0));
        let number =
            hub.map_or(0, |hub| self.hub_numbers.get(&hub).copied().unwrap_or_else(|| self.add_hub(hub)));
        self.response.hub_numbers.push(number);
        self.response.epochs.push(epoch);
        self.response.revisions.push(revision);
    }

    /// Adds a hub to the response's hub table, and returns its 1-based index.
    #[cold]
    fn add_hub(&mut self, no: HubNo) -> u32 {
        let topology = self.snapshot.topology();
        let hub = topology.hub(no);
        let stamp = hub.and_then(|hub| topology.stamp(hub.stamp));
        self.response.hubs.push(BatchHub {
            hub: hub.map(|hub| hub.name.as_str().to_owned()).unwrap_or_default(),
            stamp: stamp.map(|stamp| stamp.name.as_str().to_owned()).unwrap_or_default(),
            state: hub.map_or(AcceptState::Unspecified, |hub| state_message(hub.state)) as i32,
        });
        let number = u32::try_from(self.response.hubs.len()).unwrap_or(u32::MAX);
        self.hub_numbers.insert(no, number);
        number
    }
}
