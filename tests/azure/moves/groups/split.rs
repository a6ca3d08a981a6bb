//! The warning about a group that has devices on hubs that it excludes.

use berth_azure::IfMatch;
use berth_proto::v1::{self, MigrationPhase};
use berth_sim::{apply, simulated};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, HUBS, SCOPE, fail, ids};

const WARNING: &str = "the enrollment group `meters` of scope";

impl AzureBed {
    /// Returns the number of devices in each warning of `berth status`.
    pub(crate) async fn warned(&self) -> Vec<u64> {
        let status = self.json("status").await;
        status["findings"]
            .as_array()
            .unwrap()
            .iter()
            .filter(|finding| finding["kind"] != "SWEEP_GAP")
            .map(|finding| finding["devices"].as_u64().unwrap())
            .collect()
    }

    pub(crate) async fn patch_group(&self, fields: Value) {
        let mut group = json!(self.dps.group(&"meters".parse().unwrap()).await.unwrap());
        group["attestation"] = json!(self.dps.group_attestation(&"meters".parse().unwrap()).await.unwrap());
        group.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        self.dps.put_group(&serde_json::from_value(group).unwrap(), &IfMatch::Any).await.unwrap();
    }

    async fn with_excluded_devices() -> Self {
        let bed = Self::with_unknown_group(6).await;
        bed.point_at(B).await;
        bed.finish_sweep().await;
        assert_eq!(bed.warned().await, [6]);
        bed
    }
}

fn webhook() -> Value {
    let definition = json!({ "webhookUrl": "https://127.0.0.1/hook?code=a", "apiVersion": "2021-10-01" });
    json!({ "allocationPolicy": "custom", "customAllocationDefinition": definition })
}

#[apply(simulated!)]
async fn sweep_status_and_console_show_one_warning() {
    let bed = AzureBed::with_excluded_devices().await;
    let host = bed.node.endpoint().to_string().replace("http://", "");
    let mut stream = berth_host::net::TcpStream::connect(&[host.parse().unwrap()]).await.unwrap();
    stream.write_all(format!("GET /console/ HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes()).await.unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).await.unwrap();
    assert!(page.contains(&format!("excludes {A}")), "{page}");
    assert_eq!(bed.berth("status").await.matches(WARNING).count(), 1);
    let sweep = bed.berth("reconcile sweep --status").await;
    assert!(sweep.contains(WARNING) && sweep.contains("No unresolved drift"), "{sweep}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn warning_costs_few_calls_and_ends_without_a_sweep() {
    let bed = AzureBed::with_excluded_devices().await;
    let before = bed.count_calls("dps.");
    bed.pass_minutes(60, 60).await;
    assert!(bed.count_calls("dps.") - before <= 13, "{:?}", bed.azure.calls());
    bed.point_at(A).await;
    bed.within(6, async || bed.warned().await.is_empty()).await;
    let before = bed.count_calls("dps.");
    bed.pass_minutes(20, 60).await;
    assert_eq!(bed.count_calls("dps."), before);
    bed.stop().await;
}

#[apply(simulated!)]
async fn warning_outlasts_partial_and_failed_sweeps() {
    let bed = AzureBed::with_excluded_devices().await;
    bed.berth(&format!("reconcile sweep --hub {B}")).await;
    bed.await_sweep().await;
    bed.run(fail("dps", 200, Some("?"), 1_000)).await;
    assert_eq!(bed.finish_sweep().await.state(), v1::SweepState::Incomplete);
    assert_eq!(bed.warned().await, [6]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn group_whose_list_moves_no_device_has_no_warning() {
    let never = json!({ "reprovisionPolicy": { "updateHubAssignment": false, "migrateDeviceData": false } });
    for fields in [never, webhook(), json!({ "provisioningStatus": "disabled" })] {
        let bed = AzureBed::with_excluded_devices().await;
        bed.patch_group(fields).await;
        bed.finish_sweep().await;
        assert!(bed.warned().await.is_empty());
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn warning_omits_members_of_open_moves() {
    let bed = AzureBed::with_excluded_devices().await;
    bed.berth(&format!("migrate create unit-000000 unit-000001 --to {B} --automatic")).await;
    assert_eq!(bed.warned().await, [4]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn warning_counts_a_retired_device_only_on_an_open_hub() {
    let bed = AzureBed::with_group(6).await;
    let retired = ["extra".to_owned()];
    bed.register_in_group(&retired).await;
    bed.finish_sweep().await;
    bed.delete_identities(&retired, A).await;
    bed.point_at(B).await;
    bed.pass_minutes(10, 60).await;
    bed.finish_sweep().await;
    assert!(bed.are_at(&retired, None));
    assert_eq!(bed.warned().await, [7]);
    bed.berth(&format!("hub cordon {A}")).await;
    assert_eq!(bed.warned().await, [6]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn warning_advises_no_move_to_a_closed_hub() {
    let bed = AzureBed::with_excluded_devices().await;
    bed.berth(&format!("hub cordon {B}")).await;
    let status = bed.berth("status").await;
    assert!(status.contains("only open hubs") && !status.contains("migrate run"), "{status}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn new_leader_warns_after_a_move_without_a_sweep() {
    let bed = AzureBed::with_excluded_devices().await;
    bed.berth(&format!("migrate create unit-000000 --to {B} --automatic --nudge reprovision")).await;
    bed.reach(MigrationPhase::Completed).await;
    let bed = bed.restart().await;
    bed.within(2, async || bed.warned().await == [5]).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn balance_empties_a_hub_without_the_hook_only_onto_one_target() {
    let bed = AzureBed::with_group(6).await;
    let line = format!("balance --empty {A}");
    assert_eq!(bed.json(&line).await["meets_goal"], true);
    bed.berth(&format!("scope update {SCOPE} --linked-hub {A} --linked-hub {B} --linked-hub {}", HUBS[2]))
        .await;
    for hub in &HUBS[1..3] {
        bed.berth(&format!("hub update {hub} --soft 4")).await;
    }
    assert_eq!(bed.json(&line).await["meets_goal"], false);
    bed.patch_group(webhook()).await;
    bed.pass_minutes(1, 30).await;
    assert_eq!(bed.json(&line).await["meets_goal"], true);
    bed.stop().await;
}

#[apply(simulated!)]
async fn move_of_retired_members_warns_until_their_group_is_pointed() {
    let bed = AzureBed::with_group(2).await;
    bed.patch_group(json!({ "allocationPolicy": "hashed", "iotHubs": [] })).await;
    bed.run(fail("device", 500, None, 1_000_000)).await;
    bed.delete_identities(&Vec::from_iter(ids("unit-", 2)), A).await;
    bed.finish_sweep().await;
    bed.berth(&format!("evacuate {A} --to {B} --source-lost --reason emptied")).await;
    bed.reach(MigrationPhase::Settling).await;
    let is_warned = async || bed.berth("migrate status 1").await.contains("retired members can return");
    assert!(is_warned().await);

    bed.point_at(B).await;
    bed.within(6, async || !is_warned().await).await;
}
