//! Fits the connection limit to the open file limit. The node stops if storage runs out of file descriptors.

/// Descriptors reserved for the log, checkpoints, snapshots, peers, probes and the hook.
const RESERVED_DESCRIPTORS: usize = 1_024;
const CONNECTIONS_MIN: usize = 16;

/// Raises the soft limit of open files to the hard limit. Returns how many of `connections` fit under it.
pub(super) fn raise_and_fit(connections: usize) -> usize {
    let allowed = connection_limit(connections, berth_edge::open_files::raise_limit());
    if allowed < connections {
        tracing::warn!(
            connections = allowed,
            wanted = connections,
            "accepting fewer connections than limits.connections; raise this process's limit of open \
             files (nofile)"
        );
    }
    allowed
}

fn connection_limit(connections: usize, open_max: Option<u64>) -> usize {
    let open_max = open_max.map_or(usize::MAX, |max| usize::try_from(max).unwrap_or(usize::MAX));
    // If the limit is small, clients get half of it.
    connections.min(open_max.saturating_sub(RESERVED_DESCRIPTORS).max(open_max / 2)).max(CONNECTIONS_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limit_reserves_descriptors() {
        assert_eq!(connection_limit(4_096, None), 4_096);
        assert_eq!(connection_limit(4_096, Some(1 << 20)), 4_096);
        assert_eq!(connection_limit(4_096, Some(4_096)), 3_072);
        assert_eq!(connection_limit(4_096, Some(1_024)), 512);
        assert_eq!(connection_limit(4_096, Some(8)), CONNECTIONS_MIN);
        assert_eq!(connection_limit(40, Some(1_024)), 40);
    }
}
