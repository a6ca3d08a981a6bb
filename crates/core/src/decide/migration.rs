//! Dispatches migration commands and maintains the migration history.

mod create;
mod members;
mod nudge;
mod phases;
mod retired;
mod traffic;
mod twins;

use std::collections::BTreeMap;

use super::DecideResult;
use super::ledger::Ledger;
use crate::migration::{
    HISTORY_MAX, Memo, Migration, MigrationChange, MigrationHead, Phase, PhaseChange, Rollback,
    UNREADABLE_HUBS_MAX,
};
use crate::risk::RiskKinds;
use crate::{
    Delta, HubNo, MigrationAction, MigrationNo, MigrationStep, ObjectKind, Outcome, Proposal, Rejection,
    Revision, SoftLimit, Timestamp, View, levels,
};

pub(crate) use create::check_target;
pub(super) use create::create;

/// The problem with an action that the cluster cannot apply yet.
const LEVEL_6_NEEDED: &str = "the disconnect nudge, a change of nudge and a rollback that follows the devices need \
                              feature level 6; upgrade all nodes and wait ten minutes";
/// Number of initial history entries that are never evicted.
const HISTORY_PINNED: usize = 8;

pub(super) fn step(
    view: &impl View,
    step: &MigrationStep,
    proposal: &Proposal,
    revision: Revision,
    now: Timestamp,
) -> DecideResult {
    let Some(migration) = view.migrations().get(step.migration) else {
        return Err(Rejection::Unknown { kind: ObjectKind::Migration, name: step.migration.to_string() });
    };
    let actual = migration.head.revision;
    if let Some(expected) = step.expected.filter(|expected| *expected != actual) {
        let (kind, name) = (ObjectKind::Migration, step.migration.to_string());
        return Err(Rejection::EtagMismatch { kind, name, expected, actual });
    }
    StepContext { view, migration, proposal, revision, now, accepts: RiskKinds::NONE }.take(&step.action)
}

/// The inputs for deciding one migration step.
struct StepContext<'v, V> {
    view: &'v V,
    migration: &'v Migration,
    proposal: &'v Proposal,
    revision: Revision,
    now: Timestamp,
    /// The risks that this step accepts.
    accepts: RiskKinds,
}

/// The pending changes of one migration step.
struct StepDraft<'v, V> {
    ledger: Ledger<'v, V>,
    delta: Delta,
    members: u32,
    skipped: u32,
}

impl<'v, V: View> StepContext<'v, V> {
    fn take(self, action: &MigrationAction) -> DecideResult {
        match action {
            MigrationAction::Stage(chunk) => self.stage(chunk),
            MigrationAction::UpdateMembers(update) => self.update_members(update),
            MigrationAction::Finalize { chunk, leaves_stragglers } => {
                self.finalize(*chunk, *leaves_stragglers)
            }
            MigrationAction::Forget => self.forget(),
            MigrationAction::BeginStaging => self.begin_staging(),
            MigrationAction::Seal => self.seal(),
            MigrationAction::Start { accepts_no_lever } => self.start(*accepts_no_lever),
            MigrationAction::Release(wave) => self.release(*wave),
            MigrationAction::Pause => self.pause(),
            MigrationAction::Resume => self.resume(),
            MigrationAction::Cancel => self.cancel(),
            MigrationAction::RollBack { at_once } => {
                self.roll_back(&Rollback { at_once: *at_once, ..Rollback::default() })
            }
            MigrationAction::Return(_) | MigrationAction::SetNudge(_) | MigrationAction::Trial(_)
                if self.view.feature_level() < levels::RETURNS =>
            {
                Err(self.invalid(LEVEL_6_NEEDED.to_owned()))
            }
            MigrationAction::Return(rollback) => self.roll_back(rollback),
            MigrationAction::SetNudge(nudge) => self.set_nudge(nudge.as_ref()),
            MigrationAction::Trial(trial) => self.record_trial(trial),
            MigrationAction::RecordUnreadable(hubs) => self.record_unreadable(hubs),
            MigrationAction::Remember(memo) => self.remember(memo),
            MigrationAction::MarkTwins(marks) => self.mark_twins(marks),
            MigrationAction::Settle => self.settle(),
            MigrationAction::Complete { stragglers_max } => self.complete(*stragglers_max),
            MigrationAction::Finish => self.finish(),
            MigrationAction::Traffic(update) => self.traffic(update),
            MigrationAction::Remark => self.remark(),
            MigrationAction::Accepting(kinds, action) => Self { accepts: *kinds, ..self }.take(action),
        }
    }

    fn no(&self) -> MigrationNo {
        self.migration.head.no
    }

    fn phase(&self) -> Phase {
        self.migration.head.phase
    }

