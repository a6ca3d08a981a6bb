//! Relays cloud-to-device messages from AMQP clients to each device's hub.
//!
//! The gateway stores no message, and accepts one only after a hub has queued it. `order` sends each device's
//! messages one at a time. `share` keeps a slow hub from using all of a link's credit. `send` finds the hub.

mod authorize;
mod failure;
mod metrics;
mod order;
mod send;
mod service;
mod share;

pub(crate) use metrics::MessageMetrics;
pub(crate) use service::MessageService;
