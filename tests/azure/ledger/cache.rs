//! An app without Berth. It has one cache of hubs, which starts full, and which DPS corrects after a failed call.

use std::collections::BTreeMap;

use berth_client::HubFailureKind;
use parking_lot::Mutex;

use super::apps::{Outcome, Write};
use super::hubs::{Failure, Hubs};
use crate::bed::AzureBed;
use crate::bed::helpers::A;

/// Holds the hubs of the devices that have left the first hub.
#[derive(Default)]
pub struct Cache(Mutex<BTreeMap<String, String>>);

impl Cache {
    pub async fn send(&self, bed: &AzureBed, hubs: &Hubs, write: &Write) -> Outcome {
        let cached = self.0.lock().get(&write.device).map_or(A, String::as_str).to_owned();
        match hubs.write(cached.clone(), write).await {
            Ok(()) => return Outcome::Acknowledged,
            Err(Failure(HubFailureKind::Throttled { .. })) => return Outcome::Failed,
            Err(_) => {}
        }
        let record = bed.dps.attempts(1).registration(&write.device.parse().unwrap()).await;
        let assigned = record.ok().and_then(|record| record.assigned_hub).map(|hub| hub.to_string());
        let Some(hub) = assigned.filter(|hub| *hub != cached) else { return Outcome::Failed };
        self.0.lock().insert(write.device.clone(), hub.clone());
        hubs.write(hub, write).await.map_or(Outcome::Failed, |()| Outcome::Acknowledged)
    }
}
