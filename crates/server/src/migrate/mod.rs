//! The driver of migrations: on the leader, it carries out what comes next in each of them.
//!
//! What comes next is read off the directory ([`berth_core::migration::next`]), and what was done is written there. All
//! that is held here is where the driver was looking; whoever leads next looks again from the beginning.

mod arm;
mod attend;
mod back;
mod choose;
mod course;
mod follow;
mod hindered;
mod homes;
mod pace;
mod record;
mod rest;
mod settle;
mod stage;
mod traffic;
mod why;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Member, Migration, Next, next, next_unless_aborted};
use berth_core::{
    ChunkNo, Command, DeviceId, Mapping, MigrationNo, MigrationStep, Outcome, Proposal, Rejection, Revision,
    Timestamp, Verb,
};
use berth_proto::disk::REASON_BYTES_MAX;
use berth_proto::error::ApiError;
use berth_store::machine::{Machine, RowDamage, Snapshot};

pub use self::arm::Arm;
use self::choose::Walk;
pub use self::follow::Follower;
use self::rest::Step;
use self::settle::Rest;
pub(crate) use self::stage::{Arrival, Stager, Stuck};
pub use self::traffic::Turner;
use self::why::why;
use crate::directory::Directory;
use crate::raft::{Clock, RaftNode};

/// Who is told to have asked for what the driver does by itself.
pub(crate) const ACTOR: &str = "berth";
/// Between two looks at what there is to do, where nothing changes.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Between two looks, however much changes.
const LOOK_SPACING: Duration = Duration::from_millis(10);
/// How long the driver waits after something failed that it will try again.
const AGAIN_AFTER: Duration = Duration::from_millis(200);

/// The driver of one node.
pub struct Driver {
    directory: Directory,
    raft: Arc<RaftNode<Machine>>,
    clock: Arc<dyn Clock>,
    /// Extra wait after the DNS TTL of a Traffic Manager change.
    traffic_margin: Duration,
    /// Where the driver is looking for members.
    walks: BTreeMap<MigrationNo, Walk>,
    /// The chunk of each migration that is settling, or back at once, that is looked at next.
    looking: BTreeMap<MigrationNo, u32>,
    /// Until when a settling migration whose members were all looked at is left alone.
    resting: BTreeMap<MigrationNo, Rest>,
}

/// What came of looking after a migration; of several, the greatest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Did {
    /// There was nothing to do yet.
    Nothing,
    /// It could not be done now.
    Failed,
    /// Something changed.
    Something,
}

impl Driver {
    /// The driver of the node that `raft` and `directory` belong to.
    pub fn new(
        directory: Directory,
        raft: Arc<RaftNode<Machine>>,
        clock: Arc<dyn Clock>,
        traffic_margin: Duration,
    ) -> Self {
        Self {
            directory,
            raft,
            clock,
            traffic_margin,
            walks: BTreeMap::new(),
            looking: BTreeMap::new(),
            resting: BTreeMap::new(),
        }
    }

    /// Drives migrations while the node leads. Does not end.
    pub async fn run(mut self) {
        let mut positions = self.directory.positions();
        let mut leads = None;
        loop {
            let term = self.raft.leading_term();
            if term != leads {
                self.walks.clear();
                self.looking.clear();
                self.resting.clear();
                // Whoever leads has to have seen what the leader before it did.
                leads = match term {
                    Some(_) if self.directory.barrier().await.is_ok() => term,
                    _ => None,
                };
            }
            let did = match leads {
                Some(_) => self.look().await,
                None => Did::Nothing,
            };
            match did {
                Did::Something => {}
                Did::Nothing => {
                    tokio::time::sleep(LOOK_SPACING).await;
                    positions.borrow_and_update();
                    let _ = tokio::time::timeout(LOOK_EVERY, positions.changed()).await;
                }
                Did::Failed => tokio::time::sleep(AGAIN_AFTER).await,
            }
        }
    }

