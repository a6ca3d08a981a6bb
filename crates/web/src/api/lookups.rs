//! Lookups and reports.

use berth_json::lookup::{BatchRow, Follow, Lookup, Report, batch_rows};
use berth_json::names::Name;
use berth_json::parse::from_hex;
use berth_json::topology::RouteLookup;
use berth_proto::method::{BATCH_LOOKUP_WITH_ROUTING, LOOKUP_WITH_ROUTING};
use berth_proto::v1;
use v1::lookup_request::Device;

use super::call::{Call, Consistency, Empty, Read, inputs};
use super::reply::Json;
use super::{Route, get, post};
use crate::input::check_count;
use crate::problem::Problem;
use crate::rpc::path;

pub(super) fn routes() -> Vec<Route> {
    vec![
        Route::new(get("/v1/lookup/{device_id}"), "lookup", "Look up a device's hub", lookup),
        Route::new(
            post("/v1/lookup", path::<v1::BatchLookupRequest>()),
            "batchLookup",
            "Look up to 10,000 devices at one revision",
            batch,
        ),
        Route::new(get("/v1/routes/{key}"), "lookupRoute", "Look up the stamp of a host or tenant", route),
        Route::new(
            post("/v1/devices/{device_id}/report", path::<v1::ReportRequest>()),
            "report",
            "Report the result of a hub call",
            report,
        ),
        Route::new(
            post("/v1/devices/{device_id}/follow", path::<v1::FollowRequest>()),
            "follow",
            "Get the next step of an operation: call a hub, wait, or stop",
            follow,
        ),
    ]
}

inputs! {
    #[derive(Default)]
    #[serde(default)]
    struct LookupQuery {
        consistency: Consistency,
        /// Adds the routing endpoints of the hub.
        routing: bool,
        /// Treats the ID as a registration ID.
        registration_id: bool,
        /// The scope of the registration ID.
        scope: String,
    }

    #[derive(Default)]
    #[serde(default)]
    struct BatchQuery {
        consistency: Consistency,
        /// Adds the routing endpoints of each hub.
        routing: bool,
    }

    struct BatchBody {
        #[schemars(length(min = 1, max = 10_000))]
        device_ids: Vec<String>,
    }

    struct FollowBody {
        /// Token of the last response. Omit it to start an operation.
        token: Option<String>,
        /// The hub's answer. Required after `call`, and not allowed otherwise.
        observed: Option<Name<v1::HubObservation>>,
        /// With `local` or `bounded:5s`, a request without a token may take the hub from the node's own replica. Omit it
        /// after a failure.
        first_step: Option<Consistency>,
        /// What the operation does. The default is a write. The token carries it.
        kind: Option<Name<v1::OperationKind>>,
        /// Gives a write or a message the mapped hub even while that is in doubt. The token carries it.
        accept_loss: Option<bool>,
    }

    struct ReportBody {
        /// Host name of the hub that was called.
        hub: String,
        /// Epoch of the mapping that the caller used.
        epoch: u64,
        observed: Name<v1::HubObservation>,
    }
}

/// Returns the registration that `id` names, or `None` if it is a device ID.
pub(super) fn registration(
    id: &str,
    is_registration: bool,
    scope: String,
) -> Result<Option<v1::RegistrationRef>, Problem> {
    if !is_registration && !scope.is_empty() {
        return Err(Problem::invalid("scope", "applies only to registration IDs; add registration_id=true"));
    }
    Ok(is_registration.then(|| v1::RegistrationRef { registration_id: id.to_owned(), scope }))
}

async fn lookup(call: Call, query: LookupQuery, _: Empty) -> Result<Json<Lookup>, Problem> {
    let device = registration(&call.id, query.registration_id, query.scope)?
        .map_or_else(|| Device::DeviceId(call.id.clone()), Device::Registration);
    let request =
        v1::LookupRequest { device: Some(device), consistency: query.consistency.0, ..Default::default() };
    let (response, routing) = if query.routing {
        let response: v1::LookupWithRoutingResponse =
            call.rpc.call_at(LOOKUP_WITH_ROUTING.path, &[request]).await?;
        (response.lookup.unwrap_or_default(), Some(response.endpoints))
    } else {
        (call.rpc.call(request).await?, None)
    };
    Lookup::from_response(&call.id, &response, routing).map(Json).ok_or_else(Problem::incomplete)
}

async fn batch(call: Call, query: BatchQuery, body: BatchBody) -> Result<Json<Vec<BatchRow>>, Problem> {
    check_count(&body.device_ids)?;
    let device_ids = body.device_ids.clone();
    let request =
        v1::BatchLookupRequest { consistency: query.consistency.0, device_ids, ..Default::default() };
    let (response, routing) = if query.routing {
        let response: v1::BatchLookupWithRoutingResponse =
            call.rpc.call_at(BATCH_LOOKUP_WITH_ROUTING.path, &[request]).await?;
        (response.lookup.unwrap_or_default(), Some(response.routing))
    } else {
        (call.rpc.call(request).await?, None)
    };
    batch_rows(body.device_ids, &response, routing.as_ref()).map(Json).ok_or_else(Problem::incomplete)
}

async fn route(call: Call, read: Read, _: Empty) -> Result<Json<RouteLookup>, Problem> {
    let request = v1::LookupRouteRequest { key: call.id, consistency: read.consistency.0 };
    Ok(Json(RouteLookup::new(&call.rpc.call(request).await?)))
}

async fn follow(call: Call, _: Empty, body: FollowBody) -> Result<Json<Follow>, Problem> {
    let mut request = v1::FollowRequest {
        device_id: call.id.clone(),
        observation: body.observed.map_or(0, |observed| observed.number()),
        first_step: body.first_step.and_then(|level| level.0),
        kind: body.kind.map_or(0, |kind| kind.number()),
        accept_loss: body.accept_loss.unwrap_or_default(),
        ..Default::default()
    };
    if let Some(token) = body.token.filter(|token| !token.is_empty()) {
        let damaged =
            || Problem::invalid("token", "is damaged; pass it exactly as it was returned, or omit it");
        request.token = from_hex(&token).ok_or_else(damaged)?.into();
    }
    Ok(Json(Follow::new(&call.id, &call.rpc.call(request).await?)))
}

async fn report(call: Call, _: Empty, body: ReportBody) -> Result<Json<Report>, Problem> {
    let ReportBody { mut hub, epoch, observed } = body;
    call.rpc.expand_hub(&mut hub).await?;
    let request =
        v1::ReportRequest { device_id: call.id.clone(), hub, epoch, observation: observed.number() };
    Report::from_response(&call.id, &call.rpc.call(request).await?).map(Json).ok_or_else(Problem::incomplete)
}
