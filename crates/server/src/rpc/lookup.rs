//! LookupService: the hot path.

use std::pin::Pin;
use std::time::Duration;

use berth_consensus::directory::{FreshSnapshot, data_loss};
use berth_consensus::metrics::LookupOutcome;
use berth_consensus::raft::Role;
use berth_core::{DeviceId, DeviceIdRef, Epoch, HubNo, Mapping, ObjectKind, Rejection, RouteKey};
use berth_edge::listener::LookupLimit;
use berth_proto::convert::{
    Consistency, PackedIds, duration_message, mapping_evidence_message, state_message, status_message,
};
use berth_proto::error::ApiError;
use berth_proto::internal as peer;
use berth_proto::v1::lookup_request::Device;
use berth_proto::v1::lookup_response::Result as UnaryResult;
use berth_proto::v1::lookup_service_server::LookupService;
use berth_proto::v1::lookup_stream_response::Result as StreamResult;
use berth_proto::v1::{
    AcceptState, BatchHub, BatchLookupRequest, BatchLookupResponse, BatchNegative, LookupRequest,
    LookupResponse, LookupResult, LookupRouteRequest, LookupRouteResponse, LookupStreamRequest,
    LookupStreamResponse, Negative, NegativeKind, ReportRequest, ReportResponse,
};
use berth_store::machine::Snapshot;
use foldhash::HashMap;
use futures_util::{Stream, StreamExt};
use tonic::{Code, Request, Response, Status, Streaming};

use super::Api;
use super::moves::{BatchMoves, current_move};
use super::names::{self, DeviceEntry, DeviceKey};

/// Keeps a batch within a few milliseconds and a few megabytes.
const BATCH_IDS_MAX: usize = 10_000;
/// Maximum concurrent lookups per stream. At the limit, the stream applies backpressure.
const STREAM_IN_FLIGHT_MAX: usize = 256;
/// Retry delay if the leader changed during a read-through.
const LEADER_CHANGE_RETRY: Duration = Duration::from_secs(1);
/// Number of IDs that a batch processes before it yields to other tasks.
const YIELD_EVERY: usize = 1_024;
/// Initial capacity of a batch's hub table.
const HUBS_EXPECTED: usize = 64;

#[tonic::async_trait]
impl LookupService for Api {
    type LookupStreamStream = Pin<Box<dyn Stream<Item = Result<LookupStreamResponse, Status>> + Send>>;

    async fn lookup(&self, request: Request<LookupRequest>) -> Result<Response<LookupResponse>, Status> {
        let response = self.look_up(request.into_inner(), |_, _| ()).await;
        response.map(Response::new).map_err(|error| self.lookup_status(error))
    }

    async fn batch_lookup(
        &self,
        request: Request<BatchLookupRequest>,
    ) -> Result<Response<BatchLookupResponse>, Status> {
        Ok(Response::new(self.look_up_batch(&request.into_inner()).await?.0))
    }

    async fn lookup_stream(
        &self,
        request: Request<Streaming<LookupStreamRequest>>,
    ) -> Result<Response<Self::LookupStreamStream>, Status> {
        let api = self.clone();
        let gate = request.extensions().get::<LookupLimit>().cloned();
        let responses = request.into_inner().map(move |message| {
            let (api, gate) = (api.clone(), gate.clone());
            async move { Ok(api.look_up_tagged(message?, gate.as_ref()).await) }
        });
        Ok(Response::new(Box::pin(responses.buffer_unordered(STREAM_IN_FLIGHT_MAX))))
    }

    async fn report(&self, request: Request<ReportRequest>) -> Result<Response<ReportResponse>, Status> {
        let caller = request.extensions().get().cloned();
        let origin =
            request.extensions().get().map(|&address| berth_edge::access::Origin { address, caller });
        let response = berth_edge::audit::for_report(origin, self.handle_report(request.into_inner())).await;
        response.map(Response::new).map_err(|error| self.lookup_status(error))
    }

