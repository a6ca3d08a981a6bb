//! Deduplicates proposals by request ID.

use crate::{
    Decision, Delta, Outcome, Proposal, REQUEST_ID_AHEAD_MS_MAX, Rejection, Reply, Timestamp, View, levels,
};

/// Maximum list entries in a stored outcome, so that a reply fits in one stored value.
const REPLY_LINES_MAX: usize = 4;

/// Returns the first outcome for a retry, or a rejection for a reused, expired or future ID. Returns `None`
/// for a new request.
pub(super) fn check(view: &impl View, proposal: &Proposal, now: Timestamp) -> Option<Decision> {
    let id = proposal.request_id?;
    if let Some(reply) = view.reply(&id) {
        return Some(if reply.payload_hash == proposal.payload_hash {
            Decision::Repeated(reply.outcome)
        } else {
            Decision::Rejected(Rejection::RequestIdReused { request_id: id.to_string() })
        });
    }
    let made = id.time();
    if let Some(kept_since) = view.replies_evicted_until().filter(|&until| made <= until) {
        let request_id = id.to_string();
        return Some(Decision::Rejected(Rejection::RequestIdExpired { request_id, made, kept_since }));
    }
    let is_ahead = |time: Timestamp, of: Timestamp| time.0 > of.0.saturating_add(REQUEST_ID_AHEAD_MS_MAX);
    // After a clock reset, the expiry cutoff can be in the future. Accept IDs just past it, or none would be valid.
    let cutoff = view
        .replies_evicted_until()
        .filter(|&until| view.feature_level() >= levels::CLOCK_RESET && is_ahead(until, now));
    let now = cutoff.unwrap_or(now);
    if is_ahead(made, now) {
        return Some(Decision::Rejected(Rejection::RequestIdAhead { request_id: id.to_string(), made, now }));
    }
    None
}

/// Adds the reply to the delta. Evicts the oldest reply if the table is full.
pub(super) fn store_reply(view: &impl View, proposal: &Proposal, outcome: &Outcome, delta: &mut Delta) {
    let Some(id) = proposal.request_id else { return };
    let reply = Reply { payload_hash: proposal.payload_hash, outcome: compact(outcome) };
    delta.reply = Some((id, reply));
    if view.reply_count() >= view.replies_max() {
        delta.evicted_reply = view.oldest_reply();
    }
}

/// Truncates the outcome's lists for storage.
fn compact(outcome: &Outcome) -> Outcome {
    let mut stored = outcome.clone();
    match &mut stored {
        Outcome::Assigned { over_soft, .. }
        | Outcome::BatchAssigned { over_soft, .. }
        | Outcome::MigrationStepped { over_soft, .. } => {
            over_soft.truncate(REPLY_LINES_MAX);
        }
        Outcome::TopologyEdited { diff, over_capacity: over, .. } => {
            diff.truncate(REPLY_LINES_MAX);
            diff.iter_mut().for_each(|entry| entry.fields.clear());
            over.truncate(REPLY_LINES_MAX);
        }
        Outcome::Removed { .. } => {}
    }
    stored
}
