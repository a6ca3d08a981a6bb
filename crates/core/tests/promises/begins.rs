//! When a migration may begin with a wave, and when one that has stopped by itself may go on.

use berth_core::migration::{
    AbortRule, Breach, HISTORY_MAX, MemberOutcome, Members, Migration, MigrationSpec, Mode, Next, Phase,
    Population, Ramp, SHARE_PARTS, Selector, THINKING_SECONDS, Target, WaveSize, digest_of, next,
};
use berth_core::reconcile::{Case, DriftClass, RegistrationSeen, Verdict, Why, judge};
use berth_core::{
    Assign, ChunkNo, Command, DeviceId, EvidenceSource, Expect, HubName, HubPatch, MemberEvent, MemberNotes,
    MigrationNo, MigrationStep, ObjectPatch, Origin, PlaceState, Precondition, Rejection, ScopePatch,
    StageChunk, StampPatch, Timestamp, TopologyEdit, Verb, View, WaveNo,
};

use crate::intentions::inhabitants;
use crate::strategies::{HUBS, NOW_FIRST, SCOPES, STAMPS, anonymous, small_world};
use crate::support::{Step, Walk};

const START: Verb = Verb::Start { accepts_no_lever: false };
const START_ANYWAY: Verb = Verb::Start { accepts_no_lever: true };

/// A small world with one migration, from the first hub to the third, which no scope is linked to.
struct World {
    walk: Walk,
    now: Timestamp,
}

fn hub(at: usize) -> HubName {
    HUBS[at].parse().expect("a legal name")
}

fn device(name: &str) -> DeviceId {
    name.parse().expect("a legal ID")
}

impl World {
    fn new() -> Self {
        let mut world = Self { walk: Walk::new(1_000), now: NOW_FIRST };
        for command in [Command::Topology(small_world()), inhabitants()] {
            world.accept(command).expect("the world is as it should be");
        }
        world
    }

    fn accept(&mut self, command: Command) -> Result<(), Rejection> {
        self.now.0 += 1_000;
        match self.walk.step(&anonymous(command), self.now) {
            Step::Accepted(_) => Ok(()),
            Step::Refused(refused) => Err(refused),
            Step::Repeated(_) => unreachable!("nothing has a request ID"),
        }
    }

    fn assign(&mut self, name: &str, at: usize, scope: Option<&str>) {
        self.try_assign(name, at, scope).expect("it is legal");
    }

    fn try_assign(&mut self, name: &str, at: usize, scope: Option<&str>) -> Result<(), Rejection> {
        let assign = Assign {
            device: device(name),
            hub: Some(hub(at)),
            status: None,
            labels: None,
            scope: scope.map(|scope| scope.parse().expect("a legal name")),
            registration: None,
            precondition: Precondition::None,
            origin: Origin::Imported,
            evidence: EvidenceSource::Operator,
        };
        self.accept(Command::Assign(assign))
    }

    fn verb(&mut self, verb: Verb) -> Result<(), Rejection> {
        let step = MigrationStep { migration: MigrationNo(1), expected: None, verb };
        self.accept(Command::Migration(step))
    }

    /// Puts these devices on the first hub, and stages their move.
    fn stage(&mut self, mode: Mode, ramp: Ramp, devices: &[&str], scope: Option<&str>) {
        let members: Vec<_> = devices.iter().map(|name| (*name, 0)).collect();
        self.stage_in(spec(mode, ramp), &members, scope);
    }

    /// The same of devices each of which is in a wave.
    fn stage_in(&mut self, spec: MigrationSpec, members: &[(&str, u16)], scope: Option<&str>) {
        self.accept(Command::CreateMigration(Box::new(spec))).expect("it is written down");
        for (name, _) in members {
            self.assign(name, 0, scope);
        }
        let members = members.iter().map(|(name, wave)| (device(name), WaveNo(*wave))).collect();
        let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(2), members };
        self.verb(Verb::Stage(chunk)).expect("they are on their source");
        self.verb(Verb::Seal).expect("it has members");
    }

    /// The same of the migration after that one.
    fn second(&mut self, verb: Verb) -> Result<(), Rejection> {
        let step = MigrationStep { migration: MigrationNo(2), expected: None, verb };
        self.accept(Command::Migration(step))
    }

    fn set_state(&mut self, at: usize, state: PlaceState) {
        let patch = HubPatch { state: Some(state), ..HubPatch::of(hub(at)) };
        let patches = vec![(Expect::Any, ObjectPatch::Hub(patch))];
        self.accept(Command::Topology(TopologyEdit { patches, ..Default::default() })).expect("it is there");
    }

    /// Notes something of members as they are now.
    fn note(&mut self, event: MemberEvent, devices: &[&str]) {
        let epoch = |name: &&str| self.walk.model.device(&device(name)).expect("it is there").epoch;
        let members = devices.iter().map(|name| (device(name), epoch(name))).collect();
        let notes = MemberNotes { event, evidence: EvidenceSource::Dps, members };
        self.verb(Verb::Note(notes)).expect("its members are on their way");
    }

    fn migration(&self) -> &Migration {
        self.walk.model.migrations.get(MigrationNo(1)).expect("it is there")
    }

    fn next(&self) -> Next {
        next(self.migration(), self.now)
    }
}

