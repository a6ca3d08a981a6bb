//! What one check has learned about a device, and which of those facts count for each rule.
//!
//! A check only adds facts. No view depends on their order: an identity outranks an absence, and any answer a failure.

use std::collections::{BTreeMap, BTreeSet};

use super::{DpsReading, HubReading, Identities, ObservedIdentity, ObservedRegistration, Presence, Readings};
use crate::{HubName, HubNo, Mapping, Timestamp, Topology};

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
}

/// Why an identity does not show where the device is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Explanation {
    /// Another scope has created it.
    OtherScope,
    /// It is not connected, and the device may be at an offline source.
    Leftover,
    /// The device is retired, and only a move has chosen this hub.
    RetiredCopy,
}

/// The result of one question to a scope that the proof of an absence needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScopeFact {
    Answered(ObservedRegistration),
    Failed,
    /// No further scope must be asked.
    NoneLeft,
}

/// Whether the proof of an absence includes the other hubs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HubSearch {
    Needless,
    Done,
}

#[derive(Debug, Clone, Default)]
pub struct Evidence {
    hubs: BTreeMap<HubNo, Vec<(Source, HubFact)>>,
    explanations: BTreeMap<HubNo, Explanation>,
    scopes: Vec<ScopeFact>,
    /// The hubs at which a record or the drift list has the device, although the mapping does not follow.
    named_hubs: Vec<HubName>,
    /// The linked hubs of the other scopes that could not be read.
    unread_scope_hubs: BTreeSet<HubNo>,
    search: Option<HubSearch>,
    follows_miss: bool,
    needs_second_reading: bool,
}

impl From<Option<HubIdentity>> for HubFact {
    fn from(answer: Option<HubIdentity>) -> Self {
        answer.map_or(Self::Lacks, Self::Has)
    }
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

    pub fn presence(self) -> Presence {
        match self {
            Self::Exempt | Self::Failed => Presence::Unread,
            Self::Lacks => Presence::Missing,
            Self::Has(identity) => match identity.status {
                IdentityStatus::Enabled if identity.is_connected => Presence::Connected,
                IdentityStatus::Enabled | IdentityStatus::Marked => Presence::Enabled,
                IdentityStatus::Disabled => Presence::Disabled,
                IdentityStatus::Revoked => Presence::Revoked,
            },
        }
    }

    pub fn is_connected(self) -> bool {
        matches!(self, Self::Has(identity) if identity.is_connected)
    }
}

/// These methods add facts.
impl Evidence {
    pub fn add_hub(&mut self, hub: HubNo, source: Source, fact: HubFact) {
        self.hubs.entry(hub).or_default().push((source, fact));
    }

    pub fn explain(&mut self, hub: HubNo, explanation: Explanation) {
        self.explanations.entry(hub).or_insert(explanation);
    }

    pub fn add_scope(&mut self, fact: ScopeFact) {
        self.scopes.push(fact);
    }

    pub fn add_named_hub(&mut self, hub: &HubName) {
        self.named_hubs.push(hub.clone());
    }

    pub fn add_unread_scope(&mut self, linked_hubs: impl IntoIterator<Item = HubNo>) {
        self.unread_scope_hubs.extend(linked_hubs);
    }

    pub fn end_search(&mut self, search: HubSearch) {
        self.search.get_or_insert(search);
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
        if self.explanations.contains_key(&hub) {
            return Some(ObservedIdentity::Missing);
        }
        let fact = self.best(hub, |source, fact| match source {
            Source::Registry | Source::EarlierCheck => true,
            // A hub may hide the twin of a disabled device, so a missing twin only repeats a registry's answer.
            Source::Twin => self.follows_miss && fact == HubFact::Lacks,
        });
        fact.map(HubFact::identity)
    }

    pub fn identities(&self) -> Identities {
        self.hubs.keys().filter_map(|hub| Some((*hub, self.identity(*hub)?))).collect()
    }

    /// Returns what a search has found at the hub, or `None` if none has asked it.
    pub fn twin(&self, hub: HubNo) -> Option<HubFact> {
        self.best(hub, |source, _| source == Source::Twin)
    }

