//! Locates a device by its identities in the hubs' registries.

use super::{JudgeInput, ObservedIdentity, Verdict, VerifyTrigger};
use crate::{Hub, HubNo, Topology};

/// A registry that the caller must query before a rule can decide.
pub(super) struct Unread(HubNo);

impl From<Unread> for Verdict {
    fn from(Unread(hub): Unread) -> Self {
        Self::QueryIdentity(hub)
    }
}

impl JudgeInput<'_> {
    pub(super) fn identity(&self, hub: HubNo) -> Result<ObservedIdentity, Unread> {
        match self.identities.get(&hub) {
            Some(identity) => Ok(*identity),
            None if self.trigger == VerifyTrigger::Move => Ok(ObservedIdentity::Unknown),
            None => Err(Unread(hub)),
        }
    }

    /// Returns the linked hub that has the device's identity, if all other linked hubs are known to have none.
    ///
    /// Offline hubs do not count, because a standby has a copy of every identity.
    pub(super) fn only_hub<'t>(&self, topology: &'t Topology) -> Result<Option<&'t Hub>, Unread> {
        let linked = self.scope.linked_hubs.iter().filter_map(|no| topology.hub(*no));
        let mut found = None;
        for hub in linked.filter(|hub| !topology.is_offline(hub)) {
            match self.identity(hub.no)? {
                ObservedIdentity::Missing => {}
                ObservedIdentity::Unknown => return Ok(None),
                _ if found.is_some() => return Ok(None),
                _ => found = Some(hub),
            }
        }
        Ok(found)
    }

    /// Returns false if the hub is offline and does not show the identity. DPS keeps naming a lost hub.
    pub(super) fn may_be_at(&self, topology: &Topology, hub: &Hub) -> Result<bool, Unread> {
        Ok(!topology.is_offline(hub) || self.identity(hub.no)?.status().is_some())
    }
}
