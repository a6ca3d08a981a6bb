//! Follows the members of a handover that do not use DPS. The operator gives each of them its new host name.
//!
//! One query of the destination covers 100 members, and a connection there makes the leader read both hubs. A query
//! can lag, and shows neither a sleeping device nor its old identity. The members are therefore also read in turn.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Migration, Mode, Phase};
use berth_core::reconcile::{VerifyTrigger, expected_move};
use berth_core::{Backoff, HubNo, MigrationNo};
use berth_reconcile::{Finding, Leader, feature_level, has_dps};
use tokio::task::JoinSet;

use crate::member::signs::{HubAnswer, HubRow, QUERY_DEVICES_MAX, query_rows};
use crate::members::{MemberRow, member_rows};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between passes. It doubles while no member moves.
const PASS_INTERVALS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
/// A pass gives turns until this many have found no move. Each twin read counts as one of the hub's daily messages.
const IDLE_TURNS_MAX: usize = 5;
/// Attempts to get the budget for one query.
const QUERY_ATTEMPTS_MAX: usize = 4;

/// Runs one task for each phase of each such handover. Never returns.
pub async fn follow_members(leader: Arc<Leader>) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeSet::new();
    loop {
        while let Some(Ok(ended)) = tasks.try_join_next() {
            running.remove(&ended);
        }
        for migration in leader.term.directory.newest().migrations().open() {
            let head = &migration.head;
            let is_moving =
                matches!(head.phase, Phase::Moving | Phase::Paused | Phase::Settling | Phase::RollingBack);
            if is_moving
                && migration.spec.mode == Mode::Handover
                && head.without_lever > 0
                && running.insert((head.no, head.phase))
            {
                let follower = Follower {
                    leader: Arc::clone(&leader),
                    no: head.no,
                    phase: head.phase,
                    next_turn: (0, 0),
                };
                tasks.spawn(follower.run());
            }
        }
        leader.term.clock.idle(POLL_INTERVAL).await;
    }
}

struct Follower {
    leader: Arc<Leader>,
    no: MigrationNo,
    phase: Phase,
    /// The chunk and the position from which the next pass gives turns.
    next_turn: (u32, usize),
}

impl Follower {
    async fn run(mut self) -> (MigrationNo, Phase) {
        let mut intervals = PASS_INTERVALS;
        while let Some(chunks) = self.count_chunks() {
            if self.pass(chunks).await {
                intervals = PASS_INTERVALS;
            }
            let clock = &self.leader.term.clock;
            let due = clock.monotonic() + intervals.next_delay();
            while clock.monotonic() < due && self.count_chunks().is_some() {
                clock.idle(POLL_INTERVAL).await;
            }
        }
        (self.no, self.phase)
    }

    /// Returns `None` once the migration has left the phase.
    fn count_chunks(&self) -> Option<u32> {
        let snapshot = self.leader.term.directory.newest();
        let Migration { head, .. } = snapshot.migrations().get(self.no)?;
        (head.phase == self.phase).then_some(head.chunks)
    }

    /// Returns true if a member has moved.
    async fn pass(&mut self, chunks: u32) -> bool {
        let mut idle_turns = 0;
        let mut has_moved = false;
        for chunk in 0..chunks {
            tokio::task::yield_now().await;
            let Some((destination, members)) = self.waiting_members(chunk).await else { continue };
            let mut signs = Vec::new().into_iter();
            for (index, member) in members.iter().enumerate() {
                if signs.len() == 0 {
                    signs = self.query(destination, &members[index..]).await.into_iter();
                }
                let is_connected = signs.next() == Some(HubRow::Connected);

                let has_turn = (chunk, member.position) >= self.next_turn && idle_turns < IDLE_TURNS_MAX;
                if !is_connected && !has_turn {
                    continue;
                }
                let result = self
                    .leader
                    .verifier
                    .verify_without_dps(VerifyTrigger::Move, &member.device, &member.mapping)
                    .await;
                if result.is_ok_and(|verification| verification.finding == Finding::Changed) {
                    has_moved = true;
                } else if !is_connected {
                    idle_turns += 1;
                    self.next_turn = (chunk, member.position + 1);
                }
            }
        }
        if idle_turns < IDLE_TURNS_MAX {
            self.next_turn = (0, 0);
        }
        has_moved
    }

    /// Returns the members of a chunk that have yet to move, with their destination, if Berth can read that hub.
    async fn waiting_members(&self, chunk: u32) -> Option<(HubNo, Vec<MemberRow>)> {
        self.count_chunks()?;
        let snapshot = self.leader.term.directory.newest();
        let expected =
            |row: &MemberRow| expected_move(snapshot.migrations(), &row.mapping, feature_level(&snapshot));
        // The worker of each scope logs a damaged chunk.
        let mut members = Vec::from_iter(member_rows(&snapshot, self.no, chunk, 0).flatten());
        members.retain(|row| !has_dps(&snapshot, &row.device, &row.mapping) && expected(row).is_some());
        let (destination, _) = expected(members.first()?)?;
        self.leader.term.azure.check_credential(snapshot.topology().hub(destination)?).await.ok()?;
        Some((destination, members))
    }

    /// Returns the rows of the first members. After a failure, they show no sign.
    async fn query(&self, hub: HubNo, members: &[MemberRow]) -> Vec<HubRow> {
        let term = &self.leader.term;
        let devices = Vec::from_iter(members.iter().take(QUERY_DEVICES_MAX).map(|member| &member.device));
        for _ in 0..QUERY_ATTEMPTS_MAX {
            match query_rows(term, hub, &devices).await {
                HubAnswer::Rows(rows) => return rows,
                HubAnswer::NoBudget(wait) => term.clock.sleep(wait).await,
                HubAnswer::Failed => break,
            }
        }
        vec![HubRow::Absent; devices.len()]
    }
}
