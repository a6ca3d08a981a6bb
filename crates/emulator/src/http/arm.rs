//! Azure Resource Manager (ARM): Traffic Manager profiles and endpoints, and reads of hubs and DPS instances.

use http::Method;
use serde_json::{Value, json};

use super::request::ApiRequest;
use super::response::ApiResponse;
use super::{ARM_HOSTS, EmulatorService};
use crate::world::resources::SUBSCRIPTION;
use crate::world::{ArmApiError, World};

/// Small, so that clients must follow `nextLink`.
const PAGE_ITEMS: usize = 2;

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
    if let Some(name) = read_name(request) {
        return Some(ArmOperation { name, ..ArmOperation::default() });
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

/// Returns the operation's name if the request reads subscriptions, hubs or DPS instances.
fn read_name(request: &ApiRequest) -> Option<&'static str> {
    let path = Vec::from_iter(request.path.iter().map(|segment| segment.to_ascii_lowercase()));
    let name = match &Vec::from_iter(path.iter().map(String::as_str))[..] {
        ["subscriptions"] => "arm.subscription.list",
        ["subscriptions", _, "providers", "microsoft.devices", "provisioningservices"] => "arm.dps.list",
        ["subscriptions", _, "providers", "microsoft.devices", "iothubs"] => "arm.hub.list",
        [_, _, _, _, _, _, "iothubs", _, rest @ ..] => match rest {
            [] => "arm.hub.get",
            ["eventhubendpoints", "events", "consumergroups"] => "arm.hub.groups",
            ["routingendpointshealth"] => "arm.hub.health",
            ["quotametrics"] => "arm.hub.quota",
            _ => return None,
        },
        _ => return None,
    };
    (request.method == Method::GET).then_some(name)
}

/// Answers a request that [`read_name`] accepts. Returns `None` if the hub or subscription does not exist.
fn read(world: &World, path: &[String], url: &str, skip: usize) -> Option<Value> {
    let is = str::eq_ignore_ascii_case;
    let mut resources = world.resources.iter().map(|resource| (resource.id(), &resource.json));
    let subscriptions = resources.clone().filter_map(|(id, _)| id.get(1).copied()).chain([SUBSCRIPTION]);
    let subscriptions = std::collections::BTreeSet::from_iter(subscriptions);
    let items: Vec<Value> = match path {
        [_] => subscriptions.iter().map(|id| json!({ "subscriptionId": id })).collect(),
        [_, subscription, _, _, kind] => {
            subscriptions.iter().find(|id| is(id, subscription))?;
            let is_listed = |id: &[&str]| id.len() == 8 && is(id[1], subscription) && is(id[6], kind);
            resources.filter(|(id, _)| is_listed(id)).map(|(_, json)| json.clone()).collect()
        }
        _ => {
            let (wanted, rest) = path.split_at_checked(8)?;
            let (_, hub) = resources.find(|(id, _)| is(&id.join("/"), &wanted.join("/")))?;
            let Some(list) = rest.last() else { return Some(hub.clone()) };
            let list = hub.as_object()?.iter().rfind(|(name, _)| is(name, list));
            list.and_then(|(_, items)| items.as_array().cloned()).unwrap_or_default()
        }
    };
    let next = skip.saturating_add(PAGE_ITEMS);
    let link = (next < items.len()).then(|| format!("{url}&skip={next}"));
    Some(json!({ "value": Vec::from_iter(items.iter().skip(skip).take(PAGE_ITEMS)), "nextLink": link }))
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
    if read_name(request).is_some() {
        let path = request.path.join("/");
        let url = format!("https://{host}/{path}?api-version={version}");
        let skip = request.parameter("skip").and_then(|text| text.parse().ok()).unwrap_or(0);
        let json = service.with_world(|world, _| read(world, &request.path, &url, skip));
        let mut json = json.ok_or_else(|| ArmApiError::not_found(&path))?;
        if !super::request::is_version_since(version, "2026-11-01") {
            let items = json.get_mut("value").and_then(Value::as_array_mut).into_iter().flatten();
            for properties in items.filter_map(|item| item.get_mut("properties")?.as_object_mut()) {
                properties.remove("deviceRegistryNamespaces");
            }
        }
        return Ok(ApiResponse::json(200, &json));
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