/// A move of listed devices to the third hub.
fn spec(mode: Mode, ramp: Ramp) -> MigrationSpec {
    MigrationSpec {
        name: "some".to_owned(),
        mode,
        population: Population::Listed,
        target: Target::Hub(hub(2)),
        waves: vec![WaveSize::Rest],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: false,
        overcommits: true,
        is_automatic: false,
        ramp,
        planned: None,
    }
}

#[test]
fn who_cannot_be_sent_is_moved_only_where_that_is_accepted() {
    let mut world = World::new();
    world.stage(Mode::CutOver, Ramp::default(), &["d1", "d2"], Some(SCOPES[0]));
    let refused = world.verb(START);
    assert_eq!(refused, Err(Rejection::NoLever { migration: MigrationNo(1), members: 2 }));
    world.verb(Verb::Start { accepts_no_lever: true }).expect("it is accepted");

    // Nobody sends a device of no scope elsewhere. In a handover it would wait for somebody to send it.
    let mut world = World::new();
    world.stage(Mode::CutOver, Ramp::default(), &["d1", "d2"], None);
    world.verb(START).expect("there is nobody to be told");
    for scope in [None, Some(SCOPES[0])] {
        let mut world = World::new();
        world.stage(Mode::Handover, Ramp::default(), &["d1", "d2"], scope);
        let refused = world.verb(START);
        assert_eq!(refused, Err(Rejection::NoLever { migration: MigrationNo(1), members: 2 }));
        world.verb(START_ANYWAY).expect("they may come by themselves");
    }
}

#[test]
fn no_wave_begins_towards_a_place_that_is_being_left() {
    for state in [PlaceState::Draining, PlaceState::Offline] {
        let mut world = World::new();
        world.stage(Mode::CutOver, Ramp::default(), &["d1"], None);
        world.set_state(2, state);
        let refused = world.verb(START);
        assert!(
            matches!(refused, Err(Rejection::Closed { state: found, .. }) if found == state),
            "{refused:?}"
        );
        // Who waits for people stands still where they look.
        world.verb(Verb::Pause).expect("it has not begun");
        world.set_state(2, PlaceState::Cordoned);
        world.verb(Verb::Resume).expect("it was paused");
        world.verb(START).expect("its seats are kept, so that it is no newcomer");
    }
}

#[test]
fn who_resumes_excuses_what_has_failed_by_then() {
    let quarter = SHARE_PARTS / 4;
    let rule = AbortRule { failed_parts: Some(quarter), late: None, rolls_back: false };
    let mut world = World::new();
    let ramp = Ramp { abort: Some(rule), ..Ramp::default() };
    world.stage(Mode::Handover, ramp, &["d1", "d2", "d3"], None);
    world.verb(START_ANYWAY).expect("it may begin");
    assert!(!matches!(world.next(), Next::Abort(..)));
    world.assign("d1", 1, None);
    assert!(matches!(world.next(), Next::Abort(Verb::Pause, _)), "one of three is more than a quarter");
    world.verb(Verb::Pause).expect("it moves");
    world.verb(Verb::Resume).expect("it is paused");
    assert!(!matches!(world.next(), Next::Abort(..)), "it would stop again at once");
    world.assign("d2", 1, None);
    assert!(matches!(world.next(), Next::Abort(Verb::Pause, _)), "another one has failed since");
}

