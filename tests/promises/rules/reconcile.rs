//! Tests the rules for adopting Azure's state, and that stale responses never undo an assignment.

use std::assert_matches;

use berth_core::migration::{Member, MoveKind};
use berth_core::model::Model;
use berth_core::reconcile::{
    CLOCK_SKEW_MARGIN_MS, Drift, DriftClass, HubFact, HubIdentity, Identities, IdentityStatus, JudgeInput,
    NoHubReason, ObservedIdentity, ObservedRegistration, Twins, Verdict, VerifyTrigger, adopt, judge,
};
use berth_core::{
    Assign, Command, DeviceId, Epoch, Evidence, EvidenceSource, HubName, HubNo, HubPatch, LabelSetNo,
    Mapping, MemberEvent, MigrationNo, ObjectPatch, Origin, Precondition, Registration, RepairRule, Revision,
    Scope, ScopeName, ScopePatch, StampPatch, Status, Timestamp, TopologyEdit, WaveNo,
};
use berth_tests::strategies::anonymous;
use proptest::prelude::*;

/// The mapped hub, two other linked hubs, an unlinked hub and a hub that is not in the topology.
const HUBS: [&str; 5] = ["a.example", "b.example", "c.example", "unlinked.example", "stranger.example"];
const NOW: u64 = 1_700_000_000_000;

fn hub(text: &str) -> HubName {
    text.parse().unwrap()
}

fn setup(repair: RepairRule) -> (Model, Scope) {
    let mut model = Model::default();
    let mut patches = vec![ObjectPatch::Stamp(StampPatch::new("s".parse().unwrap()))];
    for name in &HUBS[..4] {
        let mut patch = HubPatch::new(hub(name));
        patch.stamp = Some("s".parse().unwrap());
        patches.push(ObjectPatch::Hub(patch));
    }
    let name: ScopeName = "0ne1".parse().unwrap();
    let mut patch = ScopePatch::new(name.clone());
    patch.linked_hubs = Some(HUBS[..3].iter().map(|name| hub(name)).collect());
    patch.repair = Some(repair);
    patches.push(ObjectPatch::Scope(patch));
    let patches = patches.into_iter().map(|patch| (berth_core::ObjectPrecondition::Any, patch)).collect();
    let edit = TopologyEdit { patches, deletes: Vec::new(), prune: false };
    model.propose(&anonymous(Command::Topology(edit)), Timestamp(NOW)).unwrap();
    let scope = model.topology.scope_named(&name).unwrap().clone();
    (model, scope)
}

fn any_registration() -> impl Strategy<Value = ObservedRegistration> {
    let at = prop_oneof![
        Just(None),
        (0..240u64).prop_map(|s| Some(Timestamp(NOW - 120_000 + s * 1_000))),
        any::<u64>().prop_map(|ms| Some(Timestamp(ms))),
    ];
    let device = prop_oneof![4 => Just("d"), 1 => Just("D"), 1 => Just("other")];
    prop_oneof![
        6 => (0..HUBS.len(), device, at.clone()).prop_map(|(n, device, updated)| ObservedRegistration::Assigned {
            hub: hub(HUBS[n]),
            device: device.parse().unwrap(),
            updated,
        }),
        1 => Just(ObservedRegistration::Assigning),
        1 => Just(ObservedRegistration::Unassigned),
        1 => Just(ObservedRegistration::Disabled),
        1 => at.prop_map(|updated| ObservedRegistration::Failed { updated, code: None }),
        1 => Just(ObservedRegistration::NotEnrolled),
    ]
}

/// Generates the identities at the linked hubs. Some have not been read.
fn any_identities() -> impl Strategy<Value = Identities> {
    let (_, scope) = setup(RepairRule::Adopt);
    let identity = prop_oneof![
        2 => Just(ObservedIdentity::Enabled),
        2 => Just(ObservedIdentity::Disabled),
        4 => Just(ObservedIdentity::Missing),
        1 => Just(ObservedIdentity::Unknown),
    ];
    prop::collection::vec(prop::option::weighted(0.8, identity), 3).prop_map(move |identities| {
        let read =
            scope.linked_hubs.iter().zip(identities).filter_map(|(hub, identity)| Some((*hub, identity?)));
        read.collect()
    })
}

