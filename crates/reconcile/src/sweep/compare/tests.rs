use std::collections::BTreeSet;

use berth_core::model::Model;
use berth_core::reconcile::ObservedIdentity;
use berth_core::{
    Command, Epoch, Evidence, HubName, HubPatch, LabelSetNo, ObjectPatch, ObjectPrecondition, Proposal,
    Registration, Revision, ScopeName, ScopePatch, StampPatch, Timestamp, TopologyEdit,
};

use super::super::names::hash;
use super::*;

/// The device's hub, another hub, and a hub that is not in the topology.
const HUBS: [&str; 3] = ["a.example", "b.example", "stranger.example"];
const SCOPES: [&str; 2] = ["0ne1", "0ne2"];
const NOW: u64 = 1_700_000_000_000;
const STATUSES: &[Status] = Status::ALL;

fn topology() -> Topology {
    let mut model = Model::default();
    let mut patches = vec![ObjectPatch::Stamp(StampPatch::new("s".parse().unwrap()))];
    for name in &HUBS[..2] {
        let mut patch = HubPatch::new(name.parse().unwrap());
        patch.stamp = Some("s".parse().unwrap());
        patches.push(ObjectPatch::Hub(patch));
    }
    patches.extend(SCOPES.map(|name| ObjectPatch::Scope(ScopePatch::new(name.parse().unwrap()))));
    let patches = patches.into_iter().map(|patch| (ObjectPrecondition::Any, patch)).collect();
    let proposal = Proposal {
        request_id: None,
        payload_hash: 0,
        actor: String::new(),
        reason: String::new(),
        command: Command::Topology(TopologyEdit { patches, deletes: Vec::new(), prune: false }),
    };
    model.propose(&proposal, Timestamp(NOW)).unwrap();
    model.topology
}

struct ComparisonBed {
    topology: Topology,
    scope: Scope,
    other: Scope,
    hub: HubNo,
    other_hub: HubNo,
}

impl ComparisonBed {
    fn new() -> Self {
        let topology = topology();
        let scope = |name: &str| topology.scope_named(&name.parse::<ScopeName>().unwrap()).unwrap().clone();
        let hub = |name: &str| topology.hub_named(&name.parse::<HubName>().unwrap()).unwrap().no;
        let [scope, other] = SCOPES.map(scope);
        let (hub, other_hub) = (hub(HUBS[0]), hub(HUBS[1]));
        Self { topology, scope, other, hub, other_hub }
    }

    /// A device on the first hub and in the first scope.
    fn mapping(&self, status: Status) -> Mapping {
        Mapping {
            hub: Some(self.hub),
            status,
            epoch: Epoch(3),
            revision: Revision(3),
            origin: Origin::Imported,
            evidence: Evidence { source: EvidenceSource::Import, at: Timestamp(NOW) },
            scope: Some(self.scope.no),
            registration: Registration::SameAsDevice,
            labels: LabelSetNo::EMPTY,
            member: None,
            mark: None,
        }
    }

    fn registered(&self, state: &ObservedRegistration, mapping: Option<&Mapping>) -> Option<Suspect> {
        compare_registration(&self.topology, &self.scope, &id("d"), state, &device("d"), mapping)
    }

    fn in_other_scope(&self) -> Suspect {
        Suspect::OtherScope(device("d"), id("d"), self.scope.no, None)
    }

    fn enrolled(&self, row: &EnrollmentRow, mapping: Option<&Mapping>) -> Option<Suspect> {
        compare_enrollment(&self.topology, &self.scope, row, mapping)
    }
}

fn device(text: &str) -> DeviceId {
    text.parse().unwrap()
}

fn id(text: &str) -> RegistrationId {
    text.parse().unwrap()
}

fn assigned(hub: &str, device: &str) -> ObservedRegistration {
    ObservedRegistration::Assigned {
        hub: hub.parse().unwrap(),
        device: device.parse().unwrap(),
        updated: None,
    }
}

fn row(is_disabled: bool) -> EnrollmentRow {
    EnrollmentRow {
        registration: id("d"),
        device: device("d"),
        is_disabled,
        policy: Default::default(),
        state: None,
    }
}

/// Registration states that name no hub.
const HUBLESS: [ObservedRegistration; 5] = [
    ObservedRegistration::Assigning,
    ObservedRegistration::Unassigned,
    ObservedRegistration::Failed { updated: None, code: None },
    ObservedRegistration::Disabled,
    ObservedRegistration::NotEnrolled,
];

#[test]
fn disabled_enrollment_of_assigned_device_is_suspect() {
    let fixture = ComparisonBed::new();
    for status in STATUSES {
        let mapping = fixture.mapping(*status);
        let expected = (*status == Status::Assigned).then(|| Suspect::DisabledEnrollment(device("d")));
        assert_eq!(fixture.enrolled(&row(true), Some(&mapping)), expected, "{status:?}");
        assert_eq!(fixture.enrolled(&row(false), Some(&mapping)), None, "{status:?}");
    }
    // The device is in another scope, in no scope, or not in the directory.
    for scope in [Some(fixture.other.no), None] {
        let mapping = Mapping { scope, ..fixture.mapping(Status::Assigned) };
        assert_eq!(fixture.enrolled(&row(true), Some(&mapping)), Some(fixture.in_other_scope()));
    }
    assert_eq!(fixture.enrolled(&row(true), None), None);
}

