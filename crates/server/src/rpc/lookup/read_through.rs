//! Asks Azure about a device for which the directory has no usable hub.

use std::time::Duration;

use berth_consensus::directory::FreshSnapshot;
use berth_consensus::raft::Role;
use berth_core::{DeviceId, Epoch, Mapping};
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::internal as peer;

use crate::rpc::Api;
use crate::rpc::names::{DeviceEntry, DeviceKey};

/// Retry delay if the leader changed during a read-through.
const LEADER_CHANGE_RETRY: Duration = Duration::from_secs(1);

impl Api {
    /// Consults Azure, if allowed, after a linearizable lookup found no usable hub. An unknown device
    /// triggers a read-through, and a device with a negative status is verified again. Returns the device's
    /// updated entry, and the doubt about a negative status that it still has.
    pub(super) async fn consult_azure(
        &self,
        key: &DeviceKey,
        fresh: FreshSnapshot,
        entry: DeviceEntry,
    ) -> Result<(FreshSnapshot, DeviceEntry, Option<Box<ApiError>>), ApiError> {
        let may_have_changed = match (key, &entry.mapping) {
            (DeviceKey::Device(device), None) if berth_reconcile::reads_through(&fresh.snapshot) => {
                self.read_through(device, fresh.role).await?;
                true
            }
            (_, None) => false,
            (_, Some(mapping)) => {
                let is_served = berth_reconcile::served_scope(&fresh.snapshot, mapping).is_ok();
                if is_served && let Ok(device) = DeviceId::parse(&entry.name) {
                    match self.recheck(&device, mapping.epoch, fresh.role).await {
                        Ok(may_have_changed) => may_have_changed,
                        Err(assigning @ ApiError::NoHub { .. }) => return Err(assigning),
                        Err(error) if is_doubt(&error, mapping) => {
                            return Ok((fresh, entry, Some(Box::new(error))));
                        }
                        Err(_) => false,
                    }
                } else {
                    false
                }
            }
        };
        if !may_have_changed {
            return Ok((fresh, entry, None));
        }
        let was_unknown = entry.mapping.is_none();
        let (fresh, entry) =
            self.directory.find(Consistency::Linearizable, |snapshot| key.find(snapshot)).await?;
        if was_unknown && entry.mapping.is_none() {
            // The leader lost its term during the read-through, so the device's absence is unconfirmed.
            return Err(ApiError::Unverified {
                device: entry.name,
                problem: "the leadership changed during the read-through".to_owned(),
                retry_after: LEADER_CHANGE_RETRY,
                is_held: false,
            });
        }
        Ok((fresh, entry, None))
    }

    /// Asks the leader to query DPS for an unknown device. On success, the caller must read the directory
    /// again.
    async fn read_through(&self, device: &DeviceId, role: Role) -> Result<(), ApiError> {
        if role == Role::Leader {
            return self.reconciler.read_through(device).await.map_err(without_redirect);
        }
        let search = peer::ReadThrough { device_id: device.to_string() };
        let call = peer::ForwardRequest { call: Some(peer::forward_request::Call::ReadThrough(search)) };
        self.reconciler.forward(call).await.map(drop)
    }

    /// Asks the leader to verify a device that has no usable hub. Returns true if the mapping may have
    /// changed.
    async fn recheck(&self, device: &DeviceId, epoch: Epoch, role: Role) -> Result<bool, ApiError> {
        if role == Role::Leader {
            return self.reconciler.recheck(device, epoch).await.map_err(without_redirect);
        }
        let verify = peer::Verify { device_id: device.to_string(), epoch: epoch.0, is_message: false };
        let call = peer::ForwardRequest { call: Some(peer::forward_request::Call::Verify(verify)) };
        self.reconciler.forward(call).await.map(|_| true)
    }
}

/// A retirement stays final if the leader cannot be asked, because dead devices far outnumber returning ones.
/// Nothing has shown that a device without a hub is gone.
fn is_doubt(error: &ApiError, mapping: &Mapping) -> bool {
    matches!(error, ApiError::Unverified { .. }) || mapping.hub.is_none()
}

/// Any node serves a lookup, so its caller need not find the new leader.
pub(super) fn without_redirect(error: ApiError) -> ApiError {
    match error {
        ApiError::NotLeader { .. } => ApiError::NoQuorum { cause: "the leadership changed".to_owned() },
        error => error,
    }
}
