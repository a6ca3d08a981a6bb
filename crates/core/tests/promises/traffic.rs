//! Endpoints of Traffic Manager that turn with a population: the directory first, Traffic Manager second, then what DNS
//! answered before is waited out; and what is rolled back is as it was.
//!
//! A [`Play`] is a directory with one migration, endpoints that are somewhere else, and a leader that is replaced, is
//! refused and falls over between any two of its steps.

use std::collections::BTreeMap;

use berth_core::migration::{
    EndpointKind, EndpointSetting, Migration, MigrationSpec, Mode, Next, Phase, Planner, Population, Ramp,
    TRAFFIC_STEPS_MAX, TTL_SECONDS_MAX, Target, TrafficBefore, TrafficDue, TrafficEvent, TrafficMove,
    TrafficNote, TrafficProfile, TrafficStage, TrafficStep, WaveSize, next,
};
use berth_core::{
    ArmName, ChunkNo, Command, DeviceId, HubName, MigrationNo, MigrationStep, Rejection, StageChunk,
    Timestamp, Verb, WaveNo,
};
use proptest::prelude::*;

use crate::intentions::inhabitants;
use crate::strategies::{HUBS, NOW_FIRST, anonymous, small_world};
use crate::support::{Step, Walk};

const TTL_SECONDS: u32 = 60;
const NO: MigrationNo = MigrationNo(1);

fn arm(text: &str) -> ArmName {
    text.parse().expect("a legal name")
}

fn step_of(endpoint: &str, weight: Option<u16>, is_enabled: Option<bool>) -> TrafficStep {
    let profile =
        TrafficProfile { subscription: arm("sub"), resource_group: arm("group"), profile: arm("fleet") };
    let change = EndpointSetting { weight, is_enabled };
    TrafficStep { profile, kind: EndpointKind::External, endpoint: arm(endpoint), change }
}

fn hub(at: usize) -> HubName {
    HUBS[at].parse().expect("a legal name")
}

fn spec(traffic: Vec<TrafficStep>) -> MigrationSpec {
    MigrationSpec {
        name: "some".to_owned(),
        mode: Mode::CutOver,
        population: Population::Listed,
        target: Target::Hub(hub(2)),
        waves: vec![WaveSize::Devices(1), WaveSize::Rest],
        routes: Vec::new(),
        traffic,
        cordons_source: false,
        overcommits: true,
        is_automatic: false,
        ramp: Ramp::default(),
        planned: None,
    }
}

/// What happens next.
#[derive(Debug, Clone, Copy)]
enum Event {
    /// Some seconds pass.
    Pass(u64),
    /// The leader does what comes next of endpoints.
    Turn,
    /// It falls over before what it did is noted, where it writes; another one leads.
    TurnAndFall,
    /// It says that it cannot.
    Fail,
    /// The driver does what comes next of all else.
    Drive,
    /// Somebody says to go on, to pause, to complete it, to roll it back.
    Resume,
    Pause,
    Complete,
    RollBack,
    /// Somebody changes an endpoint behind the leader's back.
    Meddle(usize, u16),
}

fn event(meddles: bool) -> impl Strategy<Value = Event> {
    let meddling = if meddles { 1 } else { 0 };
    prop_oneof![
        2 => (1..90u64).prop_map(Event::Pass),
        8 => Just(Event::Turn),
        2 => Just(Event::TurnAndFall),
        1 => Just(Event::Fail),
        4 => Just(Event::Drive),
        1 => Just(Event::Resume),
        1 => Just(Event::Pause),
        1 => Just(Event::Complete),
        1 => prop::bool::weighted(0.3).prop_map(|back| if back { Event::RollBack } else { Event::Turn }),
        meddling => (0..3usize, 1..9u16).prop_map(|(at, weight)| Event::Meddle(at, weight)),
    ]
}

struct Play {
    walk: Walk,
    now: Timestamp,
    /// What each endpoint is, as ARM would tell.
    found: Vec<EndpointSetting>,
    first: Vec<EndpointSetting>,
    /// Writes that changed something, and notes that one is about to, by step and direction.
    writes: BTreeMap<(u8, bool), u32>,
    intents: BTreeMap<(u8, bool), u32>,
    falls: u32,
    has_meddled: bool,
}

