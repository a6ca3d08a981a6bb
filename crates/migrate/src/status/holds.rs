//! Remembers the members that wait for consent, so that the migration's status can name them.
//!
//! The findings of a migration's own surveys count too. A group's command also moves devices that no worker has checked.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::member_check::{HOLD_PATIENCE, Hold, MoveState};
use berth_core::migration::Migration;
use berth_core::reconcile::DPS_LAG_MS;
use berth_core::risk::{Affected, Risk, RiskKind, RiskKinds};
use berth_core::{DeviceId, Epoch, MigrationNo, Status, counted};
use berth_reconcile::{HubHealth, Term};
use berth_store::machine::Snapshot;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::surveys::{Progress, SurveyOrder, SurveyResult, Surveys};
use crate::members::PendingMember;

/// Further members are held too, but the status does not count them.
const HOLDS_MAX: usize = 100_000;
/// The holds of a migration are counted at most this often.
const SUMMARY_TTL: Duration = Duration::from_millis(500);
/// The number of holds that are counted on each call.
const UNCACHED_MAX: usize = 100;

pub struct Holds {
    term: Arc<Term>,
    health: HubHealth,
    state: Mutex<State>,
    has_orders: Notify,
}

#[derive(Default)]
struct State {
    checked: BTreeMap<MigrationNo, BTreeMap<DeviceId, Entry>>,
    surveys: BTreeMap<MigrationNo, Surveys>,
    /// The surveys that have yet to start.
    orders: Vec<SurveyOrder>,
    /// Each with its monotonic time.
    summaries: BTreeMap<MigrationNo, (Duration, Arc<HeldMembers>)>,
}

#[derive(Clone, Copy)]
struct Entry {
    hold: Hold,
    epoch: Epoch,
    /// Monotonic time.
    since: Duration,
}

/// The members of one migration that need an operator's consent.
#[derive(Default)]
pub struct HeldMembers {
    pub by_kind: BTreeMap<RiskKind, Affected>,
    /// The number of members whose hold has outlasted a late answer from Azure, including the revoked ones.
    pub lasting: u64,
    /// The risks, also of devices that no worker has checked, that keep Berth from printing a group's command.
    withholding: BTreeMap<RiskKind, Affected>,
    /// One of `by_kind` enrolls through a group.
    pub has_group_member: bool,
}

impl Holds {
    pub fn new(term: Arc<Term>, health: HubHealth) -> Self {
        Self { term, health, state: Mutex::default(), has_orders: Notify::new() }
    }

    /// Records the end of a member's check.
    pub fn set(&self, member: &PendingMember, hold: Option<Hold>) {
        let PendingMember { device, epoch, .. } = member;
        let since = self.term.clock.monotonic().saturating_sub(self.age(member));
        let mut state = self.state.lock();
        if let Some(surveys) = state.surveys.get_mut(&member.state.migration) {
            surveys.forget_sampled(device);
        }
        let is_full = state.checked.values().map(BTreeMap::len).sum::<usize>() >= HOLDS_MAX;
        let entries = state.checked.entry(member.state.migration).or_default();
        let is_known = entries.remove(device).is_some();
        if let Some(hold) = hold
            && (is_known || !is_full)
        {
            entries.insert(device.clone(), Entry { hold, epoch: *epoch, since });
        }
    }

    /// Returns the time for which a member has been held.
    pub fn age(&self, member: &PendingMember) -> Duration {
        let state = self.state.lock();
        let entry =
            state.checked.get(&member.state.migration).and_then(|entries| entries.get(&member.device));
        let since = entry.filter(|entry| entry.epoch == member.epoch).map(|entry| entry.since);
        since.map_or(Duration::ZERO, |since| self.term.clock.monotonic().saturating_sub(since))
    }

    /// Says why Berth prints no command for a migration's groups, unless nothing withholds it. This also starts a survey if
    /// one is due, so only a migration that waits for a group pays for any.
    pub fn withheld(&self, migration: &Migration) -> Option<Risk> {
        let guarded = migration.guarded().filter(|kinds| !(*kinds & RiskKinds::WITHHOLDING).is_empty())?;
        let progress = self.order_survey(migration, guarded);
        let held = self.of(migration.head.no);
        let accept = RiskKinds::from_iter(held.withholding.keys().copied());
        let unchecked = RiskKind::NotChecked.into();
        let (accept, text) = match progress {
            _ if !accept.is_empty() => {
                // Accepting that kind also ends the hold on messages, so further ones would be lost.
                let first = match accept.has(RiskKind::QueuedMessages) {
                    true => "first pause the messages to its sleeping devices; then ",
                    false => "",
                };
                let text = format!(
                    "Berth withholds the command, because a pointed group would also move devices that have {}; {first}remove \
                     the causes, or run {}",
                    describe(&held.withholding, "device"),
                    migration.accept_advice(accept)
                );
                (accept, text)
            }
            Progress::Pending => {
                let text = "the leader shows the command after a check of the group's devices, usually within a minute";
                (guarded & unchecked, text.to_owned())
            }
            Progress::Failed(failure) if guarded.has(RiskKind::NotChecked) => {
                let advice = migration.accept_advice(unchecked);
                (
                    unchecked,
                    format!("{failure}; the command appears after that check; to skip it, run {advice}"),
                )
            }
            _ => return None,
        };
        Some(Risk { accept, ..Risk::new(RiskKind::OfGroup, text) })
    }

