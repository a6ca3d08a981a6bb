use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const DEVICES: usize = 4;

/// A revision of the model, which keeps the whole directory each time.
struct Version {
    states: [Option<State>; DEVICES],
    is_selected: bool,
    is_migration: bool,
}

fn random_state(rng: &mut StdRng) -> Option<State> {
    let mut pick = |names: &[&str]| names[rng.random_range(..names.len())].to_owned();
    let (hub, scope, ring) = (pick(&["", "a", "a", "b"]), pick(&["", "", "", "s", "t"]), pick(&["", "1"]));
    let labels = BTreeMap::from_iter((!ring.is_empty()).then(|| ("ring".to_owned(), ring)));
    let registration = if scope.is_empty() { String::new() } else { pick(&["r1", "r2"]) };
    rng.random_ratio(3, 4).then(|| State {
        hub,
        status: rng.random_range(1..3),
        scope,
        labels: labels.into(),
        registration,
    })
}

fn message(state: &Option<State>, revision: usize) -> Option<v1::DeviceState> {
    let State { hub, status, scope, labels, registration } = state.clone()?;
    let (labels, registration_id) = (Rc::unwrap_or_clone(labels), Some(registration));
    Some(v1::DeviceState { hub, status, scope, labels, registration_id, stamp: format!("stamp-{revision}") })
}

fn plan(versions: &[Version], rng: &mut StdRng) -> Plan {
    let mut planner = Planner::default();
    for (revision, pair) in (1..).zip(versions.windows(2)) {
        let events = (0..DEVICES).filter(|no| pair[0].states[*no] != pair[1].states[*no]).map(|no| {
            let [before, after] = [0, 1].map(|side| message(&pair[side].states[no], revision + side));
            v1::DeviceEvent { device_id: no.to_string(), before, after, epoch: 0 }
        });
        let migration = if pair[1].is_migration { "migrations/1" } else { "" }.to_owned();
        let change = v1::Change { migration, ..Default::default() };
        // A stream that breaks inside a revision repeats it.
        for count in [rng.random_range(..DEVICES), DEVICES] {
            planner.add(revision as u64, &change, pair[1].is_selected, events.clone().take(count).collect());
        }
    }
    planner.finish()
}

#[test]
fn plan_matches_a_model_that_keeps_every_revision() {
    let mut causes = BTreeSet::new();
    for seed in 0..1_000 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let states = std::array::from_fn(|_| random_state(rng));
        let mut versions = vec![Version { states, is_selected: false, is_migration: false }];
        for _ in 0..rng.random_range(1..8) {
            let last = versions.last().unwrap().states.clone();
            let states = last.map(|state| if rng.random() { random_state(rng) } else { state });
            let (is_selected, is_migration) = (rng.random_ratio(2, 3), rng.random_ratio(1, 8));
            versions.push(Version { states, is_selected, is_migration });
        }
        let first = plan(&versions, rng);
        let (mut undone, mut unchanged) = (versions.last().unwrap().states.clone(), 0);
        for (no, current) in undone.iter_mut().enumerate() {
            let changes = versions.windows(2).filter(|pair| pair[0].states[no] != pair[1].states[no]);
            let changes: Vec<_> = changes.skip_while(|pair| !pair[1].is_selected).collect();
            let earlier = changes.first().map_or(&*current, |pair| &pair[0].states[no]).clone();
            let is_own = changes.iter().all(|pair| pair[1].is_selected && !pair[1].is_migration);
            // An assignment keeps the hub and the scope if it names none.
            let is_writable = earlier.as_ref().zip(current.as_ref()).is_none_or(|(earlier, current)| {
                (!earlier.hub.is_empty() || current.hub.is_empty())
                    && (!earlier.scope.is_empty() || current.scope.is_empty())
            });
            let step = first.steps.iter().find(|step| step.device == no.to_string());
            let skipped = first.skipped.iter().find(|skipped| skipped.device_id == no.to_string());
            let (differs, may_write) = (earlier != *current, is_own && is_writable);
            assert_eq!(
                (step.is_some(), skipped.is_some()),
                (differs && may_write, differs && !may_write),
                "{seed}"
            );
            unchanged += usize::from(!differs && !changes.is_empty());
            causes.extend(skipped.map(|skipped| skipped.cause));
            if let Some(step) = step {
                assert_eq!(
                    (step.current.as_deref(), step.earlier.as_deref()),
                    (current.as_ref(), earlier.as_ref())
                );
                *current = earlier;
            }
        }
        assert_eq!(first.unchanged, unchanged, "{seed}");

        // The range of a second run may include the first run's writes.
        versions.push(Version { states: undone, is_selected: rng.random(), is_migration: false });
        let unchanged = unchanged + first.steps.len();
        assert_eq!(
            plan(&versions, rng),
            Plan { steps: Vec::new(), skipped: first.skipped, unchanged },
            "{seed}"
        );
    }
    assert_eq!(causes.len(), 4, "{causes:?}");
}

#[test]
fn hubs_and_stamps_limit_the_devices_that_return() {
    use v1::AcceptState::{Active, Cordoned};
    let usage = |(name, stamp, state, headroom): (&str, &str, v1::AcceptState, _)| v1::Usage {
        name: name.into(),
        stamp: stamp.into(),
        state: state.into(),
        headroom,
        ..Default::default()
    };
    let hubs = [("full", "s", Active, Some(0)), ("open", "s", Active, None), ("closed", "s", Cordoned, None)];
    let hubs = hubs.into_iter().chain([
        ("t1", "t", Active, None),
        ("t2", "t", Active, None),
        ("u1", "u", Active, None),
    ]);
    let stamps = [("s", "", Active, None), ("t", "", Active, Some(1)), ("u", "", Cordoned, None)];
    let (hubs, stamps) = (hubs.map(usage).collect(), stamps.map(usage).into());
    let cases = [
        ("open", "full", None),
        ("open", "full", Some(Cause::HubFull)),
        ("full", "", None),
        ("full", "full", None),
        ("closed", "closed", None),
        ("open", "closed", Some(Cause::HubClosed)),
        ("", "u1", Some(Cause::HubClosed)),
        ("open", "gone", Some(Cause::HubDeleted)),
        ("t1", "t2", None),
        ("", "t1", None),
        ("open", "t2", Some(Cause::HubFull)),
    ];
    let state = |hub: &str| (!hub.is_empty()).then(|| Rc::new(State { hub: hub.into(), ..State::default() }));
    let steps = cases.iter().enumerate().map(|(no, (from, to, _))| Step {
        device: no.to_string(),
        current: state(from),
        earlier: state(to),
    });
    let mut plan = Plan { steps: steps.collect(), ..Plan::default() };
    plan.check_hubs(&v1::GetCapacityResponse { hubs, stamps, ..Default::default() });
    for (no, case) in cases.iter().enumerate() {
        let skipped = plan.skipped.iter().find(|skipped| skipped.device_id == no.to_string());
        assert_eq!(skipped.map(|skipped| skipped.cause), case.2, "{case:?}");
    }
}