impl Play {
    fn begin(traffic: Vec<TrafficStep>) -> Self {
        Self::begin_as(Mode::CutOver, traffic)
    }

    fn begin_as(mode: Mode, traffic: Vec<TrafficStep>) -> Self {
        let setting = |at: u16| EndpointSetting { weight: Some(5 + at), is_enabled: Some(at != 1) };
        let found: Vec<_> = (0..3).map(setting).collect();
        let mut play = Self {
            walk: Walk::new(1_000),
            now: NOW_FIRST,
            first: found.clone(),
            found,
            writes: BTreeMap::new(),
            intents: BTreeMap::new(),
            falls: 0,
            has_meddled: false,
        };
        for command in [Command::Topology(small_world()), inhabitants()] {
            play.propose(command).expect("the world is as it should be");
        }
        let spec = MigrationSpec { mode, ..spec(traffic) };
        play.propose(Command::CreateMigration(Box::new(spec))).expect("it is written down");
        let member = |id: &str, wave| (id.parse::<DeviceId>().expect("a legal ID"), WaveNo(wave));
        let members = vec![member("d0", 0), member("d3", 1)];
        let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(2), members };
        for verb in [Verb::Stage(chunk), Verb::Seal, Verb::Start { accepts_no_lever: mode == Mode::Handover }]
        {
            play.ask(verb).expect("it goes its way");
        }
        play
    }

    fn migration(&self) -> &Migration {
        self.walk.model.migrations.get(NO).expect("it is there")
    }

    fn propose(&mut self, command: Command) -> Result<(), Rejection> {
        self.now.0 += 1;
        match self.walk.step(&anonymous(command), self.now) {
            Step::Accepted(_) => Ok(()),
            Step::Refused(refused) => Err(refused),
            Step::Repeated(_) => unreachable!("nothing has a request ID"),
        }
    }

    /// Takes the migration a step further, and checks that it was the time for that.
    fn ask(&mut self, verb: Verb) -> Result<(), Rejection> {
        let before = self.migration().clone();
        let result = self.propose(Command::Migration(MigrationStep {
            migration: NO,
            expected: None,
            verb: verb.clone(),
        }));
        result?;
        let waited = |stage: TrafficStage| {
            before.traffic().filter(|(.., state)| state.stage == stage).all(|(.., state)| {
                let ttl = state.before.expect("it is known what was there").ttl_seconds;
                self.now.0 >= state.at.0 + u64::from(ttl) * 1_000
            })
        };
        match &verb {
            Verb::Settle | Verb::Complete { .. }
                if before.head.phase == Phase::Moving && before.spec.mode == Mode::CutOver =>
            {
                assert!(before.traffic().all(|(.., state)| state.stage == TrafficStage::Done));
                assert!(waited(TrafficStage::Done), "DNS may still answer as before");
            }
            Verb::Finish if before.head.phase == Phase::RollingBack => {
                use TrafficStage::{LeftAlone, Returned, Waiting};
                let is_over = |stage| matches!(stage, Waiting | Returned | LeftAlone);
                assert!(before.traffic().all(|(.., state)| is_over(state.stage)));
                assert!(waited(Returned), "DNS may still answer as it did after the flip");
            }
            Verb::Traffic(TrafficNote { step, event: TrafficEvent::Intended(_) }) => {
                self.is_time(&before, false);
                *self.intents.entry((*step, false)).or_default() += 1;
            }
            Verb::Traffic(TrafficNote { step, event: TrafficEvent::Returning }) => {
                self.is_time(&before, true);
                *self.intents.entry((*step, true)).or_default() += 1;
            }
            _ => {}
        }
        assert!(self.intents.values().all(|count| *count == 1), "one note a step and direction");
        Ok(())
    }

    /// Endpoints turn when all members are at the target, and turn back when none is.
    fn is_time(&self, migration: &Migration, is_back: bool) {
        let is_there = |flips: u16| flips % 2 == 1;
        if migration.spec.mode == Mode::Handover {
            assert_eq!(
                (migration.head.phase, is_back),
                (Phase::Completing, false),
                "it cannot be rolled back"
            );
            return;
        }
        match is_back {
            false => {
                assert_eq!(migration.head.phase, Phase::Moving);
                assert!(
                    migration.waves.iter().all(|wave| is_there(wave.state.flips)),
                    "the flip comes first"
                );
            }
            true => {
                assert_eq!(migration.head.phase, Phase::RollingBack);
                assert!(
                    !migration.waves.iter().any(|wave| is_there(wave.state.flips)),
                    "the flip comes first"
                );
            }
        }
    }

    /// What a leader does that finds something to turn; one that falls over does not note what it wrote.
    fn turn(&mut self, falls: bool) {
        let migration = self.migration().clone();
        let (at, is_back) = match migration.traffic_due(self.now) {
            Some(TrafficDue::Turn(at)) => (at, false),
            Some(TrafficDue::Return(at)) => (at, true),
            _ => return,
        };
        let (_, step, state) = migration.traffic().nth(at.into()).expect("the step is there");
        let found = &mut self.found[usize::from(at)];
        let next = if is_back { step.returning(&state, found) } else { step.turning(&state, found) };
        let event = match next {
            TrafficMove::Keep => {
                TrafficEvent::Intended(TrafficBefore { setting: *found, ttl_seconds: TTL_SECONDS })
            }
            TrafficMove::Note(event) => event,
            TrafficMove::Write(setting) => {
                let was = *found;
                found.weight = setting.weight.or(was.weight);
                found.is_enabled = setting.is_enabled.or(was.is_enabled);
                let changes = u32::from(*found != was);
                self.is_time(&migration, is_back);
                assert!(state.before.is_some(), "what was there is noted first");
                *self.writes.entry((at, is_back)).or_default() += changes;
                if falls {
                    self.falls += 1;
                    return;
                }
                if is_back { TrafficEvent::Returned } else { TrafficEvent::Done }
            }
        };
        self.ask(Verb::Traffic(TrafficNote { step: at, event })).expect("what comes next is taken");
    }

    fn happen(&mut self, event: Event) {
        match event {
            Event::Pass(seconds) => self.now.0 += seconds * 1_000,
            Event::Turn => self.turn(false),
            Event::TurnAndFall => self.turn(true),
            Event::Fail => {
                let due = self.migration().traffic_due(self.now);
                if let Some(TrafficDue::Turn(step) | TrafficDue::Return(step)) = due {
                    let was = self.migration().head.clone();
                    let event = TrafficEvent::Failed("ARM is away".to_owned());
                    self.ask(Verb::Traffic(TrafficNote { step, event })).expect("it may be told");
                    let is = &self.migration().head;
                    let paused = if was.phase == Phase::Moving { Phase::Paused } else { was.phase };
                    assert_eq!(is.phase, paused, "it pauses what goes there");
                    let flips = |migration: &Migration| {
                        migration.waves.iter().map(|wave| wave.state.flips).collect::<Vec<_>>()
                    };
                    let flips = flips(self.migration());
                    let odd = u16::from(was.phase == Phase::Moving);
                    assert!(flips.iter().all(|flips| flips % 2 == odd), "and unflips nothing");
                }
            }
            Event::Drive => {
                if let Next::Do(verb) = next(self.migration(), self.now) {
                    self.ask(verb).expect("what comes next is taken");
                } else if self.migration().head.released < 2 {
                    let _ = self.ask(Verb::Release(WaveNo(1)));
                }
            }
            Event::Resume => drop(self.ask(Verb::Resume)),
            Event::Pause => drop(self.ask(Verb::Pause)),
            Event::Complete => drop(self.ask(Verb::Complete { stragglers_max: u64::MAX })),
            Event::RollBack => drop(self.ask(Verb::RollBack { at_once: false })),
            Event::Meddle(at, weight) => {
                self.found[at].weight = Some(weight);
                self.has_meddled = true;
            }
        }
    }

    /// Lets it go on until it has ended.
    fn end(&mut self) {
        for _ in 0..200 {
            if self.migration().head.phase.is_terminal() {
                return;
            }
            let asked = match (self.migration().head.phase, self.has_meddled) {
                // Where somebody has changed an endpoint it is paused over and over.
                (Phase::Paused, true) => Event::RollBack,
                (Phase::Paused, false) => Event::Resume,
                (Phase::Settling, _) => Event::Complete,
                _ => Event::Turn,
            };
            for event in [asked, Event::Turn, Event::Drive, Event::Pass(30)] {
                self.happen(event);
            }
        }
        panic!("it does not end: {:?}", self.migration().head);
    }
}

