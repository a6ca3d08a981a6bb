//! Hub allocation for registering devices.

mod routes;

use std::assert_matches;

use berth_core::allocation::{Allocation, AllocationError, AllocationRequest, allocate};
use berth_core::migration::{MigrationSpec, Mode, Population, Ramp, Target, WaveSize};
use berth_core::model::Model;
use berth_core::reconcile::DriftClass;
use berth_core::{
    Assign, ChunkNo, Command, DeviceId, EvidenceSource, HubName, HubPatch, Labels, MemberEvent, MemberUpdate,
    MigrationAction, MigrationNo, MigrationStep, ObjectPatch, ObjectPrecondition, Origin, PlaceState,
    Precondition, Registration, Revision, StageChunk, Status, Timestamp, TopologyEdit, View, WaveNo,
};
use berth_tests::strategies::{DEVICES, HUBS, REGISTRATIONS, SCOPES, START_TIME, anonymous, histories};
use proptest::prelude::*;

fn request() -> impl Strategy<Value = AllocationRequest> {
    let hub = || prop::sample::select(&HUBS[..]).prop_map(|name| name.parse::<HubName>().unwrap());
    let id = prop_oneof![prop::sample::select(&REGISTRATIONS[..]), Just("d2"), Just("D4"), Just("new-1"),];
    let device = prop::option::weighted(0.4, prop::sample::select(&DEVICES[..]));
    (
        prop::sample::select(&SCOPES[..]),
        id,
        device,
        prop::collection::vec(hub(), 1..5),
        prop::option::of(hub()),
    )
        .prop_map(|(scope, id, device, linked_hubs, current_hub)| AllocationRequest {
            scope: scope.parse().unwrap(),
            registration: id.parse().unwrap(),
            device: device.map(|id| id.parse().unwrap()),
            linked_hubs,
            current_hub,
            stamp_labels: Labels::default(),
            route: None,
            device_labels: Labels::default(),
            resets_twin: false,
        })
}

/// Replays `history`, then links every scope to the first three hubs.
fn model_after(history: &[(berth_core::Proposal, Timestamp)]) -> Model {
    let mut model = Model::default();
    for (proposal, now) in history {
        let _ = model.propose(proposal, *now);
    }
    let known: Vec<HubName> = model.topology.hubs().map(|hub| hub.name.clone()).take(3).collect();
    let patches = model.topology.scopes().map(|scope| {
        let mut patch = berth_core::ScopePatch::new(scope.name.clone());
        patch.linked_hubs = Some(known.clone());
        (ObjectPrecondition::Any, ObjectPatch::Scope(patch))
    });
    let edit = berth_core::TopologyEdit { patches: patches.collect(), ..Default::default() };
    if !edit.patches.is_empty() {
        model.propose(&anonymous(Command::Topology(edit)), after_history()).unwrap();
    }
    model
}

/// A time after every generated history.
pub(crate) fn after_history() -> Timestamp {
    Timestamp(START_TIME.0 + 1_000_000)
}

