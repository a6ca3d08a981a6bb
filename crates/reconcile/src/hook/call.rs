//! Parses a webhook call from DPS. The scope, the route and the labels come from the URL, and the rest from
//! the body. Fields that do not affect the allocation are ignored.

use std::fmt;

use berth_core::allocation::{AllocationRequest, LINKED_HUBS_MAX};
use berth_core::{DeviceId, HubName, RegistrationId};
use serde::Deserialize;

use super::url::{parse_device_labels, parse_labels, parse_route, parse_scope};

/// Maximum length of an error text, which may quote the request.
const PROBLEM_BYTES_MAX: usize = 300;

/// A validated call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HookCall {
    pub request: AllocationRequest,
    /// The entries of `request.linked_hubs` as DPS spelled them.
    offered: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct MalformedCall {
    pub field: &'static str,
    pub problem: String,
}

impl MalformedCall {
    pub(super) fn new(field: &'static str, problem: impl fmt::Display) -> Self {
        let mut problem = problem.to_string();
        problem.truncate(problem.floor_char_boundary(PROBLEM_BYTES_MAX));
        Self { field, problem }
    }
}

/// The request body (DPS docs, "custom allocation policies"). Unset fields are absent or null.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CallBody {
    individual_enrollment: Option<CallEnrollment>,
    enrollment_group: Option<CallEnrollment>,
    device_runtime_context: RuntimeContext,
    linked_hubs: Vec<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CallEnrollment {
    registration_id: Option<String>,
    device_id: Option<String>,
    reprovision_policy: Option<ReprovisionPolicy>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct ReprovisionPolicy {
    update_hub_assignment: Option<bool>,
    migrate_device_data: Option<bool>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RuntimeContext {
    registration_id: String,
    current_iot_hub_host_name: Option<String>,
    current_device_id: Option<String>,
}

impl HookCall {
    pub fn parse(query: &str, body: &[u8]) -> Result<Self, MalformedCall> {
        let scope = parse_scope(query)?;
        let stamp_labels = parse_labels(query)?;
        let (device_labels, _) = parse_device_labels(query);
        let body: CallBody =
            serde_json::from_slice(body).map_err(|error| MalformedCall::new("body", error))?;
        let registration = RegistrationId::parse(&body.device_runtime_context.registration_id)
            .map_err(|error| MalformedCall::new("deviceRuntimeContext.registrationId", error))?;
        let device = body.device_id(&registration)?;
        let current_hub =
            body.device_runtime_context.current_iot_hub_host_name.as_deref().map(HubName::parse);
        let current_hub = current_hub
            .transpose()
            .map_err(|error| MalformedCall::new("deviceRuntimeContext.currentIotHubHostName", error))?;
        let linked_hubs = parse_linked_hubs(&body.linked_hubs)?;
        Ok(Self {
            request: AllocationRequest {
                scope,
                registration,
                device,
                linked_hubs,
                current_hub,
                resets_twin: body.resets_twin(),
                stamp_labels,
                route: parse_route(query),
                device_labels,
            },
            offered: body.linked_hubs,
        })
    }

    /// Returns the string under which DPS offered `hub`.
    ///
    /// If the hub is linked twice, a registered device keeps its current endpoint and a new device gets the topology's.
    pub(super) fn offered_name<'a>(&'a self, hub: &'a HubName) -> &'a str {
        let endpoint = self.request.current_hub.as_ref().unwrap_or(hub).for_devices().endpoint();
        let links = self.request.linked_hubs.iter().zip(&self.offered).filter(|(link, _)| link.same_hub(hub));
        links
            .min_by_key(|(link, _)| link.endpoint() != endpoint)
            .map_or(hub.as_str(), |(_, text)| text.as_str())
    }
}

impl CallBody {
    /// A missing policy carries the twin.
    fn resets_twin(&self) -> bool {
        let enrollment = self.individual_enrollment.as_ref().or(self.enrollment_group.as_ref());
        enrollment.and_then(|enrollment| enrollment.reprovision_policy.as_ref()?.migrate_device_data)
            == Some(false)
    }

    /// Returns the device ID at the hub, if the call determines it. This is the individual enrollment's
    /// device ID, or the current ID if the device keeps it.
    fn device_id(&self, registration: &RegistrationId) -> Result<Option<DeviceId>, MalformedCall> {
        let (enrollment, enrolled_device) = match (&self.individual_enrollment, &self.enrollment_group) {
            (Some(individual), None) => (individual, individual.device_id.as_deref()),
            (None, Some(group)) => (group, None),
            _ => {
                let problem = "exactly one of individualEnrollment and enrollmentGroup is needed";
                return Err(MalformedCall::new("body", problem));
            }
        };
        if let (Some(enrolled), Some(individual)) = (&enrollment.registration_id, &self.individual_enrollment)
            && !registration.same_as(enrolled)
        {
            let id = individual.registration_id.as_deref().unwrap_or_default();
            let problem = format_args!("`{id}` does not match the registration ID `{registration}`");
            return Err(MalformedCall::new("individualEnrollment.registrationId", problem));
        }
        let keeps_hub =
            enrollment.reprovision_policy.as_ref().and_then(|policy| policy.update_hub_assignment)
                == Some(false);
        let current = self.device_runtime_context.current_device_id.as_deref();
        let parse = |field, text: &str| {
            DeviceId::parse(text).map(Some).map_err(|error| MalformedCall::new(field, error))
        };
        match (enrolled_device, current) {
            (_, Some(current)) if keeps_hub => parse("deviceRuntimeContext.currentDeviceId", current),
            (Some(enrolled_device), _) => parse("individualEnrollment.deviceId", enrolled_device),
            // Registration IDs are case-insensitive, so keep the hub's spelling.
            (None, Some(current)) if registration.same_as(current) => {
                parse("deviceRuntimeContext.currentDeviceId", current)
            }
            (None, _) => Ok(None),
        }
    }
}

fn parse_linked_hubs(names: &[String]) -> Result<Vec<HubName>, MalformedCall> {
    if names.is_empty() {
        return Err(MalformedCall::new("linkedHubs", "is empty; there is no hub to choose"));
    }
    if names.len() > LINKED_HUBS_MAX {
        let problem = format_args!("has {} hubs; at most {LINKED_HUBS_MAX} are allowed", names.len());
        return Err(MalformedCall::new("linkedHubs", problem));
    }
    let hubs = names.iter().map(|name| HubName::parse(name));
    hubs.collect::<Result<_, _>>().map_err(|error| MalformedCall::new("linkedHubs", error))
}
