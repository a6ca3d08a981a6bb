//! Phase transitions of a migration.

use super::super::DecideResult;
use super::super::assign::check_open;
use super::{StepContext, StepDraft};
use crate::migration::{MigrationSpec, Mode, Phase, Rollback};
use crate::{Rejection, Route, RouteKey, StampNo, TopologyChange, View, WaveNo, levels};

impl<'v, V: View> StepContext<'v, V> {
    pub(super) fn begin_staging(&self) -> DecideResult {
        match self.phase() {
            Phase::Planned => self.transition_to(Phase::Staging),
            _ => Err(self.wrong_phase("staged", "staging can begin only while it is PLANNED")),
        }
    }

    pub(super) fn seal(&self) -> DecideResult {
        match self.phase() {
            Phase::Staging if self.migration.head.population > 0 => self.check_planned()?,
            Phase::Planned | Phase::Staging => {
                return Err(Rejection::PopulationEmpty { migration: self.no() });
            }
            _ => return Err(self.wrong_phase("sealed", "it can be sealed only while it is STAGING")),
        }
        self.transition_to(Phase::Staged)
    }

    /// If the migration was created from a plan, checks that the staged members match it.
    fn check_planned(&self) -> Result<(), Rejection> {
        let Some(planned) = self.migration.spec.planned else { return Ok(()) };
        let staged = self.migration.head.staged();
        if staged == planned {
            return Ok(());
        }
        let qualifier = if staged.members == planned.members { " different" } else { "" };
        Err(self.invalid(format!(
            "has {}{qualifier} members, but was planned for {}; cancel it and plan again with the \
             intended devices",
            staged.members, planned.members
        )))
    }

    pub(super) fn start(&self, accepts_no_lever: bool) -> DecideResult {
        if self.phase() != Phase::Staged {
            let advice = match self.phase() {
                Phase::Planned | Phase::Staging => "stage it first",
                _ => "only a STAGED migration can be started",
            };
            return Err(self.wrong_phase("started", advice));
        }
        let members = self.migration.head.without_lever;
        if members > 0 && !accepts_no_lever {
            return Err(Rejection::NoLever { migration: self.no(), members });
        }
        self.check_targets(WaveNo(0))?;
        let mut draft = self.draft();
        self.enter(&mut draft, Phase::Moving);
        self.release_next(&mut draft);
        self.accept(draft, Vec::new())
    }

    pub(super) fn release(&self, wave: WaveNo) -> DecideResult {
        if self.phase() != Phase::Moving {
            return Err(self.wrong_phase("advanced", "waves are released while it is MOVING"));
        }
        let waves = u32::try_from(self.migration.waves.len()).unwrap_or(u32::MAX);
        if u32::from(wave.0) >= waves {
            return Err(Rejection::WaveUnknown { migration: self.no(), wave, waves });
        }
        self.check_order("wave", wave.0.into(), self.migration.head.released.into())?;
        self.check_targets(wave)?;
        let mut draft = self.draft();
        // The phase is unchanged, but the history records the release. This text is replicated state: do not
        // reword it.
        let reason = match self.proposal.reason.as_str() {
            "" => format!("wave {} begins", wave.0),
            reason => format!("wave {} begins: {reason}", wave.0),
        };
        self.enter_with_reason(&mut draft, Phase::Moving, &reason);
        self.release_next(&mut draft);
        self.accept(draft, Vec::new())
    }

    /// Rejects a wave whose target is being vacated. A plain cordon does not block the wave, because its
    /// capacity is already reserved.
    fn check_targets(&self, wave: WaveNo) -> Result<(), Rejection> {
        let topology = self.view.topology();
        let targets = self.migration.wave(wave).into_iter().flat_map(|wave| wave.pairs.keys());
        for hub in targets.filter_map(|(_, target)| topology.hub(*target)) {
            if self.view.migrations().is_vacated(topology, hub, self.migration) {
                check_open(self.view, hub.no)?;
            }
        }
        Ok(())
    }

