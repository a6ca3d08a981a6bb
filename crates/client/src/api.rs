//! The typed calls of [`Client`](crate::Client), by subject.

pub mod backup;
pub mod batcher;
mod cluster;
pub mod device;
mod fleet;
pub mod import;
pub mod lookup;
pub mod message;
pub mod migration;
mod named_node;
pub mod pages;
mod reconcile;
mod routing;
mod topology;
pub mod watch;
