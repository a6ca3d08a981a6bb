//! Fuzzes migration commands, rows and chunks, and runs `decide` on hostile migration commands.

use berth_core::migration::{
    EndpointSetting, MemberOutcome, MigrationChange, MigrationSpec, Mode, Nudge, Population, Rollback,
    Selector, Target, TrafficBaseline, TrafficEvent, TrafficUpdate, WaveSize,
};
use berth_core::model::Model;
use berth_core::{
    BATCH_DEVICES_MAX, ChunkNo, Command, DeviceId, Epoch, EvidenceSource, HubName, Labels, MemberEvent,
    MemberUpdate, MigrationAction, MigrationNo, MigrationStep, Proposal, Revision, StageChunk, Status,
    Timestamp, WaveNo,
};
use berth_proto::disk::{
    CHUNK_PIECE_BYTES_MAX, CHUNK_PIECES_MAX, chunk_pieces, decode_chunk, decode_member_outcome,
    decode_migration_head, decode_migration_spec, decode_pair_counts, decode_phase_change, decode_proposal,
    decode_wave_state, encode_chunk, encode_member_outcome, encode_migration_head, encode_migration_spec,
    encode_pair_counts, encode_phase_change, encode_proposal, encode_wave_state,
};
use berth_store::pages::VALUE_BYTES_MAX;
use berth_tests::migration_steps::{initial_devices, intention, ramp, resolve_intention, traffic};
use berth_tests::strategies::{
    DEVICES, HUBS, ROUTES, SCOPES, STAMPS, START_TIME, anonymous, named, small_world,
};
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use proptest::sample::select;
use rand::RngExt;

use crate::Fuzzer;
use crate::commands::{REPLIES_MAX, check_round_trip, decide_and_check};

/// Number of commands used to populate a model.
const STEPS: u32 = 150;
/// Mutated commands fill the model with garbage, so it is replaced after this many rounds.
const ROUNDS_PER_MODEL: u32 = 300;
/// Number of hostile entries in a corpus.
const HOSTILE_ENTRIES: usize = 60;

/// Returns a model with running migrations, and the encoded commands and timestamps that produced it.
pub fn model_with_migrations(fuzz: &mut Fuzzer, steps: u32) -> (Model, Vec<(Vec<u8>, Timestamp)>) {
    let mut model = Model::with_replies_max(REPLIES_MAX);
    let mut setup = vec![initial_devices(), Command::Topology(small_world())];
    let mut history = Vec::new();
    for step in 0..steps {
        let command = setup.pop().unwrap_or_else(|| resolve_intention(&model, &fuzz.draw(&intention())));
        let proposal = anonymous(command);
        let now = Timestamp(START_TIME.0 + u64::from(step) * 1_000);
        // Rejections are expected.
        let _ = model.propose(&proposal, now);
        let bytes = encode_proposal(&proposal).expect("a valid command encodes");
        history.push((Vec::from(bytes), now));
    }
    (model, history)
}

/// Checks that an accepted change round-trips and fits in a row. Otherwise every node would halt at this
/// entry.
pub fn check_change(change: &MigrationChange) {
    let bytes = match change {
        MigrationChange::Spec(_, spec) => {
            let value = encode_migration_spec(spec);
            assert_eq!(decode_migration_spec(&value).as_ref(), Ok(&**spec));
            value.len()
        }
        MigrationChange::Head(head) => {
            let value = encode_migration_head(head);
            assert_eq!(decode_migration_head(&value).as_ref(), Ok(head));
            value.len()
        }
        MigrationChange::Wave(_, _, state) => {
            let value = encode_wave_state(state);
            assert_eq!(decode_wave_state(&value).as_ref(), Ok(state));
            value.len()
        }
        MigrationChange::Pair(_, _, _, _, counts) => {
            let value = encode_pair_counts(counts);
            assert_eq!(decode_pair_counts(&value).as_ref(), Ok(counts));
            value.len()
        }
        MigrationChange::History(_, _, Some(change)) => {
            let value = encode_phase_change(change);
            assert_eq!(decode_phase_change(&value).as_ref(), Ok(change));
            value.len()
        }
        MigrationChange::Chunk(_, _, Some(chunk)) => {
            let pieces = encode_chunk(chunk);
            assert!(pieces.len() <= CHUNK_PIECES_MAX);
            assert_eq!(decode_chunk(&pieces).as_ref(), Ok(chunk));
            pieces.iter().map(Vec::len).max().unwrap_or_default()
        }
        _ => 0,
    };
    assert!(bytes <= VALUE_BYTES_MAX, "a migration record of {bytes} bytes does not fit in a row");
}

