//! Locates a device by its identities in the hubs' registries.

use super::{HubFact, JudgeInput, ObservedIdentity, Verdict};
use crate::{Hub, HubNo, Topology};

/// A read that the caller must make before a rule can decide.
pub(super) enum Unread {
    Registry(HubNo),
    Twin(HubNo),
}

impl From<Unread> for Verdict {
    fn from(unread: Unread) -> Self {
        match unread {
            Unread::Registry(hub) => Self::QueryIdentity(hub),
            Unread::Twin(hub) => Self::QueryTwin(hub),
        }
    }
}

pub(super) enum Location<'t> {
    /// No other linked hub has the identity.
    At(&'t Hub),
    /// One hub has the identity, and another has it too or cannot be read.
    Ambiguous,
    NotFound,
}

impl JudgeInput<'_> {
    pub(super) fn identity(&self, hub: HubNo) -> Result<ObservedIdentity, Unread> {
        match self.identities.get(&hub) {
            Some(identity) => Ok(*identity),
            // A migration polls each member many times, which would spend the registry's small budget.
            None if !self.trigger.is_full_check() => Ok(ObservedIdentity::Unknown),
            None => Err(Unread::Registry(hub)),
        }
    }

    pub(super) fn twin(&self, hub: HubNo) -> Result<HubFact, Unread> {
        if self.identities.get(&hub) == Some(&ObservedIdentity::Missing) {
            return Ok(HubFact::Lacks);
        }
        self.twins.get(&hub).copied().ok_or(Unread::Twin(hub))
    }

    /// Searches the linked hubs for the device's identity.
    ///
    /// Offline hubs do not count, because a standby has a copy of every identity.
    pub(super) fn locate<'t>(&self, topology: &'t Topology) -> Result<Location<'t>, Unread> {
        let linked = self.scope.linked_hubs.iter().filter_map(|no| topology.hub(*no));
        let mut found = None;
        let mut is_complete = true;
        for hub in linked.filter(|hub| !topology.is_offline(hub)) {
            match self.identity(hub.no)? {
                ObservedIdentity::Missing => {}
                ObservedIdentity::Unknown => is_complete = false,
                _ if found.is_some() => return Ok(Location::Ambiguous),
                _ => found = Some(hub),
            }
        }
        Ok(match found {
            Some(hub) if is_complete => Location::At(hub),
            Some(_) => Location::Ambiguous,
            None => Location::NotFound,
        })
    }

    /// Returns false if the hub is offline and does not show the identity.
    ///
    /// DPS keeps naming a lost hub until the device registers again. Adopting that record would send apps to a dead
    /// hub.
    pub(super) fn may_be_at(&self, topology: &Topology, hub: &Hub) -> Result<bool, Unread> {
        Ok(!topology.is_offline(hub) || self.identity(hub.no)?.status().is_some())
    }
}
