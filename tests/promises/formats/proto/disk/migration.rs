use berth_core::disconnect::Trial;
use berth_core::migration::{
    AbortRule, CANARIES_MAX, Canary, Chunk, EndpointKind, EndpointSetting, GROUP_MEMO_BYTES_MAX, GroupMemo,
    INSTRUCTED_BUCKETS_MAX, MIGRATION_NAME_BYTES_MAX, MemberOutcome, MemberTally, Members, Memo,
    MigrationHead, MigrationSpec, Mode, NUDGE_BYTES_MAX, Nudge, OutcomeCounts, PairCounts, Phase,
    PhaseChange, Population, ROUTES_BYTES_MAX, ROUTES_MAX, Ramp, Rollback, SHARE_PARTS, Selector,
    TRAFFIC_BYTES_MAX, TRAFFIC_ERROR_BYTES_MAX, TRAFFIC_STEPS_MAX, Target, TrafficBaseline, TrafficEvent,
    TrafficProfile, TrafficStage, TrafficState, TrafficStep, TrafficUpdate, TwinFate, WAVES_MAX, WEIGHT_MAX,
    WaveSize, WaveState,
};
use berth_core::risk::RiskKinds;
use berth_core::{
    ArmName, BATCH_DEVICES_MAX, ChunkNo, Command, DeviceId, Epoch, EvidenceSource, HubName, HubNo,
    LABELS_MAX, Labels, MarkTwins, MemberEvent, MemberUpdate, MigrationAction, MigrationNo, MigrationStep,
    Proposal, Revision, RouteKey, ScopeName, ScopeNo, StageChunk, StampName, StampNo, Status, Timestamp,
    WaveNo,
};
use berth_proto::disk::{decode_memo, encode_memo, *};
use berth_tests::strategies::matching;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;

use super::{device, hub, labels, route, scope, stamp, status};

/// Maximum size of a row value in the store.
const ROW_VALUE_BYTES_MAX: usize = 4_096;

pub(super) fn phase() -> impl Strategy<Value = Phase> {
    select(Phase::ALL)
}

fn selector() -> impl Strategy<Value = Selector> {
    let places = (option::of(hub()), option::of(stamp()), option::of(scope()));
    (places, labels(), option::of(status()), any::<Option<u16>>(), any::<bool>()).prop_map(
        |((hub, stamp, scope), labels, status, parts, is_everything)| Selector {
            hub,
            stamp,
            scope,
            labels,
            status,
            parts,
            is_everything,
        },
    )
}

pub(crate) fn ramp() -> impl Strategy<Value = Ramp> {
    let (failed, late) = (option::of(0..=SHARE_PARTS), option::of((0..=SHARE_PARTS, any::<u32>())));
    let abort = option::of((failed, late, any::<bool>()));
    let abort = abort.prop_map(|abort| {
        abort.map(|(failed_parts, late, rolls_back)| AbortRule { failed_parts, late, rolls_back })
    });
    let nudge = (matching("[a-z]{1,64}"), any::<bool>()).prop_map(|(name, is_method)| match is_method {
        true => Nudge::Method(name),
        false => Nudge::Property(name),
    });
    (option::of(1..=u32::MAX), 0..=SHARE_PARTS, abort, option::of(nudge))
        .prop_map(|(per_minute, ready_parts, abort, nudge)| Ramp { per_minute, ready_parts, abort, nudge })
}

/// Boxed, because the value trees of all proposals must fit on a test thread's stack.
fn nudge() -> BoxedStrategy<Option<Nudge>> {
    prop_oneof![
        ramp().prop_map(|ramp| ramp.nudge),
        (1..=u32::MAX).prop_map(|seconds| Some(Nudge::Disconnect(seconds)))
    ]
    .boxed()
}

fn trial() -> impl Strategy<Value = Trial> {
    let running = (device(), any::<u32>()).prop_map(|(device, to)| Trial::Running { device, to: HubNo(to) });
    prop_oneof![Just(Trial::Pending), running, Just(Trial::Passed)]
}

fn arm_name() -> impl Strategy<Value = ArmName> {
    matching("[a-zA-Z0-9_.()-]{0,30}[a-z]").prop_map(|text| ArmName::parse(&text).unwrap())
}