    fn draft(&self) -> StepDraft<'v, V> {
        let ledger = Ledger::new(self.view, self.revision);
        StepDraft { ledger, delta: Delta::default(), members: 0, skipped: 0 }
    }

    fn wrong_phase(&self, verb: &str, advice: &str) -> Rejection {
        Rejection::WrongPhase {
            migration: self.no(),
            phase: self.phase(),
            verb: verb.to_owned(),
            advice: advice.to_owned(),
        }
    }

    fn record_unreadable(&self, hubs: &[HubNo]) -> DecideResult {
        if self.view.feature_level() < levels::MEMOS || hubs.len() > UNREADABLE_HUBS_MAX {
            let problem = format!(
                "a list of unreadable hubs needs feature level 8, and has at most {UNREADABLE_HUBS_MAX}"
            );
            return Err(self.invalid(problem));
        }
        let mut draft = self.draft();
        if let Some(head) = draft.ledger.head(self.no()) {
            head.unreadable_hubs.get_or_insert_with(|| hubs.to_vec());
        }
        self.accept(draft, Vec::new())
    }

    /// Keeps the migration's revision, so that it fails no operator's conditional step.
    fn remember(&self, memo: &Memo) -> DecideResult {
        if self.view.feature_level() < levels::MEMOS {
            return Err(self.invalid("a memo needs feature level 8".to_owned()));
        }
        let (outcome, _) = self.accept(self.draft(), Vec::new())?;
        let change =
            self.migration.merge_memo(memo).map(|(key, memo)| MigrationChange::Memo(self.no(), key, memo));
        Ok((outcome, Delta { migrations: Vec::from_iter(change), ..Delta::default() }))
    }

    /// Sets the phase and adds a history entry with the proposal's actor and reason.
    fn enter(&self, draft: &mut StepDraft<'v, V>, phase: Phase) {
        self.enter_with_reason(draft, phase, &self.proposal.reason);
    }

    fn enter_with_reason(&self, draft: &mut StepDraft<'v, V>, phase: Phase, reason: &str) {
        let Some(head) = draft.ledger.head(self.no()) else { return };
        if phase == Phase::RollingBack && head.phase != phase {
            head.confirms_returns |= self.view.feature_level() >= levels::RETURNS;
            head.unreadable_hubs = None;
        }
        head.phase = phase;
        if phase != Phase::Paused {
            (head.paused_in, head.is_frozen) = (None, false);
        }
        let mut reason = reason.to_owned();
        if let Some(accepted) = &mut head.accepted
            && !self.accepts.is_empty()
        {
            *accepted |= self.accepts;
            // This text is replicated state, so rewording needs a feature level.
            let separator = if reason.is_empty() { "" } else { "; " };
            reason = format!("{reason}{separator}accepts {}", self.accepts);
        }
        let entry = history_entry(head, (&self.proposal.actor, &reason), self.revision, self.now);
        draft.delta.migrations.push(entry);
        let evicted = entry_to_evict(&self.migration.history, self.view.feature_level());
        draft.delta.migrations.extend(evicted.map(|old| MigrationChange::History(self.no(), old, None)));
    }

    fn accept(&self, draft: StepDraft<'v, V>, over_soft: Vec<SoftLimit>) -> DecideResult {
        let StepDraft { mut ledger, mut delta, members, skipped: passed_over } = draft;
        let phase = ledger.head(self.no()).map_or(self.phase(), |head| head.phase);
        ledger.write_to(&mut delta);
        let (revision, migration) = (self.revision, self.no());
        Ok((
            Outcome::MigrationStepped {
                revision,
                migration,
                phase,
                members,
                skipped: passed_over,
                over_soft,
            },
            delta,
        ))
    }
}

/// Returns the changes that pause a migration of a restored directory, unless it is ending.
///
/// The backup may predate a pause or a rollback, so nothing may move until an operator has reviewed the migration.
pub fn pause_after_restore(
    migration: &Migration,
    revision: Revision,
    now: Timestamp,
) -> Vec<MigrationChange> {
    let paused_in = match migration.head.paused_in.unwrap_or(migration.head.phase) {
        phase @ (Phase::Planned | Phase::Staging | Phase::Staged) => phase,
        Phase::Moving | Phase::Settling => Phase::Moving,
        _ => return Vec::new(),
    };
    let (phase, paused_in) = (Phase::Paused, Some(paused_in));
    let mut head = MigrationHead { phase, paused_in, is_frozen: true, revision, ..migration.head.clone() };
    let reason = "the directory was restored; repeat any later rollback or cancellation, or resume";
    let entry = history_entry(&mut head, (crate::history::OWN_ACTOR, reason), revision, now);
    let evicted = entry_to_evict(&migration.history, crate::FEATURE_LEVEL);
    let evicted = evicted.map(|old| MigrationChange::History(head.no, old, None));
    [MigrationChange::Head(head), entry].into_iter().chain(evicted).collect()
}

/// Builds the history entry for the current phase of `head`.
fn history_entry(
    head: &mut MigrationHead,
    (actor, reason): (&str, &str),
    revision: Revision,
    now: Timestamp,
) -> MigrationChange {
    let at = head.next_history_key;
    head.next_history_key = at.saturating_add(1);
    let change = PhaseChange {
        phase: head.phase,
        revision,
        at: now,
        actor: actor.to_owned(),
        reason: reason.to_owned(),
    };
    MigrationChange::History(head.no, at, Some(change))
}

/// Chooses the entry to drop from a full history. From feature level 2, remarks go before phase changes.
fn entry_to_evict(history: &BTreeMap<u32, PhaseChange>, feature_level: u32) -> Option<u32> {
    if history.len() < HISTORY_MAX {
        return None;
    }
    let mut pairs = history.values().zip(history.iter().skip(1)).skip(HISTORY_PINNED - 1);
    let remark = pairs.find(|(previous, (_, entry))| {
        feature_level >= levels::MIGRATION_OPTIONS && previous.phase == entry.phase
    });
    remark.map(|(_, (at, _))| *at).or_else(|| history.keys().nth(HISTORY_PINNED).copied())
}
