//! Reads whether a device is connected, and keeps the result for the pages that must not call Azure.

use std::sync::Arc;
use std::time::Duration;

use berth_azure::hub::ConnectionState;
use berth_core::reachability::ConnectionCheck;
use berth_core::{DeviceId, Epoch, Hub, Status};
use parking_lot::Mutex;

use crate::azure::gate::Priority;
use crate::outcome::{FailureCause, HubRefusal, QueryError, QueryResult};
use crate::probes::hub_health::HubHealth;
use crate::term::Term;
use crate::term::epoch_cache::EpochCache;

const TTL_MS: u64 = 5 * 60_000;
const TIMEOUT: Duration = Duration::from_secs(1);

pub struct ConnectionChecks {
    term: Arc<Term>,
    health: HubHealth,
    by_device: Mutex<EpochCache<DeviceId, ConnectionCheck>>,
}

impl ConnectionChecks {
    pub(crate) fn new(term: Arc<Term>, health: HubHealth) -> Self {
        Self { term, health, by_device: Mutex::default() }
    }

    /// Returns the last check with its age in seconds.
    pub fn get(&self, device: &DeviceId, epoch: Epoch) -> Option<(ConnectionCheck, u64)> {
        let (connection, remaining) = self.by_device.lock().get(device, epoch, self.term.clock.now_ms())?;
        Some((connection, Duration::from_millis(TTL_MS).saturating_sub(remaining).as_secs()))
    }

    /// Notes that another check has just missed the device at its mapped hub.
    pub fn note_missing(&self, device: &DeviceId) {
        if let Ok(Some(mapping)) = self.term.mapping(device) {
            self.put(device, mapping.epoch, ConnectionCheck::Missing);
        }
    }

    fn put(&self, device: &DeviceId, epoch: Epoch, connection: ConnectionCheck) {
        self.by_device.lock().put(device.clone(), epoch, connection, TTL_MS, self.term.clock.now_ms());
    }

    /// Reads a device at its mapped hub.
    pub async fn refresh(&self, device: &DeviceId) {
        let snapshot = self.term.directory.newest();
        let Ok(Some(mapping)) = snapshot.device(device) else { return };
        let Some(hub) = mapping.hub.and_then(|no| snapshot.topology().hub(no)) else { return };
        if !matches!(mapping.status, Status::Assigned | Status::Disabled) {
            return;
        }
        let result = self
            .term
            .clock
            .timeout(TIMEOUT, self.read(hub, device, mapping.status))
            .await
            .unwrap_or_else(|_| Err(QueryError::timed_out()));
        let connection = result.unwrap_or_else(|error| match error.cause {
            FailureCause::NoHubAccess | FailureCause::HubRefused(HubRefusal::Denied)
                if self.term.azure.has_credential(hub) =>
            {
                ConnectionCheck::Refused(error.problem)
            }
            _ => ConnectionCheck::Unread(error.problem),
        });
        self.put(device, mapping.epoch, connection);
    }

    async fn read(&self, hub: &Hub, device: &DeviceId, status: Status) -> QueryResult<ConnectionCheck> {
        let azure = &self.term.azure;

        let twin = azure.twin(hub, device, Priority::Urgent).await;
        let has_failed = twin.as_ref().is_err_and(|error| {
            matches!(
                error.cause,
                FailureCause::Unavailable
                    | FailureCause::InvalidResponse
                    | FailureCause::HubRefused(HubRefusal::OutOfMessages)
            )
        });
        if has_failed != (self.health.failed_probes(hub.no) > 0) {
            self.health.probe(hub).await;
        }
        Ok(match twin? {
            // A hub may hide the twin of a disabled device.
            None if status == Status::Disabled => {
                let identity = azure.identity_with_keys(hub, device, Priority::Immediate).await?;
                identity.map_or(ConnectionCheck::Missing, |identity| {
                    ConnectionCheck::Disabled(identity.status_reason)
                })
            }
            None => ConnectionCheck::Missing,
            Some(twin) if !twin.is_enabled() => ConnectionCheck::Disabled(twin.status_reason),
            Some(twin) if twin.connection_state == Some(ConnectionState::Connected) => {
                ConnectionCheck::Connected
            }
            Some(twin) if twin.may_work_disconnected() => ConnectionCheck::Unread(
                "Azure can show IoT Edge devices and their children as disconnected while they work"
                    .to_owned(),
            ),
            Some(_) => ConnectionCheck::Disconnected,
        })
    }
}
