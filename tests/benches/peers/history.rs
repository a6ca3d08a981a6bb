//! Measures the cost of the history and of watch streams. Each figure is a ratio within one run.

use std::time::{Duration, Instant};

use berth_client::{Client, Options, linearizable};
use berth_lab::bench::round::median;
use berth_proto::method::WATCH;
use berth_proto::v1::watch_request::Start;
use berth_proto::{RawCodec, v1};
use berth_tests::process::ClusterOptions;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::directory::Directory;
use crate::{fleet, load};

const MIB: f64 = 1_048_576.0;

/// Returns a filled cluster, the address of its leader and a client of it.
async fn start(binary: &str, options: &crate::Options) -> (Directory, String, Client) {
    let directory = Directory::start(binary, 3, None).await;
    directory.import(0..options.devices).await;
    tokio::time::sleep(load::SETTLE).await;
    let leader = directory.cluster.endpoints()[directory.cluster.leader().await].to_string();
    let client = Client::connect(&[&leader], Options::default()).unwrap();
    let client = client.with_deadline(Duration::from_secs(60));
    (directory, leader, client)
}

pub async fn watches(build: &crate::Build, options: &crate::Options) {
    let (_directory, leader, client) = start(&build.binary, options).await;
    print!("{}, ", build.name);
    let title =
        "lookups at 1,000 writes per second: 99th percentile, with 100 streams of which 50 are stalled";
    load::interleave(" µs", title, &["streams", "none"], options.rounds, async |index| {
        let _streams = Streams::open(&leader, [100, 0][index], 50).await;
        lookup_tail(&client).await
    })
    .await;
}

pub async fn run(binary: &str, options: &crate::Options) {
    let (directory, leader, client) = start(binary, options).await;
    let (rounds, streams) =
        (options.rounds, |with: bool, stalled| Streams::open(&leader, if with { 100 } else { 0 }, stalled));

    let title = "median delay from a write's response to its event, and of a linearizable lookup";
    load::interleave(" µs", title, &["event", "lookup"], rounds, async |index| {
        latency(&client, index == 0).await
    })
    .await;

    let cli = directory.cluster.cli(directory.cluster.leader().await);
    let last_flip = std::cell::Cell::new(0);
    let title = "a cut-over of all devices: commit time, with 100 streams";
    load::interleave(" µs", title, &["streams", "none"], rounds, async |index| {
        let (took, revision) = flip(&client, &cli, streams(index == 0, 0)).await;
        last_flip.set(revision);
        took
    })
    .await;
    let flip = last_flip.get();
    load::interleave("/s", "devices per second", &["flip", "export"], rounds, async |index| {
        let started = Instant::now();
        let devices = match index {
            0 => count_events(&client, Start::AfterRevision(flip - 1), Vec::new(), flip).await,
            _ => export(&client).await,
        };
        devices as f64 / started.elapsed().as_secs_f64()
    })
    .await;
    drop(directory);
    full_table(binary, options).await;
}

/// Fills the history of one node with single writes, which are the slowest to search.
async fn full_table(binary: &str, options: &crate::Options) {
    let mut memory = Vec::new();
    for mib in [1, 128] {
        let extra_config = format!("history_mib = {mib}\n");
        let directory = Directory::with_options(
            binary,
            1,
            ClusterOptions { extra_config, ..ClusterOptions::production() },
        )
        .await;
        directory.import(0..options.devices).await;
        let client =
            Client::connect(&[directory.cluster.endpoints()[0].to_string()], Options::default()).unwrap();
        let writes =
            load::Target { name: "Berth", devices: options.devices, call: directory.assign(true).await };
        // Both runs fill the table of replies.
        loop {
            load::rate(&writes, load::UNARY, Duration::from_secs(2)).await;
            let status = client.status(v1::StatusRequest {}).await.unwrap();
            let (revision, history) = (status.header.unwrap().revision, status.history.unwrap());
            let start = history.start.unwrap().revision;
            if revision > 900_000 && start > 1_000 {
                println!("{mib} MiB hold {} single writes", revision - start);
                break;
            }
        }
        tokio::time::sleep(load::SETTLE).await;
        memory.push(directory.memory().resident as f64 / MIB);
        if mib > 1 {
            load::interleave(
                " µs",
                "one device's history in a full table, and an export",
                &["history", "export"],
                options.rounds,
                async |index| {
                    let started = Instant::now();
                    match index {
                        0 => {
                            count_events(&client, Start::Last(u64::MAX), vec![fleet::device_id(7)], u64::MAX)
                                .await
                        }
                        _ => export(&client).await,
                    };
                    micros(started)
                },
            )
            .await;
        }
    }
    println!(
        "added memory with a full table / history_mib: {:.2} {memory:.0?}",
        (memory[1] - memory[0]) / 127.0
    );
}

fn micros(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e6
}

