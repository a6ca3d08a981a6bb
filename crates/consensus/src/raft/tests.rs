//! In-process cluster tests with loopback TCP, on-disk logs and a minimal state machine.

mod barriers;
mod cluster;
mod links;
mod machine;
mod reads;
mod scenarios;
mod support;

use crate::raft::{Dial, PeerIo};
pub(crate) use machine::MemoryMachine;
pub(crate) use support::until;
