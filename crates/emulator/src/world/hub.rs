//! An IoT hub: its identity registry, connections and rate limits.

mod deliveries;
mod digital_twins;
mod edge;
mod keys;
mod messages;
mod presence;
mod twins;

pub use deliveries::{Deliveries, DeviceAtHub};
pub(crate) use twins::TwinWrite;

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

pub(crate) use super::identity::{Identity, IdentityRef};
pub(crate) use messages::{QUEUED_MAX, QueuedMessage};

use super::error::{HubApiError, HubCode};
use super::etag;
use super::feedback::FeedbackQueue;
use super::fields::Object;
use super::id::is_device_id;
use super::message_log::{MessageEvent, MessageLog};
use super::stale::StaleValues;
use crate::auth::Policies;
use crate::clock::{Randomness, Time};
use crate::config::Tier;
use crate::throttle::{Bucket, Rate, ThrottleDecision};

/// The device limit of a hub (IoT Hub, quotas and throttling).
const DEVICES_MAX: usize = 1_000_000;

/// Maximum throttling delay before a request is rejected. It matches the wait in Azure's error message.
const BACKLOG: Duration = Duration::from_secs(10);

/// Maximum length of a device list (IoT Hub REST API, get devices).
pub(crate) const LIST_MAX: usize = 1_000;

/// Each variant has its own rate limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HubQuota {
    Registry,
    Configurations,
    Connections,
    Methods,
    Queries,
    Sends,
    TwinReads,
    TwinUpdates,
}

/// The current throttle settings. See `ThrottleConfig` for the fields.
#[derive(Debug, Clone)]
pub(crate) struct Throttle {
    pub(crate) enabled: bool,
    pub(crate) factor: f64,
    pub(crate) service_retry_after: bool,
    pub(crate) device_retry_after: bool,
}

pub(crate) struct Hub {
    pub(crate) host: Arc<str>,
    pub(crate) policies: Policies,
    pub(crate) tier: Tier,
    pub(crate) units: u32,
    pub(crate) devices: BTreeMap<Box<str>, Identity>,
    pub(crate) configurations: Vec<Value>,
    /// Counts of enabled and connected devices, so that statistics need no scan.
    enabled: usize,
    connected: usize,
    /// Injected outage: the hub rejects requests and connections.
    pub(crate) is_down: bool,
    query_lag: Duration,
    /// Injected fault: reads return the previous value for this long after a change.
    staleness: Duration,
    stale_for_queries: StaleValues<Box<str>, Identity>,
    stale_for_reads: StaleValues<Box<str>, Identity>,
    buckets: [Bucket; 8],
    queues: messages::MessageQueues,
    pub(crate) feedback: FeedbackQueue,
    message_log: MessageLog,
    presence: presence::Presence,
    /// `None` unless a test has asked for them.
    deliveries: Option<BTreeMap<Box<str>, Deliveries>>,
    /// Devices that lost their connection and have not yet been notified.
    pub(crate) disconnected: Vec<Box<str>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ConnectError {
    HubDown,
    /// The identity is absent or disabled. A real hub returns 401003 in both cases.
    Unauthorized,
    Throttled(Duration),
}

impl Hub {
    pub(crate) fn new(host: &str, tier: Tier, units: u32, query_lag: Duration, policies: Policies) -> Self {
        Self {
            host: host.into(),
            policies,
            tier,
            units,
            devices: BTreeMap::new(),
            configurations: Vec::new(),
            enabled: 0,
            connected: 0,
            is_down: false,
            query_lag,
            staleness: Duration::ZERO,
            stale_for_queries: StaleValues::default(),
            stale_for_reads: StaleValues::default(),
            buckets: Default::default(),
            queues: messages::MessageQueues::default(),
            feedback: FeedbackQueue::default(),
            message_log: MessageLog::default(),
            presence: presence::Presence::default(),
            deliveries: None,
            disconnected: Vec::new(),
        }
    }

    pub(crate) fn with_message_log(self, message_log: MessageLog) -> Self {
        Self { message_log, ..self }
    }

    pub(crate) fn with_configurations(self, configurations: &[Value]) -> Self {
        Self { configurations: configurations.to_vec(), ..self }
    }

    /// Returns the first label of the host name.
    pub(crate) fn name(&self) -> &str {
        self.host.split('.').next().unwrap_or_default()
    }

