//! Finds the pending members and the stragglers whose mapping and enrollment are both disabled.
//!
//! A scan of the member list finds the disabled mappings, and one read of each enrollment decides. Nothing is stored,
//! so each leader finds them again. A member without a successful read counts like any other.

mod identities;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{MemberOutcome, Migration, Seat};
use berth_core::reconcile::{ObservedRegistration, VerifyTrigger};
use berth_core::{ChunkNo, DeviceId, Epoch, Mapping, MigrationNo, Revision, Status};
use berth_edge::scan_pool;
use berth_reconcile::{
    FailureCause, Priority, QueryError, QueryResult, RegistrationIds, Term, Verifier, has_dps,
};
use berth_store::machine::{RowDamage, Snapshot};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;

use crate::polls::grant_polls;

const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Further disabled members of a migration count like any other.
const DISABLED_MAX: usize = 10_000;
/// Reads for one migration in a round, so that it does not delay the others.
const ROUND_READS_MAX: usize = 32;
const CONCURRENCY_MAX: usize = 8;
/// The next scan waits for this multiple of the last one's time for each known migration, so scans cost the leader little.
const SCAN_REST_FACTOR: u32 = 50;
const OPEN_SCAN_REST_MAX: Duration = Duration::from_mins(1);
/// An operator may enable an enrollment, and leave the mapping disabled.
const REREAD_INTERVAL: Duration = Duration::from_mins(5);
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// An ended migration is looked after for this long after each question about it.
const INTEREST: Duration = Duration::from_mins(10);
/// Before anybody asks, a new leader looks at the migrations that have ended within this time, or raise a condition.
const RECENT_MS: u64 = 7 * 86_400_000;
/// An operator's command waits this long for new reads. It trusts the earlier reads of the other members.
const COMMAND_WAIT_MAX: Duration = Duration::from_secs(3);

pub struct RevokedMembers {
    term: Arc<Term>,
    ids: RegistrationIds,
    verifier: Verifier,
    by_migration: Mutex<BTreeMap<MigrationNo, Disabled>>,
}

/// The disabled members of one migration. All times are monotonic.
#[derive(Default)]
struct Disabled {
    members: BTreeMap<DeviceId, (Seat, Option<Reading>)>,
    /// The revision of the directory that the last scan has read.
    scanned: Option<Revision>,
    scan_due: Duration,
    asked_at: Duration,
    /// Set while the migration would end without its revoked members: their number, and the time after which each
    /// needs a read.
    ending: Option<(u64, Duration)>,
}

#[derive(Clone, Copy)]
struct Reading {
    epoch: Epoch,
    /// `None` if the read has failed.
    is_disabled: Option<bool>,
    at: Duration,
}

/// A migration whose counts omit its revoked members.
pub struct WithoutRevoked<'m> {
    pub migration: Cow<'m, Migration>,
    pub revoked: u64,
    /// False until this leader has looked at each disabled member.
    pub is_checked: bool,
}

/// A pending member or a straggler whose mapping is disabled.
struct Candidate {
    device: DeviceId,
    seat: Seat,
    mapping: Mapping,
    /// Set for a straggler.
    outcome: Option<MemberOutcome>,
    /// The last read of its enrollment, unless the mapping has changed since.
    reading: Option<Reading>,
}

impl Candidate {
    fn find(
        snapshot: &Snapshot,
        migration: &Migration,
        device: &DeviceId,
        seat: Seat,
    ) -> Result<Option<Self>, RowDamage> {
        let Some(mapping) = snapshot.device(device)? else { return Ok(None) };
        if mapping.status != Status::Disabled || !has_dps(snapshot, device, &mapping) {
            return Ok(None);
        }
        let outcome = snapshot.member_outcome(migration.head.no, device)?;
        let is_outstanding =
            migration.is_pending(&mapping) || outcome.is_some_and(MemberOutcome::is_straggler);
        Ok(is_outstanding.then(|| Self { device: device.clone(), seat, mapping, outcome, reading: None }))
    }

    fn is_revoked(&self) -> bool {
        self.reading.is_some_and(|reading| reading.is_disabled == Some(true))
    }

    fn is_read_since(&self, time: Duration) -> bool {
        self.reading.is_some_and(|reading| reading.at >= time)
    }
}

impl RevokedMembers {
    pub fn new(term: Arc<Term>, ids: RegistrationIds, verifier: Verifier) -> Self {
        Self { term, ids, verifier, by_migration: Mutex::default() }
    }

