//! Members: taken in, noted, let go, forgotten.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::super::Decided;
use super::super::assign::check_open;
use super::Run;
use crate::broken::is_broken;
use crate::migration::{
    Chunk, Member, MemberOutcome, MigrationChange, Mode, Phase, Population, TRIPLES_MAX, digest_of,
    is_without_lever,
};
use crate::{
    BATCH_DEVICES_MAX, ChunkNo, Delta, DeviceId, Epoch, Evidence, EvidenceSource, Hub, HubName,
    ItemRejection, Mapping, MemberEvent, MemberNotes, ObjectKind, Origin, Outcome, Rejection, StageChunk,
    Status, Timestamp, View, WaveNo,
};

impl<V: View> Run<'_, V> {
    /// Takes in members and keeps seats for them: all of the chunk, or none.
    pub(super) fn stage(&self, asked: &StageChunk) -> Decided {
        if !matches!(self.phase(), Phase::Planned | Phase::Staging) {
            let advice = "members are taken in while it is PLANNED or STAGING";
            return Err(self.wrong_phase("staged", advice));
        }
        self.check_turn("chunk", asked.chunk.0, self.migration.head.chunks)?;
        check_size(asked.members.len())?;
        let (source, target) = (self.hub(&asked.source)?, self.hub(&asked.target)?);
        if source.no == target.no {
            return Err(Rejection::TargetIsSource { place: source.name.to_string() });
        }
        if !self.migration.spec.target.includes(self.view.topology(), target.no) {
            return Err(self.bad(format!("hub `{}` is not among its targets", target.name)));
        }
        check_open(self.view, target.no)?;

        let mut draft = self.draft();
        let (mut items, mut without_lever) = (Vec::new(), 0u64);
        let mut firsts: BTreeMap<&DeviceId, u32> = BTreeMap::new();
        for (index, (device, wave)) in (0u32..).zip(&asked.members) {
            let joined = match firsts.entry(device) {
                Entry::Vacant(entry) => {
                    entry.insert(index);
                    self.joined(device, *wave, source, target)
                }
                Entry::Occupied(entry) => {
                    Err(Rejection::DuplicateInBatch { device: device.to_string(), first: *entry.get() })
                }
            };
            match joined {
                Ok(Joined { mapping, member, left }) => {
                    if let Some(left) = left {
                        draft.ledger.pass_on(device, &left, source.no);
                    }
                    let (topology, going) = (self.view.topology(), (target.no, self.migration.spec.mode));
                    without_lever += u64::from(is_without_lever(topology, device, &mapping, going));
                    draft.ledger.join(&member, source.no);
                    draft.delta.devices.push((device.clone(), Some(mapping)));
                }
                Err(rejection) => items.push(ItemRejection { index, rejection }),
            }
        }
        if !items.is_empty() {
            return Err(Rejection::Batch { items });
        }
        if draft.ledger.triple_count(self.no()) > TRIPLES_MAX {
            let problem = format!(
                "would have more than {TRIPLES_MAX} pairs of source and target over its waves; divide it"
            );
            return Err(self.bad(problem));
        }
        let over_soft = draft.ledger.check_capacity(self.migration.spec.overcommits)?;
        draft.members = u32::try_from(asked.members.len()).unwrap_or(u32::MAX);
        if self.phase() == Phase::Planned {
            self.enter(&mut draft, Phase::Staging);
        }
        if let Some(head) = draft.ledger.head(self.no()) {
            head.chunks = head.chunks.saturating_add(1);
            head.population = head.population.saturating_add(draft.members.into());
            head.without_lever = head.without_lever.saturating_add(without_lever);
            if self.migration.spec.planned.is_some() {
                let members = asked.members.iter().map(|(device, _)| device);
                head.digest =
                    members.fold(head.digest, |digest, device| digest.wrapping_add(digest_of(device)));
            }
        }
        let chunk = Chunk { source: source.no, target: target.no, members: asked.members.clone() };
        draft.delta.migrations.push(MigrationChange::Chunk(self.no(), asked.chunk, Some(chunk)));
        self.end(draft, over_soft)
    }

    /// The row of a device that becomes a member.
    fn joined(
        &self,
        device: &DeviceId,
        wave: WaveNo,
        source: &Hub,
        target: &Hub,
    ) -> Result<Joined, Rejection> {
        let migration = self.no();
        let Some(state) = self.migration.wave(wave).map(|wave| wave.state) else {
            let waves = u32::try_from(self.migration.waves.len()).unwrap_or(u32::MAX);
            return Err(Rejection::WaveUnknown { migration, wave, waves });
        };
        let Some(mut mapping) = self.view.device(device) else {
            return Err(Rejection::DeviceUnknown { device: device.to_string() });
        };
        let left = mapping.member.filter(|_| !is_broken("two_moves"));
        if let Some(member) = left.filter(|member| !self.view.migrations().gives_up(member, migration)) {
            return Err(Rejection::InMigration { device: device.to_string(), migration: member.migration });
        }
        // Who has left it is counted as such.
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
            let fits = |labels| selector.fits(self.view.topology(), device, &mapping, labels);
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
            // What the other migration has had DPS told has to be taken back, where this one is.
            is_told: left.is_some_and(|left| self.is_sent_elsewhere(device, &mapping, &left)),
            is_agreed: false,
            came_online: false,
            home: mapping.origin,
        };
        mapping.member = Some(member);
        Ok(Joined { mapping, member, left })
    }

    /// Whether DPS may send a device elsewhere than to the hub that it is on, by what the migration that it leaves has had it
    /// told, or has not had it told yet.
    fn is_sent_elsewhere(&self, device: &DeviceId, mapping: &Mapping, left: &Member) -> bool {
        if mapping.hub != Some(left.target) {
            return left.is_told;
        }
        let (topology, other) = (self.view.topology(), self.view.migrations().get(left.migration));
        let returns = other.is_some_and(|other| other.head.phase == Phase::RollingBack);
        // Who can be told nothing was told nothing, and would be waited for in vain.
        (returns || !left.is_agreed)
            && !is_without_lever(topology, device, mapping, (left.target, Mode::Handover))
    }

    /// Notes how far members are.
    pub(super) fn note(&self, notes: &MemberNotes) -> Decided {
        check_size(notes.members.len())?;
        let phase = self.migration.head.paused_in.unwrap_or(self.phase());
        if !matches!(phase, Phase::Moving | Phase::Settling | Phase::RollingBack) {
            return Err(self.wrong_phase("noted", "members are noted while they are on their way"));
        }
        let mut draft = self.draft();
        let (mut told, mut untold) = (0u64, 0u64);
        let mut seen = BTreeSet::new();
        for (device, epoch) in &notes.members {
            let before = self.view.device(device).filter(|_| seen.insert(device));
            let noted = before.as_ref().and_then(|before| Some((before, self.noted(before, *epoch, notes)?)));
            match noted {
                Some((before, after)) => {
                    draft.ledger.change(before, &after);
                    told += u64::from(notes.event == MemberEvent::Told);
                    untold += u64::from(notes.event == MemberEvent::Untold);
                    draft.delta.devices.push((device.clone(), Some(after)));
                    draft.members = draft.members.saturating_add(1);
                }
                None => draft.passed_over = draft.passed_over.saturating_add(1),
            }
        }
        if let Some(head) = draft.ledger.head(self.no()).filter(|_| told > 0) {
            head.note_told(&self.migration.spec.ramp, told, self.now);
        }
        if let Some(head) =
            draft.ledger.head(self.no()).filter(|_| untold > 0 && self.view.feature_level() >= 2)
        {
            head.take_back_told(untold);
        }
        self.end(draft, Vec::new())
    }

    /// The row of a member of which this was noted; none where it is elsewhere, or was noted already.
    fn noted(&self, before: &Mapping, epoch: Epoch, notes: &MemberNotes) -> Option<Mapping> {
        let mut after = before.clone();
        let member = after.member.as_mut().filter(|member| member.migration == self.no())?;
        if before.epoch != epoch && !is_broken("note_epoch") {
            return None;
        }
        let is_at_target = before.hub == Some(member.target);
        let is_handover = self.migration.spec.mode == Mode::Handover;
        let returns = self.phase() == Phase::RollingBack;
        let is_back_at_once = returns && self.migration.head.returns_at_once;
        let moves_to = match notes.event {
            MemberEvent::Told if !member.is_told && member.wave.0 < self.migration.head.released => {
                member.is_told = true;
                None
            }
            MemberEvent::Untold if member.is_told => {
                member.is_told = false;
                // The device may have registered at the target unobserved. The operator's rollback must outrank
                // that DPS record, or the next report would move the mapping to the target.
                if is_back_at_once && !is_at_target && self.view.feature_level() >= 2 {
                    after.evidence = self.stamped(EvidenceSource::Operator);
                }
                None
            }
            // Where a device is goes before where it should be: also one that comes while the others return. Only where all
            // are back at once, wherever they are, it was asked for otherwise.
            MemberEvent::Arrived
                if is_handover && (!is_at_target || is_broken("arrive_twice")) && !is_back_at_once =>
            {
                Some(member.target)
            }
            MemberEvent::Returned if is_handover && returns && is_at_target => Some(member.source),
            MemberEvent::Agreed if !member.is_agreed && is_at_target != returns => {
                member.is_agreed = true;
                None
            }
            // That is the device's own doing, which no rollback takes back. Who vouches for its hub still does.
            MemberEvent::Online if before.status != Status::Assigned => {
                member.came_online = true;
                after.status = Status::Assigned;
                after.epoch = after.epoch.next();
                after.revision = self.revision;
                None
            }
            _ => return None,
        };
        if let Some(hub) = moves_to {
            // A member is noted to have come because DPS has it there.
            member.is_agreed = notes.event == MemberEvent::Arrived;
            after.origin = if hub == member.target { Origin::Migrated } else { member.home };
            after.hub = Some(hub);
            if notes.evidence.observes() && after.status.awaits_registration() {
                member.came_online = true;
                after.status = Status::Assigned;
            }
            after.epoch = after.epoch.next();
            after.revision = self.revision;
            after.evidence = self.stamped(notes.evidence);
        }
        Some(after)
    }

    fn stamped(&self, source: EvidenceSource) -> Evidence {
        Evidence { source, at: Timestamp::from_seconds(self.now.seconds()) }
    }

    /// Lets the members of the next chunk go: their rows tell what is in force, and point nowhere.
    pub(super) fn fold(&self, chunk: ChunkNo, leaves_stragglers: bool) -> Decided {
        let phase = self.phase();
        if !matches!(phase, Phase::Completing | Phase::RollingBack | Phase::Cancelling) {
            return Err(self.wrong_phase("let go of", "its members are let go once it ends"));
        }
        self.check_turn("chunk", chunk.0, self.migration.head.folded)?;
        let Some(members) = self.view.chunk(self.no(), chunk).map(|chunk| chunk.members) else {
            let (asked, next) = (chunk.0, self.migration.head.chunks);
            let what = "chunk".to_owned();
            return Err(Rejection::OutOfTurn { migration: self.no(), what, asked, next });
        };
        let mut draft = self.draft();
        let mut behind = 0u64;
        let mut seen = BTreeSet::new();
        for (device, _) in &members {
            let Some(mut mapping) = self.view.device(device).filter(|_| seen.insert(device)) else {
                continue;
            };
            let Some(member) = mapping.member.filter(|member| member.migration == self.no()) else {
                continue;
            };
            let Some(hub) = mapping.hub else { continue };
            let outcome = outcome_of(phase, &member, hub == member.target);
            behind += u64::from(outcome.is_straggler());
            draft.ledger.fold(device, &member, hub, outcome);
            if outcome == MemberOutcome::RolledBack && member.came_online {
                // It is back, and yet not as it was: exceptions are listed.
                let listed = MigrationChange::Outcome(self.no(), device.clone(), Some(outcome));
                draft.delta.migrations.push(listed);
            }
            mapping.member = None;
            draft.delta.devices.push((device.clone(), Some(mapping)));
            draft.members = draft.members.saturating_add(1);
        }
        if phase == Phase::RollingBack && behind > 0 && !leaves_stragglers {
            return Err(Rejection::NotReturned { migration: self.no(), chunk, members: behind });
        }
        if let Some(head) = draft.ledger.head(self.no()) {
            head.folded = head.folded.saturating_add(1);
        }
        self.end(draft, Vec::new())
    }

    /// Forgets an ended migration: one chunk a step, and at last all of it.
    pub(super) fn forget(&self) -> Decided {
        if !self.phase().is_terminal() {
            return Err(self.wrong_phase("forgotten", "only one that has ended can be forgotten"));
        }
        let mut draft = self.draft();
        let Some(last) = self.migration.head.chunks.checked_sub(1).map(ChunkNo) else {
            let (revision, migration, phase) = (self.revision, self.no(), self.phase());
            let over_soft = Vec::new();
            let outcome = Outcome::MigrationStepped {
                revision,
                migration,
                phase,
                members: 0,
                passed_over: 0,
                over_soft,
            };
            let dropped = vec![MigrationChange::Drop(migration)];
            return Ok((outcome, Delta { migrations: dropped, ..Delta::default() }));
        };
        if let Some(chunk) = self.view.chunk(self.no(), last) {
            let devices = chunk.members.into_iter().map(|(device, _)| device);
            let told = devices.filter(|device| self.view.member_outcome(self.no(), device).is_some());
            let forgotten = told.map(|device| MigrationChange::Outcome(self.no(), device, None));
            draft.delta.migrations.extend(forgotten);
        }
        draft.delta.migrations.push(MigrationChange::Chunk(self.no(), last, None));
        if let Some(head) = draft.ledger.head(self.no()) {
            head.chunks = last.0;
        }
        self.end(draft, Vec::new())
    }

    fn hub(&self, name: &HubName) -> Result<&Hub, Rejection> {
        let unknown = || Rejection::Unknown { kind: ObjectKind::Hub, name: name.to_string() };
        self.view.topology().hub_named(name).ok_or_else(unknown)
    }

    pub(super) fn bad(&self, problem: String) -> Rejection {
        Rejection::BadMigration { name: self.no().to_string(), problem }
    }

    pub(super) fn check_turn(&self, what: &str, asked: u32, next: u32) -> Result<(), Rejection> {
        if asked == next {
            return Ok(());
        }
        Err(Rejection::OutOfTurn { migration: self.no(), what: what.to_owned(), asked, next })
    }
}

/// A device that becomes a member.
struct Joined {
    mapping: Mapping,
    member: Member,
    /// What it was in another migration, which it leaves.
    left: Option<Member>,
}

/// What becomes of a member that is let go.
fn outcome_of(phase: Phase, member: &Member, is_at_target: bool) -> MemberOutcome {
    match phase {
        Phase::Completing if is_at_target && member.is_agreed => MemberOutcome::Settled,
        Phase::RollingBack if !is_at_target && !member.is_told => MemberOutcome::RolledBack,
        Phase::Cancelling => MemberOutcome::Cancelled,
        _ if is_at_target => MemberOutcome::Straggler,
        _ if member.is_told => MemberOutcome::StragglerAway,
        _ => MemberOutcome::StragglerUntold,
    }
}

fn check_size(count: usize) -> Result<(), Rejection> {
    if (1..=BATCH_DEVICES_MAX).contains(&count) {
        return Ok(());
    }
    Err(Rejection::BatchSize { count: count as u64, max: BATCH_DEVICES_MAX as u64 })
}
