//! Devices on the move: whatever happens meanwhile, each has one hub, epochs count its moves, seats add up, and whoever
//! is rolled back is where it was.
//!
//! The checks know nothing of flips, tallies or chunks' rows: a [`Shadow`] keeps each member by itself, and moves it by
//! itself.

mod play;

use std::collections::{BTreeMap, BTreeSet};

use berth_core::migration::{Member, MemberOutcome, Migration, Mode, Phase, Tally, Target};
use berth_core::model::Model;
use berth_core::{
    ChunkNo, Command, DeviceId, Epoch, EvidenceSource, Expect, HubName, HubNo, HubPatch, LabelSetNo, Mapping,
    MemberEvent, MemberNotes, MigrationNo, MigrationStep, ObjectPatch, ObjectRef, Origin, Outcome,
    Precondition, Remove, StageChunk, Status, Timestamp, TopologyEdit, Verb, View, WaveNo,
};
use proptest::prelude::*;

use crate::intentions::{Intention, inhabitants, intention};
use crate::strategies::{HUBS, NOW_FIRST, anonymous, small_world};
use crate::support::{Step, Walk, in_force};
use play::{Play, cut_over};

/// One member, kept by itself.
#[derive(Debug, Clone)]
struct Kept {
    wave: WaveNo,
    source: HubNo,
    target: HubNo,
    /// Hub, status, labels and origin when it was staged.
    home: (Option<HubNo>, Status, LabelSetNo, Origin),
    /// How it left.
    outcome: Option<MemberOutcome>,
    /// Whether a seat is kept for it.
    holds_seat: bool,
    /// Whether its row points at the migration.
    points: bool,
    /// Whether it was not known to be registered when it was staged, and then was.
    came_online: bool,
    /// The other hub.
    reserved_at: HubNo,
}

/// Every member ever staged.
#[derive(Debug, Default)]
struct Shadow {
    members: BTreeMap<(MigrationNo, DeviceId), Kept>,
    /// Where a migration ended.
    ended: BTreeMap<MigrationNo, Phase>,
    /// Members that were not known to be registered, and then were.
    came_online: u32,
    /// Members that an evacuation took from another migration.
    taken_over: u32,
    /// Migrations that were cancelled, and have to take back what others had DPS told.
    called_back: u32,
}

/// Returns true if an immediate rollback has just restored the enrollment of a member at its source.
fn is_restored_by_immediate_rollback(model: &Model, before: &Mapping, after: &Mapping) -> bool {
    let (Some(old), Some(new)) = (before.member, after.member) else { return false };
    let head = &model.migrations.get(old.migration).unwrap().head;
    let is_immediate = head.phase == Phase::RollingBack && head.returns_at_once;
    let is_restored = old.migration == new.migration && old.is_told && !new.is_told;
    model.feature_level() >= 2 && is_immediate && is_restored && before.hub != Some(old.target)
}

impl Shadow {
    /// Checks an accepted command, and keeps what it did.
    fn follow(&mut self, before: &Model, after: &Model, command: &Command, outcome: &Outcome) {
        let (was, is) = (in_force(before), in_force(after));
        let moved: BTreeMap<DeviceId, Mapping> = match command {
            Command::CreateMigration(_) => BTreeMap::new(),
            Command::Migration(step) => {
                let migration = before.migrations.get(step.migration).expect("it was there");
                self.expected(before, migration, &step.verb)
            }
            _ => {
                self.notice_changes(before, after, &was, &is);
                return;
            }
        };
        for device in was.keys().chain(is.keys()).collect::<BTreeSet<_>>() {
            let (was, is) = (&was[device], &is[device]);
            match moved.get(device) {
                Some(expected) => {
                    assert_eq!(is.hub, expected.hub, "{device} is not where its move puts it");
                    assert_eq!(is.epoch, expected.epoch, "the epoch of {device} did not grow by one");
                    assert_eq!(visible(is), visible(expected), "{device} moved otherwise");
                    assert_eq!(is.revision, after.revision, "{device} moved at this revision");
                }
                None => {
                    assert_eq!(visible(is), visible(was), "{device} was not to change");
                    assert_eq!(is.revision, was.revision);
                    if is_restored_by_immediate_rollback(before, was, is) {
                        assert_eq!(is.evidence.source, EvidenceSource::Operator);
                    } else {
                        assert_eq!(is.evidence, was.evidence);
                    }
                }
            }
        }
        match (command, outcome) {
            (Command::Migration(step), _) => {
                self.keep(before, after, step.migration, &step.verb, outcome);
            }
            // There was nobody at the place that it closes.
            (_, Outcome::MigrationStepped { migration, phase, .. }) if phase.is_terminal() => {
                assert!(self.ended.insert(*migration, *phase).is_none(), "it ended twice");
            }
            _ => {}
        }
    }

