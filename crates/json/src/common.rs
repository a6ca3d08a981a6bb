//! Parts of many documents.

use berth_proto::v1;

use crate::format::{hex, millis};
use crate::names::Name;

documents! {
    /// The revision, staleness and serving node of a response.
    Header(header: &v1::ResponseHeader) {
        /// Read token. Pass it as `at-least:TOKEN` for monotonic reads.
        token: String = hex(&header.token),
        /// Upper bound on staleness, if it is known.
        age_bound_ms: Option<u64> = header.age_bound.as_ref().map(millis),
        served_by: String = header.served_by.clone(),
        role: Name<v1::NodeRole> = Name::new(header.role),
        /// Directory revision that the read observed or the write created.
        revision: u64 = header.revision,
    }

    /// Device limits. `null` means unlimited.
    Capacity(capacity: Option<v1::Capacity>) {
        /// Writes above this count succeed with a warning.
        soft: Option<u64> = capacity.and_then(|capacity| capacity.soft),
        /// Writes above this count fail.
        hard: Option<u64> = capacity.and_then(|capacity| capacity.hard),
    }

    /// A soft limit that a successful write exceeded.
    CapacityWarning(warning: &v1::CapacityWarning) {
        kind: Name<v1::TopologyKind> = Name::new(warning.kind),
        name: String = warning.name.clone(),
        used: u64 = warning.used,
        limit: u64 = warning.limit,
    }
}

impl Header {
    pub fn of(header: &Option<v1::ResponseHeader>) -> Option<Self> {
        header.as_ref().map(Self::new)
    }
}