#[test]
fn enrollment_with_registration_compares_as_registration() {
    let fixture = ComparisonBed::new();
    for state in HUBLESS.into_iter().chain([assigned(HUBS[0], "d"), assigned(HUBS[1], "d")]) {
        let row = EnrollmentRow { state: Some(state.clone()), ..row(true) };
        for mapping in STATUSES.iter().map(|status| Some(fixture.mapping(*status))).chain([None]) {
            let expected = fixture.registered(&state, mapping.as_ref());
            assert_eq!(fixture.enrolled(&row, mapping.as_ref()), expected, "{state:?} {mapping:?}");
        }
    }
}

#[test]
fn unmapped_registration_is_suspect_if_assigned() {
    let fixture = ComparisonBed::new();
    for state in HUBLESS {
        assert_eq!(fixture.registered(&state, None), None, "{state:?}");
    }
    for hub in HUBS {
        let expected = Suspect::Unmapped(device("D-1"), id("d"), fixture.scope.no);
        assert_eq!(
            fixture.registered(&assigned(hub, "D-1"), None),
            Some(expected),
            "uses the device ID from the registration"
        );
    }
}

#[test]
fn registration_that_differs_from_mapping_is_suspect() {
    use Status::{Assigned, Disabled, Enrolling, Failed, Unassigned};
    let fixture = ComparisonBed::new();
    // Each registration state, with the statuses that match it.
    let cases: [(ObservedRegistration, &[Status]); 8] = [
        (assigned(HUBS[0], "d"), &[Assigned, Disabled]),
        (assigned(HUBS[1], "d"), &[]),
        (assigned(HUBS[2], "d"), &[]),
        (ObservedRegistration::Disabled, &[Disabled]),
        (ObservedRegistration::Assigning, &[Enrolling]),
        (ObservedRegistration::Unassigned, &[Unassigned, Enrolling]),
        (ObservedRegistration::Failed { updated: None, code: None }, &[Failed]),
        (ObservedRegistration::NotEnrolled, &[]),
    ];
    for (state, agrees) in cases {
        for status in STATUSES {
            let mapping = fixture.mapping(*status);
            let named = state.assigned_hub(&fixture.topology, &device("d"));
            let expected = (!agrees.contains(status)).then(|| Suspect::Mismatch(device("d"), named));
            assert_eq!(fixture.registered(&state, Some(&mapping)), expected, "{state:?} {status:?}");
            for scope in [Some(fixture.other.no), None] {
                let mapping = Mapping { scope, ..mapping.clone() };
                assert_eq!(
                    fixture.registered(&state, Some(&mapping)),
                    (!HUBLESS.contains(&state)).then(|| fixture.in_other_scope()),
                    "belongs to another scope: {state:?}"
                );
            }
        }
    }
    // An unknown hub does not match a mapping without a hub. The device ID comes from the registration.
    let nowhere = Mapping { hub: None, ..fixture.mapping(Disabled) };
    let suspect = fixture.registered(&assigned(HUBS[2], "D-1"), Some(&nowhere));
    assert_eq!(suspect, Some(Suspect::Mismatch(device("D-1"), None)));
}

#[test]
fn identity_with_other_hub_or_status_is_suspect() {
    let fixture = ComparisonBed::new();
    for identity in [ObservedIdentity::Enabled, ObservedIdentity::Disabled, ObservedIdentity::Marked] {
        let row = IdentityRow { device: device("d"), identity };
        let suspect = Suspect::Identity(fixture.hub, row.clone());
        assert_eq!(compare_identity(fixture.hub, &row, None), Some(suspect.clone()));
        for status in STATUSES {
            for hub in [Some(fixture.other_hub), None] {
                let mapping = Mapping { hub, ..fixture.mapping(*status) };
                assert_eq!(
                    compare_identity(fixture.hub, &row, Some(&mapping)),
                    Some(suspect.clone()),
                    "{status:?}"
                );
            }
            let agrees = match status {
                Status::Assigned => identity != ObservedIdentity::Disabled,
                Status::Disabled => identity == ObservedIdentity::Disabled,
                _ => false,
            };
            let expected = (!agrees).then(|| suspect.clone());
            assert_eq!(
                compare_identity(fixture.hub, &row, Some(&fixture.mapping(*status))),
                expected,
                "{status:?}"
            );
        }
    }
}

fn listed(entries: &[(SweepTarget, &[&str])]) -> ListedNames {
    let hashes =
        |target: SweepTarget, names: &[&str]| names.iter().map(|name| hash(9, target, name)).collect();
    ListedNames::new(9, entries.iter().map(|(target, names)| (*target, hashes(*target, names))))
}