    /// What the step does to the rows that callers see, member by member.
    fn expected(&self, before: &Model, migration: &Migration, verb: &Verb) -> BTreeMap<DeviceId, Mapping> {
        let no = migration.head.no;
        let is_cut_over = migration.spec.mode == Mode::CutOver;
        let pointing = || {
            let ours = self.members.iter().filter(move |((of, _), kept)| *of == no && kept.points);
            ours.map(|((_, device), kept)| (device, kept, before.device(device).expect("a member exists")))
        };
        let moved = |device: &DeviceId, kept: &Kept, row: Mapping, to_target: bool| {
            let (hub, origin) = match to_target {
                true => (kept.target, Origin::Migrated),
                false => (kept.source, kept.home.3),
            };
            (device.clone(), Mapping { hub: Some(hub), origin, epoch: Epoch(row.epoch.0 + 1), ..row })
        };
        match verb {
            Verb::Start { .. } | Verb::Release(_) if is_cut_over => {
                let wave = WaveNo(migration.head.released);
                let of_wave = pointing().filter(|(_, kept, _)| kept.wave == wave);
                of_wave.map(|(device, kept, row)| moved(device, kept, row, true)).collect()
            }
            Verb::RollBack { .. } if is_cut_over => {
                let released = pointing().filter(|(_, kept, _)| kept.wave.0 < migration.head.released);
                released.map(|(device, kept, row)| moved(device, kept, row, false)).collect()
            }
            Verb::Note(notes) => self.noted(before, migration, notes, moved),
            _ => BTreeMap::new(),
        }
    }

    fn noted(
        &self,
        before: &Model,
        migration: &Migration,
        notes: &MemberNotes,
        moved: impl Fn(&DeviceId, &Kept, Mapping, bool) -> (DeviceId, Mapping),
    ) -> BTreeMap<DeviceId, Mapping> {
        let mut all = BTreeMap::new();
        let is_handover = migration.spec.mode == Mode::Handover;
        let to_target = match notes.event {
            // Whoever said that all are back at once does not want to hear it.
            MemberEvent::Arrived
                if migration.head.phase == Phase::RollingBack && migration.head.returns_at_once =>
            {
                return all;
            }
            MemberEvent::Arrived if is_handover => Some(true),
            MemberEvent::Returned if is_handover && migration.head.phase == Phase::RollingBack => Some(false),
            MemberEvent::Online => None,
            _ => return all,
        };
        for (device, epoch) in &notes.members {
            let Some(kept) = self.members.get(&(migration.head.no, device.clone())) else { continue };
            let row = before.device(device);
            let Some(mut row) = row.filter(|row| kept.points && row.epoch == *epoch) else { continue };
            let is_seen = matches!(notes.evidence, EvidenceSource::Dps | EvidenceSource::Gateway);
            let status = match (row.status, to_target) {
                (Status::Disabled, Some(_)) => Status::Disabled,
                (status, Some(_)) if !is_seen => status,
                _ => Status::Assigned,
            };
            let Some(to_target) = to_target else {
                if row.status != status && !all.contains_key(device) {
                    let online = Mapping { status, epoch: Epoch(row.epoch.0 + 1), ..row };
                    all.insert(device.clone(), online);
                }
                continue;
            };
            let is_there = row.hub == Some(if to_target { kept.target } else { kept.source });
            if !is_there {
                row.status = status;
                all.extend([moved(device, kept, row, to_target)]);
            }
        }
        all
    }

