//! A bounded log of message events, in one order across all hubs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::QueuedMessage;
use crate::clock::Time;
use crate::hosts::same_hub;

const ENTRIES_MAX: usize = 100_000;
const BYTES_MAX: usize = 64 << 20;
/// Total message size at which a page ends.
const PAGE_BYTES: usize = 4 << 20;

/// A change in the state of a cloud-to-device message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MessageEvent {
    /// The hub accepted the message.
    Queued,
    /// The device received and completed it.
    Received,
    Expired,
    Purged,
    /// The hub deleted it with the device's identity.
    Dropped,
}

/// An entry of the message log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MessageRecord {
    /// Starts at 1.
    pub sequence: u64,
    pub time: Time,
    pub event: MessageEvent,
    pub hub: String,
    pub device: String,
    pub module: Option<String>,
    pub message_id: Option<String>,
    pub correlation_id: Option<String>,
    /// The application properties.
    pub properties: BTreeMap<String, String>,
    pub body: Vec<u8>,
}

/// Selects entries of the message log. An unset field matches all entries.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct MessageFilter {
    pub hub: Option<String>,
    pub device: Option<String>,
    pub event: Option<MessageEvent>,
    /// Skips entries up to this sequence number.
    pub after: u64,
}

struct LogEntry {
    sequence: u64,
    time: Time,
    event: MessageEvent,
    hub: Arc<str>,
    message: Arc<QueuedMessage>,
}

impl LogEntry {
    fn matches(&self, filter: &MessageFilter) -> bool {
        self.sequence > filter.after
            && filter.event.is_none_or(|event| event == self.event)
            && filter.device.as_ref().is_none_or(|device| *device == self.message.device)
            && filter.hub.as_ref().is_none_or(|hub| same_hub(hub, &self.hub))
    }

    fn to_record(&self) -> MessageRecord {
        MessageRecord {
            sequence: self.sequence,
            time: self.time,
            event: self.event,
            hub: self.hub.to_string(),
            device: self.message.device.clone(),
            module: self.message.module.clone(),
            message_id: self.message.id.clone(),
            correlation_id: self.message.correlation_id.clone(),
            properties: self.message.properties.clone(),
            body: self.message.body.clone(),
        }
    }

    fn to_json(&self) -> Value {
        json!({
            "sequence": self.sequence,
            "time": self.time.to_string(),
            "event": self.event,
            "hub": self.hub,
            "device": self.message.device,
            "module": self.message.module,
            "message_id": self.message.id,
            "correlation_id": self.message.correlation_id,
            "properties": self.message.properties,
            "body": String::from_utf8_lossy(&self.message.body),
            "body_base64": STANDARD.encode(&self.message.body),
        })
    }
}

#[derive(Default)]
struct State {
    entries: VecDeque<LogEntry>,
    bytes: usize,
    evicted: u64,
}

/// Clones share one log.
#[derive(Clone, Default)]
pub(crate) struct MessageLog(Arc<Mutex<State>>);

impl MessageLog {
    pub(crate) fn push(&self, event: MessageEvent, hub: &Arc<str>, message: &Arc<QueuedMessage>, time: Time) {
        let mut log = self.0.lock();
        let sequence = log.evicted + log.entries.len() as u64 + 1;
        log.bytes += message.size();
        let (hub, message) = (Arc::clone(hub), Arc::clone(message));
        log.entries.push_back(LogEntry { sequence, time, event, hub, message });
        while (log.entries.len() > ENTRIES_MAX || log.bytes > BYTES_MAX)
            && let Some(oldest) = log.entries.pop_front()
        {
            log.bytes -= oldest.message.size();
            log.evicted += 1;
        }
    }

    pub(crate) fn records(&self) -> Vec<MessageRecord> {
        self.0.lock().entries.iter().map(LogEntry::to_record).collect()
    }

    /// Returns the first page of matching entries for the control API.
    pub(crate) fn page(&self, filter: &MessageFilter) -> Value {
        let log = self.0.lock();
        let mut matching = log.entries.iter().filter(|entry| entry.matches(filter));
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while bytes < PAGE_BYTES
            && let Some(entry) = matching.next()
        {
            bytes += entry.message.size();
            rows.push(entry.to_json());
        }
        json!({ "messages": rows, "more": matching.next().is_some(), "evicted": log.evicted })
    }
}

#[cfg(test)]
mod tests {
    use berth_amqp::{Address, Message};

    use super::*;

    #[test]
    fn full_log_evicts_oldest_entries() {
        for (body_bytes, pushed) in [(0, ENTRIES_MAX + 5), (64_000, 2_000)] {
            let message = Message::new(vec![b'x'; body_bytes]);
            let message = Arc::new(QueuedMessage::new(Address::device("d"), &message, Time::NEVER));
            let (log, hub) = (MessageLog::default(), Arc::from("hub"));
            (0..pushed).for_each(|_| log.push(MessageEvent::Queued, &hub, &message, Time::NEVER));

            let evicted = pushed - ENTRIES_MAX.min(BYTES_MAX / message.size());
            let first = log.page(&MessageFilter::default());
            assert_eq!((&first["evicted"], &first["more"]), (&json!(evicted), &json!(true)));
            assert_eq!(first["messages"][0]["sequence"], evicted + 1);
            let last = log.page(&MessageFilter { after: pushed as u64 - 1, ..Default::default() });
            assert_eq!((&last["messages"][0]["sequence"], &last["more"]), (&json!(pushed), &json!(false)));
        }
    }
}
