//! Selects the next batch of a pass.

use std::time::Duration;

use berth_core::member_check::{CachedEnrollment, MoveState};
use berth_reconcile::{BULK_WRITE_MAX, QUERY_DEVICES_MAX, missing_dps_reason};
use berth_store::machine::RowDamage;

use super::Context;
use super::blocked::BlockedMembers;
use super::mover::Mover;
use super::pass::{MemberPass, PassKind};
use crate::members::{MemberRow, PendingMember, member_rows};

/// Maximum batch size. The other passes and other migrations wait for a batch.
pub(super) const BATCH_MAX: usize = 250;
/// Minimum batch size, which keeps bulk writes full.
const BATCH_MIN: usize = 2 * BULK_WRITE_MAX;
/// A batch should take about this long, because arrivals go unnoticed in the meantime.
const BATCH_SECONDS: u64 = 5;
/// Estimated DPS operations to instruct one member.
const OPERATIONS_PER_MEMBER: u64 = 3;
/// A member gets no turn for this long after it was instructed. A query usually shows its arrival first.
const TURN_DELAY: Duration = Duration::from_secs(10);

impl Mover {
    /// Returns the next batch, and moves the pass beyond it.
    pub(super) async fn next_members(
        &self,
        kind: PassKind,
        chunks: u32,
        pass: &mut MemberPass,
        blocked: &mut BlockedMembers,
    ) -> Vec<PendingMember> {
        let Context { term, scope, index, .. } = &*self.context;
        let mut members = Vec::new();
        // Skip finished chunks without giving up the turn, so that a new leader quickly finds the remaining members.
        while members.is_empty() && pass.chunk_index < chunks {
            let chunk =
                index.lock().chunk(self.migration.no, *scope, pass.chunk(kind, term.number(), chunks));
            let Some(chunk) = chunk else { break };
            pass.batch_chunk_index = pass.chunk_index;
            let mut rest = None;
            if kind != PassKind::Turn || self.marks.has_waiting(chunk) {
                rest = self.collect(kind, chunk, pass, &mut members, blocked).unwrap_or_else(|damage| {
                    tracing::error!(%damage, "a chunk of members cannot be read");
                    None
                });
            }
            if let Some(position) = rest {
                pass.position = position;
            } else {
                pass.chunk_index += 1;
                pass.position = 0;
            }
            tokio::task::yield_now().await;
        }
        members
    }

    /// Fills `members` from `chunk`. Returns the position at which the next batch starts, unless the chunk has ended.
    fn collect(
        &self,
        kind: PassKind,
        chunk: u32,
        pass: &mut MemberPass,
        members: &mut Vec<PendingMember>,
        blocked: &mut BlockedMembers,
    ) -> Result<Option<usize>, RowDamage> {
        let snapshot = self.context.term.directory.newest();
        let checks_max = self.batch_size(kind);
        let mut queried = 0;
        for row in member_rows(&snapshot, self.migration.no, chunk, pass.position) {
            let MemberRow { position, device, mapping, .. } = row?;
            if mapping.scope != self.context.scope {
                self.context.index.lock().add(self.migration.no, mapping.scope, chunk);
                continue;
            }
            let checked = members.len() - queried;
            if checked >= checks_max || queried >= QUERY_DEVICES_MAX {
                return Ok(Some(position));
            }
            let Some(state) = MoveState::pending(snapshot.migrations(), &mapping) else { continue };
            let member = PendingMember { chunk, position, device, epoch: mapping.epoch, state };
            if state.is_retired {
                match kind {
                    PassKind::Instruct if self.has_served_live_members() => members.push(member),
                    PassKind::Instruct => pass.has_progress = true,
                    PassKind::Poll | PassKind::Turn => {}
                }
                continue;
            }
            let is_due = self.marks.is_due(&member);
            let is_selected = match kind {
                PassKind::Instruct => is_due && !state.is_instructed,
                PassKind::Poll if is_due => state.is_instructed,
                PassKind::Poll => !self.marks.is_unqueried(&member),
                PassKind::Turn => !is_due && !self.marks.rests(&member),
            };
            if !is_selected {
                continue;
            }
            match missing_dps_reason(&snapshot, &member.device, &mapping) {
                None if !is_due && self.is_too_early(kind, &member) => pass.has_progress = true,
                None => {
                    if kind == PassKind::Poll && !is_due {
                        queried += 1;
                    }
                    members.push(member);
                }
                Some(reason) if state.hub != state.destination || state.direction.is_rollback() => {
                    blocked.add(reason, &member.device)
                }
                // The driver settles it.
                Some(_) => {}
            }
        }
        Ok(None)
    }

    /// Returns true if a pass should leave a waiting member to the frequent queries of `watch`.
    fn is_too_early(&self, kind: PassKind, member: &PendingMember) -> bool {
        if !self.marks.get(member).is_watched {
            return false;
        }
        if kind == PassKind::Poll {
            return true;
        }
        let term = &self.context.term;
        match term.cache.enrollment(&member.device, member.epoch, member.state.destination) {
            Some((CachedEnrollment::NoLever(_), _)) | None => false,
            Some((_, age)) => age < TURN_DELAY,
        }
    }

    fn batch_size(&self, kind: PassKind) -> usize {
        let term = &self.context.term;
        let snapshot = term.directory.newest();
        let scope = self.context.scope.and_then(|no| snapshot.topology().scope(no));
        let per_minute = scope.map_or(0, |scope| term.quotas.0.operation_budget(scope));
        let size = per_minute * BATCH_SECONDS / 60 / OPERATIONS_PER_MEMBER;
        let size = usize::try_from(size).unwrap_or(BATCH_MAX).clamp(BATCH_MIN, BATCH_MAX);
        let migration = snapshot.migrations().get(self.migration.no);
        let deletes_records = migration.is_some_and(|migration| migration.spec.is_source_lost)
            && !self.migration.direction.is_rollback();
        match kind {
            // A device that retries between the read of its enrollment and the deletion costs two more calls.
            PassKind::Instruct if deletes_records => (size / 2).next_multiple_of(BULK_WRITE_MAX),
            // Instructing members gets most of the budget.
            PassKind::Instruct => size,
            _ => size / 2,
        }
    }
}