    fn keep(&mut self, before: &Model, after: &Model, no: MigrationNo, verb: &Verb, outcome: &Outcome) {
        match verb {
            Verb::Stage(chunk) => {
                for (device, wave) in &chunk.members {
                    let row = before.device(device).expect("who is staged exists");
                    let (source, target) =
                        (row.hub.expect("on a hub"), after.topology.hub_named(&chunk.target));
                    let target = target.expect("the target exists").no;
                    let kept = Kept {
                        wave: *wave,
                        source,
                        target,
                        home: (row.hub, row.status, row.labels, row.origin),
                        outcome: None,
                        holds_seat: true,
                        points: true,
                        came_online: false,
                        reserved_at: target,
                    };
                    // An evacuation takes who is there away from what else was planned for it.
                    let other = row.member.and_then(|m| self.members.get_mut(&(m.migration, device.clone())));
                    if let Some(other) = other {
                        let spec = &after.migrations.get(no).expect("it is there").spec;
                        assert!(spec.is_evacuation(), "{device} was taken from its migration");
                        other.outcome = Some(MemberOutcome::ChangedElsewhere);
                        (other.points, other.holds_seat) = (false, false);
                        self.taken_over += 1;
                        let is_told = |row: &Mapping| row.member.is_some_and(|member| member.is_told);
                        let joined = after.device(device).expect("it exists");
                        let is_at_source = source == other.source;
                        assert!(
                            !is_at_source || is_told(&joined) == is_told(&row),
                            "what DPS was told of {device} is forgotten"
                        );
                    }
                    let other = self.members.insert((no, device.clone()), kept);
                    assert!(other.is_none_or(|other| !other.points), "{device} was staged twice");
                    let elsewhere = self.members.iter().filter(|((_, of), kept)| of == device && kept.points);
                    assert_eq!(elsewhere.count(), 1, "{device} is in two migrations");
                }
            }
            // What a device does by itself no migration takes back.
            Verb::Note(notes) => {
                for device in &notes.members {
                    let status = after.device(&device.0).map(|row| row.status);
                    if let (Some(kept), Some(status)) =
                        (self.members.get_mut(&(no, device.0.clone())), status)
                        && kept.points
                        && before.device(&device.0).is_some_and(|row| row.status != status)
                    {
                        kept.home.1 = status;
                        kept.came_online = true;
                        self.came_online += 1;
                    }
                }
            }
            Verb::Fold { chunk, .. } => {
                let phase = before.migrations.get(no).expect("it is there").head.phase;
                for (device, _) in &before.chunks[&(no, *chunk)].members {
                    let kept = self.members.get_mut(&(no, device.clone())).expect("a member");
                    if std::mem::take(&mut kept.points) {
                        let row = before.device(device).expect("it exists");
                        let member = row.member.expect("its row points");
                        let outcome = ending(phase, &member, row.hub == Some(kept.target));
                        kept.outcome = Some(outcome);
                        assert!(
                            !member.is_told || outcome != MemberOutcome::Cancelled,
                            "{device} is let go, and DPS sends it elsewhere"
                        );
                        if matches!(outcome, MemberOutcome::RolledBack | MemberOutcome::Cancelled) {
                            let back = after.device(device).expect("it exists");
                            let is = (back.hub, back.status, back.labels, back.origin);
                            assert_eq!(is, kept.home, "{device} is not as it was");
                            let listed = after.member_outcome(no, device).is_some();
                            assert_eq!(
                                listed, kept.came_online,
                                "{device} is listed where its status is not"
                            );
                        }
                    }
                }
            }
            Verb::Finish => {
                let phase = after.migrations.get(no).expect("it is there").head.phase;
                assert!(phase.is_terminal(), "finished into {phase}");
                assert!(self.ended.insert(no, phase).is_none(), "it ended twice");
                for ((_, device), kept) in self.members.iter_mut().filter(|((of, _), _)| *of == no) {
                    assert!(!kept.points, "{device} still points at what has ended");
                    kept.holds_seat = false;
                }
            }
            Verb::Cancel => match after.migrations.get(no).expect("it is there").head.phase {
                Phase::Cancelled => {
                    assert!(self.ended.insert(no, Phase::Cancelled).is_none(), "it ended twice");
                }
                Phase::RollingBack => self.called_back += 1,
                phase => assert_eq!(phase, Phase::Cancelling),
            },
            Verb::Forget if after.migrations.get(no).is_none() => {
                assert!(after.chunks.keys().all(|(of, _)| *of != no), "its chunks are forgotten before");
                assert!(after.member_outcomes.keys().all(|(of, _)| *of != no), "and so are its outcomes");
                self.members.retain(|(of, _), _| *of != no);
            }
            _ => {}
        }
        let rows = self.members.iter_mut().filter(|((of, _), kept)| *of == no && kept.points);
        for ((_, device), kept) in rows {
            let hub = after.device(device).and_then(|row| row.hub).expect("a member is on a hub");
            kept.reserved_at = if hub == kept.target { kept.source } else { kept.target };
        }
        if let (Verb::Note(notes), Outcome::MigrationStepped { members, passed_over, .. }) = (verb, outcome) {
            assert_eq!(notes.members.len(), (*members + *passed_over) as usize, "each is counted once");
        }
    }

