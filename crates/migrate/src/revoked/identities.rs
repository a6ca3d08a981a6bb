//! Looks for an enabled identity of each revoked member, which is drift.
//!
//! A twin read spends one of the hub's daily messages, so a member is read once for each epoch. Sweeps recheck the drift.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::{DeviceId, Epoch};
use berth_reconcile::Priority;
use futures_util::{StreamExt, stream};

use super::{CONCURRENCY_MAX, Candidate, RETRY_DELAY, ROUND_INTERVAL, ROUND_READS_MAX, RevokedMembers};

/// The monotonic time of each member's next read. It is `None` after a successful one.
type NextReads = BTreeMap<(DeviceId, Epoch), Option<Duration>>;

impl RevokedMembers {
    /// A hub that hangs must not delay the reads of enrollments, so this has its own loop.
    pub(super) async fn watch_identities(&self) -> ! {
        let mut next_reads = NextReads::new();
        loop {
            let now = self.term.clock.monotonic();
            let mut members = self.revoked_members();
            next_reads.retain(|key, _| members.contains_key(key));
            members.retain(|key, _| next_reads.get(key).is_none_or(|next| next.is_some_and(|at| at <= now)));
            let mut due = Vec::from_iter(members);
            due.sort_by_key(|(key, _)| next_reads.get(key).copied());
            due.truncate(ROUND_READS_MAX);
            let reads =
                stream::iter(due).map(|(key, member)| async move { (key, self.read_hubs(member).await) });
            next_reads.extend(reads.buffer_unordered(CONCURRENCY_MAX).collect::<Vec<_>>().await);
            self.term.clock.idle(ROUND_INTERVAL).await;
        }
    }

    fn revoked_members(&self) -> BTreeMap<(DeviceId, Epoch), Candidate> {
        let snapshot = self.term.directory.newest();
        let candidates =
            snapshot.migrations().iter().flat_map(|migration| self.candidates(&snapshot, migration));
        let revoked = candidates.filter(Candidate::is_revoked);
        revoked.map(|member| ((member.device.clone(), member.mapping.epoch), member)).collect()
    }

    /// Returns the time of the next attempt, if a read has failed.
    async fn read_hubs(&self, member: Candidate) -> Option<Duration> {
        let hubs = [member.seat.source, member.seat.target];
        let check =
            self.verifier.check_open_identity(&member.device, &member.mapping, &hubs, Priority::Spare);
        check.await.is_err().then(|| self.term.clock.monotonic() + RETRY_DELAY)
    }
}
