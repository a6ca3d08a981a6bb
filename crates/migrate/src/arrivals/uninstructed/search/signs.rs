//! One look for the devices of a migration. A sign changes no mapping: it makes the leader verify that device.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::time::Duration;

use berth_core::migration::{MemberOutcome, Migration, Phase};
use berth_core::reconcile::{ASSIGNING_TTL_MS, DPS_LAG_MS, NoHubReason, ObservedRegistration, VerifyTrigger};
use berth_core::{ChunkNo, DeviceId, EvidenceSource, HubNo, Mapping, MemberEvent, Scope, Timestamp};
use berth_reconcile::{
    DPS_OPERATIONS, FailureCause, Finding, GroupRow, HubRow, Priority, QUERY_DEVICES_MAX, QueryError,
    QueryResult, RegistrationRow, Term, is_in_transit, millis,
};
use berth_store::machine::Snapshot;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;

use super::Search;
use crate::arrivals::uninstructed::Stage;
use crate::arrivals::uninstructed::ended::LOOK_DELAY_MAX;
use crate::member::groups::only_hub;
use crate::member::signs::{HubAnswer, query_rows};

const CONCURRENCY_MAX: usize = 4;
/// At this size a search forgets the signs that it has seen.
const SEEN_MAX: usize = 1_000_000;
/// A last look reads a registration this often while it is in progress.
const ATTEMPTS_MAX: usize = 5;

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Sign {
    /// The other hub has an identity, which may be a copy, or a last look reads the device without a sign.
    Weak,
    Connected,
    /// A page of a group shows a registration at this time.
    Registered(Option<Timestamp>),
}

pub(super) struct Look<'a> {
    search: &'a Search<'a>,
    term: &'a Term,
    scope: &'a Scope,
    migration: &'a Migration,
    /// True if a device has changed. A failed verification does not end the look.
    result: Mutex<QueryResult<bool>>,
}

impl<'a> Look<'a> {
    pub(super) fn new(search: &'a Search<'a>, scope: &'a Scope, migration: &'a Migration) -> Self {
        Self { search, term: &search.uninstructed.term, scope, migration, result: Mutex::new(Ok(false)) }
    }

    pub(super) fn finish(self) -> QueryResult<bool> {
        self.result.into_inner()
    }

    /// Counts the devices to look for, and those of them that no worker watches.
    pub(super) async fn count(&self) -> QueryResult<(u64, u64)> {
        let mut devices = 0;
        let mut unwatched = 0;
        for chunk in 0..self.migration.head.chunks {
            for (_, mapping, _) in self.devices_of(chunk)? {
                devices += 1;
                unwatched += u64::from(is_unwatched(&mapping));
            }
            tokio::task::yield_now().await;
        }
        Ok((devices, unwatched))
    }

    /// Returns the queries a minute that the smallest target allows.
    pub(super) fn query_rate(&self) -> u64 {
        let snapshot = self.term.directory.newest();
        let targets = self.migration.hub_pairs().filter_map(|(_, target)| snapshot.topology().hub(target));
        targets.map(|hub| self.term.quotas.query_rate(hub)).min().unwrap_or(1).max(1)
    }

    /// Returns false if each group lists its hubs, and no target is among them.
    pub(super) fn may_move_members(&self) -> bool {
        let snapshot = self.term.directory.newest();
        let mut targets =
            self.migration.hub_pairs().filter_map(|(_, target)| snapshot.topology().hub(target));
        targets.any(|target| {
            self.search
                .groups
                .iter()
                .any(|group| !group.policy.keeps_hub && group.policy.hub_instead_of(&target.name).is_none())
        })
    }

    /// Lists the groups. Returns the number of the migration's devices in them.
    pub(super) async fn read_pages(&self) -> QueryResult<u64> {
        let mut listed = 0;
        for group in &self.search.groups {
            let mut pages = self.term.azure.list_registrations(self.scope, &group.name, Priority::Spare);
            let mut is_checked = false;
            while let Some(page) = pages.next().await? {
                let snapshot = self.current_snapshot()?;
                let rows = Vec::from_iter(
                    page.rows.iter().filter_map(|row| Some((row, self.sought(&snapshot, &row.device)?))),
                );
                let mut live = rows.iter().filter(|(_, mapping)| !mapping.is_retired());
                listed += live.clone().count() as u64;
                if let Some((row, mapping)) = live.next()
                    && !is_checked
                {
                    is_checked = true;
                    self.hold_for_group(group, &row.device, mapping).await?;
                }
                let signs = Vec::from_iter(
                    rows.iter().filter(|(row, mapping)| self.is_sign(&snapshot, row, mapping)),
                );
                stream::iter(signs)
                    .for_each_concurrent(CONCURRENCY_MAX, |(row, mapping)| {
                        self.verify(&row.device, mapping, Sign::Registered(row.state.updated()))
                    })
                    .await;
            }
        }
        Ok(listed)
    }

