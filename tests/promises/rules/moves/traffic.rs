//! Traffic Manager steps: they follow the flip, wait for the DNS TTL, and are restored on rollback.
//!
//! A [`TrafficModel`] runs one migration against fake endpoints, with random failures and leader crashes.

use std::assert_matches;
use std::collections::BTreeMap;

use berth_core::migration::{
    EndpointKind, EndpointSetting, Migration, MigrationSpec, Mode, NextStep, Phase, Population, Ramp,
    TRAFFIC_STEPS_MAX, TTL_SECONDS_MAX, Target, TrafficAction, TrafficBaseline, TrafficDue, TrafficEvent,
    TrafficProfile, TrafficStage, TrafficStep, TrafficUpdate, WaveSize, next_step,
};
use berth_core::plan::Planner;
use berth_core::{
    ArmName, ChunkNo, Command, DeviceId, HubName, MigrationAction, MigrationNo, MigrationStep, Rejection,
    StageChunk, Timestamp, WaveNo,
};
use berth_tests::migration_steps::initial_devices;
use berth_tests::strategies::{HUBS, START_TIME, anonymous, small_world};
use proptest::prelude::*;

use crate::rules::support::{CheckedModel, StepResult};

const TTL_SECONDS: u32 = 60;
const MIGRATION: MigrationNo = MigrationNo(1);

fn arm(text: &str) -> ArmName {
    text.parse().unwrap()
}

fn traffic_step(endpoint: &str, weight: Option<u16>, is_enabled: Option<bool>) -> TrafficStep {
    let profile =
        TrafficProfile { subscription: arm("sub"), resource_group: arm("group"), profile: arm("fleet") };
    let change = EndpointSetting { weight, is_enabled };
    TrafficStep { profile, kind: EndpointKind::External, endpoint: arm(endpoint), change }
}

fn hub(at: usize) -> HubName {
    HUBS[at].parse().unwrap()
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
        is_source_lost: false,
        accepted: Default::default(),
    }
}

#[derive(Debug, Clone, Copy)]
enum Event {
    /// Advances the clock by this many seconds.
    Elapse(u64),
    /// The leader performs the next Traffic Manager action.
    RunStep,
    /// Like `RunStep`, but the leader crashes between writing to Azure and recording the result.
    RunStepAndCrash,
    /// The leader records a failure of the due step.
    Fail,
    /// The leader proposes the migration's next action.
    Drive,
    Resume,
    Pause,
    Complete,
    RollBack,
    /// Sets an endpoint's weight outside Berth.
    ExternalChange(usize, u16),
}

fn event(external_changes: bool) -> impl Strategy<Value = Event> {
    let external_weight = if external_changes { 1 } else { 0 };
    prop_oneof![
        2 => (1..90u64).prop_map(Event::Elapse),
        8 => Just(Event::RunStep),
        2 => Just(Event::RunStepAndCrash),
        1 => Just(Event::Fail),
        4 => Just(Event::Drive),
        1 => Just(Event::Resume),
        1 => Just(Event::Pause),
        1 => Just(Event::Complete),
        1 => prop::bool::weighted(0.3).prop_map(|back| if back { Event::RollBack } else { Event::RunStep }),
        external_weight => (0..3usize, 1..9u16).prop_map(|(at, weight)| Event::ExternalChange(at, weight)),
    ]
}

struct TrafficModel {
    checked: CheckedModel,
    now: Timestamp,
    /// The current settings in the simulated Azure.
    endpoints: Vec<EndpointSetting>,
    initial: Vec<EndpointSetting>,
    /// Counts of effective writes and of recorded intents, keyed by `(step, is_rollback)`.
    writes: BTreeMap<(u8, bool), u32>,
    intents: BTreeMap<(u8, bool), u32>,
    crashes: u32,
    has_external_change: bool,
    /// The operator has completed the migration after a failure.
    has_abandoned: bool,
}

impl TrafficModel {
    fn start(traffic: Vec<TrafficStep>) -> Self {
        Self::start_with_mode(Mode::CutOver, traffic)
    }

