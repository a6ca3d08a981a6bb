//! Membership limits that error messages also quote.

use std::time::Duration;

/// Maximum cluster size, including learners.
pub const NODES_MAX: usize = 32;
/// Maximum lag, in entries, of a node that a new quorum depends on. Writes would stall while it catches up.
pub(super) const LAG_MAX: u64 = 64;
/// Timeout for a leadership transfer, which takes one round of votes and two syncs.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time in which a voter with a working disk syncs the entries that it was sent.
pub(super) const SYNC_WAIT: Duration = Duration::from_secs(1);