    /// `migration` must be that of `snapshot`.
    pub fn omit<'m>(&self, snapshot: &Snapshot, migration: &'m Migration) -> WithoutRevoked<'m> {
        let is_scanned =
            self.by_migration.lock().get(&migration.head.no).is_some_and(|found| found.scanned.is_some());
        let mut result = WithoutRevoked {
            migration: Cow::Borrowed(migration),
            revoked: 0,
            is_checked: is_scanned || !migration.has_outstanding(),
        };
        for candidate in self.candidates(snapshot, migration) {
            result.is_checked &= candidate.reading.is_some();
            if !candidate.is_revoked() {
                continue;
            }
            result.revoked += 1;
            match candidate.outcome {
                Some(outcome) => result.migration.to_mut().omit_straggler(candidate.seat, outcome),
                None => result.migration.to_mut().omit_member(&candidate.mapping),
            }
        }
        result
    }

    pub fn contains(&self, device: &DeviceId, epoch: Epoch) -> bool {
        let by_migration = self.by_migration.lock();
        let mut readings = by_migration.values().filter_map(|found| found.members.get(device)?.1);
        readings.any(|reading| reading.epoch == epoch && reading.is_disabled == Some(true))
    }

    /// Keeps the answer about a migration current for a while, even if it has ended.
    pub fn note_question(&self, no: MigrationNo) {
        self.by_migration.lock().entry(no).or_default().asked_at = self.term.clock.monotonic();
    }

    /// Records a read of a disabled member's enrollment that began at the monotonic time `at`.
    pub fn record(
        &self,
        no: MigrationNo,
        device: &DeviceId,
        epoch: Epoch,
        is_disabled: Option<bool>,
        at: Duration,
    ) {
        if let Some(found) = self.by_migration.lock().get_mut(&no)
            && let Some((_, reading)) = found.members.get_mut(device)
            && reading.is_none_or(|earlier| earlier.at <= at)
        {
            *reading = Some(Reading { epoch, is_disabled, at });
        }
    }

    /// Returns true once each revoked member has had a read, at least `delay` after only these `revoked` were left.
    ///
    /// An earlier read could miss that an operator has enabled the enrollment again.
    pub fn is_confirmed(
        &self,
        snapshot: &Snapshot,
        migration: &Migration,
        revoked: u64,
        delay: Duration,
    ) -> bool {
        let since = {
            let mut by_migration = self.by_migration.lock();
            let ending = &mut by_migration.entry(migration.head.no).or_default().ending;
            ending.take_if(|(count, _)| *count != revoked);
            ending.get_or_insert((revoked, self.term.clock.monotonic() + delay)).1
        };
        let candidates = self.candidates(snapshot, migration);
        candidates.iter().all(|candidate| !candidate.is_revoked() || candidate.is_read_since(since))
    }

    /// Discards the progress of [`Self::is_confirmed`], because the migration waits for something else again.
    pub fn postpone_end(&self, no: MigrationNo) {
        if let Some(found) = self.by_migration.lock().get_mut(&no) {
            found.ending = None;
        }
    }

    /// Looks again, and counts the revoked members that an operator's completion would leave behind.
    pub async fn recount(&self, no: MigrationNo) -> u64 {
        self.scan(no).await;
        let snapshot = self.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(no) else { return 0 };
        let mut candidates = self.candidates(&snapshot, migration);
        candidates.sort_by_key(|candidate| candidate.reading.map(|reading| reading.at));
        let reads = self.read_all(no, candidates, Priority::Urgent);
        let _is_late = tokio::time::timeout(COMMAND_WAIT_MAX, reads).await;

        let snapshot = self.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(no) else { return 0 };
        migration.pending() - self.omit(&snapshot, migration).migration.pending()
    }

    /// Never returns.
    pub async fn run(&self) {
        tokio::join!(biased; self.watch_enrollments(), self.watch_identities());
    }

    async fn watch_enrollments(&self) {
        loop {
            for no in self.watched_migrations() {
                if self.is_scan_due(no) {
                    self.scan(no).await;
                }
                self.read_all(no, self.due_reads(no), Priority::Spare).await;
            }
            self.term.clock.idle(ROUND_INTERVAL).await;
        }
    }

    fn watched_migrations(&self) -> Vec<MigrationNo> {
        let snapshot = self.term.directory.newest();
        let now = self.term.clock.monotonic();
        let mut by_migration = self.by_migration.lock();
        by_migration.retain(|no, _| snapshot.migrations().get(*no).is_some_and(Migration::has_outstanding));
        let mut watched = Vec::new();
        for migration in snapshot.migrations().iter().filter(|migration| migration.has_outstanding()) {
            let no = migration.head.no;
            let is_shown = migration.is_recent(self.term.clock.now_ms(), RECENT_MS)
                || migration.unreachable_stragglers() > 0;
            if !migration.head.phase.is_terminal() || (is_shown && !by_migration.contains_key(&no)) {
                by_migration.entry(no).or_default().asked_at = now;
            }
            if by_migration.get(&no).is_some_and(|found| now < found.asked_at + INTEREST) {
                watched.push(no);
            }
        }
        watched
    }

    fn is_scan_due(&self, no: MigrationNo) -> bool {
        let revision = self.term.directory.newest().revision();
        let now = self.term.clock.monotonic();
        self.by_migration
            .lock()
            .get(&no)
            .is_some_and(|found| found.scanned != Some(revision) && found.scan_due <= now)
    }

    async fn scan(&self, no: MigrationNo) {
        let snapshot = self.term.directory.newest();
        let started_at = self.term.clock.monotonic();
        let mut members = BTreeMap::new();
        for chunk in 0..snapshot.migrations().get(no).map_or(0, |migration| migration.head.chunks) {
            let snapshot = snapshot.clone();
            match scan_pool::run(move || disabled_in(&snapshot, no, ChunkNo(chunk))).await {
                Ok(Ok(found)) => members.extend(found.into_iter().take(DISABLED_MAX - members.len())),
                Ok(Err(damage)) => tracing::error!(%damage, "a chunk of members cannot be read"),
                Err(_) => return,
            }
        }
        let now = self.term.clock.monotonic();
        let mut by_migration = self.by_migration.lock();
        let rest = now.saturating_sub(started_at) * SCAN_REST_FACTOR * by_migration.len() as u32;
        let is_open = snapshot.migrations().open().any(|migration| migration.head.no == no);
        let found = by_migration.entry(no).or_default();
        // A command's scan can overtake that of a round.
        if found.scanned > Some(snapshot.revision()) {
            return;
        }
        let with_reading = |(device, seat)| {
            let reading = found.members.get(&device).and_then(|(_, reading)| *reading);
            (device, (seat, reading))
        };
        found.members = members.into_iter().map(with_reading).collect();
        found.scanned = Some(snapshot.revision());
        found.scan_due = now + rest.min(if is_open { OPEN_SCAN_REST_MAX } else { INTEREST });
    }

    /// Returns the members of the last scan that are still disabled and outstanding.
    fn candidates(&self, snapshot: &Snapshot, migration: &Migration) -> Vec<Candidate> {
        let by_migration = self.by_migration.lock();
        let members = by_migration.get(&migration.head.no).into_iter().flat_map(|found| &found.members);
        let current = members.filter_map(|(device, (seat, reading))| {
            let candidate = Candidate::find(snapshot, migration, device, *seat).ok()??;
            let reading = reading.filter(|reading| reading.epoch == candidate.mapping.epoch);
            Some(Candidate { reading, ..candidate })
        });
        current.collect()
    }

    fn due_reads(&self, no: MigrationNo) -> Vec<Candidate> {
        let snapshot = self.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(no) else { return Vec::new() };
        let now = self.term.clock.monotonic();
        let ending = self.by_migration.lock().get(&no).and_then(|found| found.ending);
        let is_due = |candidate: &Candidate| {
            let Some(reading) = candidate.reading else { return true };
            if reading.is_disabled.is_none() {
                return reading.at + RETRY_DELAY <= now;
            }
            if ending.is_some_and(|(_, since)| reading.at < since && since <= now) {
                return true;
            }
            // Thousands of revoked members must not slow the others.
            reading.at + REREAD_INTERVAL <= now
                && candidate.mapping.scope.is_some_and(|scope| grant_polls(&self.term, scope, 1).0 == 1)
        };
        let mut candidates = self.candidates(&snapshot, migration);
        candidates.sort_by_key(|candidate| candidate.reading.map(|reading| reading.at));
        candidates.into_iter().filter(is_due).take(ROUND_READS_MAX).collect()
    }

    async fn read_all(&self, no: MigrationNo, candidates: Vec<Candidate>, priority: Priority) {
        let reads = stream::iter(candidates).map(|Candidate { device, mapping, .. }| async move {
            let at = self.term.clock.monotonic();
            match self.is_enrollment_disabled(&device, mapping.epoch, priority).await {
                // A busy scope says nothing about the enrollment, so the earlier read stands.
                Err(QueryError {
                    cause: FailureCause::BudgetSpent { .. } | FailureCause::Throttled { .. },
                    ..
                }) => {}
                result => self.record(no, &device, mapping.epoch, result.ok(), at),
            }
        });
        reads.buffer_unordered(CONCURRENCY_MAX).count().await;
    }

    async fn is_enrollment_disabled(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        priority: Priority,
    ) -> QueryResult<bool> {
        let query = self.ids.device_query(VerifyTrigger::Poll, device, epoch)?;
        let record = self.ids.find_enrollment(&query.scope, device, &query.registration, priority).await?;
        Ok(record.is_some_and(|record| record.state == ObservedRegistration::Disabled))
    }
}

fn disabled_in(
    snapshot: &Snapshot,
    no: MigrationNo,
    chunk: ChunkNo,
) -> Result<Vec<(DeviceId, Seat)>, RowDamage> {
    let Some((migration, chunk)) = snapshot.migrations().get(no).zip(snapshot.chunk(no, chunk)?) else {
        return Ok(Vec::new());
    };
    let mut found = Vec::new();
    for (device, wave) in chunk.members {
        let seat = Seat { wave, source: chunk.source, target: chunk.target };
        if Candidate::find(snapshot, migration, &device, seat)?.is_some() {
            found.push((device, seat));
        }
    }
    Ok(found)
}
