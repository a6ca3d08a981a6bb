//! The background task of one lost source. It first disables the old identities of closed members, and then restores twins.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Migration, TwinFate};
use berth_core::{BATCH_DEVICES_MAX, Backoff, DeviceId, Hub, MarkTwins, ScopeNo, Timestamp};
use berth_reconcile::Term;
use futures_util::{StreamExt, future, stream};

use super::census::{Census, ClosedMember, Closure, DueTwin};
use super::old_identity::{OldIdentity, close_old_identity};
use super::reopening::Reopenings;
use super::rests::Rests;
use super::sources::{LeftTwins, Report, Source};

pub(super) const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// A round starts no further device after this time, so that the next revocation waits no longer.
const ROUND_TIME_MAX: Duration = Duration::from_secs(10);
/// The time for deleted members in a round that twins have filled. A large restoration takes hours.
const LATER_TIME_MIN: Duration = Duration::from_secs(1);
/// The pause between two rounds is this multiple of the time of a census, so a large evacuation costs the leader little.
const PAUSE_FACTOR: u32 = 50;
const BUSY_PAUSE_MAX: Duration = Duration::from_secs(15);
const CONCURRENCY_MAX: usize = 8;
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_mins(10));
/// A revoked device may be connected, so its retries stay frequent.
const CLOSING_DELAYS: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(30));
/// While a hub refuses Berth, one twin in this time shows whether it still does.
const DENIED_INTERVAL: Duration = Duration::from_secs(30);

pub(super) struct Tender {
    twins: Arc<LeftTwins>,
    source: Source,
    report: Report,
    closings: Rests,
    /// The closed members whose old identities were left enabled.
    spared: Vec<DeviceId>,
    reopenings: Reopenings,
    restorations: Rests,
    /// The monotonic time until which the twins that a hub has refused get no attempt.
    denied_until: Duration,
    /// The twins that wait for a hub's daily messages. Each retry would cost a DPS call, so they share the refused twins' attempt.
    unpaid: HashSet<DeviceId>,
}

impl Tender {
    pub(super) fn new(twins: Arc<LeftTwins>, source: Source) -> Self {
        let (closings, restorations) = Default::default();
        Self {
            twins,
            source,
            report: Report::default(),
            closings,
            spared: Vec::new(),
            reopenings: Reopenings::default(),
            restorations,
            denied_until: Duration::ZERO,
            unpaid: HashSet::new(),
        }
    }

    pub(super) async fn run(mut self) {
        let term = Arc::clone(&self.twins.leader.term);
        loop {
            let started_at = term.clock.instant();
            let census = Census::take(&term, self.source.0, self.source.1).await;
            let mut pause =
                (term.clock.instant().duration_since(started_at) * PAUSE_FACTOR).max(ROUND_INTERVAL);
            let hub = term.directory.newest().topology().hub(self.source.1).cloned();
            if let (Ok(census), Some(hub)) = (census, hub) {
                if census.counts.of(TwinFate::is_open) > 0
                    || self.twins.leader.health.responds(hub.no) == Some(false)
                {
                    pause = pause.min(BUSY_PAUSE_MAX);
                }
                if self.run_round(census, &hub).await {
                    pause = ROUND_INTERVAL;
                }
                let deadline = term.clock.monotonic() + ROUND_TIME_MAX;
                self.reopenings.run(&self.twins.leader, &hub, &self.report.closed, deadline).await;
            }
            term.clock.idle(pause).await;
        }
    }

    /// Returns true if it has run out of time.
    async fn run_round(&mut self, census: Census, hub: &Hub) -> bool {
        let Census { counts, due, returned, closed: mut open, since, .. } = census;
        let leader = Arc::clone(&self.twins.leader);
        let mut closed = std::mem::take(&mut self.report.closed);
        // A revocation during another outage leaves a disabled mapping unchanged, and would go unnoticed.
        if leader.health.responds(hub.no) == Some(false) {
            self.spared.drain(..).for_each(|device| _ = closed.remove(&device));
        }
        let done = open.extract_if(.., |member| closed.get(&member.device) == Some(&member.epoch));
        self.report.closed = done.map(|member| (member.device, member.epoch)).collect();
        for member in &open {
            closed.remove(&member.device);
        }
        self.reopenings.extend(closed.into_keys().filter(|device| !self.report.closed.contains_key(device)));
        self.report.refusal = self.closings.keep(open.iter().map(|member| &member.device));
        let problem = self.restorations.keep(due.iter().map(|twin| &twin.device));
        self.report.problem = problem.map(|(device, problem)| format!("`{device}`: {problem}"));
        self.report.counts = counts;
        self.twins.reports.lock().insert(self.source, Arc::new(self.report.clone()));

        self.mark(TwinFate::Returned, returned).await;
        if due.is_empty() && open.is_empty() {
            return false;
        }
        leader.health.probe_if_due(hub).await;
        if leader.health.responds(hub.no) != Some(true) {
            self.closings = Rests::default();
            self.restorations = Rests::default();
            // The mark shows that a device has left its twin, even if it is back before the hub's next probe.
            let unmarked = due.into_iter().filter(|twin| twin.stored.is_none());
            self.mark(TwinFate::Waits, unmarked.map(|twin| twin.device).collect()).await;
            return false;
        }
        if leader.term.azure.write_delay().is_some() {
            return true;
        }
        let deadline = leader.term.clock.monotonic() + ROUND_TIME_MAX;
        // Old revocations are disabled at both hubs, so the newest go first.
        open.sort_by_key(|member| (member.cause, std::cmp::Reverse(member.revision)));
        // After an election, every member that was ever retired is read again. Twins must not wait for that.
        let later = open.split_off(open.partition_point(|member| member.cause < Closure::DeletedLater));
        self.close(hub, open, since, deadline).await;
        self.restore(due, deadline).await;
        let extended = deadline.max(leader.term.clock.monotonic() + LATER_TIME_MIN);
        self.close(hub, later, since, extended).await;
        leader.term.clock.monotonic() >= deadline
    }

