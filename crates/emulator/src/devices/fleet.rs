//! Simulated devices that register through the device API, connect to their hub and reconnect when
//! disconnected.
//!
//! One task drives all devices from a heap of timers. To save memory, a device's ID is derived from its
//! index.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::{HeaderMap, HeaderValue, Method, Uri};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::back_off::{random_below, retry_delay};
use super::{DeviceEvent, signing};
use crate::clock::Time;
use crate::config::{BackOffConfig, FleetConfig};
use crate::http::{ApiRequest, ApiResponse, EmulatorService, GLOBAL_DEVICE_HOST, RequestTrace};
use crate::world::{ConnectError, DpsKey, EnrollmentKind, World};

/// Name of the direct method and of the desired property that make a device register again. A device acts
/// once on each value of the property, and reports that value.
pub(crate) const REPROVISION: &str = "reprovision";

/// Maximum number of concurrent device steps.
const CALLS_MAX: usize = 256;

/// Default device API version.
const API_VERSION_DEFAULT: &str = "2021-06-01";

/// Poll interval if the response has no `Retry-After`. The Node SDK uses the same value.
const POLL_DEFAULT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DeviceState {
    Registering,
    Polling,
    Connecting,
    Connected,
}

#[derive(Debug)]
struct SimulatedDevice {
    state: DeviceState,
    /// Consecutive failed attempts.
    attempts: u8,
    /// Index of the assigned hub.
    hub: u16,
    /// Incremented to invalidate the device's earlier timers and running steps.
    generation: u32,
    operation: Option<Box<str>>,
}

struct Fleet {
    dps_index: usize,
    id_scope: String,
    prefix: String,
    registration_prefix: String,
    api_version: String,
    group: Option<DpsKey>,
    back_off: BackOffConfig,
    obeys_nudges: bool,
    devices: Vec<SimulatedDevice>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct DeviceIndex {
    fleet: u16,
    device: u32,
}

enum StepOutcome {
    Response(ApiResponse),
    Connected,
    /// The device connected, and its twin requests reprovisioning.
    ReprovisionRequested,
    NotConnected(ConnectError),
    /// The device has no key to sign its request with.
    Unenrolled,
}

/// All fleets of an emulator.
pub(crate) struct Fleets {
    service: Arc<EmulatorService>,
    fleets: Vec<Fleet>,
    due: BinaryHeap<Reverse<(Time, DeviceIndex, u32)>>,
}

impl Fleets {
    /// Creates missing enrollments and schedules each device's start at a random time.
    pub(crate) fn new(service: Arc<EmulatorService>, configs: &[FleetConfig]) -> Self {
        let mut fleets = Self { service, fleets: Vec::new(), due: BinaryHeap::new() };
        for config in configs {
            fleets.add(config);
        }
        fleets
    }

    fn add(&mut self, config: &FleetConfig) {
        let service = Arc::clone(&self.service);
        let instance = service.with_world(|world, now| {
            let index =
                world.dps.iter().position(|dps| dps.id_scope.eq_ignore_ascii_case(&config.id_scope))?;
            enroll(world, index, config, now);
            Some((index, world.dps[index].id_scope.clone()))
        });
        // `Config::check` guarantees that the instance exists.
        let Some((dps_index, id_scope)) = instance else { return };
        let fleet_index = u16::try_from(self.fleets.len()).unwrap_or(u16::MAX);
        let (now, spread) = (service.clock.now(), config.back_off.start_spread_ms);
        for device in 0..config.devices {
            let at = now.plus(Duration::from_millis(random_below(spread + 1, &*service.random)));
            self.due.push(Reverse((at, DeviceIndex { fleet: fleet_index, device }, 0)));
        }
        let new = || SimulatedDevice {
            state: DeviceState::Registering,
            attempts: 0,
            hub: 0,
            generation: 0,
            operation: None,
        };
        self.fleets.push(Fleet {
            dps_index,
            id_scope,
            prefix: config.prefix.clone(),
            registration_prefix: registration_prefix(config).to_owned(),
            api_version: config.api_version.as_deref().unwrap_or(API_VERSION_DEFAULT).to_owned(),
            group: config.enrollment_group.as_deref().map(DpsKey::new),
            back_off: config.back_off.clone(),
            obeys_nudges: !config.ignores_nudges && !config.iot_edge,
            devices: (0..config.devices).map(|_| new()).collect(),
        });
    }

