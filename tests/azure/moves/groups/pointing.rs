//! The commands that point a group, and restore it.

use berth_azure::IfMatch;
use berth_azure::dps::{AllocationPolicy, Attestation, IndividualEnrollment};
use berth_emulator::Command;
use berth_proto::v1::MigrationPhase;
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;
use serde_json::json;

use crate::KEY;
use crate::bed::helpers::{A, B, fleet_size, printed_commands};
use crate::bed::{AzureBed, DPS, HUBS, SCOPE, realistic_emulator};

const C: &str = HUBS[2];

pub fn assert_ends_with_command(output: &str, hub: &str) {
    let command = format!(
        "az iot dps enrollment-group update --dps-name {DPS} --enrollment-id meters --iot-hubs {hub} --allocation-policy static --auth-type login --output none"
    );
    assert_eq!(output.lines().rfind(|line| !line.starts_with("berth: ")), Some(command.as_str()), "{output}");
}

#[apply(simulated!)]
async fn plan_counts_the_other_devices_and_ends_with_the_command() {
    let bed = AzureBed::with_group(20).await;
    let plan = bed.berth(&format!("migrate plan unit-000000 unit-000001 --to {B}")).await;
    assert!(
        plan.contains("and 18 devices outside this move") && plan.contains(&format!("--iot-hubs {A} ")),
        "{plan}"
    );
    assert_eq!(plan.matches("enrollment-group update").count(), 2, "{plan}");
    assert_ends_with_command(&plan, B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn blocked_move_counts_the_other_devices_beside_each_command() {
    let bed = AzureBed::with_group(20).await;
    bed.berth(&format!("migrate create unit-000000 unit-000001 --to {B} --automatic")).await;
    for line in ["migrate status 1", "migrate members 1 --json"] {
        bed.within(2, async || bed.try_berth(line).await.1.contains("redirects 18 devices outside")).await;
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn plan_points_no_group_for_the_record_of_another_device() {
    let bed = AzureBed::with_group(2).await;
    bed.assign("old-", A, 1).await;
    // The leader scans the enrollments once after a scope has grown. A later scan would take the ID from the old device.
    bed.pass_minutes(1, 60).await;
    bed.berth(&format!("migrate plan old-000000 --to {B}")).await;
    bed.run(Command::Seed {
        dps: DPS.to_owned(),
        hub: A.to_owned(),
        prefix: "new-".to_owned(),
        registration_prefix: Some("old-".to_owned()),
        first: 0,
        count: 1,
    })
    .await;
    let plan = bed.berth(&format!("migrate plan old-000000 --to {B}")).await;
    assert!(!plan.contains("meters") && plan.contains("neither an enrollment nor a registration"), "{plan}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn commands_spell_a_link_as_dps_does() {
    let bed = AzureBed::with_group(2).await;
    let link = "HUB-B.device.azure-devices.net";
    let resource = json!({ "properties": { "iotHubs": [{ "name": A }, { "name": link }] } });
    bed.run(Command::Resource { host: DPS.to_owned(), resource: serde_json::from_value(resource).unwrap() })
        .await;
    assert_ends_with_command(&bed.berth(&format!("migrate plan --from {A} --to {B}")).await, link);
    let advice = bed.berth(&format!("hub cordon {B}")).await;
    assert!(advice.contains(&format!("--linked-hub {link} ")), "{advice}");
    bed.stop().await;
}

/// Starts with a group that allows every linked hub. Resource Manager shows these properties of DPS.
async fn with_open_group(properties: serde_json::Value) -> AzureBed {
    let bed = AzureBed::with_group(2).await;
    let mut group = bed.dps.group(&"meters".parse().unwrap()).await.unwrap();
    group.attestation = bed.dps.group_attestation(&"meters".parse().unwrap()).await.unwrap();
    group.iot_hubs = None;
    group.allocation_policy = Some(AllocationPolicy::Hashed);
    bed.dps.put_group(&group, &IfMatch::Any).await.unwrap();
    let resource = serde_json::from_value(json!({ "properties": properties })).unwrap();
    bed.run(Command::Resource { host: DPS.to_owned(), resource }).await;
    bed.pass_minutes(1, 30).await;
    bed
}

#[apply(simulated!)]
async fn service_name_in_the_topology_stands_for_the_classic_link() {
    let classic = HUBS[3];
    let links = [A, classic, &classic.replacen('.', ".device.", 1)].map(|name| json!({ "name": name }));
    let bed = with_open_group(json!({ "iotHubs": links })).await;
    bed.berth(&format!("hub create {} --stamp s", classic.replacen('.', ".service.", 1))).await;
    bed.berth(&format!(
        "scope update {SCOPE} --linked-hub {A} --linked-hub {classic} --accept LINKS_REMOVED"
    ))
    .await;
    assert_ends_with_command(&bed.berth(&format!("migrate plan --from {A} --to {classic}")).await, classic);
    bed.stop().await;
}

#[apply(simulated!)]
async fn restoring_command_keeps_the_hubs_of_a_namespace() {
    let properties =
        json!({ "iotHubs": [{ "name": A }], "deviceRegistryNamespaces": [{ "resourceId": "/ns" }] });
    let bed = with_open_group(properties).await;
    let plan = bed.berth(&format!("migrate plan --from {A} --to {B}")).await;
    assert!(plan.contains(&format!("--iot-hubs {A} {B} --allocation-policy hashed")), "{plan}");
    assert!(plan.contains("links of DPS's namespace"), "{plan}");
    let advice = bed.berth("stamp cordon s").await;
    for hub in [A, B] {
        assert_eq!(advice.matches(&format!("--linked-hub {hub} ")).count(), 1, "{advice}");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn advised_sweep_gives_an_unregistered_device_its_scope() {
    let bed = AzureBed::with_individuals(1).await;
    let id = "boxed-1";
    bed.create_identities(&[id.to_owned()], A).await;
    let enrollment = IndividualEnrollment::new(id.parse().unwrap(), Attestation::symmetric_made_by_dps());
    bed.dps.put_enrollment(&enrollment, &IfMatch::Absent).await.unwrap();
    let path = bed.dir.path().join("ids.txt");
    std::fs::write(&path, id).unwrap();
    bed.berth(&format!("import {} --hub {A}", path.display())).await;
    let plan = bed.berth(&format!("migrate plan {id} --to {B}")).await;
    bed.pass_query_lag();
    let sweep = printed_commands(&plan).into_iter().find(|command| command.starts_with("reconcile sweep"));
    bed.berth(&format!("{} --watch", sweep.expect(&plan).replace("SCOPE", SCOPE))).await;
    assert_eq!(bed.mapping(id).await.scope, SCOPE);
    bed.stop().await;
}

#[apply(simulated!)]
async fn plan_warns_of_the_fields_that_az_erases() {
    let bed = AzureBed::with_group(2).await;
    let group = bed.dps.group(&"meters".parse().unwrap()).await.unwrap();
    let mut group = serde_json::to_value(group).unwrap();
    group["namespaceName"] = json!("ns");
    group["attestation"]["symmetricKey"] = json!({ "primaryKey": KEY, "secondaryKey": KEY });
    bed.dps.put_group(&serde_json::from_value(group).unwrap(), &IfMatch::Any).await.unwrap();
    bed.pass_minutes(1, 30).await;
    let plan = bed.berth(&format!("migrate plan --from {A} --to {B}")).await;
    assert!(plan.contains("az erases namespaceName of `meters`"), "{plan}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn plan_points_no_group_for_a_device_that_dps_lacks() {
    let bed = AzureBed::with_group(2).await;
    bed.assign("gone-", A, 1).await;
    let plan = bed.berth(&format!("migrate plan gone-000000 --to {B}")).await;
    assert!(!plan.contains("meters") && plan.contains("neither an enrollment nor a registration"), "{plan}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn new_leader_names_every_group_of_a_hub_and_no_other() {
    let groups = Vec::from_iter((0..12).map(|no| format!("g{no:02}")));
    let mut emulator = realistic_emulator().without_quotas();
    let size = fleet_size() / 12;
    for group in &groups {
        emulator = emulator.devices(Devices::new(&format!("{group}-"), size).group(group.as_str()));
    }
    let bed = AzureBed::real_time(emulator, 1).await;
    bed.within(10, async || bed.run(Command::Status).await["hubs"][0]["connected"] == size * 12).await;
    for (index, group) in groups.iter().enumerate() {
        let hub = if index < 10 { A } else { C };
        bed.run(Command::PointGroup { dps: DPS.to_owned(), group: group.clone(), hub: hub.to_owned() }).await;
        bed.assign(&format!("{group}-"), if index < 10 { A } else { B }, size).await;
    }
    bed.pass_minutes(1, 30).await;
    let plan = bed.json(&format!("evacuate {A} --to {B} --reason test --dry-run")).await;
    let risks = plan["risks"].as_array().unwrap();
    let commands = risks.iter().find(|risk| risk["kind"] == "OF_GROUP").unwrap()["commands"].to_string();
    assert_eq!(
        Vec::from_iter(groups.iter().filter(|group| commands.contains(*group)).cloned()),
        groups[..10]
    );
    assert!(risks.iter().all(|risk| risk["kind"] != "NOT_CHECKED"), "{risks:?}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn healthy_move_has_no_warning_about_its_sample() {
    let bed = AzureBed::with_group(fleet_size()).await;
    bed.point_at(B).await;
    let plan = bed.json(&format!("migrate plan --from {A} --to {B} --nudge reprovision")).await;
    assert_eq!(plan["risks"], json!([]));
    bed.stop().await;
}

#[apply(simulated!)]
async fn cancellation_reminds_of_the_setting_from_before_the_plan() {
    let bed = AzureBed::with_group(2).await;
    bed.berth(&format!("migrate plan --from {A} --to {B}")).await;
    bed.point_at(B).await;
    bed.berth(&format!("migrate create --from {A} --to {B}")).await;
    bed.pass_minutes(1, 30).await;
    assert_ends_with_command(&bed.berth("migrate cancel 1").await, A);
    bed.stop().await;
}

#[apply(simulated!)]
async fn finished_rollback_reminds_of_the_setting_under_any_leader() {
    let bed = AzureBed::with_group(2).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.reach(MigrationPhase::Moving).await;
    let bed = bed.restart().await;
    assert!(bed.berth("migrate rollback 1").await.contains("berth migrate watch 1 --rollback"));
    bed.reach(MigrationPhase::RolledBack).await;
    assert_ends_with_command(&bed.berth("migrate watch 1 --rollback").await, A);
    bed.stop().await;
}

async fn with_third_hub() -> AzureBed {
    let bed = AzureBed::with_group(1).await;
    bed.berth(&format!("scope update {SCOPE} --linked-hub {A} --linked-hub {B} --linked-hub {C}")).await;
    bed
}

#[apply(simulated!)]
async fn rollback_keeps_the_command_for_a_member_that_dps_had_at_a_third_hub() {
    let bed = with_third_hub().await;
    bed.berth(&format!("device assign unit-000000 --hub {C} --mapping-only")).await;
    bed.berth(&format!("migrate create --from {C} --to {B} --automatic")).await;
    bed.point_at(B).await;
    bed.await_instructed(1).await;

    // Each check of the member fails, so the member's own reason has no command.
    bed.run(Command::Outage { service: DPS.to_owned(), out: true }).await;
    bed.berth("migrate rollback 1").await;
    bed.await_status("--iot-hubs").await;
    assert_ends_with_command(&bed.berth("migrate status 1").await, C);
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_points_no_group_whose_device_has_left_the_migration() {
    let bed = with_third_hub().await;
    bed.seed("own-", C, 1).await;
    bed.finish_sweep().await;
    bed.berth(&format!("device assign unit-000000 --hub {C} --mapping-only")).await;
    let created = bed.berth(&format!("migrate create --from {C} --to {B} --automatic")).await;
    assert_ends_with_command(&created, B);
    bed.await_instructed(1).await;
    bed.berth(&format!("device move unit-000000 --to {A} --mapping-only")).await;

    // The outage keeps the other member from returning.
    bed.run(Command::Outage { service: DPS.to_owned(), out: true }).await;
    bed.berth("migrate rollback 1").await;
    let status = bed.berth("migrate status 1").await;
    assert!(status.contains("ROLLING_BACK") && !status.contains("point the enrollment group"), "{status}");
    bed.stop().await;
}