fn steps() -> Vec<TrafficStep> {
    vec![
        step_of("blue", Some(500), None),
        step_of("green", Some(7), Some(true)),
        step_of("red", None, Some(false)),
    ]
}

fn play(events: &[Event]) -> Play {
    let mut play = Play::begin(steps());
    for event in events {
        play.happen(*event);
    }
    play.end();
    play
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    /// The order holds whatever happens, each endpoint is written once each way, and once more for each leader that fell;
    /// in the end it is what was asked for, or what was before.
    #[test]
    fn endpoints_turn_after_the_flip_and_return_exactly(events in prop::collection::vec(event(false), 0..80)) {
        let play = play(&events);
        for (turning, count) in &play.writes {
            prop_assert!(*count <= 1 + play.falls, "{turning:?} was written {count} times");
        }
        let migration = play.migration();
        match migration.head.phase {
            Phase::Completed => {
                for ((at, step, _), found) in migration.traffic().zip(&play.found) {
                    prop_assert!(step.change.holds_in(found), "step {at} is {found}");
                }
            }
            _ => {
                for ((.., state), (found, first)) in migration.traffic().zip(play.found.iter().zip(&play.first)) {
                    // It was given up, which somebody asked for.
                    let is_given_up = state.stage == TrafficStage::LeftAlone;
                    prop_assert!(is_given_up || found == first, "{found} instead of {first}");
                }
            }
        }
    }

    /// What somebody else makes of an endpoint is never overwritten by a rollback.
    #[test]
    fn what_somebody_changed_is_left_alone(events in prop::collection::vec(event(true), 0..80)) {
        let play = play(&events);
        let migration = play.migration();
        if migration.head.phase == Phase::RolledBack {
            for ((_, step, state), found) in migration.traffic().zip(&play.found) {
                let Some(before) = state.before else { continue };
                let before = before.setting.where_named_by(&step.change);
                if state.stage == TrafficStage::LeftAlone {
                    prop_assert!(!state.trouble.is_empty(), "why is told");
                } else if !play.has_meddled {
                    prop_assert!(before.holds_in(found));
                }
            }
        }
    }
}

