//! `LookupService`. A lookup validates its request, reads a snapshot of the directory and converts the mapping.

mod batch;
mod hold;
mod packing;
mod read_through;

use std::pin::Pin;

use berth_consensus::metrics::LookupOutcome;
use berth_core::{Mapping, ObjectKind, Rejection, RouteKey};
use berth_edge::call_log;
use berth_edge::listener::LookupLimit;
use berth_proto::convert::{
    Consistency, NO_READ_THROUGH_KEY, doubt_message, duration_message, mapping_evidence_message, parse_enum,
    state_message, status_message,
};
use berth_proto::error::ApiError;
use berth_proto::v1::lookup_request::Device;
use berth_proto::v1::lookup_response::Result as UnaryResult;
use berth_proto::v1::lookup_stream_response::Result as StreamResult;
use berth_proto::v1::report_response::Result as ReportResult;
use berth_proto::v1::{
    AcceptState, BatchLookupRequest, BatchLookupResponse, LookupRequest, LookupResponse, LookupResult,
    LookupRouteRequest, LookupRouteResponse, LookupStreamRequest, LookupStreamResponse, Negative,
    NegativeKind, OperationKind, ReportRequest, ReportResponse,
};
use berth_store::machine::Snapshot;
use futures_util::{Stream, StreamExt};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Response, Status, Streaming};
use tracing::{Instrument as _, Span};

pub(super) use packing::decode_batch;

use super::Api;
use super::moves::current_move;
use super::names::{self, DeviceKey};

/// Maximum concurrent lookups per stream. At the limit, the stream applies backpressure.
const STREAM_IN_FLIGHT_MAX: usize = 256;

type LookupResponses = Pin<Box<dyn Stream<Item = Result<LookupStreamResponse, Status>> + Send>>;

/// The error of a single lookup.
pub(super) struct LookupError {
    pub(super) error: ApiError,
    /// Set if `error` is a stored status, and the device may work all the same. `Follow` returns this temporary error
    /// instead. `Lookup` only marks its own, because a gateway searches the hubs after a stored status.
    pub(super) doubt: Option<Box<ApiError>>,
}

impl From<ApiError> for LookupError {
    fn from(error: ApiError) -> Self {
        Self { error, doubt: None }
    }
}

/// The handlers of `LookupService`.
impl Api {
    pub(super) async fn lookup(
        &self,
        request: Request<LookupRequest>,
    ) -> Result<Response<LookupResponse>, Status> {
        let response = self.look_up(request.into_inner(), |_, _| ()).await;
        response.map(Response::new).map_err(|error| self.lookup_status(error))
    }

    pub(super) async fn batch_lookup(
        &self,
        request: Request<BatchLookupRequest>,
    ) -> Result<Response<BatchLookupResponse>, Status> {
        let (batch, fresh) = self.look_up_batch(&request.into_inner()).await?;
        let mut response = Response::new(batch);
        if !response.get_ref().negatives.is_empty() && !berth_reconcile::reads_through(&fresh.snapshot) {
            response.metadata_mut().insert(NO_READ_THROUGH_KEY, MetadataValue::from_static("true"));
        }
        Ok(response)
    }

    pub(super) async fn lookup_stream(
        &self,
        request: Request<Streaming<LookupStreamRequest>>,
    ) -> Result<Response<LookupResponses>, Status> {
        let api = self.clone();
        let gate = request.extensions().get::<LookupLimit>().cloned();
        let call = Span::current();
        let responses = request.into_inner().map(move |message| {
            let (api, gate) = (api.clone(), gate.clone());
            async move { Ok(api.look_up_tagged(message?, gate.as_ref()).await) }
                .instrument(call_log::message_span(&call))
        });
        Ok(Response::new(Box::pin(responses.buffer_unordered(STREAM_IN_FLIGHT_MAX))))
    }

    pub(super) async fn report(
        &self,
        request: Request<ReportRequest>,
    ) -> Result<Response<ReportResponse>, Status> {
        call_log::note_device(&request.get_ref().device_id);
        let origin = berth_edge::access::Origin::of(&request);
        let response = berth_edge::audit::for_report(origin, self.handle_report(request.into_inner())).await;
        if let Ok(ReportResponse { result: Some(ReportResult::Found(found)), .. }) = &response {
            call_log::note_hub(&found.hub);
        }
        response.map(Response::new).map_err(|error| self.lookup_status(error))
    }