    /// Releases the next wave. A cut-over flips it at this revision, and switches the routes with the last
    /// wave.
    fn release_next(&self, draft: &mut StepDraft<'v, V>) {
        let wave = WaveNo(self.migration.head.released);
        if let Some(head) = draft.ledger.head(self.no()) {
            head.released = head.released.saturating_add(1);
        }
        if self.migration.spec.mode == Mode::Handover {
            draft.ledger.release_wave(self.no(), wave, self.now);
            return;
        }
        draft.ledger.flip(self.no(), wave, self.now);
        if usize::from(wave.0) + 1 == self.migration.waves.len() {
            self.switch_routes(draft);
        }
    }

    /// True for a handover to which the rules of feature level 2 apply.
    fn is_level_2_handover(&self) -> bool {
        self.migration.spec.mode == Mode::Handover && self.view.feature_level() >= levels::MIGRATION_OPTIONS
    }

    pub(super) fn pause(&self) -> DecideResult {
        let resume_phase = match self.phase() {
            phase @ (Phase::Staging | Phase::Staged | Phase::Moving) => phase,
            // A settling handover may still be instructing members. It resumes in `MOVING` and settles again.
            Phase::Settling if self.is_level_2_handover() => Phase::Moving,
            _ => {
                let advice =
                    "only STAGING, STAGED and MOVING can be paused, and a handover while it is SETTLING";
                return Err(self.wrong_phase("paused", advice));
            }
        };
        let mut draft = self.draft();
        self.enter(&mut draft, Phase::Paused);
        if let Some(head) = draft.ledger.head(self.no()) {
            head.paused_in = Some(resume_phase);
        }
        self.accept(draft, Vec::new())
    }

    pub(super) fn resume(&self) -> DecideResult {
        match (self.phase(), self.migration.head.paused_in) {
            (Phase::Paused, Some(paused_in)) => {
                let mut draft = self.draft();
                self.enter(&mut draft, paused_in);
                if let Some(head) = draft.ledger.head(self.no()) {
                    head.failed_at_resume = self.migration.failed();
                }
                self.clear_traffic_errors(&mut draft);
                self.accept(draft, Vec::new())
            }
            (phase, _) if !self.accepts.is_empty() && !phase.is_terminal() => self.transition_to(phase),
            _ => Err(self.wrong_phase("resumed", "only a PAUSED migration can be resumed")),
        }
    }

    /// Cancels a migration that has not started. It rolls back instead if members are instructed or at their target,
    /// as after a restore or when an evacuation has taken them over.
    pub(super) fn cancel(&self) -> DecideResult {
        let phase = self.migration.head.paused_in.unwrap_or(self.phase());
        match phase {
            Phase::Planned => self.transition_to(Phase::Cancelled),
            Phase::Staging | Phase::Staged
                if self.migration.tally().plus(&self.migration.retired_tally()).not_returned() > 0 =>
            {
                self.transition_to(Phase::RollingBack)
            }
            Phase::Staging | Phase::Staged => self.transition_to(Phase::Cancelling),
            Phase::Moving | Phase::Settling => {
                Err(self.wrong_phase("cancelled", "it has started: roll it back instead"))
            }
            _ => Err(self.wrong_phase("cancelled", "it is ending, or has ended")),
        }
    }