    fn order_survey(&self, migration: &Migration, guarded: RiskKinds) -> Progress {
        let no = migration.head.no;
        let is_rollback = migration.head.phase.is_undone();
        let state = &mut *self.state.lock();
        state.surveys.retain(|other, surveys| *other != no || surveys.is_rollback == is_rollback);
        let surveys = state.surveys.entry(no).or_insert_with(|| Surveys::new(is_rollback, guarded));
        surveys.set_guarded(guarded);
        if let Some(order) = surveys.order(no, self.term.clock.monotonic()) {
            state.orders.push(order);
            self.has_orders.notify_one();
        }
        surveys.progress.clone()
    }

    pub async fn due_surveys(&self) -> Vec<SurveyOrder> {
        self.has_orders.notified().await;
        std::mem::take(&mut self.state.lock().orders)
    }

    pub fn end_survey(&self, order: &SurveyOrder, result: Option<SurveyResult>) {
        let mut state = self.state.lock();
        // A cached summary would lack the new findings, and release the command.
        state.summaries.remove(&order.no);
        if let Some(surveys) = state.surveys.get_mut(&order.no) {
            surveys.add(order, result, self.term.clock.monotonic());
        }
    }

    /// Drops the entries of the migrations that have ended.
    pub fn forget_ended(&self, snapshot: &Snapshot) {
        let is_open = |no: &MigrationNo| {
            snapshot.migrations().get(*no).is_some_and(|found| !found.head.phase.is_terminal())
        };
        let mut state = self.state.lock();
        state.checked.retain(|no, _| is_open(no));
        state.surveys.retain(|no, _| is_open(no));
        state.summaries.retain(|no, _| is_open(no));
    }

    pub fn of(&self, no: MigrationNo) -> Arc<HeldMembers> {
        let snapshot = self.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(no) else { return Arc::default() };
        let now = self.term.clock.monotonic();
        let mut state = self.state.lock();
        let is_large = state.checked.get(&no).is_some_and(|entries| entries.len() > UNCACHED_MAX);
        if let Some((at, held)) = state.summaries.get(&no)
            && is_large
            && now < *at + SUMMARY_TTL
        {
            return Arc::clone(held);
        }
        let held = Arc::new(state.summarize(&snapshot, &self.health, migration, now));
        state.summaries.insert(no, (now, Arc::clone(&held)));
        held
    }
}

impl State {
    fn summarize(
        &mut self,
        snapshot: &Snapshot,
        health: &HubHealth,
        migration: &Migration,
        now: Duration,
    ) -> HeldMembers {
        let mut held = HeldMembers::default();
        let Some(guarded) = migration.guarded() else { return held };
        let no = migration.head.no;
        let entries = self.checked.entry(no).or_default();
        entries.retain(|device, entry| {
            let Ok(Some(mapping)) = snapshot.device(device) else { return false };
            // Storing a revocation changes the epoch. A group's command would be printed until the next check.
            let is_revoked = entry.hold.kinds.has(RiskKind::Revoked) && mapping.status == Status::Disabled;
            if mapping.epoch != entry.epoch && !is_revoked {
                return false;
            }
            let state = MoveState::pending(snapshot.migrations(), &mapping);
            state.is_some_and(|state| state.migration == no && !state.is_retired)
        });
        let mut withholding = BTreeMap::new();
        for (device, Entry { hold, since, .. }) in &*entries {
            let age = now.saturating_sub(*since);
            if hold.is_brief && age < HOLD_PATIENCE {
                continue;
            }
            let kinds = hold.kinds & guarded;
            // A device that has just moved can look as if it would overwrite its own twin.
            let is_lasting = age >= Duration::from_millis(DPS_LAG_MS);
            held.lasting += u64::from(is_lasting && (!kinds.is_empty() || hold.kinds.has(RiskKind::Revoked)));
            let modules =
                if kinds.has(RiskKind::Modules) { health.module_ids(device) } else { BTreeSet::new() };
            add(&mut held.by_kind, kinds - RiskKind::Revoked.into(), device, &modules);
            held.has_group_member |= hold.is_in_group && !(kinds & RiskKinds::LOSSES).is_empty();
            let escaping = if hold.is_in_group { RiskKinds::WITHHOLDING } else { RiskKinds::LOSSES };
            add(&mut held.withholding, kinds & escaping, device, &modules);
            withholding.insert(device, kinds & escaping);
        }
        let surveys =
            self.surveys.get(&no).filter(|surveys| surveys.is_rollback == migration.head.phase.is_undone());
        for (device, finding) in surveys.iter().flat_map(|surveys| &surveys.findings) {
            let kinds = (finding.kinds & guarded) - withholding.get(device).copied().unwrap_or_default();
            add(&mut held.withholding, kinds, device, &finding.modules);
        }
        held
    }
}

fn add(
    by_kind: &mut BTreeMap<RiskKind, Affected>,
    kinds: RiskKinds,
    device: &DeviceId,
    modules: &BTreeSet<String>,
) {
    for kind in kinds.iter() {
        let affected = by_kind.entry(kind).or_default();
        affected.add(device.as_str());
        if kind == RiskKind::Modules {
            affected.add_modules(modules);
        }
    }
}

/// Names each kind, with the number of its devices, one of them, and their modules. `noun` is the word for a device.
pub fn describe(by_kind: &BTreeMap<RiskKind, Affected>, noun: &str) -> String {
    let parts = by_kind.iter().filter_map(|(kind, affected)| {
        let example = affected.examples.first()?;
        let modules =
            affected.describe_modules().map(|modules| format!(", with {modules}")).unwrap_or_default();
        Some(match affected.devices {
            1 => format!("{} (`{example}`{modules})", kind.name()),
            devices => format!("{} ({}, such as `{example}`{modules})", kind.name(), counted(devices, noun)),
        })
    });
    Vec::from_iter(parts).join(", ")
}
