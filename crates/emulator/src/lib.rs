//! Emulates the Azure APIs that Berth uses: the service and device APIs of the Device Provisioning Service
//! (DPS), the IoT Hub service API, and Traffic Manager through Azure Resource Manager (ARM).
//!
//! ```no_run
//! use std::sync::Arc;
//! use berth_emulator::{Config, Emulator, SystemRandomness, WallClock};
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let config = Config::from_toml(&std::fs::read_to_string("emulator.toml")?)?;
//! let running = Emulator::start(config, Arc::new(WallClock::new()), Arc::new(SystemRandomness)).await?;
//! println!("https://localhost:{}", running.https_address().port());
//! running.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! Responses imitate Azure's, including errors and throttling. [`Switches`] selects the behaviour where
//! Azure's is unknown. In comments, a reference such as "(DPS, limits)" names a page of Azure's
//! documentation.
//!
//! # What is not emulated
//!
//! - MQTT, and AMQP for devices.
//! - TPM and X.509 attestation. Such enrollments are stored, but devices cannot register with them.
//! - Jobs, changes to configurations, and file upload notifications.
//! - Writes to ARM resources other than Traffic Manager profiles and endpoints.
//!
//! # Control
//!
//! [`RunningEmulator::command`] controls time, faults and devices. If [`ControlConfig::enabled`] is set,
//! `POST /_emulator/commands` accepts one [`Command`] as JSON and returns `{"result": …}`.
//!
//! Faults and call counters use these operation names. A fault can also name a prefix, such as `dps` or
//! `hub.twin`.
//!
//! | Service | Operations |
//! |---|---|
//! | DPS, service API | `dps.enrollment.{get,put,delete,query,bulk,attestation}`, the same for `dps.group`, `dps.registration.{get,delete,query}` |
//! | DPS, device API | `device.{register,poll,lookup}` |
//! | IoT Hub | `hub.identity.{get,put,delete,list,modules,bulk}`, `hub.twin.{get,patch,put}`, `hub.configuration.{apply,list}`, `hub.query`, `hub.method`, `hub.statistics.{devices,service}`, `hub.purge` |
//! | IoT Hub, messages | `hub.message.{send,token}` over AMQP, `hub.feedback.{receive,complete,abandon}` over HTTPS |
//! | Traffic Manager | `arm.profile.{get,put,patch}`, `arm.endpoint.{get,put,patch,delete}` |
//!
//! # Fleets
//!
//! A [`FleetConfig`] defines simulated devices. Each registers through the device API, connects to its
//! assigned hub, and reconnects with backoff. Its [`Behaviour`] determines the response to direct methods.
//! The method `reprovision` makes it register again, unless [`FleetConfig::ignores_nudges`] is set.
//!
//! # Cloud-to-device messages
//!
//! Every listener also serves AMQP, directly and in WebSockets. A connected device receives and completes its
//! messages immediately. [`RunningEmulator::messages`] returns the log of all hubs.
//!
//! # Differences from Azure
//!
//! Hubs have Azure's rate limits, but not its internal delays. Statistics are exact, `connectionState`
//! changes immediately, and queries lag only by [`HubConfig::query_lag_ms`].
//!
//! By default, reprovisioning fails while the old hub is down. With [`Switches::migrate_needs_old_hub`] or
//! [`Switches::reset_needs_old_hub`] off, it succeeds and leaves the old identity behind. Neither has been
//! confirmed against Azure.
//!
//! # Modules
//!
//! - `world`: the state machines, without sockets or clocks.
//! - `auth`: signatures, tokens and rights.
//! - `http`: routing, request handlers and response formats.
//! - `devices`: in-process simulated devices.
#![cfg_attr(not(test), deny(clippy::disallowed_methods))]

mod auth;
mod clock;
mod config;
mod control;
mod devices;
mod faults;
mod hosts;
mod http;
mod running;
mod stop;
mod throttle;
mod version;
mod world;

pub use auth::EntraConfig;
pub use clock::{
    Clock, Randomness, SeededRandomness, SteppedClock, SystemRandomness, Time, WaitFuture, WallClock,
};
pub use config::{
    AccessRight, Allocation, BackOffConfig, BearerConfig, BulkOverLimit, Config, ConfigError, ControlConfig,
    DpsConfig, EndpointConfig, ErrorBody, FailedRegistration, FleetConfig, HubConfig, IdCase,
    InvalidReprovisionPolicy, LinkedHub, MethodMissing, MoveCopiesStatus, MoveMode, PolicyConfig,
    ProfileConfig, RegisterWhileAssigning, Secret, Switches, ThrottleConfig, Tier, WebhookConfig,
    WriteToMissing, WriteWithoutKeys,
};
pub use control::{Command, CommandError};
pub use devices::Behaviour;
pub use faults::{FailNext, SendInterruption};
pub use http::TlsError;
pub use running::{Assignment, Emulator, RunningEmulator, StartError};
pub use world::{Deliveries, DeviceAtHub, LoadError, MessageEvent, MessageFilter, MessageRecord};
