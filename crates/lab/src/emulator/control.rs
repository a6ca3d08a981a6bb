//! Subcommands that call the control API of a running emulator.

use std::time::Duration;

use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::parse;
use berth_commands::screen::Screen;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Value, json};

use super::api::ControlApiArgs;
use super::messages::{self, MessagesArgs};

/// Commands that control a running emulator.
#[derive(Debug, Subcommand)]
pub(crate) enum ControlCommand {
    /// Count enrollments, registrations, identities and connections
    Status(#[command(flatten)] ControlApiArgs),
    /// Count completed calls by operation and status
    Calls(#[command(flatten)] ControlApiArgs),
    /// Make the next calls of an operation fail
    FailNext(FailNextArgs),
    /// Add latency to an operation
    Latency(OperationArgs),
    /// Start or end a service outage
    Outage(OutageArgs),
    /// Make a service return stale reads for a time after each change
    Lie(ServiceArgs),
    /// Make a hub's query results, or the pages of a DPS instance's groups, lag behind each change
    QueryLag(ServiceArgs),
    /// Set how long a DPS instance takes to assign a device
    Assigning(ServiceArgs),
    /// Set which hubs list a device while DPS moves it
    Moving(MovingArgs),
    /// Scale or disable throttles and quotas
    Throttle(ThrottleArgs),
    /// Set how a device responds to direct methods
    Behave(BehaveArgs),
    /// Connect a device to a hub
    Connect(DeviceArgs),
    /// Disconnect a device
    Disconnect(DeviceArgs),
    /// List the events of cloud-to-device messages, oldest first
    Messages(MessagesArgs),
    /// Leave a hub's next cloud-to-device sends without an outcome
    InterruptSends(InterruptArgs),
    /// Queue placeholder messages that are never delivered
    Queue(QueueArgs),
    /// Disconnect all devices from a hub
    DisconnectAll(HostArgs),
    /// Create devices that are already registered on a hub
    Seed(SeedArgs),
    /// Register a device on a hub, regardless of its enrollment; simulates its arrival in a handover
    Place(PlaceArgs),
    /// Point an enrollment group at a hub, as `az iot dps enrollment-group update` does
    PointGroup(PointGroupArgs),
    /// Advance the emulator's clock
    Advance(AdvanceArgs),
    /// Print the emulator's time
    Now(#[command(flatten)] ControlApiArgs),
    /// Clear all faults, outages, latencies and stale reads
    ClearFaults(#[command(flatten)] ControlApiArgs),
    /// Write the state file
    Save(#[command(flatten)] ControlApiArgs),
}

/// Flags of `berth emulator fail-next`.
#[derive(Debug, Args)]
pub(crate) struct FailNextArgs {
    /// Operation, such as dps.enrollment.put, or a prefix, such as dps, hub.twin, device or arm
    operation: String,
    /// HTTP status to return
    status: u16,
    /// Only calls to this host
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Error code in the response body
    #[arg(long, value_name = "N")]
    code: Option<u32>,
    /// Error message in the response body
    #[arg(long, value_name = "TEXT")]
    message: Option<String>,
    /// Value of the Retry-After header
    #[arg(long, value_name = "SECONDS")]
    retry_after: Option<u64>,
    /// Number of calls to fail
    #[arg(long, value_name = "N", default_value_t = 1)]
    count: u32,
    #[command(flatten)]
    api: ControlApiArgs,
}

#[derive(Debug, Args)]
pub(crate) struct OperationArgs {
    /// Operation, such as dps.enrollment.put, or a prefix, such as dps, hub.twin, device or arm
    operation: String,
    /// Delay, such as 300ms; 0s removes it
    #[arg(value_parser = parse::duration)]
    time: Duration,
    #[command(flatten)]
    api: ControlApiArgs,
}

#[derive(Debug, Args)]
pub(crate) struct ServiceArgs {
    /// Host name of the service
    host: String,
    /// Delay, such as 300ms; 0s removes it
    #[arg(value_parser = parse::duration)]
    time: Duration,
    #[command(flatten)]
    api: ControlApiArgs,
}

#[derive(Debug, Args)]
pub(crate) struct HostArgs {
    /// Host name of the hub
    host: String,
    #[command(flatten)]
    api: ControlApiArgs,
}

#[derive(Debug, Args)]
pub(crate) struct OutageArgs {
    /// Host name of a hub or DPS instance, or arm for Resource Manager
    service: String,
    /// Outage state
    #[arg(value_enum)]
    state: OnOff,
    #[command(flatten)]
    api: ControlApiArgs,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum OnOff {
    /// Enabled
    On,
    /// Disabled
    Off,
}

/// Flags of `berth emulator moving`.
#[derive(Debug, Args)]
pub(crate) struct MovingArgs {
    /// Host name of the DPS instance
    dps: String,
    /// Hubs that list the device during a move
    #[arg(value_enum)]
    moving: MoveVisibility,
    /// Time for which both hubs list the device
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse::duration)]
    overlap: Duration,
    #[command(flatten)]
    api: ControlApiArgs,
}

/// Hubs that list a device while DPS moves it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum MoveVisibility {
    /// No hub until the move ends
    Neither,
    /// Exactly one hub at all times
    Atomic,
    /// Source and target during --overlap
    Both,
}

/// Flags of `berth emulator throttle`.
#[derive(Debug, Args)]
pub(crate) struct ThrottleArgs {
    /// Throttling state
    #[arg(value_enum)]
    state: OnOff,
    /// Multiplier for Azure's limits
    #[arg(long, value_name = "F", default_value_t = 1.0)]
    factor: f64,
    #[command(flatten)]
    api: ControlApiArgs,
}

/// Flags of `berth emulator behave`.
#[derive(Debug, Args)]
pub(crate) struct BehaveArgs {
    /// Device ID
    device: String,
    /// Response: echo, silent, offline, slow:MILLISECONDS or fails:STATUS
    #[arg(value_parser = parse_behaviour)]
    behaviour: Value,
    #[command(flatten)]
    api: ControlApiArgs,
}

#[derive(Debug, Args)]
pub(crate) struct DeviceArgs {
    /// Host name of the hub
    hub: String,
    /// Device ID
    device: String,
    #[command(flatten)]
    api: ControlApiArgs,
}

/// Flags of `berth emulator interrupt-sends`.
#[derive(Debug, Args)]
pub(crate) struct InterruptArgs {
    /// Host name of the hub
    hub: String,
    /// drop queues the message and ends the connection; silent neither queues nor responds
    #[arg(value_parser = ["drop", "silent"])]
    mode: String,
    /// Number of sends to interrupt; 0 clears the fault
    #[arg(long, value_name = "N", default_value_t = 1)]
    count: u32,
    #[command(flatten)]
    api: ControlApiArgs,
}

/// Flags of `berth emulator queue`.
#[derive(Debug, Args)]
pub(crate) struct QueueArgs {
    /// Host name of the hub
    hub: String,
    /// Device ID
    device: String,
    /// Number of messages
    messages: u8,
    #[command(flatten)]
    api: ControlApiArgs,
}

/// Flags of `berth emulator seed`.
#[derive(Debug, Args)]
pub(crate) struct SeedArgs {
    /// Host name of the DPS instance
    dps: String,
    /// Host name of a hub linked to the DPS instance
    hub: String,
    /// Number of devices
    count: u32,
    /// Device ID prefix; a six-digit number is appended
    #[arg(long, value_name = "TEXT", default_value = "dev-")]
    prefix: String,
    /// Prefix of the registration IDs, if they differ from the device IDs
    #[arg(long, value_name = "TEXT")]
    registration_prefix: Option<String>,
    /// Number of the first device
    #[arg(long, value_name = "N", default_value_t = 0)]
    first: u32,
    #[command(flatten)]
    api: ControlApiArgs,
}

#[derive(Debug, Args)]
pub(crate) struct PlaceArgs {
    /// Host name of the DPS instance
    dps: String,
    /// Registration ID of the device
    registration: String,
    /// Host name of a hub linked to the DPS instance
    hub: String,
    #[command(flatten)]
    api: ControlApiArgs,
}

#[derive(Debug, Args)]
pub(crate) struct PointGroupArgs {
    /// Host name of the DPS instance
    dps: String,
    /// ID of the enrollment group
    group: String,
    /// Host name of a hub linked to the DPS instance
    hub: String,
    #[command(flatten)]
    api: ControlApiArgs,
}

/// Flags of `berth emulator advance`.
#[derive(Debug, Args)]
pub(crate) struct AdvanceArgs {
    /// Time to advance by, such as 90s or 5m
    #[arg(value_parser = parse::duration)]
    time: Duration,
    #[command(flatten)]
    api: ControlApiArgs,
}

/// Parses a device behaviour into the control API's JSON form.
fn parse_behaviour(text: &str) -> Result<Value, String> {
    let number = |text: &str| text.parse::<i64>().map_err(|e| format!("`{text}` is not a number: {e}"));
    match text.split_once(':') {
        None if matches!(text, "echo" | "silent" | "offline") => Ok(json!(text)),
        Some(("slow", ms)) => Ok(json!({"slow": {"ms": number(ms)?}})),
        Some(("fails", status)) => Ok(json!({"fails": {"status": number(status)?}})),
        _ => Err(format!(
            "unknown behaviour `{text}`; use echo, silent, offline, slow:MILLISECONDS or fails:STATUS"
        )),
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

impl ControlCommand {
    /// Returns the JSON request and the connection options.
    fn into_command(self) -> (Value, ControlApiArgs) {
        match self {
            Self::Status(api) => (json!({"command": "status"}), api),
            Self::Calls(api) => (json!({"command": "calls"}), api),
            Self::Now(api) => (json!({"command": "now"}), api),
            Self::ClearFaults(api) => (json!({"command": "clear_faults"}), api),
            Self::Save(api) => (json!({"command": "save"}), api),
            Self::FailNext(args) => {
                let fault = json!({
                    "operation": args.operation, "host": args.host, "status": args.status, "code": args.code,
                    "message": args.message, "retry_after_s": args.retry_after, "count": args.count,
                });
                (json!({"command": "fail_next", "fault": fault}), args.api)
            }
            Self::Latency(args) => (
                json!({"command": "latency", "operation": args.operation, "ms": millis(args.time)}),
                args.api,
            ),
            Self::Outage(args) => (
                json!({"command": "outage", "service": args.service, "out": args.state == OnOff::On}),
                args.api,
            ),
            Self::Lie(args) => {
                (json!({"command": "lie", "service": args.host, "ms": millis(args.time)}), args.api)
            }
            Self::QueryLag(args) => {
                (json!({"command": "query_lag", "hub": args.host, "ms": millis(args.time)}), args.api)
            }
            Self::Assigning(args) => {
                (json!({"command": "assigning", "dps": args.host, "ms": millis(args.time)}), args.api)
            }
            Self::Moving(args) => {
                let moving = match args.moving {
                    MoveVisibility::Neither => "neither",
                    MoveVisibility::Atomic => "atomic",
                    MoveVisibility::Both => "both",
                };
                let overlap = millis(args.overlap);
                (
                    json!({"command": "moving", "dps": args.dps, "moving": moving, "overlap_ms": overlap}),
                    args.api,
                )
            }
            Self::Throttle(args) => (
                json!({"command": "throttle", "enabled": args.state == OnOff::On, "factor": args.factor}),
                args.api,
            ),
            Self::Behave(args) => {
                (json!({"command": "behave", "device": args.device, "behaviour": args.behaviour}), args.api)
            }
            Self::Connect(args) => {
                (json!({"command": "connect", "hub": args.hub, "device": args.device}), args.api)
            }
            Self::Disconnect(args) => {
                (json!({"command": "disconnect", "hub": args.hub, "device": args.device}), args.api)
            }
            Self::Messages(args) => args.into_command(),
            Self::InterruptSends(InterruptArgs { hub, mode, count, api }) => {
                (json!({"command": "interrupt_sends", "hub": hub, "mode": mode, "count": count}), api)
            }
            Self::Queue(args) => (
                json!({"command": "queue", "hub": args.hub, "device": args.device, "messages": args.messages}),
                args.api,
            ),
            Self::DisconnectAll(args) => (json!({"command": "disconnect_all", "hub": args.host}), args.api),
            Self::Seed(args) => (
                json!({
                    "command": "seed", "dps": args.dps, "hub": args.hub, "prefix": args.prefix, "first": args.first,
                    "count": args.count, "registration_prefix": args.registration_prefix,
                }),
                args.api,
            ),
            Self::Place(args) => (
                json!({
                    "command": "place", "dps": args.dps, "registration_id": args.registration, "hub": args.hub,
                }),
                args.api,
            ),
            Self::PointGroup(PointGroupArgs { dps, group, hub, api }) => {
                (json!({"command": "point_group", "dps": dps, "group": group, "hub": hub}), api)
            }
            Self::Advance(args) => (json!({"command": "advance", "ms": millis(args.time)}), args.api),
        }
    }
}

pub(super) async fn run(control: ControlCommand, screen: &mut Screen) -> Result<u8, Failure> {
    let is_list = matches!(control, ControlCommand::Messages(_));
    let (command, api) = control.into_command();
    if is_list {
        return messages::list(command, &api, screen).await;
    }
    match api.call(&command).await? {
        Value::Null => screen.print_object(&json!({"done": true}))?,
        result => screen.print_object(&result)?,
    }
    Ok(EXIT_DONE)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: crate::emulator::EmulatorArgs,
    }

    #[test]
    fn subcommands_produce_valid_emulator_commands() {
        let lines = [
            "status",
            "calls",
            "now",
            "clear-faults",
            "save",
            "fail-next dps.enrollment.put 429 --code 429001 --retry-after 3 --count 2",
            "latency hub.twin 300ms",
            "outage hub-a.azure-devices.net on",
            "lie hub-a.azure-devices.net 5s",
            "query-lag hub-a.azure-devices.net 2s",
            "assigning dps-a.azure-devices-provisioning.net 3s",
            "moving dps-a.azure-devices-provisioning.net both --overlap 4s",
            "throttle on --factor 0.5",
            "behave sim-1 slow:300",
            "behave sim-1 fails:500",
            "behave sim-1 offline",
            "connect hub-a.azure-devices.net dev-1",
            "disconnect hub-a.azure-devices.net dev-1",
            "disconnect-all hub-a.azure-devices.net",
            "seed dps-a.azure-devices-provisioning.net hub-a.azure-devices.net 10 --prefix x- --registration-prefix sn-",
            "place dps-a.azure-devices-provisioning.net dev-1 hub-b.azure-devices.net",
            "point-group dps-a.azure-devices-provisioning.net sims hub-b.azure-devices.net",
            "advance 90s",
            "messages",
            "messages --hub hub-a.azure-devices.net --device dev-1 --event queued --after 7",
            "interrupt-sends hub-a.azure-devices.net drop --count 2",
        ];
        for line in lines {
            let words = ["emulator"].into_iter().chain(line.split(' '));
            let Cli { args } = Cli::try_parse_from(words).unwrap_or_else(|e| panic!("{line}: {e}"));
            let (command, _) =
                args.control.unwrap_or_else(|| panic!("{line} is not a control command")).into_command();
            serde_json::from_value::<berth_emulator::Command>(command.clone())
                .unwrap_or_else(|e| panic!("{line}: {command}: {e}"));
        }
    }

    #[test]
    fn unknown_behaviour_is_rejected() {
        assert!(parse_behaviour("sleepy").unwrap_err().contains("slow:MILLISECONDS"));
        assert!(parse_behaviour("slow:soon").unwrap_err().contains("`soon`"));
    }
}