    /// Returns the searched hubs for [`locate`](super::locate), except those that the judge knows to lack the device.
    pub fn presences(&self) -> BTreeMap<HubNo, Presence> {
        let hubs = self.hubs.keys().filter(|hub| self.identity(**hub) != Some(ObservedIdentity::Missing));
        hubs.filter_map(|hub| Some((*hub, self.twin(*hub)?.presence()))).collect()
    }

    /// Returns the facts with which the judge of another scope's record starts.
    ///
    /// That record is newer than the readings of the other hubs, and may explain an identity there. With those readings,
    /// it would look like the leftover of a test, and the mapping would not follow it.
    pub fn for_other_scope(&self, mapping: &Mapping) -> Self {
        let mut evidence = self.clone();
        evidence.hubs.retain(|hub, _| mapping.hub == Some(*hub));
        evidence.explanations.retain(|hub, _| mapping.hub == Some(*hub));
        evidence
    }

    /// Returns the hubs to which a scope that could not be read may have sent the device.
    pub fn unread_scope_hubs(&self) -> Vec<HubNo> {
        self.unread_scope_hubs.iter().copied().collect()
    }

    fn registrations(&self) -> impl Iterator<Item = &ObservedRegistration> {
        self.scopes.iter().filter_map(|fact| match fact {
            ScopeFact::Answered(registration) => Some(registration),
            ScopeFact::Failed | ScopeFact::NoneLeft => None,
        })
    }

    /// Returns the time of the newest registration.
    pub fn registered(&self) -> Option<Timestamp> {
        self.registrations().filter_map(ObservedRegistration::updated).max()
    }

    /// Returns what the scopes say about the device's hub.
    pub fn dps(&self) -> DpsReading {
        let readings = self.scopes.iter().map(|fact| match fact {
            ScopeFact::Answered(ObservedRegistration::Assigning) => DpsReading::Assigning,
            ScopeFact::Answered(ObservedRegistration::Assigned { .. }) => DpsReading::Recorded,
            ScopeFact::Answered(_) => DpsReading::Absent,
            ScopeFact::Failed => DpsReading::Failed,
            ScopeFact::NoneLeft => DpsReading::Exempt,
        });
        readings.max().unwrap_or_default()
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
        match self.search {
            None => HubReading::Unread,
            Some(HubSearch::Needless) => HubReading::Exempt,
            Some(HubSearch::Done) => {
                let readings = self.presences().into_values().map(|presence| match presence {
                    Presence::Unread => HubReading::Failed,
                    _ => HubReading::Absent,
                });
                readings.max().unwrap_or(HubReading::Exempt)
            }
        }
    }

    /// Returns another hub that has the device.
    pub fn seen_at<'a>(&'a self, topology: &'a Topology, mapping: &Mapping) -> Option<&'a HubName> {
        let mut found = self.presences();
        found.retain(|hub, presence| {
            // A leftover would otherwise keep apps waiting for a device that was decommissioned.
            let counts = if mapping.is_retired() {
                *presence == Presence::Connected
            } else {
                presence.status().is_some()
            };
            counts && mapping.hub != Some(*hub) && self.search == Some(HubSearch::Done)
        });
        let searched = found.into_keys().filter_map(|hub| topology.hub(hub)).next_back();
        searched.map(|hub| &hub.name).or(self.named_hubs.last())
    }

    /// Returns the readings for [`conclude`](super::conclude()), without the movement and the times.
    pub fn readings(&self, topology: &Topology, mapping: &Mapping) -> Readings {
        // DPS remembers the hub behind a failed registration, and removes the identity there when the device retries.
        // While DPS still shows the old failure, one reading would answer "not found" for a device that has just
        // registered.
        let may_retry = mapping.hub.is_some()
            && self.registrations().any(|record| matches!(record, ObservedRegistration::Failed { .. }));
        Readings {
            dps: if may_retry { self.dps().max(DpsReading::Recorded) } else { self.dps() },
            mapped_hub: self.mapped_hub(mapping),
            other_hubs: self.other_hubs(),
            is_seen_elsewhere: self.seen_at(topology, mapping).is_some(),
            needs_second_reading: self.needs_second_reading,
            ..Readings::default()
        }
    }
}