/// Generates extreme numbers, and small ones that are likely to refer to existing objects.
fn number() -> impl Strategy<Value = u64> {
    prop_oneof![Just(0), Just(1), 0u64..6, Just(u64::MAX), any::<u64>()]
}

fn saturating_u32(number: u64) -> u32 {
    u32::try_from(number).unwrap_or(u32::MAX)
}

fn wave() -> impl Strategy<Value = WaveNo> {
    prop_oneof![4 => 0u16..4, 1 => Just(u16::MAX), 1 => any::<u16>()].prop_map(WaveNo)
}

fn device() -> impl Strategy<Value = DeviceId> {
    prop_oneof![6 => named(&DEVICES), 1 => "[a-z]{1,128}".prop_map(|text| DeviceId::parse(&text).unwrap())]
}

fn hub() -> impl Strategy<Value = HubName> {
    prop_oneof![6 => named(&HUBS), 1 => "[a-z]{1,60}".prop_map(|text| HubName::parse(&text).unwrap())]
}

/// Generates specs without regard to the validation rules.
fn hostile_spec() -> impl Strategy<Value = MigrationSpec> {
    let selector = (option::of(hub()), option::of(named(&STAMPS)), option::of(named(&SCOPES)));
    let filters = (option::of(select(Status::ALL)), any::<Option<u16>>(), any::<bool>());
    let population = prop_oneof![
        Just(Population::Listed),
        (selector, filters).prop_map(|((hub, stamp, scope), (status, parts, is_everything))| {
            let labels = Labels::default();
            Population::Selected(Selector { hub, stamp, scope, labels, status, parts, is_everything })
        }),
    ];
    let target = prop_oneof![hub().prop_map(Target::Hub), named(&STAMPS).prop_map(Target::Stamp)];
    let size = prop_oneof![
        number().prop_map(WaveSize::Devices),
        any::<u16>().prop_map(WaveSize::Parts),
        Just(WaveSize::Rest)
    ];
    let waves = prop_oneof![
        4 => vec(size.clone(), 0..4).prop_map(|mut waves| {
            waves.push(WaveSize::Rest);
            waves
        }),
        1 => vec(size, 0..90),
    ];
    let mode = select(&[Mode::Handover, Mode::CutOver][..]);
    let text = prop_oneof!["[a-z]{0,9}", ".{0,200}"];
    let routes = (vec(named(&ROUTES), 0..20), traffic());
    let flags = any::<[bool; 3]>();
    (text, mode, population, target, waves, routes, flags, ramp()).prop_map(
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
                planned: None,
                is_source_lost: false,
                accepted: Default::default(),
            }
        },
    )
}

fn hostile_action() -> impl Strategy<Value = MigrationAction> {
    let stage = (number(), hub(), hub(), vec((device(), wave()), 0..20)).prop_map(
        |(chunk, source, target, members)| {
            MigrationAction::Stage(StageChunk {
                chunk: ChunkNo(saturating_u32(chunk)),
                source,
                target,
                members,
            })
        },
    );
    let event = (0u8..6).prop_map(|byte| MemberEvent::from_byte(byte).unwrap());
    let members = vec((device(), number().prop_map(Epoch)), 0..20);
    let update = (event, select(EvidenceSource::ALL), members).prop_map(|(event, evidence, members)| {
        MigrationAction::UpdateMembers(MemberUpdate { event, evidence, members })
    });
    let setting = any::<(Option<u16>, Option<bool>)>()
        .prop_map(|(weight, is_enabled)| EndpointSetting { weight, is_enabled });
    let before =
        (setting, any::<u32>()).prop_map(|(setting, ttl_seconds)| TrafficBaseline { setting, ttl_seconds });
    let event = prop_oneof![
        before.prop_map(TrafficEvent::Intended),
        select(vec![TrafficEvent::Done, TrafficEvent::Returning, TrafficEvent::Returned]),
        ".{0,300}".prop_map(TrafficEvent::LeftAlone),
        ".{0,300}".prop_map(TrafficEvent::Failed),
    ];
    let traffic_update = (any::<u8>(), event)
        .prop_map(|(step, event)| MigrationAction::Traffic(TrafficUpdate { step, event }));
    prop_oneof![
        4 => stage,
        4 => update,
        3 => traffic_update,
        6 => select(vec![
            MigrationAction::BeginStaging, MigrationAction::Seal, MigrationAction::Start { accepts_no_lever: true }, MigrationAction::Pause, MigrationAction::Resume, MigrationAction::Cancel, MigrationAction::Settle,
            MigrationAction::Finish, MigrationAction::Forget, MigrationAction::Remark,
        ]),
        1 => wave().prop_map(MigrationAction::Release),
        1 => (any::<(bool, bool)>(), proptest::option::of(1..=2_000u32)).prop_map(|((at_once, follows), seconds)| {
            MigrationAction::Return(Rollback { at_once, follows, nudge: seconds.map(Nudge::Disconnect) })
        }),
        1 => any::<bool>().prop_map(|at_once| MigrationAction::RollBack { at_once }),
        1 => number().prop_map(|stragglers_max| MigrationAction::Complete { stragglers_max }),
        2 => (number(), any::<bool>()).prop_map(|(chunk, leaves_stragglers)| MigrationAction::Finalize {
            chunk: ChunkNo(saturating_u32(chunk)),
            leaves_stragglers
        }),
    ]
}