fn setting() -> impl Strategy<Value = EndpointSetting> {
    any::<(Option<u16>, Option<bool>)>()
        .prop_map(|(weight, is_enabled)| EndpointSetting { weight, is_enabled })
}

fn traffic_before() -> impl Strategy<Value = TrafficBaseline> {
    (setting(), any::<u32>()).prop_map(|(setting, ttl_seconds)| TrafficBaseline { setting, ttl_seconds })
}

/// Generates steps from two profiles, so that consecutive steps often share one.
fn traffic_steps() -> impl Strategy<Value = Vec<TrafficStep>> {
    let profile = (arm_name(), arm_name(), arm_name()).prop_map(|(subscription, resource_group, profile)| {
        TrafficProfile { subscription, resource_group, profile }
    });
    let step = (any::<bool>(), select(EndpointKind::ALL), arm_name(), setting());
    (vec(profile, 2), vec(step, 0..5)).prop_map(|(profiles, steps)| {
        let step = |(second, kind, endpoint, change)| {
            let profile = profiles[usize::from(second)].clone();
            TrafficStep { profile, kind, endpoint, change }
        };
        steps.into_iter().map(step).collect()
    })
}

fn traffic_state() -> impl Strategy<Value = TrafficState> {
    (select(TrafficStage::ALL), option::of(traffic_before()), any::<u64>(), matching(".{0,40}")).prop_map(
        |(stage, before, at, trouble)| TrafficState { stage, before, at: Timestamp(at), error: trouble },
    )
}

fn traffic_event() -> impl Strategy<Value = TrafficEvent> {
    prop_oneof![
        traffic_before().prop_map(TrafficEvent::Intended),
        select(vec![TrafficEvent::Done, TrafficEvent::Returning, TrafficEvent::Returned]),
        matching(".{0,40}").prop_map(TrafficEvent::LeftAlone),
        matching(".{0,40}").prop_map(TrafficEvent::Failed),
    ]
}

/// Returns steps with maximum-length names, each in a different profile.
fn longest_traffic() -> Vec<TrafficStep> {
    let bytes = TRAFFIC_BYTES_MAX / TRAFFIC_STEPS_MAX / 4;
    let name = |n: usize| ArmName::parse(&format!("{n:x>bytes$}")).unwrap();
    let step = |n: usize| TrafficStep {
        profile: TrafficProfile { subscription: name(n), resource_group: name(n), profile: name(n) },
        kind: EndpointKind::Nested,
        endpoint: name(n),
        change: EndpointSetting { weight: Some(WEIGHT_MAX), is_enabled: Some(true) },
    };
    (0..TRAFFIC_STEPS_MAX).map(step).collect()
}

fn longest_state() -> TrafficState {
    TrafficState {
        stage: TrafficStage::LeftAlone,
        before: Some(TrafficBaseline {
            setting: EndpointSetting { weight: Some(u16::MAX), is_enabled: Some(true) },
            ttl_seconds: u32::MAX,
        }),
        at: Timestamp(u64::MAX),
        error: with_length(TRAFFIC_ERROR_BYTES_MAX, str::to_owned),
    }
}

pub(super) fn spec() -> impl Strategy<Value = MigrationSpec> {
    let mode = prop_oneof![Just(Mode::Handover), Just(Mode::CutOver)];
    let population = prop_oneof![Just(Population::Listed), selector().prop_map(Population::Selected)].boxed();
    let target = prop_oneof![hub().prop_map(Target::Hub), stamp().prop_map(Target::Stamp)];
    let size = prop_oneof![
        any::<u64>().prop_map(WaveSize::Devices),
        any::<u16>().prop_map(WaveSize::Parts),
        Just(WaveSize::Rest)
    ];
    let flags = any::<[bool; 3]>();
    let waves = vec(size, 0..5);
    (
        matching(".{0,40}"),
        mode,
        population,
        target,
        waves,
        (vec(route(), 0..4), traffic_steps()),
        flags,
        ramp(),
    )
        .prop_map(
            |(
                name,
                mode,
                population,
                target,
                waves,
                (routes, traffic),
                [cordons_source, overcommits, is_automatic],
                ramp,
            )| {
                MigrationSpec {
                    name,
                    mode,
                    population,
                    target,
                    waves,
                    routes,
                    traffic,
                    cordons_source,
                    overcommits,
                    is_automatic,
                    ramp,
                    planned: overcommits.then_some(Members { members: 300, digest: u64::MAX }),
                    is_source_lost: cordons_source,
                    accepted: if is_automatic { RiskKinds::LOSSES } else { RiskKinds::NONE },
                }
            },
        )
}

