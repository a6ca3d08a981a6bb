//! Partitions, elections, changes of membership and upgrades.

mod clock_jump;
mod dns;
mod faults;
mod forwarding;
pub mod membership;
mod mtu;
mod names;
mod network;
mod panics;
mod restarts;
mod stops;
mod upgrade;
