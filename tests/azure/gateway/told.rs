//! What apps are told of devices that are not where they were looked for: only what is known to be so.

use std::time::Duration;

use berth_azure::hub::{DeviceStatus, Identity, MethodCall};
use berth_azure::{IfMatch, Missing};
use berth_client::v1::{
    AssignRequest, CreateMigrationRequest, DeviceAssignment, DeviceSelector, EvacuateRequest, MigrationPlace,
    MigrationSpec, RollBackMigrationRequest, StageMigrationStart, migration_place, migration_spec,
};
use berth_emulator::{Behaviour, Command};
use berth_gateway::config::LimitSettings;
use http::{HeaderMap, Method};

use super::{Stage, device, in_flight, send};
use crate::world::{DPS, HUBS, World};

/// What a caller sends who waits so long, and will not see the end of it.
fn within(ms: u32) -> HeaderMap {
    [("berth-timeout-ms".parse::<http::HeaderName>().unwrap(), ms.into())].into_iter().collect()
}

fn place(device: &str, hub: &str) -> Command {
    Command::Place { dps: DPS.to_owned(), registration_id: device.to_owned(), hub: hub.to_owned() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_is_enabled_again_is_reached_at_once() {
    let stage = Stage::start().await;
    stage.connected("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    let ping = MethodCall::new("ping");
    let set = async |status| {
        let identity = stage.app.identity(&id).await.unwrap();
        let changed = Identity { status: Some(status), ..identity };
        stage.app.put_identity(&changed, &IfMatch::Any).await.unwrap();
    };
    set(DeviceStatus::Disabled).await;
    let disabled = stage.app.invoke(&id, &ping).await.unwrap_err();
    assert!(disabled.is_missing(Missing::Device), "{disabled}");
    set(DeviceStatus::Enabled).await;
    stage.connect("a-000000", HUBS[0]).await;
    stage.app.invoke(&id, &ping).await.unwrap();
    stage.stop().await;
}

/// It does not register, and so its identity stays where it was, whatever hub it belongs on since.
#[tokio::test(flavor = "multi_thread")]
async fn a_disabled_device_that_was_cut_over_is_enabled_where_its_identity_is() {
    let stage = Stage::start().await;
    stage.connected("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    let identity = stage.app.identity(&id).await.unwrap();
    let disabled = Identity { status: Some(DeviceStatus::Disabled), ..identity };
    stage.app.put_identity(&disabled, &IfMatch::Any).await.unwrap();
    // The directory hears of it.
    let refused = stage.app.invoke(&id, &MethodCall::new("ping")).await.unwrap_err();
    assert!(refused.is_missing(Missing::Device), "{refused}");
    evacuate(&stage, "a-000000").await;
    let found = stage.app.identity(&id).await.unwrap();
    assert!(!found.is_enabled());
    let enabled = Identity { status: Some(DeviceStatus::Enabled), ..found };
    stage.app.put_identity(&enabled, &IfMatch::Any).await.unwrap();
    assert!(stage.world.hubs[HUBS[0]].identity(&id).await.unwrap().is_enabled());
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn who_makes_a_device_is_told_how_it_gets_a_hub() {
    let stage = Stage::start().await;
    let new = Identity::new(device("new"));
    let refused = stage.app.put_identity(&new, &IfMatch::Absent).await.unwrap_err();
    assert_eq!(refused.code(), Some(400_003), "{refused}");
    assert!(refused.to_string().contains("berth device assign"), "{refused}");
    let (device_id, hub) = ("new".to_owned(), HUBS[0].to_owned());
    let assignment = Some(DeviceAssignment { device_id, hub, ..Default::default() });
    stage.world.client.assign(AssignRequest { assignment, ..Default::default() }).await.unwrap();
    stage.app.put_identity(&new, &IfMatch::Absent).await.unwrap();
    stage.world.hubs[HUBS[0]].identity(&device("new")).await.unwrap();
    stage.stop().await;
}

/// What an app gets that makes a device without `If-Match`, and waits so long.
async fn make(stage: &Stage, id: &str, wait_ms: u32) -> (u16, HeaderMap, String) {
    let body = format!(r#"{{"deviceId":"{id}"}}"#);
    send(&stage.app, Method::PUT, &["devices", id], within(wait_ms), &body).await
}

/// Has all devices of the first hub on the second, for the directory.
async fn evacuate(stage: &Stage, id: &str) {
    let hub = |name: &str| Some(MigrationPlace { place: Some(migration_place::Place::Hub(name.to_owned())) });
    let request = EvacuateRequest {
        reason: "its hub is down".to_owned(),
        source: hub(HUBS[0]),
        target: hub(HUBS[1]),
        ..Default::default()
    };
    stage.world.client.evacuate(request).await.unwrap();
    while stage.world.mapping(id).await.hub != HUBS[1] {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_between_two_hubs_is_not_made_a_second_time() {
    let stage = Stage::start().await;
    stage.world.agree("a-", HUBS[0], 1).await;
    evacuate(&stage, "a-000000").await;
    let (status, _, told) = make(&stage, "a-000000", 2_000).await;
    assert!(status == 409 && told.contains(HUBS[0]), "{status} {told}");
    // Between the two it is in neither.
    let id = device("a-000000");
    stage.world.hubs[HUBS[0]].delete_identity(&id, &IfMatch::Any).await.unwrap();
    let (status, headers, told) = make(&stage, "a-000000", 2_000).await;
    assert!(status == 503 && headers.contains_key("retry-after"), "{status} {told}");
    let there = stage.world.hubs[HUBS[1]].identity(&id).await;
    assert!(there.is_err(), "a second one: {there:?}");
    stage.world.run(place("a-000000", HUBS[1])).await;
    let (status, _, told) = make(&stage, "a-000000", 2_000).await;
    assert!(status == 409 && told.contains("DeviceAlreadyExists"), "{status} {told}");
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_has_yet_to_set_out_is_made_anew_where_it_is() {
    let stage = Stage::start().await;
    stage.world.agree("a-", HUBS[0], 1).await;
    let selector = DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
    let spec = MigrationSpec {
        population: Some(migration_spec::Population::Selector(selector)),
        target: Some(MigrationPlace { place: Some(migration_place::Place::Hub(HUBS[1].to_owned())) }),
        ..Default::default()
    };
    let create = CreateMigrationRequest { spec: Some(spec), ..Default::default() };
    stage.world.client.create_migration(create).await.unwrap();
    let start = StageMigrationStart { name: "migrations/1".to_owned(), ..Default::default() };
    let (_, none) = tokio::sync::mpsc::channel(1);
    stage.world.client.stage_migration(start, none, |_| ()).await.unwrap();
    while stage.world.mapping("a-000000").await.r#move.is_none() {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let id = device("a-000000");
    stage.world.hubs[HUBS[0]].delete_identity(&id, &IfMatch::Any).await.unwrap();
    let (status, _, told) = make(&stage, "a-000000", 5_000).await;
    assert_eq!(status, 200, "{told}");
    stage.world.hubs[HUBS[0]].identity(&id).await.unwrap();
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_device_that_was_put_back_is_not_made_a_second_time_before_it_returns() {
    let stage = Stage::start().await;
    stage.world.agree("a-", HUBS[0], 1).await;
    let id = device("a-000000");
    evacuate(&stage, "a-000000").await;
    stage.world.run(place("a-000000", HUBS[1])).await;
    let request =
        RollBackMigrationRequest { name: "migrations/1".to_owned(), at_once: true, ..Default::default() };
    stage.world.client.roll_back_migration(request).await.unwrap();
    let put_back = async {
        loop {
            let mapping = stage.world.mapping("a-000000").await;
            if mapping.hub == HUBS[0] && mapping.r#move.is_none() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), put_back).await.expect("the migration is rolled back");
    let (status, headers, told) = make(&stage, "a-000000", 5_000).await;
    assert!(status == 409 && headers["iothub-errorcode"] == "DeviceAlreadyExists", "{status} {told}");
    let here = stage.world.hubs[HUBS[0]].identity(&id).await;
    assert!(here.is_err(), "a second one: {here:?}");
    // While the hub that has it cannot be asked, nobody can tell that there is none.
    stage.world.run(Command::Outage { service: HUBS[1].to_owned(), out: true }).await;
    let reads = || {
        let calls = stage.world.azure.calls();
        calls.iter().filter(|((call, _), _)| *call == "hub.identity.get").map(|(_, count)| count).sum::<u64>()
    };
    let before = reads();
    let (status, headers, told) = make(&stage, "a-000000", 2_000).await;
    assert!(status == 503 && headers.contains_key("retry-after"), "{status} {told}");
    let asked = reads() - before;
    assert!(asked < HUBS.len() as u64, "{asked} reads: nobody is asked again because another is away");
    assert!(stage.world.hubs[HUBS[0]].identity(&id).await.is_err());
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn what_an_old_hub_says_is_not_the_truth_while_the_directory_is_away() {
    let stage = Stage::start().await;
    stage.world.agree("a-", HUBS[0], 1).await;
    stage.app.twin(&device("a-000000")).await.unwrap();
    stage.world.run(place("a-000000", HUBS[1])).await;
    let Stage { world, gateway, app } = stage;
    let World { node, azure, folder, .. } = world;
    node.shutdown().await;
    let (status, headers, told) = send(&app, Method::GET, &["twins", "a-000000"], within(5_000), "").await;
    assert!(status == 503 && headers.contains_key("retry-after"), "{status} {told}");
    gateway.shutdown().await;
    azure.stop().await.unwrap();
    drop(folder);
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_waits_for_slow_methods() {
    let limits = LimitSettings { connections_per_hub: Some(1), ..LimitSettings::default() };
    let stage = Stage::with(|settings| settings.limits = limits).await;
    stage.connected("a-", HUBS[0], 1).await;
    let (device_id, behaviour) = ("a-000000".to_owned(), Behaviour::Slow { ms: 20_000 });
    stage.world.run(Command::Behave { device: device_id, behaviour }).await;
    let (app, id) = (stage.app.clone(), device("a-000000"));
    let slow = tokio::spawn(async move { app.invoke(&id, &MethodCall::new("ping")).await });
    while !in_flight(&stage.gateway).await {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    stage.app.twin(&device("a-000000")).await.unwrap();
    assert!(!slow.is_finished());
    slow.abort();
}

/// Who wakes once a day has its twin at the hub that it was cut over from until then.
#[tokio::test(flavor = "multi_thread")]
async fn what_a_sleeping_device_has_left_behind_is_read_and_not_written() {
    let stage = Stage::start().await;
    stage.world.agree("a-", HUBS[0], 1).await;
    evacuate(&stage, "a-000000").await;
    let (status, _, told) = send(&stage.app, Method::GET, &["twins", "a-000000"], within(10_000), "").await;
    assert!(status == 200 && told.contains("a-000000"), "{status} {told}");
    let change = r#"{"tags":{"ring":1}}"#;
    let (status, headers, told) =
        send(&stage.app, Method::PATCH, &["twins", "a-000000"], within(2_000), change).await;
    assert!(status == 503 && headers.contains_key("retry-after"), "{status} {told}");
    stage.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hub_that_does_not_answer_keeps_no_place_from_others() {
    const LIMIT: usize = 4;
    let limits = LimitSettings { methods: Some(LIMIT), ..LimitSettings::default() };
    let stage = Stage::with(|settings| settings.limits = limits).await;
    stage.connected("a-", HUBS[0], 1).await;
    stage.connected("b-", HUBS[1], 1).await;
    let (slow, behaviour) = ("a-000000".to_owned(), Behaviour::Slow { ms: 20_000 });
    stage.world.run(Command::Behave { device: slow, behaviour }).await;
    let mut callers = tokio::task::JoinSet::new();
    for _ in 0..LIMIT {
        let (app, id) = (stage.app.clone(), device("a-000000"));
        callers.spawn(async move { app.invoke(&id, &MethodCall::new("ping")).await });
    }
    // One place is not theirs.
    let refused = callers.join_next().await.unwrap().unwrap().unwrap_err();
    assert!(matches!(refused, berth_azure::AzureError::Throttled { .. }), "{refused}");
    stage.app.invoke(&device("b-000000"), &MethodCall::new("ping")).await.unwrap();
    assert_eq!(callers.len(), LIMIT - 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_credential_that_a_hub_refuses_is_not_taken_for_a_device_on_its_way() {
    let stage = Stage::with(|settings| {
        let credentials = settings.azure.hub_credentials.as_mut().unwrap();
        let path = credentials[HUBS[0]].strip_prefix("file:").unwrap().to_owned();
        let wrong = std::fs::read_to_string(&path).unwrap().replace("=AAEC", "=AAED");
        std::fs::write(format!("{path}.wrong"), wrong).unwrap();
        credentials.insert(HUBS[0].to_owned(), format!("file:{path}.wrong"));
    })
    .await;
    stage.world.agree("a-", HUBS[0], 1).await;
    let path = ["devices", "a-000000", "modules"];
    let (status, _, told) = send(&stage.app, Method::GET, &path, within(5_000), "").await;
    assert!(status == 500 && told.contains("refuses the gateway's credential"), "{status} {told}");
    stage.stop().await;
}