    /// Members that another command changed are members no longer.
    fn notice_changes(
        &mut self,
        before: &Model,
        after: &Model,
        was: &BTreeMap<DeviceId, Mapping>,
        is: &BTreeMap<DeviceId, Mapping>,
    ) {
        for ((no, device), kept) in self.members.iter_mut().filter(|(_, kept)| kept.points) {
            if was[device].member.is_some() && is.get(device) == Some(&was[device]) {
                continue;
            }
            kept.points = false;
            kept.holds_seat = false;
            let head = |model: &Model| model.migrations.get(*no).expect("it is there").head.outcomes;
            let (then, now) = (head(before), head(after));
            let told = after.member_outcome(*no, device).expect("how it left is told");
            kept.outcome = Some(told);
            assert!(now.of(told) > then.of(told), "{device} left as {told:?}, which is not counted");
            let third = is
                .get(device)
                .and_then(|row| row.hub)
                .filter(|hub| *hub != kept.source && *hub != kept.target);
            match told {
                MemberOutcome::Removed => assert!(!is.contains_key(device)),
                MemberOutcome::Diverted => assert!(third.is_some(), "{device} is on no third hub"),
                other => assert_eq!(other, MemberOutcome::ChangedElsewhere),
            }
            assert!(is.get(device).is_none_or(|row| row.member.is_none()), "{device} still points");
        }
    }

