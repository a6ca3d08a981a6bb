//! Queries the hubs about the members that wait. A query never confirms a move. It only makes a member due.
//!
//! A member that should move soon is queried every few seconds for a minute. The polling pass queries all others.
//!
//! A hub can show a connection before DPS shows the registration, so a new connection causes a second check.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use berth_core::HubNo;
use berth_core::hop::Health;
use berth_core::member_check::{KnownHubs, MoveState};
use berth_core::reconcile::DPS_LAG_MS;
use berth_reconcile::{HubRow, QUERY_DEVICES_MAX, millis};

use super::Context;
use super::blocked::BlockedMembers;
use super::mover::Mover;
use super::pass::MemberPass;
use super::select::BATCH_MAX;
use crate::member::signs::{HubAnswer, query_rows};
use crate::members::PendingMember;
use crate::nudge::NudgeNeed;
use crate::status::quota_waits::Quota;

const RECENT_INTERVAL_MS: u64 = 3_000;
const RECENT_FOR_MS: u64 = 60_000;
/// Maximum recent members, and maximum second checks. The passes cover any others.
const RECENT_MAX: usize = 10_000;
/// Maximum queries for recent members before the passes get their turn.
const QUERIES_PER_ROUND_MAX: usize = 10;
/// After a failed query, the members of that hub are checked in DPS for this long.
const UNQUERIED_FOR_MS: u64 = 30_000;

#[derive(Default)]
pub(super) struct Watch {
    /// Ordered by the time of the next query.
    recent: VecDeque<Recent>,
    /// The members that have just connected to their destination, each with the time of its second check.
    connected: VecDeque<(u64, PendingMember)>,
    /// The time at which a hub's budget allows the next query.
    not_before_ms: u64,
    /// True if the last query was for recent members, and false if it was for the polling pass.
    pub(super) has_asked_last: bool,
    /// The hubs whose last query has failed, with its time.
    pub(super) failures: BTreeMap<HubNo, u64>,
}

struct Recent {
    member: PendingMember,
    ask_at_ms: u64,
    until_ms: u64,
    /// An answered nudge has made the member due.
    has_answered: bool,
}

/// The result of one query about a list of members.
#[derive(Default)]
struct Queried {
    changed: Vec<PendingMember>,
    /// The members that the query could not include, in their original order.
    skipped: Vec<PendingMember>,
}

impl Watch {
    pub(super) fn next_work_ms(&self) -> Option<u64> {
        let second_check_ms = self.connected.front().map(|(at_ms, _)| *at_ms);
        self.next_query_ms().into_iter().chain(second_check_ms).min()
    }

    fn next_query_ms(&self) -> Option<u64> {
        Some(self.recent.front()?.ask_at_ms.max(self.not_before_ms))
    }

    pub(super) fn unqueried_hubs(&self, hubs: &KnownHubs, now_ms: u64) -> BTreeSet<HubNo> {
        let failed = self.failures.iter().filter(|(_, at_ms)| now_ms < **at_ms + UNQUERIED_FOR_MS);
        let silent = hubs.iter().filter(|(_, hub)| hub.health == Health::Unresponsive);
        failed.map(|(no, _)| *no).chain(silent.map(|(no, _)| *no)).collect()
    }
}

impl Mover {
    pub(super) fn start_watching(&mut self, member: PendingMember) {
        if self.marks.get(&member).is_watched || self.watch.recent.len() >= RECENT_MAX {
            return;
        }
        self.marks.update(&member, |mark| mark.is_watched = true);
        let now_ms = self.context.now_ms();
        let recent = Recent {
            member,
            ask_at_ms: now_ms + RECENT_INTERVAL_MS,
            until_ms: now_ms + RECENT_FOR_MS,
            has_answered: false,
        };
        self.watch.recent.push_back(recent);
    }