    fn start_with_mode(mode: Mode, traffic: Vec<TrafficStep>) -> Self {
        let setting = |at: u16| EndpointSetting { weight: Some(5 + at), is_enabled: Some(at != 1) };
        let endpoints: Vec<_> = (0..3).map(setting).collect();
        let mut sim = Self {
            checked: CheckedModel::new(1_000),
            now: START_TIME,
            initial: endpoints.clone(),
            endpoints,
            writes: BTreeMap::new(),
            intents: BTreeMap::new(),
            crashes: 0,
            has_external_change: false,
            has_abandoned: false,
        };
        for command in [Command::Topology(small_world()), initial_devices()] {
            sim.propose(command).unwrap();
        }
        let spec = MigrationSpec { mode, ..spec(traffic) };
        sim.propose(Command::CreateMigration(Box::new(spec))).unwrap();
        let member = |id: &str, wave| (id.parse::<DeviceId>().unwrap(), WaveNo(wave));
        let members = vec![member("d0", 0), member("d3", 1)];
        let chunk = StageChunk { chunk: ChunkNo(0), source: hub(0), target: hub(2), members };
        for action in [
            MigrationAction::Stage(chunk),
            MigrationAction::Seal,
            MigrationAction::Start { accepts_no_lever: mode == Mode::Handover },
        ] {
            sim.act(action).unwrap();
        }
        sim
    }

    fn migration(&self) -> &Migration {
        self.checked.model.migrations.get(MIGRATION).unwrap()
    }

    fn propose(&mut self, command: Command) -> Result<(), Rejection> {
        self.now.0 += 1;
        match self.checked.step(&anonymous(command), self.now) {
            StepResult::Accepted(_) => Ok(()),
            StepResult::Rejected(rejection) => Err(rejection),
            StepResult::Repeated(_) => unreachable!("the proposal has no request ID"),
        }
    }

    /// Proposes an action. If it is accepted, checks that it was not premature.
    fn act(&mut self, action: MigrationAction) -> Result<(), Rejection> {
        let before = self.migration().clone();
        let result = self.propose(Command::Migration(MigrationStep {
            migration: MIGRATION,
            expected: None,
            action: action.clone(),
        }));
        result?;
        let ttl_elapsed = |stage: TrafficStage| {
            before.traffic().filter(|(.., state)| state.stage == stage).all(|(.., state)| {
                let ttl = state.before.unwrap().ttl_seconds;
                self.now.0 >= state.at.0 + u64::from(ttl) * 1_000
            })
        };
        match &action {
            MigrationAction::Settle | MigrationAction::Complete { .. }
                if before.head.phase == Phase::Moving && before.spec.mode == Mode::CutOver =>
            {
                assert!(before.traffic().all(|(.., state)| state.stage == TrafficStage::Done));
                assert!(ttl_elapsed(TrafficStage::Done), "the DNS TTL has not elapsed");
            }
            MigrationAction::Complete { .. } if before.head.phase == Phase::Paused => {
                assert!(before.traffic().any(|(.., state)| !state.error.is_empty()), "no step has failed");
                self.has_abandoned = true;
            }
            MigrationAction::Finish if before.head.phase == Phase::RollingBack => {
                use TrafficStage::{LeftAlone, Returned, Waiting};
                let is_over = |stage| matches!(stage, Waiting | Returned | LeftAlone);
                assert!(before.traffic().all(|(.., state)| is_over(state.stage)));
                assert!(ttl_elapsed(Returned), "the DNS TTL has not elapsed since the restore");
            }
            MigrationAction::Traffic(TrafficUpdate { step, event: TrafficEvent::Intended(_) }) => {
                self.check_order(&before, false);
                *self.intents.entry((*step, false)).or_default() += 1;
            }
            MigrationAction::Traffic(TrafficUpdate { step, event: TrafficEvent::Returning }) => {
                self.check_order(&before, true);
                *self.intents.entry((*step, true)).or_default() += 1;
            }
            _ => {}
        }
        assert!(self.intents.values().all(|count| *count == 1), "one intent per step and direction");
        Ok(())
    }

