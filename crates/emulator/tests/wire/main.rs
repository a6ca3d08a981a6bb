//! Tests of the emulator's HTTP APIs over loopback sockets.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod device;
mod dps;
mod edge;
mod entra;
mod faults;
mod fleet;
mod hosts;
mod hub;
mod messages;
mod presence;
mod quotas;
mod shapes;
mod support;
mod switches;
mod traffic;