fn wave() -> impl Strategy<Value = WaveNo> {
    prop_oneof![Just(0), Just(1), any::<u16>()].prop_map(WaveNo)
}

fn event() -> impl Strategy<Value = MemberEvent> {
    (0u8..6).prop_map(|byte| MemberEvent::from_byte(byte).unwrap())
}

fn migration_action() -> impl Strategy<Value = MigrationAction> {
    let stage = (any::<u32>(), hub(), hub(), vec((device(), wave()), 0..30)).prop_map(
        |(chunk, source, target, members)| {
            MigrationAction::Stage(StageChunk { chunk: ChunkNo(chunk), source, target, members })
        },
    );
    let members = vec((device(), any::<u64>().prop_map(Epoch)), 0..30);
    let update = (event(), select(EvidenceSource::ALL), members).prop_map(|(event, evidence, members)| {
        MigrationAction::UpdateMembers(MemberUpdate { event, evidence, members })
    });
    prop_oneof![
        4 => stage,
        4 => update,
        2 => (any::<u8>(), traffic_event()).prop_map(|(step, event)| MigrationAction::Traffic(TrafficUpdate { step, event })),
        8 => select(vec![
            MigrationAction::BeginStaging,
            MigrationAction::Seal,
            MigrationAction::Start { accepts_no_lever: false },
            MigrationAction::Start { accepts_no_lever: true },
            MigrationAction::Pause,
            MigrationAction::Resume,
            MigrationAction::Cancel,
            MigrationAction::Settle,
            MigrationAction::Finish,
            MigrationAction::Forget,
            MigrationAction::Remark
        ]),
        1 => wave().prop_map(MigrationAction::Release),
        3 => prop_oneof![
            nudge().prop_map(MigrationAction::SetNudge),
            trial().prop_map(MigrationAction::Trial),
            select(vec![RiskKinds::DELAYS, RiskKinds::ALL])
                .prop_map(|kinds| MigrationAction::Accepting(kinds, Box::new(MigrationAction::Resume))),
            (any::<u32>(), select(TwinFate::ALL), vec(device(), 1..4))
                .prop_map(|(hub, fate, devices)| MigrationAction::MarkTwins(MarkTwins { hub: HubNo(hub), fate, devices })),
            prop::sample::select(largest_memos()).prop_map(MigrationAction::Remember),
            any::<u32>().prop_map(|hub| MigrationAction::RecordUnreadable(vec![HubNo(hub)])),
            (any::<(bool, bool)>(), nudge())
                .prop_map(|((at_once, follows), nudge)| MigrationAction::Return(Rollback { at_once, follows, nudge })),
        ].boxed(),
        1 => any::<bool>().prop_map(|at_once| MigrationAction::RollBack { at_once }),
        1 => any::<u64>().prop_map(|stragglers_max| MigrationAction::Complete { stragglers_max }),
        1 => any::<(u32, bool)>().prop_map(|(chunk, leaves_stragglers)| MigrationAction::Finalize {
            chunk: ChunkNo(chunk),
            leaves_stragglers
        }),
    ]
}

pub(super) fn step() -> impl Strategy<Value = MigrationStep> {
    (any::<u32>(), any::<Option<u64>>(), migration_action()).prop_map(|(migration, expected, action)| {
        MigrationStep { migration: MigrationNo(migration), expected: expected.map(Revision), action }
    })
}