    /// Checks that endpoints change only after all waves have flipped, or on completion of a handover.
    fn check_order(&self, migration: &Migration, is_rollback: bool) {
        let is_at_target = |flips: u16| flips % 2 == 1;
        if migration.spec.mode == Mode::Handover {
            assert_eq!(
                (migration.head.phase, is_rollback),
                (Phase::Completing, false),
                "a handover changes endpoints only while completing"
            );
            return;
        }
        match is_rollback {
            false => {
                assert_eq!(migration.head.phase, Phase::Moving);
                assert!(
                    migration.waves.iter().all(|wave| is_at_target(wave.state.flips)),
                    "the flip comes first"
                );
            }
            true => {
                assert_eq!(migration.head.phase, Phase::RollingBack);
                assert!(
                    !migration.waves.iter().any(|wave| is_at_target(wave.state.flips)),
                    "the flip comes first"
                );
            }
        }
    }

    /// Performs the due Traffic Manager action. If `crashes` is set, a write is not recorded.
    fn run_step(&mut self, crashes: bool) {
        let migration = self.migration().clone();
        let (at, is_rollback) = match migration.traffic_due(self.now) {
            Some(TrafficDue::Apply(at)) => (at, false),
            Some(TrafficDue::Restore(at)) => (at, true),
            _ => return,
        };
        let (_, step, state) = migration.traffic().nth(at.into()).unwrap();
        let current = &mut self.endpoints[usize::from(at)];
        let next = if is_rollback {
            step.restore_action(&state, current)
        } else {
            step.apply_action(&state, current)
        };
        let event = match next {
            TrafficAction::RecordBaseline => {
                TrafficEvent::Intended(TrafficBaseline { setting: *current, ttl_seconds: TTL_SECONDS })
            }
            TrafficAction::Record(event) => event,
            TrafficAction::Write(setting) => {
                let old = *current;
                current.weight = setting.weight.or(old.weight);
                current.is_enabled = setting.is_enabled.or(old.is_enabled);
                let changes = u32::from(*current != old);
                self.check_order(&migration, is_rollback);
                assert!(state.before.is_some(), "the baseline must be recorded first");
                *self.writes.entry((at, is_rollback)).or_default() += changes;
                if crashes {
                    self.crashes += 1;
                    return;
                }
                if is_rollback { TrafficEvent::Returned } else { TrafficEvent::Done }
            }
        };
        self.act(MigrationAction::Traffic(TrafficUpdate { step: at, event })).unwrap();
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Elapse(seconds) => self.now.0 += seconds * 1_000,
            Event::RunStep => self.run_step(false),
            Event::RunStepAndCrash => self.run_step(true),
            Event::Fail => {
                let due = self.migration().traffic_due(self.now);
                if let Some(TrafficDue::Apply(step) | TrafficDue::Restore(step)) = due {
                    let old = self.migration().head.clone();
                    let event = TrafficEvent::Failed("ARM unavailable".to_owned());
                    self.act(MigrationAction::Traffic(TrafficUpdate { step, event })).unwrap();
                    let new = &self.migration().head;
                    let paused = if old.phase == Phase::Moving { Phase::Paused } else { old.phase };
                    assert_eq!(new.phase, paused, "a failure pauses only a moving migration");
                    let flips = |migration: &Migration| {
                        migration.waves.iter().map(|wave| wave.state.flips).collect::<Vec<_>>()
                    };
                    let flips = flips(self.migration());
                    let parity = u16::from(old.phase == Phase::Moving);
                    assert!(flips.iter().all(|flips| flips % 2 == parity), "a failure must not flip a wave");
                }
            }
            Event::Drive => {
                if let NextStep::Propose(action) = next_step(self.migration(), self.now, 0) {
                    self.act(action).unwrap();
                } else if self.migration().head.released < 2 {
                    let _ = self.act(MigrationAction::Release(WaveNo(1)));
                }
            }
            Event::Resume => drop(self.act(MigrationAction::Resume)),
            Event::Pause => drop(self.act(MigrationAction::Pause)),
            Event::Complete => drop(self.act(MigrationAction::Complete { stragglers_max: u64::MAX })),
            Event::RollBack => drop(self.act(MigrationAction::RollBack { at_once: false })),
            Event::ExternalChange(at, weight) => {
                self.endpoints[at].weight = Some(weight);
                self.has_external_change = true;
            }
        }
    }

    fn run_to_end(&mut self) {
        for _ in 0..200 {
            if self.migration().head.phase.is_terminal() {
                return;
            }
            let operator_event = match (self.migration().head.phase, self.has_external_change) {
                // After an external change, every resume would pause again.
                (Phase::Paused, true) => Event::RollBack,
                (Phase::Paused, false) => Event::Resume,
                (Phase::Settling, _) => Event::Complete,
                _ => Event::RunStep,
            };
            for event in [operator_event, Event::RunStep, Event::Drive, Event::Elapse(30)] {
                self.handle(event);
            }
        }
        panic!("the migration did not end: {:?}", self.migration().head);
    }
}