    /// Runs the scheduled queries of recent members, and checks those that are due. Returns false if none ran.
    pub(super) async fn watch_recent(&mut self) -> bool {
        let now_ms = self.context.now_ms();
        let mut due = Vec::new();
        let mut handled = Vec::new();
        for _ in 0..QUERIES_PER_ROUND_MAX {
            let entries = self.pop_recent(now_ms);
            if entries.is_empty() {
                break;
            }
            let members = entries.iter().map(|recent| recent.member.clone());
            let (already_due, waiting) = members.partition::<Vec<_>, _>(|member| self.marks.is_due(member));
            let Queried { changed, skipped } = self.query(waiting, true).await;
            due.extend(already_due.into_iter().chain(changed));
            let is_skipped =
                |recent: &Recent| skipped.iter().any(|member| member.device == recent.member.device);
            let (postponed, done) = entries.into_iter().partition::<Vec<_>, _>(is_skipped);
            // Skipped members return to the front of the queue, in their order.
            for recent in postponed.into_iter().rev() {
                self.watch.recent.push_front(recent);
            }
            handled.extend(done);
            if due.len() >= BATCH_MAX {
                break;
            }
        }
        let has_worked = !handled.is_empty();
        // The passes report blocked members.
        self.check(due, &mut BlockedMembers::default()).await;
        for recent in handled {
            self.continue_watching(recent);
        }
        has_worked
    }

    /// Checks the connected members that still wait after the lag of DPS. Returns false if there were none.
    pub(super) async fn check_connected(&mut self) -> bool {
        let now_ms = self.context.now_ms();
        let connected = &mut self.watch.connected;
        let count = connected.iter().take(BATCH_MAX).take_while(|(at_ms, _)| *at_ms <= now_ms).count();
        let mut due = Vec::from_iter(connected.drain(..count).map(|(_, member)| member));
        due.retain_mut(|member| self.refresh(member));
        if !due.is_empty() {
            self.check(due, &mut BlockedMembers::default()).await;
        }
        count > 0
    }

    /// Updates a member's state. Returns false unless it is still instructed, and waits at the same epoch.
    pub(super) fn refresh(&self, member: &mut PendingMember) -> bool {
        let snapshot = self.context.term.directory.newest();
        let mapping = snapshot.device(&member.device).ok().flatten();
        let mapping = mapping.filter(|mapping| mapping.epoch == member.epoch);
        let state = mapping.and_then(|mapping| MoveState::pending(snapshot.migrations(), &mapping));
        let Some(state) = state else { return false };
        member.state = state;
        state.is_instructed && !state.is_retired
    }

    /// Takes the members for one query, in their current state. Drops those that no longer need one.
    fn pop_recent(&mut self, now_ms: u64) -> Vec<Recent> {
        let mut entries = Vec::new();
        while entries.len() < QUERY_DEVICES_MAX
            && self.watch.next_query_ms().is_some_and(|at_ms| at_ms <= now_ms)
            && let Some(mut recent) = self.watch.recent.pop_front()
        {
            let member = &mut recent.member;
            if !self.refresh(member) {
                self.marks.update(member, |mark| mark.is_watched = false);
                continue;
            }
            if !recent.has_answered && self.context.moves.nudges.has_answered(&member.device, member.epoch) {
                recent.has_answered = true;
                self.marks.wake(member);
            }
            entries.push(recent);
        }
        entries.sort_by_key(|recent| recent.member.state.arrival_hub());
        entries
    }

    fn continue_watching(&mut self, recent: Recent) {
        let now_ms = self.context.now_ms();
        // If the hub cannot be queried, watching the member would cost a DPS call each time.
        if now_ms >= recent.until_ms || self.marks.is_unqueried(&recent.member) {
            self.marks.update(&recent.member, |mark| mark.is_watched = false);
        } else {
            self.watch.recent.push_back(Recent { ask_at_ms: now_ms + RECENT_INTERVAL_MS, ..recent });
        }
    }

