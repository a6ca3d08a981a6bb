//! After each of the three main stories, every device registers. It stays on its mapped hub, or `berth status` has warned.

use berth_azure::{DeviceKey, SharedKey, dps};
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use serde_json::json;

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, DPS, HUBS, SCOPE, ids};

const DEVICES: u32 = 10;

struct Story {
    bed: AzureBed,
    has_group: bool,
}

impl Story {
    /// Starts with all devices on the first hub.
    async fn start(has_group: bool) -> Self {
        let bed = if has_group {
            AzureBed::with_group(DEVICES).await
        } else {
            AzureBed::with_individuals(DEVICES).await
        };
        Self { bed, has_group }
    }

    /// Runs a command, and then the last `az` command that it prints for the group.
    async fn follow(&self, line: &str) -> String {
        self.bed.pass_minutes(1, 30).await;
        let output = self.bed.berth(line).await;
        if let Some((_, rest)) = output.rsplit_once("--iot-hubs ") {
            let (hubs, rest) = rest.split_once(" --allocation-policy ").unwrap();
            let hubs = Vec::from_iter(hubs.split(' '));
            self.bed
                .patch_group(json!({ "iotHubs": hubs, "allocationPolicy": rest.split(' ').next() }))
                .await;
        }
        output
    }

    /// Restarts the members of a migration until it has completed.
    async fn finish(&self, no: u32) {
        for _ in 0..30 {
            self.bed.pass_minutes(1, 10).await;
            if self.bed.json(&format!("migrate status {no}")).await["phase"] == "COMPLETED" {
                return;
            }
            // The leader stages the members after the command has returned.
            let members = self.bed.berth(&format!("migrate members {no} --json")).await;
            for id in ids("unit-", DEVICES).filter(|id| members.contains(id)) {
                if let Some(hub) = self.register(&id).await {
                    // A connection fails while the registration still names a lost hub.
                    let _ = self.bed.azure.command(Command::Connect { hub, device: id }).await;
                }
            }
            self.bed.try_berth(&format!("migrate complete {no}")).await;
        }
        panic!("{}", self.bed.berth(&format!("migrate status {no}")).await);
    }

    /// Returns the hub that DPS assigns.
    async fn register(&self, id: &str) -> Option<String> {
        let bed = &self.bed;
        let registration = id.parse().unwrap();
        if self.has_group {
            bed.register_in_group(&[id.to_owned()]).await;
            bed.set_throttles(false).await;
        } else {
            bed.set_throttles(false).await;
            let keys = bed.dps.attestation(&registration).await.unwrap().symmetric_key.unwrap();
            let key = DeviceKey::Held(SharedKey::decode(&keys.primary.unwrap()).unwrap());
            let firmware = dps::Device::new(
                bed.azure_client.clone(),
                DPS.parse().unwrap(),
                SCOPE.parse().unwrap(),
                id.parse().unwrap(),
                key,
            );
            firmware.unwrap().begin(None).await.unwrap();
        }
        Some(bed.dps.registration(&registration).await.ok()?.assigned_hub?.to_string())
    }

    fn mapped_to(&self, hub: &str) -> Vec<String> {
        ids("unit-", DEVICES).filter(|id| self.bed.are_at(std::slice::from_ref(id), Some(hub))).collect()
    }

    /// Registers all devices. Returns the number that leave their mapped hub, which must be that of the warnings.
    async fn end(self) -> u64 {
        let warned: u64 = self.bed.warned().await.iter().sum();
        let mut moved = 0;
        for id in ids("unit-", DEVICES) {
            let mapped = self.bed.mapping(&id).await.hub;
            moved += u64::from(self.register(&id).await.unwrap() != mapped);
        }
        assert_eq!(moved, warned);
        self.bed.stop().await;
        moved
    }
}

async fn promote_three_devices(has_group: bool) -> u64 {
    let story = Story::start(has_group).await;
    story
        .follow(&format!(
            "migrate create unit-000000 unit-000001 unit-000002 --to {B} --cut-over --automatic"
        ))
        .await;
    story.finish(1).await;
    assert_eq!(story.mapped_to(B).len(), 3);
    story.end().await
}

#[apply(simulated!)]
async fn promoted_individuals_stay() {
    assert_eq!(promote_three_devices(false).await, 0);
}

#[apply(simulated!)]
async fn promotion_in_a_group_warns_of_the_other_devices() {
    assert_eq!(promote_three_devices(true).await, 7);
}

/// Follows docs/standby.md.
async fn lose_hub_and_come_home(story: Story) {
    let bed = &story.bed;
    let residents = story.mapped_to(A);
    bed.run(Command::Outage { service: A.to_owned(), out: true }).await;
    bed.berth(&format!("hub update {A} --state offline")).await;
    story.follow(&format!("evacuate {A} --to {B} --source-lost --reason outage")).await;
    story.finish(1).await;
    assert!(!bed.berth("migrate status 1").await.contains("--iot-hubs"));
    assert!(bed.warned().await.is_empty());

    bed.run(Command::Outage { service: A.to_owned(), out: false }).await;
    bed.berth(&format!("hub update {A} --state active")).await;
    story.follow(&format!("migrate create {} --to {A} --automatic", residents.join(" "))).await;
    // The group's command appears once the twins are restored.
    story.follow("migrate status 2").await;
    story.finish(2).await;
    assert_eq!(
        bed.berth("status").await.contains("restore the setting that `berth migrate status 1"),
        story.has_group
    );
    story.follow("migrate status 1").await;
    bed.within(2, async || bed.warned().await.is_empty()).await;
    assert_eq!(story.mapped_to(A), residents);
    assert_eq!(story.end().await, 0);
}

#[apply(simulated!)]
async fn individuals_stay_at_home_after_an_outage() {
    lose_hub_and_come_home(Story::start(false).await).await;
}

#[apply(simulated!)]
async fn group_regains_its_spread_after_an_outage() {
    let story = Story::start(true).await;
    story.bed.patch_group(json!({ "iotHubs": [A, B], "allocationPolicy": "hashed" })).await;
    story.bed.pass_minutes(1, 30).await;
    story.bed.register_in_group(&Vec::from_iter(ids("unit-", DEVICES))).await;
    story.bed.finish_sweep().await;
    lose_hub_and_come_home(story).await;
}

async fn balance(has_group: bool) -> u64 {
    let story = Story::start(has_group).await;
    story.bed.berth(&format!("hub cordon {}", HUBS[2])).await;
    for hub in [A, B] {
        story.bed.berth(&format!("hub update {hub} --soft {DEVICES}")).await;
    }
    let check_goal = async || {
        story.bed.pass_minutes(1, 30).await;
        assert_eq!(story.bed.json("balance").await["meets_goal"], !has_group);
    };
    check_goal().await;
    let output = story.follow("balance --create --automatic").await;
    assert_eq!(output.contains("the goal needs the allocation hook"), has_group, "{output}");
    check_goal().await;
    story.finish(1).await;
    check_goal().await;
    assert_eq!(story.mapped_to(B).len(), 5);
    story.end().await
}

#[apply(simulated!)]
async fn balanced_individuals_stay() {
    assert_eq!(balance(false).await, 0);
}

#[apply(simulated!)]
async fn balance_of_a_group_never_claims_its_goal() {
    assert_eq!(balance(true).await, 5);
}
