//! Changes the nudge of an open migration, and records the trial of the disconnect nudge.

use super::super::DecideResult;
use super::{StepContext, StepDraft};
use crate::disconnect::Trial;
use crate::migration::{Nudge, Phase};
use crate::{Rejection, View};

impl<'v, V: View> StepContext<'v, V> {
    pub(super) fn set_nudge(&self, nudge: Option<&Nudge>) -> DecideResult {
        if self.phase().is_terminal() || matches!(self.phase(), Phase::Completing | Phase::Cancelling) {
            let advice = "it no longer moves devices: move them with a new migration";
            return Err(self.wrong_phase("given a nudge", advice));
        }
        let mut draft = self.draft();
        // This text is replicated state, so rewording needs a feature level.
        let change = match nudge {
            None => "nudges are off".to_owned(),
            Some(Nudge::Method(name)) => format!("the nudge is the method `{name}`"),
            Some(Nudge::Property(name)) => format!("the nudge is the property `{name}`"),
            Some(Nudge::Disconnect(seconds)) => format!("the nudge is a disconnect of {seconds} s"),
        };
        let reason = match self.proposal.reason.as_str() {
            "" => change,
            reason => format!("{change}: {reason}"),
        };
        self.enter_with_reason(&mut draft, self.phase(), &reason);
        self.replace_nudge(&mut draft, nudge)?;
        self.accept(draft, Vec::new())
    }

    pub(super) fn replace_nudge(
        &self,
        draft: &mut StepDraft<'v, V>,
        nudge: Option<&Nudge>,
    ) -> Result<(), Rejection> {
        if let Some(problem) = nudge.and_then(Nudge::problem) {
            return Err(self.invalid(problem));
        }
        let Some(head) = draft.ledger.head(self.no()) else { return Ok(()) };
        if let Some(Nudge::Disconnect(_)) = nudge {
            // A rollback disconnects the devices at the target.
            if self.migration.spec.is_source_lost && head.phase != Phase::RollingBack {
                let problem = "its source is lost, so it has no hub at which to disconnect the devices; only its \
                               rollback can use that nudge";
                return Err(self.invalid(problem.to_owned()));
            }
            head.trial.get_or_insert(Trial::Pending);
        }
        head.nudge = Some((self.revision, nudge.cloned()));
        Ok(())
    }

    /// Accepts the start of a trial only if none is running, so that only one device is at risk.
    pub(super) fn record_trial(&self, trial: &Trial) -> DecideResult {
        match (&self.migration.head.trial, trial) {
            (Some(Trial::Pending), Trial::Running { .. })
            | (Some(Trial::Running { .. }), Trial::Pending | Trial::Passed) => {}
            _ => return Err(self.invalid("the trial of its disconnect nudge has changed".to_owned())),
        }
        let mut draft = self.draft();
        if let Some(head) = draft.ledger.head(self.no()) {
            head.trial = Some(trial.clone());
        }
        self.accept(draft, Vec::new())
    }
}
