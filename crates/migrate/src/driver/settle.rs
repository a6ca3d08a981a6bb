//! Settles members that are at their target and have no DPS to confirm it.

use std::time::Duration;

use berth_core::{
    Backoff, DeviceId, Epoch, EvidenceSource, MemberEvent, MemberUpdate, MigrationAction, MigrationNo,
};
use berth_reconcile::has_dps;
use berth_store::machine::{RowDamage, Snapshot};

use super::throttle::StepThrottle;
use super::{Driver, StepOutcome};
use crate::members::{MemberRow, member_rows};

/// Delays after a scan that found no such member. Later scans matter only if a member loses
/// its DPS, which is rare.
const RESCAN_DELAYS: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(120));
/// Chunks per driver step.
const STEP_CHUNKS: u32 = 4;

/// Delays the next scan of a migration.
pub(super) struct SettleBackoff {
    /// The monotonic time of the next scan.
    until: Duration,
    delays: Backoff,
    /// The number of released waves. A new wave ends the back-off.
    released: u16,
}

impl Driver {
    /// Settles the members without DPS in the next few chunks.
    pub(super) async fn settle(&mut self, no: MigrationNo) -> StepOutcome {
        let snapshot = self.directory.newest();
        let Some((chunks, released)) =
            snapshot.migrations().get(no).map(|migration| (migration.head.chunks, migration.head.released))
        else {
            return StepOutcome::Idle;
        };
        let backoff = self.backoffs.get(&no).filter(|backoff| backoff.released == released);
        if backoff.is_some_and(|backoff| self.clock.monotonic() < backoff.until) {
            return StepOutcome::Idle;
        }
        let mut delays = backoff.map_or(RESCAN_DELAYS, |backoff| backoff.delays);
        let first = self.next_chunks.get(&no).copied().filter(|chunk| *chunk < chunks).unwrap_or(0);
        let last = first.saturating_add(STEP_CHUNKS).min(chunks);
        self.next_chunks.insert(no, last);
        let mut outcome = StepOutcome::Idle;
        for chunk in first..last {
            let members = match members_without_dps(&snapshot, no, chunk) {
                Ok(members) => members,
                Err(damage) => {
                    tracing::error!(%damage, "a chunk of members cannot be read");
                    return StepOutcome::Failed;
                }
            };
            if !members.is_empty() {
                let update =
                    MemberUpdate { event: MemberEvent::Settled, evidence: EvidenceSource::Operator, members };
                let throttle = StepThrottle::start(self.directory.work());
                outcome = self
                    .step(
                        no,
                        None,
                        MigrationAction::UpdateMembers(update),
                        "the members have no DPS instance",
                    )
                    .await;
                throttle.pause(self.directory.work()).await;
                if outcome == StepOutcome::Failed {
                    break;
                }
            }
        }
        tokio::task::yield_now().await;
        match outcome {
            // Continue with the remaining chunks at once.
            StepOutcome::Idle if last < chunks => StepOutcome::Progress,
            StepOutcome::Idle => {
                let until = self.clock.monotonic() + delays.next_delay();
                self.backoffs.insert(no, SettleBackoff { until, delays, released });
                StepOutcome::Idle
            }
            outcome => {
                self.backoffs.remove(&no);
                outcome
            }
        }
    }
}

/// Returns a chunk's unsettled members that are at the target and have no DPS.
fn members_without_dps(
    snapshot: &Snapshot,
    no: MigrationNo,
    chunk: u32,
) -> Result<Vec<(DeviceId, Epoch)>, RowDamage> {
    let mut members = Vec::new();
    for row in member_rows(snapshot, no, chunk, 0) {
        let MemberRow { device, mapping, member, .. } = row?;
        let is_unsettled = mapping.hub == Some(member.target) && !member.is_settled;
        if is_unsettled && !has_dps(snapshot, &device, &mapping) {
            members.push((device, mapping.epoch));
        }
    }
    Ok(members)
}
