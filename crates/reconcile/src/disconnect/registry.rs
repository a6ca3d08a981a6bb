//! Performs the steps of a disconnect at the hubs.

use berth_azure::hub::{AuthenticationKind, DeviceStatus, Identity, MOVE_MARKER, Service};
use berth_azure::{AzureError, IfMatch, Missing, id};
use berth_core::disconnect::{DisconnectStep, Side, StepResult};
use berth_core::hindrances;
use berth_core::member_check::Hindrance;
use berth_core::reconcile::ObservedIdentity;
use berth_core::{DeviceId, Hub};
use serde_json::Value;

use crate::azure::authority::{AuthorityError, classify_hub_error, observe_identity};
use crate::azure::client::{first_page, page_query};
use crate::azure::listing::{Cursor, Listing};
use crate::gate::AzureGate;
use crate::outcome::{QueryError, QueryResult};
use crate::reconciler::Reconciler;
use crate::state::budget::BudgetKey;

hindrances! {
    IDENTITY_MISSING = "the hub that it should leave has no such identity; restart the device";
    IDENTITY_DISABLED = "its identity is disabled, so Berth does not disconnect it; unless you revoked it, enable it to let it move";
}

/// The identities of one device at its two hubs, as they were last read or written.
pub(super) struct Identities<'a> {
    reconciler: &'a Reconciler,
    term: u64,
    pub(super) id: id::DeviceId,
    hubs: [&'a Hub; 2],
    bodies: [Option<Identity>; 2],
    /// The status reason that the marker has replaced.
    reason: Option<String>,
}

impl<'a> Identities<'a> {
    pub(super) fn new(
        reconciler: &'a Reconciler,
        term: u64,
        device: &DeviceId,
        old: &'a Hub,
        new: &'a Hub,
    ) -> QueryResult<Self> {
        let id = id::DeviceId::new(device.as_str()).map_err(QueryError::permanent)?;
        Ok(Self { reconciler, term, id, hubs: [old, new], bodies: [None, None], reason: None })
    }

    pub(super) fn old(&self) -> Option<&Identity> {
        self.bodies[Side::Old as usize].as_ref()
    }

    /// Returns the reason why the identity at the old hub cannot be disabled, if any.
    pub(super) fn obstacle(&self) -> Option<Hindrance> {
        match self.old() {
            None => Some(IDENTITY_MISSING),
            Some(identity) if identity.is_enabled() => None,
            Some(_) => Some(IDENTITY_DISABLED),
        }
    }

    /// Returns true if one of the identities is disabled without the marker.
    pub(super) fn is_revoked(&self) -> bool {
        self.bodies.iter().flatten().any(|body| observe_identity(body) == ObservedIdentity::Disabled)
    }

    /// Returns true if neither hub has shown an identity.
    pub(super) fn are_missing(&self) -> bool {
        self.bodies.iter().all(Option::is_none)
    }

    /// Returns true if DPS may have copied Berth's status without the marker. Any other reason is a revocation.
    pub(super) fn is_disabled_without_reason(&self, side: Side) -> bool {
        let identity = self.bodies[side as usize].as_ref();
        identity.is_some_and(|identity| {
            !identity.is_enabled() && identity.status_reason.as_deref().is_none_or(str::is_empty)
        })
    }

