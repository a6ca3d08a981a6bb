//! Gateway routing for disabled, new and migrating devices, and for slow or failing hubs.

use std::assert_matches;
use std::time::Duration;

use berth_azure::hub::{DeviceStatus, Identity, MethodCall};
use berth_azure::{IfMatch, Missing};
use berth_client::v1::{
    AssignRequest, CreateMigrationRequest, DeviceAssignment, DeviceSelector, EvacuateRequest, MigrationPlace,
    MigrationSpec, RollBackMigrationRequest, StageMigrationStart, migration_place, migration_spec,
};
use berth_emulator::{Behaviour, Command};
use berth_gateway::config::LimitSettings;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;
use http::{HeaderMap, Method};

use super::{GatewayTest, device, in_flight, send};
use crate::bed::{AzureBed, DPS, HUBS, SCOPE};

/// Builds the header that sets the caller's timeout.
fn timeout_header(ms: u32) -> HeaderMap {
    [("berth-timeout-ms".parse::<http::HeaderName>().unwrap(), ms.into())].into_iter().collect()
}

pub(super) fn place(device: &str, hub: &str) -> Command {
    Command::Place { dps: DPS.to_owned(), registration_id: device.to_owned(), hub: hub.to_owned() }
}

#[apply(simulated!)]
async fn reenabled_device_is_reachable_immediately() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    let ping = MethodCall::new("ping");
    let set = async |status| {
        let identity = test.app.identity(&id).await.unwrap();
        let changed = Identity { status: Some(status), ..identity };
        test.app.put_identity(&changed, &IfMatch::Any).await.unwrap();
    };
    set(DeviceStatus::Disabled).await;
    let disabled = test.app.invoke(&id, &ping).await.unwrap_err();
    assert!(disabled.is_missing(Missing::Device), "{disabled}");
    set(DeviceStatus::Enabled).await;
    test.connect("a-000000", HUBS[0]).await;
    test.app.invoke(&id, &ping).await.unwrap();
    test.stop().await;
}

