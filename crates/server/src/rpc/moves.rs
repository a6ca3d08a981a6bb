//! Adds migration details (`Move`) to lookup responses.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::migration::MemberPhase;
use berth_core::{HubNo, Mapping, MigrationNo, Timestamp};
use berth_proto::convert::move_message;
use berth_proto::follow::scale_delay;
use berth_proto::v1::{self, BatchLookupResponse, Move};
use berth_store::machine::Snapshot;

/// Suggested lookup interval for a device that can change hubs at any moment. It balances prompt updates
/// against the load from a large migration.
const MOVE_POLL_INTERVAL: Duration = Duration::from_secs(1);

pub(super) fn current_move(snapshot: &Snapshot, mapping: &Mapping) -> Option<Move> {
    move_message(snapshot.topology(), snapshot.migrations(), mapping, Some(MOVE_POLL_INTERVAL))
}

/// Returns how soon a caller should try a device again that is on its way to a hub, or `None` if it is not.
/// `is_pending` means that the mapping is ahead of Azure.
pub(super) fn arrival_delay(
    snapshot: &Snapshot,
    mapping: &Mapping,
    is_pending: bool,
    now: Timestamp,
) -> Option<Duration> {
    let moving = current_move(snapshot, mapping).unwrap_or_default();
    if moving.retry_after.is_some() {
        return Some(MOVE_POLL_INTERVAL);
    }
    if !is_pending && !matches!(moving.phase(), v1::MemberPhase::Arrived | v1::MemberPhase::Settled) {
        return None;
    }
    // The callers of a late device must not flood the hub.
    let age = Duration::from_millis(now.0.saturating_sub(mapping.evidence.at.0));
    Some(scale_delay(MOVE_POLL_INTERVAL, age))
}

/// Deduplicates the moves in a batch response.
#[derive(Default)]
pub(super) struct BatchMoves {
    numbers: BTreeMap<(MigrationNo, HubNo, HubNo, MemberPhase, bool), u32>,
}

impl BatchMoves {
    /// Appends the next device's move. `move_numbers` stays empty until the first device that has a move.
    pub(super) fn push(
        &mut self,
        response: &mut BatchLookupResponse,
        snapshot: &Snapshot,
        mapping: Option<&Mapping>,
    ) {
        let number = mapping.and_then(|mapping| self.move_number(&mut response.moves, snapshot, mapping));
        if number.is_some() || !response.move_numbers.is_empty() {
            response.move_numbers.resize(response.epochs.len(), 0);
            response.move_numbers.push(number.unwrap_or(0));
        }
    }

    /// Returns the move's 1-based index in `moves`, and adds it if needed.
    fn move_number(&mut self, moves: &mut Vec<Move>, snapshot: &Snapshot, mapping: &Mapping) -> Option<u32> {
        let member = mapping.member?;
        let mode = snapshot.migrations().get(member.migration)?.spec.mode;
        let phase = member.phase(mode, mapping.hub?);
        let key = (member.migration, member.source, member.target, phase, member.is_instructed);
        if let Some(number) = self.numbers.get(&key) {
            return Some(*number);
        }
        moves.push(current_move(snapshot, mapping)?);
        let number = u32::try_from(moves.len()).unwrap_or(u32::MAX);
        self.numbers.insert(key, number);
        Some(number)
    }
}
