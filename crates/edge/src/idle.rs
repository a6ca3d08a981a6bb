//! Chooses the idle connection that makes room for a new one. Nodes, the gateway and the agent share this rule.

use tokio::time::Instant;

/// The most recent use of a connection.
#[derive(Debug, Clone, Copy)]
pub struct Activity {
    /// The time of the last call, or else when the connection was accepted.
    pub at: Instant,
    pub has_called: bool,
}

/// Returns the least recently used of the `idle` connections.
pub fn choose<K>(idle: impl IntoIterator<Item = (K, Activity)>) -> Option<K> {
    let idle = Vec::from_iter(idle);
    // A few unused connections are new clients about to call. If most are unused, those go first.
    let mostly_unused = 2 * idle.iter().filter(|(_, last)| !last.has_called).count() > idle.len();
    idle.into_iter().min_by_key(|(_, last)| (mostly_unused && last.has_called, last.at)).map(|(key, _)| key)
}
