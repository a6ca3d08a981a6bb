//! Repairs the directory after a leader with a fast clock has dated entries in the future.

use berth_core::migration::{Migration, MigrationChange, PhaseChange, WaveState};
use berth_core::{REQUEST_ID_AHEAD_MS_MAX, Timestamp, View, WaveNo};
use berth_proto::disk;

use super::keys;
use super::meta::MachineMeta;
use super::view::{RowDamage, RowView};
use super::writer::{ApplyError, put, remove, write_migration};
use crate::pages::{TableId, WorkingSet};

/// Maximum replies that one command moves to the end of the eviction queue.
const REQUEUED_MAX: u64 = 16_384;

/// Sets the log's clock back to `now`, and replaces every later timestamp with it. Epochs and etags stay.
///
/// The working set must have no changes, because the scan reads its base.
pub(super) fn reset(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
    now: Timestamp,
) -> Result<(), ApplyError> {
    if now >= meta.log_time {
        return Ok(());
    }
    cap_evidence(working, Timestamp::from_seconds(now.seconds()))?;
    super::changes::cap_times(working, meta, now)?;
    let changes: Vec<_> = meta.migrations.iter().flat_map(|migration| cap_timers(migration, now)).collect();
    for change in &changes {
        write_migration(working, meta, change)?;
    }
    (meta.log_time, meta.revision) = (now, meta.revision.next());
    Ok(())
}

fn cap_evidence(working: &mut WorkingSet<'_, MachineMeta>, now: Timestamp) -> Result<(), ApplyError> {
    let (table, base) = (TableId::Devices, working.base().clone());
    let mut encoded = Vec::new();
    for page in (0..base.page_count(table)).filter_map(|page| base.rows_in_page(table, page)) {
        for (key, value) in page.rows() {
            let mut mapping = disk::decode_mapping(value).map_err(|e| RowDamage::new(table, e))?;
            if mapping.evidence.at > now || mapping.mark.is_some_and(|mark| mark.since > now) {
                mapping.evidence.at = now.min(mapping.evidence.at);
                mapping.mark.iter_mut().for_each(|mark| mark.since = now.min(mark.since));
                encoded.clear();
                disk::encode_mapping(&mapping, &mut encoded).map_err(|e| RowDamage::new(table, e))?;
                put(working, table, key, &encoded)?;
            }
        }
    }
    Ok(())
}

/// Covers the abort rule, the wait for DNS caches and the rollback window.
fn cap_timers(migration: &Migration, now: Timestamp) -> Vec<MigrationChange> {
    let (no, mut head) = (migration.head.no, migration.head.clone());
    let instructed = head.recently_instructed.iter_mut().map(|(at, _)| at);
    for at in instructed.chain(head.traffic.iter_mut().map(|state| &mut state.at)) {
        *at = now.min(*at);
    }
    let mut changes = vec![MigrationChange::Head(head)];
    let flipped_at = Timestamp::from_seconds(now.seconds());
    for (index, wave) in (0..).zip(&migration.waves).filter(|(_, wave)| wave.state.flipped_at > now) {
        changes.push(MigrationChange::Wave(no, WaveNo(index), WaveState { flipped_at, ..wave.state }));
    }
    for (index, entry) in migration.history.iter().filter(|(_, entry)| entry.at > now) {
        changes.push(MigrationChange::History(no, *index, Some(PhaseChange { at: now, ..entry.clone() })));
    }
    changes
}

/// Delays the eviction of request IDs that are dated in the future, because it would expire all current IDs.
///
/// Such IDs exist only after a reset, so this changes nothing below feature level 3.
pub(super) fn requeue_future_replies(
    working: &mut WorkingSet<'_, MachineMeta>,
    meta: &mut MachineMeta,
) -> Result<(), ApplyError> {
    let latest = Timestamp(meta.log_time.0.saturating_add(REQUEST_ID_AHEAD_MS_MAX));
    if meta.reply_count() < meta.replies_max || meta.forgotten_until > Some(latest) {
        return Ok(());
    }
    for _ in 0..REQUEUED_MAX.min(meta.reply_count()) {
        let Some(id) = RowView::new(working, meta).oldest_reply().filter(|id| id.time() > latest) else {
            break;
        };
        remove(working, TableId::ReplyOrder, &keys::reply_order(meta.replies.start));
        put(working, TableId::ReplyOrder, &keys::reply_order(meta.replies.end), id.as_bytes())?;
        meta.replies = meta.replies.start + 1..meta.replies.end + 1;
    }
    Ok(())
}

#[cfg(test)]
mod tests;