#[test]
fn only_who_fails_on_the_way_counts_against_a_migration() {
    let rule = AbortRule { failed_parts: Some(SHARE_PARTS / 2), late: None, rolls_back: false };
    let ramp = Ramp { abort: Some(rule), ..Ramp::default() };
    let mut world = World::new();
    let canary =
        MigrationSpec { waves: vec![WaveSize::Devices(1), WaveSize::Rest], ..spec(Mode::Handover, ramp) };
    world.stage_in(canary, &[("d1", 0), ("d2", 1), ("d3", 1)], None);
    // One before it begins, and one of a wave that has not begun.
    world.assign("d2", 3, None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.assign("d3", 3, None);
    assert!(!matches!(world.next(), Next::Abort(..)), "its canary is well");
    world.assign("d1", 3, None);
    assert!(matches!(world.next(), Next::Abort(Verb::Pause, _)), "all of its canary has failed");
    assert!(!world.migration().is_ready_for_next_wave(), "nobody has come");
    world.verb(Verb::Pause).expect("it moves");
    world.verb(Verb::Resume).expect("it is paused");
    assert!(world.migration().is_ready_for_next_wave(), "somebody knows of that");
}

#[test]
fn the_next_wave_of_a_cut_over_waits_until_azure_agrees_and_its_end_until_it_is_thought_over() {
    let mut world = World::new();
    let canary = MigrationSpec {
        waves: vec![WaveSize::Devices(1), WaveSize::Rest],
        is_automatic: true,
        ..spec(Mode::CutOver, Ramp::default())
    };
    world.stage_in(canary, &[("d1", 0), ("d2", 1)], None);
    world.verb(START).expect("it may begin");
    assert_eq!(world.next(), Next::Settle, "nobody knows yet how its canary is");
    world.note(MemberEvent::Agreed, &["d1"]);
    assert_eq!(world.next(), Next::Do(Verb::Release(WaveNo(1))));
    world.verb(Verb::Release(WaveNo(1))).expect("it is its turn");
    world.verb(Verb::Settle).expect("all are on their way");
    world.note(MemberEvent::Agreed, &["d2"]);
    assert_eq!(world.next(), Next::Wait, "it can be rolled back");
    world.now.0 += THINKING_SECONDS * 1_000;
    assert_eq!(world.next(), Next::Do(Verb::Complete { stragglers_max: 0 }));
}

#[test]
fn whoever_is_back_at_once_is_so_wherever_it_is_seen() {
    let mut world = World::new();
    world.stage(Mode::Handover, Ramp::default(), &["d1", "d2"], None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.note(MemberEvent::Arrived, &["d1"]);
    world.verb(Verb::RollBack { at_once: true }).expect("it moves");
    assert_eq!(world.next(), Next::ReturnAtOnce);
    world.note(MemberEvent::Returned, &["d1"]);
    // A question that was on its way comes back late.
    world.note(MemberEvent::Arrived, &["d1", "d2"]);
    let fold = Verb::Fold { chunk: ChunkNo(0), leaves_stragglers: false };
    assert_eq!(world.next(), Next::Do(fold.clone()), "all are back");
    world.verb(fold).expect("they are let go");
}

#[test]
fn a_place_without_devices_is_closed_and_nobody_is_waited_for() {
    let mut world = World::new();
    world.assign("d2", 0, None);
    world.assign("d6.", 2, None);
    let selector = Selector { hub: Some(hub(3)), ..Selector::default() };
    let evacuation = MigrationSpec {
        population: Population::Selected(selector),
        cordons_source: true,
        is_automatic: true,
        ..spec(Mode::CutOver, Ramp::default())
    };
    world.accept(Command::CreateMigration(Box::new(evacuation))).expect("there is nothing against it");
    let topology = &world.walk.model.topology;
    assert_eq!(topology.hub_named(&hub(3)).expect("it is there").state, PlaceState::Cordoned);
    assert_eq!(world.migration().head.phase, Phase::Completed);
    let last = world.migration().history.values().last().expect("it has ended");
    assert!(last.reason.contains("no device on `h3.example.net`"), "{}", last.reason);
}

/// A migration that empties a hub at once.
fn evacuation(source: usize, target: usize) -> MigrationSpec {
    let selector = Selector { hub: Some(hub(source)), ..Selector::default() };
    MigrationSpec {
        population: Population::Selected(selector),
        target: Target::Hub(hub(target)),
        cordons_source: true,
        is_automatic: true,
        overcommits: false,
        ..spec(Mode::CutOver, Ramp::default())
    }
}

/// Takes the first members in.
fn stage((source, target): (usize, usize), names: &[&str]) -> Verb {
    let members = names.iter().map(|name| (device(name), WaveNo(0))).collect();
    Verb::Stage(StageChunk { chunk: ChunkNo(0), source: hub(source), target: hub(target), members })
}

/// Two migrations of one hub, the second of which is an evacuation.
#[test]
fn an_evacuation_takes_members_of_other_migrations_along() {
    let rule = AbortRule { failed_parts: Some(0), late: None, rolls_back: true };
    let mut world = World::new();
    let handover = MigrationSpec {
        overcommits: false,
        ..spec(Mode::Handover, Ramp { abort: Some(rule), ..Ramp::default() })
    };
    world.stage_in(handover, &[("d1", 0), ("d2", 0), ("d3", 0)], None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.note(MemberEvent::Told, &["d1", "d2"]);
    world.note(MemberEvent::Arrived, &["d1"]);
    let target = world.walk.model.topology.hub_named(&hub(2)).expect("it is there").no;
    let seats = world.walk.model.hub_seats(target);

    world.accept(Command::CreateMigration(Box::new(evacuation(0, 2)))).expect("there is nothing against it");
    // No seat is free but those that are kept for them.
    let patch = HubPatch { capacity_hard: Some(Some(seats.taken())), ..HubPatch::of(hub(2)) };
    let patches = vec![(Expect::Any, ObjectPatch::Hub(patch))];
    world.accept(Command::Topology(TopologyEdit { patches, ..Default::default() })).expect("it is there");
    world.second(stage((0, 2), &["d2", "d3"])).expect("who is still there goes with it");
    assert_eq!(world.walk.model.hub_seats(target), seats, "in the seats that were kept for them");
    let first = world.migration();
    assert_eq!((first.tally().all(), first.head.outcomes.of(MemberOutcome::ChangedElsewhere)), (1, 2));
    assert!(!matches!(world.next(), Next::Abort(..)), "who has come is not sent back to a hub that is lost");
    let member = world.walk.model.device(&device("d2")).and_then(|row| row.member).expect("a member");
    assert!(member.migration == MigrationNo(2) && member.is_told, "what DPS was told has to be taken back");

    // Nobody takes them from it but a later evacuation.
    let migrations = &world.walk.model.migrations;
    assert!(!migrations.gives_up(&member, MigrationNo(1)) && !migrations.gives_up(&member, MigrationNo(2)));
}

/// What one migration has had DPS told is taken back by the one that took its members, also where that never begins.
#[test]
fn who_is_cancelled_with_what_dps_was_told_goes_back_first() {
    let mut world = World::new();
    world.stage(Mode::Handover, Ramp::default(), &["d1", "d2"], None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.note(MemberEvent::Told, &["d1"]);
    world.accept(Command::CreateMigration(Box::new(evacuation(0, 2)))).expect("there is nothing against it");
    world.second(stage((0, 2), &["d1", "d2"])).expect("both are there");
    world.second(Verb::Cancel).expect("nothing was moved");
    let phase = |world: &World| world.walk.model.migrations.get(MigrationNo(2)).map(|found| found.head.phase);
    assert_eq!(phase(&world), Some(Phase::RollingBack));
    let fold = || Verb::Fold { chunk: ChunkNo(0), leaves_stragglers: false };
    let refused = world.second(fold()).expect_err("DPS still sends one of them to the target");
    assert!(matches!(refused, Rejection::NotReturned { members: 1, .. }), "{refused:?}");
    let epoch = world.walk.model.device(&device("d1")).expect("it is there").epoch;
    let members = vec![(device("d1"), epoch)];
    let untold = MemberNotes { event: MemberEvent::Untold, evidence: EvidenceSource::Dps, members };
    for verb in [Verb::Note(untold), fold(), Verb::Finish] {
        world.second(verb).expect("it has returned");
    }
    assert_eq!(phase(&world), Some(Phase::RolledBack));
    let outcomes = world.walk.model.migrations.get(MigrationNo(2)).expect("it is there").head.outcomes;
    assert_eq!(outcomes.of(MemberOutcome::RolledBack), 2);
}

/// Whoever opens a hub again and has devices sent there, or from there, is not held up by why it was closed once.
#[test]
fn an_evacuation_that_had_ended_says_nothing_to_later_migrations() {
    let mut world = World::new();
    world.assign("d2", 0, None);
    world.assign("d6.", 2, None);
    world.accept(Command::CreateMigration(Box::new(evacuation(3, 2)))).expect("there is nothing against it");
    assert_eq!(world.migration().head.phase, Phase::Completed, "nobody is there");
    world.set_state(3, PlaceState::Active);
    let back = MigrationSpec { target: Target::Hub(hub(3)), ..spec(Mode::Handover, Ramp::default()) };
    world.accept(Command::CreateMigration(Box::new(back))).expect("it is written down");
    world.assign("d1", 0, None);
    world.second(stage((0, 3), &["d1"])).expect("it is open again");
    world.second(Verb::Seal).expect("it has a member");
    world.set_state(3, PlaceState::Cordoned);
    world.second(START_ANYWAY).expect("a cordon keeps newcomers out, and its seats are kept");
    let model = &world.walk.model;
    let second = model.migrations.get(MigrationNo(2)).expect("it is there");
    assert!(model.migrations.dead_end(&model.topology, second).is_none());
}

/// Whoever was cut over to a hub that is then evacuated itself may still be sent to where it was first.
#[test]
fn who_was_moved_and_dps_not_told_yet_is_known_to_be_sent_elsewhere() {
    let mut world = World::new();
    let served = ScopePatch {
        service_host: Some("dps.example".to_owned()),
        linked_hubs: Some(vec![hub(0), hub(2)]),
        ..ScopePatch::of(SCOPES[0].parse().expect("a legal name"))
    };
    let patches = vec![(Expect::Any, ObjectPatch::Scope(served))];
    world.accept(Command::Topology(TopologyEdit { patches, ..Default::default() })).expect("it is there");
    world.stage(Mode::CutOver, Ramp::default(), &["d1", "d2"], Some(SCOPES[0]));
    world.verb(START).expect("DPS can be told of them");
    world.note(MemberEvent::Agreed, &["d1"]);
    world.assign("d3", 2, None);
    world.accept(Command::CreateMigration(Box::new(evacuation(2, 3)))).expect("there is nothing against it");
    world.second(stage((2, 3), &["d1", "d2", "d3"])).expect("all are there");
    let is_told =
        |name| world.walk.model.device(&device(name)).and_then(|row| row.member).expect("a member").is_told;
    assert_eq!(["d1", "d2", "d3"].map(is_told), [false, true, false]);
}

#[test]
fn who_begins_with_a_wave_and_why_is_kept() {
    let mut world = World::new();
    let waves = vec![WaveSize::Devices(1), WaveSize::Rest];
    let canary = MigrationSpec { waves, ..spec(Mode::Handover, Ramp::default()) };
    world.stage_in(canary, &[("d1", 0), ("d2", 1)], None);
    world.verb(START_ANYWAY).expect("it may begin");
    let step = MigrationStep { migration: MigrationNo(1), expected: None, verb: Verb::Release(WaveNo(1)) };
    let mut proposal = anonymous(Command::Migration(step));
    (proposal.actor, proposal.reason) = ("somebody".to_owned(), "the canary is well".to_owned());
    assert!(matches!(world.walk.step(&proposal, world.now), Step::Accepted(_)));
    let last = world.migration().history.values().last().expect("it has begun");
    assert_eq!((last.phase, last.actor.as_str()), (Phase::Moving, "somebody"));
    assert_eq!(last.reason, "wave 1 begins: the canary is well");
}

#[test]
fn what_was_planned_is_sealed_and_nothing_else() {
    let members = |names: &[&str]| Members {
        members: names.len() as u64,
        digest: names.iter().fold(0, |sum, name| digest_of(&device(name)).wrapping_add(sum)),
    };
    for (planned, is_sealed) in [
        (members(&["d2", "d1"]), true),
        (members(&["d1", "d3"]), false),
        (members(&["d1"]), false),
        (Members { members: 1, ..members(&["d1", "d2"]) }, false),
    ] {
        let mut world = World::new();
        let listed = MigrationSpec { planned: Some(planned), ..spec(Mode::CutOver, Ramp::default()) };
        world.accept(Command::CreateMigration(Box::new(listed))).expect("it is written down");
        for (chunk, name) in ["d1", "d2"].into_iter().enumerate() {
            world.assign(name, 0, None);
            let chunk = ChunkNo(u32::try_from(chunk).expect("two"));
            let members = vec![(device(name), WaveNo(0))];
            world
                .verb(Verb::Stage(StageChunk { chunk, source: hub(0), target: hub(2), members }))
                .expect("it is there");
        }
        let sealed = world.verb(Verb::Seal);
        assert_eq!(sealed.is_ok(), is_sealed, "{planned:?}: {sealed:?}");
        assert!(is_sealed || sealed.unwrap_err().to_string().contains("was planned for"));
    }
}

#[test]
fn who_was_not_told_or_only_lately_is_not_late() {
    let rule = AbortRule { failed_parts: None, late: Some((SHARE_PARTS / 2, 80)), rolls_back: false };
    let mut world = World::new();
    let ramp = Ramp { abort: Some(rule), ..Ramp::default() };
    world.stage(Mode::Handover, ramp, &["d0", "d1", "d2", "d3"], None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.now.0 += 200_000;
    assert!(!matches!(world.next(), Next::Abort(..)), "DPS was told of nobody yet");
    world.note(MemberEvent::Told, &["d1"]);
    world.note(MemberEvent::Arrived, &["d1"]);
    world.now.0 += 60_000;
    world.note(MemberEvent::Told, &["d2", "d3"]);
    world.now.0 += 79_000;
    assert!(!matches!(world.next(), Next::Abort(..)), "they were told 79 s ago");
    world.now.0 += 1_000;
    let late = Breach::Late { members: 2, of: 3, seconds: 80 };
    assert_eq!(world.next(), Next::Abort(Verb::Pause, late), "the fourth was not told");
    world.verb(Verb::Pause).expect("it moves");
    world.verb(Verb::Resume).expect("it is paused");
    assert!(!matches!(world.next(), Next::Abort(..)), "whoever resumed it gives them as long again");
}

#[test]
fn a_handover_can_be_held_while_its_last_devices_are_still_being_sent() {
    let rule = AbortRule { failed_parts: None, late: Some((0, 80)), rolls_back: false };
    let ramp = Ramp { abort: Some(rule), ready_parts: SHARE_PARTS / 4, ..Ramp::default() };
    let mut world = World::new();
    world.stage(Mode::Handover, ramp, &["d0", "d1", "d2"], None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.note(MemberEvent::Told, &["d0", "d1"]);
    world.note(MemberEvent::Arrived, &["d0"]);
    world.verb(Verb::Settle).expect("enough have come");
    world.now.0 += 80_000;
    assert!(matches!(world.next(), Next::Abort(Verb::Pause, _)), "nobody was told of the third");
    world.verb(Verb::Pause).expect("one is still to be sent");
    world.verb(Verb::Resume).expect("it is paused");
    assert_eq!(world.next(), Next::Do(Verb::Settle));
    world.verb(Verb::Settle).expect("enough have come");
    world.note(MemberEvent::Told, &["d2"]);
    world.now.0 += 80_000;
    assert_eq!(world.next(), Next::Wait, "there is nothing to hold");
    world.set_state(2, PlaceState::Draining);
    let model = &world.walk.model;
    assert!(model.migrations.dead_end(&model.topology, world.migration()).is_some());
    world.verb(Verb::Pause).expect("two are on their way to where devices are sent away from");
    world.verb(Verb::Complete { stragglers_max: 2 }).expect("it need not move for that");
}

#[test]
fn abort_rules_are_refused_where_they_would_hold_nothing_or_lead_back_to_a_lost_hub() {
    let rule = |rolls_back| AbortRule { failed_parts: Some(500), late: None, rolls_back };
    let ramp = |rolls_back| Ramp { abort: Some(rule(rolls_back)), ..Ramp::default() };
    let waves = vec![WaveSize::Devices(1), WaveSize::Rest];
    for (spec, problem) in [
        (MigrationSpec { ramp: ramp(true), ..evacuation(0, 2) }, Some("may be lost")),
        (spec(Mode::CutOver, ramp(false)), Some("holds nothing")),
        (spec(Mode::CutOver, ramp(true)), None),
        (MigrationSpec { waves, ..spec(Mode::CutOver, ramp(false)) }, None),
    ] {
        let refused = World::new().accept(Command::CreateMigration(Box::new(spec))).err();
        let told = refused.map(|refused| refused.to_string());
        assert_eq!(told.is_some(), problem.is_some(), "{told:?}");
        assert!(problem.is_none_or(|problem| told.unwrap_or_default().contains(problem)), "{problem:?}");
    }
}

#[test]
fn no_route_follows_a_handover_to_a_place_that_is_being_left() {
    let mut world = World::new();
    let key = world.walk.model.topology.routes().next().expect("there is a route").key.clone();
    let with_route = MigrationSpec { routes: vec![key], ..spec(Mode::Handover, Ramp::default()) };
    world.stage_in(with_route, &[("d1", 0)], None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.set_state(2, PlaceState::Draining);
    let complete = || Verb::Complete { stragglers_max: 1 };
    assert!(matches!(world.verb(complete()), Err(Rejection::Closed { .. })));
    world.set_state(2, PlaceState::Active);
    world.verb(complete()).expect("it is open again");
}

#[test]
fn who_was_not_told_after_all_makes_nobody_else_less_late() {
    let rule = AbortRule { failed_parts: None, late: Some((0, 80)), rolls_back: false };
    let mut world = World::new();
    world.stage(Mode::Handover, Ramp { abort: Some(rule), ..Ramp::default() }, &["d1", "d2", "d3"], None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.note(MemberEvent::Told, &["d1"]);
    world.now.0 += 80_000;
    world.note(MemberEvent::Told, &["d2", "d3"]);
    world.note(MemberEvent::Untold, &["d2", "d3"]);
    assert_eq!(
        world.next(),
        Next::Abort(Verb::Pause, Breach::Late { members: 1, of: 1, seconds: 80 }),
        "the write that should have told the others was refused"
    );
}

#[test]
fn a_cut_over_stops_where_too_many_have_not_registered_at_their_target() {
    let rule = AbortRule { failed_parts: None, late: Some((SHARE_PARTS / 2, 80)), rolls_back: true };
    let mut world = World::new();
    world.stage(Mode::CutOver, Ramp { abort: Some(rule), ..Ramp::default() }, &["d1", "d2", "d3"], None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.note(MemberEvent::Told, &["d1", "d2", "d3"]);
    world.now.0 += 79_000;
    assert!(!matches!(world.next(), Next::Abort(..)), "DPS was told of them just now");
    world.now.0 += 1_000;
    let late = Breach::Late { members: 3, of: 3, seconds: 80 };
    assert_eq!(world.next(), Next::Abort(Verb::RollBack { at_once: false }, late));
    world.note(MemberEvent::Agreed, &["d1", "d2"]);
    assert!(!matches!(world.next(), Next::Abort(..)), "one of three is less than half");
}

#[test]
fn who_resumes_gives_as_long_again_however_much_is_remarked_since() {
    let rule = AbortRule { failed_parts: None, late: Some((0, 3_600)), rolls_back: true };
    let mut world = World::new();
    world.stage(Mode::Handover, Ramp { abort: Some(rule), ..Ramp::default() }, &["d1"], None);
    world.verb(START_ANYWAY).expect("it may begin");
    world.note(MemberEvent::Told, &["d1"]);
    let told = world.now;
    let remark = |world: &mut World| world.verb(Verb::Remark).expect("it moves");
    // The first changes are kept for good.
    (0..10).for_each(|_| remark(&mut world));
    world.now = Timestamp(told.0 + 3_000_000);
    world.verb(Verb::Pause).expect("it moves");
    world.verb(Verb::Resume).expect("it is paused");
    let resumed = world.now;
    (0..70).for_each(|_| remark(&mut world));
    let history = &world.migration().history;
    assert_eq!(history.len(), HISTORY_MAX);
    assert!(history.values().any(|change| change.phase == Phase::Paused), "remarks make room for each other");
    world.now = Timestamp(told.0 + 3_700_000);
    assert!(!matches!(world.next(), Next::Abort(..)), "it was resumed ten minutes ago");
    world.now = Timestamp(resumed.0 + 3_700_000);
    assert!(matches!(world.next(), Next::Abort(..)));
}

#[test]
fn a_remark_is_kept_and_changes_no_time() {
    let rule = AbortRule { failed_parts: None, late: Some((0, 10)), rolls_back: false };
    let mut world = World::new();
    world.stage(Mode::Handover, Ramp { abort: Some(rule), ..Ramp::default() }, &["d1"], None);
    assert!(world.verb(Verb::Remark).is_err(), "nothing is on its way");
    world.verb(START_ANYWAY).expect("it may begin");
    world.note(MemberEvent::Told, &["d1"]);
    let began = world.now;
    world.verb(Verb::Remark).expect("it moves");
    let history: Vec<Phase> = world.migration().history.values().map(|change| change.phase).collect();
    assert_eq!(history[history.len() - 2..], [Phase::Moving, Phase::Moving]);
    world.now = Timestamp(began.0 + 9_000);
    assert!(!matches!(world.next(), Next::Abort(..)));
    world.now = Timestamp(began.0 + 10_000);
    assert!(matches!(world.next(), Next::Abort(..)), "late since it began, not since the remark");
}

/// Seats are kept at the source until nobody can return: whoever fills it up meanwhile finds them taken.
#[test]
fn who_returns_finds_its_seat_though_its_source_was_refilled() {
    let mut world = World::new();
    let members = ["r-1", "r-2", "r-3"];
    let spec = MigrationSpec { overcommits: false, ..spec(Mode::CutOver, Ramp::default()) };
    // Room for the three, and for nobody else but two.
    let seats = |world: &World| {
        let no = world.walk.model.topology.hub_named(&hub(0)).expect("it is there").no;
        world.walk.model.hub_seats(no)
    };
    let hard = seats(&world).taken() + 5;
    let patch = |hard| HubPatch {
        capacity_hard: Some(Some(hard)),
        capacity_soft: Some(None),
        ..HubPatch::of(hub(0))
    };
    let stamp =
        StampPatch { capacity_hard: Some(None), ..StampPatch::of(STAMPS[0].parse().expect("a legal name")) };
    let patches =
        vec![(Expect::Any, ObjectPatch::Hub(patch(hard))), (Expect::Any, ObjectPatch::Stamp(stamp))];
    world.accept(Command::Topology(TopologyEdit { patches, ..Default::default() })).expect("they are there");
    world.stage_in(spec, &members.map(|name| (name, 0)), None);
    world.verb(START_ANYWAY).expect("it begins");
    world.try_assign("n-1", 0, None).expect("there is room");
    world.try_assign("n-2", 0, None).expect("there is room");
    assert!(matches!(world.try_assign("n-3", 0, None), Err(Rejection::Full { reserved: 3, .. })));
    world.verb(Verb::RollBack { at_once: false }).expect("there is a seat for each");
    let now = seats(&world);
    assert_eq!((now.devices, now.reserved), (hard, 0));
    let at_home = world.walk.model.topology.hub_named(&hub(0)).map(|hub| hub.no);
    for name in members {
        assert_eq!(world.walk.model.device(&device(name)).expect("it is there").hub, at_home, "{name}");
    }
}

/// A word on a device holds for the epoch at which it was seen.
#[test]
fn what_was_seen_of_a_member_before_it_moved_does_not_move_it_back() {
    let mut world = World::new();
    world.stage(Mode::Handover, Ramp::default(), &["d0"], None);
    let row = |world: &World| world.walk.model.device(&device("d0")).expect("it is there");
    let before = row(&world).epoch;
    world.verb(START_ANYWAY).expect("it begins");
    world.note(MemberEvent::Arrived, &["d0"]);
    world.verb(Verb::RollBack { at_once: false }).expect("it returns as it is seen");
    let there = row(&world);
    let members = vec![(device("d0"), before)];
    let notes = MemberNotes { event: MemberEvent::Returned, evidence: EvidenceSource::Dps, members };
    // It may be refused or pass nobody on.
    let _ = world.verb(Verb::Note(notes));
    assert_eq!(row(&world).hub, there.hub, "an old word has moved it");
}

/// The device registers at the target just before the rollback, and the leader never sees it arrive.
#[test]
fn report_does_not_undo_immediate_rollback() {
    let mut world = World::new();
    let spec = MigrationSpec { target: Target::Hub(hub(1)), ..spec(Mode::Handover, Ramp::default()) };
    world.accept(Command::CreateMigration(Box::new(spec))).unwrap();
    let patch = ScopePatch {
        linked_hubs: Some([hub(0), hub(1)].into()),
        ..ScopePatch::of(SCOPES[0].parse().unwrap())
    };
    let patches = vec![(Expect::Any, ObjectPatch::Scope(patch))];
    world.accept(Command::Topology(TopologyEdit { patches, ..Default::default() })).unwrap();
    let device = device("imported");
    let import = Assign {
        device: device.clone(),
        hub: Some(hub(0)),
        status: None,
        labels: None,
        scope: Some(SCOPES[0].parse().unwrap()),
        registration: None,
        precondition: Precondition::None,
        origin: Origin::Imported,
        evidence: EvidenceSource::Import,
    };
    world.accept(Command::Assign(import)).unwrap();
    let members = vec![(device.clone(), WaveNo(0))];
    let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(1), members };
    for verb in [Verb::Stage(chunk), Verb::Seal, START_ANYWAY] {
        world.verb(verb).unwrap();
    }
    world.note(MemberEvent::Told, &["imported"]);
    let registration =
        RegistrationSeen::Assigned { hub: hub(1), device: device.clone(), updated: Some(world.now) };
    world.verb(Verb::RollBack { at_once: true }).unwrap();
    world.note(MemberEvent::Untold, &["imported"]);
    world.verb(Verb::Fold { chunk: ChunkNo(0), leaves_stragglers: false }).unwrap();
    world.verb(Verb::Finish).unwrap();

    let (topology, mapping) = (&world.walk.model.topology, world.walk.model.device(&device).unwrap());
    let case = Case {
        scope: topology.scope(mapping.scope.unwrap()).unwrap(),
        device: &device,
        mapping: Some(&mapping),
        way: None,
        registration: &registration,
        identity: None,
        why: Why::Report,
        now: world.now,
    };
    let verdict = judge(topology, &case);
    assert!(matches!(&verdict, Verdict::Drift(drift) if drift.class == DriftClass::Pending), "{verdict:?}");
}