fn head() -> impl Strategy<Value = MigrationHead> {
    let numbers = any::<(u32, u64, u16, u32, u32, u64, u32)>();
    let turned = vec((route(), any::<u32>().prop_map(StampNo)), 0..4);
    let lists = (turned, vec(traffic_state(), 0..4));
    (
        numbers,
        phase(),
        option::of(phase()),
        any::<[u64; 12]>(),
        lists,
        any::<bool>(),
        nudge(),
        option::of(trial()),
    )
        .prop_map(
            |(
                (no, revision, released, chunks, folded, population, next_change),
                phase,
                paused_in,
                outcomes,
                (turned, traffic),
                at_once,
                nudge,
                trial,
            )| {
                MigrationHead {
                    no: MigrationNo(no),
                    phase,
                    paused_in,
                    is_frozen: paused_in.is_some(),
                    revision: Revision(revision),
                    released,
                    chunks,
                    finalized_chunks: folded,
                    population,
                    without_lever: population / 2,
                    outcomes: OutcomeCounts::from_counts(outcomes),
                    failed_at_resume: revision / 3,
                    digest: revision,
                    recently_instructed: vec![(Timestamp(revision), population); usize::from(released % 3)],
                    switched_routes: turned,
                    traffic,
                    returns_at_once: at_once,
                    leaves_stragglers: !at_once,
                    follows_devices: released % 2 == 0,
                    confirms_returns: chunks % 2 == 0,
                    nudge: at_once.then_some((Revision(revision / 2), nudge)),
                    trial,
                    unreadable_hubs: at_once.then(|| vec![HubNo(no); usize::from(released % 3)]),
                    next_history_key: next_change,
                    accepted: [None, Some(RiskKinds::NONE), Some(RiskKinds::OUTAGES)]
                        [next_change as usize % 3],
                }
            },
        )
}

fn chunk() -> impl Strategy<Value = Chunk> {
    // Consecutive members usually share a wave. Some chunks need several pieces.
    let member = (device(), prop_oneof![4 => Just(WaveNo(0)), 1 => wave()]);
    (any::<(u32, u32)>(), vec(member, 0..120)).prop_map(|((source, target), members)| Chunk {
        source: HubNo(source),
        target: HubNo(target),
        members,
    })
}

/// Runs every migration decoder on `bytes`.
pub(super) fn decode_all(bytes: &[u8]) {
    let _ = decode_migration_spec(bytes);
    let _ = decode_migration_head(bytes);
    let _ = decode_wave_state(bytes);
    let _ = decode_pair_counts(bytes);
    let _ = decode_phase_change(bytes);
    let _ = decode_member_outcome(bytes);
    let _ = chunk_pieces(bytes);
    let _ = decode_chunk([bytes, bytes]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn migration_records_round_trip(
        spec in spec(), head in head(), (flips, revision, at) in any::<(u16, u64, u64)>(),
        counts in any::<[u64; 8]>(), finalized in any::<(u64, u64, u64)>(), phase in phase(), text in matching(".{0,40}")
    ) {
        prop_assert_eq!(&decode_migration_spec(&encode_migration_spec(&spec)).unwrap(), &spec);
        prop_assert_eq!(&decode_migration_head(&encode_migration_head(&head)).unwrap(), &head);
        let (flipped_revision, flipped_at) = (Revision(revision), Timestamp(at));
        let state = WaveState { flips, flipped_revision, flipped_at };
        prop_assert_eq!(decode_wave_state(&encode_wave_state(&state)).unwrap(), state);
        let active = MemberTally::from_counts(counts);
        let pair =
            PairCounts { active, retired: active, finalized_at_source: finalized.0, finalized_at_target: finalized.1, failed: finalized.2 };
        prop_assert_eq!(decode_pair_counts(&encode_pair_counts(&pair)).unwrap(), pair);
        let change = PhaseChange {
            phase, revision: flipped_revision, at: flipped_at, actor: text.clone(), reason: text,
        };
        prop_assert_eq!(&decode_phase_change(&encode_phase_change(&change)).unwrap(), &change);
    }

    #[test]
    fn chunk_round_trips_in_pieces(chunk in chunk()) {
        let pieces = encode_chunk(&chunk);
        prop_assert!(pieces.iter().all(|piece| piece.len() <= CHUNK_PIECE_BYTES_MAX));
        prop_assert_eq!(chunk_pieces(&pieces[0]).unwrap(), pieces.len());
        prop_assert_eq!(&decode_chunk(&pieces).unwrap(), &chunk);
        // Extra pieces are ignored.
        let more = pieces.iter().map(Vec::as_slice).chain([b"more".as_slice()]);
        prop_assert_eq!(decode_chunk(more).unwrap(), chunk);
    }

    #[test]
    fn chunk_with_missing_or_reordered_piece_is_rejected(
        mut chunk in chunk(), (one, other) in any::<(prop::sample::Index, prop::sample::Index)>()
    ) {
        chunk.members.extend((0..80).map(|n| (DeviceId::parse(&format!("{n:0>128}")).unwrap(), WaveNo(n % 3))));
        let pieces = encode_chunk(&chunk);
        prop_assert!(pieces.len() > 2);
        let (one, other) = (one.index(pieces.len()), other.index(pieces.len()));
        let mut fewer = pieces.clone();
        fewer.remove(one);
        prop_assert!(decode_chunk(&fewer).is_err());
        let mut swapped = pieces.clone();
        swapped.swap(one, other);
        prop_assert_eq!(decode_chunk(&swapped).is_ok(), one == other);
    }

    #[test]
    fn corrupt_chunk_is_rejected_or_round_trips(
        chunk in chunk(), flips in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4)
    ) {
        let mut pieces = encode_chunk(&chunk);
        for (at, byte) in flips {
            let piece = at.index(pieces.len());
            let at = at.index(pieces[piece].len());
            pieces[piece][at] = byte;
        }
        if let Ok(decoded) = decode_chunk(&pieces) {
            prop_assert_eq!(decode_chunk(encode_chunk(&decoded)).unwrap(), decoded);
        }
    }
}

