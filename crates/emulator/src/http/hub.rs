//! The service API of an IoT hub (IoT Hub REST API, service).

use std::sync::Arc;
use std::time::Duration;

use http::Method;
use serde_json::{Value, json};

use super::access::{self, AccessDecision, AccessRequirement};
use super::feedback::FeedbackOperation;
use super::request::{ApiRequest, InvalidBody, is_version_since};
use super::response::{ApiResponse, RequestTrace};
use super::{EmulatorService, methods};
use crate::auth::AccessRight;
use crate::clock::Time;
use crate::devices::DeviceEvent;
use crate::world::{HubApiError, HubCode, HubQuota, IdentityRef, Object, TwinWrite, World};

/// The oldest API version that a real hub is known to accept.
const VERSION_FIRST: &str = "2018-06-30";

/// A device or one of its modules.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct IdentityId {
    pub(super) device: String,
    pub(super) module: Option<String>,
}

impl IdentityId {
    pub(super) fn identity_ref(&self) -> IdentityRef<'_> {
        IdentityRef { device: &self.device, module: self.module.as_deref() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HubOperation {
    Get(IdentityId),
    Put(IdentityId),
    Delete(IdentityId),
    List,
    Modules(String),
    Bulk,
    RenewKeys,
    Query,
    Twin(IdentityId),
    PatchTwin(IdentityId),
    PutTwin(IdentityId),
    /// A direct method, or a digital twin command with its method name.
    Method(IdentityId, Option<String>),
    DigitalTwin(String),
    PatchDigitalTwin(IdentityId),
    ApplyConfiguration(String),
    Configurations,
    DeviceStatistics,
    ServiceStatistics,
    Purge(String),
    Feedback(FeedbackOperation),
}

/// Returns the request's method. The Java SDK sends PATCH as POST with an override. Any other override is invalid.
fn method(request: &ApiRequest) -> Option<Method> {
    let mut overrides = ["x-http-method-override", "x-http-method", "x-method-override"]
        .into_iter()
        .flat_map(|name| request.headers.get_all(name).iter().map(move |value| (name, value.as_bytes())));
    match (overrides.next(), overrides.next()) {
        (None, _) => Some(request.method.clone()),
        (Some(("x-http-method-override", value)), None) if value.eq_ignore_ascii_case(b"PATCH") => {
            (request.method == Method::POST).then_some(Method::PATCH)
        }
        _ => None,
    }
}

pub(super) fn route(request: &ApiRequest) -> Option<HubOperation> {
    let method = method(request)?;
    let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
    let is = |text: &str, literal: &str| text.eq_ignore_ascii_case(literal);
    let device = |id: &str| IdentityId { device: id.to_owned(), module: None };
    let module =
        |id: &str, module: &str| IdentityId { device: id.to_owned(), module: Some(module.to_owned()) };
    let identity = |target: IdentityId| match method {
        Method::GET => Some(HubOperation::Get(target)),
        Method::PUT => Some(HubOperation::Put(target)),
        Method::DELETE => Some(HubOperation::Delete(target)),
        _ => None,
    };
    let twin = |target: IdentityId| match method {
        Method::GET => Some(HubOperation::Twin(target)),
        Method::PATCH => Some(HubOperation::PatchTwin(target)),
        Method::PUT => Some(HubOperation::PutTwin(target)),
        _ => None,
    };
    let post = method == Method::POST;
    match path.as_slice() {
        [a] if is(a, "devices") && method == Method::GET => Some(HubOperation::List),
        [a] if is(a, "configurations") && method == Method::GET => Some(HubOperation::Configurations),
        [a] if is(a, "devices") && post => Some(HubOperation::Bulk),
        [a, b] if is(a, "devices") && is(b, "query") && post => Some(HubOperation::Query),
        [a, b, c] if is(a, "devices") && is(b, "keys") && is(c, "regenerate") && post => {
            Some(HubOperation::RenewKeys)
        }
        [a, id] if is(a, "devices") => identity(device(id)),
        [a, id, b] if is(a, "devices") && is(b, "modules") && method == Method::GET => {
            Some(HubOperation::Modules((*id).to_owned()))
        }
        [a, id, b] if is(a, "devices") && is(b, "commands") && method == Method::DELETE => {
            Some(HubOperation::Purge((*id).to_owned()))
        }
        [a, id, b, m] if is(a, "devices") && is(b, "modules") => identity(module(id, m)),
        [a, id] if is(a, "twins") => twin(device(id)),
        [a, id, b] if is(a, "twins") && is(b, "methods") && post => {
            Some(HubOperation::Method(device(id), None))
        }
        [a, id, b, m] if is(a, "twins") && is(b, "modules") => twin(module(id, m)),
        [a, id, b, m, c] if is(a, "twins") && is(b, "modules") && is(c, "methods") && post => {
            Some(HubOperation::Method(module(id, m), None))
        }
        [a, id, b] if is(a, "devices") && is(b, "applyConfigurationContent") && post => {
            Some(HubOperation::ApplyConfiguration((*id).to_owned()))
        }
        [a, id, rest @ ..] if is(a, "digitaltwins") => match rest {
            [] if method == Method::GET => Some(HubOperation::DigitalTwin((*id).to_owned())),
            [] if method == Method::PATCH => Some(HubOperation::PatchDigitalTwin(device(id))),
            [b, name] if is(b, "commands") && post => {
                Some(HubOperation::Method(device(id), Some((*name).to_owned())))
            }
            [b, component, c, name] if is(b, "components") && is(c, "commands") && post => {
                Some(HubOperation::Method(device(id), Some(format!("{component}*{name}"))))
            }
            _ => None,
        },
        [a, ..] if is(a, "messages") => {
            FeedbackOperation::route(&method, request).map(HubOperation::Feedback)
        }
        [a, b] if is(a, "statistics") && method == Method::GET => match b {
            b if is(b, "devices") => Some(HubOperation::DeviceStatistics),
            b if is(b, "service") => Some(HubOperation::ServiceStatistics),
            _ => None,
        },
        _ => None,
    }
}

impl HubOperation {
    /// The name used by faults and call counters.
    pub(super) fn name(&self) -> &'static str {
        match self {
            HubOperation::Get(_) => "hub.identity.get",
            HubOperation::Put(_) => "hub.identity.put",
            HubOperation::Delete(_) => "hub.identity.delete",
            HubOperation::List => "hub.identity.list",
            HubOperation::Modules(_) => "hub.identity.modules",
            HubOperation::Bulk | HubOperation::RenewKeys => "hub.identity.bulk",
            HubOperation::Query => "hub.query",
            HubOperation::Twin(_) | HubOperation::DigitalTwin(_) => "hub.twin.get",
            HubOperation::PatchTwin(_) | HubOperation::PatchDigitalTwin(_) => "hub.twin.patch",
            HubOperation::PutTwin(_) => "hub.twin.put",
            HubOperation::ApplyConfiguration(_) => "hub.configuration.apply",
            HubOperation::Configurations => "hub.configuration.list",
            HubOperation::Method(..) => "hub.method",
            HubOperation::DeviceStatistics => "hub.statistics.devices",
            HubOperation::ServiceStatistics => "hub.statistics.service",
            HubOperation::Purge(_) => "hub.purge",
            HubOperation::Feedback(operation) => operation.name(),
        }
    }

    fn right(&self) -> AccessRight {
        match self {
            HubOperation::Get(_)
            | HubOperation::List
            | HubOperation::Modules(_)
            | HubOperation::DeviceStatistics => AccessRight::RegistryRead,
            HubOperation::Put(_) | HubOperation::Delete(_) | HubOperation::Bulk | HubOperation::RenewKeys => {
                AccessRight::RegistryWrite
            }
            _ => AccessRight::ServiceConnect,
        }
    }

    fn uses_twin_or_method(&self) -> bool {
        matches!(
            self,
            HubOperation::Twin(_)
                | HubOperation::PatchTwin(_)
                | HubOperation::PutTwin(_)
                | HubOperation::DigitalTwin(_)
                | HubOperation::PatchDigitalTwin(_)
                | HubOperation::Method(..)
        )
    }

    fn is_read(&self) -> bool {
        matches!(
            self,
            HubOperation::Get(_)
                | HubOperation::List
                | HubOperation::Modules(_)
                | HubOperation::Query
                | HubOperation::Configurations
                | HubOperation::Twin(_)
                | HubOperation::DigitalTwin(_)
                | HubOperation::DeviceStatistics
                | HubOperation::ServiceStatistics
        )
    }

    /// Returns the quota and the cost. A bulk request costs 1, because no per-device cost is documented.
    fn quota_cost(&self, request: &ApiRequest) -> (HubQuota, u64) {
        match self {
            HubOperation::Query => (HubQuota::Queries, 1),
            HubOperation::Configurations => (HubQuota::Configurations, 1),
            HubOperation::Twin(_) | HubOperation::DigitalTwin(_) => (HubQuota::TwinReads, 1),
            HubOperation::PatchTwin(_) | HubOperation::PatchDigitalTwin(_) | HubOperation::PutTwin(_) => {
                (HubQuota::TwinUpdates, 1)
            }
            HubOperation::Method(..) => {
                (HubQuota::Methods, (request.body.len() as u64).div_ceil(4_096).max(1))
            }
            _ => (HubQuota::Registry, 1),
        }
    }
}

impl From<InvalidBody> for HubApiError {
    fn from(error: InvalidBody) -> Self {
        HubApiError::new(HubCode::IotHubFormatError, error.0)
    }
}

/// Handles a hub request, after any delay that throttling imposes.
pub(super) async fn handle(
    service: &Arc<EmulatorService>,
    hub_index: usize,
    operation: &HubOperation,
    request: &ApiRequest,
    trace: &RequestTrace,
) -> ApiResponse {
    let admission =
        service.with_world(|world, now| admit(service, world, hub_index, operation, request, now));
    let result = match admission {
        Err(error) => Err(error),
        Ok(wait) => {
            service.wait(wait).await;
            match operation {
                HubOperation::Method(target, command) => {
                    methods::invoke(service, hub_index, target, command.as_deref(), request).await
                }
                _ => {
                    let result =
                        service.with_world(|world, now| execute(world, hub_index, operation, request, now));
                    if let (
                        Ok(_),
                        HubOperation::PatchTwin(target)
                        | HubOperation::PutTwin(target)
                        | HubOperation::PatchDigitalTwin(target),
                    ) = (&result, operation)
                        && target.module.is_none()
                    {
                        service.notify_device(DeviceEvent::TwinUpdated(target.device.as_str().into()));
                    }
                    result
                }
            }
        }
    };
    result.unwrap_or_else(|error| ApiResponse::hub_error(&error, trace))
}

/// Checks the API version, authorization and quota. Returns the throttling delay.
fn admit(
    service: &EmulatorService,
    world: &mut World,
    hub_index: usize,
    operation: &HubOperation,
    request: &ApiRequest,
    now: Time,
) -> Result<Duration, HubApiError> {
    if !request.parameter("api-version").is_some_and(|version| is_version_since(version, VERSION_FIRST)) {
        let message = "The api-version is missing or not supported";
        return Err(HubApiError::new(HubCode::InvalidProtocolVersion, message));
    }
    let throttle = world.throttle.clone();
    let allow_scheme = world.switches.accept_scheme_in_resource;
    let hub = &mut world.hubs[hub_index];
    let requirement = AccessRequirement {
        policies: &hub.policies,
        bearers: &service.bearers,
        audience: crate::auth::HUB_AUDIENCE,
        right: operation.right(),
        is_read: operation.is_read(),
        host: &hub.host,
        allow_scheme,
        now,
    };
    match access::check(request, &requirement) {
        AccessDecision::Granted => {}
        AccessDecision::Missing => {
            return Err(HubApiError::new(HubCode::IotHubUnauthorized, "Authorization header missing"));
        }
        AccessDecision::Unauthorized => {
            return Err(HubApiError::new(HubCode::IotHubUnauthorized, "Unauthorized"));
        }
        AccessDecision::Forbidden => return Err(HubApiError::unauthorized_access()),
    }
    if hub.is_basic() && operation.uses_twin_or_method() {
        let message = "The basic tier has no twins or direct methods.";
        return Err(HubApiError::new(HubCode::OperationNotAvailableInCurrentTier, message));
    }
    let is_billed = operation.uses_twin_or_method() || *operation == HubOperation::Query;
    let resource = world.resources.iter().find(|resource| resource.host.eq_ignore_ascii_case(&hub.host));
    if is_billed && resource.is_some_and(|resource| resource.is_out_of_messages()) {
        return Err(HubApiError::new(
            HubCode::IotHubQuotaExceeded,
            "The hub has exceeded its daily message quota.",
        ));
    }
    // Azure documents no throttle for feedback.
    if matches!(operation, HubOperation::Feedback(_)) {
        return Ok(Duration::ZERO);
    }
    let (quota, tokens) = operation.quota_cost(request);
    hub.charge_quota(quota, tokens, &throttle, now)
}

fn execute(
    world: &mut World,
    hub_index: usize,
    operation: &HubOperation,
    request: &ApiRequest,
    now: Time,
) -> Result<ApiResponse, HubApiError> {
    let random = Arc::clone(&world.random);
    let hub = &mut world.hubs[hub_index];
    let object = |object: Object| Ok(ApiResponse::json(200, &Value::Object(object)));
    match operation {
        HubOperation::Get(target) => match &target.module {
            None => Ok(ApiResponse::identity(hub.get(&target.device, now)?)),
            Some(_) => object(hub.module(target.identity_ref())?),
        },
        HubOperation::Put(target) => {
            let mut body = request.object()?;
            // A .NET client creates identities under an empty ETag.
            let if_match = request.if_match().filter(|etag| !matches!(*etag, "" | "\"\""));
            if if_match.is_some() && !world.switches.identity_update_keeps_keys {
                body.remove("authentication");
            }
            match &target.module {
                None => Ok(ApiResponse::identity(hub.put(&target.device, body, if_match, &*random, now)?)),
                Some(module) => {
                    object(hub.put_module(&target.device, module, body, if_match, &*random, now)?)
                }
            }
        }
        HubOperation::Delete(target) => {
            match &target.module {
                None => hub.delete(&target.device, request.if_match(), now)?,
                Some(module) => hub.delete_module(&target.device, module, request.if_match(), now)?,
            }
            Ok(ApiResponse::empty(204))
        }
        HubOperation::List => {
            let top = request.parameter("top").map_or(Ok(crate::world::LIST_MAX), str::parse);
            let top = top.map_err(|_| HubApiError::argument("`top` must be a number"))?;
            Ok(ApiResponse::json(200, &json!(hub.list(top))))
        }
        HubOperation::Modules(device) => Ok(ApiResponse::json(200, &json!(hub.modules(device)?))),
        HubOperation::Bulk => {
            let Value::Array(items) = request.json()? else {
                return Err(HubApiError::argument("The body must be an array"));
            };
            let (succeeded, output) = hub.bulk(&items, &*random, now)?;
            Ok(match succeeded {
                true => ApiResponse::json(200, &Value::Object(output)),
                false => ApiResponse::json(400, &Value::Object(output))
                    .with_hub_code(HubCode::BulkRegistryOperationFailure),
            })
        }
        HubOperation::RenewKeys => {
            let (status, output) = hub.renew_keys(&request.json()?, &*random, now)?;
            Ok(ApiResponse::json(status, &output))
        }
        HubOperation::Query => {
            let body = request.object()?;
            let mut text = body.get("query").and_then(Value::as_str).unwrap_or_default().to_owned();
            for (field, is_indexed) in [
                ("statusReason", world.switches.query_finds_status_reason),
                ("cloudToDeviceMessageCount", world.switches.query_finds_queues),
            ] {
                if !is_indexed {
                    text = text.replace(field, "notIndexed");
                }
            }
            let mut page = request.page();
            page.rows_max = page.rows_max.map(|rows| rows.min(world.switches.query_page_max));
            Ok(ApiResponse::page(hub.query(&text, &page, now)?))
        }
        HubOperation::Twin(target) => {
            let mut twin = hub.twin(target.identity_ref(), now)?;
            if !world.switches.twin_shows_status {
                twin["status"] = "enabled".into();
            }
            object(twin)
        }
        HubOperation::PatchTwin(target) => object(hub.write_twin(
            target.identity_ref(),
            &request.object()?,
            request.if_match(),
            TwinWrite::Patch,
            now,
        )?),
        HubOperation::PutTwin(target) => object(hub.write_twin(
            target.identity_ref(),
            &request.object()?,
            request.if_match(),
            TwinWrite::Replace,
            now,
        )?),
        HubOperation::DigitalTwin(device) => {
            let (twin, etag) = hub.digital_twin(device, now)?;
            Ok(ApiResponse::json(200, &twin).with_header("etag", format!("\"{etag}\"")))
        }
        HubOperation::PatchDigitalTwin(target) => {
            let etag = hub.patch_digital_twin(&target.device, &request.json()?, request.if_match(), now)?;
            let id =
                percent_encoding::utf8_percent_encode(&target.device, percent_encoding::NON_ALPHANUMERIC);
            let response = ApiResponse::empty(202).with_header("location", format!("/digitaltwins/{id}"));
            Ok(response.with_header("etag", format!("\"{etag}\"")))
        }
        HubOperation::ApplyConfiguration(device) => {
            hub.apply_configuration(device, &request.object()?, &*random, now)?;
            Ok(ApiResponse::empty(204))
        }
        HubOperation::Configurations => match world.switches.service_lists_configurations {
            true => Ok(ApiResponse::json(200, &json!(hub.configurations))),
            false => Err(HubApiError::unauthorized_access()),
        },
        HubOperation::DeviceStatistics => object(hub.device_statistics()),
        HubOperation::ServiceStatistics => {
            Ok(ApiResponse::json(200, &json!({ "connectedDeviceCount": hub.connected() })))
        }
        HubOperation::Feedback(operation) => operation.execute(hub, &*random, now),
        HubOperation::Purge(device) => {
            let purged = hub.purge(device, now)?;
            let output = json!({ "deviceId": device, "totalMessagesPurged": purged, "moduleId": null });
            Ok(ApiResponse::json(200, &output))
        }
        HubOperation::Method(..) => Err(HubApiError::new(HubCode::ServerError, "Not a registry operation")),
    }
}
