//! Fuzzes the decoders for commands, rows, topology objects, label sets, replies and tokens.

use berth_core::model::Model;
use berth_core::{Command, Decision, Delta, Proposal, Timestamp, TopologyChange, decide};
use berth_proto::convert::PackedIds;
use berth_proto::disk::{
    MAPPING_BYTES_MAX, REPLY_BYTES_MAX, decode_hub, decode_label_set, decode_mapping, decode_proposal,
    decode_reply, decode_route, decode_scope, decode_stamp, encode_hub, encode_label_set, encode_mapping,
    encode_proposal, encode_reply, encode_route, encode_scope, encode_stamp,
};
use berth_proto::{ReadToken, SnapshotToken};
use berth_store::pages::VALUE_BYTES_MAX;
use berth_tests::strategies::{START_TIME, anonymous, command, hostile_proposal};
use proptest::prelude::any;
use rand::RngExt;

use crate::Fuzzer;
use crate::migrations::check_change;

const CORPUS_SIZE: usize = 60;
/// Number of commands used to populate a model.
const STEPS: usize = 60;
/// Capacity of the reply cache. It is small so that eviction is exercised.
pub const REPLIES_MAX: u64 = 20;
/// Size limit of a corpus entry. Maximum-size batches have their own test.
const CORPUS_ENTRY_BYTES_MAX: usize = 4_096;

/// Returns a model in which most generated commands refer to existing objects.
pub fn populated_model(fuzz: &mut Fuzzer) -> Model {
    let mut model = Model::with_replies_max(REPLIES_MAX);
    for (proposal, now) in fuzz.history(STEPS) {
        // Rejections are expected.
        let _ = model.propose(&proposal, now);
    }
    model
}

/// Returns encoded proposals, both realistic and hostile.
pub fn proposal_corpus(fuzz: &mut Fuzzer) -> Vec<Vec<u8>> {
    let mut corpus = Vec::new();
    while corpus.len() < CORPUS_SIZE {
        let mut proposal = match corpus.len() % 3 {
            0 => fuzz.draw(&hostile_proposal()),
            _ => anonymous(fuzz.draw(&command())),
        };
        if corpus.len() % 4 == 1 {
            proposal.request_id = Some(berth_tests::strategies::request_id(START_TIME, 3));
        }
        corpus.extend(
            encode_proposal(&proposal)
                .ok()
                .map(Vec::from)
                .filter(|bytes| bytes.len() < CORPUS_ENTRY_BYTES_MAX),
        );
    }
    corpus
}

/// Returns a leader timestamp, occasionally the minimum or maximum.
pub fn random_timestamp(fuzz: &mut Fuzzer) -> Timestamp {
    match fuzz.random.random_range(0..20) {
        0 => Timestamp(u64::MAX),
        1 => Timestamp(0),
        _ => Timestamp(START_TIME.0 + fuzz.random.random_range(0..100_000)),
    }
}

#[test]
fn mutated_commands_round_trip_and_can_be_decided() {
    let mut fuzz = Fuzzer::new("commands", 1);
    let corpus = proposal_corpus(&mut fuzz);
    let mut model = populated_model(&mut fuzz);
    let (mut decoded, mut accepted) = (0, 0);
    for round in 0..fuzz.rounds {
        let bytes = fuzz.mutate_any(&corpus);
        let _dump = fuzz.dump_on_panic("a command", &bytes);
        let Ok(proposal) = decode_proposal(&bytes) else { continue };
        decoded += 1;
        let round_trip = encode_proposal(&proposal).expect("a decoded value encodes");
        let round_trip = decode_proposal(&round_trip).expect("an encoded value decodes");
        assert_eq!(without_hash(&round_trip), without_hash(&proposal), "the round trip changed the command");
        accepted += u32::from(decide_and_check(&model, &proposal, random_timestamp(&mut fuzz)));
        // Mutated commands fill the model with garbage, so replace it periodically.
        let _ = model.propose(&proposal, START_TIME);
        if round % 400 == 399 {
            model = populated_model(&mut fuzz);
        }
    }
    println!("commands: {decoded} decoded, {accepted} accepted");
    assert!(decoded > fuzz.rounds / 20, "too few mutated commands decoded: {decoded}");
}

/// Clears the payload hash, which differs between two encodings of the same command.
fn without_hash(proposal: &Proposal) -> Proposal {
    Proposal { payload_hash: 0, ..proposal.clone() }
}

