//! Performs the steps of a disconnect at the hubs.

use berth_azure::hub::{DeviceStatus, Identity, MOVE_MARKER};
use berth_core::disconnect::{DisconnectStep, Side, StepResult};
use berth_core::member_check::Hindrance;
use berth_core::reconcile::ObservedIdentity;
use berth_core::{DeviceId, Hub, hindrances};
use berth_reconcile::{Azure, IdentityWrite, Pages, Priority, QueryError, QueryResult, observe_identity};

use super::Disconnects;

hindrances! {
    IDENTITY_MISSING = "the hub that it should leave has no such identity; restart the device";
    IDENTITY_DISABLED = "its identity is disabled, so Berth does not disconnect it; only if it is meant to return, enable it to let it move";
}

/// The identities of one device at its two hubs, as they were last read or written.
pub(super) struct IdentityPair<'a> {
    azure: &'a Azure,
    pub(super) device: &'a DeviceId,
    hubs: [&'a Hub; 2],
    bodies: [Option<Identity>; 2],
    /// The status reason that the marker has replaced.
    reason: Option<String>,
}

impl<'a> IdentityPair<'a> {
    pub(super) fn new(azure: &'a Azure, device: &'a DeviceId, old: &'a Hub, new: &'a Hub) -> Self {
        Self { azure, device, hubs: [old, new], bodies: [None, None], reason: None }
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
        match step {
            DisconnectStep::Wait => Ok(StepResult::Done),
            DisconnectStep::Read(side) => self.read(side).await.map(StepResult::Found),
            DisconnectStep::Enable(side) => {
                self.write(side, DeviceStatus::Enabled, self.reason.clone()).await
            }
            DisconnectStep::Disable => {
                self.reason = self
                    .old()
                    .and_then(|old| old.status_reason.clone())
                    .filter(|reason| reason != MOVE_MARKER);
                self.write(Side::Old, DeviceStatus::Disabled, Some(MOVE_MARKER.to_owned())).await
            }
        }
    }

    async fn read(&mut self, side: Side) -> QueryResult<ObservedIdentity> {
        let body = &mut self.bodies[side as usize];
        *body =
            self.azure.identity_with_keys(self.hubs[side as usize], self.device, Priority::Urgent).await?;
        Ok(body.as_ref().map_or(ObservedIdentity::Missing, observe_identity))
    }

    async fn write(
        &mut self,
        side: Side,
        status: DeviceStatus,
        status_reason: Option<String>,
    ) -> QueryResult<StepResult> {
        let body = &mut self.bodies[side as usize];
        // A write without the keys would replace them, and lock the device out.
        let Some(complete) = body.clone().filter(Identity::is_complete) else {
            return Err(QueryError::permanent(
                "the hub returned an identity without its etag or keys; give the credential RegistryWrite",
            ));
        };
        let changed = Identity { status: Some(status), status_reason, ..complete };
        match self.azure.put_identity(self.hubs[side as usize], &changed).await? {
            IdentityWrite::Written(identity) => {
                *body = Some(*identity);
                Ok(StepResult::Done)
            }
            IdentityWrite::Missing => {
                *body = None;
                Ok(StepResult::Found(ObservedIdentity::Missing))
            }
            IdentityWrite::Conflict => Ok(StepResult::Conflict),
        }
    }
}

impl Disconnects {
    /// Lists the devices that match `condition`.
    pub(super) fn query_devices<'a>(
        &'a self,
        hub: &'a Hub,
        condition: &str,
        priority: Priority,
    ) -> Pages<'a, DeviceId> {
        let text = format!("SELECT deviceId FROM devices WHERE {condition}");
        self.term
            .azure
            .query(hub, &text, priority, |row| DeviceId::parse(row.get("deviceId")?.as_str()?).ok())
    }

    /// Reads an identity, and also returns whether it is disabled without a reason.
    pub(super) async fn read_arrival(
        &self,
        hub: &Hub,
        device: &DeviceId,
    ) -> QueryResult<(ObservedIdentity, bool)> {
        let mut identities = IdentityPair::new(&self.term.azure, device, hub, hub);
        let identity = identities.read(Side::Old).await?;
        if identity == ObservedIdentity::Marked {
            self.term.azure.markers.add(hub.no, device);
        }
        Ok((identity, identities.is_disabled_without_reason(Side::Old)))
    }
}
