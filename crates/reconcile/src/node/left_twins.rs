//! Finds the twin that a device has left at a lost hub. Several evacuations can have the same device.

use berth_core::migration::{LostSource, TwinFate};
use berth_core::{DeviceId, HubNo, MigrationNo, Timestamp};
use berth_store::machine::{RowDamage, Snapshot};

#[derive(Debug, Clone)]
pub struct LeftTwin {
    pub fate: TwinFate,
    /// The leader has seen the device at another hub.
    pub has_left: bool,
    /// See [`LostSource::since`].
    pub since: Timestamp,
    /// The start of the evacuation. It is later than `since` for a member of an earlier cut-over.
    pub declared_at: Timestamp,
    /// The migrations that have yet to store a final fate, newest first.
    pub undecided: Vec<MigrationNo>,
    /// See [`LostSource::lacks`].
    pub is_partial: bool,
}

/// Returns `None` unless the device was a member from `hub` while that was lost.
pub fn left_twin(snapshot: &Snapshot, device: &DeviceId, hub: HubNo) -> Result<Option<LeftTwin>, RowDamage> {
    let mut own = Vec::new();
    let mut elsewhere = Vec::new();
    for source in snapshot.migrations().lost_sources(snapshot.topology()) {
        let mark = snapshot.twin_mark(source.migration.head.no, device)?;
        if source.hub.no != hub {
            elsewhere.extend(mark.map(|mark| (source.migration.head.no, mark)));
        } else if mark.map_or_else(|| is_member(snapshot, &source, device), |mark| Ok(mark.hub == hub))? {
            own.push((source, mark.map(|mark| mark.fate)));
        }
    }
    let Some(&(newest, stored)) = own.last() else { return Ok(None) };
    own.retain(|(_, stored)| stored.is_none_or(TwinFate::is_open));
    // A rollback during the outage can be followed by a second evacuation. The device's writes began with the first.
    let first_away = own.iter().find(|(_, stored)| stored.is_some()).map(|(source, _)| *source);
    let source = first_away.unwrap_or(newest);
    let unmarked = if newest.restores_twins() { TwinFate::Waits } else { TwinFate::Skipped };
    Ok(Some(LeftTwin {
        fate: stored.unwrap_or(unmarked),
        has_left: first_away.is_some(),
        since: source.since(),
        declared_at: source.declared_at(),
        undecided: own.iter().rev().map(|(source, _)| source.migration.head.no).collect(),
        is_partial: elsewhere.iter().any(|(no, mark)| *no < source.migration.head.no && source.lacks(*mark)),
    }))
}

fn is_member(snapshot: &Snapshot, source: &LostSource<'_>, device: &DeviceId) -> Result<bool, RowDamage> {
    let no = source.migration.head.no;
    let from = match snapshot.device(device)?.and_then(|mapping| mapping.member) {
        Some(member) if member.migration == no => Some(member.source),
        _ => snapshot.member_hubs(no, device.as_str())?.map(|[from, _]| from),
    };
    Ok(from == Some(source.hub.no))
}
