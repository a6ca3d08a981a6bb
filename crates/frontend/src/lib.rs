//! The parts that the gateway and the agent share.

pub mod buffers;
pub mod resolution;
