//! Request routing, fault injection and the state shared by all handlers.
//!
//! One listener serves all services. The `Host` header selects the service. For `localhost`, the first path
//! segment selects it.

mod access;
mod amqp;
mod arm;
mod control;
mod device;
mod dps_service;
mod feedback;
mod hub;
mod listen;
mod methods;
mod request;
mod response;
mod tls;
mod token;
mod tunnel;
mod webhook;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, mpsc};

pub(crate) use listen::{Port, serve};
pub(crate) use request::ApiRequest;
pub(crate) use response::{ApiResponse, RequestTrace};
pub(crate) use tls::Tls;
pub use tls::TlsError;

use crate::auth::{Bearers, Secret};
use crate::clock::{Clock, Randomness, Time};
use crate::config::Switches;
use crate::devices::{Behaviours, DeviceEvent};
use crate::faults::FailNext;
use crate::hosts::is_device_host;
use crate::stop::StopSignal;
use crate::world::{ArmApiError, DpsApiError, HubApiError, HubCode, World};

/// The host of the device API, for all DPS instances (DPS, global device endpoint).
pub(crate) const GLOBAL_DEVICE_HOST: &str = "global.azure-devices-provisioning.net";

/// Resource Manager hosts of the public, Government and China clouds.
pub(crate) const ARM_HOSTS: [&str; 3] =
    ["management.azure.com", "management.usgovcloudapi.net", "management.chinacloudapi.cn"];

/// First path segment of the control API. No Azure service uses it.
pub(crate) const CONTROL_PREFIX: &str = "_emulator";

/// State shared by request handlers and background tasks.
pub(crate) struct EmulatorService {
    world: Mutex<World>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) random: Arc<dyn Randomness>,
    pub(crate) switches: Arc<Switches>,
    pub(crate) bearers: Bearers,
    pub(crate) behaviours: Behaviours,
    pub(crate) stopping: StopSignal,
    pub(crate) amqp: berth_amqp::Server,
    /// Wakes `run_scheduler` when the next event becomes due earlier.
    pub(crate) rescheduled: Notify,
    /// Notifies simulated devices. The queue holds at most one disconnect per device, and one event per
    /// method or twin request.
    pub(crate) device_events: Option<mpsc::UnboundedSender<DeviceEvent>>,
    /// `None` if the control API is off. The inner value is its optional bearer token.
    pub(crate) control: Option<Option<Secret>>,
    pub(crate) state_file: Option<std::path::PathBuf>,
    /// Held while the state file is being written.
    pub(crate) saving: Mutex<()>,
    pub(crate) webhook_permits: Semaphore,
    pub(crate) webhook_tls: Arc<rustls::ClientConfig>,
    pub(crate) webhook_timeout: Duration,
    finishes_abandoned_calls: bool,
    /// Calls by operation and status.
    calls: Mutex<BTreeMap<(&'static str, u16), u64>>,
}

pub(crate) struct ServiceParts {
    pub(crate) world: World,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) random: Arc<dyn Randomness>,
    pub(crate) bearers: Bearers,
    pub(crate) behaviours: Behaviours,
    pub(crate) device_events: Option<mpsc::UnboundedSender<DeviceEvent>>,
    pub(crate) control: Option<Option<Secret>>,
    pub(crate) state_file: Option<std::path::PathBuf>,
    pub(crate) webhook_tls: Arc<rustls::ClientConfig>,
    pub(crate) webhook_timeout: Duration,
    pub(crate) finishes_abandoned_calls: bool,
}

/// The operation of a request, with the index of its DPS instance or hub.
enum RequestRoute {
    Dps(usize, dps_service::DpsOperation),
    Device(usize, device::DeviceOperation),
    Hub(usize, hub::HubOperation),
    Arm(arm::ArmOperation),
    Rejected(ApiResponse),
}

impl EmulatorService {
    pub(crate) fn new(parts: ServiceParts) -> Self {
        Self {
            switches: Arc::clone(&parts.world.switches),
            world: Mutex::new(parts.world),
            clock: parts.clock,
            random: parts.random,
            bearers: parts.bearers,
            behaviours: parts.behaviours,
            stopping: StopSignal::new(),
            amqp: berth_amqp::Server::new(berth_amqp::Limits::default()),
            rescheduled: Notify::new(),
            device_events: parts.device_events,
            control: parts.control,
            state_file: parts.state_file,
            saving: Mutex::new(()),
            webhook_permits: Semaphore::new(webhook::CONCURRENCY_MAX),
            webhook_tls: parts.webhook_tls,
            webhook_timeout: parts.webhook_timeout,
            finishes_abandoned_calls: parts.finishes_abandoned_calls,
            calls: Mutex::new(BTreeMap::new()),
        }
    }