    /// Starts a rollback. A cut-over flips its waves back now, unless lookups are to follow the devices. Handover members
    /// return individually.
    pub(super) fn roll_back(&self, rollback: &Rollback) -> DecideResult {
        if rollback.at_once && rollback.follows {
            return Err(self.invalid("lookups cannot both return at once and follow the devices".to_owned()));
        }
        let head = &self.migration.head;
        let follows = self.migration.rollback_follows(rollback);
        match head.paused_in.unwrap_or(self.phase()) {
            Phase::Moving | Phase::Settling => {}
            // The target may be down, and lookups would name it until its devices have registered at the source.
            Phase::RollingBack if rollback.at_once && self.may_stop_following() => {}
            Phase::RollingBack
                if rollback.follows && self.migration.is_immediate_rollback() && !head.leaves_stragglers => {}
            Phase::Planned | Phase::Staging | Phase::Staged => {
                return Err(self.wrong_phase("rolled back", "nothing was moved yet: cancel it instead"));
            }
            _ => return Err(self.wrong_phase("rolled back", "it is ending, or has ended")),
        }
        let mut draft = self.draft();
        self.enter(&mut draft, Phase::RollingBack);
        if rollback.nudge.is_some() {
            self.replace_nudge(&mut draft, rollback.nudge.as_ref())?;
        }
        let mut switched = Vec::new();
        if let Some(head) = draft.ledger.head(self.no()) {
            head.returns_at_once |= rollback.at_once;
            head.follows_devices = follows;
            switched = std::mem::take(&mut head.switched_routes);
        }
        self.restore_routes(&mut draft, switched);
        self.clear_traffic_errors(&mut draft);
        // Once members have returned singly, a flip would send those to the target again.
        let flips = !follows && self.phase() != Phase::RollingBack;
        for (wave, at) in self.migration.waves.iter().zip(0u16..) {
            if wave.state.flips % 2 == 1 && flips {
                draft.ledger.flip(self.no(), WaveNo(at), self.now);
            }
        }
        self.accept(draft, Vec::new())
    }

    fn may_stop_following(&self) -> bool {
        self.view.feature_level() >= levels::LEFT_TWINS
            && !self.migration.is_immediate_rollback()
            && !self.migration.head.leaves_stragglers
    }

    pub(super) fn settle(&self) -> DecideResult {
        if self.phase() != Phase::Moving || !self.migration.is_all_released() {
            let advice = "it settles from MOVING, once all its waves are released";
            return Err(self.wrong_phase("settled", advice));
        }
        self.check_traffic("settled")?;
        self.transition_to(Phase::Settling)
    }

    /// Ends the migration or its rollback, if at most `stragglers_max` members are outstanding.
    pub(super) fn complete(&self, stragglers_max: u64) -> DecideResult {
        if self.migration.is_completing_retired() {
            let mut draft = self.draft();
            self.stop_waiting(&mut draft);
            self.enter(&mut draft, Phase::Completing);
            return self.accept(draft, Vec::new());
        }
        if self.migration.is_blocked_by_traffic() {
            let mut draft = self.draft();
            self.abandon_pending_steps(&mut draft);
            // The phase is unchanged, but the history records the actor and reason.
            self.enter(&mut draft, Phase::Completing);
            return self.accept(draft, Vec::new());
        }
        let tally = self.migration.tally();
        let abandons_traffic =
            self.migration.is_paused_by_traffic() && self.view.feature_level() >= levels::ABANDONED_TRAFFIC;
        let stragglers = match self.phase() {
            Phase::Paused if abandons_traffic => tally.total().saturating_sub(tally.settled()),
            Phase::Settling => tally.total().saturating_sub(tally.settled()),
            Phase::Moving if self.migration.is_all_released() => {
                tally.total().saturating_sub(tally.settled())
            }
            // If its target is being vacated, the leader would pause it again right after a resume.
            Phase::Paused
                if self.is_level_2_handover()
                    && self.migration.head.paused_in == Some(Phase::Moving)
                    && self.migration.is_all_released() =>
            {
                tally.total().saturating_sub(tally.settled())
            }
            Phase::Paused if self.migration.is_paused_by_traffic() => {
                let advice = "abandoning a Traffic Manager step needs feature level 9; upgrade all nodes and wait \
                              ten minutes, or fix the endpoint";
                return Err(self.wrong_phase("completed", advice));
            }
            Phase::RollingBack => tally.not_returned(),
            _ => {
                let advice = "it is completed once all its waves are released, or while it is ROLLING_BACK";
                return Err(self.wrong_phase("completed", advice));
            }
        };
        if self.phase() != Phase::RollingBack {
            self.check_traffic("completed")?;
            let MigrationSpec { routes, traffic, .. } = &*self.migration.spec;
            if self.is_level_2_handover() && !(routes.is_empty() && traffic.is_empty()) {
                // Do not send routes or traffic to a target that is being vacated.
                let vacated =
                    self.view.migrations().fully_vacated_target(self.view.topology(), self.migration);
                vacated.map_or(Ok(()), |hub| check_open(self.view, hub))?;
            }
        }
        if stragglers > stragglers_max {
            return Err(Rejection::Stragglers { migration: self.no(), stragglers, max: stragglers_max });
        }
        let mut draft = self.draft();
        if self.phase() != Phase::RollingBack {
            self.enter(&mut draft, Phase::Completing);
            if abandons_traffic {
                self.abandon_pending_steps(&mut draft);
            } else if self.phase() == Phase::Paused && self.migration.awaits_retired() {
                // A handover's pause stops the writes of enrollments, perhaps because the target is being vacated.
                self.stop_waiting(&mut draft);
            }
            if self.migration.spec.mode == Mode::Handover {
                // Handover members arrive gradually, so the routes switch only on completion.
                self.switch_routes(&mut draft);
            }
            return self.accept(draft, Vec::new());
        }
        self.stop_waiting(&mut draft);
        self.abandon_failed_restores(&mut draft);
        // The phase is unchanged, but the history records the actor and reason.
        self.enter(&mut draft, Phase::RollingBack);
        self.accept(draft, Vec::new())
    }

