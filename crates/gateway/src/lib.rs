//! An HTTP gateway that presents many IoT hubs as one.
//!
//! A [`Gateway`] serves the IoT Hub service API. For each call, it checks the caller's signature or access
//! token against its own policies and looks up the device in the directory. It then forwards the call to that
//! hub with its own credential. If the device has moved, it retries at the new hub until the caller's
//! deadline.
//!
//! The gateway relays cloud-to-device messages over AMQP in the same way. It does not serve jobs or
//! configurations, which belong to one hub.
//!
//! `handler` routes, limits and authenticates each request, and drops the headers that `headers` does not list. It
//! buffers the body, because a retry may go to another hub. `device` calls `with_device`, and `fleet` merges the
//! responses of all online hubs. Writes never use a fallback mapping. Continuation tokens are stateless.
//! `hold` keeps twin writes and messages from a hub that could lose them, and `copies` revokes a moving device at both hubs.
//! `write_order` keeps a later twin write from overtaking one that waits.
//!
//! `hub_connection` keeps one `amqp/client` connection per hub and sends the current token every minute. The client
//! never resends a message, and reports "not sent" only if the message can no longer leave. `feedback` holds at most
//! one waiting batch per hub link, and passes each settlement back to that link.
#![deny(clippy::disallowed_methods)]

mod body;
mod bulk;
pub mod config;
mod copies;
mod device;
mod diagnosis;
mod entra;
mod error;
mod fair_share;
mod fault;
mod feedback;
mod fleet;
mod handler;
mod headers;
mod hold;
mod hub_connection;
mod hubs;
mod listen;
mod locate;
mod messages;
mod metrics;
mod missed_ids;
mod permits;
mod placement;
mod policy;
mod probes;
mod proxy;
mod rechecks;
mod refusals;
mod route;
mod run;
mod start_error;
mod write_order;
mod write_timeout;

pub use config::{Config, ConfigError, Settings};
pub use headers::TIMEOUT_HEADER;
pub use metrics::example_metrics;
pub use run::{Gateway, GatewayAddresses};
pub use start_error::StartError;
