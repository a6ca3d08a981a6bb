//! Histories of writes and lookups, and a linearizability checker for them.
//!
//! Every response carries a revision, which is its position in the total order. The checker therefore
//! verifies the claimed order in O(n log n) and does not search for one. It checks these rules:
//! - Real time: an operation that starts after another has returned is ordered after it.
//! - Values: a lookup at revision r returns the hub and epoch of the last change at or below r.
//! - Sources: every observed change was requested. A write with an unknown outcome applies atomically and at
//!   most once. A refused write never applies.
//! - Epochs: a new device's epoch is its revision, and each effective change adds one.
//! - Migrations: a cut-over moves exactly the members that are unchanged since staging. A rollback moves
//!   exactly the members that are unchanged since the cut-over.
//! - External changes: Azure can move a device only as an [`OpKind::ExternalChange`] allows.
//!
//! The order covers the whole directory, so the check also proves that each batch reads one snapshot.

mod check;
mod report;
mod sources;

use std::fmt;

pub use report::{assert_linearizable, smallest_part};

/// A device number, chosen by the test.
pub type Device = u32;
/// A hub number, chosen by the test.
pub type Hub = u32;

/// Sentinel: the device exists but has no hub.
pub const NO_HUB: Hub = Hub::MAX;
/// Sentinel for writes: remove the device.
pub const REMOVED: Hub = Hub::MAX - 1;

/// One operation, as observed by its caller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Op {
    /// Time of the request, relative to the start of the test.
    pub invoked_ns: u64,
    /// Time of the response, or `u64::MAX` if there was none.
    pub returned_ns: u64,
    pub kind: OpKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OpKind {
    /// Assigns devices to hubs atomically.
    Write {
        /// Each device appears once.
        items: Vec<(Device, Hub)>,
        /// If set, the write affects only devices whose last change is in this inclusive range of revisions.
        if_changed_in: Option<(u64, u64)>,
        outcome: OpOutcome,
    },
    /// Looks up devices at one revision.
    Read {
        /// `None` means that the device was not found.
        items: Vec<(Device, Option<ObservedMapping>)>,
        /// The revision of the response.
        at: u64,
        /// If false, the response may be stale. It must still be correct at its revision.
        linearizable: bool,
    },
    /// Allows devices to change without a recorded write, through a handover, a read-through or the
    /// allocation hook.
    ExternalChange {
        /// The allowed assignments. Each may occur any number of times.
        items: Vec<(Device, Hub)>,
        /// The last revision at which they are allowed.
        until: u64,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpOutcome {
    /// Acknowledged at this revision.
    Accepted { revision: u64 },
    /// The write may or may not take effect.
    Unknown,
    /// The write never takes effect.
    Refused,
}

/// The result of a lookup for one device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ObservedMapping {
    pub hub: Hub,
    pub epoch: u64,
    /// Revision of its last change.
    pub revision: u64,
}

/// A proof that a history is not linearizable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Violation {
    /// An operation is ordered before one that returned before it started.
    RealTime {
        /// The revision of the operation.
        at: u64,
        /// The highest revision returned before the operation started.
        floor: u64,
        invoked_ns: u64,
        write: bool,
    },
    /// Two writes were acknowledged at one revision.
    DuplicateRevision { revision: u64 },
    /// A lookup shows a change from after the revision it claims.
    FutureChange {
        device: Device,
        seen: ObservedMapping,
        /// The claimed revision.
        at: u64,
    },
    /// A lookup shows a change that no write requested.
    UnrequestedChange { device: Device, seen: ObservedMapping },
    /// A write with an unknown outcome was applied twice or in part.
    TooManyEffects {
        /// The revision that no write accounts for.
        revision: u64,
    },
    /// A lookup misses the last change at or below its revision.
    Value {
        device: Device,
        seen: Option<ObservedMapping>,
        /// The claimed revision.
        at: u64,
        /// Revision and hub of the last change known by then.
        expected: Option<(u64, Hub)>,
    },
    /// An epoch does not match the number of changes.
    Epoch {
        device: Device,
        /// Revision and epoch of the earlier change.
        before: (u64, u64),
        /// Revision and epoch of the later one.
        after: (u64, u64),
    },
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RealTime { at, floor, invoked_ns, write } => {
                let (operation, relation) =
                    if *write { ("write", "above") } else { ("lookup", "at or above") };
                let ms = invoked_ns / 1_000_000;
                write!(
                    f,
                    "stale: a {operation} started at {ms} ms is at revision {at}, but must be {relation} \
                     {floor}, which was returned before it started"
                )
            }
            Self::DuplicateRevision { revision } => {
                write!(f, "two writes were acknowledged at revision {revision}")
            }
            Self::FutureChange { device, seen, at } => {
                write!(
                    f,
                    "device {device}: a lookup at revision {at} shows a change of revision {}",
                    seen.revision
                )
            }
            Self::UnrequestedChange { device, seen } => {
                write!(
                    f,
                    "device {device}: no write requested hub {} at revision {}",
                    seen.hub, seen.revision
                )
            }
            Self::TooManyEffects { revision } => {
                write!(f, "no write accounts for revision {revision}: a write was applied twice or in part")
            }
            Self::Value { device, seen, at, expected } => {
                write!(
                    f,
                    "device {device}: a lookup at revision {at} shows {seen:?}, but the last change is {expected:?} (revision, hub)"
                )
            }
            Self::Epoch { device, before, after } => {
                write!(
                    f,
                    "device {device}: epoch {} at revision {}, then epoch {} at revision {}",
                    before.1, before.0, after.1, after.0
                )
            }
        }
    }
}

/// Operation counts of a valid history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct HistorySummary {
    /// Acknowledged writes.
    pub accepted: usize,
    /// Writes of unknown outcome.
    pub unknown: usize,
    /// Writes of unknown outcome whose effect a lookup showed.
    pub revealed: usize,
    /// A batch counts once for each of its devices.
    pub lookups: usize,
}

/// Checks a history and returns up to 20 violations. The order of `ops` does not matter.
pub fn check(ops: &[Op]) -> Result<HistorySummary, Vec<Violation>> {
    check::run(ops)
}