/// Runs `decide` and checks that its changes can be stored. Returns true if the proposal was accepted.
pub fn decide_and_check(model: &Model, proposal: &Proposal, now: Timestamp) -> bool {
    match decide(model, proposal, model.revision.next(), now) {
        Decision::Accepted { delta, .. } => {
            check_writable(&delta);
            true
        }
        Decision::Repeated(_) | Decision::Rejected(_) => false,
    }
}

/// Checks that accepted changes round-trip and fit in rows. Otherwise every node would halt at this entry.
fn check_writable(delta: &Delta) {
    for (device, mapping) in &delta.devices {
        let Some(mapping) = mapping else { continue };
        let mut row = Vec::new();
        encode_mapping(mapping, &mut row).unwrap_or_else(|e| panic!("the row of {device}: {e}"));
        assert!(row.len() <= MAPPING_BYTES_MAX);
        assert_eq!(decode_mapping(&row).as_ref(), Ok(mapping));
    }
    for labels in delta.label_sets.iter().filter_map(|(_, labels)| labels.as_ref()) {
        let value = encode_label_set(labels);
        assert!(value.len() <= VALUE_BYTES_MAX, "a label set of {} bytes", value.len());
        assert_eq!(decode_label_set(&value).as_ref(), Ok(labels));
    }
    for change in &delta.topology {
        let bytes = match change {
            TopologyChange::PutStamp(stamp) => {
                let value = encode_stamp(stamp);
                assert_eq!(decode_stamp(&value).as_ref(), Ok(stamp));
                value.len()
            }
            TopologyChange::PutHub(hub) => {
                let value = encode_hub(hub);
                assert_eq!(decode_hub(&value).as_ref(), Ok(hub));
                value.len()
            }
            TopologyChange::PutScope(scope) => {
                let value = encode_scope(scope);
                assert_eq!(decode_scope(&value).as_ref(), Ok(scope));
                value.len()
            }
            TopologyChange::PutRoute(route) => {
                let value = encode_route(route);
                assert_eq!(decode_route(&value).as_ref(), Ok(route));
                value.len()
            }
            _ => 0,
        };
        assert!(bytes <= VALUE_BYTES_MAX, "a topology object of {bytes} bytes does not fit in a row");
    }
    delta.migrations.iter().for_each(check_change);
    if let Some((_, reply)) = &delta.reply {
        let value = encode_reply(reply);
        assert!(value.len() <= REPLY_BYTES_MAX, "a reply of {} bytes", value.len());
        assert_eq!(decode_reply(&value).unwrap().payload_hash, reply.payload_hash);
    }
}

#[test]
fn row_encoding_is_canonical() {
    let mut fuzz = Fuzzer::new("rows", 1);
    let corpus: Vec<Vec<u8>> = (0..5)
        .flat_map(|_| populated_model(&mut fuzz).devices.into_values())
        .map(|mapping| {
            let mut row = Vec::new();
            encode_mapping(&mapping, &mut row).unwrap();
            row
        })
        .collect();
    let mut decoded = 0;
    for _ in 0..fuzz.rounds * 4 {
        let bytes = fuzz.mutate_any(&corpus);
        let _dump = fuzz.dump_on_panic("a row", &bytes);
        if let Ok(mapping) = decode_mapping(&bytes) {
            let mut round_trip = Vec::new();
            encode_mapping(&mapping, &mut round_trip).expect("a decoded value encodes");
            // Digests cover the bytes, so equal mappings must have equal encodings.
            assert_eq!(round_trip, bytes, "non-canonical encoding of {mapping:?}");
            decoded += 1;
        }
    }
    assert!(decoded > fuzz.rounds / 20, "too few mutated rows decoded: {decoded}");
}

/// If `bytes` decode, asserts that the value round-trips and returns true.
pub fn check_round_trip<T: PartialEq + std::fmt::Debug, E: std::fmt::Debug>(
    bytes: &[u8],
    decode: impl Fn(&[u8]) -> Result<T, E>,
    encode: impl Fn(&T) -> Vec<u8>,
) -> bool {
    let Ok(decoded) = decode(bytes) else { return false };
    let round_trip = decode(&encode(&decoded)).expect("an encoded value decodes");
    assert_eq!(round_trip, decoded);
    true
}