    fn stop_waiting(&self, draft: &mut StepDraft<'v, V>) {
        if let Some(head) = draft.ledger.head(self.no()) {
            head.leaves_stragglers = true;
        }
    }

    /// Releases the reservations and enters the terminal phase, once all chunks are finalized.
    pub(super) fn finish(&self) -> DecideResult {
        let ended = match self.phase() {
            Phase::Completing => Phase::Completed,
            Phase::RollingBack => Phase::RolledBack,
            Phase::Cancelling => Phase::Cancelled,
            _ => {
                return Err(self.wrong_phase("finished", "complete it, cancel it or roll it back first"));
            }
        };
        let head = &self.migration.head;
        if head.finalized_chunks < head.chunks {
            let advice = "finalize its remaining chunks first";
            return Err(self.wrong_phase("finished", advice));
        }
        self.check_traffic("finished")?;
        let mut draft = self.draft();
        draft.ledger.release_reservations(self.no());
        self.enter(&mut draft, ended);
        self.accept(draft, Vec::new())
    }

    /// Adds a history entry without changing the phase.
    pub(super) fn remark(&self) -> DecideResult {
        match self.phase() {
            Phase::Moving | Phase::Paused | Phase::Settling | Phase::RollingBack => {
                self.transition_to(self.phase())
            }
            _ => Err(self.wrong_phase("annotated", "remarks are recorded only while members move")),
        }
    }

    fn transition_to(&self, phase: Phase) -> DecideResult {
        let mut draft = self.draft();
        self.enter(&mut draft, phase);
        self.accept(draft, Vec::new())
    }

    fn switch_routes(&self, draft: &mut StepDraft<'v, V>) {
        let topology = self.view.topology();
        let Some(stamp) = self.migration.spec.target.stamp(topology).map(|stamp| stamp.no) else { return };
        let routes = self.migration.spec.routes.iter().filter_map(|key| topology.route(key));
        for route in routes.filter(|route| route.stamp != stamp) {
            self.set_route(draft, &route.key, stamp);
            if let Some(head) = draft.ledger.head(self.no()) {
                head.switched_routes.push((route.key.clone(), route.stamp));
            }
        }
    }

    /// Skips routes that no longer point at the target, and routes whose previous stamp was deleted.
    fn restore_routes(&self, draft: &mut StepDraft<'v, V>, switched: Vec<(RouteKey, StampNo)>) {
        let topology = self.view.topology();
        let target = |stamp| {
            topology
                .hubs()
                .any(|hub| hub.stamp == stamp && self.migration.spec.target.includes(topology, hub.no))
        };
        for (key, stamp) in switched {
            let points_at_target = topology.route(&key).is_some_and(|route| target(route.stamp));
            if points_at_target && topology.stamp(stamp).is_some() {
                self.set_route(draft, &key, stamp);
            }
        }
    }

    fn set_route(&self, draft: &mut StepDraft<'v, V>, key: &RouteKey, stamp: StampNo) {
        let route = Route { key: key.clone(), stamp, revision: self.revision };
        draft.delta.topology.push(TopologyChange::PutRoute(route));
    }
}
