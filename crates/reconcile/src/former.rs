//! Lists drift for devices that left a migration before Azure agreed with their mapping.
//!
//! Their outcomes are in the directory, so each leader finds them again. It checks a device once for each epoch.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use berth_consensus::fence::WRITE_TIMEOUT;
use berth_core::migration::{MemberOutcome, Migration};
use berth_core::reconcile::{VerifyTrigger, judge_removed_member};
use berth_core::{Backoff, ChunkNo, DeviceId, Epoch, HubNo, MigrationNo, ScopeNo};
use berth_store::machine::{RowDamage, Snapshot};
use futures_util::future::BoxFuture;

use crate::leader::while_leading;
use crate::outcome::{FailureCause, QueryResult};
use crate::reconciler::{Reconciler, has_dps};
use crate::state::drifts::{DRIFTS_MAX, DriftAspect};

/// Time after a migration's end during which its former members are checked. Later, only sweeps check them.
const WATCH_MS: u64 = 7 * 86_400_000;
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

impl Reconciler {
    /// Checks former members while this node is the leader. Never returns.
    pub fn watch_former_members(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while_leading(&self.raft, &self.directory, |term| self.check_former_members(term)).await;
        })
    }

    async fn check_former_members(&self, term: u64) {
        let (mut former, mut checked, mut delays) = (BTreeMap::new(), HashMap::new(), RETRY_DELAYS);
        loop {
            self.update_former_members(&mut former).await;
            let due = self.due_checks(&former, &mut checked);
            // An enrollment write that began before the device left has ended by then.
            self.clock.idle(WRITE_TIMEOUT).await;
            let mut failures = HashMap::<Option<ScopeNo>, usize>::new();
            let mut checks = 0;
            for (device, target, state) in due {
                let scope = state.and_then(|(_, scope)| scope);
                if checks == ROUND_CHECKS_MAX || failures.get(&scope) == Some(&FAILURES_MAX) {
                    continue;
                }
                checks += 1;
                match self.check_former_member(term, &device, target).await {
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
                self.clock.idle(delays.next_delay()).await;
            } else {
                delays = RETRY_DELAYS;
            }
        }
    }

    /// Scans the migrations whose outcomes have changed, newest first, until the drift list could be full.
    async fn update_former_members(&self, former: &mut BTreeMap<MigrationNo, FormerMembers>) {
        let now_ms = self.clock.now_ms();
        let is_recent = |migration: &&Migration| {
            migration.ended_at().is_none_or(|at| now_ms.saturating_sub(at.0) < WATCH_MS)
        };
        let summarize = |migration: &Migration| {
            let outcomes = MemberOutcome::ALL.iter().filter(|outcome| outcome.is_unconfirmed());
            let count: u64 = outcomes.map(|outcome| migration.head.outcomes.count(*outcome)).sum();
            (count > 0).then_some((migration.head.no, count, migration.head.chunks))
        };
        let counts: Vec<_> = self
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
                None => FormerMembers { count, devices: self.scan_chunks(no, chunks, needs_check).await },
            };
            room = room.saturating_sub(members.devices.len());
            former.insert(no, members);
        }
    }

    /// Returns about [`DRIFTS_MAX`] former members that `filter` accepts, each with the hub that it was to move to.
    pub(crate) async fn scan_chunks(
        &self,
        no: MigrationNo,
        chunks: u32,
        filter: FormerFilter,
    ) -> Vec<(DeviceId, HubNo)> {
        let mut devices = Vec::new();
        for chunk in 0..chunks {
            if let Err(damage) = self.scan_chunk(no, ChunkNo(chunk), filter, &mut devices) {
                tracing::error!(%damage, "a chunk of members cannot be read");
            }
            if devices.len() >= DRIFTS_MAX {
                break;
            }
            tokio::task::yield_now().await;
        }
        devices
    }

    fn scan_chunk(
        &self,
        no: MigrationNo,
        chunk: ChunkNo,
        filter: FormerFilter,
        devices: &mut Vec<(DeviceId, HubNo)>,
    ) -> Result<(), RowDamage> {
        let snapshot = self.directory.newest();
        let (Some(migration), Some(chunk)) = (snapshot.migrations().get(no), snapshot.chunk(no, chunk)?)
        else {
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

    /// Returns the devices that have changed since their last check. Keeps only the current entries of `checked`.
    fn due_checks(
        &self,
        former: &BTreeMap<MigrationNo, FormerMembers>,
        checked: &mut HashMap<DeviceId, CheckedState>,
    ) -> Vec<(DeviceId, HubNo, CheckedState)> {
        let (snapshot, previous, mut due) = (self.directory.newest(), std::mem::take(checked), Vec::new());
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

    async fn check_former_member(&self, term: u64, device: &DeviceId, target: HubNo) -> QueryResult<()> {
        let Some(mapping) = self.mapping(device)? else {
            return self.check_removed(term, device, target).await;
        };
        if self.check_enrolled_hub(term, device, mapping.epoch, true).await?.is_some() {
            return Ok(());
        }
        // A failure at the hub does not matter, because the hub is queried only if DPS agrees with the mapping.
        match self.verify_now(VerifyTrigger::Sweep, device, mapping.epoch).await.into_result() {
            Err(error) if error.cause != FailureCause::NoHubAccess => Err(error),
            _ => Ok(()),
        }
    }

    /// The directory no longer has the scope and the registration ID, so this tries the device ID in each linked scope.
    async fn check_removed(&self, term: u64, device: &DeviceId, target: HubNo) -> QueryResult<()> {
        let topology = std::sync::Arc::clone(&self.directory.newest().meta().topology);
        let (Some(id), Some(hub)) = (device.as_registration(), topology.hub(target)) else { return Ok(()) };
        self.clear_drift(term, device, DriftAspect::EnrolledHub);
        for scope in topology
            .scopes()
            .filter(|scope| !scope.service_host.is_empty() && scope.linked_hubs.contains(&target))
        {
            let gate = self.dps_gate(term, scope);
            gate.wait_for_spare(1).await?;
            let record = gate.call("get enrollment", || self.authority.read_enrollment(scope, &id)).await?;
            let record = record.filter(|record| record.belongs_to(device));
            if let Some(drift) =
                record.and_then(|record| judge_removed_member(&hub.name, &record.policy, &record.state))
            {
                self.record_drift(term, device, DriftAspect::EnrolledHub, &drift, Some(scope.no));
            }
        }
        Ok(())
    }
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
