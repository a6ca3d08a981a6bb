//! Follows the members of a handover or a rollback that do not use DPS. The operator gives each of them its new host name.
//!
//! One query covers 100 members, and a connection at the other hub makes the leader read both hubs. A query can lag,
//! and shows neither a sleeping device nor its old identity. The members are therefore also read in turn.
//!
//! A rollback or a completion can overtake a device that was just reconfigured. The queries go on, and list it as drift.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Migration, Mode, Phase};
use berth_core::reconcile::{DriftSide, VerifyTrigger, expected_move};
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{Backoff, ChunkNo, DeviceId, HubNo, Mapping, MigrationNo};
use berth_edge::tasks::{Task, Tasks};
use berth_reconcile::{DriftAspect, Finding, HubRow, Leader, QUERY_DEVICES_MAX, Term, has_dps};
use berth_store::machine::Snapshot;
use tokio::task::AbortHandle;

use crate::member::signs::{HubAnswer, query_rows};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The interval between passes. It doubles while no member moves.
const PASS_INTERVALS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
/// Time after a migration's end during which its target is queried.
const WATCHED_FOR_MS: u64 = 3_600_000;
/// A pass gives turns until this many have found no move. Each twin read counts as one of the hub's daily messages.
const IDLE_TURNS_MAX: usize = 5;
/// Attempts to get the budget for one query.
const QUERY_ATTEMPTS_MAX: usize = 4;

/// Runs one task for each phase of each such migration.
pub async fn follow_members(leader: Arc<Leader>) -> ! {
    let mut tasks = Tasks::new(leader.term.raft.panics());
    let mut running = BTreeMap::<_, AbortHandle>::new();
    loop {
        running.retain(|_, task| !task.is_finished());
        for migration in leader.term.directory.newest().migrations().iter() {
            let no = migration.head.no;
            let phase = migration.head.phase;
            if is_watched(migration, leader.term.clock.now_ms()) {
                let watch = move |leader| {
                    Watcher {
                        leader,
                        no,
                        phase,
                        next_turn: (0, 0),
                        idle_turns: 0,
                        chunks_with_dps: BTreeSet::new(),
                    }
                    .run()
                };
                running.entry((no, phase)).or_insert_with(|| {
                    tasks.spawn("move-without-dps", Task::restartable(Arc::clone(&leader), watch))
                });
            }
        }
        leader.term.clock.idle(POLL_INTERVAL).await;
    }
}

fn is_watched(migration: &Migration, now_ms: u64) -> bool {
    let head = &migration.head;
    let may_have_members = match migration.spec.mode {
        Mode::Handover => head.without_lever > 0,
        // A cut-over does not count such members.
        Mode::CutOver => head.phase.is_undone(),
    };
    may_have_members
        && (head.released > 0 || head.phase == Phase::RollingBack)
        && migration.is_recent(now_ms, WATCHED_FOR_MS)
}

/// Qualifies the count of a handover's rollback. A sleeping device that has moved looks like a revoked one.
pub fn unseen_moves(term: &Term, migration: &Migration) -> Option<Risk> {
    let applies = migration.spec.mode == Mode::Handover
        && migration.head.phase == Phase::RolledBack
        && is_watched(migration, term.clock.now_ms());
    let text = "a device without DPS counts as returned unless Berth has seen it at the target; give each device \
        that you have moved the source's host name, and enable it there unless it is revoked";
    applies.then(|| Risk::new(RiskKind::NotChecked, text.to_owned()))
}

/// Names the devices without DPS that a rollback has mapped to its source, and that still use its target.
pub fn still_at_target(term: &Term, snapshot: &Snapshot, migration: &Migration) -> Option<Risk> {
    if !matches!(migration.head.phase, Phase::RollingBack | Phase::RolledBack) {
        return None;
    }
    let number = |side: &DriftSide| Some(snapshot.topology().hub_named(side.hub.as_ref()?)?.no);
    let pairs = BTreeSet::from_iter(migration.hub_pairs());
    let listed = term.drifts.recorded_devices(|_, drift| {
        drift.is_elsewhere()
            && number(&drift.ours).zip(number(&drift.theirs)).is_some_and(|pair| pairs.contains(&pair))
    });
    let mut affected = Affected::default();
    for device in listed {
        if matches!(snapshot.device(&device), Ok(Some(mapping)) if !has_dps(snapshot, &device, &mapping)) {
            affected.add(device.as_str());
        }
    }
    let advice = "lookups name the source, but devices without DPS are still at the target; give them the source's host \
        name, and see `berth reconcile drift --class wrong-hub`";
    affected.advice = Some(advice.to_owned());
    (affected.devices > 0).then(|| affected.into_risk(RiskKind::LeftBehind))
}

struct Watcher {
    leader: Arc<Leader>,
    no: MigrationNo,
    phase: Phase,
    /// The place from which the turns continue.
    next_turn: (u32, usize),
    /// The turns of this pass that have found no move.
    idle_turns: usize,
    /// The chunks whose members all use DPS. Later passes skip them.
    chunks_with_dps: BTreeSet<u32>,
}