    async fn lookup_route(
        &self,
        request: Request<LookupRouteRequest>,
    ) -> Result<Response<LookupRouteResponse>, Status> {
        let request = request.into_inner();
        let key = RouteKey::parse(&request.key).map_err(|error| ApiError::invalid("key", error))?;
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| {
            let topology = snapshot.topology();
            let found = topology.route(&key).and_then(|route| Some((route, topology.stamp(route.stamp)?)));
            let (route, stamp) =
                found.ok_or_else(|| names::unknown_caseless(ObjectKind::Route, &request.key))?;
            Ok(LookupRouteResponse {
                header: None,
                key: key.to_string(),
                stamp: stamp.name.to_string(),
                app_endpoint: berth_core::redact_endpoint(&stamp.app_endpoint),
                state: state_message(stamp.state) as i32,
                revision: route.revision.0,
            })
        };
        let result = self.directory.find(consistency, find).await;
        // Count only lookups that produced a result.
        if result.as_ref().map_or_else(|error| error.code() == Code::NotFound, |_| true) {
            self.directory.work().record_route_lookup();
        }
        let (fresh, response) = result.map_err(|error| self.lookup_status(error))?;
        Ok(Response::new(LookupRouteResponse { header: Some(self.header(&fresh)), ..response }))
    }
}

impl Api {
    /// Looks up one device. `on_found` can read more from the snapshot that the result comes from.
    pub(super) async fn look_up(
        &self,
        request: LookupRequest,
        on_found: impl FnOnce(&Snapshot, &Mapping),
    ) -> Result<LookupResponse, ApiError> {
        let response = self.find_hub(request, on_found).await;
        if let Some(outcome) = lookup_outcome(&response) {
            self.directory.work().record_lookups(outcome, 1);
        }
        response
    }

    async fn find_hub(
        &self,
        request: LookupRequest,
        on_found: impl FnOnce(&Snapshot, &Mapping),
    ) -> Result<LookupResponse, ApiError> {
        let key = match &request.device {
            Some(Device::DeviceId(id)) => DeviceKey::device(id)?,
            Some(Device::Registration(registration)) => DeviceKey::registration(registration)?,
            None => {
                return Err(ApiError::invalid("device_id", "is missing; name a device or a registration"));
            }
        };
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let (fresh, entry) = self.directory.find(consistency, |snapshot| key.find(snapshot)).await?;
        if let (None, Some(mapping)) = (names::negative(entry.mapping.as_ref()), &entry.mapping) {
            on_found(&fresh.snapshot, mapping);
            let result = lookup_result(&fresh.snapshot, &key, &entry.name, mapping);
            return Ok(self.lookup_response(&fresh, UnaryResult::Found(result)));
        }
        if consistency != Consistency::Linearizable {
            let negative = names::negative(entry.mapping.as_ref());
            let negative = negative_message(negative, entry.mapping.as_ref(), false);
            return Ok(self.lookup_response(&fresh, UnaryResult::Negative(negative)));
        }
        // Boxing this rare path keeps the future of every other lookup small.
        let (fresh, entry) = Box::pin(self.consult_azure(&key, fresh, entry)).await?;
        match (names::negative(entry.mapping.as_ref()), &entry.mapping) {
            (None, Some(mapping)) => {
                on_found(&fresh.snapshot, mapping);
                let result = lookup_result(&fresh.snapshot, &key, &entry.name, mapping);
                Ok(self.lookup_response(&fresh, UnaryResult::Found(result)))
            }
            (Some(_), None) if matches!(key, DeviceKey::Registration { .. }) => Err(key.unknown()),
            (negative, mapping) => {
                let negative = negative_message(negative, mapping.as_ref(), true);
                Err(no_hub(entry, &negative))
            }
        }
    }

    fn lookup_response(&self, fresh: &FreshSnapshot, result: UnaryResult) -> LookupResponse {
        LookupResponse { header: Some(self.header(fresh)), result: Some(result) }
    }

    /// Consults Azure, if allowed, after a linearizable lookup found no usable hub. An unknown device
    /// triggers a read-through, and a device with a negative status is verified again. Returns the device's
    /// updated entry.
    async fn consult_azure(
        &self,
        key: &DeviceKey,
        fresh: FreshSnapshot,
        entry: DeviceEntry,
    ) -> Result<(FreshSnapshot, DeviceEntry), ApiError> {
        let may_have_changed = match (key, &entry.mapping) {
            (DeviceKey::Device(device), None) if self.reconciler.reads_through(&fresh.snapshot) => {
                self.read_through(device, fresh.role).await?;
                true
            }
            (_, None) => false,
            (_, Some(mapping)) => {
                let device = DeviceId::parse(&entry.name).ok();
                match device.filter(|_| self.reconciler.may_recheck(&fresh.snapshot, mapping)) {
                    Some(device) => self.recheck(&device, mapping.epoch, fresh.role).await,
                    None => false,
                }
            }
        };
        if !may_have_changed {
            return Ok((fresh, entry));
        }
        let was_unknown = entry.mapping.is_none();
        let (fresh, entry) =
            self.directory.find(Consistency::Linearizable, |snapshot| key.find(snapshot)).await?;
        if was_unknown && entry.mapping.is_none() {
            // The leader lost its term during the read-through, so the device's absence is unconfirmed.
            return Err(ApiError::Unverified {
                device: entry.name,
                problem: "the leadership changed during the read-through".to_owned(),
                retry_after: LEADER_CHANGE_RETRY,
            });
        }
        Ok((fresh, entry))
    }