fn steps() -> Vec<TrafficStep> {
    vec![
        traffic_step("blue", Some(500), None),
        traffic_step("green", Some(7), Some(true)),
        traffic_step("red", None, Some(false)),
    ]
}

fn simulate(events: &[Event]) -> TrafficModel {
    let mut sim = TrafficModel::start(steps());
    for event in events {
        sim.handle(*event);
    }
    sim.run_to_end();
    sim
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, ..ProptestConfig::default() })]

    /// Each endpoint is written at most once per direction, plus once per crash. It ends with the requested
    /// setting, or with the original one after a rollback.
    #[test]
    fn endpoints_switch_after_flip_and_restore_exactly(events in prop::collection::vec(event(false), 0..80)) {
        let sim = simulate(&events);
        for (key, count) in &sim.writes {
            prop_assert!(*count <= 1 + sim.crashes, "{key:?} was written {count} times");
        }
        let migration = sim.migration();
        match migration.head.phase {
            Phase::Completed => {
                for ((at, step, state), current) in migration.traffic().zip(&sim.endpoints) {
                    let is_abandoned = sim.has_abandoned && state.stage == TrafficStage::LeftAlone;
                    prop_assert!(is_abandoned || step.change.is_satisfied_by(current), "step {at} is {current}");
                }
            }
            _ => {
                for ((.., state), (current, initial)) in migration.traffic().zip(sim.endpoints.iter().zip(&sim.initial)) {
                    // The operator abandoned this step with `complete`.
                    let is_abandoned = state.stage == TrafficStage::LeftAlone;
                    prop_assert!(is_abandoned || current == initial, "{current} instead of {initial}");
                }
            }
        }
    }

    #[test]
    fn rollback_keeps_external_changes(events in prop::collection::vec(event(true), 0..80)) {
        let sim = simulate(&events);
        let migration = sim.migration();
        if migration.head.phase == Phase::RolledBack {
            for ((_, step, state), current) in migration.traffic().zip(&sim.endpoints) {
                let Some(before) = state.before else { continue };
                let before = before.setting.masked_by(&step.change);
                if state.stage == TrafficStage::LeftAlone {
                    prop_assert!(!state.error.is_empty(), "an abandoned step has a reason");
                } else if !sim.has_external_change {
                    prop_assert!(before.is_satisfied_by(current));
                }
            }
        }
    }
}