    async fn mark(&self, fate: TwinFate, devices: Vec<DeviceId>) {
        for devices in devices.chunks(BATCH_DEVICES_MAX) {
            let marks = MarkTwins { hub: self.source.1, fate, devices: devices.to_vec() };
            // The next round repeats a proposal that fails.
            let _ = self.twins.restorer.mark(self.source.0, marks).await;
        }
    }

    async fn close(
        &mut self,
        hub: &Hub,
        mut members: Vec<ClosedMember>,
        since: Timestamp,
        deadline: Duration,
    ) {
        let leader = &*self.twins.leader;
        let clock = &leader.term.clock;
        members.retain(|member| self.closings.is_over(&member.device, member.epoch, clock.monotonic()));
        let close =
            async |member: ClosedMember| (close_old_identity(leader, hub, &member, since).await, member);
        let in_time = stream::iter(members).take_while(|_| future::ready(clock.monotonic() < deadline));
        let results: Vec<_> = in_time.map(close).buffer_unordered(CONCURRENCY_MAX).collect().await;
        for (result, ClosedMember { device, epoch, .. }) in results {
            match result {
                Ok(identity) => {
                    self.spared.extend((identity == OldIdentity::Spared).then(|| device.clone()));
                    self.report.closed.insert(device, epoch);
                }
                Err(error) if error.is_from_azure || !error.cause.is_temporary() => {
                    self.closings.add(device, epoch, error.problem, (clock.monotonic(), CLOSING_DELAYS));
                }
                Err(_) => {}
            }
        }
    }

    async fn restore(&mut self, mut due: Vec<DueTwin>, deadline: Duration) {
        let (twins, hub) = (&*self.twins, self.source.1);
        let term = &*twins.leader.term;
        let clock = &term.clock;
        let now = clock.monotonic();
        self.unpaid = due.iter().filter_map(|twin| self.unpaid.take(&twin.device)).collect();
        due.retain(|twin| self.restorations.is_over(&twin.device, twin.epoch, now));
        let is_denied =
            |twin: &mut DueTwin| twin.stored == Some(TwinFate::Denied) || self.unpaid.contains(&twin.device);
        let mut denied = Vec::from_iter(due.extract_if(.., is_denied));
        if !self.denied_until.is_zero() {
            denied.truncate(usize::from(now >= self.denied_until));
        }
        // An evacuation at one DPS instance must not delay the twins of another.
        let mut by_scope = BTreeMap::<_, Vec<_>>::new();
        due.into_iter().chain(denied).for_each(|twin| by_scope.entry(twin.scope).or_default().push(twin));
        let mut queues = stream::SelectAll::new();
        for (scope, due) in by_scope {
            queues.push(stream::iter(due).take_while(move |_| wait_for_turn(term, scope, deadline)).boxed());
        }
        let attempt = async |twin: DueTwin| (twins.restorer.restore(&twin.device, hub).await, twin);
        let results: Vec<_> = queues.map(attempt).buffer_unordered(CONCURRENCY_MAX).collect().await;
        for (result, DueTwin { device, epoch, stored, .. }) in results {
            let was_unpaid = self.unpaid.remove(&device);
            let problem = match result {
                Ok(Some(fate @ (TwinFate::Denied | TwinFate::NoAccess))) => {
                    self.denied_until = clock.monotonic() + DENIED_INTERVAL;
                    fate.obstacle().unwrap_or_default().to_owned()
                }
                Ok(Some(_)) => {
                    if stored == Some(TwinFate::Denied) || was_unpaid {
                        self.denied_until = Duration::ZERO;
                    }
                    continue;
                }
                Ok(None) => "DPS has it at no other hub".to_owned(),
                Err(error) if error.cause.is_closed_hub() => {
                    self.denied_until = clock.monotonic() + DENIED_INTERVAL;
                    self.unpaid.insert(device.clone());
                    error.problem
                }
                Err(error) => error.problem,
            };
            self.restorations.add(device, epoch, problem, (clock.monotonic(), RETRY_DELAYS));
        }
    }
}

/// Waits while an evacuation may need the budget of the DPS instance. Returns false at the deadline.
async fn wait_for_turn(term: &Term, scope: Option<ScopeNo>, deadline: Duration) -> bool {
    let is_evacuating = |migration: &Migration| {
        migration.spec.is_evacuation()
            && !migration.head.phase.is_undone()
            && !migration.pending_hubs().is_empty()
    };
    let snapshot = term.directory.newest();
    let has_evacuation = snapshot.migrations().open().any(is_evacuating);
    let scope = scope.and_then(|no| snapshot.topology().scope(no)).cloned();
    drop(snapshot);
    match scope {
        Some(scope) if has_evacuation => term.azure.dps_gate(&scope).wait_behind_moves(deadline).await,
        _ => term.clock.monotonic() < deadline,
    }
}
