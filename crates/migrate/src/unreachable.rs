//! Keeps asking Azure about unreachable devices that no open migration checks, so that their count can fall.
//!
//! These are the stragglers of ended migrations, and the devices whose drift entry says that they are on another hub.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::Migration;
use berth_core::reconcile::VerifyTrigger;
use berth_core::{Backoff, DeviceId, Epoch, EvidenceSource, Mapping, MemberEvent, MigrationNo};
use berth_reconcile::{
    DPS_OPERATIONS, DRIFTS_MAX, DriftAspect, Finding, Leader, Proof, QueryResult, Term, Verifier,
    dps_address, feature_level,
};
use berth_store::machine::Snapshot;

use crate::former::scan_chunks;
use crate::member::signs::grant_polls;

const ROUND_INTERVAL: Duration = Duration::from_secs(2);
/// Delays between the checks of one device. Some devices never register again.
const CHECK_DELAYS: Backoff = Backoff::new(Duration::from_secs(30), Duration::from_secs(3_600));

/// The schedule of one device's checks.
#[derive(Clone, Copy)]
struct Schedule {
    /// The monotonic time of the next check.
    due: Duration,
    delays: Backoff,
    /// The epoch after the last check, and whether drift was listed. A change of either makes a straggler due.
    seen: Option<(Option<Epoch>, bool)>,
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

pub struct UnreachableChecks {
    term: Arc<Term>,
    verifier: Verifier,
}

impl UnreachableChecks {
    pub fn new(leader: &Leader) -> Self {
        Self { term: Arc::clone(&leader.term), verifier: leader.verifier.clone() }
    }

    /// Never returns.
    pub async fn run(self) {
        let (mut stragglers, mut schedules) = (BTreeMap::new(), HashMap::<_, Schedule>::new());
        loop {
            self.term.clock.idle(ROUND_INTERVAL).await;
            self.update_stragglers(&mut stragglers).await;
            let of_migrations = stragglers
                .iter()
                .flat_map(|(no, devices)| devices.iter().map(|device| (Some(*no), device.clone())));
            let all = Vec::from_iter(
                of_migrations.chain(devices_elsewhere(&self.term).into_iter().map(|device| (None, device))),
            );
            let mut previous = std::mem::take(&mut schedules);
            for key in all {
                let (migration, device) = &key;
                let now = self.term.clock.monotonic();
                let first = Schedule { due: now + CHECK_DELAYS.delay(0), delays: CHECK_DELAYS, seen: None };
                let mut schedule = previous.remove(&key).unwrap_or(first);
                let before = self.listed_state(device);
                if schedule.due <= now || migration.is_some() && schedule.seen != before {
                    if self.is_found(device).await == Ok(true)
                        && let Some(no) = *migration
                        && self
                            .verifier
                            .record_move(no, (device, Epoch(0)), MemberEvent::Settled, EvidenceSource::Dps)
                            .await
                            .is_ok()
                    {
                        stragglers.entry(no).or_default().retain(|other| other != device);
                    }
                    schedule.due = self.term.clock.monotonic() + schedule.delays.next_delay();
                    // If the check has repaired the mapping, the next round must confirm it.
                    schedule.seen = before
                        .zip(self.listed_state(device))
                        .map(|((epoch, _), (_, is_listed))| (epoch, is_listed));
                }
                schedules.insert(key, schedule);
            }
        }
    }

    /// Lists the unreachable stragglers of each ended migration. An older cluster could not record that one was found.
    async fn update_stragglers(&self, stragglers: &mut BTreeMap<MigrationNo, Vec<DeviceId>>) {
        let snapshot = self.term.directory.newest();
        let ended = snapshot.migrations().iter().filter(|migration| {
            migration.head.phase.is_terminal()
                && migration.unreachable_stragglers() > 0
                && feature_level(&snapshot) >= 6
        });
        let ended: BTreeMap<_, _> =
            ended.map(|migration| (migration.head.no, migration.head.chunks)).collect();
        drop(snapshot);
        stragglers.retain(|no, devices| ended.contains_key(no) && !devices.is_empty());
        for (no, chunks) in ended {
            if let Entry::Vacant(entry) = stragglers.entry(no) {
                let found = scan_chunks(&self.term, no, chunks, |_, ended, _, outcome| {
                    Ok(ended.is_unreachable_outcome(outcome))
                })
                .await;
                entry.insert(found.into_iter().map(|(device, _)| device).collect());
            }
        }
    }

    fn listed_state(&self, device: &DeviceId) -> Option<(Option<Epoch>, bool)> {
        let is_listed = self.term.drifts.recorded(device, DriftAspect::Main).is_some();
        Some((self.term.mapping(device).ok()?.map(|mapping| mapping.epoch), is_listed))
    }

    /// Returns true if Azure shows the device at its mapped hub, or can never do so.
    async fn is_found(&self, device: &DeviceId) -> QueryResult<bool> {
        let Some(mapping) = self.term.mapping(device)? else { return Ok(true) };
        let scope =
            dps_address(&self.term.directory.newest(), device, &mapping).map(|(scope, _)| scope.clone());
        let Ok(scope) = scope else { return Ok(true) };
        // The wait ends with the term, which drops this future.
        while let (0, wait) = grant_polls(&self.term, scope.no, 1) {
            self.term.clock.sleep(wait).await;
        }
        self.term.azure.dps_gate(&scope).wait_for_spare(DPS_OPERATIONS).await?;
        let verification = self.verifier.verify_now(VerifyTrigger::Sweep, device, mapping.epoch).await;
        Ok(match verification.proof {
            Proof::Full => true,
            // If a migration chose the hub, the identity may be a copy that the device has never used.
            Proof::Registry => mapping.evidence.source != EvidenceSource::Operator,
            // This failure means that DPS agrees with the mapping.
            Proof::None => {
                matches!(verification.finding, Finding::NotVerified { cause, .. } if cause.is_closed_hub())
            }
        })
    }
}

/// Returns true if an open migration, or one of `ended`, counts the device as unreachable.
pub fn is_counted(snapshot: &Snapshot, ended: &[&Migration], device: &DeviceId) -> bool {
    let as_member = |mapping: Mapping| {
        let member = mapping.member?;
        Some(snapshot.migrations().get(member.migration)?.is_unreachable(&member, mapping.hub?))
    };
    let as_straggler = |migration: &&Migration| {
        let outcome = snapshot.member_outcome(migration.head.no, device).ok().flatten();
        outcome.is_some_and(|outcome| migration.is_unreachable_outcome(outcome))
    };
    snapshot.device(device).ok().flatten().and_then(as_member) == Some(true) || ended.iter().any(as_straggler)
}