/// Returns the hub that the registries show if DPS names none: the only one that has the identity.
/// Returns a twin without activity for each identity. The other hubs are exempt.
fn twins(identities: &Identities) -> Twins {
    let idle = HubIdentity { is_connected: false, last_active: None, status: IdentityStatus::Enabled };
    let fact = |hub| match identities.get(&hub) {
        Some(ObservedIdentity::Missing) => HubFact::Lacks,
        None | Some(ObservedIdentity::Unknown) => HubFact::Exempt,
        Some(_) => HubFact::Has(idle),
    };
    (0..).map(HubNo).take(HUBS.len() + 1).map(|hub| (hub, fact(hub))).collect()
}

fn located_hub(registration: &ObservedRegistration, identities: &Identities) -> Option<HubNo> {
    if matches!(registration, ObservedRegistration::Assigned { .. } | ObservedRegistration::Assigning) {
        return None;
    }
    let missing = identities.values().filter(|identity| **identity == ObservedIdentity::Missing).count();
    let found = identities.iter().find(|(_, identity)| identity.status().is_some());
    if missing == 2 { found.map(|(hub, _)| *hub) } else { None }
}

/// A device that the hook has placed becomes `ASSIGNED` only when Azure confirms it, so it can then be retired.
fn has_lost_confirmed_identity(mapping: &Mapping, identities: &Identities) -> bool {
    mapping.evidence.source != EvidenceSource::Operator
        && identities.get(&mapping.hub.unwrap()) == Some(&ObservedIdentity::Missing)
}

fn any_trigger() -> impl Strategy<Value = VerifyTrigger> {
    prop::sample::select(
        &[VerifyTrigger::Report, VerifyTrigger::Lookup, VerifyTrigger::Background, VerifyTrigger::Poll][..],
    )
}

fn named_hub(model: &Model, name: &HubName) -> Option<HubNo> {
    model.topology.hub_named(name).map(|hub| hub.no)
}

/// Generates a mapping on hub `a` or without a hub.
fn mapping(model: &Model) -> impl Strategy<Value = Mapping> + use<> {
    let own = model.topology.hub_named(&hub(HUBS[0])).unwrap().no;
    let scope = model.topology.scopes().next().unwrap().no;
    let statuses = prop::sample::select(Status::ALL);
    let sources = prop::sample::select(EvidenceSource::ALL);
    (prop::bool::weighted(0.8), statuses, sources, 0..121u64, 1..50u64).prop_map(
        move |(has_hub, status, source, seconds_ago, epoch)| Mapping {
            hub: has_hub.then_some(own),
            status: if has_hub || status != Status::Assigned { status } else { Status::Unassigned },
            epoch: Epoch(epoch),
            revision: Revision(epoch),
            origin: Origin::Placed,
            evidence: Evidence { source, at: Timestamp(NOW - seconds_ago * 1_000) },
            scope: Some(scope),
            registration: Registration::SameAsDevice,
            labels: LabelSetNo::EMPTY,
            member: None,
            mark: None,
        },
    )
}

/// The adoption rule as a table, for a mapped device that DPS reports as assigned.
///
/// `own`, `linked` and `known` describe the hub that DPS reports. The DPS record is `gap_s` seconds newer
/// than the mapping and `ahead_s` seconds ahead of the leader's clock.
fn expected_verdict(
    own: bool,
    linked: bool,
    known: bool,
    same_device: bool,
    copied_from_azure: bool,
    gap_s: Option<i64>,
    ahead_s: i64,
) -> &'static str {
    match (same_device, known, own, linked, copied_from_azure, gap_s) {
        (false, ..) => "DUPLICATE",
        (_, false, ..) => "HUB_UNKNOWN",
        (_, _, true, ..) => "ask",
        (_, _, _, false, ..) => "HUB_NOT_LINKED",
        (_, _, _, _, true, _) => "adopt",
        (_, _, _, _, false, Some(gap)) if gap > 60 && ahead_s <= 60 => "adopt",
        _ => "PENDING",
    }
}