    /// Takes each migration as far as one step goes, so that a long one does not hold up the others.
    async fn look(&mut self) -> Did {
        let snapshot = self.directory.newest();
        let now = Timestamp(self.clock.now_ms());
        let is_under_way = |no: &MigrationNo| {
            snapshot.migrations().get(*no).is_some_and(|migration| !migration.head.phase.is_terminal())
        };
        self.walks.retain(|no, _| is_under_way(no));
        self.looking.retain(|no, _| is_under_way(no));
        self.resting.retain(|no, _| is_under_way(no));
        let todo = snapshot.migrations().open().filter_map(|migration| {
            let (head, next) = (&migration.head, next_where(&snapshot, migration, now));
            let is_ending = matches!(next, Next::Do(Verb::Settle | Verb::Complete { .. } | Verb::Fold { .. } | Verb::Finish));
            if is_ending && self.is_in_traffic_margin(migration, now) {
                return None;
            }
            let why = match (&next, snapshot.migrations().dead_end(snapshot.topology(), migration)) {
                (Next::Do(Verb::Pause), Some(hub)) => format!(
                    "devices are sent away from hub `{}`, where members were to go: roll this back, or open that hub and resume",
                    hub.name
                ),
                (Next::Do(verb), _) => why(migration, verb),
                _ => String::new(),
            };
            (next != Next::Wait).then_some((head.no, head.revision, next, why))
        });
        let todo: Vec<(MigrationNo, Revision, Next, String)> = todo.collect();
        drop(snapshot);
        let mut all = Did::Nothing;
        for (no, revision, next, why) in todo {
            let did = match next {
                Next::Wait => Did::Nothing,
                Next::Do(verb @ Verb::Fold { .. }) => {
                    let step = Step::begin(self.directory.work());
                    let did = self.go_on(no, revision, verb, &why).await;
                    step.rest(self.directory.work()).await;
                    did
                }
                Next::Do(verb) => self.go_on(no, revision, verb, &why).await,
                Next::Abort(verb, breach) => {
                    tracing::warn!(migration = no.0, %breach, "a migration stops by itself");
                    self.step(no, Some(revision), verb, &breach.to_string()).await
                }
                Next::Choose => self.choose(no).await,
                Next::Settle => self.settle(no).await,
                Next::ReturnAtOnce => self.bring_back(no).await,
                // The follower does, and notes it; and so does whoever turns Traffic Manager.
                Next::Return | Next::Traffic(_) => Did::Nothing,
            };
            all = all.max(did);
        }
        all
    }

    /// True while DNS may still return the endpoints that the migration has changed.
    fn is_in_traffic_margin(&self, migration: &Migration, now: Timestamp) -> bool {
        let mut expiries = migration.traffic().filter_map(|(.., state)| state.waits_until());
        expiries.any(|expiry| Duration::from_millis(now.0.saturating_sub(expiry.0)) < self.traffic_margin)
    }

    /// Takes the step that comes next. A migration that may not begin with its next wave, or be completed, is paused, with the reason:
    /// its target went away, and that is for people to see.
    async fn go_on(&self, no: MigrationNo, revision: Revision, verb: Verb, why: &str) -> Did {
        let begins = matches!(verb, Verb::Start { .. } | Verb::Release(_) | Verb::Complete { .. });
        match self.take(no, Some(revision), verb, why).await {
            Err(refused) if begins => self.pause(no, &refused.to_string()).await,
            Err(_) => Did::Failed,
            Ok(did) => did,
        }
    }

    /// Proposes one step.
    async fn step(&self, no: MigrationNo, expected: Option<Revision>, verb: Verb, reason: &str) -> Did {
        self.take(no, expected, verb, reason).await.unwrap_or(Did::Failed)
    }

