//! Compares the latency of lookups beside each kind of scan with that of an idle node. The goal is a ratio of at most 5.

use std::time::{Duration, Instant};

use berth_lab::bench::round::median;
use berth_proto::v1;
use berth_proto::v1::migration_spec::Population;
use berth_proto::v1::plan_migration_request::Message as PlanMessage;
use berth_proto::v1::watch_request::Start;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use prost::Message;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt;

use crate::directory::Directory;
use crate::{fleet, load};

const SCANS: usize = 12;
const ROUND: Duration = Duration::from_secs(1);
/// Without a pause, most lookups would fall into the moments in which the node is free.
const PAUSE: Duration = Duration::from_millis(3);
const TARGET: &str = "target.example.net";

/// A path, and the messages of a gRPC call. Without messages, it is a GET request.
type Scan = (String, Bytes);

pub async fn run(binary: &str, options: &crate::Options) {
    let directory = Directory::start(binary, 1, None).await;
    directory.import(0..options.devices).await;
    let cli = directory.cluster.cli(0);
    cli.ok(&format!("hub create {TARGET} --stamp load"));
    cli.ok(&format!("migrate create --from {} --to {TARGET} --cut-over --timeout 5m", fleet::hub(0)));
    cli.ok("migrate stage migrations/1");
    while cli.json("migrate status migrations/1")["phase"] != "STAGED" {
        sleep(Duration::from_millis(200)).await;
    }
    let endpoint = Endpoint::from_shared(format!("http://{}", directory.cluster.endpoints()[0])).unwrap();
    let lookup = directory.lookup().await;
    println!("median lookup in µs: idle, beside {SCANS} scans, and the ratio");
    for (name, scan) in kinds(options.devices) {
        let (mut idle, mut busy) = (Vec::new(), Vec::new());
        for _ in 0..options.rounds {
            wait_until_idle(&directory).await;
            idle.push(latency(&lookup, options.devices).await);
            let mut scans = JoinSet::new();
            for _ in 0..SCANS {
                scans.spawn(repeat(endpoint.connect_lazy(), scan.clone()));
            }
            sleep(ROUND / 5).await;
            busy.push(latency(&lookup, options.devices).await);
            assert!(scans.try_join_next().is_none(), "{name} failed");
            scans.shutdown().await;
        }
        let (idle, busy) = (median(&idle), median(&busy));
        println!("  {name:24} {idle:8.0} {busy:8.0} {:6.1}", busy / idle);
    }
}

fn kinds(devices: u64) -> Vec<(&'static str, Scan)> {
    let get = |path: &str| (path.to_owned(), Bytes::new());
    let watch = |start, summarize| {
        let request =
            v1::WatchRequest { start: Some(start), summarize, stop_at_head: true, ..Default::default() };
        grpc("WatchService/Watch", &[request])
    };
    let plan = |messages: Vec<PlanMessage>| {
        let requests =
            messages.into_iter().map(|message| v1::PlanMigrationRequest { message: Some(message) });
        grpc("MigrationService/PlanMigration", &Vec::from_iter(requests))
    };
    let start = |population| {
        let target =
            Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(TARGET.to_owned())) });
        let spec = v1::MigrationSpec { population: Some(population), target, ..Default::default() };
        PlanMessage::Start(v1::PlanMigrationStart { spec: Some(spec), ..Default::default() })
    };
    let ids = Vec::from_iter((0..devices.min(10_000)).map(fleet::device_id));
    let packed_device_ids = berth_proto::convert::pack_ids(ids.iter().map(String::as_str));
    let chunk = PlanMessage::Chunk(v1::StageMigrationChunk { packed_device_ids });
    let selector = v1::DeviceSelector { stamp: "load".to_owned(), ..Default::default() };
    let remaining = v1::PlanMigrationStart { migration: "migrations/1".to_owned(), ..Default::default() };
    vec![
        ("console search", get("/console/devices?search=zzz")),
        ("console list", get("/console/devices")),
        ("list", grpc("DeviceService/List", &[v1::ListRequest { page_size: 10_000, ..Default::default() }])),
        ("list over HTTP", get("/v1/devices?page_size=10000")),
        ("filtered list", get("/v1/devices?label=no:match")),
        ("members over HTTP", get("/v1/migrations/1/members?page_size=10000")),
        ("export", grpc("DeviceService/Export", &[v1::ExportRequest::default()])),
        ("cost by label", get("/v1/cost?by=label:tenant")),
        ("balance", grpc("FleetService/PlanBalance", &[v1::PlanBalanceRequest::default()])),
        ("plan of a selector", plan(vec![start(Population::Selector(selector))])),
        ("plan of a list", plan(vec![start(Population::Listed(v1::ListedPopulation::default())), chunk])),
        ("plan of a migration", plan(vec![PlanMessage::Start(remaining)])),
        (
            "recount",
            grpc("ClusterService/Digest", &[v1::DigestRequest { recount: true, ..Default::default() }]),
        ),
        ("initial watch", watch(Start::Initial(Default::default()), false)),
        ("initial watch over HTTP", get("/v1/watch?initial=true&stop_at_head=true")),
        ("replay", watch(Start::Last(500), false)),
        ("summary", watch(Start::Last(500), true)),
        ("device history", get(&format!("/v1/devices/{}/history", fleet::device_id(0)))),
    ]
}

fn grpc(method: &str, messages: &[impl Message]) -> Scan {
    let mut body = Vec::new();
    for message in messages {
        body.push(0);
        body.extend(u32::try_from(message.encoded_len()).unwrap().to_be_bytes());
        message.encode(&mut body).unwrap();
    }
    (format!("/berth.v1.{method}"), body.into())
}

/// Repeats a scan without decoding its responses. Panics if it fails.
async fn repeat(channel: Channel, (path, messages): Scan) {
    loop {
        let request = match messages.is_empty() {
            true => http::Request::get(&path),
            false => http::Request::post(&path).header("content-type", "application/grpc"),
        };
        let request = request.body(Body::new(Full::new(messages.clone()))).unwrap();
        let (head, mut body) = channel.clone().oneshot(request).await.unwrap().into_parts();
        assert!(head.status.is_success(), "{path}: {:?}", body.collect().await.unwrap().to_bytes());
        let mut trailers = head.headers;
        while let Some(frame) = body.frame().await {
            trailers = frame.unwrap().into_trailers().unwrap_or(trailers);
        }
        let status = tonic::Status::from_header_map(&trailers);
        assert!(status.as_ref().is_none_or(|status| status.code() == tonic::Code::Ok), "{path}: {status:?}");
    }
}

/// Waits for the end of the work that cancelled scans have started.
async fn wait_until_idle(directory: &Directory) {
    loop {
        let before = directory.cpu_time();
        sleep(ROUND / 5).await;
        if directory.cpu_time() < before + ROUND / 50 {
            return;
        }
    }
}

async fn latency(lookup: &load::Call, devices: u64) -> f64 {
    let (end, mut times) = (Instant::now() + ROUND, Vec::new());
    while Instant::now() < end {
        sleep(PAUSE).await;
        let started = Instant::now();
        lookup(0, vec![rand::random_range(0..devices)]).await;
        times.push(started.elapsed().as_secs_f64() * 1e6);
    }
    median(&times)
}