fn with_length<T>(length: usize, parse: impl Fn(&str) -> T) -> T {
    parse(&"x".repeat(length))
}

fn longest_hub() -> HubName {
    HubName::parse(&[with_length(63, str::to_owned), with_length(64 - 1, str::to_owned)].join(".")).unwrap()
}

/// Returns `count` route keys with the maximum total length.
fn longest_routes(count: usize) -> Vec<RouteKey> {
    let mut remaining = ROUTES_BYTES_MAX;
    let keys = (0..count).map(|n| {
        let bytes = (remaining / (count - n)).min(253);
        remaining -= bytes;
        RouteKey::parse(&format!("{n:x>bytes$}")).unwrap()
    });
    keys.collect()
}

#[test]
fn largest_valid_records_fit_in_a_row() {
    for routes in [ROUTES_MAX, 5] {
        let routes = longest_routes(routes);
        let bytes: usize = routes.iter().map(|key| key.as_str().len()).sum();
        assert_eq!(bytes, ROUTES_BYTES_MAX);
        let mut waves = vec![WaveSize::Devices(u64::MAX); WAVES_MAX - 1];
        waves.push(WaveSize::Rest);
        let pairs = (0..LABELS_MAX).map(|n| (format!("{n:k>63}"), with_length(63, str::to_owned)));
        let spec = MigrationSpec {
            name: with_length(MIGRATION_NAME_BYTES_MAX, str::to_owned),
            mode: Mode::CutOver,
            population: Population::Selected(Selector {
                hub: Some(longest_hub()),
                stamp: Some(with_length(63, |text| StampName::parse(text).unwrap())),
                scope: Some(with_length(32, |text| ScopeName::parse(text).unwrap())),
                labels: Labels::parse(pairs).unwrap(),
                status: Some(Status::Failed),
                parts: Some(u16::MAX),
                is_everything: true,
            }),
            target: Target::Hub(longest_hub()),
            waves,
            routes: routes.clone(),
            traffic: longest_traffic(),
            cordons_source: true,
            overcommits: true,
            is_automatic: true,
            ramp: Ramp::default(),
            planned: Some(Members { members: u64::MAX, digest: u64::MAX }),
            is_source_lost: true,
            accepted: RiskKinds::ALL,
        };
        let bytes = encode_migration_spec(&spec);
        assert!(bytes.len() <= ROW_VALUE_BYTES_MAX, "a specification of {} bytes", bytes.len());
        assert_eq!(decode_migration_spec(&bytes).unwrap(), spec);
        let head = MigrationHead {
            no: MigrationNo(u32::MAX),
            phase: Phase::Cancelled,
            paused_in: Some(Phase::Settling),
            is_frozen: true,
            revision: Revision(u64::MAX),
            released: u16::MAX,
            chunks: u32::MAX,
            finalized_chunks: u32::MAX,
            population: u64::MAX,
            without_lever: u64::MAX,
            failed_at_resume: u64::MAX,
            digest: u64::MAX,
            recently_instructed: vec![(Timestamp(u64::MAX), u64::MAX); INSTRUCTED_BUCKETS_MAX],
            outcomes: OutcomeCounts::from_counts([u64::MAX; 12]),
            switched_routes: routes.into_iter().map(|key| (key, StampNo(u32::MAX))).collect(),
            traffic: vec![longest_state(); TRAFFIC_STEPS_MAX],
            returns_at_once: true,
            leaves_stragglers: true,
            follows_devices: true,
            confirms_returns: true,
            nudge: Some((Revision(u64::MAX), Some(Nudge::Property("n".repeat(NUDGE_BYTES_MAX))))),
            trial: Some(Trial::Running { device: "d".repeat(128).parse().unwrap(), to: HubNo(u32::MAX) }),
            unreadable_hubs: Some(vec![HubNo(u32::MAX); berth_core::migration::UNREADABLE_HUBS_MAX]),
            next_history_key: u32::MAX,
            accepted: Some(RiskKinds::ALL),
        };
        let bytes = encode_migration_head(&head);
        assert!(bytes.len() <= ROW_VALUE_BYTES_MAX, "a head of {} bytes", bytes.len());
        assert_eq!(decode_migration_head(&bytes).unwrap(), head);
    }
    let change = PhaseChange {
        phase: Phase::Cancelled,
        revision: Revision(u64::MAX),
        at: Timestamp(u64::MAX),
        actor: with_length(ACTOR_BYTES_MAX, str::to_owned),
        reason: with_length(REASON_BYTES_MAX, str::to_owned),
    };
    assert!(encode_phase_change(&change).len() <= ROW_VALUE_BYTES_MAX);
    for outcome in MemberOutcome::ALL {
        assert_eq!(decode_member_outcome(&encode_member_outcome(*outcome)).unwrap(), *outcome);
    }
}

