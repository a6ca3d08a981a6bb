//! The phases: what may follow upon what.

use super::super::Decided;
use super::super::assign::check_open;
use super::{Draft, Run};
use crate::migration::{MigrationSpec, Mode, Phase, Target};
use crate::{Rejection, Route, RouteKey, StampNo, TopologyChange, View, WaveNo};

impl<'v, V: View> Run<'v, V> {
    /// The members are being chosen.
    pub(super) fn open(&self) -> Decided {
        match self.phase() {
            Phase::Planned => self.pass_to(Phase::Staging),
            _ => Err(self.wrong_phase("staged", "its members are chosen once, from PLANNED on")),
        }
    }

    /// The population is complete.
    pub(super) fn seal(&self) -> Decided {
        match self.phase() {
            Phase::Staging if self.migration.head.population > 0 => self.check_planned()?,
            Phase::Planned | Phase::Staging => {
                return Err(Rejection::PopulationEmpty { migration: self.no() });
            }
            _ => return Err(self.wrong_phase("sealed", "that is done once, at the end of STAGING")),
        }
        self.pass_to(Phase::Staged)
    }

    /// Refuses other members than were planned, where the migration was written down by a plan of its own.
    fn check_planned(&self) -> Result<(), Rejection> {
        let Some(planned) = self.migration.spec.planned else { return Ok(()) };
        let staged = self.migration.head.staged();
        if staged == planned {
            return Ok(());
        }
        let which = if staged.members == planned.members { " others" } else { "" };
        Err(self.bad(format!(
            "has {}{which} members, and was planned for {}; cancel it, and plan those that are meant",
            staged.members, planned.members
        )))
    }