fn verdict_name(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::Confirmed => "confirmed",
        Verdict::QueryIdentity(_) | Verdict::QueryTwin(_) => "ask",
        Verdict::Write(_) => "adopt",
        Verdict::Absent(_) => "absent",
        Verdict::Moved(_) => "moved",
        Verdict::Drift(drift) => drift.class.name(),
        Verdict::Negative { .. } => "negative",
    }
}

proptest! {
    #[test]
    fn adoption_matches_decision_table(
        at in 0..HUBS.len(),
        same_device: bool,
        source in prop::sample::select(EvidenceSource::ALL),
        changed_s_ago in 0..400i64,
        updated_s_ago in prop::option::of(-200..400i64),
        enforce: bool,
    ) {
        let (model, scope) = setup(if enforce { RepairRule::Enforce } else { RepairRule::Adopt });
        let seconds_ago = |seconds: i64| Timestamp(NOW.saturating_add_signed(-seconds * 1_000));
        let device: DeviceId = "d".parse().unwrap();
        let mapping = Mapping {
            hub: Some(model.topology.hub_named(&hub(HUBS[0])).unwrap().no),
            status: Status::Assigned,
            epoch: Epoch(7),
            revision: Revision(7),
            origin: Origin::Placed,
            evidence: Evidence { source, at: seconds_ago(changed_s_ago) },
            scope: Some(scope.no),
            registration: Registration::SameAsDevice,
            labels: LabelSetNo::EMPTY,
            member: None,
            mark: None,
        };
        let registration = ObservedRegistration::Assigned {
            hub: hub(HUBS[at]),
            device: if same_device { device.clone() } else { "e".parse().unwrap() },
            updated: updated_s_ago.map(seconds_ago),
        };
        let input = JudgeInput {
            absent_ms: 0,
            scope: &scope,
            device: &device,
            mapping: Some(&mapping),
            move_kind: None,
            registration: &registration,
            identities: &Identities::new(),
            twins: &twins(&Identities::new()),
            trigger: VerifyTrigger::Report,
            now: Timestamp(NOW),
        };
        let copied_from_azure = matches!(source, EvidenceSource::Import | EvidenceSource::Dps);
        let gap = updated_s_ago.map(|updated| changed_s_ago - updated);
        let ahead = updated_s_ago.map_or(0, |updated| -updated);
        let expected = expected_verdict(at == 0, at < 3, at < 4, same_device, copied_from_azure, gap, ahead);
        let expected = if enforce && expected == "adopt" { "WRONG_HUB" } else { expected };
        let verdict = judge(&model.topology, &input);
        prop_assert_eq!(verdict_name(&verdict), expected, "{:?}", verdict);
        if let Verdict::Write(assign) = verdict {
            prop_assert_eq!(assign.precondition, Precondition::Epoch(Epoch(7)));
            prop_assert_eq!(assign.hub, Some(hub(HUBS[at])));
            prop_assert_eq!((assign.origin, assign.evidence), (Origin::Adopted, EvidenceSource::Dps));
        }
    }

    #[test]
    fn stale_response_does_not_undo_assignment(
        registration in any_registration(),
        identities in any_identities(),
        trigger in any_trigger(),
        source in prop::sample::select(&[EvidenceSource::Operator, EvidenceSource::Hook, EvidenceSource::Gateway][..]),
    ) {
        let (model, scope) = setup(RepairRule::Adopt);
        let device: DeviceId = "d".parse().unwrap();
        let changed = Timestamp(NOW - 1_000);
        let mapping = Mapping {
            hub: Some(model.topology.hub_named(&hub(HUBS[0])).unwrap().no),
            status: Status::Assigned,
            epoch: Epoch(3),
            revision: Revision(3),
            origin: Origin::Placed,
            evidence: Evidence { source, at: changed },
            scope: Some(scope.no),
            registration: Registration::SameAsDevice,
            labels: LabelSetNo::EMPTY,
            member: None,
            mark: None,
        };
        let older = match &registration {
            ObservedRegistration::Assigned { updated, .. } | ObservedRegistration::Failed { updated, .. } => {
                updated.is_none_or(|at| at.0 <= changed.0 + CLOCK_SKEW_MARGIN_MS)
            }
            _ => true,
        };
        prop_assume!(older && located_hub(&registration, &identities).is_none());
        prop_assume!(!has_lost_confirmed_identity(&mapping, &identities));
        let input = JudgeInput {
            absent_ms: 0,
            scope: &scope, device: &device, mapping: Some(&mapping), move_kind: None, registration: &registration, identities: &identities, twins: &twins(&identities), trigger,
            now: Timestamp(NOW),
        };
        if let Verdict::Write(assign) = judge(&model.topology, &input) {
            prop_assert_eq!(assign.hub, None, "{:?} moved a fresh assignment", registration);
            prop_assert_eq!(assign.status, Some(Status::Disabled), "a stale DPS response changed the status");
        }
    }

    #[test]
    fn stale_response_sequence_does_not_undo_assignment(
        responses in prop::collection::vec((any_registration(), any_identities(), any_trigger(), 0..400_000u64), 1..20),
        source in prop::sample::select(&[EvidenceSource::Operator, EvidenceSource::Hook][..]),
        was_adopted: bool,
    ) {
        let (mut model, scope) = setup(RepairRule::Adopt);
        let device: DeviceId = "d".parse().unwrap();
        let assign = |named: &str, evidence| Assign {
            device: device.clone(),
            hub: Some(hub(named)),
            status: Some(Status::Assigned),
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: Some(scope.name.clone()),
            registration: None,
            precondition: Precondition::None,
            origin: Origin::Placed,
            evidence,
        };
        let mut now = NOW;
        if was_adopted {
            let earlier = assign(HUBS[1], EvidenceSource::Dps);
            model.propose(&anonymous(Command::Assign(earlier)), Timestamp(NOW - 5_000)).unwrap();
        }
        model.propose(&anonymous(Command::Assign(assign(HUBS[0], source))), Timestamp(now)).unwrap();
        let assigned = model.devices[&device].clone();
        for (mut registration, identities, trigger, elapsed_ms) in responses {
            now += elapsed_ms;
            // A registry is never stale.
            if located_hub(&registration, &identities).is_some() || has_lost_confirmed_identity(&assigned, &identities) {
                continue;
            }
            if let ObservedRegistration::Assigned { updated, .. } | ObservedRegistration::Failed { updated, .. } = &mut registration {
                *updated = updated.map(|at| Timestamp(at.0.min(NOW + CLOCK_SKEW_MARGIN_MS)));
            }
            let before = model.devices[&device].clone();
            let input = JudgeInput {
                absent_ms: 0,
                scope: &scope, device: &device, mapping: Some(&before), move_kind: None, registration: &registration, identities: &identities, twins: &twins(&identities), trigger,
                now: Timestamp(now),
            };
            if let Verdict::Write(assign) = judge(&model.topology, &input) {
                model.propose(&anonymous(Command::Assign(*assign)), Timestamp(now)).unwrap();
            }
            let after = &model.devices[&device];
            prop_assert_eq!(after.hub, assigned.hub, "{:?} moved it", registration);
            prop_assert_eq!((after.evidence, after.origin), (assigned.evidence, assigned.origin));
            prop_assert!(matches!(after.status, Status::Assigned | Status::Disabled), "{:?}", after.status);
        }
    }

    #[test]
    fn observed_status_change_keeps_evidence(
        start in mapping(&setup(RepairRule::Adopt).0),
        status in prop::sample::select(Status::ALL),
        evidence in prop::sample::select(EvidenceSource::ALL),
    ) {
        let (mut model, scope) = setup(RepairRule::Adopt);
        let device: DeviceId = "d".parse().unwrap();
        let assign = |status, origin, evidence| Assign {
            device: device.clone(),
            hub: start.hub.map(|_| hub(HUBS[0])),
            status: Some(status),
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: Some(scope.name.clone()),
            registration: None,
            precondition: Precondition::None,
            origin,
            evidence,
        };
        let first = assign(start.status, start.origin, start.evidence.source);
        model.propose(&anonymous(Command::Assign(first)), Timestamp(NOW)).unwrap();
        let later = NOW + 3_600_000;
        let second = assign(status, Origin::Adopted, evidence);
        let result = model.propose(&anonymous(Command::Assign(second)), Timestamp(later));
        let after = &model.devices[&device];
        let retires = (status, evidence) == (Status::Unassigned, EvidenceSource::Dps);
        let is_unchanged = result.is_err() || status == start.status || (evidence.is_observer() && !retires);
        let (origin, source, at) = match is_unchanged {
            true => (start.origin, start.evidence.source, NOW),
            false => (Origin::Adopted, evidence, later),
        };
        prop_assert_eq!((after.origin, after.evidence), (origin, Evidence { source, at: Timestamp(at) }));
    }

    #[test]
    fn writes_increment_epoch_and_use_reported_hub(
        responses in prop::collection::vec((any_registration(), any_identities(), any_trigger(), 0..90_000u64), 1..20),
        start in mapping(&setup(RepairRule::Adopt).0),
    ) {
        let (mut model, scope) = setup(RepairRule::Adopt);
        let device: DeviceId = "d".parse().unwrap();
        let first = Assign {
            device: device.clone(),
            hub: start.hub.map(|_| hub(HUBS[0])),
            status: Some(start.status),
            labels: None,
            merge_labels: false,
            provenance: None,
            scope: Some(scope.name.clone()),
            registration: None,
            precondition: Precondition::Absent,
            origin: start.origin,
            evidence: start.evidence.source,
        };
        let mut now = NOW;
        model.propose(&anonymous(Command::Assign(first)), Timestamp(now)).unwrap();
        for (registration, identities, trigger, elapsed_ms) in responses {
            now += elapsed_ms;
            let before = model.devices[&device].clone();
            let input = JudgeInput {
                absent_ms: 0,
                scope: &scope, device: &device, mapping: Some(&before), move_kind: None, registration: &registration, identities: &identities, twins: &twins(&identities), trigger,
                now: Timestamp(now),
            };
            let verdict = judge(&model.topology, &input);
            if let Verdict::Write(assign) = &verdict {
                prop_assert_eq!(assign.precondition, Precondition::Epoch(before.epoch));
                model.propose(&anonymous(Command::Assign((**assign).clone())), Timestamp(now)).unwrap();
            }
            let after = &model.devices[&device];
            let wrote = matches!(verdict, Verdict::Write(_));
            prop_assert_eq!(after.epoch.0, before.epoch.0 + u64::from(wrote), "{:?}", verdict);
            if after.hub != before.hub && after.hub != located_hub(&registration, &identities) {
                let named = after.hub.and_then(|no| model.topology.hub(no)).map(|hub| hub.name.clone());
                let ObservedRegistration::Assigned { hub, device: named_device, .. } = &registration else {
                    panic!("{registration:?} moved the device")
                };
                prop_assert_eq!(named.as_ref(), Some(hub));
                prop_assert_eq!(named_device, &device, "a response for another device moved this one");
            }
        }
    }

    /// Only the migration moves a member between its source and target.
    #[test]
    fn member_is_reassigned_only_to_third_hub(
        base in mapping(&setup(RepairRule::Adopt).0),
        registration in any_registration(),
        identities in any_identities(),
        trigger in any_trigger(),
        is_at_target: bool,
        move_kind in prop::sample::select(&[MoveKind::CutOver, MoveKind::Handover, MoveKind::Return][..]),
        enforce: bool,
    ) {
        let (model, scope) = setup(if enforce { RepairRule::Enforce } else { RepairRule::Adopt });
        let no = |at: usize| model.topology.hub_named(&hub(HUBS[at])).unwrap().no;
        let (source, target) = if is_at_target { (no(1), no(0)) } else { (no(0), no(1)) };
        let member = Member {
            migration: MigrationNo(1),
            wave: WaveNo(0),
            source,
            target,
            flips_seen: 0,
            is_instructed: false,
            is_settled: false,
            came_online: false,
            is_retired: false,
            source_origin: Origin::Imported,
        };
        let device: DeviceId = "d".parse().unwrap();
        let moving = Mapping { hub: Some(no(0)), member: Some(member), ..base.clone() };
        let non_member = Mapping { member: None, ..moving.clone() };
        let twins = twins(&identities);
        let input = |mapping| JudgeInput {
            absent_ms: 0,
            scope: &scope,
            device: &device,
            mapping: Some(mapping),
            move_kind: Some(move_kind),
            registration: &registration,
            identities: &identities,
            twins: &twins,
            trigger,
            now: Timestamp(NOW),
        };
        let verdict = judge(&model.topology, &input(&moving));
        let non_member_verdict = judge(&model.topology, &input(&non_member));
        let named = |side: &Option<HubName>| side.as_ref().and_then(|name| named_hub(&model, name));
        match &verdict {
            Verdict::Write(assign) if (&assign.hub, assign.status) == (&None, Some(Status::Unassigned)) => {
                prop_assert_eq!(identities[&moving.hub.unwrap()], ObservedIdentity::Missing);
            }
            Verdict::Write(assign) => {
                let third = named(&assign.hub).filter(|hub| *hub != source && *hub != target);
                let is_revocation = (&assign.hub, assign.status) == (&None, Some(Status::Disabled));
                prop_assert!(third.is_some() || is_revocation, "{:?}", assign);
                prop_assert!(is_revocation || verdict == non_member_verdict, "{:?}", non_member_verdict);
            }
            Verdict::Drift(drift) if drift.class == DriftClass::WrongHub => {
                let third = named(&drift.theirs.hub).filter(|hub| *hub != source && *hub != target);
                prop_assert!(third.is_some(), "{:?}", drift);
            }
            _ => {}
        }
        let is_guess = moving.is_switched() || moving.origin == Origin::Imported;
        let may_follow_copy = is_guess && !moving.is_retired() && moving.status != Status::Disabled;
        // A handover member moves when Azure has it on its other hub.
        let dps_hub = match &registration {
            ObservedRegistration::Assigned { hub, device: named, .. } if *named == device => named_hub(&model, hub),
            _ if registration.is_absent() && !may_follow_copy => None,
            _ => located_hub(&registration, &identities).filter(|hub| Some(*hub) != moving.hub),
        };
        // A record outlasts its identity, so it does not show by itself that a retired device has returned.
        let has_returned = |hub: &HubNo| match identities.get(hub) {
            None => false,
            Some(ObservedIdentity::Unknown) => registration.follows(&moving),
            Some(identity) => identity.status().is_some(),
        };
        let dps_hub = dps_hub.filter(|hub| !moving.is_retired() || has_returned(hub));
        // A record from before the import shows no arrival at a hub that lacks the device.
        let is_imported = moving.evidence.source == EvidenceSource::Import
            || (moving.evidence.source == EvidenceSource::Dps && moving.origin == Origin::Imported);
        let is_older = is_imported && !moving.status.awaits_registration() && !registration.follows(&moving);
        let is_void = |hub: &HubNo| moving.hub != Some(*hub) && identities.get(hub) == Some(&ObservedIdentity::Missing);
        let dps_hub = dps_hub.filter(|hub| !is_older || scope.repair == RepairRule::Enforce || !is_void(hub));
        let expected = match move_kind {
            MoveKind::Handover | MoveKind::Return if !is_at_target && dps_hub == Some(target) => Some(MemberEvent::Arrived),
            MoveKind::CutOver if dps_hub == Some(target) => Some(MemberEvent::Instructed),
            MoveKind::Return if is_at_target && dps_hub == Some(source) => Some(MemberEvent::Returned),
            _ => None,
        };
        let moved = if let Verdict::Moved(event) = &verdict { Some(*event) } else { None };
        prop_assert_eq!(moved.filter(|event| *event != MemberEvent::Online), expected, "{:?}", verdict);
        // A member comes online where another device gets the status.
        if let Verdict::Write(assign) = &non_member_verdict && assign.hub.is_none() && expected.is_none() {
            prop_assert_eq!(moved == Some(MemberEvent::Online), assign.status == Some(Status::Assigned));
        }
        // Membership never hides a negative verdict.
        let negative = |verdict: &Verdict| matches!(verdict, Verdict::Negative { .. });
        prop_assert!(negative(&verdict) || moved.is_some() || !negative(&non_member_verdict), "{:?} instead of {:?}", verdict, non_member_verdict);
    }

    #[test]
    fn unknown_device_is_adopted_only_with_exact_id(registration in any_registration(), identities in any_identities(), trigger in any_trigger()) {
        let (mut model, scope) = setup(RepairRule::Adopt);
        let device: DeviceId = "d".parse().unwrap();
        let input = JudgeInput {
            absent_ms: 0,
            scope: &scope, device: &device, mapping: None, move_kind: None, registration: &registration, identities: &identities, twins: &twins(&identities), trigger,
            now: Timestamp(NOW),
        };
        let verdict = judge(&model.topology, &input);
        let fits = matches!(&registration, ObservedRegistration::Assigned { hub, device: named, .. }
            if *named == device && HUBS[..3].contains(&hub.as_str()));
        let is_located = registration != ObservedRegistration::NotEnrolled && located_hub(&registration, &identities).is_some();
        let fits = fits || is_located;
        prop_assert_eq!(matches!(verdict, Verdict::Write(_)), fits, "{:?}", verdict);
        if let Verdict::Write(assign) = verdict {
            prop_assert_eq!(assign.precondition, Precondition::Absent);
            model.propose(&anonymous(Command::Assign(*assign)), Timestamp(NOW)).unwrap();
            prop_assert_eq!(model.devices[&device].scope, Some(scope.no));
        }
    }
}