fn hostile_command() -> impl Strategy<Value = Command> {
    let step =
        (number(), option::of(number()), hostile_action()).prop_map(|(migration, expected, action)| {
            let (migration, expected) = (MigrationNo(saturating_u32(migration)), expected.map(Revision));
            Command::Migration(MigrationStep { migration, expected, action })
        });
    prop_oneof![
        1 => hostile_spec().prop_map(|spec| Command::CreateMigration(Box::new(spec))),
        3 => step,
    ]
}

#[test]
fn mutated_migration_commands_round_trip() {
    let mut fuzz = Fuzzer::new("migration commands", 1);
    let (mut model, history) = model_with_migrations(&mut fuzz, STEPS);
    let mut corpus: Vec<Vec<u8>> = history.into_iter().map(|(bytes, _)| bytes).collect();
    for _ in 0..HOSTILE_ENTRIES {
        let proposal = anonymous(fuzz.draw(&hostile_command()));
        corpus.push(encode_proposal(&proposal).expect("the command is within the size limits").into());
    }
    let (mut decoded, mut accepted) = (0, 0);
    for round in 1..=fuzz.rounds {
        let bytes = fuzz.mutate_any(&corpus);
        let _dump = fuzz.dump_on_panic("a migration command", &bytes);
        let Ok(proposal) = decode_proposal(&bytes) else { continue };
        decoded += 1;
        let round_trip = encode_proposal(&proposal).expect("a decoded value encodes");
        let round_trip = decode_proposal(&round_trip).expect("an encoded value decodes");
        assert_eq!(
            without_hash(round_trip),
            without_hash(proposal.clone()),
            "the round trip changed the command"
        );
        accepted += u32::from(decide_and_check(&model, &proposal, START_TIME));
        let _ = model.propose(&proposal, START_TIME);
        if round % ROUNDS_PER_MODEL == 0 {
            (model, _) = model_with_migrations(&mut fuzz, STEPS);
        }
    }
    println!("migration commands: {decoded} decoded, {accepted} accepted");
    assert!(decoded > fuzz.rounds / 20, "too few mutated commands decoded: {decoded}");
}

fn without_hash(proposal: Proposal) -> Proposal {
    Proposal { payload_hash: 0, ..proposal }
}

#[test]
fn hostile_commands_produce_only_storable_changes() {
    let mut fuzz = Fuzzer::new("hostile commands", 2);
    let (mut model, _) = model_with_migrations(&mut fuzz, STEPS);
    let mut accepted = 0;
    for round in 1..=fuzz.rounds {
        let now = Timestamp(START_TIME.0 + u64::from(round));
        let command = match round % 3 {
            0 => resolve_intention(&model, &fuzz.draw(&intention())),
            _ => fuzz.draw(&hostile_command()),
        };
        let proposal = anonymous(command);
        accepted += u32::from(decide_and_check(&model, &proposal, now));
        let _ = model.propose(&proposal, now);
        if round % ROUNDS_PER_MODEL == 0 {
            (model, _) = model_with_migrations(&mut fuzz, STEPS);
        }
    }
    println!("hostile commands: {accepted} accepted of {}", fuzz.rounds);
    assert!(accepted > fuzz.rounds / 20, "too few commands were accepted: {accepted}");
}

