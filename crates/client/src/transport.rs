//! Carries a call to the cluster: the nodes, their connections, hedging and retries.

mod breaker;
pub mod budget;
pub mod call;
pub mod channel;
mod choice;
pub mod counters;
pub mod credentials;
mod discovery;
pub mod dispatch;
mod hedge;
pub mod node;
pub mod request;
mod request_id;
pub mod restore;
pub mod session;
pub mod trace;
pub mod trust;
