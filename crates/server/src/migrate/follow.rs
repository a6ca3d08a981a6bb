//! Making Azure follow what the directory has decided, and seeing whether it has.
//!
//! A cut-over is done in the directory first, and DPS hears of it afterwards; in a handover DPS hears of it first, and each
//! device is at its target in the directory once DPS has it there. Either way members are gone through in two passes
//! that take turns, within the same budgets as everything else that asks Azure: one tells DPS of those that it was not told
//! of yet, the other looks whether those that it was told of have come. Nothing is kept here but where the passes are, and who
//! is looked for next: that DPS may have been told of a device, and that it has come, is in its row.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Mode, Nudge, Ramp};
use berth_core::{MemberEvent, MigrationNo, ScopeNo, Verb};
use berth_store::machine::Snapshot;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::attend::{Came, FIRST_LOOK_AFTER, OF_GROUP, attend};
use super::course::{
    ActiveMigration, Mine, PassKind, PendingMember, Way, active_migrations, are_all_told, open_members,
    ramp_of,
};
use super::hindered::BlockedMembers;
use super::homes::{self, ChunkIndex};
use super::pace::{MigrationPasses, StartLimit, StartLimiter};
use super::record::{Notes, Written, keep, write};
use super::{ACTOR, propose};
use crate::directory::Directory;
use crate::raft::Clock;
use crate::reconcile::{BULK_WRITE_MAX, NudgeRequest, Reconciler, Says, millis};

/// Devices that Azure is asked about side by side.
const SIDE_BY_SIDE: usize = 16;
/// Most devices that a pass takes on together: the other pass, and other migrations, wait for them.
const TOGETHER_MAX: usize = 250;
/// As many at the least: their enrollments are written ten in a call.
const TOGETHER_MIN: usize = 2 * BULK_WRITE_MAX;
/// Within how many seconds Azure may be asked about as many, at the least: who has come meanwhile is not seen to have.
const TOGETHER_SECONDS: u64 = 5;
/// Operations that telling DPS of a device takes, at the least.
const OPERATIONS_EACH: u64 = 3;
/// Calls that write at once.
const WRITES_MAX: usize = 4;
/// Between two looks at who leads.
const LEADER_EVERY: Duration = Duration::from_millis(100);
/// Between two looks at what there is to do.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Longest wait between two looks at what is under way.
const WAIT_STEP: Duration = Duration::from_secs(1);
/// Maximum number of nudges in progress, including those that wait for a retry. The next pass sends any others.
const NUDGES_MAX: usize = 16_384;
/// Maximum number of concurrent nudge calls.
const NUDGE_CALLS_MAX: usize = 256;
/// Reason shown for a member whose DPS call was deferred.
const DEFERRED: &str =
    "DPS is unavailable or its budget is spent; the leader will retry (see `berth reconcile budget`)";
/// Why nobody is told anything of the members of a scope.
const REFUSED: &str =
    "DPS refuses the credential of its scope, or there is none: mend that (the log of the leader tells more)";
/// When the pass that looks has to do with a member after it was told. Until then it is looked for by itself.
const PASS_LOOKS_AFTER: Duration = Duration::from_secs(5);
/// Most members that are looked for by themselves; the pass finds the others.
const EXPECTED_MAX: usize = 10_000;
/// Between two notes of what came of asking about members, in milliseconds.
const KEEP_EVERY_MS: u64 = 1_000;
/// Before a look at whether it is known by now which chunks have members of a scope, in milliseconds.
const HOMES_WAIT_MS: u64 = 50;
/// Longest wait before the next members where some could not be asked about.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// Makes Azure follow the migrations of one node's directory: at each provisioning service by itself, so that one which is
/// slow or away holds up nobody else's devices.
pub struct Follower {
    directory: Directory,
    reconciler: Reconciler,
    clock: Arc<dyn Clock>,
}

impl Follower {
    /// A follower that asks Azure through `reconciler`.
    pub fn new(directory: Directory, reconciler: Reconciler, clock: Arc<dyn Clock>) -> Self {
        Self { directory, reconciler, clock }
    }

