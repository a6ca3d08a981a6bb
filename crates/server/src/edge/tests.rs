//! Tests the listeners over loopback sockets.

mod abuse;
mod bounds;
mod node;
