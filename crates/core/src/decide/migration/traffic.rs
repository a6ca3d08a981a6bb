//! Endpoints of Traffic Manager: what may be noted of one, and when.

use super::super::Decided;
use super::{Draft, Run};
use crate::migration::{
    Phase, TROUBLE_BYTES_MAX, TTL_SECONDS_MAX, TrafficBefore, TrafficDue, TrafficEvent, TrafficNote,
    TrafficStage, TrafficState, TrafficStep,
};
use crate::{Rejection, Timestamp, View};

impl<'v, V: View> Run<'v, V> {
    /// Notes something of an endpoint, and pauses where it could not be turned.
    pub(super) fn traffic(&self, note: &TrafficNote) -> Decided {
        let found = self.migration.traffic().find(|(at, ..)| *at == note.step);
        let Some((_, step, state)) = found else {
            let steps = self.migration.spec.traffic.len();
            return Err(
                self.bad(format!("has {steps} steps of Traffic Manager; there is no step {}", note.step))
            );
        };
        let is_failing = matches!(note.event, TrafficEvent::Failed(_));
        let state = self.standing_after(note, step, state)?;
        let mut draft = self.draft();
        if let Some(kept) =
            draft.ledger.head(self.no()).and_then(|head| head.traffic.get_mut(usize::from(note.step)))
        {
            *kept = state;
        }
        if is_failing && self.phase() == Phase::Moving {
            self.enter(&mut draft, Phase::Paused);
            if let Some(head) = draft.ledger.head(self.no()) {
                head.paused_in = Some(Phase::Moving);
            }
        }
        self.end(draft, Vec::new())
    }

    /// Where a step stands after this.
    fn standing_after(
        &self,
        note: &TrafficNote,
        step: &TrafficStep,
        state: TrafficState,
    ) -> Result<TrafficState, Rejection> {
        // Whatever was read before the flip, or before it went back, is not gone by.
        let due = self.migration.traffic_due(Timestamp(0));
        let is_turning = due == Some(TrafficDue::Turn(note.step));
        let is_returning = self.phase() == Phase::RollingBack && state.stage.is_turned();
        let is_there = TrafficState { trouble: String::new(), at: self.now, ..state.clone() };
        match &note.event {
            TrafficEvent::Intended(before) if is_turning && state.stage == TrafficStage::Waiting => {
                self.check_before(step, before)?;
                let (stage, before) = (TrafficStage::Intended, Some(*before));
                Ok(TrafficState { stage, before, at: Timestamp(0), ..is_there })
            }
            // It was on its way when it was paused.
            TrafficEvent::Done
                if state.stage == TrafficStage::Intended && (is_turning || self.phase() == Phase::Paused) =>
            {
                Ok(TrafficState { stage: TrafficStage::Done, ..is_there })
            }
            TrafficEvent::Returning if is_returning && state.stage != TrafficStage::Returning => {
                Ok(TrafficState { stage: TrafficStage::Returning, ..state })
            }
            TrafficEvent::Returned if is_returning => {
                Ok(TrafficState { stage: TrafficStage::Returned, ..is_there })
            }
            TrafficEvent::LeftAlone(trouble) if is_returning => {
                self.check_trouble(trouble)?;
                Ok(TrafficState { stage: TrafficStage::LeftAlone, trouble: trouble.clone(), ..is_there })
            }
            TrafficEvent::Failed(trouble) if is_turning || is_returning => {
                self.check_trouble(trouble)?;
                Ok(TrafficState { trouble: trouble.clone(), ..state })
            }
            _ => {
                Err(self
                    .wrong_phase("noted of an endpoint", "that does not follow upon where its step stands"))
            }
        }
    }

    fn check_before(&self, step: &TrafficStep, before: &TrafficBefore) -> Result<(), Rejection> {
        let TrafficBefore { setting, ttl_seconds } = before;
        let named = setting.where_named_by(&step.change);
        if named.weight.is_some() != step.change.weight.is_some()
            || named.is_enabled.is_some() != step.change.is_enabled.is_some()
        {
            return Err(
                self.bad(format!("{step} could not be turned back: it tells less than is to be changed"))
            );
        }
        if *ttl_seconds > TTL_SECONDS_MAX {
            let problem = format!(
                "{step} has a time to live of {ttl_seconds} s, and at most {TTL_SECONDS_MAX} s are waited out"
            );
            return Err(self.bad(problem));
        }
        Ok(())
    }

    fn check_trouble(&self, trouble: &str) -> Result<(), Rejection> {
        if trouble.is_empty() || trouble.len() > TROUBLE_BYTES_MAX || trouble.chars().any(char::is_control) {
            let problem =
                format!("what stands against a step is 1 to {TROUBLE_BYTES_MAX} bytes of plain text");
            return Err(self.bad(problem));
        }
        Ok(())
    }

    /// Refuses what has to wait for Traffic Manager.
    pub(super) fn check_traffic(&self, verb: &str) -> Result<(), Rejection> {
        let Some(pending) = self.migration.traffic_pending(self.now) else { return Ok(()) };
        let advice = match self.phase() {
            Phase::RollingBack | Phase::Completing => {
                "wait, or give up with `complete` what cannot be turned"
            }
            _ => "wait, or roll it back",
        };
        let (verb, advice) = (verb.to_owned(), advice.to_owned());
        Err(Rejection::TrafficPending { migration: self.no(), verb, pending, advice })
    }

    /// What stood against steps stood against them before; each is tried again.
    pub(super) fn forget_trouble(&self, draft: &mut Draft<'v, V>) {
        let Some(head) = draft.ledger.head(self.no()) else { return };
        head.traffic.iter_mut().for_each(|state| state.trouble.clear());
    }

    /// Leaves all endpoints as they are that are not turned yet, as one of them cannot be: to turn the others could leave none that
    /// takes part.
    pub(super) fn give_up_awaited(&self, draft: &mut Draft<'v, V>) {
        let Some(head) = draft.ledger.head(self.no()) else { return };
        for state in head.traffic.iter_mut().filter(|state| state.stage.is_awaited()) {
            if state.trouble.is_empty() {
                "given up with another one".clone_into(&mut state.trouble);
            }
            (state.stage, state.at) = (TrafficStage::LeftAlone, self.now);
        }
    }

    /// Leaves endpoints as they are that could not be turned back.
    pub(super) fn give_up_troubled(&self, draft: &mut Draft<'v, V>) {
        let Some(head) = draft.ledger.head(self.no()) else { return };
        let troubled = |state: &&mut TrafficState| state.stage.is_turned() && !state.trouble.is_empty();
        for state in head.traffic.iter_mut().filter(troubled) {
            (state.stage, state.at) = (TrafficStage::LeftAlone, self.now);
        }
    }
}