/// Computes the hubs that can accept a new device, independently of `allocate`.
fn eligible_hubs(model: &Model, request: &AllocationRequest) -> Vec<HubName> {
    let Some(scope) = model.topology.scope_named(&request.scope) else { return Vec::new() };
    let has_capacity = |hard: Option<u64>, taken: u64| hard.is_none_or(|hard| taken < hard);
    let fits = |name: &&HubName| {
        let Some(hub) = model.topology.hub_named(name) else { return false };
        let stamp = model.topology.stamp(hub.stamp).unwrap();
        scope.linked_hubs.contains(&hub.no)
            && (hub.state, stamp.state) == (PlaceState::Active, PlaceState::Active)
            && has_capacity(hub.capacity.hard, model.hub_seats(hub.no).taken())
            && has_capacity(stamp.capacity.hard, model.stamp_seats(stamp.no).taken())
    };
    request.linked_hubs.iter().filter(fits).cloned().collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_500))]

    /// A known device keeps its hub, a new device gets an eligible hub, and a repeated request returns the
    /// same hub.
    #[test]
    fn allocation_is_valid_and_stable(history in histories(25), request in request()) {
        let mut model = model_after(&history);
        let revision = model.revision;
        match allocate(&model, &request) {
            Ok(Allocation::Existing { device, hub }) => {
                let mapping = model.device(&device).unwrap();
                match &request.current_hub {
                    Some(current) if mapping.status == Status::Disabled => prop_assert_eq!(current, &hub),
                    _ => prop_assert_eq!(mapping.hub, Some(model.topology.hub_named(&hub).unwrap().no)),
                }
                prop_assert!(request.linked_hubs.contains(&hub));
            }
            Ok(Allocation::Place { hub, assign }) => {
                let before = model.device(&assign.device);
                prop_assert!(before.as_ref().is_none_or(|mapping| mapping.hub.is_none() || mapping.is_retired()));
                // A retired device still has its seat at its stored hub, even if that hub is full.
                let stored = before.as_ref().and_then(|mapping| model.topology.hub(mapping.hub?));
                if stored.is_some_and(|stored| stored.name == hub) {
                    prop_assert!(request.linked_hubs.contains(&hub));
                } else {
                    prop_assert!(eligible_hubs(&model, &request).contains(&hub));
                    if let Some(current) = &request.current_hub && eligible_hubs(&model, &request).contains(current) {
                        prop_assert_eq!(current, &hub, "an eligible current hub must be kept");
                    }
                }
                let device = assign.device.clone();
                // The assignment must keep the labels of an existing mapping.
                let written = model.propose(&anonymous(Command::Assign(*assign)), after_history());
                if let Err(rejection) = written {
                    // The limit on case variants is the only rule that `allocate` does not check.
                    prop_assert!(matches!(rejection, berth_core::Rejection::TooManyTwins { .. }), "{rejection}");
                    return Ok(());
                }
                let mapping = model.device(&device).unwrap();
                // The origin names what has set the hub, and a retired device can get its old hub again.
                let kept = before.as_ref().filter(|before| before.hub == mapping.hub);
                let origin = kept.map_or(Origin::Placed, |before| before.origin);
                prop_assert_eq!((mapping.status, mapping.origin), (Status::Enrolling, origin));
                prop_assert_eq!(mapping.evidence.source, EvidenceSource::Hook);
                let scope = model.topology.scope_named(&request.scope).unwrap().no;
                prop_assert_eq!(mapping.scope, Some(scope));
                if let Some(before) = before {
                    prop_assert_eq!((mapping.labels, mapping.epoch), (before.labels, before.epoch.next()));
                } else {
                    prop_assert_eq!(model.registration(scope, &request.registration), Some(device.clone()));
                }
                prop_assert_eq!(allocate(&model, &request), Ok(Allocation::Existing { device, hub }));
            }
            Ok(Allocation::KeepCurrent { device, hub, .. }) => {
                match model.device(&device).and_then(|mapping| model.topology.hub(mapping.hub?)) {
                    Some(own) => prop_assert!(!request.linked_hubs.contains(&own.name)),
                    None => prop_assert!(eligible_hubs(&model, &request).is_empty()),
                }
                prop_assert!(request.linked_hubs.contains(&hub));
                prop_assert_eq!(request.current_hub, Some(hub), "must keep the hub that DPS assigned");
                prop_assert_eq!(model.revision, revision);
            }
            Ok(Allocation::Instruct { step, .. }) => prop_assert!(false, "unexpected migration step: {step:?}"),
            Err(error) => {
                prop_assert_eq!(model.revision, revision);
                let can_stay = request.current_hub.as_ref().is_some_and(|hub| request.linked_hubs.contains(hub));
                let is_about_identity = matches!(error, AllocationError::ScopeUnknown(_) | AllocationError::Duplicate { .. });
                prop_assert!(!can_stay || is_about_identity, "locked out of its current hub: {error}");
                let known = model.topology.scope_named(&request.scope);
                match &error {
                    AllocationError::RouteFull { .. } | AllocationError::RouteUnknown(_) | AllocationError::RouteMalformed => {
                        prop_assert!(request.route.is_some());
                    }
                    AllocationError::ScopeUnknown(_) => prop_assert!(known.is_none()),
                    AllocationError::NoCapacity { .. } | AllocationError::HubsUnknown { .. } => {
                        prop_assert_eq!(eligible_hubs(&model, &request), Vec::<HubName>::new());
                    }
                    AllocationError::HubNotLinked { hub, .. } => prop_assert!(!request.linked_hubs.contains(hub)),
                    AllocationError::Duplicate { device, .. } => {
                        let mapping = model.device(device).unwrap();
                        prop_assert!(mapping.scope.is_some());
                        prop_assert!(
                            mapping.scope != known.map(|scope| scope.no) || request.device.as_ref() != Some(device)
                                || mapping.registration != Registration::None
                        );
                    }
                }
                prop_assert_eq!(
                    error.drift().map(|(_, drift)| drift.class),
                    match &error {
                        AllocationError::HubsUnknown { .. } => Some(DriftClass::HubUnknown),
                        AllocationError::HubNotLinked { .. } => Some(DriftClass::HubNotLinked),
                        AllocationError::Duplicate { .. } => Some(DriftClass::Duplicate),
                        _ => None,
                    }
                );
            }
        }
    }
}

