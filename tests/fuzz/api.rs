//! Sends mutated requests to a running node, and mutated topology files to the CLI. The node must respond to
//! every call without panicking and must keep serving.

use std::io::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use berth_proto::RawCodec;
use berth_proto::v1;
use berth_tests::final_check::expect_errors;
use berth_tests::node::{BlockingNode, NodeBuilder};
use bytes::Bytes;
use futures_util::stream;
use prost::Message;
use rand::RngExt;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::Fuzzer;
use crate::wire::{assignments, desired, packed};

/// Detects a node that hangs.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends raw messages in one call. Returns the final status code and message.
fn call(node: &BlockingNode, channel: &Channel, path: &'static str, messages: Vec<Bytes>) -> (Code, String) {
    node.runtime.block_on(async {
        let mut grpc = Grpc::new(channel.clone());
        grpc.ready().await.expect("the node accepts calls");
        let call = async {
            let request = Request::new(stream::iter(messages));
            let mut responses =
                grpc.streaming(request, PathAndQuery::from_static(path), RawCodec).await?.into_inner();
            while responses.message().await?.is_some() {}
            Ok::<(), Status>(())
        };
        match tokio::time::timeout(CALL_TIMEOUT, call).await.expect("the call finishes in time") {
            Ok(()) => (Code::Ok, String::new()),
            Err(status) => (status.code(), status.message().to_owned()),
        }
    })
}

/// Returns method paths with seed messages. Membership changes are excluded, because a mutated request could
/// legitimately remove the node.
fn calls(fuzz: &mut Fuzzer) -> Vec<(&'static str, Vec<Vec<u8>>)> {
    let assignments = assignments(fuzz);
    let local = || Some(v1::Consistency { level: Some(v1::consistency::Level::Local(v1::Local {})) });
    let request_id = || uuid::Uuid::now_v7().to_string();
    let apply = v1::ApplyRequest { desired: Some(desired()), ..v1::ApplyRequest::default() };
    let assign = assignments.iter().map(|assignment| {
        v1::AssignRequest {
            request_id: request_id(),
            assignment: Some(assignment.clone()),
            ..Default::default()
        }
        .encode_to_vec()
    });
    let batch = assignments.chunks(4).map(|items| {
        v1::BatchAssignRequest {
            items: items.to_vec(),
            packed: vec![packed(&items[0])],
            ..v1::BatchAssignRequest::default()
        }
        .encode_to_vec()
    });
    let chunk = |chunk_no| {
        let chunk = v1::ImportChunk {
            chunk_no,
            rows: assignments[..3].to_vec(),
            packed_device_ids: berth_proto::convert::pack_ids(["d0", "d5"]),
        };
        v1::ImportRequest { message: Some(v1::import_request::Message::Chunk(chunk)) }.encode_to_vec()
    };
    let lookup = |device| {
        v1::LookupRequest { consistency: local(), device: Some(device), ..Default::default() }.encode_to_vec()
    };
    let registration = v1::RegistrationRef { registration_id: "r0".to_owned(), scope: "0ne001".to_owned() };
    let filter = v1::ListRequest::default().encode_to_vec();
    vec![
        ("/berth.v1.TopologyService/Apply", vec![apply.encode_to_vec()]),
        ("/berth.v1.TopologyService/UpdateStamp", vec![desired().stamps[0].encode_to_vec()]),
        ("/berth.v1.TopologyService/DeleteHub", vec![desired().hubs[0].encode_to_vec()]),
        ("/berth.v1.TopologyService/SetState", vec![desired().routes[0].encode_to_vec()]),
        ("/berth.v1.TopologyService/ListHubs", vec![filter.clone()]),
        ("/berth.v1.TopologyService/SuggestPlacement", vec![assignments[0].encode_to_vec()]),
        ("/berth.v1.TopologyService/GetCapacity", vec![filter.clone()]),
        ("/berth.v1.DeviceService/Assign", assign.collect()),
        ("/berth.v1.DeviceService/BatchAssign", batch.collect()),
        ("/berth.v1.DeviceService/Import", vec![chunk(1), chunk(2)]),
        (
            "/berth.v1.DeviceService/Remove",
            vec![
                v1::RemoveRequest { device_id: "d0".to_owned(), ..v1::RemoveRequest::default() }
                    .encode_to_vec(),
            ],
        ),
        ("/berth.v1.DeviceService/List", vec![filter]),
        ("/berth.v1.DeviceService/Export", vec![v1::ExportRequest::default().encode_to_vec()]),
        (
            "/berth.v1.LookupService/Lookup",
            vec![
                lookup(v1::lookup_request::Device::DeviceId("d0".to_owned())),
                lookup(v1::lookup_request::Device::Registration(registration)),
            ],
        ),
        (
            "/berth.v1.LookupService/BatchLookup",
            vec![
                v1::BatchLookupRequest {
                    consistency: local(),
                    device_ids: vec!["d0".to_owned()],
                    packed_device_ids: berth_proto::convert::pack_ids(["d1", "d2"]),
                }
                .encode_to_vec(),
            ],
        ),
        (
            "/berth.v1.LookupService/LookupStream",
            vec![v1::LookupStreamRequest { tag: 4, ..v1::LookupStreamRequest::default() }.encode_to_vec()],
        ),
        (
            "/berth.v1.ReconcileService/ReconcileDevice",
            vec![
                v1::ReconcileDeviceRequest { device_id: "d0".to_owned(), ..Default::default() }
                    .encode_to_vec(),
            ],
        ),
        (
            "/berth.v1.ReconcileService/ListDrift",
            vec![
                v1::ListDriftRequest {
                    page_size: 10,
                    page_token: "d0".to_owned(),
                    class: v1::DriftClass::Orphan as i32,
                    scope: "0ne001".to_owned(),
                }
                .encode_to_vec(),
            ],
        ),
        (
            "/berth.v1.ReconcileService/ResolveDrift",
            vec![
                v1::ResolveDriftRequest {
                    request_id: request_id(),
                    device_id: "d0".to_owned(),
                    how: v1::DriftResolution::Adopt as i32,
                    ..Default::default()
                }
                .encode_to_vec(),
            ],
        ),
        (
            "/berth.v1.ReconcileService/StartSweep",
            vec![
                v1::StartSweepRequest { request_id: request_id(), validate_only: true, ..Default::default() }
                    .encode_to_vec(),
            ],
        ),
        (
            "/berth.v1.ReconcileService/CancelSweep",
            vec![v1::CancelSweepRequest { number: 1, ..Default::default() }.encode_to_vec()],
        ),
        ("/berth.v1.ReconcileService/GetBudget", vec![v1::GetBudgetRequest::default().encode_to_vec()]),
        (
            "/berth.v1.ReconcileService/GrantOperations",
            vec![
                v1::GrantOperationsRequest { scope: "0ne00000001".to_owned(), operations: 3 }.encode_to_vec(),
            ],
        ),
        (
            "/berth.v1.ClusterService/Digest",
            vec![v1::DigestRequest { consistency: local(), recount: true }.encode_to_vec()],
        ),
    ]
}

