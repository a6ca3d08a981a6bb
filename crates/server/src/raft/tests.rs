//! In-process cluster tests with loopback TCP, on-disk logs and a minimal state machine.

mod cluster;
mod links;
mod machine;
mod reads;
mod scenarios;

pub(crate) use cluster::{free_address, until};
pub(crate) use links::LinkFaults;
