//! Golden bytes of migrations in the log, on disk and in the public API.

use berth_core::disconnect::Trial;
use berth_core::migration::{
    Chunk, EndpointKind, EndpointSetting, MemberOutcome, MemberTally, MigrationHead, MigrationSpec, Mode,
    Nudge, OutcomeCounts, PairCounts, Phase, PhaseChange, Population, Ramp, Rollback, Selector, Target,
    TrafficBaseline, TrafficEvent, TrafficProfile, TrafficStage, TrafficState, TrafficStep, TrafficUpdate,
    WaveSize, WaveState,
};
use berth_core::{
    ArmName, ChunkNo, Command, DeviceId, Epoch, EvidenceSource, HubName, HubNo, Labels, MemberEvent,
    MemberUpdate, MigrationAction, MigrationNo, MigrationStep, Proposal, Revision, RouteKey, ScopeName,
    StageChunk, StampName, StampNo, Status, Timestamp, WaveNo,
};
use berth_proto::disk::{
    decode_chunk, decode_member_outcome, decode_migration_head, decode_migration_spec, decode_pair_counts,
    decode_phase_change, decode_proposal, decode_wave_state, encode_chunk, encode_member_outcome,
    encode_migration_head, encode_migration_spec, encode_pair_counts, encode_phase_change, encode_proposal,
    encode_wave_state,
};

use berth_proto::v1;
use prost::Message;

use super::{Golden, assert_round_trip, check, from_hex, text};

fn hub(name: &str) -> HubName {
    HubName::parse(name).unwrap()
}

fn device(id: &str) -> DeviceId {
    DeviceId::parse(id).unwrap()
}

fn listed_spec() -> MigrationSpec {
    MigrationSpec {
        name: String::new(),
        mode: Mode::Handover,
        population: Population::Listed,
        target: Target::Hub(hub("b.example")),
        waves: vec![WaveSize::Rest],
        routes: Vec::new(),
        traffic: Vec::new(),
        cordons_source: false,
        overcommits: false,
        is_automatic: false,
        ramp: Ramp::default(),
        planned: None,
        is_source_lost: false,
        accepted: Default::default(),
    }
}

fn selector_spec() -> MigrationSpec {
    MigrationSpec {
        name: "blue → green".to_owned(),
        mode: Mode::CutOver,
        population: Population::Selected(Selector {
            hub: Some(hub("a.example")),
            stamp: Some(StampName::parse("weu-1").unwrap()),
            scope: Some(ScopeName::parse("0ne1").unwrap()),
            labels: Labels::parse([("ring", "2")]).unwrap(),
            status: Some(Status::Unassigned),
            parts: Some(2_500),
            is_everything: true,
        }),
        target: Target::Stamp(StampName::parse("weu-2").unwrap()),
        waves: vec![WaveSize::Devices(300), WaveSize::Parts(1_000), WaveSize::Rest],
        routes: vec![RouteKey::parse("app.example").unwrap()],
        traffic: Vec::new(),
        cordons_source: true,
        overcommits: true,
        is_automatic: true,
        ramp: Ramp::default(),
        planned: None,
        is_source_lost: false,
        accepted: Default::default(),
    }
}

const LISTED: &str = "01220b0a09622e6578616d706c652a021801";
const SELECTED: &str = "010a0e626c756520e2869220677265656e10011a2a0a09612e6578616d706c6512057765752d311a04306e653122\
    090a0472696e670a0132280030c4133801220712057765752d322a0308ac022a0310e8072a021801320b6170702e\
    6578616d706c65380140014801";

#[test]
fn specifications() {
    check(&[
        Golden::new("listed spec", encode_migration_spec(&listed_spec()), LISTED),
        Golden::new("selector spec", encode_migration_spec(&selector_spec()), SELECTED),
    ]);
    assert_eq!(decode_migration_spec(&from_hex(LISTED)).unwrap(), listed_spec());
    assert_eq!(decode_migration_spec(&from_hex(SELECTED)).unwrap(), selector_spec());
}

