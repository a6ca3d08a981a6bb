//! Commands that control time, faults and devices. They arrive as JSON through the control API, or in process
//! through [`RunningEmulator::command`](crate::RunningEmulator::command).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use serde::Deserialize;
use serde_json::{Value, json};
use thiserror::Error;

use crate::config::{MoveMode, host_name};
use crate::devices::Behaviour;
use crate::faults::{FAULTS_MAX, FailNext, OPERATIONS, SendInterruption, is_operation};
use crate::http::EmulatorService;
use crate::world::{ConnectError, MessageFilter, QUEUED_MAX, SEED_MAX, write_state};

/// Maximum duration in a command: one year.
const MS_MAX: u64 = 366 * 86_400_000;

/// A control command, for example `{"command": "advance", "ms": 60000}`. Variant and field names are part of
/// the JSON API. The `hub` and `dps` fields hold host names, and `device` holds a device ID.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum Command {
    /// Moves the clock forward.
    Advance { ms: u64 },
    /// Returns the emulator's time.
    Now,
    /// Fails the next calls of an operation.
    FailNext { fault: FailNext },
    /// Delays operations. Zero removes the delay.
    Latency {
        /// An operation name or a prefix, such as `dps`, `hub.twin`, `device` or `arm`.
        operation: String,
        ms: u64,
    },
    /// Starts (`out: true`) or ends an outage. The service returns 503, and a hub drops its connections.
    Outage {
        /// The host of a hub or a DPS instance, or `arm`.
        service: String,
        out: bool,
    },
    /// Makes a service return stale data for `ms` after each change. Zero disables this.
    Lie {
        /// The host of a hub or a DPS instance.
        service: String,
        ms: u64,
    },
    /// Sets how long a hub's queries lag behind its registry, or the pages of a group behind its registrations.
    QueryLag {
        /// The host of a hub or a DPS instance.
        hub: String,
        ms: u64,
    },
    /// Sets how long an assignment takes.
    Assigning { dps: String, ms: u64 },
    /// Sets which hub holds a device's identity during reprovisioning.
    Moving {
        dps: String,
        moving: MoveMode,
        /// Time for which the old hub keeps a moved device, if `moving` is `both`.
        overlap_ms: u64,
    },
    /// Sets the throttles.
    Throttle {
        enabled: bool,
        /// Multiplier for Azure's documented limits.
        factor: f64,
    },
    /// Sets a device's response to direct methods.
    Behave { device: String, behaviour: Behaviour },
    /// Marks a device as connected to a hub. It receives its cloud-to-device messages.
    Connect { hub: String, device: String },
    /// Drops a device's connection.
    Disconnect { hub: String, device: String },
    /// Leaves a hub's next `count` cloud-to-device sends without an outcome. Zero clears the fault.
    InterruptSends { hub: String, mode: SendInterruption, count: u32 },
    /// Returns a page of the message log: `messages`, a `more` flag and the count of `evicted` entries.
    Messages(MessageFilter),
    /// Sets a device's count of placeholder messages. They fill its queue and are never delivered.
    Queue {
        hub: String,
        device: String,
        /// At most 50.
        messages: u8,
    },
    /// Drops all connections of a hub. The hub stays available.
    DisconnectAll { hub: String },
    /// Creates individually enrolled devices that are already assigned to a linked hub. It is not throttled.
    Seed {
        dps: String,
        hub: String,
        /// Each device ID is this prefix and a six-digit number.
        prefix: String,
        /// Prefix of the registration IDs. Defaults to `prefix`.
        #[serde(default)]
        registration_prefix: Option<String>,
        /// The first number. Default 0.
        #[serde(default)]
        first: u32,
        /// At most 200,000.
        count: u32,
    },
    /// Moves a device to another linked hub immediately. This simulates a change made outside Berth.
    Place { dps: String, registration_id: String, hub: String },
    /// Makes an enrollment group assign its devices to one linked hub. Each moves when it registers again.
    PointGroup { dps: String, group: String, hub: String },
    /// Changes Resource Manager's description of a hub or a DPS instance, like `resource` in the configuration.
    Resource { host: String, resource: serde_json::Map<String, Value> },
    /// Clears all injected failures, outages, latencies and stale reads.
    ClearFaults,
    /// Returns call counts by operation and status.
    Calls,
    /// Returns counts of enrollments, registrations, identities and connections. It includes the total number
    /// of enrollment rewrites, and the maximum for any one enrollment.
    Status,
    /// Writes the state file.
    Save,
}

