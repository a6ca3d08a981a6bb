//! How does an app reach devices over many hubs through one address?
//!
//! A [`Gateway`] answers as the service API of one IoT hub does. What a call is about it reads off the path; where the device
//! is, it asks the directory with each call. The call goes to that hub under the gateway's own credential; the caller's
//! signature, or its access token, is checked against the gateway's own policies. A device that moves is followed: what a hub
//! refused because the device is not there runs again where it is, as long as the caller waits.
//!
//! Not here: messages to devices, which travel by AMQP; jobs, configurations and bulk changes, which belong to one hub.

mod body;
pub mod config;
mod device;
mod entra;
mod fleet;
mod front;
mod headers;
mod hubs;
mod listen;
mod metrics;
mod observe;
mod pace;
mod policy;
mod refusal;
mod route;
mod run;
mod tls;

pub use config::{Config, ConfigError, Settings};
pub use front::TIMEOUT_HEADER;
pub use metrics::example_metrics;
pub use run::{Addresses, Gateway, StartError};