const NUDGED: [&str; 2] = [
    "01220b0a09622e6578616d706c652a021801520610 9c4a420161",
    "01220b0a09622e6578616d706c652a021801520610 9c4a4a0161",
];

#[test]
fn nudges() {
    let nudged = [Nudge::Method("a".to_owned()), Nudge::Property("a".to_owned())]
        .map(|nudge| MigrationSpec { ramp: Ramp { nudge: Some(nudge), ..Ramp::default() }, ..listed_spec() });
    check(&[
        Golden::new("method nudge", encode_migration_spec(&nudged[0]), NUDGED[0]),
        Golden::new("property nudge", encode_migration_spec(&nudged[1]), NUDGED[1]),
    ]);
    assert_eq!(NUDGED.map(|hex| decode_migration_spec(&from_hex(hex)).unwrap()), nudged);
}

/// Returns a cut-over with two Traffic Manager steps in the same profile.
fn traffic_spec() -> MigrationSpec {
    let name = |text: &str| ArmName::parse(text).unwrap();
    let step = |endpoint, kind, weight, is_enabled| TrafficStep {
        profile: TrafficProfile {
            subscription: name("sub"),
            resource_group: name("rg"),
            profile: name("fleet"),
        },
        kind,
        endpoint: name(endpoint),
        change: EndpointSetting { weight, is_enabled },
    };
    let traffic = vec![
        step("green", EndpointKind::External, Some(500), Some(true)),
        step("blue", EndpointKind::Nested, None, Some(false)),
    ];
    MigrationSpec { mode: Mode::CutOver, traffic, ..listed_spec() }
}

const TRAFFIC_SPEC: &str = "011001220b0a09622e6578616d706c652a0218015a220a100a03737562120272671a05666c65657410011a056772\
    65656e220508f40310015a0c10021a04626c756522021000";
const TRAFFIC_HEAD: &str = "01081120ac024a090000000000000000007214080212090a040805100010ac021880d095ffbc317213080112090a\
    040805100010ac022204617761797200";

#[test]
fn traffic_manager_steps() {
    let before = TrafficBaseline {
        setting: EndpointSetting { weight: Some(5), is_enabled: Some(false) },
        ttl_seconds: 300,
    };
    let done = TrafficState {
        stage: TrafficStage::Done,
        before: Some(before),
        at: Timestamp(1_700_000_000_000),
        error: String::new(),
    };
    let failed = TrafficState {
        stage: TrafficStage::Intended,
        before: Some(before),
        at: Timestamp(0),
        error: "away".to_owned(),
    };
    let mut head = MigrationHead::planned(MigrationNo(17), Revision(300));
    head.traffic = vec![done, failed, TrafficState::default()];
    check(&[
        Golden::new("specification with endpoints", encode_migration_spec(&traffic_spec()), TRAFFIC_SPEC),
        Golden::new("head with endpoints", encode_migration_head(&head), TRAFFIC_HEAD),
    ]);
    assert_eq!(decode_migration_spec(&from_hex(TRAFFIC_SPEC)).unwrap(), traffic_spec());
    assert_eq!(decode_migration_head(&from_hex(TRAFFIC_HEAD)).unwrap(), head);
}

const HEAD: &str = "0108111004180320ac0228023090033803408092f4014a0a0100ac0204050607080952100a0b6170702e6578616d\
    706c6510ac0258016009";
const WAVE: &str = "01080310ac021880d095ffbc31";
const PAIR_COUNTS: &str = "010a0901000304050607ac0210081809";
const PAIR_COUNTS_WITH_FAILURES: &str = "010a0901000304050607ac021008180920ac02";
const CHANGE: &str = "01080710ad021881d095ffbc3122093132372e302e302e312a07776879206e6f74";