/// The plays reach what they are meant to reach.
#[test]
fn plays_meet_every_end_and_stage() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut met = BTreeMap::<String, u32>::new();
    for _ in 0..200 {
        let events =
            prop::collection::vec(event(true), 0..80).new_tree(&mut runner).expect("a play").current();
        let play = play(&events);
        *met.entry(play.migration().head.phase.to_string()).or_default() += 1;
        for (.., state) in play.migration().traffic() {
            *met.entry(format!("{:?}", state.stage)).or_default() += 1;
        }
        *met.entry("falls".to_owned()).or_default() += play.falls;
        for refusal in &play.walk.refused {
            let name: String =
                format!("{refusal:?}").chars().take_while(char::is_ascii_alphanumeric).collect();
            *met.entry(name).or_default() += 1;
        }
    }
    for wanted in ["COMPLETED", "ROLLED_BACK", "Done", "Returned", "LeftAlone", "falls", "TrafficPending"] {
        assert!(met.get(wanted).copied().unwrap_or(0) >= 5, "`{wanted}` is hardly ever met: {met:?}");
    }
}

#[test]
fn a_step_keeps_completion_waiting_and_says_for_what() {
    let mut play = Play::begin(vec![step_of("blue", Some(500), None)]);
    play.turn(false);
    assert_eq!(play.intents.len(), 0, "the second wave is not released");
    play.ask(Verb::Release(WaveNo(1))).expect("it is next");
    let complete = || Verb::Complete { stragglers_max: u64::MAX };
    let told = play.ask(complete()).unwrap_err().to_string();
    assert!(told.contains("endpoint `blue` of profile `fleet` is not turned yet"), "{told}");
    play.turn(false);
    play.turn(false);
    assert_eq!(play.found[0].weight, Some(500));
    for verb in [complete(), Verb::Settle] {
        let told = play.ask(verb).unwrap_err().to_string();
        assert!(told.contains("for 60 s more"), "{told}");
    }
    play.happen(Event::Pass(u64::from(TTL_SECONDS)));
    play.ask(complete()).expect("DNS has forgotten");
}