    /// Locks the world, runs due events and then calls `action`. Keep `action` short: it blocks all requests.
    pub(crate) fn with_world<T>(&self, action: impl FnOnce(&mut World, Time) -> T) -> T {
        let mut world = self.world.lock();
        let now = self.clock.now();
        world.run_due_events(now);
        let due = world.next_due();
        let result = action(&mut world, now);
        let earlier = match (due, world.next_due()) {
            (None, Some(_)) => true,
            (Some(before), Some(after)) => after < before,
            _ => false,
        };
        for hub in &mut world.hubs {
            hub.disconnected.drain(..).for_each(|id| self.notify_device(DeviceEvent::Disconnected(id)));
        }
        drop(world);
        if earlier {
            self.rescheduled.notify_one();
        }
        result
    }

    pub(crate) fn notify_device(&self, event: DeviceEvent) {
        if let Some(device_events) = &self.device_events {
            // The receiver is closed only during shutdown.
            let _stopping = device_events.send(event);
        }
    }

    /// Waits on the emulator's clock.
    pub(crate) async fn wait(&self, wait: Duration) {
        if !wait.is_zero() {
            self.clock.wait_until(self.clock.now().plus(wait)).await;
        }
    }

    /// Runs scheduled events as they become due, until the emulator stops.
    pub(crate) async fn run_scheduler(self: Arc<Self>) {
        loop {
            let due = self.with_world(|world, _| world.next_due());
            let wait = async {
                match due {
                    Some(at) => self.clock.wait_until(at).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = wait => {}
                () = self.rescheduled.notified() => {}
                () = self.stopping.cancelled() => return,
            }
        }
    }

    fn count(&self, operation: &'static str, status: u16) {
        *self.calls.lock().entry((operation, status)).or_default() += 1;
    }

    /// Calls so far, by operation and status.
    pub(crate) fn calls(&self) -> BTreeMap<(&'static str, u16), u64> {
        self.calls.lock().clone()
    }
}

pub(crate) async fn handle(
    service: &Arc<EmulatorService>,
    request: &ApiRequest,
    trace: &RequestTrace,
) -> ApiResponse {
    if request.path.first().is_some_and(|first| first == CONTROL_PREFIX) {
        return control::handle(service, request).await;
    }
    if let Some(response) = token::handle(service, request) {
        return response;
    }
    let routed = service.with_world(|world, _| route(world, request, trace));
    let name = match &routed {
        RequestRoute::Dps(_, operation) => operation.name(),
        RequestRoute::Device(_, operation) => operation.name(),
        RequestRoute::Hub(_, operation) => operation.name(),
        RequestRoute::Arm(operation) => operation.name(),
        RequestRoute::Rejected(response) => return response.clone(),
    };
    let latency = service.with_world(|world, _| world.faults.latency(name));
    service.wait(latency).await;
    // The response reflects the time after the injected latency.
    let trace = &RequestTrace { id: trace.id.clone(), now: service.clock.now() };
    let fault = service
        .with_world(|world, _| outage(world, &routed).or_else(|| world.faults.take(name, &request.host)));
    let response = match fault {
        Some(fault) => fault_response(&routed, &fault, trace),
        None => match &routed {
            RequestRoute::Dps(index, operation) => {
                dps_service::handle(service, *index, operation, request, trace)
            }
            RequestRoute::Device(index, operation) => {
                device::handle(service, *index, operation, request, trace)
            }
            // Boxed so that the state of a long-running direct method does not enlarge every request's
            // future.
            RequestRoute::Hub(index, operation) => {
                Box::pin(hub::handle(service, *index, operation, request, trace)).await
            }
            RequestRoute::Arm(operation) => arm::handle(service, operation, request),
            RequestRoute::Rejected(response) => response.clone(),
        },
    };
    service.count(name, response.status);
    response
}

/// Returns the failure of a service that is down.
fn outage(world: &World, routed: &RequestRoute) -> Option<FailNext> {
    let is_down = match routed {
        RequestRoute::Dps(index, _) | RequestRoute::Device(index, _) => {
            world.faults.is_down(&world.dps[*index].host)
        }
        RequestRoute::Hub(index, _) => world.hubs[*index].is_down,
        RequestRoute::Arm(_) => world.faults.is_down("arm"),
        RequestRoute::Rejected(_) => false,
    };
    let code = if matches!(routed, RequestRoute::Hub(..)) { world.switches.hub_outage_code } else { 503_001 };
    is_down.then(|| FailNext {
        operation: String::new(),
        host: None,
        status: (code / 1_000) as u16,
        code: Some(code),
        message: None,
        retry_after_s: None,
        body: None,
        count: 1,
    })
}

/// Builds the response for an injected failure or an outage.
fn fault_response(routed: &RequestRoute, fault: &FailNext, trace: &RequestTrace) -> ApiResponse {
    let status = fault.status;
    let code = fault.code.unwrap_or(u32::from(status) * 1_000);
    let message = fault.message.clone().unwrap_or_else(|| "Service Unavailable".to_owned());
    let mut response = match routed {
        RequestRoute::Dps(..) | RequestRoute::Device(..) => {
            ApiResponse::dps_error(&DpsApiError::new(status, code, message), trace)
        }
        RequestRoute::Hub(_, operation) => {
            let code = HubCode::from_number(code).unwrap_or(match status {
                429 => HubCode::ThrottlingBacklogTimeout,
                401 => HubCode::IotHubUnauthorizedAccess,
                404 => HubCode::DeviceNotFound,
                503 => HubCode::ServiceUnavailable,
                _ => HubCode::ServerError,
            });
            let error = match operation {
                hub::HubOperation::Method(..) => HubApiError::nested(code, message),
                _ => HubApiError::new(code, message),
            };
            let mut response = ApiResponse::hub_error(&error, trace);
            response.status = status;
            response
        }
        _ => ApiResponse::arm_error(&ArmApiError::new(status, "ServiceUnavailable", message)),
    };
    if let Some(body) = fault.body.clone() {
        response = response.with_body(body);
    }
    match fault.retry_after_s {
        Some(seconds) => response.with_header("retry-after", seconds.to_string()),
        None => response,
    }
}

/// Finds the service by `Host`, and the operation by path and method.
fn route(world: &World, request: &ApiRequest, trace: &RequestTrace) -> RequestRoute {
    let hub_index = world.hub_index(&request.host);
    if hub_index.is_some() && is_device_host(&request.host) {
        let message =
            "The device endpoint does not serve the service API. Use the service or classic host name.";
        let error = HubApiError::new(HubCode::IotHubUnauthorizedAccess, message);
        return RequestRoute::Rejected(ApiResponse::hub_error(&error, trace));
    }
    let dps_index = world.dps.iter().position(|dps| dps.host == request.host);
    let local = matches!(request.host.as_str(), "localhost" | "127.0.0.1" | "::1");
    let first = request.path.first().map(|first| first.to_ascii_lowercase()).unwrap_or_default();
    if let Some(index) = hub_index.or((local && is_hub_path(&first) && !world.hubs.is_empty()).then_some(0)) {
        return match hub::route(request) {
            Some(operation) => RequestRoute::Hub(index, operation),
            None => RequestRoute::Rejected(ApiResponse::hub_error(
                &HubApiError::argument("No operation of this path and method"),
                trace,
            )),
        };
    }
    if ARM_HOSTS.contains(&request.host.as_str()) || (local && first == "subscriptions") {
        return match arm::route(request) {
            Some(operation) => RequestRoute::Arm(operation),
            None => RequestRoute::Rejected(ApiResponse::arm_error(&ArmApiError::not_found(
                &request.path.join("/"),
            ))),
        };
    }
    let refuse = |error: DpsApiError| RequestRoute::Rejected(ApiResponse::dps_error(&error, trace));
    if (dps_index.is_some() || request.host == GLOBAL_DEVICE_HOST || local)
        && let Some((scope, operation)) = device::route(request)
    {
        let index = world.dps.iter().position(|dps| dps.id_scope.eq_ignore_ascii_case(&scope));
        return match (index, operation) {
            (Some(index), Some(operation)) => RequestRoute::Device(index, operation),
            (_, None) => refuse(DpsApiError::new(405, 405_000, "The method is not allowed here.")),
            (None, _) => refuse(DpsApiError::new(404, 404_208, format!("ID scope {scope} was not found."))),
        };
    }
    if let Some(index) = dps_index.or((local && !world.dps.is_empty()).then_some(0)) {
        return match dps_service::route(request) {
            dps_service::DpsRoute::Matched(operation) => RequestRoute::Dps(index, operation),
            dps_service::DpsRoute::WrongMethod => {
                refuse(DpsApiError::new(405, 405_000, "The method is not allowed here."))
            }
            dps_service::DpsRoute::NotFound => refuse(DpsApiError::new(404, 404_000, "Not Found.")),
        };
    }
    RequestRoute::Rejected(listen::plain_error(404, "Unknown host: add it to the emulator's configuration."))
}

fn is_hub_path(first: &str) -> bool {
    matches!(first, "devices" | "messages" | "twins" | "statistics")
}