#[test]
fn migration_progress() {
    let head = MigrationHead {
        no: MigrationNo(17),
        phase: Phase::Paused,
        paused_in: Some(Phase::Moving),
        is_frozen: false,
        revision: Revision(300),
        released: 2,
        chunks: 400,
        finalized_chunks: 3,
        population: 4_000_000,
        without_lever: 0,
        failed_at_resume: 0,
        digest: 0,
        recently_instructed: Vec::new(),
        outcomes: OutcomeCounts::from_counts([1, 0, 300, 4, 5, 6, 7, 8, 9, 0, 0, 0]),
        switched_routes: vec![(RouteKey::parse("app.example").unwrap(), StampNo(300))],
        traffic: Vec::new(),
        returns_at_once: true,
        leaves_stragglers: false,
        follows_devices: false,
        confirms_returns: false,
        nudge: None,
        trial: None,
        unreadable_hubs: None,
        next_history_key: 9,
        accepted: Default::default(),
    };
    let wave =
        WaveState { flips: 3, flipped_revision: Revision(300), flipped_at: Timestamp(1_700_000_000_000) };
    let pointing = MemberTally::from_counts([1, 0, 3, 4, 5, 6, 7, 300]);
    let counts = PairCounts {
        active: pointing,
        retired: MemberTally::default(),
        finalized_at_source: 8,
        finalized_at_target: 9,
        failed: 0,
    };
    let failing = PairCounts { failed: 300, ..counts };
    let change = PhaseChange {
        phase: Phase::RollingBack,
        revision: Revision(301),
        at: Timestamp(1_700_000_000_001),
        actor: "127.0.0.1".to_owned(),
        reason: "why not".to_owned(),
    };
    check(&[
        Golden::new("head", encode_migration_head(&head), HEAD),
        Golden::new("wave", encode_wave_state(&wave), WAVE),
        Golden::new("pair counts", encode_pair_counts(&counts), PAIR_COUNTS),
        Golden::new("pair counts with failures", encode_pair_counts(&failing), PAIR_COUNTS_WITH_FAILURES),
        Golden::new("phase change", encode_phase_change(&change), CHANGE),
        Golden::new("outcome", encode_member_outcome(MemberOutcome::Removed), "01 04"),
    ]);
    assert_eq!(decode_migration_head(&from_hex(HEAD)).unwrap(), head);
    assert_eq!(decode_wave_state(&from_hex(WAVE)).unwrap(), wave);
    assert_eq!(decode_pair_counts(&from_hex(PAIR_COUNTS)).unwrap(), counts);
    assert_eq!(decode_pair_counts(&from_hex(PAIR_COUNTS_WITH_FAILURES)).unwrap(), failing);
    assert_eq!(decode_phase_change(&from_hex(CHANGE)).unwrap(), change);
    assert_eq!(decode_member_outcome(&[1, 4]).unwrap(), MemberOutcome::Removed);
}

fn members() -> Vec<(DeviceId, WaveNo)> {
    [("a", 0), ("bb", 300), ("c", 300), ("d", 0)].map(|(id, wave)| (device(id), WaveNo(wave))).to_vec()
}

#[test]
fn chunks() {
    const SMALL: &str = "01 00 07000000 0c0b0a00 01000000 04000000 01 61 00 ac02 02 6262 01 63 00 00 01 64";
    const SECOND_HEAD: &str = "01 01 00 05";
    let small = Chunk { source: HubNo(7), target: HubNo(0x0a_0b0c), members: members() };
    let pieces = encode_chunk(&small);
    assert_eq!(pieces.len(), 1);
    check(&[Golden::new("chunk", pieces[0].clone(), SMALL)]);
    assert_eq!(decode_chunk([from_hex(SMALL)]).unwrap(), small);
    // Each piece repeats the wave marker.
    let member = |n: usize| (device(&format!("{n:0>128}")), WaveNo(5));
    let large = Chunk { members: (0..31).map(member).collect(), ..small };
    let pieces = encode_chunk(&large);
    let lengths: Vec<usize> = pieces.iter().map(Vec::len).collect();
    assert_eq!(lengths, [18 + 2 + 30 * 129, 2 + 2 + 129]);
    check(&[Golden::new("second piece", pieces[1][..4].to_vec(), SECOND_HEAD)]);
    assert_eq!(decode_chunk(pieces).unwrap(), large);
}

