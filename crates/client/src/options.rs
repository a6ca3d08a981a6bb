//! Client options and consistency levels.

use std::time::Duration;

use berth_proto::v1;

/// Options for a [`Client`](crate::Client). The defaults suit a service close to its cluster.
#[derive(Debug, Clone)]
pub struct Options {
    /// Total time for a call, including retries.
    pub deadline: Duration,
    /// Limits the time lost to a hung node. After it, a write is repeated, and a read is also sent to another node.
    pub attempt_timeout: Duration,
    /// Maximum attempts per call, across all nodes. The default is high enough to outlast an election. A call
    /// that reaches no node at all stops after 24.
    pub attempts_max: u32,
    /// Ceiling of the first backoff delay. It doubles with each round of attempts. Retries at a hub have their own delays.
    pub backoff_first: Duration,
    /// Maximum backoff delay. It also caps the extra delay that a node can request.
    pub backoff_max: Duration,
    /// Timeout for establishing a connection.
    pub connect_timeout: Duration,
    /// After this time a lookup is also sent to a second node, or to the same address if there is no other. The
    /// first response wins. The retry budget limits the number of such requests.
    pub hedge_after: Duration,
    /// The caller's name, recorded with each change. Empty sends no name.
    pub actor: String,
    /// Connections per node, used round-robin. HTTP/2 serializes each connection's frames, so two or more
    /// help.
    pub connections: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            deadline: Duration::from_secs(10),
            attempt_timeout: Duration::from_secs(3),
            attempts_max: 96,
            backoff_first: Duration::from_millis(20),
            backoff_max: Duration::from_secs(1),
            connect_timeout: Duration::from_secs(1),
            hedge_after: Duration::from_millis(100),
            actor: String::new(),
            connections: 2,
        }
    }
}

/// Includes every write acknowledged before the call began. This is the default for all reads.
pub fn linearizable() -> Option<v1::Consistency> {
    level(v1::consistency::Level::Linearizable(v1::Linearizable {}))
}

/// Reads the node's current state without contacting other nodes.
pub fn local() -> Option<v1::Consistency> {
    level(v1::consistency::Level::Local(v1::Local {}))
}

/// Includes every write older than `age`, which can be up to ten minutes.
pub fn bounded(age: Duration) -> Option<v1::Consistency> {
    level(v1::consistency::Level::Bounded(crate::api::message::duration(age)))
}

/// Includes everything in the response that carried `token`.
pub fn at_least(token: impl AsRef<[u8]>) -> Option<v1::Consistency> {
    level(v1::consistency::Level::AtLeast(token.as_ref().to_vec().into()))
}

fn level(level: v1::consistency::Level) -> Option<v1::Consistency> {
    Some(v1::Consistency { level: Some(level) })
}
