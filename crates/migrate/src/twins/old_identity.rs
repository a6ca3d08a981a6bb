//! Disables the identity that a revoked member has left at a lost hub.

use berth_azure::dps::ProvisioningStatus;
use berth_azure::hub::{DeviceStatus, Identity};
use berth_core::reconcile::{ObservedIdentity, VerifyTrigger};
use berth_core::{DeviceId, Epoch, Hub, Mapping, Timestamp};
use berth_reconcile::{Closing, Leader, Priority, QueryError, QueryResult, timestamp, twin_identity};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OldIdentity {
    Closed,
    /// The mapping is disabled, but the device is not revoked.
    Spared,
}

/// `since` is the start of the evacuation.
pub(super) async fn close_old_identity(
    leader: &Leader,
    hub: &Hub,
    device: &DeviceId,
    epoch: Epoch,
    since: Timestamp,
) -> QueryResult<OldIdentity> {
    let term = &leader.term;
    // A twin read spares the registry's small quota. A hub hides only the twin of a disabled identity.
    match term.azure.twin(hub, device, Priority::Urgent).await {
        Ok(twin) if twin.as_ref().is_none_or(|twin| twin_identity(twin) == ObservedIdentity::Disabled) => {
            return Ok(OldIdentity::Closed);
        }
        Err(error) if !error.cause.is_closed_hub() => return Err(error),
        _ => {}
    }
    // The operator may have reinstated the device since the census.
    let current = || {
        let mapping = term.mapping(device).ok().flatten().filter(|mapping| mapping.epoch == epoch);
        mapping.ok_or_else(|| QueryError::temporary("its mapping has changed"))
    };
    let mapping = current()?;
    let is_home = mapping.hub == Some(hub.no);
    if !is_home && has_outdated_copy(leader, device, &mapping, since).await.unwrap_or(false) {
        return Ok(OldIdentity::Spared);
    }
    // An operator who reinstates a device at home enables its identity before its mapping.
    let is_reinstated =
        |identity: &Identity| is_home && changed_at(identity) > Some(since.max(mapping.evidence.at));
    let is_wanted = |identity: &Identity| current().is_ok() && !is_reinstated(identity);
    let closing = term.azure.disable_identity(hub, device, "its mapping is disabled", is_wanted).await?;
    current()?;
    Ok(if matches!(closing, Closing::Spared(_)) { OldIdentity::Spared } else { OldIdentity::Closed })
}

/// Returns true if the mapping is disabled only because a standby's copy was, before the evacuation.
///
/// The device was in use then, so disabling its old identity would lock a healthy device out.
async fn has_outdated_copy(
    leader: &Leader,
    device: &DeviceId,
    mapping: &Mapping,
    since: Timestamp,
) -> QueryResult<bool> {
    let term = &leader.term;
    let hub = mapping.hub.and_then(|no| term.directory.newest().topology().hub(no).cloned());
    let Some(hub) = hub.filter(|hub| term.azure.has_credential(hub)) else { return Ok(false) };
    let copy = term.azure.identity_with_keys(&hub, device, Priority::Urgent).await?;
    let is_disabled = |copy: &Identity| copy.status == Some(DeviceStatus::Disabled);
    if copy.filter(is_disabled).is_none_or(|copy| changed_at(&copy) >= Some(since)) {
        return Ok(false);
    }
    let query = leader.ids.device_query(VerifyTrigger::Poll, device, mapping.epoch)?;
    let enrollment = term.azure.enrollment(&query.scope, &query.registration, Priority::Urgent).await?;
    let status = enrollment.and_then(|enrollment| enrollment.body?.provisioning_status);
    Ok(status != Some(ProvisioningStatus::Disabled))
}

fn changed_at(identity: &Identity) -> Option<Timestamp> {
    timestamp(identity.status_updated_time)
}
