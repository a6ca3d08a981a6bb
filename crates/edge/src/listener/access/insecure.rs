//! Tracks the addresses whose calls would fail without the `insecure` setting.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use berth_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;

const TRACKED_MAX: usize = 4_096;
const LISTED_MAX: usize = 20;
/// How long an address stays listed after its last connection has closed.
const RETENTION: Duration = Duration::from_secs(60);

/// Keeps an address listed. Each connection holds one, so that only its first call takes the shared lock.
pub(super) type Listing = Arc<()>;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Source {
    pub(super) ip: IpAddr,
    pub(super) plain: bool,
    pub(super) anonymous: bool,
}

#[derive(Default)]
pub(super) struct InsecureCallers {
    sources: Mutex<BTreeMap<Source, (Listing, Instant)>>,
    /// Held by the connections that did not fit.
    overflow: Listing,
}

impl InsecureCallers {
    pub(super) fn add(&self, source: Source, now: Instant) -> Listing {
        let mut sources = self.sources.lock();
        if sources.len() >= TRACKED_MAX && !sources.contains_key(&source) {
            return Arc::clone(&self.overflow);
        }
        let (listing, last_seen) = sources.entry(source).or_insert_with(|| (Listing::default(), now));
        *last_seen = now;
        Arc::clone(listing)
    }

    /// Drops old entries. Returns the first entries and the number of the others. The monitor calls it every second.
    pub fn list(&self, now: Instant) -> (Vec<v1::InsecureCaller>, u64) {
        let connections = |listing: &Listing| Arc::strong_count(listing) as u64 - 1;
        let mut sources = self.sources.lock();
        sources.retain(|_, (listing, last_seen)| {
            if connections(listing) > 0 {
                *last_seen = now;
            }
            now < *last_seen + RETENTION
        });
        let listed = sources.iter().take(LISTED_MAX).map(|(source, (listing, _))| v1::InsecureCaller {
            address: source.ip.to_string(),
            plain: source.plain,
            anonymous: source.anonymous,
            connections: connections(listing),
        });
        (listed.collect(), sources.len().saturating_sub(LISTED_MAX) as u64 + connections(&self.overflow))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_bounded_and_keeps_open_connections() {
        let (callers, start) = (InsecureCallers::default(), Instant::now());
        let add =
            |n: u32| callers.add(Source { ip: n.to_be_bytes().into(), plain: true, anonymous: true }, start);
        let counts = |at| {
            let (listed, omitted) = callers.list(at);
            (listed.len(), omitted)
        };
        let mut open: Vec<_> = (0..5_000).map(add).collect();
        assert_eq!(counts(start), (20, 4_980));
        assert_eq!(callers.sources.lock().len(), TRACKED_MAX);
        open.truncate(1);
        assert_eq!(counts(start + RETENTION), (1, 0));
        open.clear();
        assert_eq!(counts(start + RETENTION * 3 / 2), (1, 0));
        assert_eq!(counts(start + RETENTION * 2), (0, 0));
    }
}