    pub(super) async fn perform(&mut self, step: DisconnectStep) -> QueryResult<StepResult> {
        let (side, status, reason) = match step {
            DisconnectStep::Wait => return Ok(StepResult::Done),
            DisconnectStep::Read(side) => (side, None, None),
            DisconnectStep::Enable(side) => (side, Some(DeviceStatus::Enabled), self.reason.clone()),
            DisconnectStep::Disable => {
                self.reason = self
                    .old()
                    .and_then(|old| old.status_reason.clone())
                    .filter(|reason| reason != MOVE_MARKER);
                (Side::Old, Some(DeviceStatus::Disabled), Some(MOVE_MARKER.to_owned()))
            }
        };
        let (reconciler, term, hub) = (self.reconciler, self.term, self.hubs[side as usize]);
        let write = match (&status, self.bodies[side as usize].clone()) {
            (None, _) => None,
            // A write without the keys would replace them, and lock the device out.
            (_, Some(body)) if is_complete(&body) => Some(Identity { status, status_reason: reason, ..body }),
            _ => {
                return Err(QueryError::permanent(
                    "the hub returned an identity without its etag or keys; give the credential RegistryWrite",
                ));
            }
        };
        let operation = if write.is_some() { "put identity" } else { "get identity" };
        let (gate, id, write) = (reconciler.registry_gate(term, hub), &self.id, &write);
        gate.charge_urgently(operation).await?;
        let call = Box::pin(async move {
            let service = reconciler.authority.hub_service(&hub.name).await?;
            let result = match write.as_ref().and_then(|body| Some((body, body.etag.clone()?))) {
                Some((body, etag)) => {
                    service
                        .within(reconciler.fence.permit(term)?.timeout)
                        .put_identity(body, &IfMatch::Etag(etag))
                        .await
                }
                None => service.identity(id).await,
            };
            match result {
                Ok(identity) if write.is_some() => Ok((StepResult::Done, Some(identity))),
                Ok(identity) => Ok((StepResult::Found(observe_identity(&identity)), Some(identity))),
                Err(error) if error.is_missing(Missing::Device) => {
                    Ok((StepResult::Found(ObservedIdentity::Missing), None))
                }
                Err(AzureError::PreconditionFailed { .. }) => Ok((StepResult::Conflict, None)),
                Err(error) => Err(classify_hub_error(error)),
            }
        });
        let (result, identity) = gate.send(operation, call).await?;
        if result != StepResult::Conflict {
            self.bodies[side as usize] = identity;
        }
        Ok(result)
    }
}

/// Returns true if writing the identity back is conditional and keeps its keys.
pub(super) fn is_complete(identity: &Identity) -> bool {
    let keeps_keys = identity.authentication.as_ref().is_some_and(|authentication| {
        let keys =
            authentication.symmetric_key.iter().flat_map(|keys| [&keys.primary_key, &keys.secondary_key]);
        authentication.kind.as_ref().is_some_and(|kind| *kind != AuthenticationKind::Sas)
            || keys.flatten().filter(|key| !key.expose().is_empty()).count() == 2
    });
    keeps_keys && identity.etag.is_some()
}

impl Reconciler {
    pub(crate) fn query_gate<'a>(&'a self, term: u64, hub: &'a Hub) -> AzureGate<'a> {
        self.gate(term, hub.name.as_str(), (BudgetKey::HubQueries(hub.no), self.quotas.query_rate(hub)))
    }

    /// Reads an identity, and also returns whether it is disabled without a reason.
    pub(super) async fn read_arrival(
        &self,
        term: u64,
        hub: &Hub,
        device: &DeviceId,
    ) -> QueryResult<(ObservedIdentity, bool)> {
        let mut identities = Identities::new(self, term, device, hub, hub)?;
        identities.perform(DisconnectStep::Read(Side::Old)).await?;
        let identity = identities.old().map_or(ObservedIdentity::Missing, observe_identity);
        if identity == ObservedIdentity::Marked {
            self.with_term(term, |state| state.disconnects.add_marked(hub.no, device));
        }
        Ok((identity, identities.is_disabled_without_reason(Side::Old)))
    }

    /// Makes one read at a hub.
    pub(crate) async fn read_hub<T: Send, F: Future<Output = Result<T, AuthorityError>> + Send>(
        &self,
        (gate, hub): (AzureGate<'_>, &Hub),
        operation: &'static str,
        read: impl FnOnce(Service) -> F + Send,
    ) -> QueryResult<T> {
        gate.charge_urgently(operation).await?;
        gate.send(operation, Box::pin(async { read(self.authority.hub_service(&hub.name).await?).await }))
            .await
    }

    /// Returns one page of the devices that match `condition`.
    pub(super) async fn query_devices(
        &self,
        term: u64,
        hub: &Hub,
        condition: &str,
        cursor: Option<&Cursor>,
    ) -> QueryResult<Listing<DeviceId>> {
        let query = page_query(&format!("SELECT deviceId FROM devices WHERE {condition}"), cursor);
        let device = |row: &Value| DeviceId::parse(row.get("deviceId")?.as_str()?).ok();
        let read = |service: Service| async move { first_page(service.rows(query?), device).await };
        self.read_hub((self.query_gate(term, hub), hub), "query devices", read).await
    }
}
