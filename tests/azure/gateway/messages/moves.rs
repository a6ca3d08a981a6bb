//! Sends to devices that move between hubs.

use berth_emulator::Command;
use berth_gateway::Config;
use berth_sim::{apply, simulated};
use futures_util::future::TryJoinAll;

use super::*;
use crate::bed::{AzureBed, DPS, emulator};
use crate::gateway::settings;

const DEVICES: u32 = 20;
const A: &str = HUBS[0];
const B: &str = HUBS[1];

/// Sends numbered messages, and records where each may be queued.
struct NumberedSender {
    app: Client,
    /// The allowed hubs, indexed by message number.
    allowed: Vec<&'static [&'static str]>,
}

impl NumberedSender {
    /// Starts five sends to each device. `hubs` are those that the directory names until the sends end.
    fn start(&mut self, hubs: &'static [&'static str]) -> TryJoinAll<BoxFuture<'static, SendResult>> {
        let start_one = |id: String| {
            self.allowed.push(hubs);
            send(&self.app, &id, self.allowed.len() - 1)
        };
        (0..5).flat_map(|_| ids("d-", DEVICES)).map(start_one).collect()
    }
}

async fn wait_for_migration(bed: &AzureBed, name: &str, is_reached: impl Fn(&v1::Migration) -> bool) {
    let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
    let get = async || bed.client.migration(request.clone()).await.unwrap().migration.unwrap();
    wait_until("the migration advances", async || is_reached(&get().await)).await;
}

async fn start_migration(bed: &AzureBed, mode: v1::MigrationMode, from: &str, to: &str) -> String {
    let selector = v1::DeviceSelector { hub: from.to_owned(), ..Default::default() };
    let spec = v1::MigrationSpec {
        mode: mode.into(),
        population: Some(v1::migration_spec::Population::Selector(selector)),
        target: Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(to.to_owned())) }),
        automatic: true,
        // The devices sleep, so that their messages stay in the queues.
        accept: vec!["QUEUED_MESSAGES".to_owned()],
        ..Default::default()
    };
    let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
    bed.client.create_migration(request).await.unwrap().migration.unwrap().name
}

/// Registers every device at `hub`, which deletes its identity at the other hub.
async fn register_all(bed: &AzureBed, hub: &str) {
    for registration_id in ids("d-", DEVICES) {
        bed.run(Command::Place { dps: DPS.to_owned(), registration_id, hub: hub.to_owned() }).await;
    }
}

/// Sends after the mappings have flipped to `hub`, while the identities are still at the other hub. A stale
/// mapping would queue these messages there.
async fn send_before_arrival(bed: &AzureBed, sender: &mut NumberedSender, hub: &'static [&'static str; 1]) {
    wait_until("the mappings flip", async || bed.mapping("d-000000").await.hub == hub[0]).await;
    // The leader holds the messages, and reads their twins.
    let not_found = || bed.azure.calls().get(&("hub.twin.get", 404)).copied();
    let before = not_found();
    let sends = sender.start(hub);
    wait_until("the new hub reports a missing device", async || not_found() > before).await;
    register_all(bed, hub[0]).await;
    sends.await.unwrap();
}

#[apply(simulated!)]
async fn thousand_sends_follow_handover_cut_over_and_rollback() {
    let bed = AzureBed::real_time(emulator(), 100).await;
    bed.run(Command::Throttle { enabled: false, factor: 1.0 }).await;
    // The latency keeps messages in flight during each change.
    bed.run(Command::Latency { operation: SEND.to_owned(), ms: 10 }).await;
    bed.seed_and_assign("d-", A, DEVICES).await;
    let mut settings = settings(&bed);
    // Up to 200 messages wait for moving devices.
    settings.limits.messages = Some(400);
    let gateway = Gateway::start(Config::from_settings(settings).unwrap()).await.unwrap();
    let mut sender = NumberedSender { app: connect(&gateway).await, allowed: Vec::new() };
    sender.start(&[A]).await.unwrap();

    let sends = sender.start(&[A]);
    let name = start_migration(&bed, v1::MigrationMode::Handover, A, B).await;
    let all = u64::from(DEVICES);
    wait_for_migration(&bed, &name, |it| it.members.is_some_and(|members| members.instructed == all)).await;
    sends.await.unwrap();
    let sends = sender.start(&[A, B]);
    wait_until("the sends are under way", async || queued(&bed.azure).len() > 200).await;
    register_all(&bed, B).await;
    tokio::try_join!(sends, sender.start(&[B])).unwrap();
    wait_for_migration(&bed, &name, |it| it.phase() == v1::MigrationPhase::Completed).await;

    let sends = sender.start(&[B, A]);
    let name = start_migration(&bed, v1::MigrationMode::CutOver, B, A).await;
    send_before_arrival(&bed, &mut sender, &[A]).await;
    tokio::try_join!(sends, sender.start(&[A])).unwrap();

    let sends = sender.start(&[A, B]);
    let rollback = v1::RollBackMigrationRequest { name, ..Default::default() };
    bed.client.roll_back_migration(rollback).await.unwrap();
    send_before_arrival(&bed, &mut sender, &[B]).await;
    tokio::try_join!(sends, sender.start(&[B])).unwrap();

    let records = queued(&bed.azure);
    assert_eq!(records.len(), 1_000);
    for (first, id) in ids("d-", DEVICES).enumerate() {
        let (mut numbers, mut hubs) = (Vec::new(), Vec::new());
        for record in records.iter().filter(|record| record.device == id) {
            let number: usize = str::from_utf8(&record.body).unwrap().parse().unwrap();
            assert!(sender.allowed[number].contains(&&*record.hub), "message {number} is at {}", record.hub);
            numbers.push(number);
            hubs.push(&*record.hub);
        }
        assert_eq!(numbers, Vec::from_iter((first..1_000).step_by(DEVICES as usize)), "{id}");
        hubs.dedup();
        assert_eq!(hubs, [A, B, A, B], "{id}");
    }
    assert!(metric(&gateway, "followed_total{operation=\"send message\"}") > 0);
    assert!(metric(&gateway, "messages_to_moving_devices_total") >= 200);
    gateway.shutdown().await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn send_to_device_cut_over_asleep_times_out() {
    let test = GatewayTest::with_settings(|settings| settings.timeout_seconds = Some(2)).await;
    test.bed.seed_and_assign("d-", A, 1).await;
    start_migration(&test.bed, v1::MigrationMode::CutOver, A, B).await;
    wait_until("the mapping flips", async || test.bed.mapping("d-000000").await.hub == B).await;
    let app = connect(&test.gateway).await;
    assert_rejected(send(&app, "d-000000", "x").await, Condition::Timeout, "not queued");
    assert!(queued(&test.bed.azure).is_empty());
    test.stop().await;
}