    /// All that holds of migrations at rest.
    fn check(&self, model: &Model) {
        let rows = in_force(model);
        let pointing: BTreeMap<&DeviceId, Member> =
            rows.iter().filter_map(|(device, row)| Some((device, row.member?))).collect();
        let kept: BTreeSet<(MigrationNo, &DeviceId)> = self
            .members
            .iter()
            .filter(|(_, kept)| kept.points)
            .map(|((no, device), _)| (*no, device))
            .collect();
        let found: BTreeSet<(MigrationNo, &DeviceId)> =
            pointing.iter().map(|(device, member)| (member.migration, *device)).collect();
        assert_eq!(found, kept, "rows point exactly where members are");

        let mut reserved: BTreeMap<HubNo, u64> = BTreeMap::new();
        let mut at_stamps = BTreeMap::new();
        let stamp = |hub| model.topology.hub(hub).expect("a member's hub exists").stamp;
        for kept in self.members.values().filter(|kept| kept.holds_seat) {
            *reserved.entry(kept.reserved_at).or_default() += 1;
            let other = if kept.reserved_at == kept.target { kept.source } else { kept.target };
            if stamp(kept.reserved_at) != stamp(other) {
                *at_stamps.entry(stamp(kept.reserved_at)).or_default() += 1;
            }
        }
        assert_eq!(model.hub_reserved, reserved, "reservations per hub equal a recount");
        assert_eq!(model.stamp_reserved, at_stamps, "reservations per stamp equal a recount");

        for migration in model.migrations.iter() {
            let no = migration.head.no;
            let ours = self.members.iter().filter(|((of, _), _)| *of == no);
            let left = ours.clone().filter(|(_, kept)| kept.outcome.is_some()).count() as u64;
            let open = ours.clone().filter(|(_, kept)| kept.points).count() as u64;
            assert_eq!(migration.head.population, ours.count() as u64, "the population is who was staged");
            assert_eq!(migration.head.outcomes.all(), left, "outcomes are those of who left");
            assert_eq!(migration.tally().all(), open, "who has not left still points");
            assert_eq!(left + open, migration.head.population, "outcomes add up to the population");
            let is_terminal = migration.head.phase.is_terminal();
            assert_eq!(self.ended.get(&no).copied(), is_terminal.then_some(migration.head.phase));
            for (at, wave) in (0u16..).zip(&migration.waves) {
                for ((source, target), triple) in &wave.triples {
                    let mut tally = Tally::default();
                    let of_triple = pointing.iter().filter(|(_, m)| {
                        (m.migration, m.wave.0, m.source, m.target) == (no, at, *source, *target)
                    });
                    for (device, member) in of_triple {
                        tally.add(member, rows[*device].hub.expect("on a hub"), 1);
                    }
                    assert_eq!(triple.pointing, tally, "members equal a recount");
                }
            }
            for outcome in MemberOutcome::ALL {
                let count =
                    self.members.iter().filter(|((of, _), kept)| *of == no && kept.outcome == Some(*outcome));
                assert_eq!(migration.head.outcomes.of(*outcome), count.count() as u64, "{outcome:?} of {no}");
            }
        }
    }
}

/// What callers see of a mapping.
fn visible(row: &Mapping) -> (Option<HubNo>, Status, Epoch, Origin, LabelSetNo) {
    (row.hub, row.status, row.epoch, row.origin, row.labels)
}

fn ending(phase: Phase, member: &Member, is_at_target: bool) -> MemberOutcome {
    match phase {
        Phase::Completing if is_at_target && member.is_agreed => MemberOutcome::Settled,
        Phase::RollingBack if !is_at_target && !member.is_told => MemberOutcome::RolledBack,
        Phase::Cancelling => MemberOutcome::Cancelled,
        _ => match (is_at_target, member.is_told) {
            (true, _) => MemberOutcome::Straggler,
            (false, true) => MemberOutcome::StragglerAway,
            (false, false) => MemberOutcome::StragglerUntold,
        },
    }
}

fn moves(steps: usize) -> impl Strategy<Value = Vec<Intention>> {
    proptest::collection::vec(intention(), 0..=steps)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    /// Hubs, epochs, seats, tallies, outcomes and rollbacks hold after every single step.
    #[test]
    fn every_step_of_a_move_keeps_every_promise(intentions in moves(120)) {
        Play::new().go_on(&intentions);
    }

    /// The same where DPS was told of devices that are then taken from their migration.
    #[test]
    fn what_dps_was_told_is_taken_back_whatever_happens(intentions in moves(60)) {
        Play::told_and_taken().go_on(&intentions);
    }
}

