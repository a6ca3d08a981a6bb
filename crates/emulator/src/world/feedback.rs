//! A hub's queue of delivery feedback (IoT Hub, cloud-to-device messages).

use std::collections::VecDeque;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::clock::{Randomness, Time, guid};

const LOCK_DURATION: Duration = Duration::from_secs(60);
const TTL: Duration = Duration::from_secs(3_600);
const DELIVERIES_MAX: u8 = 10;
const BATCH_RECORDS_MAX: usize = 64;
/// Maximum number of records that are not yet in a batch. The oldest is discarded first.
const PENDING_MAX: usize = 10_000;
/// Maximum number of batches that were delivered but not completed.
const BATCHES_MAX: usize = 1_000;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct FeedbackRecord {
    pub(crate) device: String,
    pub(crate) generation: u64,
    pub(crate) message_id: Option<String>,
    pub(crate) status: String,
    pub(crate) time: Time,
}

impl FeedbackRecord {
    fn to_json(&self) -> Value {
        json!({
            "originalMessageId": self.message_id,
            "description": self.status,
            "deviceGenerationId": self.generation.to_string(),
            "deviceId": self.device,
            "enqueuedTimeUtc": self.time.to_string(),
            "statusCode": self.status,
        })
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct FeedbackBatch {
    records: Vec<FeedbackRecord>,
    pub(crate) created: Time,
    pub(crate) deliveries: u8,
    /// The lock token of the latest delivery.
    pub(crate) lock: String,
    locked_until: Time,
}

impl FeedbackBatch {
    pub(crate) const CONTENT_TYPE: &str = "application/vnd.microsoft.iothub.feedback.json";

    pub(crate) fn body(&self) -> String {
        self.records.iter().map(FeedbackRecord::to_json).collect::<Value>().to_string()
    }
}

#[derive(Debug, Default)]
pub(crate) struct FeedbackQueue {
    pending: VecDeque<FeedbackRecord>,
    batches: Vec<FeedbackBatch>,
}

impl FeedbackQueue {
    pub(crate) fn push(&mut self, record: FeedbackRecord) {
        if self.pending.len() == PENDING_MAX {
            self.pending.pop_front();
        }
        self.pending.push_back(record);
    }

    pub(crate) fn remove_device(&mut self, device: &str) {
        self.pending.retain(|record| record.device != device);
    }

    /// Returns all records that are not completed, oldest first.
    pub(crate) fn records(&self) -> impl Iterator<Item = &FeedbackRecord> {
        self.batches.iter().flat_map(|batch| &batch.records).chain(&self.pending)
    }

    /// Locks and returns the oldest unlocked batch.
    pub(crate) fn receive(&mut self, random: &dyn Randomness, now: Time) -> Option<FeedbackBatch> {
        self.expire(now);
        let all_locked = self.batches.iter().all(|batch| batch.locked_until > now);
        if all_locked && self.batches.len() < BATCHES_MAX {
            let records: Vec<_> = self.pending.drain(..self.pending.len().min(BATCH_RECORDS_MAX)).collect();
            self.batches.push(FeedbackBatch { created: records.last()?.time, records, ..Default::default() });
        }
        let batch = self.batches.iter_mut().find(|batch| batch.locked_until <= now)?;
        let mut lock = [0; 16];
        random.fill(&mut lock);
        batch.lock = guid(lock);
        batch.locked_until = now.plus(LOCK_DURATION);
        batch.deliveries += 1;
        Some(batch.clone())
    }

    /// Removes a batch. Returns `false` if the lock is unknown or has expired.
    pub(crate) fn complete(&mut self, lock: &str, now: Time) -> bool {
        self.find_locked(lock, now).map(|index| self.batches.remove(index)).is_some()
    }

    /// Unlocks a batch. Returns `false` if the lock is unknown or has expired.
    pub(crate) fn abandon(&mut self, lock: &str, now: Time) -> bool {
        let Some(index) = self.find_locked(lock, now) else { return false };
        self.batches[index].locked_until = Time::NEVER;
        true
    }

    fn find_locked(&self, lock: &str, now: Time) -> Option<usize> {
        self.batches.iter().position(|batch| batch.lock == lock && batch.locked_until > now)
    }

    fn expire(&mut self, now: Time) {
        let expired = self.pending.partition_point(|record| now.since(record.time) >= TTL);
        self.pending.drain(..expired);
        self.batches.retain(|batch| {
            batch.locked_until > now || (batch.deliveries < DELIVERIES_MAX && now.since(batch.created) < TTL)
        });
    }
}
