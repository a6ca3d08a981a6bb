//! The steps of an outage of the first hub, and of the way home.

use std::time::Duration;

use berth_azure::hub::TwinChange;
use berth_azure::{DeviceKey, IfMatch, SharedKey};
use serde_json::{Value, json};

use super::helpers::{A, B};
use super::{AzureBed, SCOPE, device};

impl AzureBed {
    /// Patches the tags and the desired properties alike.
    pub async fn write_twin(&self, id: &str, hub: &str, patch: Value) {
        let change = TwinChange { tags: Some(patch.clone()), desired: Some(patch) };
        self.hubs[hub].patch_twin(&device(id), &change, &IfMatch::Any).await.unwrap();
    }

    /// Returns the tags and the desired properties, without Azure's own keys.
    pub async fn twin_values(&self, id: &str, hub: &str) -> [Value; 2] {
        let twin = json!(self.hubs[hub].twin(&device(id)).await.unwrap());
        [&twin["tags"], &twin["properties"]["desired"]].map(|section| {
            let values = section.as_object().into_iter().flatten();
            values.filter(|(key, _)| !key.starts_with('$')).map(|(key, value)| (key, value.clone())).collect()
        })
    }

    /// Registers a device until DPS has assigned it to `hub`.
    pub async fn register_at(&self, id: &str, hub: &str) {
        let key = match self.dps.attestation(&id.parse().unwrap()).await {
            Ok(own) => SharedKey::decode(&own.symmetric_key.unwrap().primary.unwrap()).unwrap(),
            Err(_) => self.group_key().await.derive(&id.parse().unwrap()),
        };
        self.register_with(id, DeviceKey::Held(key)).await;
        self.within(2, async || self.assigned_hub(id).as_deref() == Some(hub)).await;
    }

    pub fn assigned_hub(&self, id: &str) -> Option<String> {
        let mut records = self.azure.assignments(SCOPE).into_iter();
        records.find(|record| record.registration_id == id && record.status == "assigned")?.hub
    }

    /// Takes the first hub down, evacuates it to the second, and waits until DPS has forgotten its devices.
    pub async fn lose_first_hub(&self, options: &str) {
        self.set_outage(A, true).await;
        self.berth(&format!("hub offline {A}")).await;
        self.berth(&format!("evacuate {A} --to {B} --source-lost --reason outage {options}")).await;
        self.within(10, async || self.azure.assignments(SCOPE).is_empty()).await;
    }

    /// Registers the devices at the second hub, and waits until Berth has confirmed them.
    pub async fn arrive(&self, devices: &[String]) {
        for id in devices {
            self.register_at(id, B).await;
        }
        let count = devices.len() as u64;
        self.within(20, async || self.first_migration().await.members.unwrap_or_default().settled >= count)
            .await;
    }

    pub async fn reopen_first_hub(&self) {
        self.set_outage(A, false).await;
        self.berth(&format!("hub uncordon {A}")).await;
    }

    /// Returns the field `twin` of a member of the first migration.
    pub async fn twin_of_member(&self, id: &str) -> Value {
        let lines = self.berth("migrate members 1 --output jsonl").await;
        let mut members = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        members.find(|member| member["device_id"] == id).unwrap()["twin"].clone()
    }

    pub async fn await_twin(&self, id: &str, state: &str) {
        self.within(10, async || self.twin_of_member(id).await == state).await;
    }

    /// Runs a command that waits for the node's clock. Jumps do not shorten its own pauses, so they do not count towards the limit.
    pub async fn try_berth_in_time(&self, line: &str) -> (u8, String) {
        tokio::select! {
            result = self.try_berth(line) => result,
            _ = self.soon(u32::MAX, async || false) => unreachable!(),
            () = tokio::time::sleep(Duration::from_mins(5)) => panic!("`{line}` has not ended"),
        }
    }

    /// Returns the hubs that have an enabled identity of the device.
    pub fn admitting_hubs(&self, id: &str) -> Vec<&'static str> {
        let admits = |hub: &&str| self.azure.identities(hub).contains(&(id.to_owned(), true));
        super::HUBS.into_iter().filter(admits).collect()
    }
}
