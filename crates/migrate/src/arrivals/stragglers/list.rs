//! Lists the devices that need checks. The outcomes of members are in the directory, so each leader finds them again.

use std::collections::BTreeMap;

use berth_core::migration::{MemberOutcome, Migration};
use berth_core::reconcile::DriftClass;
use berth_core::{ChunkNo, DeviceId, HubNo, Mapping, MigrationNo, Status};
use berth_reconcile::{DRIFTS_MAX, DriftAspect, Term, has_dps};
use berth_store::machine::{RowDamage, Snapshot};

/// Time after a migration's end during which all its former members are checked. Later, only its stragglers are.
const CHECKED_FOR_MS: u64 = 7 * 86_400_000;
/// The list takes no older migration once it has this many devices.
const DEVICES_MAX: usize = 3 * DRIFTS_MAX;

#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Straggler {
    pub(super) device: DeviceId,
    /// The migration that it has left, with its target. `None` for a device from the drift list.
    pub(super) left: Option<(MigrationNo, HubNo)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    OneCheck,
    /// Its mapping is to follow it, or it is to follow its mapping.
    Arrival,
    /// Its migration counts it as unreachable.
    Confirmation,
}

/// The former members of each migration, with the number of unconfirmed outcomes at the time of the scan.
#[derive(Default)]
pub(super) struct StragglerList(BTreeMap<MigrationNo, (u64, Vec<Straggler>)>);

impl StragglerList {
    /// Returns the devices that need checks. It scans the migrations whose outcomes have changed.
    pub(super) async fn current(&mut self, term: &Term) -> Vec<(Straggler, Option<Mapping>, Need)> {
        let snapshot = term.directory.newest();
        let mut previous = std::mem::take(&mut self.0);
        let mut all = Vec::new();
        for migration in snapshot.migrations().iter().rev() {
            let outcomes = MemberOutcome::ALL.iter().filter(|outcome| outcome.is_unconfirmed());
            let count = outcomes.map(|outcome| migration.head.outcomes.count(*outcome)).sum();
            if count == 0 || all.len() >= DEVICES_MAX {
                continue;
            }
            let is_recent = migration.is_recent(term.clock.now_ms(), CHECKED_FOR_MS);
            let stragglers = match previous.remove(&migration.head.no) {
                Some((scanned, stragglers)) if scanned == count => stragglers,
                _ => scan(&snapshot, migration, is_recent).await,
            };
            let before = all.len();
            for straggler in &stragglers {
                if let Ok(Some((mapping, need))) = need_of(&snapshot, migration, &straggler.device, is_recent)
                {
                    all.push((straggler.clone(), mapping, need));
                }
            }
            // A full list is scanned again when half of it is done.
            if stragglers.len() < DRIFTS_MAX || 2 * (all.len() - before) > stragglers.len() {
                self.0.insert(migration.head.no, (count, stragglers));
            }
            tokio::task::yield_now().await;
        }
        for device in devices_elsewhere(term).into_iter().chain(absent_members(term, &snapshot)) {
            let Ok(mapping) = snapshot.device(&device) else { continue };
            all.push((Straggler { device, left: None }, mapping, Need::Arrival));
        }
        all
    }
}

/// Returns about [`DRIFTS_MAX`] former members.
async fn scan(snapshot: &Snapshot, migration: &Migration, is_recent: bool) -> Vec<Straggler> {
    let no = migration.head.no;
    let mut stragglers = Vec::new();
    for chunk in 0..migration.head.chunks {
        let scanned = snapshot.chunk(no, ChunkNo(chunk)).and_then(|chunk| {
            let Some(chunk) = chunk else { return Ok(()) };
            for (device, _) in chunk.members {
                if need_of(snapshot, migration, &device, is_recent)?.is_some() {
                    stragglers.push(Straggler { device, left: Some((no, chunk.target)) });
                }
            }
            Ok(())
        });
        if let Err(damage) = scanned {
            tracing::error!(%damage, "a chunk of members cannot be read");
        }
        if stragglers.len() >= DRIFTS_MAX {
            break;
        }
        tokio::task::yield_now().await;
    }
    stragglers
}

fn need_of(
    snapshot: &Snapshot,
    migration: &Migration,
    device: &DeviceId,
    is_recent: bool,
) -> Result<Option<(Option<Mapping>, Need)>, RowDamage> {
    let outcome = snapshot.member_outcome(migration.head.no, device)?;
    let Some(outcome) = outcome.filter(|outcome| outcome.is_unconfirmed()) else {
        return Ok(None);
    };
    let mapping = snapshot.device(device)?;
    let need = match &mapping {
        _ if migration.is_unreachable_outcome(outcome) => Need::Confirmation,
        Some(mapping) if !has_dps(snapshot, device, mapping) => return Ok(None),
        Some(mapping) if migration.awaits_straggler(outcome, mapping) => Need::Arrival,
        _ if is_recent && outcome != MemberOutcome::StragglerFound => Need::OneCheck,
        _ => return Ok(None),
    };
    Ok(Some((mapping, need)))
}

/// Returns the devices that DPS has on another hub than lookups return, and that no migration counts.
pub fn devices_elsewhere(term: &Term) -> Vec<DeviceId> {
    let snapshot = term.directory.newest();
    let ended =
        Vec::from_iter(snapshot.migrations().iter().filter(|ended| ended.unreachable_stragglers() > 0));
    let mut devices = Vec::new();
    for ((device, aspect), _) in term.drifts.page(None, DRIFTS_MAX, |entry| entry.drift.is_elsewhere()).drifts
    {
        if aspect == DriftAspect::Main && !is_counted(&snapshot, &ended, &device) {
            devices.push(device);
        }
    }
    devices
}

/// Returns the members that their hubs lack. A later turn retires those that stay absent.
fn absent_members(term: &Term, snapshot: &Snapshot) -> Vec<DeviceId> {
    let mut missing = term.drifts.recorded_devices(|_, drift| drift.class == DriftClass::Missing);
    missing.retain(|device| {
        let Ok(Some(mapping)) = snapshot.device(device) else { return false };
        let may_be_retired = mapping.status == Status::Assigned && has_dps(snapshot, device, &mapping);
        mapping.member.is_some() && may_be_retired && !snapshot.migrations().is_unreachable(&mapping)
    });
    Vec::from_iter(missing)
}

/// Returns true if an open migration, or one of `ended`, counts the device as unreachable.
fn is_counted(snapshot: &Snapshot, ended: &[&Migration], device: &DeviceId) -> bool {
    let as_member = |mapping: Mapping| snapshot.migrations().is_unreachable(&mapping);
    let as_straggler = |migration: &&Migration| {
        let outcome = snapshot.member_outcome(migration.head.no, device).ok().flatten();
        outcome.is_some_and(|outcome| migration.is_unreachable_outcome(outcome))
    };
    snapshot.device(device).ok().flatten().is_some_and(as_member) || ended.iter().any(as_straggler)
}
