//! Sets the log's clock back after a leader with a fast clock has advanced it.
//!
//! Until then, new mappings are dated in the future. No DPS record counts as newer, and migration timers stall.

use std::time::Duration;

use berth_core::reconcile::CLOCK_SKEW_MARGIN_MS;
use berth_store::payload::Payload;
use futures_util::future::{BoxFuture, join_all};

use super::Reconciler;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum difference between two clocks that agree.
const AGREEMENT_MS: u64 = 10_000;
/// 2026-01-01. An earlier time comes from a clock that has not been set.
const EARLIEST_MS: u64 = 1_767_225_600_000;

impl Reconciler {
    /// Checks the log's clock while this node leads.
    pub(crate) fn watch_log_clock(self) -> BoxFuture<'static, !> {
        Box::pin(async move {
            self.while_leading(|_| async {
                loop {
                    self.reset_log_clock_if_ahead().await;
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            })
            .await
        })
    }

    async fn reset_log_clock_if_ahead(&self) {
        if self.log_clock_lead_ms().is_none() || !self.quorum_agrees_on_time().await {
            return;
        }
        let Some(ahead_ms) = self.log_clock_lead_ms() else { return };
        match self.raft.membership().write(Payload::reset_clock(self.clock.now_ms())).await {
            Ok(_) => {
                tracing::warn!(ahead_ms, "reset the log's clock, which a leader had set to the future")
            }
            Err(error) => tracing::debug!(%error, "cannot reset the log's clock yet"),
        }
    }

    /// Returns how far the log's clock is ahead, if that calls for a reset.
    fn log_clock_lead_ms(&self) -> Option<u64> {
        let (snapshot, now_ms) = (self.directory.newest(), self.clock.now_ms());
        let ahead_ms = snapshot.meta().log_time.0.saturating_sub(now_ms);
        (now_ms >= EARLIEST_MS && ahead_ms > CLOCK_SKEW_MARGIN_MS).then_some(ahead_ms)
    }

    /// Keeps a leader with a slow clock from backdating mappings, which would let stale DPS records override them.
    async fn quorum_agrees_on_time(&self) -> bool {
        let status = self.raft.status();
        let checks = status.members.iter().filter(|member| member.voter).map(|member| async {
            member.id == status.id
                || self.raft.links().hello_member(member.id, &member.node.peer_addr).await.into_iter().any(
                    |hello| {
                        hello.node_id == Some(member.id)
                            && hello.clock_ms.abs_diff(self.clock.now_ms()) <= AGREEMENT_MS
                    },
                )
        });
        let votes = join_all(checks).await;
        votes.iter().filter(|agrees| **agrees).count() > votes.len() / 2
    }
}
