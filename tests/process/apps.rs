//! Calls of apps through the clients, the agent and the gateway.

pub mod agent;
mod backlog;
mod doubts;
mod dps_fallback;
mod failed_calls;
mod foreign;
mod proxy;
mod regions;
pub mod routing;
mod traces;
mod watch;