fn request_for(id: &str, device: Option<&str>) -> AllocationRequest {
    AllocationRequest {
        scope: SCOPES[0].parse().unwrap(),
        registration: id.parse().unwrap(),
        device: device.map(|id| id.parse().unwrap()),
        linked_hubs: vec![HUBS[0].parse().unwrap(), HUBS[1].parse().unwrap()],
        current_hub: None,
        stamp_labels: Labels::default(),
        route: None,
        device_labels: Labels::default(),
        resets_twin: false,
    }
}

pub(crate) fn small_model() -> Model {
    let edit = berth_tests::strategies::small_world();
    model_after(&[(anonymous(Command::Topology(edit)), START_TIME)])
}

pub(crate) fn import_device(
    model: &mut Model,
    device: &str,
    hub: Option<&str>,
    scope: Option<&str>,
    registration: Option<&str>,
) {
    let assign = Assign {
        device: device.parse().unwrap(),
        hub: hub.map(|name| name.parse().unwrap()),
        status: None,
        labels: Some(Labels::parse([("ring", "1")]).unwrap()),
        merge_labels: false,
        provenance: None,
        scope: scope.map(|name| name.parse().unwrap()),
        registration: registration.map(|id| id.parse().unwrap()),
        precondition: Precondition::None,
        origin: Origin::Imported,
        evidence: EvidenceSource::Import,
    };
    model.propose(&anonymous(Command::Assign(assign)), after_history()).unwrap();
}

fn existing(device: &str, hub: &str) -> Result<Allocation, AllocationError> {
    Ok(Allocation::Existing { device: device.parse().unwrap(), hub: hub.parse().unwrap() })
}

#[test]
fn only_device_ids_are_case_sensitive() {
    let mut model = small_model();
    import_device(&mut model, "Pump-1", Some(HUBS[1]), Some(SCOPES[0]), None);
    import_device(&mut model, "Valve#2", Some(HUBS[1]), Some(SCOPES[0]), Some("valve-2"));
    assert_eq!(allocate(&model, &request_for("pump-1", None)), existing("Pump-1", HUBS[1]));
    assert_eq!(allocate(&model, &request_for("PUMP-1", Some("Pump-1"))), existing("Pump-1", HUBS[1]));
    assert_eq!(allocate(&model, &request_for("VALVE-2", Some("Valve#2"))), existing("Valve#2", HUBS[1]));
    assert_eq!(allocate(&model, &request_for("Valve-2", None)), existing("Valve#2", HUBS[1]));
    for (id, device) in [
        // The device ID differs in case from the stored one.
        ("pump-1", "pump-1"),
        ("valve-2", "valve#2"),
        // The device has another registration ID.
        ("other", "Pump-1"),
        ("other", "Valve#2"),
    ] {
        let error = allocate(&model, &request_for(id, Some(device))).unwrap_err();
        assert_matches!(error, AllocationError::Duplicate { .. }, "{id} {device}: {error}");
    }
    let other_scope = AllocationRequest { scope: SCOPES[1].parse().unwrap(), ..request_for("Pump-1", None) };
    assert_matches!(allocate(&model, &other_scope), Err(AllocationError::Duplicate { .. }));
    // A case variant with its own registration ID is a new device.
    let Ok(Allocation::Place { assign, .. }) = allocate(&model, &request_for("new", Some("PUMP-1"))) else {
        panic!()
    };
    assert_eq!(assign.device, "PUMP-1".parse::<DeviceId>().unwrap());
    assert_eq!(
        (assign.precondition, assign.registration),
        (Precondition::Absent, Some("new".parse().unwrap()))
    );
}