/// Returns a full chunk of members with maximum-length IDs and alternating waves.
fn longest_members() -> Vec<(DeviceId, WaveNo)> {
    let member = |n: usize| {
        let wave = u16::MAX - u16::try_from(n % 2).unwrap();
        (DeviceId::parse(&format!("{n:d>128}")).unwrap(), WaveNo(wave))
    };
    (0..BATCH_DEVICES_MAX).map(member).collect()
}

#[test]
fn largest_chunk_stays_within_piece_limit() {
    let chunk = Chunk { source: HubNo(u32::MAX), target: HubNo(0), members: longest_members() };
    let pieces = encode_chunk(&chunk);
    assert!(pieces.len() <= CHUNK_PIECES_MAX, "{} pieces", pieces.len());
    assert!(pieces.iter().all(|piece| piece.len() <= CHUNK_PIECE_BYTES_MAX));
    assert_eq!(decode_chunk(pieces).unwrap(), chunk);
}

#[test]
fn empty_chunk_has_one_piece() {
    let chunk = Chunk { source: HubNo(1), target: HubNo(2), members: Vec::new() };
    let pieces = encode_chunk(&chunk);
    assert_eq!(pieces.len(), 1);
    assert_eq!(decode_chunk(&pieces).unwrap(), chunk);
    assert!(decode_chunk(Vec::<Vec<u8>>::new()).is_err());
}

fn proposal(action: MigrationAction) -> Proposal {
    Proposal {
        request_id: None,
        payload_hash: 0,
        actor: String::new(),
        reason: String::new(),
        command: Command::Migration(MigrationStep { migration: MigrationNo(1), expected: None, action }),
    }
}

#[test]
fn member_encoding_overhead_is_small() {
    let ids = || (0..1_000).map(|n| DeviceId::parse(&format!("device-{n:09}")).unwrap());
    let hub = |name: &str| HubName::parse(name).unwrap();
    let stage = MigrationAction::Stage(StageChunk {
        chunk: ChunkNo(3),
        source: hub("hub-1.azure-devices.net"),
        target: hub("hub-2.azure-devices.net"),
        members: ids().map(|device| (device, WaveNo(2))).collect(),
    });
    let bytes = encode_proposal(&proposal(stage)).unwrap();
    assert!(bytes.len() < 1_000 * 17 + 80, "{} bytes", bytes.len());
    let update = MigrationAction::UpdateMembers(MemberUpdate {
        event: MemberEvent::Arrived,
        evidence: EvidenceSource::Dps,
        members: ids().map(|device| (device, Epoch(1 << 20))).collect(),
    });
    let bytes = encode_proposal(&proposal(update)).unwrap();
    assert!(bytes.len() < 1_000 * 20 + 32, "{} bytes", bytes.len());
}