#[test]
fn mutated_objects_and_replies_round_trip() {
    let mut fuzz = Fuzzer::new("objects and replies", 1);
    let (mut objects, mut replies) = (Vec::new(), Vec::new());
    for _ in 0..5 {
        let model = populated_model(&mut fuzz);
        objects.extend(model.topology.stamps().map(encode_stamp));
        objects.extend(model.topology.hubs().map(encode_hub));
        objects.extend(model.topology.scopes().map(encode_scope));
        objects.extend(model.topology.routes().map(encode_route));
        objects.extend(model.label_sets.values().map(encode_label_set));
        replies.extend(model.replies.values().map(encode_reply));
    }
    let mut decoded = 0;
    for _ in 0..fuzz.rounds {
        let bytes = fuzz.mutate_any(&objects);
        let _dump = fuzz.dump_on_panic("an object", &bytes);
        // Run every decoder on every object, as if a row were stored under the wrong key.
        let results = [
            check_round_trip(&bytes, decode_stamp, encode_stamp),
            check_round_trip(&bytes, decode_hub, encode_hub),
            check_round_trip(&bytes, decode_scope, encode_scope),
            check_round_trip(&bytes, decode_route, encode_route),
            check_round_trip(&bytes, decode_label_set, encode_label_set),
        ];
        decoded += u32::from(results.contains(&true));
    }
    assert!(decoded > fuzz.rounds / 20, "too few mutated objects decoded: {decoded}");
    for _ in 0..fuzz.rounds {
        let bytes = fuzz.mutate_any(&replies);
        let _dump = fuzz.dump_on_panic("a reply", &bytes);
        if let Ok(reply) = decode_reply(&bytes) {
            let written = encode_reply(&reply);
            // Truncation is idempotent.
            let truncated = decode_reply(&written).expect("an encoded value decodes");
            assert_eq!(encode_reply(&truncated), written);
        }
    }
}

#[test]
fn mutated_tokens_and_packed_ids_round_trip() {
    let mut fuzz = Fuzzer::new("tokens and packed IDs", 1);
    for _ in 0..fuzz.rounds {
        let (numbers, cluster) = fuzz.draw(&(any::<[u64; 4]>(), any::<u128>()));
        let revision = berth_core::Revision(numbers[0]);
        let read_token = ReadToken { cluster: uuid::Uuid::from_u128(cluster), restore_epoch: 7, revision };
        let [node_id, pin, revision, filter] = numbers;
        let snapshot = SnapshotToken { node_id, pin, revision, page: 3, row: 4, filter };
        let (read_token, snapshot) = (read_token.encode(), snapshot.encode());

        let bytes = fuzz.mutate(&read_token, snapshot.as_bytes());
        let _dump = fuzz.dump_on_panic("a read token", &bytes);
        if let Ok(token) = ReadToken::decode(&bytes) {
            assert_eq!(token.encode(), bytes);
        }
        let bytes = fuzz.mutate(snapshot.as_bytes(), &read_token);
        let _dump = fuzz.dump_on_panic("a snapshot token", &bytes);
        if let Ok(text) = std::str::from_utf8(&bytes)
            && let Ok(token) = SnapshotToken::decode(text)
        {
            assert_eq!(token.encode(), text.to_ascii_lowercase());
        }
        let packed = berth_proto::convert::pack_ids(["d0", "device-1", "x"]);
        let bytes = fuzz.mutate(&packed, &read_token);
        let _dump = fuzz.dump_on_panic("packed IDs", &bytes);
        let ids: Vec<_> = PackedIds::new(&bytes).collect();
        assert!(ids.len() <= PackedIds::new(&bytes).count_ids());
        if ids.iter().all(Result::is_ok) {
            assert_eq!(berth_proto::convert::pack_ids(ids.into_iter().flatten()), bytes);
        }
    }
}

#[test]
fn largest_batch_survives_mutation() {
    let mut fuzz = Fuzzer::new("largest batch", 100);
    let model = populated_model(&mut fuzz);
    let assign = loop {
        if let Command::BatchAssign(batch) = fuzz.draw(&command())
            && let Some(assign) = batch.first()
        {
            break assign.clone();
        }
    };
    let batch = |count| anonymous(Command::BatchAssign(vec![assign.clone(); count]));
    assert!(encode_proposal(&batch(berth_core::BATCH_DEVICES_MAX + 1)).is_err());
    let original = Vec::from(encode_proposal(&batch(berth_core::BATCH_DEVICES_MAX)).unwrap());
    for _ in 0..fuzz.rounds {
        let bytes = fuzz.mutate(&original, &[]);
        if let Ok(proposal) = decode_proposal(&bytes) {
            decide_and_check(&model, &proposal, START_TIME);
        }
    }
}