    /// Begins with the first wave.
    pub(super) fn start(&self, accepts_no_lever: bool) -> Decided {
        if self.phase() != Phase::Staged {
            let advice = match self.phase() {
                Phase::Planned | Phase::Staging => "stage it first",
                _ => "it is started once",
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
        self.end(draft, Vec::new())
    }

    /// Begins with the next wave.
    pub(super) fn release(&self, wave: WaveNo) -> Decided {
        if self.phase() != Phase::Moving {
            return Err(self.wrong_phase("released a wave of", "waves are released while it is MOVING"));
        }
        let waves = u32::try_from(self.migration.waves.len()).unwrap_or(u32::MAX);
        if u32::from(wave.0) >= waves {
            return Err(Rejection::WaveUnknown { migration: self.no(), wave, waves });
        }
        self.check_turn("wave", wave.0.into(), self.migration.head.released.into())?;
        self.check_targets(wave)?;
        let mut draft = self.draft();
        // It stays in its phase; who has begun with the wave, and why, is kept.
        let reason = match self.proposal.reason.as_str() {
            "" => format!("wave {} begins", wave.0),
            reason => format!("wave {} begins: {reason}", wave.0),
        };
        self.enter_because(&mut draft, Phase::Moving, &reason);
        self.release_next(&mut draft);
        self.end(draft, Vec::new())
    }

    /// Refuses to send a wave where devices are being sent away from. Its seats are kept, so that a cordon, which keeps
    /// newcomers out, is none for it.
    fn check_targets(&self, wave: WaveNo) -> Result<(), Rejection> {
        let topology = self.view.topology();
        let targets = self.migration.wave(wave).into_iter().flat_map(|wave| wave.triples.keys());
        for hub in targets.filter_map(|(_, target)| topology.hub(*target)) {
            if self.view.migrations().is_left(topology, hub, self.migration) {
                check_open(self.view, hub.no)?;
            }
        }
        Ok(())
    }

    /// The next wave is on its way. In a cut-over it is at its target in this very entry, and with the last wave so are
    /// the routes.
    fn release_next(&self, draft: &mut Draft<'v, V>) {
        let wave = WaveNo(self.migration.head.released);
        if let Some(head) = draft.ledger.head(self.no()) {
            head.released = head.released.saturating_add(1);
        }
        if self.migration.spec.mode == Mode::Handover {
            draft.ledger.begin(self.no(), wave, self.now);
            return;
        }
        draft.ledger.flip(self.no(), wave, self.now);
        if usize::from(wave.0) + 1 == self.migration.waves.len() {
            self.turn_routes(draft);
        }
    }

    /// True for a handover to which the rules of feature level 2 apply.
    fn is_level_2_handover(&self) -> bool {
        self.migration.spec.mode == Mode::Handover && self.view.feature_level() >= 2
    }

    pub(super) fn pause(&self) -> Decided {
        let goes_on_in = match self.phase() {
            phase @ (Phase::Staging | Phase::Staged | Phase::Moving) => phase,
            // Most have come, and the others are still being sent. It settles again once it moves again.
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
            head.paused_in = Some(goes_on_in);
        }
        self.end(draft, Vec::new())
    }

    pub(super) fn resume(&self) -> Decided {
        match (self.phase(), self.migration.head.paused_in) {
            (Phase::Paused, Some(paused_in)) => {
                let mut draft = self.draft();
                self.enter(&mut draft, paused_in);
                if let Some(head) = draft.ledger.head(self.no()) {
                    head.excused = self.migration.failed();
                }
                self.forget_trouble(&mut draft);
                self.end(draft, Vec::new())
            }
            _ => Err(self.wrong_phase("resumed", "only one that is PAUSED can be")),
        }
    }

    /// Lets the members go before anything was moved. Of those that an evacuation took from other migrations, which had DPS
    /// told where they go, that is taken back first, as in a rollback: nobody else would.
    pub(super) fn cancel(&self) -> Decided {
        let phase = self.migration.head.paused_in.unwrap_or(self.phase());
        match phase {
            Phase::Planned => self.pass_to(Phase::Cancelled),
            Phase::Staging | Phase::Staged if self.migration.tally().told() > 0 => {
                self.pass_to(Phase::RollingBack)
            }
            Phase::Staging | Phase::Staged => self.pass_to(Phase::Cancelling),
            Phase::Moving | Phase::Settling => {
                Err(self.wrong_phase("cancelled", "it has begun: roll it back instead"))
            }
            _ => Err(self.wrong_phase("cancelled", "it is ending, or has ended")),
        }
    }

    /// Brings the members back: at once in a cut-over, else as they are seen at their source.
    pub(super) fn roll_back(&self, at_once: bool) -> Decided {
        let phase = self.migration.head.paused_in.unwrap_or(self.phase());
        match phase {
            Phase::Moving | Phase::Settling => {}
            Phase::Planned | Phase::Staging | Phase::Staged => {
                return Err(self.wrong_phase("rolled back", "nothing was moved yet: cancel it instead"));
            }
            _ => return Err(self.wrong_phase("rolled back", "it is ending, or has ended")),
        }
        let mut draft = self.draft();
        self.enter(&mut draft, Phase::RollingBack);
        let mut turned = Vec::new();
        if let Some(head) = draft.ledger.head(self.no()) {
            head.returns_at_once = at_once;
            turned = std::mem::take(&mut head.turned);
        }
        self.turn_routes_back(&mut draft, turned);
        self.forget_trouble(&mut draft);
        for (wave, at) in self.migration.waves.iter().zip(0u16..) {
            if wave.state.flips % 2 == 1 {
                draft.ledger.flip(self.no(), WaveNo(at), self.now);
            }
        }
        self.end(draft, Vec::new())
    }

    /// All waves are on their way.
    pub(super) fn settle(&self) -> Decided {
        if self.phase() != Phase::Moving || !self.migration.is_all_released() {
            let advice = "it settles from MOVING, once all its waves are released";
            return Err(self.wrong_phase("settled", advice));
        }
        self.check_traffic("settled")?;
        self.pass_to(Phase::Settling)
    }

    /// Ends it, where Azure agrees of all but so many members, or where all but so many have returned.
    pub(super) fn complete(&self, stragglers_max: u64) -> Decided {
        if self.migration.is_held_by_traffic() {
            let mut draft = self.draft();
            self.give_up_awaited(&mut draft);
            // It stays in its phase; who has given them up, and why, is kept.
            self.enter(&mut draft, Phase::Completing);
            return self.end(draft, Vec::new());
        }
        let tally = self.migration.tally();
        let stragglers = match self.phase() {
            Phase::Settling => tally.all().saturating_sub(tally.agreed()),
            Phase::Moving if self.migration.is_all_released() => tally.all().saturating_sub(tally.agreed()),
            // Where its target was closed meanwhile it would be paused again as soon as it moves.
            Phase::Paused
                if self.is_level_2_handover()
                    && self.migration.head.paused_in == Some(Phase::Moving)
                    && self.migration.is_all_released() =>
            {
                tally.all().saturating_sub(tally.agreed())
            }
            Phase::RollingBack => tally.astray(),
            _ => {
                let advice = "it is completed once all its waves are released, or while it is ROLLING_BACK";
                return Err(self.wrong_phase("completed", advice));
            }
        };
        if self.phase() != Phase::RollingBack {
            self.check_traffic("completed")?;
            let MigrationSpec { routes, traffic, .. } = &*self.migration.spec;
            if self.is_level_2_handover() && !(routes.is_empty() && traffic.is_empty()) {
                // Nobody is taken to a place that is being left.
                let left = self.view.migrations().is_target_left(self.view.topology(), self.migration);
                left.map_or(Ok(()), |hub| check_open(self.view, hub))?;
            }
        }
        if stragglers > stragglers_max {
            return Err(Rejection::Stragglers { migration: self.no(), stragglers, max: stragglers_max });
        }
        let mut draft = self.draft();
        if self.phase() != Phase::RollingBack {
            self.enter(&mut draft, Phase::Completing);
            if self.migration.spec.mode == Mode::Handover {
                // The devices have come one by one; what serves them follows when they are there.
                self.turn_routes(&mut draft);
            }
            return self.end(draft, Vec::new());
        }
        if let Some(head) = draft.ledger.head(self.no()) {
            head.leaves_stragglers = true;
        }
        self.give_up_troubled(&mut draft);
        // It stays in its phase; who has given them up, and why, is kept.
        self.enter(&mut draft, Phase::RollingBack);
        self.end(draft, Vec::new())
    }

    /// Gives the seats back that were kept, once no row points at it.
    pub(super) fn finish(&self) -> Decided {
        let ended = match self.phase() {
            Phase::Completing => Phase::Completed,
            Phase::RollingBack => Phase::RolledBack,
            Phase::Cancelling => Phase::Cancelled,
            _ => {
                return Err(
                    self.wrong_phase("finished", "it is ended by completing, cancelling or rolling back")
                );
            }
        };
        let head = &self.migration.head;
        if head.folded < head.chunks {
            let advice = "let the members of its remaining chunks go first";
            return Err(self.wrong_phase("finished", advice));
        }
        self.check_traffic("finished")?;
        let mut draft = self.draft();
        draft.ledger.release(self.no());
        self.enter(&mut draft, ended);
        self.end(draft, Vec::new())
    }

    /// Keeps a sentence with its history, under the phase that it is in.
    pub(super) fn remark(&self) -> Decided {
        match self.phase() {
            Phase::Moving | Phase::Paused | Phase::Settling | Phase::RollingBack => {
                self.pass_to(self.phase())
            }
            _ => {
                Err(self.wrong_phase("remarked upon", "remarks are made while its members are on their way"))
            }
        }
    }

    fn pass_to(&self, phase: Phase) -> Decided {
        let mut draft = self.draft();
        self.enter(&mut draft, phase);
        self.end(draft, Vec::new())
    }

    fn turn_routes(&self, draft: &mut Draft<'v, V>) {
        let topology = self.view.topology();
        let stamp = match &self.migration.spec.target {
            Target::Hub(name) => topology.hub_named(name).map(|hub| hub.stamp),
            Target::Stamp(name) => topology.stamp_named(name).map(|stamp| stamp.no),
        };
        let Some(stamp) = stamp else { return };
        let routes = self.migration.spec.routes.iter().filter_map(|key| topology.route(key));
        for route in routes.filter(|route| route.stamp != stamp) {
            self.turn(draft, &route.key, stamp);
            if let Some(head) = draft.ledger.head(self.no()) {
                head.turned.push((route.key.clone(), route.stamp));
            }
        }
    }

    /// Routes that somebody turned elsewhere meanwhile are left alone, as are those to a stamp that is gone.
    fn turn_routes_back(&self, draft: &mut Draft<'v, V>, turned: Vec<(RouteKey, StampNo)>) {
        let topology = self.view.topology();
        let target = |stamp| {
            topology
                .hubs()
                .any(|hub| hub.stamp == stamp && self.migration.spec.target.includes(topology, hub.no))
        };
        for (key, stamp) in turned {
            let is_ours = topology.route(&key).is_some_and(|route| target(route.stamp));
            if is_ours && topology.stamp(stamp).is_some() {
                self.turn(draft, &key, stamp);
            }
        }
    }

    fn turn(&self, draft: &mut Draft<'v, V>, key: &RouteKey, stamp: StampNo) {
        let route = Route { key: key.clone(), stamp, revision: self.revision };
        draft.delta.topology.push(TopologyChange::PutRoute(route));
    }
}