#[test]
fn unscoped_device_keeps_or_gets_hub() {
    let mut model = small_model();
    import_device(&mut model, "loner", Some(HUBS[1]), None, None);
    import_device(&mut model, "waiting", None, None, None);
    assert_eq!(allocate(&model, &request_for("loner", None)), existing("loner", HUBS[1]));
    let epoch = model.device(&"waiting".parse().unwrap()).unwrap().epoch;
    let Ok(Allocation::Place { assign, .. }) = allocate(&model, &request_for("waiting", None)) else {
        panic!()
    };
    assert_eq!(assign.precondition, Precondition::Epoch(epoch));
    assert_eq!(assign.labels, None, "labels must not change");
    assert!(model.revision > Revision(0));
}

#[test]
fn new_device_keeps_current_hub_unless_full() {
    let mut model = small_model();
    let chosen = |model: &Model, current: &str| {
        let request =
            AllocationRequest { current_hub: Some(current.parse().unwrap()), ..request_for("new", None) };
        match allocate(model, &request) {
            Ok(Allocation::Place { hub, .. }) => hub,
            other => panic!("{other:?}"),
        }
    };
    let (first, second) = (HUBS[0].parse::<HubName>().unwrap(), HUBS[1].parse::<HubName>().unwrap());
    assert_eq!((chosen(&model, HUBS[0]), chosen(&model, HUBS[1])), (first.clone(), second.clone()));
    // An unknown current hub is ignored.
    assert!([&first, &second].contains(&&chosen(&model, "elsewhere.example")));
    for n in 0..5 {
        import_device(&mut model, &format!("d-{n}"), Some(HUBS[0]), None, None);
    }
    assert_eq!(chosen(&model, HUBS[0]), second, "the first hub is full");
}

fn start_handover(model: &mut Model, device: &str, from: &str, to: &str) {
    start_migration(model, Mode::Handover, device, from, to);
}

pub(crate) fn start_migration(model: &mut Model, mode: Mode, device: &str, from: &str, to: &str) {
    let spec = MigrationSpec {
        name: String::new(),
        mode,
        population: Population::Listed,
        target: Target::Hub(to.parse().unwrap()),
        waves: vec![WaveSize::Rest],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: false,
        overcommits: true,
        is_automatic: false,
        ramp: Ramp::default(),
        planned: None,
        is_source_lost: false,
        accepted: Default::default(),
    };
    model.propose(&anonymous(Command::CreateMigration(Box::new(spec))), after_history()).unwrap();
    let members = vec![(device.parse().unwrap(), WaveNo(0))];
    let (source, target) = (from.parse().unwrap(), to.parse().unwrap());
    let staged = MigrationAction::Stage(StageChunk { chunk: ChunkNo(0), source, target, members });
    for action in [staged, MigrationAction::Seal, MigrationAction::Start { accepts_no_lever: true }] {
        apply_action(model, action);
    }
}

pub(crate) fn apply_action(model: &mut Model, action: MigrationAction) {
    let step = MigrationStep { migration: MigrationNo(1), expected: None, action };
    model.propose(&anonymous(Command::Migration(step)), after_history()).unwrap();
}

