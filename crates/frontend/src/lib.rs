//! The parts that the gateway and the agent share.
#![deny(clippy::disallowed_methods)]

pub mod buffers;
pub mod certificates;
pub mod connections;
pub mod resolution;