/// A disabled device does not register, so its identity stays on the source after a cut-over.
#[apply(simulated!)]
async fn disabled_device_is_enabled_on_source_after_cut_over() {
    let test = GatewayTest::start().await;
    test.add_connected("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    let identity = test.app.identity(&id).await.unwrap();
    let disabled = Identity { status: Some(DeviceStatus::Disabled), ..identity };
    test.app.put_identity(&disabled, &IfMatch::Any).await.unwrap();
    // This call makes the directory record the device as disabled.
    let error = test.app.invoke(&id, &MethodCall::new("ping")).await.unwrap_err();
    assert!(error.is_missing(Missing::Device), "{error}");
    evacuate(&test, "a-000000").await;
    let identity = test.app.identity(&id).await.unwrap();
    assert!(!identity.is_enabled());
    let enabled = Identity { status: Some(DeviceStatus::Enabled), ..identity };
    test.app.put_identity(&enabled, &IfMatch::Any).await.unwrap();
    assert!(test.bed.hubs[HUBS[0]].identity(&id).await.unwrap().is_enabled());
    test.stop().await;
}

#[apply(simulated!)]
async fn create_of_unassigned_device_suggests_assign() {
    let test = GatewayTest::start().await;
    let new = Identity::new(device("new"));
    let error = test.app.put_identity(&new, &IfMatch::Absent).await.unwrap_err();
    assert_eq!(error.code(), Some(400_003), "{error}");
    assert!(error.to_string().contains("berth device assign"), "{error}");
    let (device_id, hub) = ("new".to_owned(), HUBS[0].to_owned());
    let assignment = Some(DeviceAssignment { device_id, hub, ..Default::default() });
    test.bed.client.assign(AssignRequest { assignment, ..Default::default() }).await.unwrap();
    test.app.put_identity(&new, &IfMatch::Absent).await.unwrap();
    test.bed.hubs[HUBS[0]].identity(&device("new")).await.unwrap();
    test.stop().await;
}

/// Creates a device through the gateway, without `If-Match`.
async fn create_device(test: &GatewayTest, id: &str, wait_ms: u32) -> (u16, HeaderMap, String) {
    let body = format!(r#"{{"deviceId":"{id}"}}"#);
    send(&test.app, Method::PUT, &["devices", id], timeout_header(wait_ms), &body).await
}

/// Evacuates the first hub to the second and waits until the mapping of `id` changes.
pub(super) async fn evacuate(test: &GatewayTest, id: &str) {
    let hub = |name: &str| Some(MigrationPlace { place: Some(migration_place::Place::Hub(name.to_owned())) });
    let request = EvacuateRequest {
        reason: "its hub is down".to_owned(),
        source: hub(HUBS[0]),
        target: hub(HUBS[1]),
        ..Default::default()
    };
    test.bed.client.evacuate(request).await.unwrap();
    while test.bed.mapping(id).await.hub != HUBS[1] {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[apply(simulated!)]
async fn create_during_cut_over_makes_no_duplicate() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    evacuate(&test, "a-000000").await;
    // The gateway polls the hubs until its deadline, and returns 504 if the deadline interrupts a read.
    let create =
        || async { Some(create_device(&test, "a-000000", 2_000).await).filter(|answer| answer.0 != 504) };
    let (status, _, body) = eventually(create).await.unwrap();
    assert!(status == 409 && body.contains(HUBS[0]), "{status} {body}");
    // While DPS moves the identity, neither hub has it.
    let id = device("a-000000");
    test.bed.hubs[HUBS[0]].delete_identity(&id, &IfMatch::Any).await.unwrap();
    let (status, headers, body) = eventually(create).await.unwrap();
    assert!(status == 503 && headers.contains_key("retry-after"), "{status} {body}");
    let on_target = test.bed.hubs[HUBS[1]].identity(&id).await;
    assert!(on_target.is_err(), "duplicate identity: {on_target:?}");
    test.bed.run(place("a-000000", HUBS[1])).await;
    let (status, _, body) = eventually(create).await.unwrap();
    assert!(status == 409 && body.contains("DeviceAlreadyExists"), "{status} {body}");
    test.stop().await;
}

#[apply(simulated!)]
async fn staged_member_is_recreated_on_source() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let selector = DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
    let spec = MigrationSpec {
        population: Some(migration_spec::Population::Selector(selector)),
        target: Some(MigrationPlace { place: Some(migration_place::Place::Hub(HUBS[1].to_owned())) }),
        ..Default::default()
    };
    let create = CreateMigrationRequest { spec: Some(spec), ..Default::default() };
    test.bed.client.create_migration(create).await.unwrap();
    let start = StageMigrationStart { name: "migrations/1".to_owned(), ..Default::default() };
    let (_, no_chunks) = tokio::sync::mpsc::channel(1);
    test.bed.client.stage_migration(start, no_chunks, |_| ()).await.unwrap();
    while test.bed.mapping("a-000000").await.r#move.is_none() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let id = device("a-000000");
    test.bed.hubs[HUBS[0]].delete_identity(&id, &IfMatch::Any).await.unwrap();
    let (status, _, body) = create_device(&test, "a-000000", 5_000).await;
    assert_eq!(status, 200, "{body}");
    test.bed.hubs[HUBS[0]].identity(&id).await.unwrap();
    test.stop().await;
}

#[apply(simulated!)]
async fn create_after_immediate_rollback_makes_no_duplicate() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    // The evacuation's search could otherwise find the device, and repair its mapping.
    test.bed.berth(&format!("scope update {SCOPE} --repair enforce")).await;
    evacuate(&test, "a-000000").await;
    test.bed.run(place("a-000000", HUBS[1])).await;
    let request =
        RollBackMigrationRequest { name: "migrations/1".to_owned(), at_once: true, ..Default::default() };
    test.bed.client.roll_back_migration(request).await.unwrap();
    let rolled_back = async {
        loop {
            let mapping = test.bed.mapping("a-000000").await;
            if mapping.hub == HUBS[0] && mapping.r#move.is_none() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), rolled_back).await.expect("the migration is rolled back");
    let (status, headers, body) = create_device(&test, "a-000000", 5_000).await;
    assert!(status == 409 && headers["iothub-errorcode"] == "DeviceAlreadyExists", "{status} {body}");
    let on_source = test.bed.hubs[HUBS[0]].identity(&id).await;
    assert!(on_source.is_err(), "duplicate identity: {on_source:?}");
    // While that hub is down, the gateway cannot rule out a duplicate.
    test.bed.run(Command::Outage { service: HUBS[1].to_owned(), out: true }).await;
    // The emulator would also count the leader's reads.
    let reads = || {
        let text = test.gateway.metrics().unwrap();
        let name = r#"berth_gateway_hub_requests_total{operation="get identity""#;
        let samples = text.lines().filter(|line| line.starts_with(name));
        samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    let before = reads();
    let (status, headers, body) = create_device(&test, "a-000000", 2_000).await;
    assert!(status == 503 && headers.contains_key("retry-after"), "{status} {body}");
    let new_reads = reads() - before;
    assert!(
        (1..HUBS.len() as u64).contains(&new_reads),
        "{new_reads} reads: one hub's outage must not repeat reads on the others"
    );
    assert!(test.bed.hubs[HUBS[0]].identity(&id).await.is_err());
    test.stop().await;
}

#[apply(simulated!)]
async fn not_found_from_cached_hub_returns_503() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    test.app.twin(&device("a-000000")).await.unwrap();
    test.bed.run(place("a-000000", HUBS[1])).await;
    let GatewayTest { bed, gateway, app } = test;
    let AzureBed { node, azure, dir, .. } = bed;
    node.shutdown().await;
    let (status, headers, body) =
        send(&app, Method::GET, &["twins", "a-000000"], timeout_header(5_000), "").await;
    assert!(status == 503 && headers.contains_key("retry-after"), "{status} {body}");
    gateway.shutdown().await;
    azure.stop().await.unwrap();
    drop(dir);
}

#[apply(simulated!)]
async fn slow_method_does_not_block_other_calls() {
    let limits = LimitSettings { connections_per_hub: Some(1), ..LimitSettings::default() };
    let test = GatewayTest::with_settings(|settings| settings.limits = limits).await;
    test.add_connected("a-", HUBS[0], 1).await;
    let (device_id, behaviour) = ("a-000000".to_owned(), Behaviour::Slow { ms: 20_000 });
    test.bed.run(Command::Behave { device: device_id, behaviour }).await;
    let (app, id) = (test.app.clone(), device("a-000000"));
    let slow = tokio::spawn(async move { app.invoke(&id, &MethodCall::new("ping")).await });
    while !in_flight(&test.gateway).await {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    test.app.twin(&device("a-000000")).await.unwrap();
    assert!(!slow.is_finished());
    slow.abort();
}

/// After a cut-over, the twin stays on the source until the device registers again.
#[apply(simulated!)]
async fn twin_left_on_source_is_read_only() {
    let test = GatewayTest::start().await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    evacuate(&test, "a-000000").await;
    let (status, _, body) =
        send(&test.app, Method::GET, &["twins", "a-000000"], timeout_header(10_000), "").await;
    assert!(status == 200 && body.contains("a-000000"), "{status} {body}");
    let change = r#"{"tags":{"ring":1}}"#;
    let (status, headers, body) =
        send(&test.app, Method::PATCH, &["twins", "a-000000"], timeout_header(2_000), change).await;
    assert!(status == 503 && headers.contains_key("retry-after"), "{status} {body}");
    test.stop().await;
}

#[apply(simulated!)]
async fn slow_hub_cannot_take_all_method_slots() {
    const LIMIT: usize = 4;
    let limits = LimitSettings { methods: Some(LIMIT), ..LimitSettings::default() };
    let test = GatewayTest::with_settings(|settings| settings.limits = limits).await;
    test.add_connected("a-", HUBS[0], 1).await;
    test.add_connected("b-", HUBS[1], 1).await;
    let (slow, behaviour) = ("a-000000".to_owned(), Behaviour::Slow { ms: 20_000 });
    test.bed.run(Command::Behave { device: slow, behaviour }).await;
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..LIMIT {
        let (app, id) = (test.app.clone(), device("a-000000"));
        callers.spawn(async move { app.invoke(&id, &MethodCall::new("ping")).await });
    }
    // One slot is reserved for other hubs.
    let error = callers.join_next().await.unwrap().unwrap().unwrap_err();
    assert_matches!(error, berth_azure::AzureError::Throttled { .. });
    test.app.invoke(&device("b-000000"), &MethodCall::new("ping")).await.unwrap();
    assert_eq!(callers.len(), LIMIT - 1);
}

#[apply(simulated!)]
async fn rejected_hub_credential_returns_500() {
    let test = GatewayTest::with_settings(|settings| {
        let credentials = settings.azure.hub_credentials.as_mut().unwrap();
        let path = credentials[HUBS[0]].strip_prefix("file:").unwrap().to_owned();
        let wrong = std::fs::read_to_string(&path).unwrap().replace("=AAEC", "=AAED");
        std::fs::write(format!("{path}.wrong"), wrong).unwrap();
        credentials.insert(HUBS[0].to_owned(), format!("file:{path}.wrong"));
    })
    .await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    let path = ["devices", "a-000000", "modules"];
    let (status, _, body) = send(&test.app, Method::GET, &path, timeout_header(5_000), "").await;
    assert!(status == 500 && body.contains("refuses the gateway's credential"), "{status} {body}");
    test.stop().await;
}

#[apply(simulated!)]
async fn calls_that_wait_for_devices_leave_room_for_others() {
    let limits = LimitSettings { calls: Some(2), ..LimitSettings::default() };
    let test = GatewayTest::with_settings(|settings| settings.limits = limits).await;
    test.bed.seed_and_assign("a-", HUBS[0], 1).await;
    test.bed.seed_and_assign("b-", HUBS[1], 1).await;
    evacuate(&test, "a-000000").await;
    let write = async |id| {
        send(&test.app, Method::PATCH, &["twins", id], timeout_header(30_000), r#"{"tags":{"a":1}}"#).await.0
    };
    let (status, waiting) =
        futures_util::future::select(Box::pin(write("a-000000")), Box::pin(write("a-000000")))
            .await
            .factor_first();
    assert_eq!(status, 503);
    assert_eq!(write("b-000000").await, 200);
    test.bed.run(place("a-000000", HUBS[1])).await;
    assert_eq!(waiting.await, 200);
    test.stop().await;
}