/// Checks the generators' coverage.
#[test]
fn simulations_cover_final_phases_and_stages() {
    use proptest::strategy::ValueTree;
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let mut counts = BTreeMap::<String, u32>::new();
    for _ in 0..200 {
        let events = prop::collection::vec(event(true), 0..80).new_tree(&mut runner).unwrap().current();
        let sim = simulate(&events);
        *counts.entry(sim.migration().head.phase.to_string()).or_default() += 1;
        for (.., state) in sim.migration().traffic() {
            *counts.entry(format!("{:?}", state.stage)).or_default() += 1;
        }
        *counts.entry("crashes".to_owned()).or_default() += sim.crashes;
        for rejection in &sim.checked.rejections {
            let name: String =
                format!("{rejection:?}").chars().take_while(char::is_ascii_alphanumeric).collect();
            *counts.entry(name).or_default() += 1;
        }
    }
    for expected in ["COMPLETED", "ROLLED_BACK", "Done", "Returned", "LeftAlone", "crashes", "TrafficPending"]
    {
        assert!(
            counts.get(expected).copied().unwrap_or(0) >= 5,
            "`{expected}` is rarely generated: {counts:?}"
        );
    }
}

#[test]
fn pending_step_blocks_completion_with_reason() {
    let mut sim = TrafficModel::start(vec![traffic_step("blue", Some(500), None)]);
    sim.run_step(false);
    assert_eq!(sim.intents.len(), 0, "the second wave is not released");
    sim.act(MigrationAction::Release(WaveNo(1))).unwrap();
    let complete = || MigrationAction::Complete { stragglers_max: u64::MAX };
    let message = sim.act(complete()).unwrap_err().to_string();
    assert!(message.contains("endpoint `blue` of profile `fleet` is not switched yet"), "{message}");
    sim.run_step(false);
    sim.run_step(false);
    assert_eq!(sim.endpoints[0].weight, Some(500));
    for action in [complete(), MigrationAction::Settle] {
        let message = sim.act(action).unwrap_err().to_string();
        assert!(message.contains("for 60 s more"), "{message}");
    }
    sim.handle(Event::Elapse(u64::from(TTL_SECONDS)));
    sim.act(complete()).unwrap();
}

#[test]
fn handover_switches_endpoints_on_completion() {
    let mut sim = TrafficModel::start_with_mode(Mode::Handover, steps());
    sim.act(MigrationAction::Release(WaveNo(1))).unwrap();
    sim.run_step(false);
    assert!(sim.intents.is_empty(), "a rollback is still possible");
    let complete = || MigrationAction::Complete { stragglers_max: u64::MAX };
    sim.act(complete()).unwrap();
    (0..4).for_each(|_| sim.run_step(false));
    assert_eq!((sim.endpoints[0].weight, sim.endpoints[1].weight), (Some(500), Some(7)));
    assert!(sim.act(complete()).is_err(), "no step has failed");
    let event = TrafficEvent::Failed("ARM unavailable".to_owned());
    sim.act(MigrationAction::Traffic(TrafficUpdate { step: 2, event })).unwrap();
    assert_eq!(sim.migration().head.phase, Phase::Completing, "a completing migration does not pause");
    while let NextStep::Propose(action) = next_step(sim.migration(), sim.now, 0) {
        sim.act(action).unwrap();
    }
    assert_eq!(
        next_step(sim.migration(), sim.now, 0),
        NextStep::Traffic(TrafficDue::Apply(2)),
        "the step is retried"
    );
    sim.act(complete()).expect("a second `complete` abandons the failed step");
    assert_matches!(next_step(sim.migration(), sim.now, 0), NextStep::Traffic(TrafficDue::WaitUntil(_)));
    assert!(sim.act(MigrationAction::Finish).is_err(), "the DNS TTL has not elapsed");
    sim.handle(Event::Elapse(u64::from(TTL_SECONDS)));
    sim.act(MigrationAction::Finish).unwrap();
    assert_eq!(sim.endpoints[2], sim.initial[2]);
}

fn failed_cut_over() -> TrafficModel {
    let mut sim = TrafficModel::start(steps());
    sim.act(MigrationAction::Release(WaveNo(1))).unwrap();
    sim.handle(Event::Fail);
    sim
}