struct Watched {
    /// Its chunk, and its position there.
    place: (u32, usize),
    device: DeviceId,
    mapping: Mapping,
    /// The hub at which it may appear.
    other_hub: HubNo,
    /// Its mapping would follow it there.
    is_expected: bool,
}

impl Watcher {
    async fn run(mut self) {
        let mut intervals = PASS_INTERVALS;
        while let Some(chunks) = self.count_chunks() {
            for chunk in 0..chunks {
                if self.chunks_with_dps.contains(&chunk) {
                    continue;
                }
                let devices = self.devices_of(chunk).unwrap_or_default();
                for of_hub in devices.chunk_by(|a, b| a.other_hub == b.other_hub) {
                    if self.check(of_hub).await {
                        intervals = PASS_INTERVALS;
                    }
                }
                tokio::task::yield_now().await;
            }
            if std::mem::take(&mut self.idle_turns) < IDLE_TURNS_MAX {
                self.next_turn = (0, 0);
            }
            let clock = &self.leader.term.clock;
            let due = clock.monotonic() + intervals.next_delay();
            while clock.monotonic() < due && self.count_chunks().is_some() {
                clock.idle(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns `None` once the task must end.
    fn count_chunks(&self) -> Option<u32> {
        let snapshot = self.leader.term.directory.newest();
        let migration = snapshot.migrations().get(self.no)?;
        let goes_on =
            migration.head.phase == self.phase && is_watched(migration, self.leader.term.clock.now_ms());
        goes_on.then_some(migration.head.chunks)
    }

    /// Returns the devices of a chunk that may change hubs, ordered by their other hub. `worker` logs a damaged chunk.
    fn devices_of(&mut self, no: u32) -> Option<Vec<Watched>> {
        self.count_chunks()?;
        let term = &self.leader.term;
        let snapshot = term.directory.newest();
        let chunk = snapshot.chunk(self.no, ChunkNo(no)).ok()??;
        let mut devices = Vec::new();
        let mut all_use_dps = true;
        for (position, (device, _)) in chunk.members.into_iter().enumerate() {
            let stored = snapshot.device(&device);
            all_use_dps &= stored.is_ok();
            let Ok(Some(mapping)) = stored else { continue };
            if has_dps(&snapshot, &device, &mapping) {
                continue;
            }
            all_use_dps = false;
            if mapping.member.is_some_and(|member| member.migration != self.no) {
                continue;
            }
            let expected = expected_move(snapshot.migrations(), &mapping);
            let other_hub = match expected {
                Some((hub, _)) => hub,
                None if mapping.hub == Some(chunk.source)
                    && term.drifts.recorded(&device, DriftAspect::Main).is_none() =>
                {
                    chunk.target
                }
                None => continue,
            };
            devices.push(Watched {
                place: (no, position),
                device,
                mapping,
                other_hub,
                is_expected: expected.is_some(),
            });
        }
        if all_use_dps {
            self.chunks_with_dps.insert(no);
        }
        devices.sort_by_key(|watched| watched.other_hub);
        Some(devices)
    }

    /// Reads the devices that show a sign or have a turn. Returns true if one has moved.
    async fn check(&mut self, devices: &[Watched]) -> bool {
        let mut has_moved = false;
        let mut signs = Vec::new().into_iter();
        for (index, watched) in devices.iter().enumerate() {
            if signs.len() == 0 {
                let Some(rows) = self.query(watched.other_hub, &devices[index..]).await else { break };
                signs = rows.into_iter();
            }
            let is_connected = signs.next() == Some(HubRow::Connected);
            let has_turn =
                watched.is_expected && watched.place >= self.next_turn && self.idle_turns < IDLE_TURNS_MAX;
            if !is_connected && !has_turn {
                continue;
            }
            let trigger = if watched.is_expected { VerifyTrigger::Poll } else { VerifyTrigger::Background };
            let result =
                self.leader.verifier.verify_without_dps(trigger, &watched.device, &watched.mapping).await;
            if result.is_ok_and(|verification| verification.finding == Finding::Changed) {
                has_moved = true;
            } else if !is_connected {
                let (chunk, position) = watched.place;
                self.next_turn = (chunk, position + 1);
                self.idle_turns += 1;
            }
        }
        has_moved
    }

    /// Returns the rows of the first devices, or `None` without a credential. After a failure, the rows show no sign.
    async fn query(&self, no: HubNo, devices: &[Watched]) -> Option<Vec<HubRow>> {
        let term = &self.leader.term;
        let hub = term.directory.newest().topology().hub(no)?.clone();
        term.azure.check_credential(&hub).await.ok()?;
        let ids = Vec::from_iter(devices.iter().take(QUERY_DEVICES_MAX).map(|watched| &watched.device));
        for _ in 0..QUERY_ATTEMPTS_MAX {
            match query_rows(term, no, &ids).await {
                HubAnswer::Rows(rows) => return Some(rows),
                HubAnswer::NoBudget(wait) => term.clock.sleep(wait).await,
                HubAnswer::Failed => break,
            }
        }
        Some(vec![HubRow::Absent; ids.len()])
    }
}