    /// Returns the documented rate limit, scaled by `factor` (IoT Hub, quotas and throttling).
    fn rate(&self, quota: HubQuota, factor: f64) -> Rate {
        let units = f64::from(self.units);
        let second = Duration::from_secs(1);
        let minute = Duration::from_secs(60);
        let (small, medium) = match self.tier {
            Tier::F1 | Tier::B1 | Tier::S1 => (true, false),
            Tier::B2 | Tier::S2 => (false, true),
            Tier::B3 | Tier::S3 => (false, false),
        };
        let large = !small && !medium;
        let (tokens, window) = match quota {
            HubQuota::Registry | HubQuota::Sends => (if large { 5_000.0 } else { 100.0 } * units, minute),
            HubQuota::Configurations => (20.0 * units, minute),
            HubQuota::Connections if small => (f64::max(100.0, 12.0 * units), second),
            HubQuota::Connections => (if large { 6_000.0 } else { 120.0 } * units, second),
            // One token is 4 KiB. The limits are 160 KiB/s, 480 KiB/s and 24 MiB/s per unit.
            HubQuota::Methods if small => (40.0 * units, second),
            HubQuota::Methods => (if large { 6_144.0 } else { 120.0 } * units, second),
            HubQuota::Queries => (if large { 1_000.0 } else { 20.0 } * units, minute),
            HubQuota::TwinReads if small => (100.0, second),
            HubQuota::TwinReads if medium => (f64::max(100.0, 10.0 * units), second),
            HubQuota::TwinReads => (500.0 * units, second),
            HubQuota::TwinUpdates if small => (50.0, second),
            HubQuota::TwinUpdates if medium => (f64::max(50.0, 5.0 * units), second),
            HubQuota::TwinUpdates => (250.0 * units, second),
        };
        Rate::per(tokens, window, factor)
    }

    /// Charges an operation to its quota and returns the delay. Fails if the delay exceeds [`BACKLOG`].
    pub(crate) fn charge_quota(
        &mut self,
        quota: HubQuota,
        tokens: u64,
        throttle: &Throttle,
        now: Time,
    ) -> Result<Duration, HubApiError> {
        if !throttle.enabled {
            return Ok(Duration::ZERO);
        }
        let rate = self.rate(quota, throttle.factor);
        self.buckets[quota as usize].shape(rate, tokens, BACKLOG, now).map_err(|_| {
            let message =
                "The request has been throttled. Wait 10 seconds and try again. Operation type: CRUD";
            HubApiError::new(HubCode::ThrottlingBacklogTimeout, message)
        })
    }

    /// Reserves one registry operation for DPS and returns the delay. DPS always waits, so this never fails.
    /// Each pending registration reserves once, which bounds the backlog at one million per DPS instance.
    pub(crate) fn reserve_registry(&mut self, throttle: &Throttle, now: Time) -> Duration {
        if !throttle.enabled {
            return Duration::ZERO;
        }
        let rate = self.rate(HubQuota::Registry, throttle.factor);
        let bucket = &mut self.buckets[HubQuota::Registry as usize];
        bucket.shape(rate, 1, Duration::MAX, now).unwrap_or_default()
    }

    /// Sets the query lag of future changes. Earlier changes become visible immediately.
    pub(crate) fn set_query_lag(&mut self, lag: Duration) {
        self.query_lag = lag;
        self.stale_for_queries.clear();
    }

    /// Sets the staleness of future changes. Earlier changes become visible immediately.
    pub(crate) fn set_staleness(&mut self, staleness: Duration) {
        self.staleness = staleness;
        self.stale_for_reads.clear();
    }

    /// Records the current value for stale reads and queries. Call this before changing an identity or twin.
    fn record_previous(&mut self, id: &str, now: Time) {
        let (devices, key) = (&self.devices, Box::<str>::from(id));
        self.stale_for_queries.record(&key, || devices.get(id).cloned(), self.query_lag, now);
        self.stale_for_reads.record(&key, || devices.get(id).cloned(), self.staleness, now);
    }

    /// Returns the identity that reads see, which may be stale.
    pub(crate) fn visible_identity(&self, id: &str, now: Time) -> Option<&Identity> {
        let previous =
            (!self.staleness.is_zero()).then(|| self.stale_for_reads.get(&id.into(), now)).flatten();
        previous.unwrap_or_else(|| self.devices.get(id))
    }

    /// Returns the stored ID and the identity that queries see.
    pub(crate) fn get_for_query(&self, id: &str, now: Time) -> Option<(&str, &Identity)> {
        match self.stale_for_queries.get_entry(id, now) {
            Some((id, previous)) => Some((&**id, previous?)),
            None => self.devices.get_key_value(id).map(|(id, identity)| (&**id, identity)),
        }
    }