    /// Drives the devices until the emulator stops.
    pub(crate) async fn run(mut self, mut device_events: mpsc::UnboundedReceiver<DeviceEvent>) {
        let mut steps = FuturesUnordered::new();
        let service = Arc::clone(&self.service);
        loop {
            let now = service.clock.now();
            while steps.len() < CALLS_MAX {
                let Some(index) = self.next_due(now) else { break };
                steps.push(self.step(index));
            }
            let next = self.due.peek().map(|Reverse((at, ..))| *at);
            let full = steps.len() >= CALLS_MAX;
            let timer = async {
                match next {
                    Some(at) if !full => service.clock.wait_until(at).await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                Some((index, generation, outcome)) = steps.next(), if !steps.is_empty() => self.apply_outcome(index, generation, outcome),
                Some(event) = device_events.recv() => self.handle_event(event),
                () = timer => {}
                () = service.stopping.cancelled() => return,
            }
            // A step does no I/O, so a fleet that keeps retrying would otherwise hold the thread.
            tokio::task::yield_now().await;
        }
    }

    fn device(&mut self, index: DeviceIndex) -> &mut SimulatedDevice {
        &mut self.fleets[index.fleet as usize].devices[index.device as usize]
    }

    fn next_due(&mut self, now: Time) -> Option<DeviceIndex> {
        while let Some(Reverse((at, index, generation))) = self.due.peek().copied() {
            if at > now {
                return None;
            }
            self.due.pop();
            if self.device(index).generation == generation {
                return Some(index);
            }
        }
        None
    }

    /// Schedules the device's next step and invalidates any earlier one.
    fn schedule(&mut self, index: DeviceIndex, delay: Duration) {
        let at = self.service.clock.now().plus(delay);
        let device = self.device(index);
        device.generation += 1;
        let generation = device.generation;
        self.due.push(Reverse((at, index, generation)));
    }

    fn back_off(&mut self, index: DeviceIndex) {
        let attempts = self.device(index).attempts;
        let delay = retry_delay(&self.fleets[index.fleet as usize].back_off, attempts, &*self.service.random);
        self.device(index).attempts = attempts.saturating_add(1);
        self.schedule(index, delay);
    }

    /// Runs the device's next step: a device API request or a connection attempt.
    fn step(&self, index: DeviceIndex) -> impl Future<Output = (DeviceIndex, u32, StepOutcome)> + use<> {
        let fleet = &self.fleets[index.fleet as usize];
        let device = &fleet.devices[index.device as usize];
        let registration = format_id(&fleet.registration_prefix, index.device);
        let id = format_id(&fleet.prefix, index.device);
        let (state, generation, hub) = (device.state, device.generation, device.hub as usize);
        let path = match (state, &device.operation) {
            (DeviceState::Polling, Some(operation)) => format!("operations/{operation}"),
            _ => "register".to_owned(),
        };
        let target = format!(
            "/{}/registrations/{registration}/{path}?api-version={}",
            fleet.id_scope, fleet.api_version
        );
        let service = Arc::clone(&self.service);
        let (dps_index, group, obeys_nudges) = (fleet.dps_index, fleet.group.clone(), fleet.obeys_nudges);
        async move {
            let outcome = match state {
                DeviceState::Connecting | DeviceState::Connected => service.with_world(|world, now| {
                    let throttle = world.throttle.clone();
                    match world.hubs[hub].connect(&id, &throttle, now) {
                        Ok(())
                            if obeys_nudges && world.hubs[hub].acknowledge_desired(&id, REPROVISION, now) =>
                        {
                            StepOutcome::ReprovisionRequested
                        }
                        Ok(()) => StepOutcome::Connected,
                        Err(error) => StepOutcome::NotConnected(error),
                    }
                }),
                DeviceState::Registering | DeviceState::Polling => {
                    let method = if state == DeviceState::Polling { Method::GET } else { Method::PUT };
                    send_request(&service, method, &target, dps_index, group.as_ref(), &registration).await
                }
            };
            (index, generation, outcome)
        }
    }

    fn apply_outcome(&mut self, index: DeviceIndex, generation: u32, outcome: StepOutcome) {
        if self.device(index).generation != generation {
            // The device was rescheduled while the step ran.
            return;
        }
        match outcome {
            StepOutcome::Connected => {
                let device = self.device(index);
                device.state = DeviceState::Connected;
                device.attempts = 0;
                device.generation += 1;
            }
            StepOutcome::ReprovisionRequested => self.reprovision(index),
            StepOutcome::NotConnected(error) => {
                let hub_attempts = self.fleets[index.fleet as usize].back_off.hub_attempts;
                let device = self.device(index);
                // Throttling does not suggest that the device has the wrong hub.
                let gives_up =
                    device.attempts >= hub_attempts && !matches!(error, ConnectError::Throttled(_));
                if gives_up {
                    device.state = DeviceState::Registering;
                    device.attempts = 0;
                    return self.schedule(index, Duration::ZERO);
                }
                self.back_off(index);
            }
            StepOutcome::Unenrolled => self.back_off(index),
            StepOutcome::Response(response) => self.apply_response(index, &response),
        }
    }

    fn apply_response(&mut self, index: DeviceIndex, response: &ApiResponse) {
        let retry_after = response.headers.iter().find(|(name, _)| *name == "retry-after");
        let retry_after = retry_after.and_then(|(_, seconds)| seconds.parse().ok()).map(Duration::from_secs);
        let body: Value = serde_json::from_slice(&response.body).unwrap_or(Value::Null);
        match response.status {
            202 => {
                let operation = body.get("operationId").and_then(Value::as_str).map(Box::from);
                let device = self.device(index);
                device.state = DeviceState::Polling;
                device.operation = operation;
                self.schedule(index, retry_after.unwrap_or(POLL_DEFAULT));
            }
            200 => {
                let hub = body["registrationState"]["assignedHub"].as_str().unwrap_or_default();
                let hub_index = self.service.with_world(|world, _| world.hub_index(hub));
                let hub_index = hub_index
                    .filter(|_| body["status"] == "assigned")
                    .and_then(|index| u16::try_from(index).ok());
                self.device(index).operation = None;
                let Some(hub_index) = hub_index else {
                    self.device(index).state = DeviceState::Registering;
                    return self.back_off(index);
                };
                let device = self.device(index);
                device.hub = hub_index;
                device.state = DeviceState::Connecting;
                device.attempts = 0;
                self.schedule(index, Duration::ZERO);
            }
            // Retry a throttled poll. After any other error, back off and register again.
            429 if self.device(index).state == DeviceState::Polling => {
                self.schedule(index, retry_after.unwrap_or(POLL_DEFAULT))
            }
            _ => {
                self.device(index).state = DeviceState::Registering;
                self.back_off(index);
            }
        }
    }

    fn handle_event(&mut self, event: DeviceEvent) {
        let (DeviceEvent::Disconnected(id) | DeviceEvent::Reprovision(id) | DeviceEvent::TwinUpdated(id)) =
            &event;
        let Some(index) = self.find_device(id) else { return };
        let is_connected = self.device(index).state == DeviceState::Connected;
        match &event {
            DeviceEvent::Disconnected(_) if is_connected => {
                let device = self.device(index);
                device.state = DeviceState::Connecting;
                device.attempts = 0;
                self.back_off(index);
            }
            // The device is already reconnecting. It reads its twin once it is connected.
            DeviceEvent::Disconnected(_) => {}
            _ if !self.fleets[index.fleet as usize].obeys_nudges => {}
            DeviceEvent::TwinUpdated(_) if !is_connected => {}
            DeviceEvent::TwinUpdated(id) => {
                let hub = self.device(index).hub as usize;
                if self
                    .service
                    .with_world(|world, now| world.hubs[hub].acknowledge_desired(id, REPROVISION, now))
                {
                    self.reprovision(index);
                }
            }
            DeviceEvent::Reprovision(_) => self.reprovision(index),
        }
    }

    /// Disconnects the device and starts a new registration.
    fn reprovision(&mut self, index: DeviceIndex) {
        let id = format_id(&self.fleets[index.fleet as usize].prefix, index.device);
        let device = self.device(index);
        let hub = device.hub as usize;
        device.state = DeviceState::Registering;
        device.attempts = 0;
        self.schedule(index, Duration::ZERO);
        self.service.with_world(|world, now| world.hubs[hub].disconnect(&id, now));
    }

    /// Returns `None` if the device is not part of a fleet.
    fn find_device(&self, id: &str) -> Option<DeviceIndex> {
        self.fleets.iter().enumerate().find_map(|(index, fleet)| {
            let device = id.strip_prefix(fleet.prefix.as_str())?.parse::<u32>().ok()?;
            let fleet_index = u16::try_from(index).ok()?;
            ((device as usize) < fleet.devices.len()).then_some(DeviceIndex { fleet: fleet_index, device })
        })
    }
}

fn registration_prefix(config: &FleetConfig) -> &str {
    config.registration_prefix.as_ref().unwrap_or(&config.prefix)
}

fn format_id(prefix: &str, device: u32) -> String {
    format!("{prefix}{device:06}")
}

/// Creates the fleet's enrollments without throttling.
fn enroll(world: &mut World, dps_index: usize, config: &FleetConfig, now: Time) {
    world.with_dps(dps_index, now, |dps, env| {
        let mut put = |kind: EnrollmentKind, id: &str, device_id: Option<String>| {
            let body = json!({ kind.id_field(): id, "attestation": { "type": "symmetricKey" } });
            let mut body = body.as_object().cloned().unwrap_or_default();
            if let Some(device_id) = device_id.filter(|device_id| device_id != id) {
                body.insert("deviceId".to_owned(), json!(device_id));
            }
            if config.iot_edge {
                body.insert("capabilities".to_owned(), json!({ "iotEdge": true }));
            }
            if let Some(url) = &config.webhook_url {
                let webhook = json!({ "webhookUrl": url, "apiVersion": API_VERSION_DEFAULT });
                body.insert("allocationPolicy".to_owned(), json!("custom"));
                body.insert("customAllocationDefinition".to_owned(), webhook);
            }
            // A 409 means that the enrollment already exists.
            if let Err(error) = dps.put(kind, id, body, None, env)
                && error.status != 409
            {
                tracing::warn!(id, refusal = %error.message, "failed to create a fleet enrollment");
            }
        };
        match &config.enrollment_group {
            Some(group) => put(EnrollmentKind::Group, group, None),
            None => (0..config.devices).for_each(|device| {
                put(
                    EnrollmentKind::Individual,
                    &format_id(registration_prefix(config), device),
                    Some(format_id(&config.prefix, device)),
                );
            }),
        }
    });
}

async fn send_request(
    service: &Arc<EmulatorService>,
    method: Method,
    target: &str,
    dps_index: usize,
    group: Option<&DpsKey>,
    id: &str,
) -> StepOutcome {
    let authorization =
        service.with_world(|world, now| signing::authorization(world, dps_index, group, id, now));
    let Some(authorization) = authorization.and_then(|text| HeaderValue::try_from(text).ok()) else {
        return StepOutcome::Unenrolled;
    };
    let mut headers = HeaderMap::new();
    headers.insert(http::header::AUTHORIZATION, authorization);
    headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(http::header::HOST, HeaderValue::from_static(GLOBAL_DEVICE_HOST));
    let body = Bytes::from(json!({ "registrationId": id }).to_string());
    let trace = RequestTrace::new(&*service.random, service.clock.now());
    let parsed = target.parse::<Uri>().ok().and_then(|uri| ApiRequest::new(method, &uri, headers, body));
    match parsed {
        Some(request) => StepOutcome::Response(crate::http::handle(service, &request, &trace).await),
        None => StepOutcome::Unenrolled,
    }
}