#[test]
fn hub_identity_decides_when_dps_agrees() {
    let (model, scope) = setup(RepairRule::Adopt);
    let device: DeviceId = "d".parse().unwrap();
    let own = model.topology.hub_named(&hub(HUBS[0])).unwrap().no;
    let mapping = |status| Mapping {
        hub: Some(own),
        status,
        epoch: Epoch(5),
        revision: Revision(5),
        origin: Origin::Imported,
        evidence: Evidence { source: EvidenceSource::Import, at: Timestamp(NOW) },
        scope: Some(scope.no),
        registration: Registration::SameAsDevice,
        labels: LabelSetNo::EMPTY,
        member: None,
        mark: None,
    };
    let same = ObservedRegistration::Assigned { hub: hub(HUBS[0]), device: device.clone(), updated: None };
    let verdict = |status, registration: &ObservedRegistration, identity| {
        let mapping = mapping(status);
        let input = JudgeInput {
            absent_ms: 0,
            scope: &scope,
            device: &device,
            mapping: Some(&mapping),
            move_kind: None,
            registration,
            identities: &Identities::from_iter(Option::map(identity, |identity| (own, identity))),
            twins: &Twins::new(),
            trigger: VerifyTrigger::Report,
            now: Timestamp(NOW),
        };
        judge(&model.topology, &input)
    };
    assert_eq!(verdict(Status::Assigned, &same, None), Verdict::QueryIdentity(own));
    assert_eq!(verdict(Status::Assigned, &same, Some(ObservedIdentity::Enabled)), Verdict::Confirmed);
    let missing = verdict(Status::Disabled, &same, Some(ObservedIdentity::Missing));
    assert_matches!(&missing, Verdict::Negative { kind: NoHubReason::Missing, drift: Some(drift), .. } if drift.class == DriftClass::Missing);
    for (status, identity, expected) in [
        (Status::Assigned, ObservedIdentity::Disabled, Some(Status::Disabled)),
        // A report retires no device.
        (Status::Assigned, ObservedIdentity::Missing, None),
        (Status::Disabled, ObservedIdentity::Enabled, Some(Status::Assigned)),
        (Status::Enrolling, ObservedIdentity::Enabled, Some(Status::Assigned)),
        (Status::Disabled, ObservedIdentity::Disabled, None),
    ] {
        let written = match verdict(status, &same, Some(identity)) {
            Verdict::Write(assign) => {
                assert_eq!((assign.hub.clone(), assign.evidence), (None, EvidenceSource::Gateway));
                assign.status
            }
            Verdict::Negative { kind: NoHubReason::Disabled, .. } => None,
            Verdict::Negative { kind: NoHubReason::Missing, .. } if identity == ObservedIdentity::Missing => {
                None
            }
            other => panic!("{other:?}"),
        };
        assert_eq!(written, expected, "{status:?} and {identity:?}");
    }
    // A disabled enrollment blocks registration, but the device can still connect to its hub.
    let disabled =
        verdict(Status::Assigned, &ObservedRegistration::Disabled, Some(ObservedIdentity::Enabled));
    assert_matches!(&disabled, Verdict::Drift(drift) if drift.class == DriftClass::Disabled);
}

