//! The rules of the history: who caused a change, and which devices a flip moved.
//!
//! The results are replicated state, so changing them needs a feature level.

use crate::migration::{Migrations, Phase, WaveState};
use crate::{Command, EvidenceSource, Mapping, MemberEvent, MigrationAction, MigrationNo, Proposal};

/// The actor of the changes that Berth makes by itself.
pub const OWN_ACTOR: &str = "berth";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Cause<'a> {
    pub actor: &'a str,
    pub reason: &'a str,
    /// The proposal's reason, if `actor` and `reason` come from the migration.
    pub detail: &'a str,
    pub migration: Option<MigrationNo>,
    pub is_rollback: bool,
    pub source: Option<EvidenceSource>,
}

impl<'a> Cause<'a> {
    /// A step that Berth carries out is attributed to the operator who created the migration, or rolled it back.
    ///
    /// `migrations` is the state before the proposal.
    pub fn of(proposal: &'a Proposal, migrations: &'a Migrations) -> Self {
        let own = Self { actor: &proposal.actor, reason: &proposal.reason, ..Self::default() };
        // Berth acts on a report only after Azure has confirmed it.
        let from = |source: EvidenceSource| Self {
            source: Some(if source.is_observer() { EvidenceSource::Dps } else { source }),
            ..own
        };
        let step = match &proposal.command {
            Command::Assign(assign) => return from(assign.evidence),
            Command::BatchAssign(batch) => return batch.first().map_or(own, |first| from(first.evidence)),
            Command::Migration(step) => step,
            _ => return own,
        };
        let (cause, is_rollback, is_delegated) = match &step.action {
            MigrationAction::UpdateMembers(update) => match update.event {
                // Of all members, only a retired one changes its hub when it settles or is no longer instructed.
                MemberEvent::Arrived | MemberEvent::Settled => (from(update.evidence), false, true),
                MemberEvent::Returned | MemberEvent::Uninstructed => (from(update.evidence), true, true),
                _ => return from(update.evidence),
            },
            MigrationAction::RollBack { .. } => (from(EvidenceSource::Operator), true, false),
            _ => (from(EvidenceSource::Operator), false, proposal.actor == OWN_ACTOR),
        };
        let cause = Self { migration: Some(step.migration), is_rollback, ..cause };
        let mut entries = migrations.get(step.migration).into_iter().flat_map(|found| found.history.values());
        match entries.find(|entry| !is_rollback || entry.phase == Phase::RollingBack) {
            Some(order) if is_delegated => {
                Self { actor: &order.actor, reason: &order.reason, detail: own.reason, ..cause }
            }
            Some(order) if own.reason.is_empty() => Self { reason: &order.reason, ..cause },
            _ => cause,
        }
    }
}

impl Mapping {
    /// Returns this stored mapping before and after flip number `flip` of its wave, if that flip is pending and
    /// moves the device.
    pub fn moved_by_flip(&self, flip: u16) -> Option<(Self, Self)> {
        self.member.filter(|member| member.flips_seen < flip)?;
        let after = |flips| self.clone().effective(&WaveState { flips, ..WaveState::default() });
        Some((after(flip - 1), after(flip))).filter(|(before, after)| before.hub != after.hub)
    }
}
