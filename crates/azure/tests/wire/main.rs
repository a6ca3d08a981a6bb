//! Tests the client over loopback connections, with a scripted server and a manual clock.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a test fails by panicking")]

mod bodies;
mod calls;
mod credentials;
mod device;
mod fake_azure;
mod faults;
mod id_checks;
mod limits;
mod paging;
mod retries;
#[path = "../scenarios.rs"]
mod scenarios;
mod test_bed;
mod tls;
mod versions;
