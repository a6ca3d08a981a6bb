//! A hub's cloud-to-device queues (IoT Hub, cloud-to-device messages).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_amqp::{Address, Condition, Message, Refusal};
use serde::{Deserialize, Serialize};

use super::{Hub, IdentityRef};
use crate::clock::Time;
use crate::config::Switches;
use crate::world::feedback::FeedbackRecord;
use crate::world::{HubApiError, MessageEvent};

/// Maximum queue length per device.
pub(crate) const QUEUED_MAX: u8 = 50;
/// Memory limit for all queues of a hub. Azure has no such limit.
const HUB_BYTES_MAX: usize = 128 << 20;
const TTL_DEFAULT: Duration = Duration::from_secs(3_600);
const TTL_MAX: Duration = Duration::from_secs(2 * 86_400);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct QueuedMessage {
    pub(crate) device: String,
    pub(crate) module: Option<String>,
    pub(crate) id: Option<String>,
    pub(crate) correlation_id: Option<String>,
    pub(crate) properties: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
    expires: Time,
}

impl QueuedMessage {
    pub(crate) fn new(to: Address, message: &Message, now: Time) -> Self {
        let expires = match message.expiry_ms().map(u64::try_from) {
            Some(Ok(ms @ 1..)) => Time::from_micros(ms.saturating_mul(1_000)).clamp(now, now.plus(TTL_MAX)),
            _ => now.plus(TTL_DEFAULT),
        };
        Self {
            device: to.device,
            module: to.module,
            id: message.id(),
            correlation_id: message.correlation_id(),
            properties: message.properties(),
            body: message.body(),
            expires,
        }
    }

    /// Estimates the memory in bytes.
    pub(crate) fn size(&self) -> usize {
        let ids = [&self.module, &self.id, &self.correlation_id].into_iter().flatten();
        let texts = ids.chain([&self.device]).chain(self.properties.keys()).chain(self.properties.values());
        size_of::<Self>()
            + self.body.len()
            + texts.map(|text| size_of::<String>() + text.len()).sum::<usize>()
    }

    /// Returns the feedback status of `event`, if the sender requested that feedback.
    fn feedback_status(&self, event: MessageEvent) -> Option<&'static str> {
        match (event, self.properties.get("iothub-ack")?.as_str()) {
            (MessageEvent::Received, "positive" | "full") => Some("Success"),
            (MessageEvent::Expired, "negative" | "full") => Some("Expired"),
            (MessageEvent::Purged, "negative" | "full") => Some("Purged"),
            _ => None,
        }
    }
}

/// Messages that wait for disconnected devices.
#[derive(Default)]
pub(super) struct MessageQueues {
    by_device: BTreeMap<String, Vec<Arc<QueuedMessage>>>,
    /// Expiry time and device of every message.
    expiries: BTreeSet<(Time, String)>,
    bytes: usize,
}

impl Hub {
    /// Queues a message. A connected device receives and completes it immediately.
    pub(crate) fn enqueue(
        &mut self,
        message: QueuedMessage,
        switches: &Switches,
        now: Time,
    ) -> Result<(), Refusal> {
        if self.is_basic() {
            return Err(Refusal::new(
                Condition::NotAllowed,
                "The basic tier has no cloud-to-device messages.",
            ));
        }
        let device = message.device.as_str();
        let not_found =
            |id: &str| Refusal::new(Condition::NotFound, format!("Device {id} is not registered."));
        let identity = self.peek(device).filter(|found| found.enabled || switches.queue_for_disabled_device);
        let identity = identity.ok_or_else(|| not_found(device))?;
        let target = IdentityRef { device, module: message.module.as_deref() };
        identity.resolve(target).map_err(|error| not_found(&error.message))?;
        if identity.message_count() >= QUEUED_MAX {
            let text = format!("The queue of device {device} already holds {QUEUED_MAX} messages.");
            return Err(Refusal::new(Condition::QueueFull, text));
        }
        let is_deliverable = identity.connected && message.expires > now;
        if !is_deliverable && self.queues.bytes >= HUB_BYTES_MAX {
            let text = "The emulated hub has no memory for more messages. Connect devices or purge queues.";
            return Err(Refusal::new(Condition::QueueFull, text));
        }
        let message = Arc::new(message);
        self.record_event(MessageEvent::Queued, &message, now);
        match is_deliverable {
            true => self.record_event(MessageEvent::Received, &message, now),
            false => self.store_message(message),
        }
        Ok(())
    }

    /// Appends a message to its device's queue without checking limits.
    pub(crate) fn store_message(&mut self, message: Arc<QueuedMessage>) {
        let Some(identity) = self.devices.get_mut(message.device.as_str()) else { return };
        identity.queued = identity.queued.saturating_add(1);
        self.queues.bytes += message.size();
        self.queues.expiries.insert((message.expires, message.device.clone()));
        self.queues.by_device.entry(message.device.clone()).or_default().push(message);
    }

    pub(crate) fn stored_messages(&self) -> impl Iterator<Item = &Arc<QueuedMessage>> {
        self.queues.by_device.values().flatten()
    }

    /// Empties a device's queue and returns its previous length.
    pub(crate) fn purge(&mut self, device: &str, now: Time) -> Result<u8, HubApiError> {
        let identity = self.devices.get_mut(device).ok_or_else(|| HubApiError::device_not_found(device))?;
        let count = identity.message_count();
        identity.messages = 0;
        self.drain_queue(device, MessageEvent::Purged, now);
        Ok(count)
    }

    pub(crate) fn expire_messages(&mut self, now: Time) {
        while let Some((at, device)) = self.queues.expiries.first().filter(|(at, _)| *at <= now).cloned() {
            for message in self.take_queue(&device) {
                match message.expires <= at {
                    true => self.record_event(MessageEvent::Expired, &message, at),
                    false => self.store_message(message),
                }
            }
        }
    }

    /// Discards the messages and pending feedback of an identity that is about to be deleted.
    pub(super) fn drop_messages(&mut self, device: &str, now: Time) {
        self.drain_queue(device, MessageEvent::Dropped, now);
        self.feedback.remove_device(device);
    }

    /// Empties a device's queue and records `event` for each message.
    pub(super) fn drain_queue(&mut self, device: &str, event: MessageEvent, now: Time) {
        for message in self.take_queue(device) {
            self.record_event(event, &message, now);
        }
    }

    fn take_queue(&mut self, device: &str) -> Vec<Arc<QueuedMessage>> {
        let Some(queue) = self.queues.by_device.remove(device) else { return Vec::new() };
        for message in &queue {
            self.queues.bytes -= message.size();
            self.queues.expiries.remove(&(message.expires, device.to_owned()));
        }
        if let Some(identity) = self.devices.get_mut(device) {
            identity.queued = 0;
        }
        queue
    }

    fn record_event(&mut self, event: MessageEvent, message: &Arc<QueuedMessage>, time: Time) {
        self.message_log.push(event, &self.host, message, time);
        if let Some(status) = message.feedback_status(event) {
            let generation = self.peek(&message.device).map_or(0, |identity| identity.generation);
            let (device, message_id) = (message.device.clone(), message.id.clone());
            self.feedback.push(FeedbackRecord {
                device,
                generation,
                message_id,
                status: status.into(),
                time,
            });
        }
    }
}