#[test]
fn mutated_requests_cause_no_internal_error() {
    let _expected = expect_errors(&["failed to decode Protobuf"]);
    let mut fuzz = Fuzzer::new("client requests", 3);
    let node = NodeBuilder::default().start_blocking();
    let channel = {
        let _runtime = node.runtime.enter();
        node.channel()
    };
    let calls = calls(&mut fuzz);
    let corpus: Vec<Vec<u8>> = calls.iter().flat_map(|(_, messages)| messages.clone()).collect();
    let mut succeeded = 0;
    for round in 0..fuzz.rounds as usize {
        let (path, messages) = &calls[round % calls.len()];
        // A streaming call sends all its messages, one of them mutated. Other calls send only the mutated
        // one.
        let is_streaming = path.ends_with("Import") || path.ends_with("Stream");
        let mutated_index = fuzz.random.random_range(0..messages.len());
        let other = &corpus[fuzz.random.random_range(0..corpus.len())];
        let mutated = fuzz.mutate(&messages[mutated_index], other);
        let _dump = fuzz.dump_on_panic(path, &mutated);
        let sent = match is_streaming {
            true => (0..messages.len())
                .map(|at| if at == mutated_index { mutated.clone() } else { messages[at].clone() })
                .map(Bytes::from)
                .collect(),
            false => vec![Bytes::from(mutated.clone())],
        };
        let (code, message) = call(&node, &channel, path, sent);
        // tonic also reports protobuf decoding errors as INTERNAL.
        let is_decode_error = message.contains("failed to decode Protobuf message");
        let is_expected =
            !matches!(code, Code::Internal | Code::Unknown | Code::DataLoss | Code::Unimplemented)
                || is_decode_error;
        assert!(is_expected, "{path} returned {code:?}: {message}");
        succeeded += u32::from(code == Code::Ok);
    }
    println!("client requests: {succeeded} succeeded");
    assert!(succeeded > fuzz.rounds / 20, "too few calls succeeded");
    let recount = v1::DigestRequest { consistency: None, recount: true }.encode_to_vec();
    let (code, message) = call(&node, &channel, "/berth.v1.ClusterService/Digest", vec![recount.into()]);
    assert_eq!(code, Code::Ok, "the recount failed: {message}");
}

#[derive(Clone, Default)]
struct CapturedOutput(Arc<Mutex<Vec<u8>>>);

impl Write for CapturedOutput {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

const TOPOLOGY: &str = include_str!("../../deploy/topology.toml");

const TOPOLOGY_YAML: &str = "
stamps:
  - name: prod-1
    state: cordoned
    labels: { region: eu, ring: '2' }
    capacity: { soft: 900, hard: unlimited }
    cost: { currency: EUR, fixed_per_month: 1200.5, per_device_month: 0 }
hubs:
  - { name: h1.azure-devices.net, stamp: prod-1, tier: S2, units: 3 }
";

/// The command either succeeds, or prints a one-line error and exits with code 1 or 3.
#[test]
fn mutated_topology_file_applies_or_fails_cleanly() {
    let mut fuzz = Fuzzer::new("topology files", 8);
    let node = NodeBuilder::default().start_blocking();
    for round in 0..fuzz.rounds {
        let (name, original) = [("t.toml", TOPOLOGY), ("t.yaml", TOPOLOGY_YAML)][round as usize % 2];
        let bytes = fuzz.mutate(original.as_bytes(), TOPOLOGY.as_bytes());
        let _dump = fuzz.dump_on_panic("a topology file", &bytes);
        let path = node.dir().join(name);
        std::fs::write(&path, &bytes).unwrap();
        let (out, err) = (CapturedOutput::default(), CapturedOutput::default());
        let args =
            ["berth", "apply", "--dry-run", "--endpoints", &node.endpoint(), "-f", path.to_str().unwrap()]
                .map(str::to_owned);
        let code = berth::run_with(args, Box::new(out), Box::new(err.clone()));
        let message = String::from_utf8(err.0.lock().unwrap().clone()).expect("stderr is UTF-8");
        match code {
            0 => {}
            1 | 3 => assert!(message.starts_with("berth: ") && message.lines().count() == 1, "{message}"),
            other => panic!("exit code {other}: {message}"),
        }
    }
}