    pub(super) async fn lookup_route(
        &self,
        request: Request<LookupRouteRequest>,
    ) -> Result<Response<LookupRouteResponse>, Status> {
        let request = request.into_inner();
        let key = RouteKey::parse(&request.key).map_err(|error| ApiError::invalid("key", error))?;
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| {
            let topology = snapshot.topology();
            let found = topology.route(&key).and_then(|route| Some((route, topology.stamp(route.stamp)?)));
            if topology.stamps().next().is_none() {
                names::check_has_had_hub(snapshot)?;
            }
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
    ) -> Result<LookupResponse, LookupError> {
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
    ) -> Result<LookupResponse, LookupError> {
        let key = match &request.device {
            Some(Device::DeviceId(id)) => {
                call_log::note_device(id);
                DeviceKey::device(id)?
            }
            Some(Device::Registration(registration)) => {
                call_log::note_device(&registration.registration_id);
                DeviceKey::registration(registration)?
            }
            None => {
                return Err(
                    ApiError::invalid("device_id", "is missing; name a device or a registration").into()
                );
            }
        };
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let kind = parse_kind(request.kind)?;
        let find = |snapshot: &Snapshot| match key.find(snapshot) {
            Ok(entry) if entry.mapping.is_some() => Ok(entry),
            unknown => names::check_has_had_hub(snapshot).and(unknown),
        };
        let (mut fresh, mut entry) = self.directory.find(consistency, find).await?;
        let is_confirmed = consistency == Consistency::Linearizable;
        let mut doubt = None;
        if is_confirmed && names::negative(entry.mapping.as_ref()).is_some() {
            // Boxing this rare path keeps the future of every other lookup small.
            (fresh, entry, doubt) = Box::pin(self.consult_azure(&key, fresh, entry)).await?;
        }
        let result = match (names::negative(entry.mapping.as_ref()), entry.mapping.as_ref()) {
            (None, Some(mapping)) => {
                on_found(&fresh.snapshot, mapping);
                let found = lookup_result(&fresh.snapshot, &key, &entry.name, mapping);
                call_log::note_hub(&found.hub);
                if matches!(kind, OperationKind::Message | OperationKind::Write) {
                    self.hold_write(&entry.name, &found, kind).await?;
                }
                UnaryResult::Found(found)
            }
            (negative, mapping) if !is_confirmed => {
                UnaryResult::Negative(negative_message(negative, mapping, false))
            }
            (_, None) if matches!(key, DeviceKey::Registration { .. }) => return Err(key.unknown().into()),
            (negative, mapping) => {
                let ((kind, remember_for), epoch) =
                    (negative.unwrap_or_default(), mapping.map_or(0, |m| m.epoch.0));
                let error = ApiError::NoHub { device: entry.name, kind, epoch, remember_for };
                return Err(LookupError { error, doubt });
            }
        };
        Ok(LookupResponse { header: Some(self.header(&fresh)), result: Some(result) })
    }

    async fn look_up_tagged(
        &self,
        message: LookupStreamRequest,
        gate: Option<&LookupLimit>,
    ) -> LookupStreamResponse {
        let lookup = match gate.map(LookupLimit::try_acquire).transpose() {
            Ok(_permit) => self.look_up(message.lookup.unwrap_or_default(), |_, _| ()).await,
            Err(full) => Err(full.into()),
        };
        tracing::debug!(target: call_log::TARGET, error = lookup.as_ref().err().map(|failure| failure.error.reason()), "item");
        let result = match lookup {
            Ok(response) => StreamResult::Answer(response),
            Err(error) => StreamResult::Error(self.lookup_status(error).into()),
        };
        LookupStreamResponse { tag: message.tag, result: Some(result) }
    }
}

pub(super) fn parse_kind(kind: i32) -> Result<OperationKind, ApiError> {
    parse_enum("operation kind", kind).map_err(|problem| ApiError::invalid("kind", problem))
}

/// Classifies a lookup for the metrics. Returns `None` if the node could not serve it.
fn lookup_outcome(response: &Result<LookupResponse, LookupError>) -> Option<LookupOutcome> {
    match response.as_ref().map_err(|failure| &failure.error) {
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
        doubt: doubt_message(snapshot.doubt(device, mapping)),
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