    /// Follows while the node leads. Does not end.
    pub async fn run(self) {
        let (mut leads, mut lanes, mut started) = (None, JoinSet::new(), BTreeSet::new());
        let (mut limiter, mut homes) =
            (Arc::<Mutex<StartLimiter>>::default(), Arc::<Mutex<ChunkIndex>>::default());
        loop {
            let term = self.reconciler.leading_term();
            if term != leads {
                lanes.shutdown().await;
                started.clear();
                (limiter, homes) = Default::default();
                // Whoever leads has to have seen what the leader before it did.
                leads = match term {
                    Some(_) if self.directory.barrier().await.is_ok() => term,
                    _ => None,
                };
                if leads.is_some() {
                    lanes.spawn(homes::maintain_index(self.directory.clone(), Arc::clone(&homes)));
                }
            }
            if let Some(term) = leads {
                // There are no more of them than scopes. Who is in none can be asked about nowhere, and is told of.
                let snapshot = self.directory.newest();
                let scopes = snapshot.topology().scopes().map(|scope| Some(scope.no)).chain([None]);
                for scope in scopes.filter(|scope| started.insert(*scope)) {
                    lanes.spawn(Lane::new(&self, term, scope, (&limiter, &homes)).run());
                }
            }
            tokio::time::sleep(LEADER_EVERY).await;
        }
    }
}

/// Members that are of one scope, gone through in one term.
struct Lane {
    directory: Directory,
    reconciler: Reconciler,
    clock: Arc<dyn Clock>,
    term: u64,
    scope: Option<ScopeNo>,
    /// Where it is in each migration that is under way.
    passes: BTreeMap<ActiveMigration, MigrationPasses>,
    /// Of all lanes, as is the next: a migration and a hub may have devices of several scopes.
    limiter: Arc<Mutex<StartLimiter>>,
    /// Which chunks have members of this one.
    homes: Arc<Mutex<ChunkIndex>>,
    /// Devices that are being told to register again.
    nudges: JoinSet<()>,
    nudge_calls: Arc<Semaphore>,
    /// The migration that began with devices last.
    began_last: Option<ActiveMigration>,
}

impl Lane {
    fn new(
        of: &Follower,
        term: u64,
        scope: Option<ScopeNo>,
        (limiter, homes): (&Arc<Mutex<StartLimiter>>, &Arc<Mutex<ChunkIndex>>),
    ) -> Self {
        Self {
            directory: of.directory.clone(),
            reconciler: of.reconciler.clone(),
            clock: Arc::clone(&of.clock),
            term,
            scope,
            passes: BTreeMap::new(),
            limiter: Arc::clone(limiter),
            homes: Arc::clone(homes),
            nudges: JoinSet::new(),
            nudge_calls: Arc::new(Semaphore::new(NUDGE_CALLS_MAX)),
            began_last: None,
        }
    }

    /// Ends with whoever has begun it.
    async fn run(mut self) {
        loop {
            if self.look().await {
                tokio::task::yield_now().await;
                continue;
            }
            let next_ms =
                self.passes.values().map(MigrationPasses::not_before_ms).min().filter(|_| self.has_members());
            match next_ms {
                None => tokio::time::sleep(POLL_INTERVAL).await,
                Some(at_ms) => {
                    let wait = Duration::from_millis(at_ms.saturating_sub(self.now_ms()));
                    self.clock.sleep(wait.clamp(Duration::from_millis(1), WAIT_STEP)).await;
                }
            }
        }
    }

    /// Looks at the next members of each migration. False where there was nothing to do yet.
    async fn look(&mut self) -> bool {
        let mut active = active_migrations(&self.directory.newest());
        self.passes.retain(|course, _| active.contains(course));
        self.limiter.lock().retain(&active);
        // Those of one hub take turns.
        let first = active.iter().position(|course| self.began_last.is_some_and(|last| *course > last));
        active.rotate_left(first.unwrap_or_default());
        let mut has_done = false;
        for course in active {
            has_done |= self.pass_on(course, PassKind::Instruct).await;
            has_done |= self.look_for_expected(course).await;
            has_done |= self.pass_on(course, PassKind::Poll).await;
        }
        has_done
    }

    /// Whether any migration that is under way may have members of this scope.
    fn has_members(&self) -> bool {
        let snapshot = self.directory.newest();
        self.passes.keys().any(|course| self.chunks(&snapshot, course.no) != Some(0))
    }

