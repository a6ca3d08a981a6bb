//! A tenant stays on the stamp of its route. Hub `A` is in the stamp `s`, and `D` in `t`.

use std::time::Duration;

use berth_azure::IfMatch;
use berth_emulator::Clock;
use berth_proto::v1;
use berth_sim::{apply, simulated};
use serde_json::{Value, json};

use crate::KEY;
use crate::bed::helpers::{A, printed_commands};
use crate::bed::{AzureBed, HOOK_SECRET, HUBS, SCOPE, ids};

const D: &str = HUBS[3];
const MOVE: &str = "--label tenant=cora --to stamp:t --route cora";

impl AzureBed {
    /// Starts with two devices of the tenant, and one other device on each stamp.
    async fn with_tenant() -> Self {
        let bed = Self::realistic().await;
        bed.berth("stamp create t").await;
        bed.berth(&format!("hub create {D} --stamp t")).await;
        bed.berth(&format!("scope update {SCOPE} --linked-hub {A} --linked-hub {D} --accept LINKS_REMOVED"))
            .await;
        bed.berth("route create cora --stamp s").await;
        bed.seed_and_assign("other-a-", A, 1).await;
        bed.seed_and_assign("other-d-", D, 1).await;
        bed.hook_group(&[], IfMatch::Absent).await;
        bed.join("cora-", A).await;
        bed
    }

    fn hooked<T: serde::de::DeserializeOwned>(&self, mut enrollment: Value, hubs: &[&str]) -> T {
        let url = format!(
            "http://{}/hooks/dps/allocate?scope={SCOPE}&code={HOOK_SECRET}&route=cora&device_label=tenant:cora",
            self.node.addresses().http
        );
        enrollment["attestation"] =
            json!({ "type": "symmetricKey", "symmetricKey": { "primaryKey": KEY, "secondaryKey": KEY } });
        enrollment["allocationPolicy"] = json!("custom");
        enrollment["customAllocationDefinition"] = json!({ "webhookUrl": url, "apiVersion": "2021-10-01" });
        enrollment["iotHubs"] = json!(hubs);
        serde_json::from_value(enrollment).unwrap()
    }

    async fn hook_group(&self, hubs: &[&str], if_match: IfMatch) {
        self.dps
            .put_group(&self.hooked(json!({ "enrollmentGroupId": "meters" }), hubs), &if_match)
            .await
            .unwrap();
    }

    /// Registers two devices of the tenant, and expects them at `hub`.
    async fn join(&self, prefix: &str, hub: &str) {
        let devices = Vec::from_iter(ids(prefix, 2));
        self.register_in_group(&devices).await;
        self.within(10, async || self.are_at(&devices, Some(hub))).await;
    }

    async fn start_move(&self, no: u32, flags: &str) {
        if self.json(&format!("migrate create {flags}")).await["phase"] == "PLANNED" {
            self.berth(&format!("migrate stage {no}")).await;
        }
        self.within(1, async || self.json(&format!("migrate status {no}")).await["phase"] == "STAGED").await;
        self.berth(&format!("migrate start {no}")).await;
    }

    async fn left_behind(&self, line: &str) -> Vec<Value> {
        let mut findings = self.json(line).await["findings"].as_array().unwrap().clone();
        findings.retain(|finding| finding["kind"] == "LEFT_BEHIND");
        findings
    }

    /// Starts the advised move, which must take exactly the latecomers to `hub`.
    async fn follow_advice(&self, finding: &Value, command: &str, hub: &str) {
        assert_eq!(finding["devices"], 2);
        let advice = printed_commands(finding["text"].as_str().unwrap())[0];
        self.start_move(2, advice.strip_prefix(command).unwrap()).await;
        assert_eq!(self.json("migrate status 2").await["population"], 2);
        self.join("late-", hub).await;
        assert!(self.left_behind("migrate status 1").await.is_empty());
    }

    async fn expect_hub_list_warning(&self, flags: &str) {
        let plan = self.json(&format!("migrate plan {flags}")).await;
        let kinds = Vec::from_iter(plan["risks"].as_array().unwrap().iter().map(|risk| &risk["kind"]));
        assert_eq!(kinds, ["HUB_NOT_OFFERED"], "{plan}");
        self.start_move(1, flags).await;
        self.within(2, async || self.berth("migrate status 1").await.contains("hub list")).await;
    }
}

#[apply(simulated!)]
async fn advised_move_brings_the_latecomers_to_the_route() {
    let bed = AzureBed::with_tenant().await;
    bed.start_move(
        1,
        &format!("{MOVE} --from stamp:s --scope {SCOPE} --status assigned --nudge-property move"),
    )
    .await;
    bed.join("late-", A).await;
    bed.join("cora-", D).await;
    bed.within(5, async || bed.first_migration().await.members.unwrap().settled == 2).await;
    let findings = bed.left_behind("migrate complete 1").await;
    assert!(findings[0]["text"].as_str().unwrap().contains("--nudge-property move"));
    bed.reach(v1::MigrationPhase::Completed).await;
    bed.join("new-", D).await;
    bed.follow_advice(&findings[0], "migrate run", D).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn rollback_counts_the_devices_that_a_closed_stamp_sent_to_the_target() {
    let bed = AzureBed::with_tenant().await;
    bed.berth("stamp cordon s").await;
    bed.start_move(1, MOVE).await;
    bed.join("late-", D).await;
    assert!(bed.left_behind("migrate status 1").await.is_empty());
    bed.berth("stamp uncordon s").await;
    bed.berth("migrate rollback 1").await;
    bed.reach(v1::MigrationPhase::RolledBack).await;
    bed.follow_advice(&bed.left_behind("migrate status 1").await[0], "migrate plan", A).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn abandoned_placement_is_named_after_a_day() {
    let bed = AzureBed::with_tenant().await;
    bed.berth(&format!(
        "device assign lost --hub {A} --scope {SCOPE} --status enrolling --label tenant=cora"
    ))
    .await;
    bed.start_move(1, MOVE).await;
    assert!(bed.left_behind("migrate status 1").await.is_empty());
    bed.clock.advance(Duration::from_hours(25));
    assert_eq!(bed.left_behind("migrate status 1").await[0]["examples"], json!(["lost"]));
    bed.stop().await;
}

#[apply(simulated!)]
async fn group_waits_until_its_hub_list_has_the_target() {
    let bed = AzureBed::with_tenant().await;
    bed.hook_group(&[A], IfMatch::Any).await;
    bed.expect_hub_list_warning(MOVE).await;
    bed.hook_group(&[], IfMatch::Any).await;
    bed.await_instructed(2).await;
    bed.join("cora-", D).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn enrollment_waits_until_its_hub_list_has_the_target() {
    let bed = AzureBed::with_tenant().await;
    let enrollment = |hubs| bed.hooked(json!({ "registrationId": "other-a-000000" }), hubs);
    bed.dps.put_enrollment(&enrollment(&[A]), &IfMatch::Any).await.unwrap();
    bed.expect_hub_list_warning("other-a-000000 --to hub-d").await;
    bed.dps.put_enrollment(&enrollment(&[A, D]), &IfMatch::Any).await.unwrap();
    bed.pass_minutes(5, 60).await;
    bed.await_instructed(1).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn balance_names_the_routes_of_a_stamp_that_loses_devices() {
    let bed = AzureBed::with_tenant().await;
    assert!(bed.berth("balance --empty hub-a").await.contains("its routes stay (`cora`)"));
    assert!(!bed.berth("balance --empty hub-d").await.contains("routes stay"));
    bed.stop().await;
}
