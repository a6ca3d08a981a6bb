//! Tests the listeners over loopback sockets.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod abuse;
mod bounds;
mod node;