    fn is_sign(&self, snapshot: &Snapshot, row: &RegistrationRow, mapping: &Mapping) -> bool {
        if row.state == ObservedRegistration::Assigning {
            return self.is_last();
        }
        if mapping.is_retired() {
            return row.state.updated().is_some_and(|at| at.0 + DPS_LAG_MS > mapping.evidence.at.0);
        }
        let Some(hub) = row.state.assigned_hub(snapshot.topology(), &row.device) else { return false };
        (mapping.hub == Some(hub)) == self.is_switched(snapshot, &row.device)
    }

    /// Returns true for a straggler that is expected at its mapped hub. Its mapping does not change, so `stragglers` records its arrival.
    fn is_switched(&self, snapshot: &Snapshot, device: &DeviceId) -> bool {
        matches!(snapshot.member_outcome(self.search.no, device), Ok(Some(outcome)) if self.migration.is_unreachable_outcome(outcome))
    }

    /// Instructs one member of a group that still names only the target. Its check holds the rollback, and shows the command.
    async fn hold_for_group(
        &self,
        group: &GroupRow,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> QueryResult<()> {
        let is_pointed = mapping.member.is_some_and(|member| self.only_hub(group) == Some(member.target));
        let may_hold = self.search.stage == Stage::LastLook { is_forced: false };
        // A member that has its own enrollment holds nothing, and must not be instructed again.
        if is_pointed && may_hold && self.search.seen.lock().insert(hash(&group.name)) {
            let verifier = &self.search.uninstructed.verifier;
            verifier
                .record_move(
                    self.search.no,
                    (device, mapping.epoch),
                    MemberEvent::Instructed,
                    EvidenceSource::Dps,
                )
                .await?;
            return Err(QueryError::superseded());
        }
        Ok(())
    }

    /// Queries the other hub of each device that no worker watches. A last look asks DPS instead, because queries lag.
    ///
    /// Unless `reads_all` is set, it reads only the members whose enrollments an earlier migration has left redirected.
    pub(super) async fn read_devices(&self, reads_all: bool) -> QueryResult<()> {
        let snapshot = self.term.directory.newest();
        let earlier = Vec::from_iter(snapshot.migrations().iter().filter(|other| {
            other.head.no < self.search.no && other.head.outcomes.count(MemberOutcome::StragglerAway) > 0
        }));
        if !reads_all && earlier.is_empty() {
            return Ok(());
        }
        let is_redirected = |device: &DeviceId| {
            earlier.iter().any(|other| {
                matches!(
                    snapshot.member_outcome(other.head.no, device),
                    Ok(Some(MemberOutcome::StragglerAway))
                )
            })
        };
        for chunk in 0..self.migration.head.chunks {
            let mut devices = self.devices_of(chunk)?;
            devices
                .retain(|(device, mapping, _)| is_unwatched(mapping) && (reads_all || is_redirected(device)));
            devices.sort_by_key(|(_, _, hub)| *hub);
            let mut rest = devices.as_slice();
            while let Some((device, mapping, hub)) = rest.first() {
                self.current_snapshot()?;
                let done = if self.is_last() {
                    self.verify(device, mapping, Sign::Weak).await;
                    self.result.lock().clone().map(|_| 1)?
                } else {
                    self.query(*hub, rest).await
                };
                rest = &rest[done..];
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// Sends one query about the first devices. Returns the number that it has dealt with.
    async fn query(&self, hub: HubNo, devices: &[(DeviceId, Mapping, HubNo)]) -> usize {
        let at_hub = devices.iter().take_while(|(_, _, other)| *other == hub);
        let ids = Vec::from_iter(at_hub.clone().take(QUERY_DEVICES_MAX).map(|(device, ..)| device));
        let answer = match self.search.stage {
            Stage::Ended => {
                self.search.uninstructed.shared.query(self.term, (self.search.no, hub), &ids).await
            }
            _ => query_rows(self.term, hub, &ids).await,
        };
        match answer {
            HubAnswer::Rows(rows) => {
                for ((device, mapping, _), row) in devices.iter().zip(&rows) {
                    if *row != HubRow::Absent {
                        let sign = if *row == HubRow::Connected { Sign::Connected } else { Sign::Weak };
                        self.verify(device, mapping, sign).await;
                    }
                }
                rows.len()
            }
            HubAnswer::NoBudget(wait) => {
                self.term.clock.sleep(wait).await;
                0
            }
            // The turns of members and stragglers remain.
            HubAnswer::Failed => {
                self.search.uninstructed.blind.lock().insert(self.search.no);
                at_hub.count()
            }
        }
    }

    /// Verifies a device, unless the same sign has led to nothing before.
    async fn verify(&self, device: &DeviceId, mapping: &Mapping, sign: Sign) {
        let key = hash((device, mapping.epoch, sign));
        if !self.is_last() && self.search.seen.lock().contains(&key) {
            return;
        }
        match self.read_registration(device, mapping, sign).await {
            Ok(Finding::Changed) => self.result.lock().iter_mut().for_each(|has_changed| *has_changed = true),
            Err(error)
                if !matches!(error.cause, FailureCause::Permanent | FailureCause::InvalidResponse)
                    && !error.cause.is_closed_hub() =>
            {
                *self.result.lock() = Err(error)
            }
            _ => {
                let mut seen = self.search.seen.lock();
                if seen.len() >= SEEN_MAX {
                    seen.clear();
                }
                seen.insert(key);
            }
        }
    }

    async fn read_registration(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        sign: Sign,
    ) -> QueryResult<Finding> {
        // Only a hub shows that a settled member has left, or that a retired one is back.
        let is_settled = mapping.member.is_some_and(|member| member.is_settled)
            && self.migration.head.phase != Phase::RollingBack;
        let trigger =
            if is_settled || mapping.is_retired() { VerifyTrigger::Background } else { VerifyTrigger::Poll };
        let mut may_lag = sign != Sign::Weak;
        let is_switched = self.is_switched(&self.term.directory.newest(), device);
        for _ in 0..ATTEMPTS_MAX {
            // A new leader takes each old straggler's copy at a standby for a sign. Together they would delay today's move.
            if !self.migration.is_recent(self.term.clock.now_ms(), millis(LOOK_DELAY_MAX)) {
                self.search.uninstructed.shared.await_dps_turn(self.term, self.scope).await;
            }
            self.term.azure.dps_gate(self.scope).wait_for_spare(DPS_OPERATIONS).await?;
            let verification =
                self.search.uninstructed.verifier.verify_now(trigger, device, mapping.epoch).await;
            match verification.into_result()?.finding {
                Finding::Negative { kind: NoHubReason::Enrolling, .. } => {
                    self.term.clock.sleep(Duration::from_millis(ASSIGNING_TTL_MS)).await
                }
                finding @ Finding::Changed => return Ok(finding),
                finding @ Finding::Confirmed if is_switched => {
                    self.search.uninstructed.arrived.lock().insert(device.clone());
                    return Ok(finding);
                }
                // DPS contradicts the sign, but its read may be older.
                _ if may_lag => {
                    may_lag = false;
                    self.term.clock.sleep(Duration::from_millis(DPS_LAG_MS)).await;
                }
                finding => return Ok(finding),
            }
        }
        Err(QueryError::temporary("DPS is still assigning the device"))
    }

    /// Returns the chunk's live devices to look for, each with the hub at which it may appear.
    fn devices_of(&self, chunk: u32) -> QueryResult<Vec<(DeviceId, Mapping, HubNo)>> {
        let snapshot = self.current_snapshot()?;
        let chunk = snapshot
            .chunk(self.search.no, ChunkNo(chunk))
            .map_err(QueryError::temporary)?
            .ok_or_else(QueryError::superseded)?;
        let devices = chunk.members.into_iter().filter_map(|(device, _)| {
            let mapping = self.sought(&snapshot, &device).filter(|mapping| !mapping.is_retired())?;
            if self.is_switched(&snapshot, &device) {
                return mapping.hub.map(|hub| (device, mapping, hub));
            }
            let other = if mapping.hub == Some(chunk.target) { chunk.source } else { chunk.target };
            Some((device, mapping, other))
        });
        Ok(devices.collect())
    }

    /// Returns the mapping of a member whose lookups are to follow it, or of a straggler.
    fn sought(&self, snapshot: &Snapshot, device: &DeviceId) -> Option<Mapping> {
        let mapping = snapshot.device(device).ok()?.filter(|mapping| mapping.scope == Some(self.scope.no))?;
        let is_sought = match mapping.member {
            Some(member) => member.migration == self.search.no && !is_in_transit(snapshot, &mapping),
            None if self.is_switched(snapshot, device) => true,
            None => self
                .migration
                .awaits_straggler(snapshot.member_outcome(self.search.no, device).ok()??, &mapping),
        };
        is_sought.then_some(mapping)
    }

    /// Fails if the migration has entered another stage, which needs a look of its own.
    fn current_snapshot(&self) -> QueryResult<Snapshot> {
        let snapshot = self.term.directory.newest();
        let migration = snapshot.migrations().get(self.search.no);
        let stage = migration.and_then(|migration| self.search.uninstructed.stage(&snapshot, migration));
        if stage == Some(self.search.stage) { Ok(snapshot) } else { Err(QueryError::superseded()) }
    }

    fn only_hub(&self, group: &GroupRow) -> Option<HubNo> {
        only_hub(self.term.directory.newest().topology(), group)
    }

    fn is_last(&self) -> bool {
        matches!(self.search.stage, Stage::LastLook { .. })
    }
}

fn is_unwatched(mapping: &Mapping) -> bool {
    mapping.member.is_none_or(|member| !member.is_instructed)
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
