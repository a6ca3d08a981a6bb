//! The change log: one record for each revision that changes a device, a wave or the topology.
//!
//! A flip writes no device rows, so its record only names the wave. Each device that it moved is in exactly one place:
//!
//! - The device's row still has the flip pending.
//! - A later command has rewritten or removed that row. Its record holds the move in a *deferred group*.
//!
//! The oldest rows are deleted first, so a retained flip can always be expanded.

mod expand;
mod groups;
mod prefixes;
mod record;
mod rows;
mod seek;
mod watcher;

pub(super) use record::{Record, record_command, start_if_due};
pub(super) use rows::{cap_times, row_hash, trim};
pub use seek::{HistoryError, Start};
pub use watcher::{Bookmark, Delivery, Detail, Selection, Watcher};
