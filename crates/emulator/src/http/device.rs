//! The device API of DPS (DPS REST API, runtime registration).

use std::sync::Arc;

use http::Method;
use serde_json::{Value, json};

use super::dps_service::BODY_BYTES_MAX;
use super::request::{ApiRequest, is_version_since};
use super::response::{ApiResponse, RequestTrace};
use super::{EmulatorService, webhook};
use crate::auth::{SasResource, SasToken};
use crate::world::{DpsApiError, DpsKey, DpsQuota, RegisterOutcome, operation_id};

/// The oldest version of the device API.
const VERSION_FIRST: &str = "2017-08-31";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DeviceOperation {
    Register { id: String },
    Poll { id: String, operation: String },
    LookUp { id: String },
}

/// Returns the ID scope and the operation. The operation is `None` if the path matches but the method does
/// not.
pub(super) fn route(request: &ApiRequest) -> Option<(String, Option<DeviceOperation>)> {
    let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
    let is = |text: &str, literal: &str| text.eq_ignore_ascii_case(literal);
    let (scope, id, rest) = match path.as_slice() {
        [scope, literal, id, rest @ ..] if is(literal, "registrations") => (*scope, (*id).to_owned(), rest),
        _ => return None,
    };
    let operation = match rest {
        [] => (Method::POST, DeviceOperation::LookUp { id }),
        [last] if is(last, "register") => (Method::PUT, DeviceOperation::Register { id }),
        [literal, operation] if is(literal, "operations") => {
            (Method::GET, DeviceOperation::Poll { id, operation: (*operation).to_owned() })
        }
        _ => return None,
    };
    let (method, operation) = operation;
    Some((scope.to_owned(), (request.method == method).then_some(operation)))
}

impl DeviceOperation {
    pub(super) fn name(&self) -> &'static str {
        match self {
            DeviceOperation::Register { .. } => "device.register",
            DeviceOperation::Poll { .. } => "device.poll",
            DeviceOperation::LookUp { .. } => "device.lookup",
        }
    }

    fn id(&self) -> &str {
        match self {
            DeviceOperation::Register { id }
            | DeviceOperation::Poll { id, .. }
            | DeviceOperation::LookUp { id } => id,
        }
    }
}

pub(super) fn handle(
    service: &Arc<EmulatorService>,
    dps_index: usize,
    operation: &DeviceOperation,
    request: &ApiRequest,
    trace: &RequestTrace,
) -> ApiResponse {
    execute(service, dps_index, operation, request)
        .unwrap_or_else(|error| ApiResponse::dps_error(&error, trace))
}

fn execute(
    service: &Arc<EmulatorService>,
    dps_index: usize,
    operation: &DeviceOperation,
    request: &ApiRequest,
) -> Result<ApiResponse, DpsApiError> {
    let version = request.parameter("api-version").unwrap_or_default();
    if !is_version_since(version, VERSION_FIRST) {
        return Err(DpsApiError::new(400, 400_001, "The api-version is missing or not supported."));
    }
    let id = operation.id();
    let token = match request.header("authorization").map(SasToken::parse) {
        None => return Err(DpsApiError::new(401, 401_000, "Unauthorized")),
        Some(parsed) => parsed.map_err(|_| DpsApiError::unauthorized())?,
    };
    if request.body.len() > BODY_BYTES_MAX {
        return Err(DpsApiError::new(413, 413_000, "The request body is too large."));
    }
    // Ignore the body of a poll. One SDK sends `{}`.
    if !matches!(operation, DeviceOperation::Poll { .. }) && !request.is_json() {
        return Err(DpsApiError::media_type());
    }
    // Use the time read under the lock. Another request may have advanced the world since this one arrived.
    let result = service.with_world(|world, now| {
        let scope = world.dps[dps_index].id_scope.clone();
        let path = ["registrations", id];
        let covers = SasResource { roots: &[&scope], path: &path, allow_scheme: false };
        if token.has_expired(now) || !token.covers(covers) {
            return Err(DpsApiError::unauthorized());
        }
        crate::world::check_id(id, &world.switches)?;
        let key = DpsKey::new(id);
        match operation {
            DeviceOperation::Poll { .. } | DeviceOperation::LookUp { .. } => {
                world.charge_poll_quota(dps_index, &key, now)?
            }
            DeviceOperation::Register { .. } => world.charge_dps_quota(dps_index, DpsQuota::Register, now)?,
        }
        let attested = world.attest(dps_index, id, |keys| token.is_signed_by(keys))?;
        let retry_after = world.dps[dps_index].retry_after_s.to_string();
        match operation {
            DeviceOperation::Register { .. } => {
                let payload = read_body(request, id)?;
                let (outcome, webhook_request) =
                    world.register(dps_index, id, attested, payload, version, now)?;
                let response = match outcome {
                    RegisterOutcome::Disabled => ApiResponse::json(200, &disabled_body(id)),
                    RegisterOutcome::Assigning { operation } => {
                        let location =
                            format!("https://{}/{scope}/registrations/{id}/register", request.host);
                        let body = json!({ "operationId": operation, "status": "assigning" });
                        ApiResponse::json(202, &body)
                            .with_header("location", location)
                            .with_header("retry-after", retry_after)
                    }
                };
                Ok((response, webhook_request))
            }
            DeviceOperation::Poll { operation, .. } => {
                let registration = world.dps[dps_index].registrations.get(&key);
                let registration = registration.filter(|record| operation_id(record.operation) == *operation);
                let code = world.switches.operation_not_found_code;
                let registration =
                    registration.ok_or_else(|| DpsApiError::new(404, code, "Operation not found."))?;
                let body = Value::Object(registration.operation_status());
                match registration.status() {
                    "assigning" => {
                        Ok((ApiResponse::json(202, &body).with_header("retry-after", retry_after), None))
                    }
                    _ => Ok((ApiResponse::json(200, &body), None)),
                }
            }
            DeviceOperation::LookUp { .. } => {
                read_body(request, id)?;
                let registration = world.dps[dps_index].registrations.get(&key);
                let registration = registration.ok_or_else(DpsApiError::registration_not_found)?;
                Ok((ApiResponse::json(200, &Value::Object(registration.result())), None))
            }
        }
    });
    let (response, webhook_request) = result?;
    if let Some(webhook_request) = webhook_request {
        webhook::spawn_request(service, webhook_request);
    }
    Ok(response)
}

/// Checks that the body and path name the same device, and returns the custom payload.
fn read_body(request: &ApiRequest, id: &str) -> Result<Option<Value>, DpsApiError> {
    let mut body = request.object_or_empty().map_err(|error| DpsApiError::argument(error.0))?;
    match body.get("registrationId") {
        None | Some(Value::Null) => return Err(DpsApiError::argument("`registrationId` is missing")),
        Some(Value::String(body_id)) if body_id.eq_ignore_ascii_case(id) => {}
        Some(_) => return Err(DpsApiError::argument("The registration IDs of path and body differ.")),
    }
    Ok(body.remove("payload").filter(|payload| !payload.is_null()))
}

fn disabled_body(id: &str) -> Value {
    json!({
        "operationId": "",
        "status": "disabled",
        "registrationState": { "registrationId": id, "status": "disabled" },
    })
}
