//! Making DPS follow a migration: the enrollments of its members are read, one by one, and written again, ten in a call.
//!
//! Each look costs one operation, and tells at the same time where the device is registered; keys cost another one, and a
//! write a tenth; that the device registers again, one more. All of them are in the same budget as what reports ask, which
//! is left its share.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::{Member, Phase, Way};
use berth_core::reconcile::{Case, RegistrationSeen, Verdict, Why, judge};
use berth_core::{
    Command, DeviceId, Epoch, HubName, HubNo, Mapping, MemberEvent, MemberNotes, MigrationNo, MigrationStep,
    Outcome, Scope, ScopeNo, Timestamp, Verb,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::authority::{BULK_WRITE_MAX, Enrolled, Lever, Rewritten, Trouble};
use super::budget::{BudgetKey, Rate, millis};
use super::finding::Cause;
use super::{DeviceQuery, Finding, Found, Inner, RETRY_DELAY, Reconciler, TermState, proposal_of};
use crate::fence::NoWrite;

/// How long it is known what an enrollment says, in milliseconds. Who forgets it reads the enrollment again.
const REMEMBER_LEVER_MS: u64 = 24 * 3_600_000;
/// How long it is known that an enrollment cannot be made to name another hub, in milliseconds: somebody may mend that.
const REMEMBER_NO_LEVER_MS: u64 = 5 * 60_000;
/// How long the enrollments of a call that was refused as a whole are written one by one, in milliseconds: until it is their turn
/// again, however many others there are.
const ALONE_MS: u64 = 24 * 3_600_000;
/// Why nobody has a device register elsewhere whose enrollment DPS does not take.
const REFUSED: &str = "DPS refuses its enrollment as it would have to be written";
/// Why nobody has a device register elsewhere of which DPS says what nobody understands.
pub const UNREADABLE: &str = "what DPS says of it cannot be understood (the log of the leader tells more)";
/// Longest wait for leave to ask, before others get their turn.
///
/// At a hundredth of a provisioning service's operations, the least that may be left to Berth, the next two take twelve seconds.
const LEAVE_WAIT_MAX: Duration = Duration::from_secs(15);
/// How long the answer about a member is waited for: as long as a call may take. Whoever did not wait would ask again, at the same
/// price.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Longest wait between two looks at whether the node still leads.
const STEP: Duration = Duration::from_secs(1);
/// Operations that are in the hands of one look at once: those of a record, and where there is none of the enrollment.
const LOOK_OPERATIONS: u64 = 2;

/// What an enrollment says of where its device is to register.
#[derive(Debug)]
pub enum Survey {
    /// It has to be written.
    Write(Box<Draft>),
    /// It names the hub already, or asks a webhook that names it.
    Told,
    /// The device is registered where its migration wants it, and that DPS was told so is on record, or could not be.
    Agreed,
    /// It has no enrollment of its own: the hook of its group names the hub, or nobody does. Where it is was not asked.
    OfGroup,
    /// There is no way to have the device register elsewhere; why, for people.
    NoLever(String),
    /// The device has come to its other hub meanwhile, or is in no migration any more: look at it anew.
    Changed,
    /// It could not be read now.
    NotNow {
        /// Whether that is so until somebody mends the credential.
        is_refused: bool,
        /// When to try again.
        retry_after: Duration,
    },
}

/// What came of writing enrollments.
#[derive(Debug, Default)]
pub struct Written {
    /// Those whose enrollments were.
    pub devices: Vec<(DeviceId, Epoch)>,
    /// When to go on, where not all could be.
    pub wait: Option<Duration>,
    /// Whether that is so until somebody mends the credential.
    pub is_refused: bool,
}

/// Why enrollments were not written.
struct Unwritten {
    wait: Duration,
    is_refused: bool,
}

impl From<Duration> for Unwritten {
    fn from(wait: Duration) -> Self {
        Self { wait, is_refused: false }
    }
}

/// What is known of where DPS has a device register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Says {
    /// Its own enrollment names the hub, or asks a webhook that does.
    Hub,
    /// It has none of its own: the hook of its group names the hub, or nobody does.
    OfGroup,
    /// There is no way to have it register there; why, for people.
    NoLever(&'static str),
}

/// An enrollment that is to be written.
#[derive(Debug)]
pub struct Draft {
    /// Whose.
    pub device: DeviceId,
    /// The epoch of the mapping for which it is written.
    pub epoch: Epoch,
    term: u64,
    scope: Scope,
    hub_no: HubNo,
    hub: HubName,
    enrolled: Enrolled,
}

impl Reconciler {
    /// What is known in this term of whether DPS has a device register at this hub, and for how long; `None` where the
    /// enrollment has to be read.
    pub fn knows_lever(&self, device: &DeviceId, epoch: Epoch, hub: HubNo) -> Option<(Says, Duration)> {
        let inner = &self.inner;
        let (term, now_ms) = (inner.leading_term()?, inner.clock.now_ms());
        let known = inner.with_term(term, |state| state.enforced.get(device, epoch, now_ms)).flatten();
        let ((_, says), left) = known.filter(|((known, _), _)| *known == hub)?;
        Some((says, Duration::from_millis(says.remember_ms()).saturating_sub(left)))
    }

    /// How long this leader writes nothing to Azure, because it is new.
    pub fn writes_nothing_for(&self) -> Option<Duration> {
        self.inner.fence.waits(self.inner.leading_term()?)
    }

    /// Reads what the enrollment of a member says.
    pub async fn survey(&self, device: &DeviceId, epoch: Epoch) -> Survey {
        let inner = &self.inner;
        let Some(term) = inner.leading_term() else { return not_now(RETRY_DELAY) };
        let query = match inner.device_query(term, Why::Move, device, epoch) {
            Ok(query) => query,
            Err(found) => return not_read(found),
        };
        let migrations = query.snapshot.migrations();
        let Some(hub_no) = migrations.hub_to_register_at(&query.mapping) else { return Survey::Changed };
        let hub = query.snapshot.topology().hub(hub_no);
        let Some(hub) = hub.filter(|hub| query.scope.linked_hubs.contains(&hub.no)) else {
            let problem = "its scope is not linked to the hub that it goes to; link it";
            inner.keep_lever(term, (device, hub_no), epoch, Says::NoLever(problem));
            return Survey::NoLever(problem.to_owned());
        };
        let hub = hub.name.clone();
        // Nobody reads what may not be written then.
        if let Err(no_write) = inner.fence.leave(term) {
            return not_now(no_write.retry_after());
        }
        let enrolled = match self.read_enrolled(&query).await {
            Ok(enrolled) => enrolled,
            Err(found) => return not_read(found),
        };
        let Some(enrolled) = enrolled else {
            // A group's: its hook names the hub, or nobody does.
            inner.keep_lever(term, (device, hub_no), epoch, Says::OfGroup);
            return Survey::OfGroup;
        };
        let returns = query.way == Some(Way::Return);
        if returns && enrolled.seen == RegistrationSeen::Assigning {
            // It may be on its way to where it was sent before.
            return not_now(RETRY_DELAY);
        }
        // Whoever is kept where it is, and belongs there, needs to be told nothing: it would be waited for in vain.
        let is_there = match &enrolled.seen {
            _ if returns => true,
            // The directory has it back, wherever it is.
            RegistrationSeen::Assigned { hub: at, .. } => query.is_rolled_back() && at.same_hub(&hub),
            _ => false,
        };
        let is_kept_there = is_there && query.mapping.hub == Some(hub_no) && enrolled.shape.keeps_hub;
        let lever = match query.is_elsewhere(&enrolled) {
            _ if is_kept_there => Lever::Already,
            true => Lever::None(
                "its enrollment names a third hub, as somebody has decided; write it, or its mapping",
            ),
            false => enrolled.shape.lever(&hub),
        };
        if lever == Lever::Write {
            // Who is where it belongs need not register again.
            let stays = returns && query.mapping.hub == Some(hub_no);
            return match inner.make_ready(term, &query.scope, enrolled, stays).await {
                Ok(enrolled) => {
                    let (device, scope) = (device.clone(), query.scope.clone());
                    Survey::Write(Box::new(Draft { device, epoch, term, scope, hub_no, hub, enrolled }))
                }
                Err(found) => not_read(found),
            };
        }
        let says = if let Lever::None(why) = lever { Says::NoLever(why) } else { Says::Hub };
        inner.keep_lever(term, (device, hub_no), epoch, says);
        // What was read tells where the device is, too; a disabled enrollment does not.
        let is_registered = matches!(enrolled.seen, RegistrationSeen::Assigned { .. });
        match inner.judge_move(&query, &enrolled) {
            Verdict::Moved(event) => {
                let found = inner.note_move(&query, event).await;
                return if found.finding == Finding::Changed { Survey::Changed } else { not_read(found) };
            }
            // Who was told by a leader before, or is forgotten here, need not be asked about once more.
            Verdict::Confirmed if is_registered && query.is_where_it_goes(hub_no, lever) => {
                return Survey::Agreed;
            }
            _ => {}
        }
        match lever {
            Lever::None(why) => Survey::NoLever(why.to_owned()),
            Lever::Already | Lever::Webhook | Lever::Write => Survey::Told,
        }
    }

    /// The enrollment, asked for by nobody else at the same time; none where the device has none of its own.
    async fn read_enrolled(&self, query: &DeviceQuery) -> Result<Option<Enrolled>, Found> {
        let inner = &self.inner;
        let (term, scope) = (query.term, query.scope.clone());
        inner.leave_for_moves(term, &[inner.at(&scope)], LOOK_OPERATIONS).await?;
        let key = (term, scope.no, query.registration.folded());
        let read = Arc::new(Mutex::new(None));
        let (put, registration) = (Arc::clone(&read), query.registration.clone());
        let device = query.device.clone();
        let run = |inner: Arc<Inner>| async move {
            match inner.ask_enrolled(term, &scope, &device, &registration).await {
                Ok(enrolled) => *put.lock() = Some(enrolled),
                Err(no_answer) => return no_answer.told().0,
            }
            Found::not_verified("it was read for another purpose", RETRY_DELAY)
        };
        let about = (&query.device, query.mapping.epoch);
        let found = self.run_shared(key, about, Instant::now() + ANSWER_WAIT_MAX, Why::Move, run).await;
        read.lock().take().ok_or(found)
    }

    /// Writes enrollments, as many in a call as go.
    pub async fn write(&self, drafts: Vec<Draft>) -> Written {
        let mut written = Written::default();
        let mut by_scope: BTreeMap<ScopeNo, Vec<Draft>> = BTreeMap::new();
        for draft in drafts {
            by_scope.entry(draft.scope.no).or_default().push(draft);
        }
        for drafts in by_scope.into_values() {
            let (alone, others): (Vec<_>, Vec<_>) =
                drafts.into_iter().partition(|draft| self.inner.writes_alone(draft));
            let (mut alone, mut others) = (alone.into_iter(), others.into_iter());
            loop {
                let mut together: Vec<Draft> = others.by_ref().take(BULK_WRITE_MAX).collect();
                if together.is_empty() {
                    together.extend(alone.next());
                }
                if together.is_empty() {
                    break;
                }
                match self.inner.write_together(together).await {
                    Ok(done) => written.devices.extend(done),
                    Err(Unwritten { wait, is_refused }) => {
                        written.wait = written.wait.max(Some(wait));
                        written.is_refused |= is_refused;
                        break;
                    }
                }
            }
        }
        written
    }

    /// Has DPS asked whether a member has come, and notes it where it has.
    pub async fn look(&self, device: &DeviceId, epoch: Epoch) -> Found {
        let inner = &self.inner;
        let Some(term) = inner.leading_term() else { return Found::superseded() };
        let query = match inner.device_query(term, Why::Move, device, epoch) {
            Ok(query) => query,
            Err(found) => return found,
        };
        if let Err(found) = inner.leave_for_moves(term, &[inner.at(&query.scope)], LOOK_OPERATIONS).await {
            return found;
        }
        self.verify_for(Why::Move, device, epoch, Instant::now() + ANSWER_WAIT_MAX).await
    }
}

impl Inner {
    /// What may be asked of a DPS instance in all.
    pub(super) fn at(&self, scope: &Scope) -> Rate {
        (BudgetKey::Scope(scope.no), self.quotas.scope_rate(scope))
    }

    /// As [`Self::at`], and what may be written there.
    pub(super) fn at_for_writes(&self, scope: &Scope) -> [Rate; 2] {
        let (place, rate) = self.at(scope);
        [(place, rate), (BudgetKey::Writes(scope.no), rate)]
    }

    /// Whether a device is still at this epoch, and is to register at this hub.
    pub(super) fn still_goes_to(&self, hub: HubNo, device: &DeviceId, epoch: Epoch) -> bool {
        let snapshot = self.directory.newest();
        let goes_to = |now: &Mapping| snapshot.migrations().hub_to_register_at(now) == Some(hub);
        matches!(snapshot.device(device), Ok(Some(now)) if now.epoch == epoch && goes_to(&now))
    }

    /// Writes up to [`BULK_WRITE_MAX`] enrollments of one scope; which, or when to try again.
    async fn write_together(&self, drafts: Vec<Draft>) -> Result<Vec<(DeviceId, Epoch)>, Unwritten> {
        let Some((term, scope)) = drafts.first().map(|draft| (draft.term, draft.scope.clone())) else {
            return Ok(Vec::new());
        };
        let rates = self.at_for_writes(&scope);
        self.leave_for_moves(term, &rates, 1).await.map_err(|found| found.again_after.max(RETRY_DELAY))?;
        let operation = "bulk enrollments";
        self.take_leave(term, &rates, 1, scope.name.as_str(), operation)
            .map_err(|no_answer| no_answer.told().0.again_after.max(RETRY_DELAY))?;
        let stands =
            |(device, epoch, hub): &(DeviceId, Epoch, HubNo)| self.still_goes_to(*hub, device, *epoch);
        let (mut about, mut changes) = (BTreeMap::new(), Vec::new());
        for draft in drafts {
            let device = (draft.device, draft.epoch, draft.hub_no);
            if stands(&device) {
                about.insert(draft.enrolled.registration.folded(), device);
                changes.push((draft.enrolled, draft.hub));
            }
        }
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        // The etags say that nobody wrote them since they were read, and this that they say what is to be.
        let leave = || match about.values().all(&stands) {
            true => self.fence.leave(term),
            false => Err(NoWrite::Overtaken),
        };
        self.with_term(term, |state| about.values().for_each(|(device, ..)| state.enforced.remove(device)));
        match self.authority.rewrite(&scope, changes, &leave).await {
            Ok(Rewritten::AllBut { changed, refused }) => {
                self.metrics.called(operation, "ok");
                for id in changed {
                    about.remove(&id.folded());
                }
                for id in refused {
                    if let Some((device, epoch, hub)) = about.remove(&id.folded()) {
                        self.keep_lever(term, (&device, hub), epoch, Says::NoLever(REFUSED));
                    }
                }
                let done = about.into_values().map(|(device, epoch, hub)| {
                    self.keep_lever(term, (&device, hub), epoch, Says::Hub);
                    // Where it was before that says nothing of where it is.
                    self.with_term(term, |state| state.memory.remove(&device));
                    (device, epoch)
                });
                Ok(done.collect())
            }
            Ok(Rewritten::Fenced(no_write)) => {
                self.metrics.called(operation, "fenced");
                Err(no_write.retry_after().into())
            }
            // Azure takes no offence at most of them: alone, only the one that it means is refused.
            Err(trouble @ Trouble::Nonsense(_)) => {
                self.troubled(term, &scope, operation, &trouble);
                if about.len() > 1 {
                    let now_ms = self.clock.now_ms();
                    self.with_term(term, |state| {
                        for (device, epoch, _) in about.into_values() {
                            state.alone.put(device, epoch, (), ALONE_MS, now_ms);
                        }
                    });
                    return Err(RETRY_DELAY.into());
                }
                for (device, epoch, hub) in about.into_values() {
                    self.keep_lever(term, (&device, hub), epoch, Says::NoLever(REFUSED));
                }
                Ok(Vec::new())
            }
            Err(trouble) => {
                let wait = self.troubled(term, &scope, operation, &trouble);
                Err(Unwritten { wait, is_refused: matches!(trouble, Trouble::NoAccess(_)) })
            }
        }
    }

    /// Whether a call carries nothing but this enrollment.
    fn writes_alone(&self, draft: &Draft) -> bool {
        let now_ms = self.clock.now_ms();
        let alone = |state: &mut TermState| state.alone.get(&draft.device, draft.epoch, now_ms).is_some();
        self.with_term(draft.term, alone).unwrap_or(false)
    }

    /// Reserves a registration unless the device stays on its hub, then reads the keys that the update must include.
    async fn make_ready(
        &self,
        term: u64,
        scope: &Scope,
        enrolled: Enrolled,
        stays: bool,
    ) -> Result<Enrolled, Found> {
        if !stays {
            let rates = [(BudgetKey::Registrations(scope.no), self.quotas.0.registration_budget(scope))];
            self.leave_for_moves(term, &rates, 1).await?;
            let now_ms = self.clock.now_ms();
            if let Some(Err(spent)) = self.with_term(term, |state| state.budgets.take(&rates, 1, now_ms)) {
                return Err(Found::not_verified("the registration budget is spent", spent.wait()));
            }
        }
        if !enrolled.shape.has_keys {
            return Ok(enrolled);
        }
        let rates = [self.at(scope)];
        self.leave_for_moves(term, &rates, 1).await?;
        let (name, operation) = (scope.name.as_str(), "get attestation");
        let told = |no_answer: super::ask::NoAnswer| no_answer.told().0;
        self.take_leave(term, &rates, 1, name, operation).map_err(told)?;
        let keys = self.authority.keys(scope, enrolled);
        self.send(term, (BudgetKey::Scope(scope.no), name), operation, keys).await.map_err(told)
    }

    /// Waits until there is leave for so many operations beside what reports may need at once. Takes nothing.
    pub(super) async fn leave_for_moves(
        &self,
        term: u64,
        rates: &[Rate],
        operations: u64,
    ) -> Result<(), Found> {
        let until_ms = self.clock.now_ms().saturating_add(millis(LEAVE_WAIT_MAX));
        loop {
            if self.leading_term() != Some(term) {
                return Err(Found::superseded());
            }
            let now_ms = self.clock.now_ms();
            let spare = self.with_term(term, |state| {
                let waits = rates.iter().enumerate().filter_map(|(n, rate)| match n {
                    0 => state.budgets.spare(*rate, operations, now_ms).err(),
                    _ => state.budgets.refusal(&[*rate], operations, now_ms).map(|lacks| lacks.wait()),
                });
                waits.max()
            });
            match spare {
                None => return Err(Found::superseded()),
                Some(None) => return Ok(()),
                Some(Some(wait)) if now_ms.saturating_add(millis(wait)) > until_ms => {
                    return Err(Found::not_verified("the budget is spent", wait));
                }
                Some(Some(wait)) => self.clock.sleep(wait.min(STEP)).await,
            }
        }
    }

    /// Notes that a device has come to the other of its migration's hubs.
    pub(super) async fn note_move(&self, query: &DeviceQuery, event: MemberEvent) -> Found {
        let Some(member) = query.mapping.member else { return Found::superseded() };
        let members = vec![(query.device.clone(), query.mapping.epoch)];
        let notes = MemberNotes { event, evidence: query.why.evidence(), members };
        self.record_member_event(query.term, member.migration, notes, "what DPS says of a member").await
    }

    /// Notes something of one member.
    pub(super) async fn record_member_event(
        &self,
        term: u64,
        migration: MigrationNo,
        notes: MemberNotes,
        reason: &str,
    ) -> Found {
        let devices: Vec<DeviceId> = notes.members.iter().map(|(device, _)| device.clone()).collect();
        let step = MigrationStep { migration, expected: None, verb: Verb::Note(notes) };
        match self.directory.try_propose(proposal_of(reason, Command::Migration(step))).await {
            Ok(Ok(Outcome::MigrationStepped { members: 1.., .. })) => {
                self.with_term(term, |state| devices.iter().for_each(|device| state.memory.remove(device)));
                Found { finding: Finding::Changed, again_after: Duration::ZERO }
            }
            Ok(_) => Found::superseded(),
            Err(error) => Found::not_verified(error, RETRY_DELAY),
        }
    }

    fn judge_move(&self, query: &DeviceQuery, enrolled: &Enrolled) -> Verdict {
        let case = Case {
            scope: &query.scope,
            device: &query.device,
            mapping: Some(&query.mapping),
            way: query.way,
            registration: &enrolled.seen,
            identity: None,
            why: Why::Move,
            now: Timestamp(self.clock.now_ms()),
        };
        judge(query.snapshot.topology(), &case)
    }

    /// Remembers what this enrollment says, so that it need not be read again for a mapping of this epoch.
    pub(super) fn keep_lever(&self, term: u64, (device, hub): (&DeviceId, HubNo), epoch: Epoch, says: Says) {
        let (ttl_ms, now_ms) = (says.remember_ms(), self.clock.now_ms());
        self.with_term(term, |state| {
            state.enforced.put(device.clone(), epoch, (hub, says), ttl_ms, now_ms);
        });
    }

    /// When to write again after this.
    pub(super) fn troubled(
        &self,
        term: u64,
        scope: &Scope,
        operation: &'static str,
        trouble: &Trouble,
    ) -> Duration {
        self.metrics.called(operation, trouble.outcome());
        tracing::warn!(place = %scope.name, %trouble, "DPS could not be made to follow");
        let (place, now_ms) = (BudgetKey::Scope(scope.no), self.clock.now_ms());
        let wait = match trouble {
            Trouble::Throttled { retry_after, .. } => {
                self.with_term(term, |state| state.budgets.back_off(place, *retry_after, now_ms))
            }
            _ => None,
        };
        wait.unwrap_or(super::REMEMBER_TROUBLE)
    }
}

impl Says {
    fn remember_ms(self) -> u64 {
        match self {
            Self::Hub | Self::OfGroup => REMEMBER_LEVER_MS,
            Self::NoLever(_) => REMEMBER_NO_LEVER_MS,
        }
    }
}

impl DeviceQuery {
    /// Whether the migration that the device is in is on its way back.
    fn is_rolled_back(&self) -> bool {
        let migration =
            self.mapping.member.and_then(|member| self.snapshot.migrations().get(member.migration));
        migration.is_some_and(|migration| migration.head.phase == Phase::RollingBack)
    }

    /// Whether the directory has a member at the hub that it is sent to, and a rollback will have DPS told otherwise where it has
    /// to be.
    fn is_where_it_goes(&self, goes_to: HubNo, lever: Lever) -> bool {
        let is_recorded = |member: &Member| member.is_told || matches!(lever, Lever::None(_));
        let member = self.mapping.member.filter(is_recorded);
        self.mapping.hub == Some(goes_to) && member.is_some_and(|member| member.target == goes_to)
    }

    /// Whether an enrollment names a hub that is neither of those between which the device moves. Whoever is evacuated may have
    /// been on another way, and DPS been told of that; the place that it leaves may be lost, whoever named another one.
    fn is_elsewhere(&self, enrolled: &Enrolled) -> bool {
        let hub = |no| self.snapshot.topology().hub(no).map(|hub| &hub.name);
        let Mapping { member: Some(member), .. } = &self.mapping else { return false };
        let migration = self.snapshot.migrations().get(member.migration);
        if migration.is_some_and(|migration| migration.spec.is_evacuation()) {
            return false;
        }
        match (hub(member.source), hub(member.target)) {
            (Some(source), Some(target)) => enrolled.shape.is_elsewhere([source, target]),
            _ => false,
        }
    }
}

fn not_now(retry_after: Duration) -> Survey {
    Survey::NotNow { is_refused: false, retry_after }
}

fn not_read(found: Found) -> Survey {
    match found.finding {
        Finding::NotVerified { problem, .. } if found.again_after.is_zero() => Survey::NoLever(problem),
        // Others do not wait for one that may never be read.
        Finding::NotVerified { cause: Cause::Nonsense, .. } => Survey::NoLever(UNREADABLE.to_owned()),
        Finding::NotVerified { cause, .. } => {
            Survey::NotNow { is_refused: cause == Cause::NoAccess, retry_after: found.again_after }
        }
        _ => Survey::Changed,
    }
}