fn commands() -> Vec<(&'static str, Command, &'static str)> {
    let step = |expected, action| {
        Command::Migration(MigrationStep { migration: MigrationNo(0x0102_0304), expected, action })
    };
    let step_command = |action| step(None, action);
    let stage = MigrationAction::Stage(StageChunk {
        chunk: ChunkNo(0x0506_0708),
        source: hub("a.example"),
        target: hub("b.example"),
        members: members(),
    });
    let update = MigrationAction::UpdateMembers(MemberUpdate {
        event: MemberEvent::Arrived,
        evidence: EvidenceSource::Gateway,
        members: vec![(device("a"), Epoch(1)), (device("bb"), Epoch(300))],
    });
    let traffic_update = |event| step_command(MigrationAction::Traffic(TrafficUpdate { step: 1, event }));
    let before = TrafficBaseline {
        setting: EndpointSetting { weight: Some(5), is_enabled: Some(false) },
        ttl_seconds: 300,
    };
    vec![
        ("create", Command::CreateMigration(Box::new(listed_spec())), "01220b0a09622e6578616d706c652a021801"),
        (
            "stage",
            step(Some(Revision(300)), stage),
            "010104030201ac020807060509612e6578616d706c6509622e6578616d706c6504016100ac020262620163000001\
             64",
        ),
        ("update members", step_command(update), "020004030201020202016101026262ac02"),
        ("begin staging", step_command(MigrationAction::BeginStaging), "0300040302016801"),
        ("seal", step_command(MigrationAction::Seal), "0300040302010801"),
        (
            "start",
            step(Some(Revision(300)), MigrationAction::Start { accepts_no_lever: false }),
            "030104030201ac021000",
        ),
        ("release", step_command(MigrationAction::Release(WaveNo(2))), "0300040302011802"),
        ("pause", step_command(MigrationAction::Pause), "0300040302012001"),
        ("resume", step_command(MigrationAction::Resume), "0300040302012801"),
        ("cancel", step_command(MigrationAction::Cancel), "0300040302013001"),
        ("roll back", step_command(MigrationAction::RollBack { at_once: false }), "0300040302013800"),
        ("roll back at once", step_command(MigrationAction::RollBack { at_once: true }), "0300040302013801"),
        ("settle", step_command(MigrationAction::Settle), "0300040302014001"),
        ("complete", step_command(MigrationAction::Complete { stragglers_max: 300 }), "03000403020148ac02"),
        (
            "finalize",
            step_command(MigrationAction::Finalize { chunk: ChunkNo(300), leaves_stragglers: true }),
            "030004030201520508ac021001",
        ),
        ("finish", step_command(MigrationAction::Finish), "0300040302015801"),
        ("forget", step_command(MigrationAction::Forget), "0300040302016001"),
        (
            "intended",
            traffic_update(TrafficEvent::Intended(before)),
            "030004030201720d080112090a040805100010ac02",
        ),
        ("done", traffic_update(TrafficEvent::Done), "030004030201720408011801"),
        ("returning", traffic_update(TrafficEvent::Returning), "030004030201720408012001"),
        ("returned", traffic_update(TrafficEvent::Returned), "030004030201720408012801"),
        (
            "left alone",
            traffic_update(TrafficEvent::LeftAlone(text("weight 7"))),
            "030004030201720c080132087765696768742037",
        ),
        ("failed", traffic_update(TrafficEvent::Failed(text("away"))), "030004030201720808013a0461776179"),
        ("remark", step_command(MigrationAction::Remark), "0300040302017801"),
        (
            "return",
            step_command(MigrationAction::Return(Rollback {
                at_once: false,
                follows: true,
                nudge: Some(Nudge::Disconnect(60)),
            })),
            "03000403020182010610011a02183c",
        ),
        ("nudges off", step_command(MigrationAction::SetNudge(None)), "0300040302018a0100"),
        ("trial passed", step_command(MigrationAction::Trial(Trial::Passed)), "0300040302019201021801"),
        (
            "unreadable hubs",
            step_command(MigrationAction::RecordUnreadable(vec![HubNo(1)])),
            "0300040302019a01030a0101",
        ),
    ]
}