    /// How many chunks of a migration have members of this scope; none while that is not known yet.
    fn chunks(&self, snapshot: &Snapshot, no: MigrationNo) -> Option<u32> {
        let chunks = snapshot.migrations().get(no).map_or(0, |migration| migration.head.chunks);
        self.homes.lock().count(no, chunks, self.scope)
    }

    /// Time that goes on whatever is done to the clock on the wall.
    fn now_ms(&self) -> u64 {
        millis(self.clock.monotonic())
    }

    /// Whether a member was told so lately that it is looked for by itself.
    fn is_early(&self, member: &PendingMember) -> bool {
        let known = self.reconciler.knows_lever(&member.device, member.epoch, member.goes_to);
        known.is_some_and(|(says, since)| !matches!(says, Says::NoLever(_)) && since < PASS_LOOKS_AFTER)
    }

    /// Has a member that was told just now looked for as soon as it may have come. Who comes later is found by the pass that looks.
    fn expect(&mut self, course: ActiveMigration, member: &PendingMember) {
        let first_polls: usize = self.passes.values().map(|passes| passes.first_polls.len()).sum();
        if !course.way.is_back() && first_polls < EXPECTED_MAX {
            let one =
                (self.now_ms() + millis(FIRST_LOOK_AFTER), PendingMember { is_told: true, ..member.clone() });
            self.passes.entry(course).or_default().first_polls.push_back(one);
        }
    }

    /// Looks for the next of those that may have come by now.
    async fn look_for_expected(&mut self, course: ActiveMigration) -> bool {
        let now_ms = self.now_ms();
        let first_polls = &mut self.passes.entry(course).or_default().first_polls;
        let due = first_polls.iter().take(TOGETHER_MAX).take_while(|(at_ms, _)| *at_ms <= now_ms).count();
        let members: Vec<PendingMember> = first_polls.drain(..due).map(|(_, member)| member).collect();
        if members.is_empty() {
            return false;
        }
        let nudge = ramp_of(&self.directory.newest(), course.no).nudge;
        // Whoever is hindered is met again by the pass, which tells of it.
        self.ask(course, members, nudge.as_ref(), &mut BlockedMembers::default()).await;
        true
    }

