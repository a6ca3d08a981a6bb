//! Remembers the members that wait for consent, so that the migration's status can name them.
//!
//! A plan's findings count too. A group's command could otherwise be printed before the leader has checked those members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::member_check::{HOLD_PATIENCE, Hold, MoveState};
use berth_core::migration::{Migration, accept_command};
use berth_core::reconcile::DPS_LAG_MS;
use berth_core::risk::{Affected, RiskKind, RiskKinds};
use berth_core::{DeviceId, Epoch, HubNo, MigrationNo, Status, counted};
use berth_reconcile::Term;
use berth_store::machine::Snapshot;
use parking_lot::Mutex;

use crate::members::PendingMember;

/// Further members are held too, but the status does not count them.
const HOLDS_MAX: usize = 100_000;
const SAMPLED_MAX: usize = 1_000;
/// One lasting finding withholds a command, so reading more members again would not show it sooner.
const UNCHECKED_MAX: usize = 10;
/// The holds of a migration are counted at most this often.
const SUMMARY_TTL: Duration = Duration::from_millis(500);
/// The number of holds that are counted on each call.
const UNCACHED_MAX: usize = 100;

pub struct Holds {
    term: Arc<Term>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    checked: BTreeMap<MigrationNo, BTreeMap<DeviceId, Entry>>,
    /// The devices in which a plan has found a risk, each with its destination. A check replaces the entry.
    sampled: BTreeMap<DeviceId, (HubNo, RiskKinds)>,
    /// The migrations whose plan only an earlier leader has seen, or has missed the modules.
    unsampled: BTreeSet<MigrationNo>,
    /// The plan of a future migration has missed the modules. Any later migration may be that one.
    has_incomplete_plan: bool,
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
    /// The risks, also of members that are not checked yet, that keep Berth from printing a group's command.
    pub withholding: BTreeMap<RiskKind, Affected>,
    /// One of `by_kind` enrolls through a group.
    pub has_group_member: bool,
    /// Some of the members that withhold it only because of a plan's finding.
    pub unchecked: Vec<DeviceId>,
    /// This leader has yet to repeat the migration's plan.
    pub is_unsampled: bool,
}

impl Holds {
    pub fn new(term: Arc<Term>) -> Self {
        let unsampled =
            term.directory.newest().migrations().open().map(|migration| migration.head.no).collect();
        Self { term, state: Mutex::new(State { unsampled, ..State::default() }) }
    }