#[test]
fn proposals_in_the_log() {
    let head = |command: &Command| {
        let kind = if matches!(command, Command::CreateMigration(_)) { 5 } else { 6 };
        [&[1, kind, 0, 0, 3, 0], b"why".as_slice()].concat()
    };
    let proposal = |command: &Command| Proposal {
        request_id: None,
        payload_hash: 0,
        actor: String::new(),
        reason: "why".to_owned(),
        command: command.clone(),
    };
    let mut cases = Vec::new();
    for (name, command, hex) in commands() {
        let bytes = encode_proposal(&proposal(&command)).unwrap();
        let body = bytes.strip_prefix(head(&command).as_slice()).unwrap();
        cases.push(Golden::new(name, body, hex));
    }
    check(&cases);
    for (_, command, hex) in commands() {
        let bytes = [head(&command), from_hex(hex)].concat();
        assert_eq!(decode_proposal(&bytes).unwrap(), proposal(&command));
    }
}

fn place(hub: &str) -> Option<v1::MigrationPlace> {
    Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(text(hub))) })
}

fn wave(size: v1::wave_size::Size) -> v1::WaveSize {
    v1::WaveSize { size: Some(size) }
}

fn time(seconds: i64) -> Option<prost_types::Timestamp> {
    Some(prost_types::Timestamp { seconds, nanos: 0 })
}

fn step_to_green() -> v1::TrafficStep {
    v1::TrafficStep {
        subscription: text("sub"),
        resource_group: text("rg"),
        profile: text("fleet"),
        kind: v1::TrafficEndpointKind::External as i32,
        endpoint: text("green"),
        weight: Some(500),
        enabled: Some(false),
    }
}