    /// Returns the identities that queries see, in ID order, starting after `after`.
    pub(crate) fn scan_for_query(
        &self,
        after: Option<&str>,
        now: Time,
    ) -> impl Iterator<Item = (&str, &Identity)> {
        let from = after.map_or(Bound::Unbounded, Bound::Excluded);
        let previous = self.stale_for_queries.range::<str>(from, now).map(|(id, identity)| (&**id, identity));
        let current =
            self.devices.range::<str, _>((from, Bound::Unbounded)).map(|(id, identity)| (&**id, identity));
        let mut current = current.peekable();
        let mut previous = previous.peekable();
        // Merge the two sorted sequences. A stale entry overrides the current one.
        let mut merged = std::iter::from_fn(move || match (current.peek(), previous.peek()) {
            (Some((current_id, _)), Some((stale_id, _))) if current_id < stale_id => {
                current.next().map(|(id, identity)| (id, Some(identity)))
            }
            (Some((current_id, _)), Some((stale_id, _))) => {
                if current_id == stale_id {
                    current.next();
                }
                previous.next()
            }
            (Some(_), None) => current.next().map(|(id, identity)| (id, Some(identity))),
            (None, _) => previous.next(),
        });
        std::iter::from_fn(move || {
            loop {
                let (id, identity) = merged.next()?;
                if let Some(identity) = identity {
                    return Some((id, identity));
                }
            }
        })
    }

    pub(crate) fn contains(&self, id: &str) -> bool {
        self.devices.contains_key(id)
    }

    pub(crate) fn peek(&self, id: &str) -> Option<&Identity> {
        self.devices.get(id)
    }

    pub(crate) fn insert(&mut self, id: &str, identity: Identity, now: Time) {
        self.record_previous(id, now);
        if self.peek(id).is_some_and(|previous| previous.generation != identity.generation) {
            self.drop_messages(id, now);
        }
        self.restore(id.into(), identity);
    }

    /// Inserts an identity without recording the previous value for stale reads.
    pub(crate) fn restore(&mut self, id: Box<str>, identity: Identity) {
        self.enabled += usize::from(identity.enabled);
        self.connected += usize::from(identity.connected);
        let previous = self.devices.insert(id, identity);
        self.decrement_counts(previous.as_ref());
    }

    /// Subtracts a removed identity from the statistics.
    fn decrement_counts(&mut self, removed: Option<&Identity>) {
        self.enabled -= usize::from(removed.is_some_and(|removed| removed.enabled));
        self.connected -= usize::from(removed.is_some_and(|removed| removed.connected));
    }

    /// Removes an identity and drops its connection and messages.
    pub(crate) fn remove(&mut self, id: &str, now: Time) -> Option<Identity> {
        self.record_previous(id, now);
        self.drop_messages(id, now);
        let mut removed = self.devices.remove(id)?;
        self.decrement_counts(Some(&removed));
        removed.shows_connected = false;
        if std::mem::take(&mut removed.connected) {
            self.disconnected.push(id.into());
        }
        Some(removed)
    }

    pub(crate) fn is_basic(&self) -> bool {
        matches!(self.tier, Tier::B1 | Tier::B2 | Tier::B3)
    }

    /// Starts or ends an outage. Starting one drops all connections.
    pub(crate) fn set_down(&mut self, is_down: bool, now: Time) {
        self.is_down = is_down;
        if is_down {
            self.disconnect_all(now);
        }
    }

    /// Returns the number of dropped connections.
    pub(crate) fn disconnect_all(&mut self, now: Time) -> usize {
        let connected = self.devices.iter().filter(|(_, identity)| identity.connected);
        let ids = Vec::from_iter(connected.map(|(id, _)| id.clone()));
        for id in &ids {
            self.disconnect(id, now);
        }
        ids.len()
    }

    /// Connects a device, which receives its messages. The identity and twin etags do not change.
    pub(crate) fn connect(&mut self, id: &str, throttle: &Throttle, now: Time) -> Result<(), ConnectError> {
        if self.is_down {
            return Err(ConnectError::HubDown);
        }
        if throttle.enabled {
            let rate = self.rate(HubQuota::Connections, throttle.factor);
            if let ThrottleDecision::Wait(wait) =
                self.buckets[HubQuota::Connections as usize].take(rate, 1, now)
            {
                return Err(ConnectError::Throttled(wait));
            }
        }
        let identity = self.devices.get_mut(id).filter(|identity| identity.enabled);
        let identity = identity.ok_or(ConnectError::Unauthorized)?;
        self.connected += usize::from(!std::mem::replace(&mut identity.connected, true));
        self.note_connection(id, now);
        self.note_delivery(id, None);
        self.drain_queue(id, MessageEvent::Received, now);
        Ok(())
    }