    /// Records the end of a member's check.
    pub fn set(&self, member: &PendingMember, hold: Option<Hold>) {
        let PendingMember { device, epoch, .. } = member;
        let since = self.term.clock.monotonic().saturating_sub(self.age(member));
        let mut state = self.state.lock();
        state.sampled.remove(device);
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

    /// Records the risks that a plan has found in a device on its way to `destination`.
    ///
    /// Unless its reads are complete, the earlier risks stay. An outage of the source would otherwise release a command.
    pub fn set_sampled(
        &self,
        device: &DeviceId,
        destination: HubNo,
        mut kinds: RiskKinds,
        is_complete: bool,
    ) {
        let sampled = &mut self.state.lock().sampled;
        if let Some((hub, earlier)) = sampled.remove(device)
            && hub == destination
            && !is_complete
        {
            kinds |= earlier;
        }
        if !kinds.is_empty() {
            if sampled.len() >= SAMPLED_MAX {
                sampled.pop_first();
            }
            sampled.insert(device.clone(), (destination, kinds));
        }
    }

    /// Notes that a plan has missed the modules. `no` is `None` if its migration does not exist yet.
    pub fn set_unsampled(&self, no: Option<MigrationNo>) {
        let mut state = self.state.lock();
        state.unsampled.extend(no);
        state.has_incomplete_plan |= no.is_none();
    }

    pub fn set_resampled(&self, no: MigrationNo) {
        self.state.lock().unsampled.remove(&no);
    }

    /// Drops the entries of the migrations that have ended.
    pub fn forget_ended(&self, snapshot: &Snapshot) {
        let is_open = |no: &MigrationNo| {
            snapshot.migrations().get(*no).is_some_and(|found| !found.head.phase.is_terminal())
        };
        let mut state = self.state.lock();
        state.checked.retain(|no, _| is_open(no));
        state.summaries.retain(|no, _| is_open(no));
    }

    pub fn of(&self, no: MigrationNo) -> Arc<HeldMembers> {
        let snapshot = self.term.directory.newest();
        let Some(migration) = snapshot.migrations().get(no) else { return Arc::default() };
        let now = self.term.clock.monotonic();
        let mut state = self.state.lock();
        if state.has_incomplete_plan && !state.summaries.contains_key(&no) {
            state.unsampled.insert(no);
        }
        let is_large = state.checked.get(&no).is_some_and(|entries| entries.len() > UNCACHED_MAX);
        if let Some((at, held)) = state.summaries.get(&no)
            && is_large
            && now < *at + SUMMARY_TTL
        {
            return Arc::clone(held);
        }
        let held = Arc::new(state.summarize(&snapshot, migration, now));
        state.summaries.insert(no, (now, Arc::clone(&held)));
        held
    }
}

impl State {
    fn summarize(&mut self, snapshot: &Snapshot, migration: &Migration, now: Duration) -> HeldMembers {
        let mut held = HeldMembers::default();
        let Some(guarded) = migration.guarded() else { return held };
        let no = migration.head.no;
        held.is_unsampled = self.unsampled.contains(&no)
            && guarded.has(RiskKind::NotChecked)
            && !(guarded & RiskKinds::WITHHOLDING).is_empty();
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
        for (device, Entry { hold, since, .. }) in entries {
            let age = now.saturating_sub(*since);
            if hold.is_brief && age < HOLD_PATIENCE {
                continue;
            }
            let kinds = hold.kinds & guarded;
            // A device that has just moved can look as if it would overwrite its own twin.
            let is_lasting = age >= Duration::from_millis(DPS_LAG_MS);
            held.lasting += u64::from(is_lasting && (!kinds.is_empty() || hold.kinds.has(RiskKind::Revoked)));
            add(&mut held.by_kind, kinds - RiskKind::Revoked.into(), device);
            held.has_group_member |= hold.is_in_group && !(kinds & RiskKinds::LOSSES).is_empty();
            let escaping = if hold.is_in_group { RiskKinds::WITHHOLDING } else { RiskKinds::LOSSES };
            add(&mut held.withholding, kinds & escaping, device);
        }
        for (device, (destination, kinds)) in &self.sampled {
            let Some(member) = snapshot.device(device).ok().flatten().and_then(|mapping| mapping.member)
            else {
                continue;
            };
            let arrival_hub = if migration.head.phase.is_undone() { member.source } else { member.target };
            if member.migration == no && arrival_hub == *destination {
                add(&mut held.withholding, *kinds & guarded, device);
                if !(*kinds & guarded).is_empty() && held.unchecked.len() < UNCHECKED_MAX {
                    held.unchecked.push(device.clone());
                }
            }
        }
        held
    }
}

fn add(by_kind: &mut BTreeMap<RiskKind, Affected>, kinds: RiskKinds, device: &DeviceId) {
    kinds.iter().for_each(|kind| by_kind.entry(kind).or_default().add(device.as_str()));
}

impl HeldMembers {
    /// Says why Berth prints no command for a group. Returns `None` if nothing withholds it.
    pub fn withheld(&self, no: MigrationNo) -> Option<String> {
        if self.withholding.is_empty() && self.is_unsampled {
            let command = accept_command(no, RiskKind::NotChecked.into());
            return Some(format!(
                "the leader shows the command after a check of the members, usually in a few seconds; to skip that, run `{command}`"
            ));
        }
        (!self.withholding.is_empty()).then(|| {
            format!(
                "Berth withholds the command, because a pointed group would also move devices that have {}; remove the \
                 causes, or run `{}`",
                describe(&self.withholding),
                accept_command(no, self.withholding.keys().copied().collect())
            )
        })
    }
}

/// Names each kind, with the number of its members and one of them.
pub fn describe(by_kind: &BTreeMap<RiskKind, Affected>) -> String {
    let parts = by_kind.iter().filter_map(|(kind, affected)| {
        let example = affected.examples.first()?;
        Some(match affected.devices {
            1 => format!("{} (`{example}`)", kind.name()),
            devices => format!("{} ({}, such as `{example}`)", kind.name(), counted(devices, "member")),
        })
    });
    Vec::from_iter(parts).join(", ")
}