#[test]
fn endpoints_of_a_handover_turn_when_it_is_completed() {
    let mut play = Play::begin_as(Mode::Handover, steps());
    play.ask(Verb::Release(WaveNo(1))).expect("it is next");
    play.turn(false);
    assert!(play.intents.is_empty(), "its devices may return yet");
    let complete = || Verb::Complete { stragglers_max: u64::MAX };
    play.ask(complete()).expect("nobody waits for the two");
    (0..4).for_each(|_| play.turn(false));
    assert_eq!((play.found[0].weight, play.found[1].weight), (Some(500), Some(7)));
    assert!(play.ask(complete()).is_err(), "nothing stands against it");
    let event = TrafficEvent::Failed("ARM is away".to_owned());
    play.ask(Verb::Traffic(TrafficNote { step: 2, event })).expect("it may be told");
    assert_eq!(play.migration().head.phase, Phase::Completing, "there is nothing to be held");
    while let Next::Do(verb) = next(play.migration(), play.now) {
        play.ask(verb).expect("what comes next is taken");
    }
    assert_eq!(next(play.migration(), play.now), Next::Traffic(TrafficDue::Turn(2)), "it is tried again");
    play.ask(complete()).expect("somebody has given it up");
    assert!(matches!(next(play.migration(), play.now), Next::Traffic(TrafficDue::Until(_))));
    assert!(play.ask(Verb::Finish).is_err(), "DNS may still answer as before");
    play.happen(Event::Pass(u64::from(TTL_SECONDS)));
    play.ask(Verb::Finish).expect("DNS has forgotten");
    assert_eq!(play.found[2], play.first[2]);
}

#[test]
fn an_endpoint_that_cannot_be_turned_back_holds_up_no_other() {
    let mut play = Play::begin(steps());
    play.ask(Verb::Release(WaveNo(1))).expect("it is next");
    while play.migration().traffic().any(|(.., state)| state.stage != TrafficStage::Done) {
        play.turn(false);
    }
    play.ask(Verb::RollBack { at_once: false }).expect("it has not ended");
    let mut fail = |step| {
        let event = TrafficEvent::Failed("ARM is away".to_owned());
        play.ask(Verb::Traffic(TrafficNote { step, event })).expect("it may be told");
        play.migration().traffic_returning()
    };
    assert_eq!(fail(2), [1]);
    assert_eq!(fail(1), [0]);
    assert_eq!(fail(0), [2, 1, 0], "each is tried again");
    play.end();
    assert_eq!(play.found, play.first);
}

#[test]
fn a_route_goes_with_one_migration() {
    let mut play = Play::begin(Vec::new());
    let key = play.walk.model.topology.routes().next().expect("there is a route").key.clone();
    let with_route = || MigrationSpec { routes: vec![key.clone()], ..spec(Vec::new()) };
    play.propose(Command::CreateMigration(Box::new(with_route()))).expect("nobody else turns it");
    let told = play.propose(Command::CreateMigration(Box::new(with_route()))).unwrap_err().to_string();
    assert!(told.contains("goes with migration 2"), "{told}");
    let cancel = MigrationStep { migration: MigrationNo(2), expected: None, verb: Verb::Cancel };
    play.propose(Command::Migration(cancel)).expect("it has not begun");
    play.propose(Command::CreateMigration(Box::new(with_route()))).expect("the other has ended");
}

