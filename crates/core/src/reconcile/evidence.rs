//! The facts that one check has gathered about a device, and the rules that select from them.
//!
//! A check only adds facts. No view depends on their order: an identity outranks an absence, and any answer a failure.

use std::collections::{BTreeMap, BTreeSet};

use super::{DpsReading, HubReading, Identities, ObservedIdentity, ObservedRegistration, Readings};
use crate::{HubName, HubNo, Mapping, Status, Timestamp, Topology};

/// All that a registry or a twin shows of an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct HubIdentity {
    pub is_connected: bool,
    /// `None` if the device has never used the identity.
    pub last_active: Option<Timestamp>,
    pub status: IdentityStatus,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum IdentityStatus {
    Enabled,
    /// A [`crate::disconnect`] has disabled it for a moment.
    Marked,
    Disabled,
    /// It is disabled, with a status reason.
    Revoked,
}

/// The result of one question to a hub. The greatest one stands for several.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HubFact {
    /// The hub need not answer. It has no configured credential, is offline, or DPS vouches for the identity.
    Exempt,
    Failed,
    /// The hub has answered "not found".
    Lacks,
    Has(HubIdentity),
}

/// How a check knows a [`HubFact`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Registry,
    /// A check of the last half minute has read the registry.
    EarlierCheck,
    /// A read of the twin, or of the registry in its place.
    Twin,
    /// The running sweep has listed the hub.
    Listing,
}

/// Whether the other hubs allow a device's retirement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Clearance {
    Granted,
    /// The device uses its identity at this hub.
    InUse(HubNo),
    /// This hub has not answered, and the loss could be permanent.
    Postponed(HubNo),
}

#[derive(Debug, Clone, Default)]
pub struct Evidence {
    hubs: BTreeMap<HubNo, Vec<(Source, HubFact)>>,
    /// The hubs whose identity is explained by another scope, or is an unused copy.
    explained: BTreeSet<HubNo>,
    /// The greatest reading of the scopes that a proof needs.
    dps: DpsReading,
    registered: Option<Timestamp>,
    has_failed_registration: bool,
    /// The hubs at which a record or the drift list has the device, although the mapping does not follow.
    named_hubs: Vec<HubName>,
    /// The linked hubs of the other scopes that could not be read.
    unread_scope_hubs: BTreeSet<HubNo>,
    is_search_done: bool,
    is_search_waived: bool,
    follows_miss: bool,
    needs_second_reading: bool,
}

impl HubFact {
    pub fn identity(self) -> ObservedIdentity {
        match self {
            Self::Exempt | Self::Failed => ObservedIdentity::Unknown,
            Self::Lacks => ObservedIdentity::Missing,
            Self::Has(identity) => match identity.status {
                IdentityStatus::Enabled => ObservedIdentity::Enabled,
                IdentityStatus::Marked => ObservedIdentity::Marked,
                IdentityStatus::Disabled | IdentityStatus::Revoked => ObservedIdentity::Disabled,
            },
        }
    }

    /// Returns `None` if there may be no identity.
    pub fn status(self) -> Option<Status> {
        self.identity().status()
    }

    pub fn is_answer(self) -> bool {
        matches!(self, Self::Lacks | Self::Has(_))
    }

    /// Returns true if the device is connected, or was active after `time`.
    pub fn is_used_since(self, time: Option<Timestamp>) -> bool {
        self.is_connected() || matches!(self, Self::Has(identity) if identity.last_active > time)
    }

    /// Like [`Self::is_used_since`]. A disabled identity admits no device, whatever its past.
    pub fn is_in_use(self, since: Timestamp) -> bool {
        self.status() == Some(Status::Assigned) && self.is_used_since(Some(since))
    }

    /// Returns true if the identity is enabled and connected.
    pub fn is_connected(self) -> bool {
        matches!(self, Self::Has(identity) if identity.is_connected && identity.status == IdentityStatus::Enabled)
    }
}

/// These methods add facts.
impl Evidence {
    pub fn add_hub(&mut self, hub: HubNo, source: Source, fact: HubFact) {
        self.hubs.entry(hub).or_default().push((source, fact));
    }

    pub fn explain(&mut self, hub: HubNo) {
        self.explained.insert(hub);
    }