    /// Asks the leader to query DPS for an unknown device. On success, the caller must read the directory
    /// again.
    async fn read_through(&self, device: &DeviceId, role: Role) -> Result<(), ApiError> {
        if role == Role::Leader {
            return self.reconciler.read_through(device).await.map_err(|error| match error {
                ApiError::NotLeader { .. } => {
                    ApiError::NoQuorum { cause: "the leadership changed".to_owned() }
                }
                error => error,
            });
        }
        let search = peer::ReadThrough { device_id: device.to_string() };
        let call = peer::ForwardRequest { call: Some(peer::forward_request::Call::ReadThrough(search)) };
        self.reconciler.forward(call).await.map(drop)
    }

    /// Asks the leader to verify a device that has no usable hub. Returns true if the mapping may have
    /// changed. If verification fails, the current mapping applies.
    async fn recheck(&self, device: &DeviceId, epoch: Epoch, role: Role) -> bool {
        if role == Role::Leader {
            return self.reconciler.recheck(device, epoch).await;
        }
        let verify = peer::Verify { device_id: device.to_string(), epoch: epoch.0 };
        let call = peer::ForwardRequest { call: Some(peer::forward_request::Call::Verify(verify)) };
        self.reconciler.forward(call).await.is_ok()
    }

    pub(super) async fn look_up_batch(
        &self,
        request: &BatchLookupRequest,
    ) -> Result<(BatchLookupResponse, FreshSnapshot), ApiError> {
        self.look_up_ids(request, &Vec::from_iter(request.device_ids.iter().map(String::as_str))).await
    }