#[test]
fn abandoning_a_step_of_a_cut_over_checks_stragglers() {
    let mut sim = failed_cut_over();
    let refused = sim.act(MigrationAction::Complete { stragglers_max: 1 });
    assert_matches!(refused, Err(Rejection::Stragglers { stragglers: 2, .. }));
    sim.act(MigrationAction::Complete { stragglers_max: 2 }).unwrap();
    sim.run_to_end();
    assert_eq!(sim.migration().head.phase, Phase::Completed);
    assert!(sim.migration().traffic().all(|(.., state)| state.stage == TrafficStage::LeftAlone));
    assert_eq!(sim.endpoints, sim.initial);
}

#[test]
fn cut_over_abandons_no_step_below_level_9() {
    let mut sim = failed_cut_over();
    sim.checked.model.feature_level = 8;
    let refused = sim.act(MigrationAction::Complete { stragglers_max: 2 });
    assert_matches!(refused, Err(Rejection::WrongPhase { .. }));
}

#[test]
fn only_the_first_write_checks_the_later_endpoints() {
    let mut steps = steps();
    // The first endpoint already has this weight.
    steps[0].change.weight = Some(5);
    steps.push(traffic_step("last", Some(1), None));
    let mut sim = TrafficModel::start(steps.clone());
    sim.act(MigrationAction::Release(WaveNo(1))).unwrap();
    (0..3).for_each(|_| sim.run_step(false));
    assert!(sim.writes.is_empty());
    assert_eq!(sim.migration().traffic_to_check(), steps[2..]);
    (0..2).for_each(|_| sim.run_step(false));
    assert_eq!(sim.writes.len(), 1);
    assert_eq!(sim.migration().traffic_to_check(), []);
}

#[test]
fn failed_restore_does_not_block_other_steps() {
    let mut sim = TrafficModel::start(steps());
    sim.act(MigrationAction::Release(WaveNo(1))).unwrap();
    while sim.migration().traffic().any(|(.., state)| state.stage != TrafficStage::Done) {
        sim.run_step(false);
    }
    sim.act(MigrationAction::RollBack { at_once: false }).unwrap();
    let mut fail = |step| {
        let event = TrafficEvent::Failed("ARM unavailable".to_owned());
        sim.act(MigrationAction::Traffic(TrafficUpdate { step, event })).unwrap();
        sim.migration().traffic_to_restore(&[])
    };
    assert_eq!(fail(2), [1]);
    assert_eq!(fail(1), [0]);
    assert_eq!(fail(0), [2, 1, 0], "all failed steps are retried");
    sim.run_to_end();
    assert_eq!(sim.endpoints, sim.initial);
}

#[test]
fn open_migrations_cannot_share_route() {
    let mut sim = TrafficModel::start(Vec::new());
    let key = sim.checked.model.topology.routes().next().unwrap().key.clone();
    let with_route = || MigrationSpec { routes: vec![key.clone()], ..spec(Vec::new()) };
    sim.propose(Command::CreateMigration(Box::new(with_route()))).unwrap();
    let message = sim.propose(Command::CreateMigration(Box::new(with_route()))).unwrap_err().to_string();
    assert!(message.contains("is used by migration 2"), "{message}");
    let cancel = MigrationStep { migration: MigrationNo(2), expected: None, action: MigrationAction::Cancel };
    sim.propose(Command::Migration(cancel)).unwrap();
    sim.propose(Command::CreateMigration(Box::new(with_route()))).unwrap();
}

#[test]
fn plan_includes_recorded_ttl() {
    let mut sim = TrafficModel::start(vec![traffic_step("blue", Some(500), None)]);
    let plan = |sim: &TrafficModel| {
        let planner = Planner::new(&sim.checked.model, spec(vec![traffic_step("green", Some(7), None)]));
        planner.unwrap().finish(&sim.checked.model)
    };
    let is_unknown = |advice: &berth_core::risk::Risk| advice.text.contains("is not known before");
    let before = plan(&sim);
    assert_eq!((before.traffic[0].ttl_seconds, before.duration_ms), (None, 0));
    assert!(before.advice.iter().any(is_unknown), "{:?}", before.advice);
    sim.act(MigrationAction::Release(WaveNo(1))).unwrap();
    sim.run_step(false);
    let after = plan(&sim);
    assert_eq!((after.traffic[0].ttl_seconds, after.duration_ms), (Some(TTL_SECONDS), 60_000));
    assert!(!after.advice.iter().any(is_unknown), "{:?}", after.advice);
}