    /// Takes a pass on by the next members that it has to do with.
    async fn pass_on(&mut self, course: ActiveMigration, kind: PassKind) -> bool {
        let now_ms = self.now_ms();
        let snapshot = self.directory.newest();
        let Some(chunks) = self.chunks(&snapshot, course.no) else {
            self.passes.entry(course).or_default().pass_mut(kind).wait(now_ms, HOMES_WAIT_MS);
            return false;
        };
        if chunks == 0 {
            self.passes.entry(course).or_default().pass_mut(kind).wait(now_ms, millis(WAIT_STEP));
            return false;
        }
        let mut pass = *self.passes.entry(course).or_default().pass_mut(kind);
        if pass.chunk_index >= chunks {
            let passes = self.passes.entry(course).or_default();
            *passes.pass_mut(kind) = pass.next_pass(kind, now_ms);
            let mut hindered = passes.hindered.remove(&kind).unwrap_or_default();
            // A new leader hears of the hook when the next device registers.
            if self.scope.is_some_and(|scope| self.reconciler.has_hook(scope)) {
                hindered.remove(OF_GROUP);
            }
            let remarks = snapshot.migrations().get(course.no).map(|migration| hindered.remarks(migration));
            drop(snapshot);
            for remark in remarks.unwrap_or_default() {
                self.remark(course.no, &remark).await;
            }
            return false;
        }
        if now_ms < pass.not_before_ms {
            return false;
        }
        if kind == PassKind::Instruct && !course.way.is_back() && are_all_told(&snapshot, course.no) {
            self.passes.entry(course).or_default().pass_mut(kind).wait(now_ms, millis(WAIT_MAX));
            return false;
        }
        // A pass that went on now would put all of its members off.
        if let Some(wait) = self.reconciler.writes_nothing_for() {
            self.passes.entry(course).or_default().pass_mut(kind).wait(now_ms, millis(wait));
            return false;
        }
        let ramp = ramp_of(&snapshot, course.no);
        let together = self.together(&snapshot);
        // While others are told, most of the budget is for them.
        let most = if kind == PassKind::Poll { together / 2 } else { together };
        let mut chunk_index = pass.chunk_index;
        let mut hindered = self.passes.entry(course).or_default().hindered.remove(&kind).unwrap_or_default();
        let mut open = Vec::new();
        // Chunks with nobody left to do with are passed over at once. Were others asked about after each of them, a new leader would
        // take the longer to find whom to go on with, the more were told before.
        while open.is_empty() && pass.chunk_index < chunks {
            chunk_index = pass.chunk_index;
            let chunk = self.homes.lock().chunk(course.no, self.scope, pass.chunk(kind, self.term, chunks));
            // It has ended meanwhile.
            let Some(chunk) = chunk else { break };
            let mut strangers = BTreeSet::new();
            let mine = Mine { scope: self.scope, chunk, strangers: &mut strangers };
            let found = open_members(&snapshot, (course, kind), mine, (&mut pass, most), &mut hindered);
            for scope in strangers {
                self.homes.lock().add(course.no, scope, chunk);
            }
            open = match found {
                Ok(open) => open,
                Err(damage) => {
                    tracing::error!(%damage, "a chunk of members cannot be read");
                    // The others of its chunk wait with it; those of other chunks do not.
                    (pass.chunk_index, pass.position) = (chunk_index + 1, 0);
                    Vec::new()
                }
            };
            // Others get the processor between two chunks.
            tokio::task::yield_now().await;
        }
        if kind == PassKind::Poll {
            let all = open.len();
            open.retain(|member| !self.is_early(member));
            pass.has_progress |= open.len() < all;
        }
        let limits = self.limits(&snapshot, (course, kind), &ramp, &open);
        let room = self.limiter.lock().take(&limits, now_ms, open.len());
        if let Some(next) = open.get(room.unwrap_or_default()) {
            (pass.chunk_index, pass.position) = (chunk_index, next.position);
            pass.wait(now_ms, room.err().unwrap_or_default());
        }
        open.truncate(room.unwrap_or_default());
        drop(snapshot);
        if !open.is_empty() {
            // Whoever could not be asked about now is asked about in the next pass: one that never can holds up nobody.
            let went = self.ask(course, open, ramp.nudge.as_ref(), &mut hindered).await;
            pass.has_progress |= went.has_progress;
            self.limiter.lock().refund(&limits, room.unwrap_or_default().saturating_sub(went.started));
            self.began_last = Some(course).filter(|_| went.started > 0).or(self.began_last);
            pass.has_deferred |= went.has_deferred;
            if let Some(wait) = went.wait {
                pass.wait(self.now_ms(), millis(wait.min(WAIT_MAX)));
            }
            if went.is_refused {
                // So it will be with all others: people are told now, and not when as many were refused as there are.
                (pass.chunk_index, pass.position) = (chunks, 0);
                pass.wait(self.now_ms(), millis(WAIT_MAX));
            }
        }
        let passes = self.passes.entry(course).or_default();
        *passes.pass_mut(kind) = pass;
        passes.hindered.insert(kind, hindered);
        true
    }

    /// How many members are taken on together: as many as Azure may be asked about within some seconds.
    fn together(&self, snapshot: &Snapshot) -> usize {
        let scope = self.scope.and_then(|no| snapshot.topology().scope(no));
        let per_minute = scope.map_or(0, |scope| self.reconciler.quotas().operation_budget(scope));
        let devices = per_minute * TOGETHER_SECONDS / 60 / OPERATIONS_EACH;
        usize::try_from(devices).unwrap_or(TOGETHER_MAX).clamp(TOGETHER_MIN, TOGETHER_MAX)
    }

    /// What bounds how many of these members, of one chunk, may be begun with a minute.
    ///
    /// DPS creates the identity of each device at its new hub. Where more devices register than that hub takes in, the others wait
    /// without any hub. Devices of a cut-over that nobody nudges come when they do: their old hub may be lost. And nobody waits with
    /// taking back what DPS was told.
    fn limits(
        &self,
        snapshot: &Snapshot,
        (course, kind): (ActiveMigration, PassKind),
        ramp: &Ramp,
        open: &[PendingMember],
    ) -> Vec<(StartLimit, u64)> {
        if kind != PassKind::Instruct || course.way.is_back() {
            return Vec::new();
        }
        let migration = snapshot.migrations().get(course.no);
        let is_handover = migration.is_some_and(|migration| migration.spec.mode == Mode::Handover);
        let leaves_a_hub = is_handover || ramp.nudge.is_some();
        let hubs = open.first().filter(|_| leaves_a_hub).map(|member| [member.source, member.target]);
        let hubs = hubs.into_iter().flatten().filter_map(|no| snapshot.topology().hub(no));
        let registries =
            hubs.map(|hub| (StartLimit::Registry(hub.no), self.reconciler.quotas().hub_registry(hub)));
        let ramp = ramp.per_minute.map(|per_minute| (StartLimit::Ramp(course), per_minute.into()));
        ramp.into_iter().chain(registries).collect()
    }