#[test]
fn mutated_migration_rows_round_trip() {
    let mut fuzz = Fuzzer::new("migration rows", 1);
    let mut corpus: Vec<Vec<u8>> = MemberOutcome::ALL.iter().copied().map(encode_member_outcome).collect();
    for _ in 0..5 {
        let (model, _) = model_with_migrations(&mut fuzz, STEPS);
        for migration in model.migrations.iter() {
            corpus.push(encode_migration_spec(&migration.spec));
            corpus.push(encode_migration_head(&migration.head));
            corpus.extend(migration.waves.iter().map(|wave| encode_wave_state(&wave.state)));
            corpus
                .extend(migration.waves.iter().flat_map(|wave| wave.pairs.values().map(encode_pair_counts)));
            corpus.extend(migration.history.values().map(encode_phase_change));
        }
    }
    corpus.extend((0..HOSTILE_ENTRIES).map(|_| encode_migration_spec(&fuzz.draw(&hostile_spec()))));
    let mut decoded = 0;
    for _ in 0..fuzz.rounds * 2 {
        let bytes = fuzz.mutate_any(&corpus);
        let _dump = fuzz.dump_on_panic("a migration row", &bytes);
        // Run every decoder on every row, as if it were stored under the wrong key.
        let results = [
            check_round_trip(&bytes, decode_migration_spec, encode_migration_spec),
            check_round_trip(&bytes, decode_migration_head, encode_migration_head),
            check_round_trip(&bytes, decode_wave_state, encode_wave_state),
            check_round_trip(&bytes, decode_pair_counts, encode_pair_counts),
            check_round_trip(&bytes, decode_phase_change, encode_phase_change),
            check_round_trip(&bytes, decode_member_outcome, |outcome| encode_member_outcome(*outcome)),
        ];
        decoded += u32::from(results.contains(&true));
    }
    assert!(decoded > fuzz.rounds / 10, "too few mutated rows decoded: {decoded}");
}

#[test]
fn mutated_chunks_round_trip() {
    let mut fuzz = Fuzzer::new("chunks in pieces", 4);
    let mut decoded = 0;
    for _ in 0..fuzz.rounds {
        let members = fuzz.draw(&vec((device(), wave()), 0..200));
        let chunk = berth_core::migration::Chunk {
            source: berth_core::HubNo(fuzz.random.random()),
            target: berth_core::HubNo(3),
            members,
        };
        let mut pieces = encode_chunk(&chunk);
        let at = fuzz.random.random_range(0..pieces.len());
        let other = pieces[fuzz.random.random_range(0..pieces.len())].clone();
        pieces[at] = fuzz.mutate(&pieces[at], &other);
        let _dump = fuzz.dump_on_panic("a piece of a chunk", &pieces[at]);
        if let Ok(count) = pieces.first().map_or(Ok(0), |first| chunk_pieces(first)) {
            assert!(count <= CHUNK_PIECES_MAX);
        }
        let Ok(chunk) = decode_chunk(&pieces) else { continue };
        decoded += 1;
        assert!(chunk.members.len() <= BATCH_DEVICES_MAX);
        let round_trip = encode_chunk(&chunk);
        assert!(round_trip.iter().all(|piece| piece.len() <= CHUNK_PIECE_BYTES_MAX));
        assert_eq!(decode_chunk(&round_trip), Ok(chunk));
    }
    assert!(decoded > fuzz.rounds / 20, "too few mutated chunks decoded: {decoded}");
}

#[test]
fn largest_member_lists_survive_mutation() {
    let mut fuzz = Fuzzer::new("largest member lists", 100);
    let (model, _) = model_with_migrations(&mut fuzz, STEPS);
    let id = |n: usize| DeviceId::parse(DEVICES.get(n).copied().unwrap_or(&format!("d{n}"))).unwrap();
    let step = |action| {
        anonymous(Command::Migration(MigrationStep { migration: MigrationNo(1), expected: None, action }))
    };
    let stage = |count: usize| {
        let members = (0..count).map(|n| (id(n), WaveNo(u16::try_from(n % 3).unwrap_or_default()))).collect();
        let (source, target) = (HUBS[0].parse().unwrap(), HUBS[1].parse().unwrap());
        step(MigrationAction::Stage(StageChunk { chunk: ChunkNo(0), source, target, members }))
    };
    let update = |count: usize| {
        let members = (0..count).map(|n| (id(n), Epoch(n as u64))).collect();
        step(MigrationAction::UpdateMembers(MemberUpdate {
            event: MemberEvent::Settled,
            evidence: EvidenceSource::Dps,
            members,
        }))
    };
    assert!(encode_proposal(&stage(BATCH_DEVICES_MAX + 1)).is_err());
    assert!(encode_proposal(&update(BATCH_DEVICES_MAX + 1)).is_err());
    let corpus = [stage(BATCH_DEVICES_MAX), update(BATCH_DEVICES_MAX)]
        .map(|proposal| Vec::from(encode_proposal(&proposal).unwrap()));
    for _ in 0..fuzz.rounds {
        let bytes = fuzz.mutate_any(&corpus);
        if let Ok(proposal) = decode_proposal(&bytes) {
            decide_and_check(&model, &proposal, START_TIME);
        }
    }
}