#[test]
fn paused_member_gets_mapped_hub() {
    let mut model = small_model();
    import_device(&mut model, "pump", Some(HUBS[0]), Some(SCOPES[0]), None);
    start_handover(&mut model, "pump", HUBS[0], HUBS[1]);
    apply_action(&mut model, MigrationAction::Pause);
    assert_eq!(allocate(&model, &request_for("pump", None)), existing("pump", HUBS[0]));
    apply_action(&mut model, MigrationAction::Resume);
    let Ok(Allocation::Instruct { step, .. }) = allocate(&model, &request_for("pump", None)) else {
        panic!()
    };
    model.propose(&anonymous(Command::Migration(*step)), after_history()).unwrap();
    assert_eq!(allocate(&model, &request_for("pump", None)), existing("pump", HUBS[1]));
    // An instructed member can still arrive during a pause.
    apply_action(&mut model, MigrationAction::Pause);
    assert_eq!(allocate(&model, &request_for("pump", None)), existing("pump", HUBS[0]));
    let device: DeviceId = "pump".parse().unwrap();
    let epoch = model.device(&device).unwrap().epoch;
    let (event, evidence) = (MemberEvent::Arrived, EvidenceSource::Dps);
    apply_action(
        &mut model,
        MigrationAction::UpdateMembers(MemberUpdate { event, evidence, members: vec![(device, epoch)] }),
    );
    assert_eq!(allocate(&model, &request_for("pump", None)), existing("pump", HUBS[1]));
}

/// A rollback must know every device that may be at the target.
#[test]
fn member_is_instructed_before_it_gets_target() {
    let mut model = small_model();
    import_device(&mut model, "pump", Some(HUBS[0]), Some(SCOPES[0]), None);
    start_handover(&mut model, "pump", HUBS[0], HUBS[1]);
    let Ok(Allocation::Instruct { step, .. }) = allocate(&model, &request_for("pump", None)) else {
        panic!()
    };
    model.propose(&anonymous(Command::Migration(*step)), after_history()).unwrap();
    assert_eq!(allocate(&model, &request_for("pump", None)), existing("pump", HUBS[1]));
    let tally = model.migrations.get(MigrationNo(1)).unwrap().tally();
    assert_eq!((tally.instructed(), tally.not_returned()), (1, 1));
}

#[test]
fn member_keeps_hub_if_enrollment_lacks_target() {
    let mut model = small_model();
    import_device(&mut model, "pump", Some(HUBS[0]), Some(SCOPES[0]), None);
    start_handover(&mut model, "pump", HUBS[0], HUBS[1]);
    let request =
        AllocationRequest { linked_hubs: vec![HUBS[0].parse().unwrap()], ..request_for("pump", None) };
    let Ok(Allocation::KeepCurrent { hub, drift, .. }) = allocate(&model, &request) else { panic!() };
    assert_eq!((hub, drift.class), (HUBS[0].parse().unwrap(), DriftClass::HubNotLinked));
    assert_eq!(drift.ours.hub, Some(HUBS[1].parse().unwrap()), "the drift must name the target");
    let neither = AllocationRequest { linked_hubs: vec![HUBS[2].parse().unwrap()], ..request };
    assert_matches!(allocate(&model, &neither), Err(AllocationError::HubNotLinked { .. }));
}

/// An error would fail the registration, although the device's current hub works.
#[test]
fn device_keeps_dps_hub_if_mapped_hub_is_not_linked() {
    let mut model = small_model();
    import_device(&mut model, "pump", Some(HUBS[1]), Some(SCOPES[0]), None);
    let pinned_request = |current: Option<&str>| AllocationRequest {
        linked_hubs: vec![HUBS[0].parse().unwrap()],
        current_hub: current.map(|hub| hub.parse().unwrap()),
        ..request_for("pump", None)
    };
    let Ok(Allocation::KeepCurrent { hub, drift, .. }) = allocate(&model, &pinned_request(Some(HUBS[0])))
    else {
        panic!()
    };
    assert_eq!((hub, drift.class), (HUBS[0].parse().unwrap(), DriftClass::HubNotLinked));
    assert_matches!(allocate(&model, &pinned_request(None)), Err(AllocationError::HubNotLinked { .. }));
    // A draining hub is better than none.
    let drain = HubPatch { state: Some(PlaceState::Draining), ..HubPatch::new(HUBS[0].parse().unwrap()) };
    let edit = TopologyEdit {
        patches: vec![(ObjectPrecondition::Any, ObjectPatch::Hub(drain))],
        ..Default::default()
    };
    model.propose(&anonymous(Command::Topology(edit)), after_history()).unwrap();
    let Ok(Allocation::KeepCurrent { hub, .. }) = allocate(&model, &pinned_request(Some(HUBS[0]))) else {
        panic!()
    };
    assert_eq!(hub.as_str(), HUBS[0]);
}
