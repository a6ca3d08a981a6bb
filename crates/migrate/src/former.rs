//! Lists drift for devices that left a migration before Azure agreed with their mapping.
//!
//! Their outcomes are in the directory, so each leader finds them again. It checks a device once for each epoch.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use berth_consensus::fence::WRITE_TIMEOUT;
use berth_core::migration::{MemberOutcome, Migration};
use berth_core::reconcile::{VerifyTrigger, judge_removed_member};
use berth_core::{Backoff, ChunkNo, DeviceId, Epoch, HubNo, MigrationNo, ScopeNo};
use berth_reconcile::{
    DRIFTS_MAX, DriftAspect, FailureCause, Leader, Priority, QueryResult, Term, Verifier, has_dps,
};
use berth_store::machine::{RowDamage, Snapshot};

/// Time after a migration's end during which its former members are checked. Later, only sweeps check them.
const CHECKED_FOR_MS: u64 = 7 * 86_400_000;
/// Delays after rounds in which DPS failed.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// Checks per round. The next round starts with devices that have left meanwhile.
const ROUND_CHECKS_MAX: usize = 200;
/// Number of failures after which a round skips the rest of a scope.
const FAILURES_MAX: usize = 3;

/// The former members of one migration.
struct FormerMembers {
    /// The number of unconfirmed outcomes at the time of the scan.
    count: u64,
    /// Each device with the hub that it was to move to.
    devices: Vec<(DeviceId, HubNo)>,
}

pub struct FormerChecks {
    term: Arc<Term>,
    verifier: Verifier,
}

impl FormerChecks {
    pub fn new(leader: &Leader) -> Self {
        Self { term: Arc::clone(&leader.term), verifier: leader.verifier.clone() }
    }

    /// Never returns.
    pub async fn run(self) {
        let (mut former, mut checked, mut delays) = (BTreeMap::new(), HashMap::new(), RETRY_DELAYS);
        loop {
            self.update_former_members(&mut former).await;
            let due = self.due_checks(&former, &mut checked);
            // An enrollment write that began before the device left has ended by then.
            self.term.clock.idle(WRITE_TIMEOUT).await;
            let mut failures = HashMap::<Option<ScopeNo>, usize>::new();
            let mut checks = 0;
            for (device, target, state) in due {
                let scope = state.and_then(|(_, scope)| scope);
                if checks == ROUND_CHECKS_MAX || failures.get(&scope) == Some(&FAILURES_MAX) {
                    continue;
                }
                checks += 1;
                match self.check_former_member(&device, target).await {
                    Err(error)
                        if error.cause != FailureCause::Permanent
                            && error.cause != FailureCause::InvalidResponse =>
                    {
                        *failures.entry(scope).or_default() += 1;
                    }
                    _ => {
                        checked.insert(device, state);
                    }
                }
            }
            if failures.values().sum::<usize>() == checks && checks > 0 {
                self.term.clock.idle(delays.next_delay()).await;
            } else {
                delays = RETRY_DELAYS;
            }
        }
    }

    /// Scans the migrations whose outcomes have changed, newest first, until the drift list could be full.
    async fn update_former_members(&self, former: &mut BTreeMap<MigrationNo, FormerMembers>) {
        let now_ms = self.term.clock.now_ms();
        let is_recent = |migration: &&Migration| {
            migration.ended_at().is_none_or(|at| now_ms.saturating_sub(at.0) < CHECKED_FOR_MS)
        };
        let summarize = |migration: &Migration| {
            let outcomes = MemberOutcome::ALL.iter().filter(|outcome| outcome.is_unconfirmed());
            let count: u64 = outcomes.map(|outcome| migration.head.outcomes.count(*outcome)).sum();
            (count > 0).then_some((migration.head.no, count, migration.head.chunks))
        };
        let counts: Vec<_> = self
            .term
            .directory
            .newest()
            .migrations()
            .iter()
            .rev()
            .filter(is_recent)
            .filter_map(summarize)
            .collect();
        let (mut previous, mut room) = (std::mem::take(former), DRIFTS_MAX);
        for (no, count, chunks) in counts {
            if room == 0 {
                break;
            }
            let members = match previous.remove(&no).filter(|members| members.count == count) {
                Some(members) => members,
                None => {
                    FormerMembers { count, devices: scan_chunks(&self.term, no, chunks, needs_check).await }
                }
            };
            room = room.saturating_sub(members.devices.len());
            former.insert(no, members);
        }
    }