#[test]
fn a_plan_adds_the_time_to_live_that_a_migration_has_noted() {
    let mut play = Play::begin(vec![step_of("blue", Some(500), None)]);
    let plan = |play: &Play| {
        let planner = Planner::new(&play.walk.model, spec(vec![step_of("green", Some(7), None)]));
        planner.expect("it could be written down").finish(&play.walk.model)
    };
    let is_unknown = |warning: &String| warning.contains("is not known before");
    let before = plan(&play);
    assert_eq!((before.traffic[0].ttl_seconds, before.takes_ms), (None, 0));
    assert!(before.warnings.iter().any(is_unknown), "{:?}", before.warnings);
    play.ask(Verb::Release(WaveNo(1))).expect("it is next");
    play.turn(false);
    let after = plan(&play);
    assert_eq!((after.traffic[0].ttl_seconds, after.takes_ms), (Some(TTL_SECONDS), 60_000));
    assert!(!after.warnings.iter().any(is_unknown), "{:?}", after.warnings);
}

#[test]
fn what_makes_no_sense_is_refused_before_it_is_written_down() {
    let refused = |spec: MigrationSpec| {
        let mut walk = Walk::new(10);
        walk.step(&anonymous(Command::Topology(small_world())), NOW_FIRST);
        match walk.step(&anonymous(Command::CreateMigration(Box::new(spec))), Timestamp(NOW_FIRST.0 + 1)) {
            Step::Refused(refused) => refused.to_string(),
            other => panic!("{other:?}"),
        }
    };
    let named = |name: &str| step_of(name, Some(1), None);
    let same = TrafficStep { endpoint: arm("BLUE"), ..named("blue") };
    let far = "g".repeat(85);
    let many: Vec<_> = (0..=TRAFFIC_STEPS_MAX).map(|n| named(&format!("e{n}"))).collect();
    let long: Vec<_> = (0..7).map(|n| named(&format!("{far}{n}"))).collect();
    for (traffic, problem) in [
        (vec![step_of("blue", None, None)], "changes nothing"),
        (vec![step_of("blue", Some(0), None)], "a weight of 0"),
        (vec![step_of("blue", Some(1_001), None)], "a weight of 1001"),
        (vec![named("blue"), same], "is named twice"),
        (many, "at most 8"),
        (long, "at most 448"),
    ] {
        let told = refused(spec(traffic));
        assert!(told.contains(problem), "{told}");
    }
    let seven: Vec<_> = (0..7).map(|n| named(&format!("{}{n}", "g".repeat(60)))).collect();
    let mut walk = Walk::new(10);
    walk.step(&anonymous(Command::Topology(small_world())), NOW_FIRST);
    for (at, is_taken) in [(1, true), (2, false)] {
        let create = Command::CreateMigration(Box::new(spec(seven.clone())));
        let step = walk.step(&anonymous(create), Timestamp(NOW_FIRST.0 + at));
        assert_eq!(
            matches!(step, Step::Accepted(_)),
            is_taken,
            "no two open migrations turn the same: {step:?}"
        );
    }
}

#[test]
fn an_endpoint_that_could_not_be_turned_back_is_not_turned() {
    let mut play = Play::begin(vec![step_of("blue", Some(500), None)]);
    play.ask(Verb::Release(WaveNo(1))).expect("it is next");
    let intend = |setting, ttl_seconds| {
        let event = TrafficEvent::Intended(TrafficBefore { setting, ttl_seconds });
        Verb::Traffic(TrafficNote { step: 0, event })
    };
    let (bare, whole) = (EndpointSetting::default(), EndpointSetting { weight: Some(5), is_enabled: None });
    for (verb, problem) in [
        (intend(bare, 60), "tells less than is to be changed"),
        (intend(whole, TTL_SECONDS_MAX + 1), "time to live"),
        (Verb::Traffic(TrafficNote { step: 9, event: TrafficEvent::Done }), "there is no step 9"),
        (Verb::Traffic(TrafficNote { step: 0, event: TrafficEvent::Done }), "does not follow"),
        (Verb::Traffic(TrafficNote { step: 0, event: TrafficEvent::Failed("x".repeat(193)) }), "192 bytes"),
    ] {
        let told = play.ask(verb).unwrap_err().to_string();
        assert!(told.contains(problem), "{told}");
    }
    play.ask(intend(whole, TTL_SECONDS_MAX)).expect("a day is waited out");
}