goldens! {
    spec_with_selector: v1::MigrationSpec {
        mode: v1::MigrationMode::CutOver as i32,
        target: Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Stamp(text("weu-2"))) }),
        waves: vec![
            wave(v1::wave_size::Size::Devices(300)),
            wave(v1::wave_size::Size::BasisPoints(1_000)),
            wave(v1::wave_size::Size::Rest(v1::WaveRest {})),
        ],
        routes: vec![text("app.example")],
        traffic: Vec::new(),
        cordon_source: true,
        overcommit: true,
        automatic: true,
        source_lost: false,
        ramp: None,
        population: Some(v1::migration_spec::Population::Selector(v1::DeviceSelector {
            hub: text("a.example"),
            stamp: text("weu-1"),
            scope: text("0ne1"),
            labels: [(text("ring"), text("2"))].into(),
            status: v1::MappingStatus::Assigned as i32,
            basis_points: 2_500,
            everything: true,
        })),accept: Vec::new()} => "08021a2a0a09612e6578616d706c6512057765752d311a04306e653122090a0472696e67120132280330c4133801\
        220712057765752d322a0308ac022a0310e8072a021a00320b6170702e6578616d706c65380140014801";
    handover_spec: v1::MigrationSpec {
        mode: v1::MigrationMode::Handover as i32,
        ramp: Some(v1::MigrationRamp {
            devices_per_minute: 250,
            ready_basis_points: Some(9_000),
            abort: Some(v1::AbortRule {
                failed_basis_points: Some(100),
                late_basis_points: Some(2_000),
                late_after: Some(prost_types::Duration { seconds: 1_800, nanos: 0 }),
                roll_back: true,
            }),
            nudge_method: text("reprovision"),
            nudge_property: String::new(),disconnect_seconds: 0}),
        ..v1::MigrationSpec::default()
    } => "0801522108fa0110a8461a0c086410d00f1a0308880e2001220b726570726f766973696f6e";
    spec_with_nudge_property: v1::MigrationSpec {
        ramp: Some(v1::MigrationRamp { nudge_property: text("reprovision"), ..v1::MigrationRamp::default() }),
        ..v1::MigrationSpec::default()
    } => "520d2a0b726570726f766973696f6e";
    traffic_step: step_to_green() => "0a03737562120272671a05666c65657420022a05677265656e30f4033800";
    migration_traffic: v1::MigrationTraffic {
        step: Some(step_to_green()),
        stage: v1::TrafficStage::Done as i32,
        before: Some(v1::TrafficBefore {
            weight: Some(5),
            enabled: Some(true),
            ttl: Some(prost_types::Duration { seconds: 300, nanos: 0 }),
        }),
        time: time(5),
        waits_until: time(305),
        trouble: text("t"),
    } => "0a1e0a03737562120272671a05666c65657420022a05677265656e30f403380010031a09080510011a0308ac0222\
        0208052a0308b102320174";
    planned_traffic: v1::PlannedTraffic {
        step: Some(step_to_green()),
        ttl: Some(prost_types::Duration { seconds: 300, nanos: 0 }),
    } => "0a1e0a03737562120272671a05666c65657420022a05677265656e30f4033800120308ac02";
    spec_with_listed_devices: v1::MigrationSpec {
        target: place("b.example"),
        population: Some(v1::migration_spec::Population::Listed(v1::ListedPopulation {})),
        ..v1::MigrationSpec::default()
    } => "1200220b0a09622e6578616d706c65";
    migration: v1::Migration {
        name: text("migrations/17"),
        display_name: text("blue → green"),
        spec: None,
        phase: v1::MigrationPhase::Paused as i32,
        paused_in: v1::MigrationPhase::Moving as i32,
        population: 300,
        members: Some(v1::MemberCounts { staged: 1, instructed: 2, arrived: 3, settled: 4 }),
        outcomes: Some(v1::MemberOutcomes {
            settled: 1,
            stragglers: 2,
            diverted: 3,
            changed_elsewhere: 4,
            removed: 5,
            cancelled: 6,
            rolled_back: 7,
            ..v1::MemberOutcomes::default()
        }),
        waves: vec![v1::MigrationWave {
            size: Some(wave(v1::wave_size::Size::Devices(1))),
            released: true,
            members: Some(v1::MemberCounts { staged: 1, ..v1::MemberCounts::default() }),
            let_go: 2,
            flips: 3,
            flip_revision: 300,
            flip_time: time(5),
            ..v1::MigrationWave::default()
        }],
        chunks: 3,
        folded_chunks: 2,
        turned_routes: vec![v1::TurnedRoute { key: text("app.example"), stamp: text("weu-1") }],
        returns_at_once: true,
        leaves_stragglers: false,
        history: vec![v1::MigrationPhaseChange {
            phase: v1::MigrationPhase::Planned as i32,
            revision: 299,
            time: time(4),
            actor: text("me"),
            reason: text("why"),
        }],
        next_steps: vec![v1::MigrationVerb::Resume as i32, v1::MigrationVerb::RollBack as i32],
        revision: 300,
        traffic: Vec::new(),
        without_lever: 5,
        ..v1::Migration::default()
    } => "0a0d6d6967726174696f6e732f3137120e626c756520e2869220677265656e2005280430ac023a08080110021803\
        2004420e08011002180320042805300638074a150a02080110011a0208012002280330ac023a0208055003580262\
        140a0b6170702e6578616d706c6512057765752d3168017212080110ab021a02080422026d652a037768797a0205\
        078001ac02980105";
    create_migration_request: v1::CreateMigrationRequest {
        request_id: text("r"),
        reason: text("why"),
        validate_only: true,
        display_name: text("n"),
        spec: Some(v1::MigrationSpec { mode: 1, ..v1::MigrationSpec::default() }),
        plan_token: text("t"),
    } => "0a01721203776879180122016e2a020801320174";
    list_migrations_request: v1::ListMigrationsRequest {
        page_size: 300,
        page_token: text("t"),
        phase: v1::MigrationPhase::Moving as i32,
        open: true,
        consistency: None,
    } => "08ac0212017418042001";
    stage_migration_start: v1::StageMigrationRequest {
        message: Some(v1::stage_migration_request::Message::Start(v1::StageMigrationStart {
            request_id: text("r"),
            reason: text("why"),
            validate_only: true,
            name: text("migrations/17"),
            on_error: v1::OnError::Continue as i32,
            seal: true,
        })),
    } => "0a1d0a017212037768791801220d6d6967726174696f6e732f313728023001";
    stage_migration_chunk: v1::StageMigrationRequest {
        message: Some(v1::stage_migration_request::Message::Chunk(v1::StageMigrationChunk {
            packed_device_ids: berth_proto::convert::pack_ids(["a", "bb"]),
        })),
    } => "12070a050161026262";
    stage_migration_response: v1::StageMigrationResponse {
        header: None,
        received: 300,
        taken: 2,
        members_before: 3,
        refused: 4,
        errors: vec![v1::RefusedDevice { ordinal: 299, device_id: text("d"), error: None }],
        warnings: Vec::new(),
        migration: Some(v1::Migration { name: text("m"), ..v1::Migration::default() }),
    } => "10ac02180220032804320608ab0212016442030a016d";
    start_migration_request: v1::StartMigrationRequest {
        request_id: text("r"),
        reason: text("why"),
        validate_only: true,
        name: text("migrations/17"),
        expected_revision: 300,
        accept_no_lever: true,accept: Vec::new()} => "0a017212037768791801220d6d6967726174696f6e732f313728ac023001";
    release_wave_request: v1::ReleaseWaveRequest {
        request_id: text("r"),
        reason: text("why"),
        validate_only: true,
        name: text("migrations/17"),
        expected_revision: 300,
        wave: 2,accept: Vec::new()} => "0a017212037768791801220d6d6967726174696f6e732f313728ac023002";
    roll_back_migration_request: v1::RollBackMigrationRequest {
        name: text("migrations/17"),
        at_once: true,
        ..v1::RollBackMigrationRequest::default()
    } => "220d6d6967726174696f6e732f31373001";
    complete_migration_request: v1::CompleteMigrationRequest {
        name: text("migrations/17"),
        stragglers_max: 300,
        ..v1::CompleteMigrationRequest::default()
    } => "220d6d6967726174696f6e732f313730ac02";
    evacuate_request: v1::EvacuateRequest {
        request_id: text("r"),
        reason: text("why"),
        validate_only: true,
        source: place("a.example"),
        target: place("b.example"),
        overcommit: true,
        routes: vec![text("app.example")],
        display_name: text("n"),
        ..v1::EvacuateRequest::default()
    } => "0a017212037768791801220b0a09612e6578616d706c652a0b0a09622e6578616d706c6530013a0b6170702e6578\
        616d706c6542016e";
    list_members_request: v1::ListMembersRequest {
        parent: text("migrations/17"),
        page_size: 300,
        page_token: text("t"),
        phases: vec![v1::MemberPhase::Arrived as i32],
        outcomes: vec![v1::MemberOutcome::Straggler as i32, v1::MemberOutcome::Removed as i32],
        consistency: None,
    } => "0a0d6d6967726174696f6e732f313710ac021a01742201032a020205";
    migration_member: v1::MigrationMember {
        device_id: text("d"),
        wave: 1,
        from: text("a.example"),
        to: text("b.example"),
        phase: v1::MemberPhase::Settled as i32,
        outcome: v1::MemberOutcome::Diverted as i32,
        hub: text("c.example"),
        epoch: 300,
        straggler_reason: 0,
        hindrance: text("r"),
        hindrance_kind: String::new(),
        twin: 0,
        twin_reason: String::new(),
    } => "0a016410011a09612e6578616d706c652209622e6578616d706c65280430033a09632e6578616d706c6540ac02520172";
}
