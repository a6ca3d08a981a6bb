//! Keeps a member at its hub if the move would harm it. A device can register before its migration has checked it.

use std::time::Duration;

use berth_core::allocation::AllocationRequest;
use berth_core::hop::{Hop, Record};
use berth_core::{DeviceId, HubName, HubNo};
use berth_store::machine::Snapshot;

use super::allocate::Allocator;

/// Time limit for the identity. DPS and the device wait for the hook's response.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the hub at which a device must register, if it is a member of a migration.
pub(super) fn member_destination(snapshot: &Snapshot, device: &DeviceId) -> Option<HubNo> {
    let mapping = snapshot.device(device).ok()?.filter(|mapping| mapping.member.is_some())?;
    snapshot.migrations().hub_to_register_at(&mapping)
}

impl Allocator {
    /// Returns the current hub of a member that must not move now.
    pub(super) async fn held_at(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        destination: HubNo,
        request: &AllocationRequest,
    ) -> Option<HubName> {
        let topology = snapshot.topology();
        let mapping = snapshot.device(device).ok()??;
        let origin =
            topology.resolve_hub(request.current_hub.as_ref()?).filter(|hub| hub.no != destination)?;
        if !request.linked_hubs.iter().any(|offered| offered.same_hub(&origin.name)) {
            return None;
        }
        let mut hop = Hop {
            record: Record::Origin,
            switches_first: mapping.hub == Some(destination),
            ..Hop::default()
        };
        let health = &self.reconciler.leader()?.health;
        hop.destination.health = health.of(topology, destination);
        let is_unchecked = snapshot.migrations().awaits_instruction(&mapping);
        let read = health.identity_before_move(device, origin.no);
        match tokio::time::timeout(READ_TIMEOUT, read).await {
            Ok(Ok(identity)) => hop.origin.identity = identity,
            Ok(Err(error)) if error.cause.is_closed_hub() => return Some(origin.name.clone()),
            // The registry's budget is often spent during a move. The member stays until its own check has read it.
            _ if is_unchecked && health.requires_registry(device, origin) => {
                return Some(origin.name.clone());
            }
            _ => {}
        }
        hop.is_held().then(|| origin.name.clone())
    }
}