#[test]
fn invalid_steps_are_rejected_on_creation() {
    let rejection_message = |spec: MigrationSpec| {
        let mut checked = CheckedModel::new(10);
        checked.step(&anonymous(Command::Topology(small_world())), START_TIME);
        match checked.step(&anonymous(Command::CreateMigration(Box::new(spec))), Timestamp(START_TIME.0 + 1))
        {
            StepResult::Rejected(rejection) => rejection.to_string(),
            other => panic!("{other:?}"),
        }
    };
    let named = |name: &str| traffic_step(name, Some(1), None);
    let same = TrafficStep { endpoint: arm("BLUE"), ..named("blue") };
    let prefix = "g".repeat(85);
    let many: Vec<_> = (0..=TRAFFIC_STEPS_MAX).map(|n| named(&format!("e{n}"))).collect();
    let long: Vec<_> = (0..7).map(|n| named(&format!("{prefix}{n}"))).collect();
    for (traffic, problem) in [
        (vec![traffic_step("blue", None, None)], "changes nothing"),
        (vec![traffic_step("blue", Some(0), None)], "a weight of 0"),
        (vec![traffic_step("blue", Some(1_001), None)], "a weight of 1001"),
        (vec![named("blue"), same], "is named twice"),
        (many, "at most 8"),
        (long, "at most 448"),
    ] {
        let message = rejection_message(spec(traffic));
        assert!(message.contains(problem), "{message}");
    }
    let seven: Vec<_> = (0..7).map(|n| named(&format!("{}{n}", "g".repeat(60)))).collect();
    let mut checked = CheckedModel::new(10);
    checked.step(&anonymous(Command::Topology(small_world())), START_TIME);
    for (at, is_accepted) in [(1, true), (2, false)] {
        let create = Command::CreateMigration(Box::new(spec(seven.clone())));
        let step = checked.step(&anonymous(create), Timestamp(START_TIME.0 + at));
        assert_eq!(
            matches!(step, StepResult::Accepted(_)),
            is_accepted,
            "open migrations cannot share an endpoint: {step:?}"
        );
    }
}

#[test]
fn invalid_traffic_events_are_rejected() {
    let mut sim = TrafficModel::start(vec![traffic_step("blue", Some(500), None)]);
    sim.act(MigrationAction::Release(WaveNo(1))).unwrap();
    let intend = |setting, ttl_seconds| {
        let event = TrafficEvent::Intended(TrafficBaseline { setting, ttl_seconds });
        MigrationAction::Traffic(TrafficUpdate { step: 0, event })
    };
    let (empty, complete) =
        (EndpointSetting::default(), EndpointSetting { weight: Some(5), is_enabled: None });
    for (action, problem) in [
        (intend(empty, 60), "weight or status is unknown"),
        (intend(complete, TTL_SECONDS_MAX + 1), "time to live"),
        (
            MigrationAction::Traffic(TrafficUpdate { step: 9, event: TrafficEvent::Done }),
            "there is no step 9",
        ),
        (MigrationAction::Traffic(TrafficUpdate { step: 0, event: TrafficEvent::Done }), "is not valid in"),
        (
            MigrationAction::Traffic(TrafficUpdate { step: 0, event: TrafficEvent::Failed("x".repeat(193)) }),
            "192 bytes",
        ),
    ] {
        let message = sim.act(action).unwrap_err().to_string();
        assert!(message.contains(problem), "{message}");
    }
    sim.act(intend(complete, TTL_SECONDS_MAX)).unwrap();
}
