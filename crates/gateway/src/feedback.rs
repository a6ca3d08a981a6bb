//! Merges the delivery feedback of all online hubs. A batch stays locked at its hub until an app settles it.

mod amqp;
mod https;

pub(crate) use amqp::MergedFeedback;