/// Open streams, each on its own connection. Dropping this closes them.
struct Streams(#[allow(dead_code, reason = "it owns the tasks")] JoinSet<()>);

impl Streams {
    async fn open(address: &str, count: usize, stalled: usize) -> Self {
        let mut tasks = JoinSet::new();
        for index in 0..count {
            // A small window makes a stalled stream block at once.
            let window = (index < stalled).then_some(1_024);
            let endpoint =
                Channel::from_shared(format!("http://{address}")).unwrap().initial_stream_window_size(window);
            let mut grpc = tonic::client::Grpc::new(endpoint.connect().await.unwrap());
            grpc.ready().await.unwrap();
            // The consumers share the CPUs with the nodes, so they do not decode the messages.
            let (request, path) = (tonic::Request::new(Default::default()), WATCH.parse().unwrap());
            let mut stream = grpc.server_streaming(request, path, RawCodec).await.unwrap().into_inner();
            tasks.spawn(async move {
                while index >= stalled && stream.message().await.is_ok_and(|message| message.is_some()) {}
                std::future::pending().await
            });
        }
        Self(tasks)
    }
}

async fn assign(client: &Client, device: u64) -> u64 {
    let labels = Some(v1::LabelSet {
        labels: [("n".to_owned(), (rand::random::<u16>() % 10_000).to_string())].into(),
    });
    let assignment =
        Some(v1::DeviceAssignment { device_id: fleet::device_id(device), labels, ..Default::default() });
    client
        .assign(v1::AssignRequest { assignment, ..Default::default() })
        .await
        .unwrap()
        .header
        .unwrap()
        .revision
}

/// Returns the median time in µs from a write's response to its event, or of a lookup.
async fn latency(client: &Client, of_event: bool) -> f64 {
    let (mut watch, mut times) = (client.watch(v1::WatchRequest::default()).await.unwrap(), Vec::new());
    for device in 0..500 {
        let revision = assign(client, device).await;
        let started = Instant::now();
        if of_event {
            while watch.next().await.unwrap().unwrap().header.unwrap().revision < revision {}
        } else {
            client.lookup(&fleet::device_id(device), linearizable()).await.unwrap();
        }
        times.push(micros(started));
    }
    median(&times)
}

/// Returns the 99th percentile of lookups in µs, during 1,000 writes per second.
async fn lookup_tail(client: &Client) -> f64 {
    let mut writers = JoinSet::new();
    let writer = client.clone();
    writers.spawn(async move {
        let mut ticks = tokio::time::interval(Duration::from_millis(1));
        let mut writes = JoinSet::new();
        for device in (0..1_000).cycle() {
            ticks.tick().await;
            let writer = writer.clone();
            writes.spawn(async move { assign(&writer, device).await });
        }
    });
    let (started, mut times) = (Instant::now(), Vec::new());
    while started.elapsed() < Duration::from_secs(4) {
        let sent = Instant::now();
        client.lookup(&fleet::device_id(times.len() as u64 % 1_000), linearizable()).await.unwrap();
        times.push(micros(sent));
    }
    times.sort_by(f64::total_cmp);
    times[times.len() * 99 / 100]
}

/// Cuts all devices over to a new hub, and completes the migration. Returns the commit time in µs and the revision.
async fn flip(
    client: &Client,
    cli: &berth_tests::process::Cli,
    streams: impl Future<Output = Streams>,
) -> (f64, u64) {
    let hub = format!("target-{}.example.net", rand::random::<u32>());
    let stamp = cli.json("stamp list")[0]["name"].as_str().unwrap().to_owned();
    cli.ok(&format!("hub create {hub} --stamp {stamp}"));
    let name = cli.json(&format!("migrate create --all --to {hub} --cut-over --timeout 5m"))["name"]
        .as_str()
        .unwrap()
        .to_owned();
    cli.ok(&format!("migrate stage {name}"));
    wait_for_phase(cli, &name, "STAGED").await;
    let streams = streams.await;
    // Opening the streams is not part of the commit.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let (request, started) =
        (v1::StartMigrationRequest { name: name.clone(), ..Default::default() }, Instant::now());
    let revision = client.start_migration(request).await.unwrap().header.unwrap().revision;
    let took = micros(started);
    drop(streams);
    while cli.run(&format!("migrate complete {name} --stragglers 100000000")).code != Some(0) {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    wait_for_phase(cli, &name, "COMPLETED").await;
    (took, revision)
}

async fn wait_for_phase(cli: &berth_tests::process::Cli, name: &str, phase: &str) {
    while cli.json(&format!("migrate status {name}"))["phase"] != phase {
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    // Lets a checkpoint finish.
    tokio::time::sleep(Duration::from_secs(2)).await;
}

async fn count_events(client: &Client, start: Start, device_ids: Vec<String>, until: u64) -> usize {
    let request =
        v1::WatchRequest { start: Some(start), device_ids, stop_at_head: true, ..Default::default() };
    let (mut watch, mut events) = (client.watch(request).await.unwrap(), 0);
    while let Some(message) =
        watch.next().await.unwrap().filter(|m| m.header.as_ref().unwrap().revision <= until)
    {
        events += message.devices.len();
    }
    events
}

async fn export(client: &Client) -> usize {
    let (mut stream, mut devices) = (client.export(v1::ExportRequest::default()).await.unwrap(), 0);
    while let Some(part) = stream.next().await.unwrap() {
        devices += part.devices.len();
    }
    devices
}