    /// Looks up a batch, with `device_ids` in place of the request's own field.
    pub(super) async fn look_up_ids(
        &self,
        request: &BatchLookupRequest,
        device_ids: &[&str],
    ) -> Result<(BatchLookupResponse, FreshSnapshot), ApiError> {
        let count = check_batch(device_ids, &request.packed_device_ids)?;
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let fresh = self.directory.read(consistency).await?;
        let mut batch = BatchBuilder::new(&fresh.snapshot, consistency == Consistency::Linearizable, count);
        let mut parsed = Vec::with_capacity(count.min(YIELD_EVERY));
        for (chunk_no, ids) in device_ids.chunks(YIELD_EVERY).enumerate() {
            for (n, id) in ids.iter().enumerate() {
                let id = DeviceIdRef::parse(id);
                parsed.push(id.map_err(|e| invalid_id("device_ids", chunk_no * YIELD_EVERY + n, e))?);
            }
            batch.add(&mut parsed)?;
            yield_after_full_chunk(ids.len()).await;
        }
        let mut packed = PackedIds::new(&request.packed_device_ids).enumerate();
        loop {
            for (n, id) in packed.by_ref().take(YIELD_EVERY) {
                let id = id.map_err(|e| invalid_id("packed_device_ids", n, e))?;
                let id = DeviceIdRef::parse(id);
                parsed.push(id.map_err(|e| invalid_id("packed_device_ids", n, e))?);
            }
            let len = parsed.len();
            if len == 0 {
                break;
            }
            batch.add(&mut parsed)?;
            yield_after_full_chunk(len).await;
        }
        self.count_batch(&batch.response);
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

    async fn look_up_tagged(
        &self,
        message: LookupStreamRequest,
        gate: Option<&LookupLimit>,
    ) -> LookupStreamResponse {
        let lookup = match gate.map(LookupLimit::try_acquire).transpose() {
            Ok(_permit) => self.look_up(message.lookup.unwrap_or_default(), |_, _| ()).await,
            Err(full) => Err(full),
        };
        let result = match lookup {
            Ok(response) => StreamResult::Answer(response),
            Err(error) => StreamResult::Error(self.lookup_status(error).into()),
        };
        LookupStreamResponse { tag: message.tag, result: Some(result) }
    }
}

/// Classifies a lookup for the metrics. Returns `None` if the node could not serve it.
fn lookup_outcome(response: &Result<LookupResponse, ApiError>) -> Option<LookupOutcome> {
    match response {
        Ok(response) => match response.result.as_ref()? {
            UnaryResult::Found(_) => Some(LookupOutcome::Hit),
            UnaryResult::Negative(negative) => Some(negative_outcome(negative.kind())),
        },
        Err(ApiError::NoHub { kind, .. }) => Some(negative_outcome(*kind)),
        // An unknown scope implies an unknown device.
        Err(ApiError::RegistrationUnknown { .. } | ApiError::Rejected(Rejection::Unknown { .. })) => {
            Some(LookupOutcome::Unknown)
        }
        Err(ApiError::RegistrationAmbiguous { .. } | ApiError::Invalid(_)) => Some(LookupOutcome::Refused),
        Err(_) => None,
    }
}

fn negative_outcome(kind: NegativeKind) -> LookupOutcome {
    match kind {
        NegativeKind::Unknown | NegativeKind::Unspecified => LookupOutcome::Unknown,
        NegativeKind::Unassigned
        | NegativeKind::Enrolling
        | NegativeKind::Disabled
        | NegativeKind::Failed
        | NegativeKind::Missing => LookupOutcome::Unavailable,
    }
}

pub(super) fn lookup_result(
    snapshot: &Snapshot,
    key: &DeviceKey,
    device: &str,
    mapping: &Mapping,
) -> LookupResult {
    let topology = snapshot.topology();
    let hub = mapping.hub.and_then(|no| topology.hub(no));
    let stamp = hub.and_then(|hub| topology.stamp(hub.stamp));
    LookupResult {
        device_id: match key {
            DeviceKey::Device(_) => String::new(),
            DeviceKey::Registration { .. } => device.to_owned(),
        },
        hub: hub.map(|hub| hub.name.to_string()).unwrap_or_default(),
        stamp: stamp.map(|stamp| stamp.name.to_string()).unwrap_or_default(),
        status: status_message(mapping.status) as i32,
        epoch: mapping.epoch.0,
        revision: mapping.revision.0,
        evidence: Some(mapping_evidence_message(mapping)),
        hub_state: hub.map_or(AcceptState::Unspecified, |hub| state_message(hub.state)) as i32,
        r#move: current_move(snapshot, mapping),
    }
}

pub(super) fn negative_message(
    negative: Option<(NegativeKind, std::time::Duration)>,
    mapping: Option<&Mapping>,
    confirmed: bool,
) -> Negative {
    let (kind, remember_for) = negative.unwrap_or_default();
    Negative {
        kind: kind as i32,
        remember_for: Some(duration_message(remember_for)),
        confirmed,
        epoch: mapping.map_or(0, |mapping| mapping.epoch.0),
    }
}

fn no_hub(entry: DeviceEntry, negative: &Negative) -> ApiError {
    let remember_for = negative.remember_for.and_then(|d| d.try_into().ok()).unwrap_or_default();
    ApiError::NoHub { device: entry.name, kind: negative.kind(), epoch: negative.epoch, remember_for }
}

/// Checks the batch size and returns the number of IDs.
fn check_batch(device_ids: &[&str], packed: &[u8]) -> Result<usize, ApiError> {
    let count = device_ids.len() + PackedIds::new(packed).count_ids();
    if count > BATCH_IDS_MAX || count == 0 && packed.is_empty() {
        let field = if device_ids.is_empty() { "packed_device_ids" } else { "device_ids" };
        return Err(ApiError::invalid(field, format_args!("{count} IDs; 1 to {BATCH_IDS_MAX} are allowed")));
    }
    Ok(count)
}

fn invalid_id(field: &str, index: usize, problem: impl std::fmt::Display) -> ApiError {
    ApiError::invalid(format!("{field}[{index}]"), problem)
}

async fn yield_after_full_chunk(done: usize) {
    if done == YIELD_EVERY {
        tokio::task::yield_now().await;
    }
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

    /// Drains `ids` and appends their results.
    fn add(&mut self, ids: &mut Vec<DeviceIdRef<'_>>) -> Result<(), ApiError> {
        let snapshot = self.snapshot;
        let added = snapshot.devices(ids.drain(..), |mapping| self.push(mapping));
        added.map_err(|damage| data_loss(&damage))
    }

    fn push(&mut self, mapping: Option<&Mapping>) {
        let negative = names::negative(mapping);
        let hub = mapping.filter(|_| negative.is_none()).and_then(|mapping| mapping.hub);
        if negative.is_some() {
            let index = u32::try_from(self.response.epochs.len()).unwrap_or(u32::MAX);
            let negative = negative_message(negative, mapping, self.confirmed);
            self.response.negatives.push(BatchNegative { index, negative: Some(negative) });
        }
        self.moves.push(&mut self.response, self.snapshot, mapping.filter(|_| hub.is_some()));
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