    /// Queries the waiting members of the polling pass's batch. Returns the members that are due.
    pub(super) async fn query_waiting(
        &mut self,
        members: Vec<PendingMember>,
        pass: &mut MemberPass,
    ) -> Vec<PendingMember> {
        let (mut due, waiting) =
            members.into_iter().partition::<Vec<_>, _>(|member| self.marks.is_due(member));
        let Queried { changed, skipped } = self.query(waiting, false).await;
        if let Some(first) = skipped.first() {
            pass.rewind(first);
            pass.not_before_ms = pass.not_before_ms.max(self.watch.not_before_ms);
            // The pass will reach these members again.
            due.retain(|member| member.position < first.position);
        }
        due.extend(changed);
        due
    }

    /// Sends one query to the destination of the first member.
    async fn query(&mut self, members: Vec<PendingMember>, is_recent: bool) -> Queried {
        let Some(hub) = members.first().map(|first| first.state.arrival_hub()) else {
            return Queried::default();
        };
        let count = members.iter().take_while(|member| member.state.arrival_hub() == hub).count();
        let devices = Vec::from_iter(members.iter().take(count).map(|member| &member.device));
        let Context { term, moves, .. } = &*self.context;
        let rows = match query_rows(term, hub, &devices).await {
            HubAnswer::Rows(rows) => rows,
            HubAnswer::NoBudget(wait) => {
                moves.quota_waits.record(self.migration.no, Quota::Queries(hub));
                self.watch.not_before_ms = self.context.now_ms() + millis(wait);
                return Queried { changed: Vec::new(), skipped: members };
            }
            HubAnswer::Failed => {
                self.watch.failures.insert(hub, self.context.now_ms());
                self.marks.unqueried_hubs.insert(hub);
                return Queried { changed: Vec::new(), skipped: members };
            }
        };
        self.watch.failures.remove(&hub);
        self.watch.has_asked_last = is_recent;
        let mut members = members.into_iter();
        let mut changed = Vec::new();
        let mut unchanged = Vec::new();
        // The rows cover only the first members. The others stay in `members`, and are skipped.
        for (row, member) in rows.into_iter().zip(members.by_ref()) {
            if row == self.marks.get(&member).row {
                unchanged.push(member);
            } else {
                self.marks.update(&member, |mark| mark.row = row);
                self.marks.wake(&member);
                let is_ahead = row == HubRow::Connected && member.state.hub != hub;
                if is_ahead && self.watch.connected.len() < RECENT_MAX {
                    self.watch.connected.push_back((self.context.now_ms() + DPS_LAG_MS, member.clone()));
                }
                changed.push(member);
            }
        }
        self.repeat_nudges(unchanged).await;
        Queried { changed, skipped: members.collect() }
    }

    /// Nudges the members whose next nudge is due. A repeated nudge needs a sign that the device is connected.
    async fn repeat_nudges(&mut self, members: Vec<PendingMember>) {
        let mut to_nudge = Vec::new();
        let mut if_connected = BTreeMap::<HubNo, Vec<_>>::new();
        for member in members {
            let Some(is_directed) = self.marks.get(&member).nudge_is_directed else { continue };
            let Some(request) = self.context.nudge_request(&member, is_directed) else { continue };
            match self.context.moves.nudges.need(&request) {
                NudgeNeed::Unsent => to_nudge.push((member, request)),
                // The leader forgets the nudges of a large fleet.
                NudgeNeed::Repeat | NudgeNeed::Unknown => {
                    if_connected.entry(request.hub).or_default().push((member, request))
                }
                NudgeNeed::None => {}
            }
        }
        for (hub, candidates) in if_connected {
            if self.hubs.get(&hub).is_some_and(|hub| hub.health == Health::Unresponsive) {
                continue;
            }
            let devices = Vec::from_iter(candidates.iter().map(|(member, _)| &member.device));
            if let HubAnswer::Rows(rows) = query_rows(&self.context.term, hub, &devices).await {
                let connected = candidates.into_iter().zip(rows).filter(|(_, row)| *row == HubRow::Connected);
                to_nudge.extend(connected.map(|(candidate, _)| candidate));
            }
        }
        for (member, request) in to_nudge {
            self.context.start_nudge(request);
            self.start_watching(member);
        }
    }
}