/// A command failed.
#[derive(Debug, Error)]
pub enum CommandError {
    #[error("unknown host or device `{name}`")]
    Unknown { name: String },
    #[error("unknown operation `{name}`: use one of {}", OPERATIONS.join(", "))]
    UnknownOperation { name: String },
    #[error("`{field}` is out of bounds: use {bounds}")]
    OutOfBounds { field: &'static str, bounds: String },
    /// The emulated DPS rejected the change.
    #[error("{reason}")]
    Refused { reason: String },
    #[error("too many pending faults (maximum {FAULTS_MAX}): clear them first")]
    TooManyFaults,
    #[error("too many devices have a behaviour override (maximum {max})", max = crate::devices::OVERRIDES_MAX)]
    TooManyOverrides,
    #[error("the hub rejected the connection of `{device}`: {reason}")]
    NotConnected { device: String, reason: &'static str },
    #[error("the state could not be saved: {0}")]
    Save(#[source] io::Error),
    #[error("no `state_file` is configured")]
    NoStateFile,
}

fn bounded_ms(field: &'static str, ms: u64) -> Result<Duration, CommandError> {
    match ms <= MS_MAX {
        true => Ok(Duration::from_millis(ms)),
        false => Err(CommandError::OutOfBounds { field, bounds: format!("0 to {MS_MAX}") }),
    }
}

fn check_operation(name: &str) -> Result<(), CommandError> {
    match is_operation(name) {
        true => Ok(()),
        false => Err(CommandError::UnknownOperation { name: name.to_owned() }),
    }
}

fn unknown(name: &str) -> CommandError {
    CommandError::Unknown { name: name.to_owned() }
}

impl Command {
    pub(crate) async fn run(self, service: &Arc<EmulatorService>) -> Result<Value, CommandError> {
        match self {
            Command::Advance { ms } => {
                service.clock.advance(bounded_ms("ms", ms)?);
                // `with_world` runs all events that are now due before the command returns.
                Ok(service.with_world(|_, now| json!({ "now": now.to_string() })))
            }
            Command::Now => Ok(json!({ "now": service.clock.now().to_string() })),
            Command::Save => {
                let path = service.state_file.clone().ok_or(CommandError::NoStateFile)?;
                let service = Arc::clone(service);
                // Write on a blocking thread. The world is locked for serialization, but not for disk I/O.
                let save = move || {
                    // Concurrent saves would write the same temporary file.
                    let _guard = service.saving.lock();
                    write_state(&path, &service.with_world(|world, _| world.serialize_state())?)
                };
                let saved = berth_host::spawn_blocking(save).await.map_err(io::Error::other);
                saved.flatten().map_err(CommandError::Save)?;
                Ok(Value::Null)
            }
            Command::Calls => {
                let mut counts = serde_json::Map::new();
                for ((operation, status), count) in service.calls() {
                    counts.insert(format!("{operation} {status}"), json!(count));
                }
                Ok(Value::Object(counts))
            }
            Command::Behave { device, behaviour } => match service.behaviours.set(&device, behaviour) {
                true => Ok(Value::Null),
                false => Err(CommandError::TooManyOverrides),
            },
            other => other.run_in_world(service),
        }
    }

    fn run_in_world(self, service: &EmulatorService) -> Result<Value, CommandError> {
        service.with_world(|world, now| {
            let parse_host = |name: &str| host_name(name).ok_or_else(|| unknown(name));
            let hub_index = |name: &str| {
                let host = parse_host(name)?;
                world.hub_index(&host).ok_or_else(|| unknown(name))
            };
            let dps_index = |name: &str| {
                let host = parse_host(name)?;
                world.dps.iter().position(|dps| dps.host == host).ok_or_else(|| unknown(name))
            };
            match self {
                Command::FailNext { fault } => {
                    check_operation(&fault.operation)?;
                    if !(200..=599).contains(&fault.status) {
                        return Err(CommandError::OutOfBounds {
                            field: "status",
                            bounds: "200 to 599".into(),
                        });
                    }
                    world.faults.fail_next(fault).then_some(Value::Null).ok_or(CommandError::TooManyFaults)
                }
                Command::Latency { operation, ms } => {
                    check_operation(&operation)?;
                    let latency = bounded_ms("ms", ms)?;
                    let set = world.faults.set_latency(&operation, latency);
                    set.then_some(Value::Null).ok_or(CommandError::TooManyFaults)
                }
                Command::Outage { service, out } => {
                    match (hub_index(&service), dps_index(&service)) {
                        (Ok(index), _) => world.hubs[index].set_down(out, now),
                        (_, Ok(index)) => {
                            let host = world.dps[index].host.clone();
                            world.faults.set_down(&host, out);
                        }
                        _ if service == "arm" => world.faults.set_down("arm", out),
                        _ => return Err(unknown(&service)),
                    }
                    Ok(Value::Null)
                }
                Command::Lie { service, ms } => {
                    let staleness = bounded_ms("ms", ms)?;
                    match (hub_index(&service), dps_index(&service)) {
                        (Ok(index), _) => world.hubs[index].set_staleness(staleness),
                        (_, Ok(index)) => world.dps[index].set_staleness(staleness),
                        _ => return Err(unknown(&service)),
                    }
                    Ok(Value::Null)
                }
                Command::QueryLag { hub, ms } => {
                    let lag = bounded_ms("ms", ms)?;
                    match dps_index(&hub) {
                        Ok(index) => world.dps[index].set_query_lag(lag),
                        Err(_) => {
                            let index = hub_index(&hub)?;
                            world.hubs[index].set_query_lag(lag);
                        }
                    }
                    Ok(Value::Null)
                }
                Command::Assigning { dps, ms } => {
                    let index = dps_index(&dps)?;
                    world.dps[index].assigning = bounded_ms("ms", ms)?;
                    Ok(Value::Null)
                }
                Command::Moving { dps, moving, overlap_ms } => {
                    let (index, overlap) = (dps_index(&dps)?, bounded_ms("overlap_ms", overlap_ms)?);
                    world.dps[index].moving = moving;
                    world.dps[index].overlap = overlap;
                    Ok(Value::Null)
                }
                Command::Throttle { enabled, factor } => {
                    if !(0.000_001..=1_000_000.0).contains(&factor) {
                        let bounds = "0.000001 to 1000000".to_owned();
                        return Err(CommandError::OutOfBounds { field: "factor", bounds });
                    }
                    world.throttle.enabled = enabled;
                    world.throttle.factor = factor;
                    Ok(Value::Null)
                }
                Command::Connect { hub, device } => {
                    let index = hub_index(&hub)?;
                    let throttle = world.throttle.clone();
                    let reason = match world.hubs[index].connect(&device, &throttle, now) {
                        Ok(()) => return Ok(Value::Null),
                        Err(ConnectError::HubDown) => "the hub is down",
                        Err(ConnectError::Unauthorized) => "the identity is absent or disabled",
                        Err(ConnectError::Throttled(_)) => "connections are throttled",
                    };
                    Err(CommandError::NotConnected { device, reason })
                }
                Command::Disconnect { hub, device } => {
                    let index = hub_index(&hub)?;
                    match world.hubs[index].disconnect(&device, now) {
                        true => Ok(Value::Null),
                        false => Err(unknown(&device)),
                    }
                }
                Command::InterruptSends { hub, mode, count } => {
                    let index = hub_index(&hub)?;
                    world.faults.interrupt_sends(index, mode, count);
                    Ok(Value::Null)
                }
                Command::Messages(mut filter) => {
                    if let Some(hub) = &mut filter.hub {
                        *hub = world.hubs[hub_index(hub)?].host.to_string();
                    }
                    Ok(world.message_log.page(&filter))
                }
                Command::Queue { hub, device, messages } => {
                    let index = hub_index(&hub)?;
                    if messages > QUEUED_MAX {
                        let bounds = format!("0 to {QUEUED_MAX}");
                        return Err(CommandError::OutOfBounds { field: "messages", bounds });
                    }
                    let identity = world.hubs[index].devices.get_mut(device.as_str());
                    identity.ok_or_else(|| unknown(&device))?.messages = messages;
                    Ok(Value::Null)
                }
                Command::Seed { dps, hub, prefix, registration_prefix, first, count } => {
                    let index = dps_index(&dps)?;
                    let host = parse_host(&hub)?;
                    let linked = world.dps[index].link_to(&host);
                    let linked = linked.ok_or_else(|| unknown(&hub))?;
                    let end = first.checked_add(count).filter(|end| *end <= 1_000_000 && count <= SEED_MAX);
                    let bounds = || format!("at most {SEED_MAX} at once, and 1000000 in all");
                    let end =
                        end.ok_or_else(|| CommandError::OutOfBounds { field: "count", bounds: bounds() })?;
                    match world.seed(index, &linked, &prefix, registration_prefix.as_deref(), first..end, now)
                    {
                        Ok(created) => Ok(json!({ "made": created })),
                        Err(error) => Err(CommandError::Refused { reason: error.message }),
                    }
                }
                Command::Place { dps, registration_id, hub } => {
                    let (index, host) = (dps_index(&dps)?, parse_host(&hub)?);
                    match world.place(index, &registration_id, &host, now) {
                        true => Ok(Value::Null),
                        false => Err(CommandError::Refused {
                            reason: format!(
                                "cannot move `{registration_id}` to `{hub}`: the device must be assigned and \
                             the hub linked"
                            ),
                        }),
                    }
                }
                Command::PointGroup { dps, group, hub } => {
                    let index = dps_index(&dps)?;
                    let link = world.dps[index].link_to(&parse_host(&hub)?).ok_or_else(|| unknown(&hub))?;
                    if !world.point_group(index, &group, link, now) {
                        let reason = format!("{dps} has no enrollment group `{group}`; check its ID");
                        return Err(CommandError::Refused { reason });
                    }
                    Ok(Value::Null)
                }
                Command::DisconnectAll { hub } => {
                    let index = hub_index(&hub)?;
                    Ok(json!({ "disconnected": world.hubs[index].disconnect_all(now) }))
                }
                Command::Resource { host, resource } => {
                    let found = world.resources.iter_mut().find(|old| old.host.eq_ignore_ascii_case(&host));
                    found.ok_or_else(|| unknown(&host))?.update(resource);
                    Ok(Value::Null)
                }
                Command::ClearFaults => {
                    world.faults.clear();
                    for hub in &mut world.hubs {
                        hub.is_down = false;
                        hub.set_staleness(Duration::ZERO);
                    }
                    for dps in &mut world.dps {
                        dps.set_staleness(Duration::ZERO);
                    }
                    Ok(Value::Null)
                }
                Command::Status => {
                    let dps: Vec<Value> = world
                        .dps
                        .iter()
                        .map(|dps| {
                            let rewrites = || dps.individual.values().map(|enrollment| enrollment.rewrites);
                            json!({
                                "host": dps.host,
                                "rewrites": rewrites().map(u64::from).sum::<u64>(),
                                "rewrites_most": rewrites().max().unwrap_or(0),
                                "enrollments": dps.individual.len(),
                                "enrollmentGroups": dps.groups.len(),
                                "registrations": dps.registrations.len(),
                            })
                        })
                        .collect();
                    let hubs: Vec<Value> = world
                        .hubs
                        .iter()
                        .map(|hub| {
                            json!({
                                "host": hub.host,
                                "devices": hub.devices.len(),
                                "connected": hub.connected(),
                                "out": hub.is_down,
                            })
                        })
                        .collect();
                    Ok(json!({ "now": now.to_string(), "dps": dps, "hubs": hubs }))
                }
                // Handled by `run`.
                Command::Advance { .. }
                | Command::Now
                | Command::Save
                | Command::Calls
                | Command::Behave { .. } => Ok(Value::Null),
            }
        })
    }
}
