//! Validates and records the progress of Traffic Manager steps.

use super::super::DecideResult;
use super::{StepContext, StepDraft};
use crate::migration::{
    Phase, TRAFFIC_ERROR_BYTES_MAX, TTL_SECONDS_MAX, TrafficBaseline, TrafficDue, TrafficEvent, TrafficStage,
    TrafficState, TrafficStep, TrafficUpdate,
};
use crate::{Rejection, Timestamp, View};

impl<'v, V: View> StepContext<'v, V> {
    /// Records an event for one step. A failure pauses a `MOVING` migration.
    pub(super) fn traffic(&self, update: &TrafficUpdate) -> DecideResult {
        let entry = self.migration.traffic().find(|(at, ..)| *at == update.step);
        let Some((_, step, state)) = entry else {
            let steps = self.migration.spec.traffic.len();
            return Err(
                self.invalid(format!("has {steps} Traffic Manager steps; there is no step {}", update.step))
            );
        };
        let is_failing = matches!(update.event, TrafficEvent::Failed(_));
        let state = self.next_traffic_state(update, step, state)?;
        let mut draft = self.draft();
        if let Some(stored) =
            draft.ledger.head(self.no()).and_then(|head| head.traffic.get_mut(usize::from(update.step)))
        {
            *stored = state;
        }
        if is_failing && self.phase() == Phase::Moving {
            self.enter(&mut draft, Phase::Paused);
            if let Some(head) = draft.ledger.head(self.no()) {
                head.paused_in = Some(Phase::Moving);
            }
        }
        self.accept(draft, Vec::new())
    }

    fn next_traffic_state(
        &self,
        update: &TrafficUpdate,
        step: &TrafficStep,
        state: TrafficState,
    ) -> Result<TrafficState, Rejection> {
        // Accept events only for a step that is due. This rejects reads from before a flip or rollback.
        let due = self.migration.traffic_due(Timestamp(0));
        let is_applying = due == Some(TrafficDue::Apply(update.step));
        let is_restoring = self.phase() == Phase::RollingBack && state.stage.needs_restore();
        let base = TrafficState { error: String::new(), at: self.now, ..state.clone() };
        match &update.event {
            TrafficEvent::Intended(before) if is_applying && state.stage == TrafficStage::Waiting => {
                self.check_baseline(step, before)?;
                let (stage, before) = (TrafficStage::Intended, Some(*before));
                Ok(TrafficState { stage, before, at: Timestamp(0), ..base })
            }
            // The write may have been in flight when the migration was paused.
            TrafficEvent::Done
                if state.stage == TrafficStage::Intended
                    && (is_applying || self.phase() == Phase::Paused) =>
            {
                Ok(TrafficState { stage: TrafficStage::Done, ..base })
            }
            TrafficEvent::Returning if is_restoring && state.stage != TrafficStage::Returning => {
                Ok(TrafficState { stage: TrafficStage::Returning, ..state })
            }
            TrafficEvent::Returned if is_restoring => {
                Ok(TrafficState { stage: TrafficStage::Returned, ..base })
            }
            TrafficEvent::LeftAlone(error) if is_restoring => {
                self.check_error_text(error)?;
                Ok(TrafficState { stage: TrafficStage::LeftAlone, error: error.clone(), ..base })
            }
            TrafficEvent::Failed(error) if is_applying || is_restoring => {
                self.check_error_text(error)?;
                Ok(TrafficState { error: error.clone(), ..state })
            }
            _ => Err(self.wrong_phase(
                "updated",
                "the event is not valid in the Traffic Manager step's current state",
            )),
        }
    }

    fn check_baseline(&self, step: &TrafficStep, before: &TrafficBaseline) -> Result<(), Rejection> {
        let TrafficBaseline { setting, ttl_seconds } = before;
        let restorable = setting.masked_by(&step.change);
        if restorable.weight.is_some() != step.change.weight.is_some()
            || restorable.is_enabled.is_some() != step.change.is_enabled.is_some()
        {
            return Err(self.invalid(format!(
                "{step} could not be restored later: its current weight or status is unknown"
            )));
        }
        if *ttl_seconds > TTL_SECONDS_MAX {
            let problem = format!(
                "{step} has a time to live of {ttl_seconds} s; lower it to at most {TTL_SECONDS_MAX} s"
            );
            return Err(self.invalid(problem));
        }
        Ok(())
    }

    fn check_error_text(&self, error: &str) -> Result<(), Rejection> {
        if error.is_empty() || error.len() > TRAFFIC_ERROR_BYTES_MAX || error.chars().any(char::is_control) {
            let problem =
                format!("a step's error must be 1 to {TRAFFIC_ERROR_BYTES_MAX} bytes of plain text");
            return Err(self.invalid(problem));
        }
        Ok(())
    }

    /// Rejects the action while a step or its DNS TTL is pending.
    pub(super) fn check_traffic(&self, verb: &str) -> Result<(), Rejection> {
        let Some(pending) = self.migration.traffic_pending(self.now) else { return Ok(()) };
        let advice = match self.phase() {
            Phase::RollingBack | Phase::Completing => "wait, or run `complete` to skip the failed endpoints",
            _ => "wait, or roll it back",
        };
        let (verb, advice) = (verb.to_owned(), advice.to_owned());
        Err(Rejection::TrafficPending { migration: self.no(), verb, pending, advice })
    }

    /// Clears the errors of all steps, so that they are retried.
    pub(super) fn clear_traffic_errors(&self, draft: &mut StepDraft<'v, V>) {
        let Some(head) = draft.ledger.head(self.no()) else { return };
        head.traffic.iter_mut().for_each(|state| state.error.clear());
    }

    /// Abandons all unapplied steps after one has failed. Applying only the others could leave the profile
    /// without an enabled endpoint.
    pub(super) fn abandon_pending_steps(&self, draft: &mut StepDraft<'v, V>) {
        let Some(head) = draft.ledger.head(self.no()) else { return };
        for state in head.traffic.iter_mut().filter(|state| state.stage.is_pending()) {
            if state.error.is_empty() {
                // This text is replicated state: do not reword it.
                "given up with another one".clone_into(&mut state.error);
            }
            (state.stage, state.at) = (TrafficStage::LeftAlone, self.now);
        }
    }

    pub(super) fn abandon_failed_restores(&self, draft: &mut StepDraft<'v, V>) {
        let Some(head) = draft.ledger.head(self.no()) else { return };
        let has_failed = |state: &&mut TrafficState| state.stage.needs_restore() && !state.error.is_empty();
        for state in head.traffic.iter_mut().filter(has_failed) {
            (state.stage, state.at) = (TrafficStage::LeftAlone, self.now);
        }
    }
}
