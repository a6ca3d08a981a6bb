//! Rollbacks of handovers and cut-overs.

mod idle;
pub mod late_writes;
mod returns;
