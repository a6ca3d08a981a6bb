//! Keeps a member at its hub if the move would harm it. A device can register before its migration has checked it.

use std::time::Duration;

use berth_core::allocation::AllocationRequest;
use berth_core::hop::{Hop, Record};
use berth_core::{DeviceId, HubName, HubNo};
use berth_store::machine::Snapshot;

use crate::Reconciler;

/// Time limit for the identity. DPS and the device wait for the hook's response.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the hub at which a device must register, if it is a member of a migration.
pub(super) fn member_destination(snapshot: &Snapshot, device: &DeviceId) -> Option<HubNo> {
    let mapping = snapshot.device(device).ok()?.filter(|mapping| mapping.member.is_some())?;
    snapshot.migrations().hub_to_register_at(&mapping)
}

impl Reconciler {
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
        hop.destination.health = self.hub_health(topology, destination);
        let read = self.identity_before_move(self.leading_term()?, device, origin.no);
        if let Ok(Ok(identity)) = tokio::time::timeout(READ_TIMEOUT, read).await {
            hop.origin.identity = identity;
        }
        hop.is_held().then(|| origin.name.clone())
    }
}
