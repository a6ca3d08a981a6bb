//! An HTTP gateway that presents many IoT hubs as one.
//!
//! A [`Gateway`] serves the IoT Hub service API. For each call, it checks the caller's signature or access
//! token against its own policies and looks up the device in the directory. It then forwards the call to that
//! hub with its own credential. If the device has moved, it retries at the new hub until the caller's
//! deadline.
//!
//! The gateway does not serve cloud-to-device messages, which use AMQP. It also does not serve jobs,
//! configurations or bulk changes, which belong to one hub.

mod body;
pub mod config;
mod device;
mod entra;
mod error;
mod fleet;
mod handler;
mod headers;
mod hubs;
mod listen;
mod metrics;
mod policy;
mod probes;
mod proxy;
mod route;
mod run;
mod start_error;
mod write_timeout;

pub use config::{Config, ConfigError, Settings};
pub use headers::TIMEOUT_HEADER;
pub use metrics::example_metrics;
pub use run::{Gateway, GatewayAddresses};
pub use start_error::StartError;