/// The strategies reach what they are meant to reach.
#[test]
fn moves_meet_every_phase_outcome_and_refusal() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut met = BTreeMap::<String, u32>::new();
    for number in 0..700 {
        let intentions = moves(120).new_tree(&mut runner).expect("a history").current();
        let play = if number % 10 == 0 { Play::told_and_taken() } else { Play::new() };
        let Play { walk, shadow, .. } = play.go_on(&intentions);
        for phase in shadow.ended.values() {
            *met.entry(phase.to_string()).or_default() += 1;
        }
        *met.entry("came online".to_owned()).or_default() += shadow.came_online;
        *met.entry("taken over".to_owned()).or_default() += shadow.taken_over;
        *met.entry("called back".to_owned()).or_default() += shadow.called_back;
        let left = shadow.members.values().filter_map(|kept| kept.outcome);
        left.for_each(|outcome| *met.entry(format!("{outcome:?}")).or_default() += 1);
        for refusal in &walk.refused {
            let name: String =
                format!("{refusal:?}").chars().take_while(char::is_ascii_alphanumeric).collect();
            *met.entry(format!("refused {name}")).or_default() += 1;
        }
    }
    let refusals = [
        "WrongPhase",
        "BadMigration",
        "TargetIsSource",
        "OutOfTurn",
        "PopulationEmpty",
        "NoLever",
        "Stragglers",
        "NotReturned",
        "Closed",
        "Full",
        "Unknown",
        "EtagMismatch",
        "Batch",
    ];
    let refusals = refusals.map(|name| format!("refused {name}"));
    let ends = ["COMPLETED", "ROLLED_BACK", "CANCELLED"].map(str::to_owned);
    let outcomes = MemberOutcome::ALL.iter().map(|outcome| format!("{outcome:?}"));
    let online = ["came online", "taken over", "called back"].map(str::to_owned);
    for wanted in refusals.into_iter().chain(ends).chain(outcomes).chain(online) {
        assert!(met.get(&wanted).copied().unwrap_or(0) >= 5, "`{wanted}` is hardly ever met: {met:?}");
    }
}

/// Where a seat is kept depends on the stamps of both hubs, so neither changes its stamp, nor goes, while one is.
#[test]
fn a_hub_stays_where_it_is_until_its_migrations_have_ended() {
    let mut walk = Walk::new(10);
    let mut at = NOW_FIRST.0;
    let mut accept = |walk: &mut Walk, command: Command| {
        at += 1_000;
        match walk.step(&anonymous(command), Timestamp(at)) {
            Step::Accepted(_) => Ok(()),
            Step::Refused(refused) => Err(refused),
            Step::Repeated(_) => unreachable!("nothing has a request ID"),
        }
    };
    for command in [Command::Topology(small_world()), inhabitants()] {
        accept(&mut walk, command).expect("the world is as it should be");
    }
    // The first and the third hub are of one stamp.
    let hub = |at: usize| HUBS[at].parse::<HubName>().expect("a legal name");
    let spec = cut_over(Target::Stamp("alpha".parse().expect("a legal name")));
    accept(&mut walk, Command::CreateMigration(Box::new(spec))).expect("it is written down");
    let verb = |verb| Command::Migration(MigrationStep { migration: MigrationNo(1), expected: None, verb });
    let device: DeviceId = "d0".parse().expect("a legal ID");
    let members = vec![(device, WaveNo(0))];
    let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(2), members };
    let fold = Verb::Fold { chunk: ChunkNo(0), leaves_stragglers: false };
    let all = Verb::Complete { stragglers_max: 1 };
    for step in
        [Verb::Stage(chunk), Verb::Seal, Verb::Start { accepts_no_lever: false }, Verb::Settle, all, fold]
    {
        accept(&mut walk, verb(step)).expect("it goes its way");
    }
    // Whoever was let go is like any other device: it leaves the target, and so does everybody else.
    let target = walk.model.topology.hub_named(&hub(2)).expect("it is there").no;
    let there = in_force(&walk.model).into_iter().filter(|(_, row)| row.hub == Some(target));
    for device in there.map(|(device, _)| device).collect::<Vec<_>>() {
        let remove = Remove { device, precondition: Precondition::None };
        accept(&mut walk, Command::Remove(remove)).expect("it is there");
    }
    let patch = HubPatch { stamp: Some("beta".parse().expect("a legal name")), ..HubPatch::of(hub(2)) };
    let moved = TopologyEdit { patches: vec![(Expect::Any, ObjectPatch::Hub(patch))], ..Default::default() };
    let deleted = TopologyEdit { deletes: vec![(Expect::Any, ObjectRef::Hub(hub(2)))], ..Default::default() };
    for edit in [&moved, &deleted] {
        let refused = accept(&mut walk, Command::Topology(edit.clone()));
        assert!(refused.is_err(), "a hub left that seats are kept for");
    }
    accept(&mut walk, verb(Verb::Finish)).expect("the seats are given back");
    assert!(walk.model.hub_reserved.is_empty() && walk.model.stamp_reserved.is_empty());
    accept(&mut walk, Command::Topology(moved)).expect("nothing is kept any more");
}
