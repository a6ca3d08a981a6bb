//! Disables the identity that a revoked or deleted member has left at a lost hub.

use std::sync::Arc;

use berth_azure::dps::ProvisioningStatus;
use berth_azure::hub::{DeviceStatus, Identity, Twin};
use berth_core::reconcile::{ObservedIdentity, ObservedRegistration, VerifyTrigger};
use berth_core::{DeviceId, Epoch, Hub, Mapping, Timestamp};
use berth_reconcile::{
    Closing, Leader, Priority, QueryError, QueryResult, has_dps, timestamp, twin_identity,
};

use super::census::{ClosedMember, Closure};
use super::history::StatusChanges;

/// The reason in the old identity of a disabled member. `reopening` finds Berth's writes by both reasons, so keep them.
pub(super) const DISABLED: &str = "its mapping is disabled";
/// The reason in the old identity of a retired or removed member.
pub(super) const DELETED: &str = "it was deleted or removed after its evacuation";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum OldIdentity {
    Closed,
    /// The identity belongs to a device that is meant to work.
    Spared,
}

/// `since` is the start of the evacuation.
pub(super) async fn close_old_identity(
    leader: &Leader,
    hub: &Hub,
    member: &ClosedMember,
    since: Timestamp,
) -> QueryResult<OldIdentity> {
    let ClosedMember { device, epoch, cause, .. } = member;
    let term = &leader.term;
    let priority = if *cause == Closure::DeletedLater { Priority::Spare } else { Priority::Urgent };
    // A twin read spares the registry's small quota. A hub hides only the twin of a disabled identity.
    let enabled_at = match term.azure.twin(hub, device, priority).await {
        Ok(twin) if twin.as_ref().is_none_or(|twin| twin_identity(twin) == ObservedIdentity::Disabled) => {
            return Ok(OldIdentity::Closed);
        }
        Err(error) if !error.cause.is_closed_hub() => return Err(error),
        result => {
            result.ok().flatten().filter(Twin::is_enabled).and_then(|twin| timestamp(twin.status_update_time))
        }
    };
    // The operator may have reinstated or added the device since the census.
    let current = || match term.mapping(device)? {
        mapping if mapping.as_ref().map_or(Epoch(0), |mapping| mapping.epoch) == *epoch => Ok(mapping),
        _ => Err(QueryError::temporary("its mapping has changed")),
    };
    let closing = match current()? {
        Some(mapping) if *cause == Closure::Disabled => {
            let is_home = mapping.hub == Some(hub.no);
            if !is_home && has_outdated_copy(leader, device, &mapping, since).await.unwrap_or(false) {
                return Ok(OldIdentity::Spared);
            }
            if let Some(enabled_at) = enabled_at.filter(|at| *at < since)
                && has_missed_enabling(leader, hub, device, &mapping, enabled_at).await?
            {
                return Ok(OldIdentity::Spared);
            }
            // An operator who reinstates a device at home enables its identity before its mapping.
            let is_reinstated =
                |identity: &Identity| is_home && changed_at(identity) > Some(since.max(mapping.evidence.at));
            let is_wanted = |identity: &Identity| current().is_ok() && !is_reinstated(identity);
            term.azure.disable_identity(hub, device, DISABLED, is_wanted).await?
        }
        mapping => {
            if has_returned(leader, hub, device, mapping.as_ref(), priority).await? {
                return Ok(OldIdentity::Spared);
            }
            term.azure.disable_identity(hub, device, DELETED, |_| current().is_ok()).await?
        }
    };
    current()?;
    Ok(if matches!(closing, Closing::Spared(_)) { OldIdentity::Spared } else { OldIdentity::Closed })
}

/// Returns true if DPS has sent the device to `hub` again. Berth does not poll a retired or removed device, so the directory
/// may not show that, and the identity in use would be disabled.
pub(super) async fn has_returned(
    leader: &Leader,
    hub: &Hub,
    device: &DeviceId,
    mapping: Option<&Mapping>,
    priority: Priority,
) -> QueryResult<bool> {
    let topology = Arc::clone(&leader.term.directory.newest().meta().topology);
    let own = mapping.and_then(|mapping| mapping.scope);
    for scope in topology.scopes().filter(|scope| scope.has_dps()) {
        let is_own = own == Some(scope.no);
        if !is_own && !scope.linked_hubs.contains(&hub.no) {
            continue;
        }
        let id = leader.ids.known_registration(scope.no, device, mapping.filter(|_| is_own));
        let (_, record) = leader.ids.read_registration(scope, device, id.as_ref(), priority).await?;
        if record == ObservedRegistration::Assigning {
            return Err(QueryError::temporary("DPS is assigning the device"));
        }
        if record.assigned_hub(&topology, device) == Some(hub.no) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns true if the mapping is disabled only because Berth has not seen an enabling at the `lost` hub before its outage.
async fn has_missed_enabling(
    leader: &Leader,
    lost: &Hub,
    device: &DeviceId,
    mapping: &Mapping,
    enabled_at: Timestamp,
) -> QueryResult<bool> {
    let snapshot = leader.term.directory.newest();
    let changes = StatusChanges::since(&snapshot, device, enabled_at).await?;
    if !changes.is_complete || changes.has_disabling {
        return Ok(false);
    }
    // A mapping that was disabled already shows neither a later disabling at the new hub nor a revocation.
    if let Some(hub) = mapping.hub.filter(|no| *no != lost.no).and_then(|no| snapshot.topology().hub(no))
        && leader.term.azure.identity(hub, device, Priority::Urgent).await? == ObservedIdentity::Disabled
    {
        return Ok(false);
    }
    Ok(has_dps(&snapshot, device, mapping) && !has_disabled_enrollment(leader, device, mapping).await?)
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
    Ok(!has_disabled_enrollment(leader, device, mapping).await?)
}

pub(super) async fn has_disabled_enrollment(
    leader: &Leader,
    device: &DeviceId,
    mapping: &Mapping,
) -> QueryResult<bool> {
    let query = leader.ids.device_query(VerifyTrigger::Poll, device, mapping.epoch)?;
    let enrollment =
        leader.term.azure.enrollment(&query.scope, &query.registration, Priority::Urgent).await?;
    let status = enrollment.and_then(|enrollment| enrollment.body?.provisioning_status);
    Ok(status == Some(ProvisioningStatus::Disabled))
}

fn changed_at(identity: &Identity) -> Option<Timestamp> {
    timestamp(identity.status_updated_time)
}