#[test]
fn device_is_expected_under_its_name_at_each_target() {
    let fixture = ComparisonBed::new();
    let (scope, hub) = (SweepTarget::Scope(fixture.scope.no), SweepTarget::Hub(fixture.hub));
    let names =
        |mapping: &Mapping, id: &str| expected_listings(&device(id), mapping).collect::<BTreeSet<_>>();
    let entries =
        |at_dps: &str, at_hub: &str| BTreeSet::from([(scope, at_dps.to_owned()), (hub, at_hub.to_owned())]);
    for status in STATUSES {
        let expected = match status {
            Status::Assigned | Status::Disabled => entries("dev-1", "Dev-1"),
            _ => BTreeSet::new(),
        };
        assert_eq!(names(&fixture.mapping(*status), "Dev-1"), expected, "{status:?}");
    }
    let other = Registration::Explicit(id("Reg-1"));
    let mapping = Mapping { registration: other, ..fixture.mapping(Status::Assigned) };
    assert_eq!(names(&mapping, "d"), entries("reg-1", "d"));
    let hub_only = BTreeSet::from([(hub, "d#1".to_owned())]);
    // An ID that DPS does not allow, no registration ID, and no scope.
    assert_eq!(names(&fixture.mapping(Status::Assigned), "d#1"), hub_only);
    let mapping = Mapping { registration: Registration::None, ..fixture.mapping(Status::Assigned) };
    assert_eq!(names(&mapping, "d#1"), hub_only);
    let mapping = Mapping { scope: None, ..fixture.mapping(Status::Assigned) };
    assert_eq!(names(&mapping, "d#1"), hub_only);
    let mapping = Mapping { hub: None, scope: None, ..fixture.mapping(Status::Disabled) };
    assert_eq!(names(&mapping, "d"), BTreeSet::new());
}

#[test]
fn unlisted_device_is_suspect_only_if_expected() {
    let fixture = ComparisonBed::new();
    let (scope, hub) = (SweepTarget::Scope(fixture.scope.no), SweepTarget::Hub(fixture.hub));
    let both = listed(&[(scope, &["d"]), (hub, &["d"])]);
    let lacking = [
        listed(&[(scope, &[]), (hub, &["d"])]),
        listed(&[(scope, &["d"]), (hub, &[])]),
        listed(&[(scope, &[]), (hub, &[])]),
        listed(&[(hub, &["D", "d-1"])]),
        listed(&[(scope, &["d-1"])]),
    ];
    let elsewhere =
        listed(&[(SweepTarget::Scope(fixture.other.no), &[]), (SweepTarget::Hub(fixture.other_hub), &[])]);
    for status in STATUSES {
        let mapping = fixture.mapping(*status);
        assert_eq!(compare_unlisted(&both, &device("d"), &mapping, NOW), None, "{status:?}");
        assert_eq!(compare_unlisted(&elsewhere, &device("d"), &mapping, NOW), None, "{status:?}");
        for listed in &lacking {
            let is_suspect = matches!(status, Status::Assigned | Status::Disabled);
            let suspect = if listed.lacks(hub, "d") {
                |device| Suspect::Mismatch(device, None)
            } else {
                Suspect::Unlisted
            };
            let expected = is_suspect.then(|| suspect(device("d")));
            assert_eq!(
                compare_unlisted(listed, &device("d"), &mapping, NOW),
                expected,
                "{status:?} {listed:?}"
            );
        }
    }
}

#[test]
fn placement_is_suspect_after_one_day() {
    let fixture = ComparisonBed::new();
    let placed = Mapping {
        origin: Origin::Placed,
        evidence: Evidence { source: EvidenceSource::Hook, at: Timestamp(NOW) },
        ..fixture.mapping(Status::Enrolling)
    };
    let (scope, hub) = (SweepTarget::Scope(fixture.scope.no), SweepTarget::Hub(fixture.hub));
    let (absent, present) = (listed(&[(hub, &[])]), listed(&[(scope, &[]), (hub, &["d"])]));
    let late = NOW + PLACEMENT_TTL_MS + 1;
    let suspect = compare_unlisted(&absent, &device("d"), &placed, late);
    assert_eq!(suspect, Some(Suspect::ExpiredPlacement(device("d"))));
    assert_eq!(compare_unlisted(&absent, &device("d"), &placed, late - 1), None, "not expired yet");
    assert_eq!(compare_unlisted(&present, &device("d"), &placed, late), None);
    assert_eq!(compare_unlisted(&listed(&[]), &device("d"), &placed, late), None, "its hub was not listed");
    assert_eq!(compare_unlisted(&absent, &device("d"), &Mapping { hub: None, ..placed.clone() }, late), None);
    assert!(!is_expired_placement(&placed, NOW - 1), "a clock step backwards must not expire it");
    for other in [
        Mapping { origin: Origin::Adopted, ..placed.clone() },
        Mapping { status: Status::Assigned, ..placed.clone() },
        Mapping { status: Status::Unassigned, ..placed.clone() },
        Mapping {
            evidence: Evidence { source: EvidenceSource::Operator, ..placed.evidence },
            ..placed.clone()
        },
    ] {
        assert!(!is_expired_placement(&other, late), "{other:?}");
    }
    assert_eq!(suspect.unwrap().device(), &device("d"));
}