    /// Returns `true` if the device was connected.
    pub(crate) fn disconnect(&mut self, id: &str, now: Time) -> bool {
        let Some(identity) = self.devices.get_mut(id) else { return false };
        let was_connected = std::mem::take(&mut identity.connected);
        if was_connected {
            self.connected -= 1;
            self.note_connection(id, now);
            self.disconnected.push(id.into());
        }
        was_connected
    }

    pub(crate) fn get(&self, id: &str, now: Time) -> Result<Object, HubApiError> {
        let identity = self.visible_identity(id, now).ok_or_else(|| HubApiError::device_not_found(id))?;
        Ok(identity.to_json(IdentityRef { device: id, module: None }))
    }

    /// Creates a device, or replaces it if `if_match` is given.
    pub(crate) fn put(
        &mut self,
        id: &str,
        body: Object,
        if_match: Option<&str>,
        random: &dyn Randomness,
        now: Time,
    ) -> Result<Object, HubApiError> {
        if !is_device_id(id) {
            return Err(HubApiError::argument(format!("Device ID '{id}' is not valid")));
        }
        if body.get("deviceId").and_then(Value::as_str).is_some_and(|body_id| body_id != id) {
            return Err(HubApiError::argument("The device IDs of path and body differ"));
        }
        let previous = self.devices.get(id);
        match (previous, if_match) {
            (Some(_), None) => return Err(HubApiError::device_exists(id)),
            (None, Some(_)) => return Err(HubApiError::device_not_found(id)),
            (Some(previous), Some(if_match)) if !etag::matches(if_match, &previous.etag.hub()) => {
                return Err(HubApiError::etag_mismatch());
            }
            _ => {}
        }
        if previous.is_none() && self.devices.len() >= DEVICES_MAX {
            return Err(HubApiError::new(HubCode::TooManyDevices, "The hub has reached its device limit"));
        }
        let scope = previous.and_then(|previous| previous.edge_scope(id));
        if scope.is_some() && scope.as_deref() != body.get("deviceScope").and_then(Value::as_str) {
            let message =
                format!("The `deviceScope` of IoT Edge device {id} is immutable: send it unchanged");
            return Err(HubApiError::argument(message));
        }
        let identity = Identity::parse(body, previous, random, now)?;
        if let Some(scope) = identity.parent_scope.as_deref()
            && previous.is_none_or(|previous| previous.parent_scope != identity.parent_scope)
        {
            let parent = scope.split_once("://").and_then(|(_, rest)| rest.rsplit_once('-'));
            if parent.and_then(|(id, _)| self.peek(id)?.edge_scope(id)).as_deref() != Some(scope) {
                return Err(HubApiError::argument(format!("No IoT Edge device has the scope {scope}")));
            }
        }
        let output = identity.to_json(IdentityRef { device: id, module: None });
        let enabled = identity.enabled;
        self.insert(id, identity, now);
        if !enabled {
            self.disconnect(id, now);
        }
        Ok(output)
    }

    /// Empties the `parentScopes` of a new device. Its `deviceScope` still names its parent, if it has one.
    pub(crate) fn unlist_child(&mut self, id: &str) {
        if let Some(identity) = self.devices.get_mut(id) {
            identity.is_unlisted_child = identity.parent_scope.is_some();
        }
    }

    pub(crate) fn delete(&mut self, id: &str, if_match: Option<&str>, now: Time) -> Result<(), HubApiError> {
        let if_match =
            if_match.ok_or_else(|| HubApiError::new(HubCode::PreconditionFailed, "Etag missing"))?;
        let identity = self.devices.get(id).ok_or_else(|| HubApiError::device_not_found(id))?;
        if !etag::matches(if_match, &identity.etag.hub()) {
            return Err(HubApiError::etag_mismatch());
        }
        self.remove(id, now);
        Ok(())
    }

    /// The first devices by ID.
    pub(crate) fn list(&self, top: usize) -> Vec<Value> {
        let devices = self.devices.iter().take(top.clamp(1, LIST_MAX));
        devices
            .map(|(id, identity)| Value::Object(identity.to_json(IdentityRef { device: id, module: None })))
            .collect()
    }

    /// `/statistics/devices`.
    pub(crate) fn device_statistics(&self) -> Object {
        let (enabled, total) = (self.enabled, self.devices.len());
        let mut output = Object::new();
        output.insert("totalDeviceCount".to_owned(), json!(total));
        output.insert("enabledDeviceCount".to_owned(), json!(enabled));
        output.insert("disabledDeviceCount".to_owned(), json!(total - enabled));
        output
    }

    pub(crate) fn connected(&self) -> usize {
        self.connected
    }
}