    /// Returns the devices that have changed since their last check. Keeps only the current entries of `checked`.
    fn due_checks(
        &self,
        former: &BTreeMap<MigrationNo, FormerMembers>,
        checked: &mut HashMap<DeviceId, CheckedState>,
    ) -> Vec<(DeviceId, HubNo, CheckedState)> {
        let (snapshot, previous, mut due) =
            (self.term.directory.newest(), std::mem::take(checked), Vec::new());
        for (device, target) in former.values().rev().flat_map(|members| &members.devices) {
            let state = match snapshot.device(device) {
                Ok(None) => None,
                Ok(Some(mapping)) if mapping.member.is_none() => Some((mapping.epoch, mapping.scope)),
                // Another migration is responsible for the device now.
                Ok(Some(_)) | Err(_) => continue,
            };
            if previous.get(device) == Some(&state) {
                checked.insert(device.clone(), state);
            } else {
                due.push((device.clone(), *target, state));
            }
        }
        due
    }

    async fn check_former_member(&self, device: &DeviceId, target: HubNo) -> QueryResult<()> {
        let Some(mapping) = self.term.mapping(device)? else {
            return self.check_removed(device, target).await;
        };
        if self.verifier.check_enrolled_hub(device, mapping.epoch, Priority::SparePair).await?.is_some() {
            return Ok(());
        }
        // A failure at the hub does not matter, because the hub is queried only if DPS agrees with the mapping.
        match self.verifier.verify_now(VerifyTrigger::Sweep, device, mapping.epoch).await.into_result() {
            Err(error) if !error.cause.is_closed_hub() => Err(error),
            _ => Ok(()),
        }
    }

    /// The directory no longer has the scope and the registration ID, so this tries the device ID in each linked scope.
    async fn check_removed(&self, device: &DeviceId, target: HubNo) -> QueryResult<()> {
        let topology = std::sync::Arc::clone(&self.term.directory.newest().meta().topology);
        let (Some(id), Some(hub)) = (device.as_registration(), topology.hub(target)) else { return Ok(()) };
        self.term.drifts.clear(device, DriftAspect::EnrolledHub);
        for scope in topology.scopes().filter(|scope| scope.has_dps() && scope.linked_hubs.contains(&target))
        {
            let record = self.term.azure.enrollment(scope, &id, Priority::Spare).await?;
            let record = record.filter(|record| record.belongs_to(device));
            if let Some(drift) =
                record.and_then(|record| judge_removed_member(&hub.name, &record.policy, &record.state))
            {
                self.term.drifts.record(device, DriftAspect::EnrolledHub, &drift, Some(scope.no));
            }
        }
        Ok(())
    }
}

/// Returns about [`DRIFTS_MAX`] former members that `filter` accepts, each with the hub that it was to move to.
pub(crate) async fn scan_chunks(
    term: &Term,
    no: MigrationNo,
    chunks: u32,
    filter: FormerFilter,
) -> Vec<(DeviceId, HubNo)> {
    let mut devices = Vec::new();
    for chunk in 0..chunks {
        if let Err(damage) = scan_chunk(term, no, ChunkNo(chunk), filter, &mut devices) {
            // Released log filters name this target.
            tracing::error!(target: "berth_reconcile::former", %damage, "a chunk of members cannot be read");
        }
        if devices.len() >= DRIFTS_MAX {
            break;
        }
        tokio::task::yield_now().await;
    }
    devices
}

fn scan_chunk(
    term: &Term,
    no: MigrationNo,
    chunk: ChunkNo,
    filter: FormerFilter,
    devices: &mut Vec<(DeviceId, HubNo)>,
) -> Result<(), RowDamage> {
    let snapshot = term.directory.newest();
    let (Some(migration), Some(chunk)) = (snapshot.migrations().get(no), snapshot.chunk(no, chunk)?) else {
        return Ok(());
    };
    for (device, _) in chunk.members {
        if let Some(outcome) = snapshot.member_outcome(no, &device)?
            && filter(&snapshot, migration, &device, outcome)?
        {
            devices.push((device, chunk.target));
        }
    }
    Ok(())
}

/// The epoch and the scope of a device at a check, or `None` if it had been removed.
type CheckedState = Option<(Epoch, Option<ScopeNo>)>;

type FormerFilter = fn(&Snapshot, &Migration, &DeviceId, MemberOutcome) -> Result<bool, RowDamage>;

fn needs_check(
    snapshot: &Snapshot,
    _: &Migration,
    device: &DeviceId,
    outcome: MemberOutcome,
) -> Result<bool, RowDamage> {
    Ok(outcome.is_unconfirmed()
        && snapshot.device(device)?.is_none_or(|mapping| has_dps(snapshot, device, &mapping)))
}