proptest! {
    #[test]
    fn adopting_drift_copies_azure_state(
        registration in any_registration(),
        identities in any_identities(),
        enforced in any::<bool>(),
        row in mapping(&setup(RepairRule::Adopt).0),
    ) {
        let rule = if enforced { RepairRule::Enforce } else { RepairRule::Adopt };
        let (mut model, scope) = setup(rule);
        let device: DeviceId = "d".parse().unwrap();
        let input = JudgeInput {
            absent_ms: 0,
            scope: &scope,
            device: &device,
            mapping: Some(&row),
            move_kind: None,
            registration: &registration,
            identities: &identities,
            twins: &twins(&identities),
            trigger: VerifyTrigger::Background,
            now: Timestamp(NOW),
        };
        let drift = match judge(&model.topology, &input) {
            Verdict::Drift(drift) | Verdict::Negative { drift: Some(drift), .. } => drift,
            _ => return Ok(()),
        };
        let adopted = adopt(&device, &row, &drift);
        prop_assert_eq!(adopted.is_some(), drift.is_adoptable());
        let Some(assign) = adopted else { return Ok(()) };
        prop_assert_eq!(assign.precondition, Precondition::Epoch(row.epoch));
        let stays_disabled = row.status == Status::Disabled && assign.hub.is_some();
        let status = if stays_disabled { Some(Status::Disabled) } else { drift.theirs.status };
        prop_assert_eq!((&assign.hub, assign.status), (&drift.theirs.hub, status));
        // The directory accepts the command, and no adoptable drift remains.
        model.devices.insert(device.clone(), row.clone());
        prop_assert!(model.propose(&anonymous(Command::Assign(assign)), Timestamp(NOW)).is_ok());
        let row = model.devices[&device].clone();
        let input = JudgeInput { mapping: Some(&row), ..input };
        let again = judge(&model.topology, &input);
        // A disabled enrollment shows only once the hub is right.
        let is_next = |next: &Drift| next.class == DriftClass::Disabled && drift.class != DriftClass::Disabled;
        prop_assert!(!matches!(&again, Verdict::Drift(next) if next.is_adoptable() && !is_next(next)), "{:?}", again);
    }
}