    pub fn add_registration(&mut self, registration: &ObservedRegistration) {
        self.add_scope(match registration {
            ObservedRegistration::Assigning => DpsReading::Assigning,
            ObservedRegistration::Assigned { .. } => DpsReading::Recorded,
            _ => DpsReading::Absent,
        });
        self.registered = self.registered.max(registration.updated());
        self.has_failed_registration |= matches!(registration, ObservedRegistration::Failed { .. });
    }

    pub fn add_scope(&mut self, reading: DpsReading) {
        self.dps = self.dps.max(reading);
    }

    pub fn add_named_hub(&mut self, hub: &HubName) {
        self.named_hubs.push(hub.clone());
    }

    pub fn add_unread_scope(&mut self, linked_hubs: impl IntoIterator<Item = HubNo>) {
        self.unread_scope_hubs.extend(linked_hubs);
    }

    /// Notes that each other hub that the proof needs has been asked.
    pub fn end_search(&mut self) {
        self.is_search_done = true;
    }

    pub fn waive_search(&mut self) {
        self.is_search_waived = true;
    }

    /// Notes that a recent check has missed the device in the registries.
    pub fn add_earlier_miss(&mut self) {
        self.follows_miss = true;
    }

    /// Makes an absence wait for DPS's lag, even if DPS shows no record.
    pub fn require_second_reading(&mut self) {
        self.needs_second_reading = true;
    }
}

/// These methods decide which facts count.
impl Evidence {
    fn best(&self, hub: HubNo, counts: impl Fn(Source, HubFact) -> bool) -> Option<HubFact> {
        let facts = self.hubs.get(&hub)?.iter().filter(|(source, fact)| counts(*source, *fact));
        facts.map(|(_, fact)| *fact).max()
    }

    /// Returns the identity for the judge, or `None` if it must ask for it.
    pub fn identity(&self, hub: HubNo) -> Option<ObservedIdentity> {
        if self.explained.contains(&hub) {
            return Some(ObservedIdentity::Missing);
        }
        let fact = self.best(hub, |source, fact| match source {
            Source::Registry | Source::EarlierCheck => true,
            // A hub may hide the twin of a disabled device, so a missing twin only repeats a registry's answer.
            Source::Twin => self.follows_miss && fact == HubFact::Lacks,
            Source::Listing => false,
        });
        fact.map(HubFact::identity)
    }

    pub fn identities(&self) -> Identities {
        self.hubs.keys().filter_map(|hub| Some((*hub, self.identity(*hub)?))).collect()
    }

    /// Returns what any source has shown of the hub, or `None` if nothing has asked it.
    pub fn hub(&self, hub: HubNo) -> Option<HubFact> {
        self.best(hub, |_, _| true)
    }

    /// Returns what a search has found at the hub, or `None` if none has asked it.
    pub fn twin(&self, hub: HubNo) -> Option<HubFact> {
        self.best(hub, |source, _| source == Source::Twin)
    }

    /// Returns the searched hubs for [`locate`](super::locate), except those that the judge knows to lack the device.
    pub fn twins(&self) -> BTreeMap<HubNo, HubFact> {
        let hubs = self.hubs.keys().filter(|hub| self.identity(**hub) != Some(ObservedIdentity::Missing));
        hubs.filter_map(|hub| Some((*hub, self.twin(*hub)?))).collect()
    }

    /// Returns the facts with which the judge of another scope's record starts.
    ///
    /// That record can explain an identity at another hub, and can be newer than an absence there. It would otherwise
    /// look like the leftover of a test, and the mapping would not follow it.
    pub fn for_other_scope(&self, mapping: &Mapping) -> Self {
        let mut evidence = self.clone();
        for (hub, facts) in &mut evidence.hubs {
            facts.retain(|(_, fact)| mapping.hub == Some(*hub) || matches!(fact, HubFact::Has(_)));
        }
        evidence.explained.retain(|hub| mapping.hub == Some(*hub));
        evidence
    }

    /// Returns the hubs to which a scope that could not be read may have sent the device.
    pub fn unread_scope_hubs(&self) -> Vec<HubNo> {
        self.unread_scope_hubs.iter().copied().collect()
    }

    /// Returns the time of the newest registration.
    pub fn registered(&self) -> Option<Timestamp> {
        self.registered
    }