    /// Proposes one step; why it is refused, where it is.
    async fn take(
        &self,
        no: MigrationNo,
        expected: Option<Revision>,
        verb: Verb,
        reason: &str,
    ) -> Result<Did, Rejection> {
        let taken = propose(&self.directory, (ACTOR, reason), no, expected, verb).await;
        Ok(match taken {
            Ok(Ok(_)) => Did::Something,
            // Somebody was faster: the next look shows what comes next now.
            Ok(Err(Rejection::EtagMismatch { .. } | Rejection::OutOfTurn { .. })) => Did::Something,
            Ok(Err(rejection)) => {
                tracing::warn!(migration = no.0, %rejection, "a step of a migration is refused");
                return Err(rejection);
            }
            Err(error) => {
                tracing::debug!(migration = no.0, %error, "a step of a migration could not be taken");
                Did::Failed
            }
        })
    }

    /// Stops a migration that cannot go on by itself; why is kept with it.
    async fn pause(&self, no: MigrationNo, why: &str) -> Did {
        tracing::warn!(migration = no.0, why, "a migration is paused");
        self.step(no, None, Verb::Pause, why).await
    }
}

/// What comes next in a migration, as places are: devices are neither sent nor brought back to where others are sent away from.
fn next_where(snapshot: &Snapshot, migration: &Migration, now: Timestamp) -> Next {
    let (topology, migrations) = (snapshot.topology(), snapshot.migrations());
    if migrations.dead_end(topology, migration).is_some() {
        return Next::Do(Verb::Pause);
    }
    match next(migration, now) {
        Next::Abort(Verb::RollBack { .. }, breach) if migrations.returns_to_left(topology, migration) => {
            match migration.begins_more() {
                true => Next::Abort(Verb::Pause, breach),
                false => next_unless_aborted(migration, now),
            }
        }
        next => next,
    }
}

/// Proposes a step of a migration for somebody. What is too long of the reason is cut off.
pub(crate) async fn propose(
    directory: &Directory,
    (actor, reason): (&str, &str),
    migration: MigrationNo,
    expected: Option<Revision>,
    verb: Verb,
) -> Result<Result<Outcome, Rejection>, ApiError> {
    let end = (0..=REASON_BYTES_MAX.min(reason.len())).rev().find(|at| reason.is_char_boundary(*at));
    let proposal = Proposal {
        request_id: None,
        payload_hash: 0,
        actor: actor.to_owned(),
        reason: reason.get(..end.unwrap_or(0)).unwrap_or_default().to_owned(),
        command: Command::Migration(MigrationStep { migration, expected, verb }),
    };
    directory.try_propose(proposal).await
}

/// A member whose row points at its migration.
struct Pointing {
    /// Its position in its chunk.
    at: usize,
    device: DeviceId,
    mapping: Mapping,
    member: Member,
}

/// Devices of a chunk that have not left their migration.
pub(crate) fn members_of(
    snapshot: &Snapshot,
    no: MigrationNo,
    chunk: u32,
) -> Result<Vec<(DeviceId, Mapping, Member)>, RowDamage> {
    let members = pointing(snapshot, no, chunk, 0);
    members.map(|found| found.map(|found| (found.device, found.mapping, found.member))).collect()
}

/// The members of a chunk that have not left their migration, from a position on.
fn pointing(
    snapshot: &Snapshot,
    no: MigrationNo,
    chunk: u32,
    from: usize,
) -> impl Iterator<Item = Result<Pointing, RowDamage>> {
    let (chunk, damage) = match snapshot.chunk(no, ChunkNo(chunk)) {
        Ok(chunk) => (chunk, None),
        Err(damage) => (None, Some(Err(damage))),
    };
    let members = chunk.into_iter().flat_map(|chunk| chunk.members).enumerate().skip(from);
    let pointing = members.filter_map(move |(at, (device, _))| {
        let mapping = match snapshot.device(&device) {
            Ok(mapping) => mapping?,
            Err(damage) => return Some(Err(damage)),
        };
        let member = mapping.member.filter(|member| member.migration == no)?;
        Some(Ok(Pointing { at, device, mapping, member }))
    });
    damage.into_iter().chain(pointing)
}
