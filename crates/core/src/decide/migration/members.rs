//! Stages, updates, finalizes and deletes migration members.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::super::DecideResult;
use super::super::assign::check_open;
use super::StepContext;
use crate::migration::{
    Chunk, HUB_PAIRS_MAX, Member, MemberOutcome, MigrationChange, Mode, Phase, Population, controlling_scope,
    device_digest, is_without_lever,
};
use crate::{
    BATCH_DEVICES_MAX, ChunkNo, Delta, DeviceId, Epoch, Evidence, EvidenceSource, Hub, HubName,
    ItemRejection, Mapping, MemberEvent, MemberUpdate, ObjectKind, Origin, Outcome, Rejection, StageChunk,
    Status, Timestamp, View, WaveNo, levels,
};

impl<V: View> StepContext<'_, V> {
    /// Adds a chunk of members and reserves capacity for them, atomically.
    pub(super) fn stage(&self, request: &StageChunk) -> DecideResult {
        if !matches!(self.phase(), Phase::Planned | Phase::Staging) {
            let advice = "members can be added only while it is PLANNED or STAGING";
            return Err(self.wrong_phase("staged", advice));
        }
        self.check_order("chunk", request.chunk.0, self.migration.head.chunks)?;
        check_size(request.members.len())?;
        let (source, target) = (self.hub(&request.source)?, self.hub(&request.target)?);
        if source.no == target.no {
            return Err(Rejection::TargetIsSource { place: source.name.to_string() });
        }
        if !self.migration.spec.target.includes(self.view.topology(), target.no) {
            return Err(self.invalid(format!("hub `{}` is not among its targets", target.name)));
        }
        check_open(self.view, target.no)?;

        let mut draft = self.draft();
        let (mut items, mut without_lever) = (Vec::new(), 0u64);
        let mut first_indexes: BTreeMap<&DeviceId, u32> = BTreeMap::new();
        for (index, (device, wave)) in (0u32..).zip(&request.members) {
            let result = match first_indexes.entry(device) {
                Entry::Vacant(entry) => {
                    entry.insert(index);
                    self.new_member(device, *wave, source, target)
                }
                Entry::Occupied(entry) => {
                    Err(Rejection::DuplicateInBatch { device: device.to_string(), first: *entry.get() })
                }
            };
            match result {
                Ok(NewMember { mapping, member, previous: None })
                    if mapping.is_retired() && self.view.feature_level() == levels::RETIREMENT =>
                {
                    draft.ledger.join(&member, source.no);
                    draft.ledger.leave(device, &member, source.no, MemberOutcome::Removed);
                }
                Ok(NewMember { mapping, member, previous }) => {
                    if let Some(previous) = previous {
                        draft.ledger.yield_to_evacuation(device, &previous, source.no);
                    }
                    let (topology, destination) =
                        (self.view.topology(), (target.no, self.migration.spec.mode));
                    without_lever += u64::from(is_without_lever(topology, device, &mapping, destination));
                    draft.ledger.join(&member, source.no);
                    draft.delta.devices.push((device.clone(), Some(mapping)));
                }
                Err(rejection) => items.push(ItemRejection { index, rejection }),
            }
        }
        if !items.is_empty() {
            return Err(Rejection::Batch { items });
        }
        if draft.ledger.pair_count(self.no()) > HUB_PAIRS_MAX {
            let problem = format!(
                "would have more than {HUB_PAIRS_MAX} source-target pairs across its waves; split the \
                 migration"
            );
            return Err(self.invalid(problem));
        }
        let over_soft = draft.ledger.check_capacity(self.migration.spec.overcommits)?;
        draft.members = u32::try_from(request.members.len()).unwrap_or(u32::MAX);
        if self.phase() == Phase::Planned {
            self.enter(&mut draft, Phase::Staging);
        }
        if let Some(head) = draft.ledger.head(self.no()) {
            head.chunks = head.chunks.saturating_add(1);
            head.population = head.population.saturating_add(draft.members.into());
            head.without_lever = head.without_lever.saturating_add(without_lever);
            if self.migration.spec.planned.is_some() {
                let members = request.members.iter().map(|(device, _)| device);
                head.digest =
                    members.fold(head.digest, |digest, device| digest.wrapping_add(device_digest(device)));
            }
        }
        let chunk = Chunk { source: source.no, target: target.no, members: request.members.clone() };
        draft.delta.migrations.push(MigrationChange::Chunk(self.no(), request.chunk, Some(chunk)));
        self.accept(draft, over_soft)
    }

    /// Checks that a device can join the migration, and builds its new mapping.
    fn new_member(
        &self,
        device: &DeviceId,
        wave: WaveNo,
        source: &Hub,
        target: &Hub,
    ) -> Result<NewMember, Rejection> {
        let migration = self.no();
        let Some(state) = self.migration.wave(wave).map(|wave| wave.state) else {
            let waves = u32::try_from(self.migration.waves.len()).unwrap_or(u32::MAX);
            return Err(Rejection::WaveUnknown { migration, wave, waves });
        };
        let Some(mut mapping) = self.view.device(device) else {
            return Err(Rejection::DeviceUnknown { device: device.to_string() });
        };
        let previous = mapping.member;
        if let Some(member) =
            previous.filter(|member| !self.view.migrations().can_take_over(member, migration))
        {
            return Err(Rejection::InMigration { device: device.to_string(), migration: member.migration });
        }
        // A former member cannot rejoin, because its outcome is already counted.
        if self.view.member_outcome(migration, device).is_some() {
            return Err(Rejection::InMigration { device: device.to_string(), migration });
        }
        if mapping.hub != Some(source.no) {
            let actual = mapping.hub.and_then(|no| self.view.topology().hub(no));
            return Err(Rejection::NotOnSource {
                device: device.to_string(),
                expected: source.name.to_string(),
                actual: actual.map(|hub| hub.name.to_string()),
            });
        }
        if let Population::Selected(selector) = &self.migration.spec.population {
            let labels = self.view.label_set(mapping.labels);
            let fits = |labels| selector.matches(self.view.topology(), device, &mapping, labels);
            if !labels.is_some_and(fits) {
                return Err(Rejection::NotSelected { device: device.to_string(), migration });
            }
        }
        let member = Member {
            migration,
            wave,
            source: source.no,
            target: target.no,
            flips_seen: state.flips,
            // A rollback must also undo the previous migration's enrollment update.
            is_instructed: previous
                .is_some_and(|previous| self.is_sent_elsewhere(device, &mapping, &previous)),
            is_settled: false,
            came_online: false,
            is_retired: mapping.is_retired() && self.view.feature_level() >= levels::RETIRED_MEMBERS,
            source_origin: mapping.origin,
        };
        mapping.member = Some(member);
        Ok(NewMember { mapping, member, previous })
    }

    /// Returns true if the previous migration may have left the enrollment pointing away from the current
    /// hub.
    fn is_sent_elsewhere(&self, device: &DeviceId, mapping: &Mapping, previous: &Member) -> bool {
        if mapping.hub != Some(previous.target) {
            return previous.is_instructed;
        }
        let (topology, other) = (self.view.topology(), self.view.migrations().get(previous.migration));
        let is_rolling_back = other.is_some_and(|other| other.head.phase == Phase::RollingBack);
        // If Berth cannot update the enrollment, a rollback would wait for this member forever.
        (is_rolling_back || !previous.is_settled)
            && !is_without_lever(topology, device, mapping, (previous.target, Mode::Handover))
    }

    pub(super) fn update_members(&self, update: &MemberUpdate) -> DecideResult {
        check_size(update.members.len())?;
        let phase = self.migration.head.paused_in.unwrap_or(self.phase());
        let level = self.view.feature_level();
        let is_allowed = match update.event {
            MemberEvent::Settled if level >= levels::FOUND_STRAGGLERS && phase.is_terminal() => {
                return self.find_stragglers(update);
            }
            _ if matches!(phase, Phase::Moving | Phase::Settling | Phase::RollingBack) => true,
            _ if self.migration.is_completing_retired() => true,
            MemberEvent::Instructed | MemberEvent::Arrived => self.migration.accepts_early_moves(level),
            MemberEvent::Unsettled => level >= levels::EARLY_MOVES && !phase.is_terminal(),
            _ => false,
        };
        if !is_allowed {
            return Err(self.wrong_phase("updated", "member events are recorded only while members move"));
        }
        let mut draft = self.draft();
        let (mut instructed, mut uninstructed) = (0u64, 0u64);
        let mut seen = BTreeSet::new();
        for (device, epoch) in &update.members {
            let before = self.view.device(device).filter(|_| seen.insert(device));
            let change = before
                .as_ref()
                .and_then(|before| Some((before, self.apply_event(device, before, *epoch, update)?)));
            match change {
                Some((before, after)) => {
                    draft.ledger.update_member(before, &after);
                    if before.member.is_some_and(|member| !member.is_retired) {
                        instructed += u64::from(update.event == MemberEvent::Instructed);
                        uninstructed += u64::from(update.event == MemberEvent::Uninstructed);
                    }
                    draft.delta.devices.push((device.clone(), Some(after)));
                    draft.members = draft.members.saturating_add(1);
                }
                None => draft.skipped = draft.skipped.saturating_add(1),
            }
        }
        if let Some(head) = draft.ledger.head(self.no()).filter(|_| instructed > 0) {
            head.record_instructed(&self.migration.spec.ramp, instructed, self.now);
        }
        if let Some(head) = draft
            .ledger
            .head(self.no())
            .filter(|_| uninstructed > 0 && self.view.feature_level() >= levels::MIGRATION_OPTIONS)
        {
            head.record_uninstructed(uninstructed);
        }
        if phase == Phase::Cancelling && draft.members > 0 && update.event != MemberEvent::Unsettled {
            // The reason is replicated state, so rewording needs a feature level.
            self.enter_with_reason(&mut draft, Phase::RollingBack, "DPS sends some members to the target");
        }
        self.accept(draft, Vec::new())
    }

    /// Stops counting stragglers as unreachable, even if their epochs have changed. Any later write has the same effect.
    fn find_stragglers(&self, update: &MemberUpdate) -> DecideResult {
        let mut draft = self.draft();
        for (device, epoch) in
            BTreeMap::from_iter(update.members.iter().map(|(device, epoch)| (device, *epoch)))
        {
            if let Some(outcome) = self.view.member_outcome(self.no(), device)
                && self.migration.is_unreachable_outcome(outcome)
            {
                draft.ledger.find_straggler(self.no(), device, outcome);
                draft.members += 1;
                if let Some(mut mapping) = self.view.device(device)
                    && mapping.epoch == epoch
                    && mapping.member.is_none()
                    && self.confirm(device, &mut mapping)
                {
                    draft.delta.devices.push((device.clone(), Some(mapping)));
                }
            }
        }
        draft.skipped = update.members.len() as u32 - draft.members;
        self.accept(draft, Vec::new())
    }

    /// Returns the mapping after the event, or `None` if the event is stale, repeated or not applicable.
    fn apply_event(
        &self,
        device: &DeviceId,
        before: &Mapping,
        epoch: Epoch,
        update: &MemberUpdate,
    ) -> Option<Mapping> {
        let mut after = before.clone();
        let member = after.member.as_mut().filter(|member| member.migration == self.no())?;
        if before.epoch != epoch {
            return None;
        }
        if let Some(redirected) = self.redirect_retired(before, update.event) {
            return Some(redirected);
        }
        let is_at_target = before.hub == Some(member.target);
        let has_early_moves = self.view.feature_level() >= levels::EARLY_MOVES;
        let is_released = member.wave.0 < self.migration.head.released;
        let follows = self.migration.head.follows_devices;
        // A rollback that has followed the devices can become immediate, and then no flip returns its members.
        let is_reset = self.migration.head.returns_at_once && self.view.feature_level() >= levels::LEFT_TWINS;
        // Otherwise only flips move the member.
        let moves_singly = self.migration.spec.mode == Mode::Handover
            || has_early_moves && !is_released
            || follows
            || is_reset;
        let is_rolling_back = self.phase() == Phase::RollingBack;
        let is_immediate_rollback =
            self.migration.is_immediate_rollback() && (moves_singly || self.migration.head.returns_at_once);
        let moves_to = match update.event {
            MemberEvent::Instructed if !member.is_instructed && (is_released || has_early_moves) => {
                member.is_instructed = true;
                None
            }
            MemberEvent::Uninstructed if member.is_instructed => {
                member.is_instructed = false;
                // The device may have registered at the target unobserved. The operator's rollback must outrank
                // that DPS record, or the next report would move the mapping to the target.
                if is_immediate_rollback
                    && !is_at_target
                    && self.view.feature_level() >= levels::MIGRATION_OPTIONS
                {
                    after.evidence = self.evidence_now(EvidenceSource::Operator);
                }
                None
            }
            // The mapping follows the device, even during a rollback. Only an immediate rollback ignores
            // arrivals.
            MemberEvent::Arrived if moves_singly && !is_at_target && !is_immediate_rollback => {
                // A rollback must restore the enrollment, even if another tool has changed it.
                let route = (member.target, Mode::Handover);
                member.is_instructed |=
                    has_early_moves && !is_without_lever(self.view.topology(), device, before, route);
                Some(member.target)
            }
            // The stored hub of a retired member changes without the device, which can reappear at its source.
            MemberEvent::Returned
                if moves_singly && (is_rolling_back || member.is_retired) && is_at_target =>
            {
                Some(member.source)
            }
            MemberEvent::Settled if !member.is_settled && is_at_target != is_rolling_back => {
                member.is_settled = true;
                None
            }
            MemberEvent::Unsettled if has_early_moves && member.is_settled => {
                member.is_settled = false;
                None
            }
            // A rollback does not undo this status change. The hub is unchanged, so the evidence stays.
            MemberEvent::Online if before.status != Status::Assigned => {
                member.is_settled &= !member.is_retired;
                member.is_retired = false;
                member.came_online = true;
                after.status = Status::Assigned;
                after.epoch = after.epoch.next();
                after.revision = self.revision;
                None
            }
            _ => return None,
        };
        if let Some(hub) = moves_to {
            member.is_retired = false;
            // A device that has slept through an evacuation is found at its old hub, while its enrollment still names the
            // other one. A settled member is never checked, so it would leave when it wakes.
            let may_have_slept = before.is_switched()
                && self.migration.spec.mode == Mode::Handover
                && self.view.feature_level() >= levels::SLEEPERS;
            // A move that is based on the DPS record also settles the member.
            member.is_settled = (update.event == MemberEvent::Arrived && !may_have_slept)
                || (follows && update.evidence.is_observer());
            after.origin = if hub == member.target { Origin::Migrated } else { member.source_origin };
            after.hub = Some(hub);
            if update.evidence.is_observer() {
                after.mark = None;
            }
            if update.evidence.is_observer() && after.status.awaits_registration() {
                member.came_online = true;
                after.status = Status::Assigned;
            }
            after.epoch = after.epoch.next();
            after.revision = self.revision;
            after.evidence = self.evidence_now(update.evidence);
        }
        Some(after)
    }

    fn evidence_now(&self, source: EvidenceSource) -> Evidence {
        Evidence { source, at: Timestamp::from_seconds(self.now.seconds()) }
    }

    /// Gives a switched mapping the evidence of DPS, so that any later registration overrides it. Returns true if it did.
    fn confirm(&self, device: &DeviceId, mapping: &mut Mapping) -> bool {
        let is_switched =
            self.migration.has_switched_lookups() && mapping.evidence.source == EvidenceSource::Operator;
        let is_known_to_dps = !mapping.status.awaits_registration()
            && controlling_scope(self.view.topology(), device, mapping).is_ok();
        let applies =
            is_switched && is_known_to_dps && self.view.feature_level() >= levels::CUT_OVER_EVIDENCE;
        if applies {
            mapping.evidence.source = EvidenceSource::Dps;
        }
        applies
    }

    /// Finalizes the next chunk: stores each member's effective mapping and clears its membership.
    pub(super) fn finalize(&self, chunk: ChunkNo, leaves_stragglers: bool) -> DecideResult {
        let phase = self.phase();
        if !matches!(phase, Phase::Completing | Phase::RollingBack | Phase::Cancelling) {
            return Err(self.wrong_phase("finalized", "members are finalized only while it is ending"));
        }
        self.check_order("chunk", chunk.0, self.migration.head.finalized_chunks)?;
        let Some(members) = self.view.chunk(self.no(), chunk).map(|chunk| chunk.members) else {
            let (asked, next) = (chunk.0, self.migration.head.chunks);
            let what = "chunk".to_owned();
            return Err(Rejection::OutOfTurn { migration: self.no(), what, asked, next });
        };
        let mut draft = self.draft();
        let mut stragglers = 0u64;
        let mut seen = BTreeSet::new();
        for (device, _) in &members {
            let Some(mut mapping) = self.view.device(device).filter(|_| seen.insert(device)) else {
                continue;
            };
            let Some(member) = mapping.member.filter(|member| member.migration == self.no()) else {
                continue;
            };
            let Some(hub) = mapping.hub else { continue };
            let outcome = if member.is_retired {
                self.retired_outcome(&member, hub)
            } else {
                final_outcome(phase, &member, hub == member.target)
            };
            stragglers += u64::from(outcome.is_straggler());
            draft.ledger.finalize(device, &member, hub, outcome);
            if outcome == MemberOutcome::RolledBack && member.came_online {
                // Store the outcome explicitly, because the device returned with a different status.
                let listed = MigrationChange::Outcome(self.no(), device.clone(), Some(outcome));
                draft.delta.migrations.push(listed);
            }
            if matches!(outcome, MemberOutcome::Settled | MemberOutcome::RolledBack) {
                self.confirm(device, &mut mapping);
            }
            mapping.member = None;
            draft.delta.devices.push((device.clone(), Some(mapping)));
            draft.members = draft.members.saturating_add(1);
        }
        if phase == Phase::RollingBack && stragglers > 0 && !leaves_stragglers {
            return Err(Rejection::NotReturned { migration: self.no(), chunk, members: stragglers });
        }
        if let Some(head) = draft.ledger.head(self.no()) {
            head.finalized_chunks = head.finalized_chunks.saturating_add(1);
        }
        self.accept(draft, Vec::new())
    }

    /// Deletes an ended migration: one chunk per call, then the migration itself.
    pub(super) fn forget(&self) -> DecideResult {
        if !self.phase().is_terminal() {
            return Err(self.wrong_phase("forgotten", "only an ended migration can be forgotten"));
        }
        if self.migration.may_have_disabled(self.now) {
            let advice =
                "the leader still checks that no device was left disabled; retry ten minutes after its end";
            return Err(self.wrong_phase("forgotten", advice));
        }
        let mut draft = self.draft();
        let Some(last) = self.migration.head.chunks.checked_sub(1).map(ChunkNo) else {
            let (revision, migration, phase) = (self.revision, self.no(), self.phase());
            let over_soft = Vec::new();
            let outcome =
                Outcome::MigrationStepped { revision, migration, phase, members: 0, skipped: 0, over_soft };
            let dropped = vec![MigrationChange::Drop(migration)];
            return Ok((outcome, Delta { migrations: dropped, ..Delta::default() }));
        };
        for (device, _) in self.view.chunk(self.no(), last).into_iter().flat_map(|chunk| chunk.members) {
            if self.view.twin_mark(self.no(), &device).is_some() {
                draft.delta.migrations.push(MigrationChange::Twin(self.no(), device.clone(), None));
            }
            if self.view.member_outcome(self.no(), &device).is_some() {
                draft.delta.migrations.push(MigrationChange::Outcome(self.no(), device, None));
            }
        }
        draft.delta.migrations.push(MigrationChange::Chunk(self.no(), last, None));
        if let Some(head) = draft.ledger.head(self.no()) {
            head.chunks = last.0;
        }
        self.accept(draft, Vec::new())
    }

    fn hub(&self, name: &HubName) -> Result<&Hub, Rejection> {
        let unknown = || Rejection::Unknown { kind: ObjectKind::Hub, name: name.to_string() };
        self.view.topology().hub_named(name).ok_or_else(unknown)
    }

    pub(super) fn invalid(&self, problem: String) -> Rejection {
        Rejection::BadMigration { name: self.no().to_string(), problem }
    }

    /// Checks that the requested chunk or wave is the next one.
    pub(super) fn check_order(&self, unit: &str, requested: u32, next: u32) -> Result<(), Rejection> {
        if requested == next {
            return Ok(());
        }
        Err(Rejection::OutOfTurn { migration: self.no(), what: unit.to_owned(), asked: requested, next })
    }
}

struct NewMember {
    mapping: Mapping,
    member: Member,
    /// The membership in another migration, which the device leaves.
    previous: Option<Member>,
}

fn final_outcome(phase: Phase, member: &Member, is_at_target: bool) -> MemberOutcome {
    match phase {
        Phase::Completing if is_at_target && member.is_settled => MemberOutcome::Settled,
        Phase::RollingBack if !is_at_target && !member.is_instructed => MemberOutcome::RolledBack,
        Phase::Cancelling => MemberOutcome::Cancelled,
        _ if is_at_target => MemberOutcome::Straggler,
        _ if member.is_instructed => MemberOutcome::StragglerAway,
        _ => MemberOutcome::StragglerUntold,
    }
}

pub(super) fn check_size(count: usize) -> Result<(), Rejection> {
    if (1..=BATCH_DEVICES_MAX).contains(&count) {
        return Ok(());
    }
    Err(Rejection::BatchSize { count: count as u64, max: BATCH_DEVICES_MAX as u64 })
}