    /// Keeps with a migration why some of its members do not come.
    async fn remark(&self, no: MigrationNo, remark: &str) {
        tracing::warn!(migration = no.0, remark, "members cannot be brought to their hub");
        if let Err(error) = propose(&self.directory, (ACTOR, remark), no, None, Verb::Remark).await {
            tracing::debug!(migration = no.0, %error, "that could not be kept; the next pass tells it again");
        }
    }

    /// Asks Azure about some members, tells it of those that it has to be told of, and notes what came of it.
    async fn ask(
        &mut self,
        course: ActiveMigration,
        members: Vec<PendingMember>,
        nudge: Option<&Nudge>,
        hindered: &mut BlockedMembers,
    ) -> Went {
        let (mut notes, mut has_progress, mut started, mut is_refused) = (Notes::default(), false, 0, false);
        let taken = members.len();
        // Each owns what it needs: a borrow here would have to outlive whoever runs this.
        let (directory, reconciler, scope) = (self.directory.clone(), self.reconciler.clone(), self.scope);
        let asked = stream::iter(members)
            .map(move |member| attend(directory.clone(), reconciler.clone(), member, course, scope));
        let mut asked = asked.buffer_unordered(SIDE_BY_SIDE);
        let (mut writes, mut drafts, mut is_done) = (FuturesUnordered::new(), Vec::new(), false);
        let (mut keeping, mut kept_ms) = (FuturesUnordered::new(), self.now_ms());
        while !is_done || !writes.is_empty() || !keeping.is_empty() {
            let event = tokio::select! {
                next = asked.next(), if !is_done && writes.len() < WRITES_MAX => Event::Asked(next),
                Some(written) = writes.next() => Event::Written(written),
                Some(is_any) = keeping.next() => Event::Kept(is_any),
            };
            match event {
                Event::Asked(Some((member, came))) => {
                    self.keep_hindrance(&member, &came);
                    match came {
                        Came::Draft(draft) => drafts.push((member, *draft)),
                        Came::Told if course.way.is_back() && !member.is_at_target() => {
                            notes.add(MemberEvent::Untold, &member);
                            if course.way == Way::BackAtOnce {
                                self.nudge(course, &member, nudge, false);
                            }
                        }
                        Came::Told if !course.way.is_back() && !member.is_told => {
                            notes.add(MemberEvent::Told, &member);
                            self.expect(course, &member);
                            started += 1;
                            self.nudge(course, &member, nudge, false);
                        }
                        Came::Agreed => notes.add(MemberEvent::Agreed, &member),
                        // Who was told a moment ago is looked for soon.
                        Came::Changed | Came::Early => has_progress = true,
                        // The leader before may have gone before it told the device, too.
                        Came::Told if member.is_told || course.way.is_back() => {
                            has_progress = true;
                            self.nudge(course, &member, nudge, false);
                        }
                        // It has not heard of it, or was not there.
                        Came::Nothing | Came::Blocked(_) if member.is_told || course.way.is_back() => {
                            self.nudge(course, &member, nudge, false);
                        }
                        Came::Told | Came::Nothing | Came::Blocked(_) => {}
                        Came::NoLever(why) => hindered.add(&why, &member.device),
                        // Were there a hook, it would hear of the device then.
                        Came::Unsent(why) => {
                            hindered.add(why, &member.device);
                            self.nudge(course, &member, nudge, false);
                        }
                        Came::NotNow(for_now) => notes.put_off(for_now, 1),
                        Came::Refused(for_now) => {
                            hindered.add(REFUSED, &member.device);
                            notes.put_off(for_now, 1);
                            is_refused = true;
                        }
                    }
                }
                Event::Asked(None) => is_done = true,
                Event::Kept(is_any) => has_progress |= is_any,
                Event::Written(Written { members, unwritten, wait, is_refused: lacks_access }) => {
                    has_progress |= !members.is_empty();
                    is_refused |= lacks_access;
                    for member in &unwritten {
                        if lacks_access {
                            hindered.add(REFUSED, &member.device);
                        }
                        let reason = if lacks_access { Some(REFUSED) } else { wait.map(|_| DEFERRED) };
                        self.reconciler.keep_hindrance(&member.device, member.epoch, reason);
                    }
                    for member in members {
                        self.nudge(course, &member, nudge, true);
                        self.expect(course, &member);
                        // It may have come between the look at its enrollment and the write: who returns as it is seen is
                        // looked for once more.
                        if course.way == Way::BackAtOnce && !member.is_at_target() {
                            notes.add(MemberEvent::Untold, &member);
                        }
                    }
                    if let Some(wait) = wait {
                        notes.put_off(wait, unwritten.len());
                    }
                }
            }
            // Where Azure may be asked ten times a second, all that are taken on together take half a minute.
            if keeping.is_empty() && !notes.events.is_empty() && self.now_ms() >= kept_ms + KEEP_EVERY_MS {
                keeping.push(keep(self.directory.clone(), course, std::mem::take(&mut notes.events)));
                kept_ms = self.now_ms();
            }
            // While some are written, others are asked about: the budget is for both.
            if drafts.len() >= BULK_WRITE_MAX || (is_done && !drafts.is_empty()) {
                let some = std::mem::take(&mut drafts);
                started += some.iter().filter(|(member, _)| !member.is_told && !course.way.is_back()).count();
                writes.push(write(self.directory.clone(), self.reconciler.clone(), course, some));
            }
        }
        drop((asked, writes));
        has_progress |= keep(self.directory.clone(), course, notes.events).await;
        // One that is in trouble holds up no other.
        let wait = notes.wait.filter(|_| 2 * notes.put_off >= taken);
        Went { has_progress, started, has_deferred: notes.put_off > 0, wait, is_refused }
    }

