//! Azure Resource Manager (ARM): Traffic Manager profiles and endpoints, and the list of DPS instances.

use http::Method;
use serde_json::{Value, json};

use super::request::ApiRequest;
use super::response::ApiResponse;
use super::{ARM_HOSTS, EmulatorService};
use crate::world::{ArmApiError, World};

/// The subscription that contains all DPS instances.
const DPS_SUBSCRIPTION: &str = "00000000-0000-0000-0000-000000000000";
/// Small, so that clients must follow `nextLink`.
const DPS_PAGE_ITEMS: usize = 2;
const LIST_SUBSCRIPTIONS: &str = "arm.subscription.list";
const LIST_DPS: &str = "arm.dps.list";

/// Case-insensitive path segments between the resource group and the profile name.
const PROVIDER: [&str; 3] = ["providers", "microsoft.network", "trafficmanagerprofiles"];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct ArmOperation {
    subscription: String,
    group: String,
    profile: String,
    /// Kind and name.
    endpoint: Option<(String, String)>,
    name: &'static str,
}

pub(super) fn route(request: &ApiRequest) -> Option<ArmOperation> {
    let path: Vec<&str> = request.path.iter().map(String::as_str).collect();
    let is = |text: &str, literal: &str| text.eq_ignore_ascii_case(literal);
    let dps_path =
        format!("subscriptions/{DPS_SUBSCRIPTION}/providers/Microsoft.Devices/provisioningServices");
    for (name, listed) in [(LIST_SUBSCRIPTIONS, "subscriptions"), (LIST_DPS, dps_path.as_str())] {
        if request.method == Method::GET && is(&path.join("/"), listed) {
            return Some(ArmOperation { name, ..ArmOperation::default() });
        }
    }
    let [a, subscription, b, group, c, d, e, profile, rest @ ..] = path.as_slice() else { return None };
    let provider = is(c, PROVIDER[0]) && is(d, PROVIDER[1]) && is(e, PROVIDER[2]);
    if !is(a, "subscriptions") || !is(b, "resourceGroups") || !provider {
        return None;
    }
    let endpoint = match rest {
        [] => None,
        [kind, name] => Some(((*kind).to_owned(), (*name).to_owned())),
        _ => return None,
    };
    let name = match (&request.method, endpoint.is_some()) {
        (&Method::GET, false) => "arm.profile.get",
        (&Method::PUT, false) => "arm.profile.put",
        (&Method::PATCH, false) => "arm.profile.patch",
        (&Method::GET, true) => "arm.endpoint.get",
        (&Method::PUT, true) => "arm.endpoint.put",
        (&Method::PATCH, true) => "arm.endpoint.patch",
        (&Method::DELETE, true) => "arm.endpoint.delete",
        _ => return None,
    };
    let (subscription, group) = ((*subscription).to_owned(), (*group).to_owned());
    Some(ArmOperation { subscription, group, profile: (*profile).to_owned(), endpoint, name })
}

impl ArmOperation {
    pub(super) fn name(&self) -> &'static str {
        self.name
    }
}

pub(super) fn handle(
    service: &EmulatorService,
    operation: &ArmOperation,
    request: &ApiRequest,
) -> ApiResponse {
    execute(service, operation, request).unwrap_or_else(|error| ApiResponse::arm_error(&error))
}

fn dps_page(world: &World, url: &str, skip: usize) -> Value {
    let instances = world.dps.iter().skip(skip).take(DPS_PAGE_ITEMS).map(|dps| {
        let hubs: Vec<_> = dps.linked_hosts.iter().map(|host| json!({ "name": &**host })).collect();
        json!({ "properties": { "idScope": dps.id_scope, "serviceOperationsHostName": dps.host, "iotHubs": hubs } })
    });
    let next = skip.saturating_add(DPS_PAGE_ITEMS);
    let link = (next < world.dps.len()).then(|| format!("{url}&skip={next}"));
    json!({ "value": instances.collect::<Vec<_>>(), "nextLink": link })
}

fn execute(
    service: &EmulatorService,
    operation: &ArmOperation,
    request: &ApiRequest,
) -> Result<ApiResponse, ArmApiError> {
    let denied = |message: &str| ArmApiError::new(401, "AuthenticationFailed", message);
    let header =
        request.header("authorization").ok_or_else(|| denied("The Authorization header is missing."))?;
    let host = ARM_HOSTS.into_iter().find(|host| *host == request.host).unwrap_or(ARM_HOSTS[0]);
    let read_only = service.bearers.read_only(header, &format!("https://{host}"), service.clock.now());
    let read_only = read_only.ok_or_else(|| denied("The access token is invalid."))?;
    if read_only && request.method != Method::GET {
        let message = "The client does not have authorization to perform this action.";
        return Err(ArmApiError::new(403, "AuthorizationFailed", message));
    }
    let version = request.parameter("api-version").unwrap_or_default();
    if !super::request::is_version_since(version, "2015-11-01") {
        let code =
            if version.is_empty() { "MissingApiVersionParameter" } else { "InvalidApiVersionParameter" };
        return Err(ArmApiError::new(
            400,
            code,
            format!("The api-version '{version}' is missing or invalid."),
        ));
    }
    if operation.name == LIST_SUBSCRIPTIONS {
        return Ok(ApiResponse::json(200, &json!({ "value": [{ "subscriptionId": DPS_SUBSCRIPTION }] })));
    }
    if operation.name == LIST_DPS {
        let url = format!("https://{host}/{}?api-version={version}", request.path.join("/"));
        let skip = request.parameter("skip").and_then(|text| text.parse().ok()).unwrap_or(0);
        return Ok(ApiResponse::json(200, &service.with_world(|world, _| dps_page(world, &url, skip))));
    }
    let body = || request.object().map_err(|error| ArmApiError::new(400, "InvalidRequestContent", error.0));
    service.with_world(|world, _| {
        let (subscription, group, name) = (&operation.subscription, &operation.group, &operation.profile);
        let profile = world.profiles.iter_mut().find(|profile| profile.is(subscription, group, name));
        let profile = profile.ok_or_else(|| ArmApiError::not_found(name))?;
        let ok = |value: Value| Ok(ApiResponse::json(200, &value));
        let Some((kind, endpoint)) = &operation.endpoint else {
            return match request.method {
                Method::GET => ok(profile.to_json()),
                _ => ok(profile.write(&body()?, request.method == Method::PUT)?),
            };
        };
        match request.method {
            Method::GET => ok(profile.endpoint(kind, endpoint)?),
            Method::DELETE => {
                Ok(ApiResponse::empty(if profile.delete_endpoint(kind, endpoint) { 200 } else { 204 }))
            }
            _ => {
                let replaces = request.method == Method::PUT;
                let (created, output) = profile.write_endpoint(kind, endpoint, &body()?, replaces)?;
                Ok(ApiResponse::json(if created { 201 } else { 200 }, &output))
            }
        }
    })
}
