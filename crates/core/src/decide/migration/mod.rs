//! Migrations: what may be asked of one, and when.

mod create;
mod members;
mod phases;
mod traffic;

pub(crate) use create::check_target;
pub(super) use create::create;

use std::collections::BTreeMap;

use super::Decided;
use super::ledger::Ledger;
use crate::migration::{HISTORY_MAX, Migration, MigrationChange, MigrationHead, Phase, PhaseChange};
use crate::{
    Delta, MigrationNo, MigrationStep, ObjectKind, Outcome, Proposal, Rejection, Revision, SoftLimit,
    Timestamp, Verb, View,
};

/// How many of the first entries of a history are kept for good.
const HISTORY_FIRST: usize = 8;

/// Takes a migration a step further.
pub(super) fn step(
    view: &impl View,
    step: &MigrationStep,
    proposal: &Proposal,
    revision: Revision,
    now: Timestamp,
) -> Decided {
    let Some(migration) = view.migrations().get(step.migration) else {
        return Err(Rejection::Unknown { kind: ObjectKind::Migration, name: step.migration.to_string() });
    };
    let actual = migration.head.revision;
    if let Some(expected) = step.expected.filter(|expected| *expected != actual) {
        let (kind, name) = (ObjectKind::Migration, step.migration.to_string());
        return Err(Rejection::EtagMismatch { kind, name, expected, actual });
    }
    let run = Run { view, migration, proposal, revision, now };
    match &step.verb {
        Verb::Stage(chunk) => run.stage(chunk),
        Verb::Note(notes) => run.note(notes),
        Verb::Fold { chunk, leaves_stragglers } => run.fold(*chunk, *leaves_stragglers),
        Verb::Forget => run.forget(),
        Verb::Open => run.open(),
        Verb::Seal => run.seal(),
        Verb::Start { accepts_no_lever } => run.start(*accepts_no_lever),
        Verb::Release(wave) => run.release(*wave),
        Verb::Pause => run.pause(),
        Verb::Resume => run.resume(),
        Verb::Cancel => run.cancel(),
        Verb::RollBack { at_once } => run.roll_back(*at_once),
        Verb::Settle => run.settle(),
        Verb::Complete { stragglers_max } => run.complete(*stragglers_max),
        Verb::Finish => run.finish(),
        Verb::Traffic(note) => run.traffic(note),
        Verb::Remark => run.remark(),
    }
}

/// One step of one migration.
struct Run<'v, V> {
    view: &'v V,
    migration: &'v Migration,
    proposal: &'v Proposal,
    revision: Revision,
    now: Timestamp,
}

/// What a step adds up to.
struct Draft<'v, V> {
    ledger: Ledger<'v, V>,
    delta: Delta,
    members: u32,
    passed_over: u32,
}

impl<'v, V: View> Run<'v, V> {
    fn no(&self) -> MigrationNo {
        self.migration.head.no
    }

    fn phase(&self) -> Phase {
        self.migration.head.phase
    }

    fn draft(&self) -> Draft<'v, V> {
        let ledger = Ledger::new(self.view, self.revision);
        Draft { ledger, delta: Delta::default(), members: 0, passed_over: 0 }
    }

    fn wrong_phase(&self, verb: &str, advice: &str) -> Rejection {
        Rejection::WrongPhase {
            migration: self.no(),
            phase: self.phase(),
            verb: verb.to_owned(),
            advice: advice.to_owned(),
        }
    }

    /// Brings the migration into a phase, and keeps who asked for it and why.
    fn enter(&self, draft: &mut Draft<'v, V>, phase: Phase) {
        self.enter_because(draft, phase, &self.proposal.reason);
    }

    fn enter_because(&self, draft: &mut Draft<'v, V>, phase: Phase, reason: &str) {
        let Some(head) = draft.ledger.head(self.no()) else { return };
        head.phase = phase;
        if phase != Phase::Paused {
            head.paused_in = None;
        }
        let entry = note_change(head, (&self.proposal.actor, reason), self.revision, self.now);
        draft.delta.migrations.push(entry);
        let evicted = entry_to_evict(&self.migration.history, self.view.feature_level());
        draft.delta.migrations.extend(evicted.map(|old| MigrationChange::History(self.no(), old, None)));
    }

    fn end(&self, draft: Draft<'v, V>, over_soft: Vec<SoftLimit>) -> Decided {
        let Draft { mut ledger, mut delta, members, passed_over } = draft;
        let phase = ledger.head(self.no()).map_or(self.phase(), |head| head.phase);
        ledger.close(&mut delta);
        let (revision, migration) = (self.revision, self.no());
        Ok((Outcome::MigrationStepped { revision, migration, phase, members, passed_over, over_soft }, delta))
    }
}

/// Builds the history entry for the current phase of `head`.
fn note_change(
    head: &mut MigrationHead,
    (actor, reason): (&str, &str),
    revision: Revision,
    now: Timestamp,
) -> MigrationChange {
    let at = head.next_change;
    head.next_change = at.saturating_add(1);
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
    let mut pairs = history.values().zip(history.iter().skip(1)).skip(HISTORY_FIRST - 1);
    let remark = pairs.find(|(previous, (_, entry))| feature_level >= 2 && previous.phase == entry.phase);
    remark.map(|(_, (at, _))| *at).or_else(|| history.keys().nth(HISTORY_FIRST).copied())
}