    /// Keeps what hinders a member, or that nothing does, for whoever lists it.
    fn keep_hindrance(&self, member: &PendingMember, came: &Came) {
        let why = match came {
            Came::NoLever(why) => Some(why.as_str()),
            Came::Unsent(why) | Came::Blocked(why) => Some(*why),
            Came::NotNow(_) => Some(DEFERRED),
            Came::Refused(_) => Some(REFUSED),
            Came::Draft(_) | Came::Told | Came::Agreed | Came::Nothing => None,
            // That says nothing of it.
            Came::Changed | Came::Early => return,
        };
        self.reconciler.keep_hindrance(&member.device, member.epoch, why);
    }

    /// Tells a device that is not where it is to register to do so again.
    fn nudge(
        &mut self,
        course: ActiveMigration,
        member: &PendingMember,
        nudge: Option<&Nudge>,
        is_charged: bool,
    ) {
        while self.nudges.try_join_next().is_some() {}
        let hub = match course.way {
            Way::Paused => None,
            // The directory has it back, wherever it is.
            Way::BackAtOnce => Some(member.target),
            // Who was cut over is at its new hub for callers only.
            Way::There if member.is_at_target() => Some(member.source),
            Way::There | Way::Back => Some(member.hub).filter(|hub| *hub != member.goes_to),
        };
        let (Some(nudge), Some(hub)) = (nudge, hub) else { return };
        if self.nudges.len() < NUDGES_MAX {
            let request = NudgeRequest {
                migration: course.no,
                device: member.device.clone(),
                epoch: member.epoch,
                hub,
                is_rollback: course.way.is_back(),
                nudge: nudge.clone(),
                is_charged,
            };
            let (reconciler, calls) = (self.reconciler.clone(), Arc::clone(&self.nudge_calls));
            self.nudges.spawn(async move { reconciler.nudge(request, &calls).await });
        }
    }
}

/// What came of asking about some members.
struct Went {
    /// Whether anything was noted, or soon will be.
    has_progress: bool,
    /// Members whose move was begun.
    started: usize,
    /// Whether some could not be asked about now.
    has_deferred: bool,
    /// When to go on, where that is so of many.
    wait: Option<Duration>,
    /// Whether that is so for want of a credential.
    is_refused: bool,
}

/// What happens while members are asked about.
enum Event {
    Asked(Option<(PendingMember, Came)>),
    Written(Written),
    /// Whether any notes were kept.
    Kept(bool),
}