    pub fn dps(&self) -> DpsReading {
        self.dps
    }

    pub fn mapped_hub(&self, mapping: &Mapping) -> HubReading {
        let Some(hub) = mapping.hub else { return HubReading::Exempt };
        match self.best(hub, |source, _| source != Source::Twin).or_else(|| self.twin(hub)) {
            Some(HubFact::Exempt) => HubReading::Exempt,
            Some(HubFact::Failed) => HubReading::Failed,
            // A check concludes only if the identity there is disabled, or is an unused copy.
            Some(HubFact::Lacks | HubFact::Has(_)) => HubReading::Absent,
            // After a move, the judge reads only the former hub, which the record of a retired device still names.
            // The retirement stands for the mapped hub's answer.
            None if mapping.is_retired() => HubReading::Absent,
            None => HubReading::Unread,
        }
    }

    fn other_hubs(&self) -> HubReading {
        if !self.is_search_done {
            return if self.is_search_waived { HubReading::Exempt } else { HubReading::Unread };
        }
        let reading = |fact: HubFact| if fact.is_answer() { HubReading::Absent } else { HubReading::Failed };
        self.twins().into_values().map(reading).max().unwrap_or(HubReading::Exempt)
    }

    /// Returns another hub that has the device.
    pub fn seen_at<'a>(&'a self, topology: &'a Topology, mapping: &Mapping) -> Option<&'a HubName> {
        let mut found = self.twins();
        found.retain(|hub, fact| {
            // A leftover would otherwise keep apps waiting for a device that was decommissioned.
            let counts = if mapping.is_retired() { fact.is_connected() } else { fact.status().is_some() };
            counts && mapping.hub != Some(*hub) && self.is_search_done
        });
        let searched = found.into_keys().filter_map(|hub| topology.hub(hub)).next_back();
        searched.map(|hub| &hub.name).or(self.named_hubs.last())
    }

    /// Returns true if DPS keeps a registration of the device, with which a later one can be compared.
    pub fn has_record(&self) -> bool {
        self.dps == DpsReading::Recorded || self.has_failed_registration
    }

    /// Decides whether the device may lose its hub. `hubs` are the other hubs that are not exempt.
    pub fn clearance(&self, mapping: &Mapping, hubs: &[HubNo]) -> Clearance {
        let since = last_seen(self.registered, mapping);
        let mut hubs = hubs.iter().copied().filter(|hub| !self.explained.contains(hub));
        // A standby has an unused copy of every identity, so only one in use counts.
        if let Some(hub) = hubs.clone().find(|hub| self.hub(*hub).is_some_and(|fact| fact.is_in_use(since))) {
            return Clearance::InUse(hub);
        }
        // One stamp's outage must not stop the deletions of another. A device with a record returns when DPS shows a
        // newer one. Without a record, the retirement would outrank a registration in another scope for good.
        match hubs.find(|hub| !self.hub(*hub).is_some_and(HubFact::is_answer)) {
            Some(hub) if !self.has_record() => Clearance::Postponed(hub),
            _ => Clearance::Granted,
        }
    }

    /// Returns the readings for [`conclude`](super::conclude()), without the movement and the times.
    pub fn readings(&self, topology: &Topology, mapping: &Mapping) -> Readings {
        // DPS remembers the hub behind a failed registration, and removes the identity there when the device retries.
        // While DPS still shows the old failure, one reading would answer "not found" for a device that has just
        // registered.
        let may_retry = self.has_failed_registration && mapping.hub.is_some();
        Readings {
            dps: if may_retry { self.dps.max(DpsReading::Recorded) } else { self.dps },
            mapped_hub: self.mapped_hub(mapping),
            other_hubs: self.other_hubs(),
            is_seen_elsewhere: self.seen_at(topology, mapping).is_some(),
            needs_second_reading: self.needs_second_reading,
            ..Readings::default()
        }
    }
}

/// Returns the time after which activity at another hub shows that a missing device has moved there.
pub fn last_seen(registered: Option<Timestamp>, mapping: &Mapping) -> Timestamp {
    // A mapping stores whole seconds.
    registered.unwrap_or(Timestamp(mapping.evidence.at.0.saturating_add(999)))
}

#[cfg(test)]
mod tests;
