//! Generates request IDs. They are UUIDv7 values, corrected for clock skew between the client and the
//! cluster.

use std::sync::atomic::{AtomicI64, Ordering};

use uuid::Uuid;

#[derive(Debug, Default)]
pub(crate) struct RequestIdGenerator {
    /// Added to the local clock. Set when the cluster rejects an ID as too old or too new.
    offset_ms: AtomicI64,
}

impl RequestIdGenerator {
    pub(crate) fn next(&self) -> String {
        let local = i64::try_from(local_clock_ms()).unwrap_or(i64::MAX);
        let unix_ms = local.saturating_add(self.offset_ms.load(Ordering::Relaxed)).max(0).unsigned_abs();
        id_at(unix_ms).to_string()
    }

    /// Sets the offset from the cluster time that a rejection reported.
    pub(crate) fn set_cluster_time(&self, cluster_ms: u64) {
        let local = i64::try_from(local_clock_ms()).unwrap_or(i64::MAX);
        let cluster = i64::try_from(cluster_ms).unwrap_or(i64::MAX);
        self.offset_ms.store(cluster.saturating_sub(local), Ordering::Relaxed);
    }
}

/// Returns a UUIDv7 with this timestamp and 74 random bits.
pub(crate) fn id_at(unix_ms: u64) -> Uuid {
    let random: [u8; 10] = berth_host::random();
    uuid::Builder::from_unix_timestamp_millis(unix_ms, &random).into_uuid()
}

fn local_clock_ms() -> u64 {
    u64::try_from(berth_host::since_epoch().as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timestamp_ms(id: &str) -> u64 {
        let (seconds, nanos) = Uuid::parse_str(id).unwrap().get_timestamp().unwrap().to_unix();
        seconds * 1_000 + u64::from(nanos) / 1_000_000
    }

    #[test]
    fn ids_are_unique_uuid_v7() {
        let generator = RequestIdGenerator::default();
        let (a, b) = (generator.next(), generator.next());
        assert_ne!(a, b);
        assert_eq!(Uuid::parse_str(&a).unwrap().get_version_num(), 7);
    }

    #[test]
    fn ids_follow_cluster_time() {
        let generator = RequestIdGenerator::default();
        let ahead = local_clock_ms() + 86_400_000;
        generator.set_cluster_time(ahead);
        assert!(timestamp_ms(&generator.next()) >= ahead);
        generator.set_cluster_time(5_000);
        assert!(
            timestamp_ms(&generator.next()) < 3_600_000,
            "IDs also follow a cluster clock that is behind"
        );
    }
}
