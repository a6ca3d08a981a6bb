//! Disables a member at its new hub, if it was disabled at the lost hub before the evacuation.
//!
//! Without its registration record, DPS gives such a device a new, enabled identity.

use berth_azure::hub::Identity;
use berth_core::{Assign, Command, EvidenceSource, Hub, Outcome, Precondition, Status, Timestamp};
use berth_io::az;
use berth_proto::v1;
use berth_reconcile::{Closing, DeviceQuery, QueryError, QueryResult, Term, timestamp};

use super::history::StatusChanges;

/// Disables the identity at `hub` and then the mapping, unless someone has reinstated the device since `disabled_at`.
pub(super) async fn close_new_identity(
    term: &Term,
    query: &DeviceQuery,
    [lost, hub]: [&Hub; 2],
    disabled_at: Timestamp,
) -> QueryResult<()> {
    let DeviceQuery { device, snapshot, .. } = query;
    let sources = StatusChanges::since(snapshot, device, disabled_at).await?.enabled_by;
    if sources.contains(&v1::EvidenceSource::Operator) || sources.contains(&v1::EvidenceSource::Import) {
        return Ok(());
    }
    // Only a change sets an identity's status time. That is an operator's enabling, unless it has ended a disconnect.
    let is_reinstated = |identity: &Identity| {
        let Some(changed_at) = timestamp(identity.status_updated_time) else { return false };
        let may_be_disconnect = sources.is_empty()
            && snapshot.migrations().iter().any(|other| other.may_have_disabled(changed_at));
        identity.is_enabled() && changed_at > disabled_at && !may_be_disconnect
    };
    let reason = format!("it was disabled at {}", lost.name);
    // The mapping comes second, because any check would enable it again while its identity is enabled.
    match term.azure.disable_identity(hub, device, &reason, |identity| !is_reinstated(identity)).await {
        Ok(Closing::Missing | Closing::Spared(_)) => Ok(()),
        Ok(Closing::Closed(_) | Closing::Disabled(_)) => disable_mapping(term, query, &reason).await,
        // The caller would take this refusal for one of a twin call, and the status would not say that the device is let in.
        Err(error) if error.cause.is_closed_hub() => Err(QueryError::permanent(format!(
            "{reason}, and {} does not let Berth disable it; run `{}`",
            hub.name,
            az::disable_identity(hub.name.as_str(), device.as_str())
        ))),
        Err(error) => Err(error),
    }
}

/// Stores that the device's identity is disabled. The next round then disables the old identity too.
pub(super) async fn disable_mapping(term: &Term, query: &DeviceQuery, reason: &str) -> QueryResult<()> {
    if term.mapping(&query.device)?.is_some_and(|mapping| mapping.status == Status::Disabled) {
        return Ok(());
    }
    let assign = Assign {
        device: query.device.clone(),
        hub: None,
        status: Some(Status::Disabled),
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::Epoch(query.mapping.epoch),
        origin: query.mapping.origin,
        evidence: EvidenceSource::Dps,
    };
    match term.propose(reason, Command::Assign(assign)).await? {
        Ok(Outcome::Assigned { .. }) => Ok(()),
        _ => Err(QueryError::superseded()),
    }
}