#[test]
fn oversized_member_list_fails_to_encode_and_decode() {
    let mut members = longest_members();
    let hub = |name: &str| HubName::parse(name).unwrap();
    let stage = |members| {
        let (source, target) = (hub("a.example"), hub("b.example"));
        proposal(MigrationAction::Stage(StageChunk { chunk: ChunkNo(0), source, target, members }))
    };
    let update = |members: &[(DeviceId, WaveNo)]| {
        let members = members.iter().map(|(device, _)| (device.clone(), Epoch(1))).collect();
        let (event, evidence) = (MemberEvent::Instructed, EvidenceSource::Dps);
        proposal(MigrationAction::UpdateMembers(MemberUpdate { event, evidence, members }))
    };
    for proposal in [stage(members.clone()), update(&members)] {
        let mut bytes = encode_proposal(&proposal).unwrap().to_vec();
        assert_eq!(decode_proposal(&bytes).unwrap(), proposal);
        // Find the member count: 10,000 as a varint.
        let at = bytes.windows(2).position(|pair| pair == [0x90, 0x4e]).unwrap();
        bytes[at] += 1;
        let error = decode_proposal(&bytes).unwrap_err().to_string();
        assert!(error.contains("10001") && error.contains("10000"), "{error}");
    }
    members.push(members[0].clone());
    for proposal in [update(&members), stage(members)] {
        assert!(encode_proposal(&proposal).unwrap_err().to_string().contains("10001"));
    }
}

#[test]
fn newer_format_is_distinguished_from_corruption() {
    let assert_unknown = |error: CodecError| assert!(error.is_unknown(), "{error}");
    assert_unknown(decode_member_outcome(&[1, 200]).unwrap_err());
    assert_unknown(decode_member_outcome(&[2, 0]).unwrap_err());
    assert_unknown(decode_migration_spec(&[2]).unwrap_err());
    assert_unknown(decode_chunk([[2, 0].as_slice()]).unwrap_err());
    // An unknown step form, then an unknown action.
    assert_unknown(decode_proposal(&[1, 6, 0, 0, 0, 0, 4, 0, 1, 0, 0, 0]).unwrap_err());
    assert_unknown(decode_proposal(&[1, 6, 0, 0, 0, 0, 3, 0, 1, 0, 0, 0, 0xf8, 0x06, 1]).unwrap_err());
    assert!(!decode_member_outcome(&[1]).unwrap_err().is_unknown());
    assert!(!decode_member_outcome(&[1, 0, 0]).unwrap_err().is_unknown());
}

#[test]
fn counts_missing_from_older_format_are_zero() {
    use prost::Message;
    let mut bytes = vec![1];
    let disk =
        berth_proto::internal::DiskTriple { pointing: vec![7, 8], folded_at_target: 9, ..Default::default() };
    bytes.extend_from_slice(&disk.encode_to_vec());
    let pair = decode_pair_counts(&bytes).unwrap();
    assert_eq!(pair.active.counts(), [7, 8, 0, 0, 0, 0, 0, 0]);
    let more = berth_proto::internal::DiskTriple { pointing: vec![1; 9], ..disk };
    let bytes = [&[1], more.encode_to_vec().as_slice()].concat();
    assert!(decode_pair_counts(&bytes).unwrap_err().is_unknown());
}

fn largest_memos() -> Vec<Memo> {
    let canaries = longest_members()
        .into_iter()
        .take(CANARIES_MAX)
        .map(|(device, _)| Canary { device, has_connected: true });
    let group = GroupMemo {
        scope: ScopeNo(1),
        name: "g".to_owned(),
        source: HubNo(1),
        target: HubNo(u32::MAX),
        undo_command: "c".repeat(GROUP_MEMO_BYTES_MAX - 1),
    };
    vec![Memo::Canaries(WaveNo(63), canaries.collect()), Memo::Group(group)]
}

#[test]
fn largest_memos_fit_in_a_row() {
    for memo in largest_memos() {
        let bytes = encode_memo(&memo);
        assert!(bytes.len() <= ROW_VALUE_BYTES_MAX);
        assert_eq!(decode_memo(&bytes).unwrap(), memo);
    }
}
