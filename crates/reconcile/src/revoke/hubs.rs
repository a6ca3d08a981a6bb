//! The steps of a revocation at the hubs.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use berth_azure::hub::Identity;
use berth_core::reconcile::HubFact;
use berth_core::{Hub, HubNo};
use berth_io::Secret;
use berth_io::az;
use berth_proto::v1::revoked_place::Place;
use berth_proto::v1::{RevocationState, RevokedPlace};
use futures_util::future::join_all;
use futures_util::{StreamExt, stream};

use super::{CONCURRENCY_MAX, Revocation, failure, needs_operator, place};
use crate::azure::gate::Priority;
use crate::azure::revocation::Closing;
use crate::outcome::{FailureCause, QueryError, QueryResult};

/// The result at a hub that the device uses or has used.
pub(super) struct OwnHub {
    /// `None` if the hub has no identity.
    place: Option<RevokedPlace>,
    no: HubNo,
    pub(super) credentials: Vec<Secret>,
}

/// The result at a hub that has an identity with the device's ID, or could not be read.
pub(super) struct OtherHub {
    pub(super) place: RevokedPlace,
    /// The identity has other keys, so a unit with another enrollment may use it.
    pub(super) has_namesake: bool,
}

/// Returns one place for each hub. The results from position `repeats` on replace earlier ones, unless they add nothing.
pub(super) fn last_results(mut results: Vec<OwnHub>, repeats: usize) -> Vec<RevokedPlace> {
    let state = |hub: &OwnHub| hub.place.as_ref().map(RevokedPlace::state);
    for repeat in results.split_off(repeats) {
        match results.iter_mut().find(|first| first.no == repeat.no) {
            Some(first)
                if state(first) == Some(RevocationState::Disabled)
                    && state(&repeat) == Some(RevocationState::Closed) => {}
            Some(first) => *first = repeat,
            None => results.push(repeat),
        }
    }
    results.into_iter().filter_map(|hub| hub.place).collect()
}

impl Revocation<'_> {
    pub(super) async fn close_own(&self, hubs: &BTreeSet<HubNo>) -> Vec<OwnHub> {
        let snapshot = self.leader.term.directory.newest();
        let lost = Vec::from_iter(
            snapshot.migrations().lost_sources(snapshot.topology()).iter().map(|source| source.hub.no),
        );
        let mut hubs = Vec::from_iter(hubs.iter().filter_map(|no| snapshot.topology().hub(*no).cloned()));
        drop(snapshot);
        hubs.sort_by_key(|hub| Some(hub.no) != self.mapping.hub);
        join_all(hubs.iter().map(|hub| self.close_own_hub(hub, lost.contains(&hub.no)))).await
    }

    async fn close_own_hub(&self, hub: &Hub, is_lost: bool) -> OwnHub {
        let mut result = OwnHub { place: None, no: hub.no, credentials: Vec::new() };
        match self.disable_identity(hub, |_| true).await {
            Ok(Closing::Missing) => {}
            Ok(Closing::Closed(identity)) => result.set(self.already_closed(hub), &identity),
            Ok(Closing::Disabled(identity) | Closing::Spared(identity)) => {
                result.set(at(hub, RevocationState::Disabled, self.disabled("the identity")), &identity);
            }
            Err(error) => {
                let mut place = self.failed(hub, RevocationState::Open, &error);
                if is_lost && !needs_operator(&error) && self.mapping.hub != Some(hub.no) {
                    place.detail += "; Berth will disable the old identity when this lost hub answers";
                }
                result.place = Some(place);
            }
        }
        result
    }

    /// A dry run writes nothing, but fails if the hub would refuse the write.
    async fn disable_identity(
        &self,
        hub: &Hub,
        is_wanted: impl Fn(&Identity) -> bool,
    ) -> QueryResult<Closing> {
        let azure = &self.leader.term.azure;
        let writes = |identity: &Identity| is_wanted(identity) && !self.is_dry_run;
        let closing = azure.disable_identity(hub, self.device, self.reason, writes).await?;
        if matches!(&closing, Closing::Spared(identity) if is_wanted(identity))
            && !self.is_writable(hub).await?
        {
            let problem = "the hub credential lacks RegistryWrite; `berth doctor` shows the fix";
            return Err(QueryError::new(FailureCause::NoHubAccess, problem, Duration::ZERO));
        }
        Ok(closing)
    }

    async fn is_writable(&self, hub: &Hub) -> QueryResult<bool> {
        let mut known = self.batch.writable_hubs.lock().await;
        if let Some(is_writable) = known.get(&hub.no) {
            return Ok(*is_writable);
        }
        let is_refused = self.leader.term.azure.refuses_registry_writes(hub).await?;
        Ok(*known.entry(hub.no).or_insert(!is_refused))
    }

    /// Disables the identities at the scope's other hubs that have one of the device's `credentials`.
    ///
    /// Two tenants can share an ID, so it only names any other. If the device is not `is_located`, that may be its own.
    pub(super) async fn close_copies(
        &self,
        own: &BTreeSet<HubNo>,
        credentials: &[Secret],
        is_located: bool,
    ) -> Vec<OtherHub> {
        let term = &self.leader.term;
        let topology = self.topology;
        let is_candidate = |hub: &&Hub| match self.mapping.scope.and_then(|no| topology.scope(no)) {
            Some(scope) if !scope.linked_hubs.is_empty() => scope.linked_hubs.contains(&hub.no),
            _ => term.azure.has_credential(hub),
        };
        let others = topology.hubs().filter(|hub| !own.contains(&hub.no)).filter(is_candidate);
        let closings = Vec::from_iter(others.map(|hub| self.close_copy(hub, credentials, is_located)));
        let places: Vec<_> = stream::iter(closings).buffered(CONCURRENCY_MAX).collect().await;
        places.into_iter().flatten().collect()
    }

    async fn close_copy(&self, hub: &Hub, credentials: &[Secret], is_located: bool) -> Option<OtherHub> {
        let unread = |place| Some(OtherHub { place, has_namesake: false });
        if self.leader.health.is_down(hub) {
            return unread(at(hub, RevocationState::Unknown, "the hub does not respond".to_owned()));
        }
        // A registry has a sixtieth of the twins' quota. A hidden twin belongs to a disabled identity.
        match self.leader.term.azure.twin_fact(hub, self.device, Priority::Urgent).await {
            Ok(HubFact::Lacks) => return None,
            Err(error) if !error.cause.is_closed_hub() => {
                return unread(self.failed(hub, RevocationState::Unknown, &error));
            }
            _ => {}
        }
        let has_copy = AtomicBool::new(false);
        let is_wanted = |identity: &Identity| {
            let is_copy = identity.credentials().iter().any(|found| credentials.contains(found));
            has_copy.store(is_copy, Ordering::Relaxed);
            is_copy
        };
        let closing = self.disable_identity(hub, is_wanted).await;
        let has_copy = has_copy.into_inner();
        // A standby has an identity with other keys for each device.
        let has_namesake =
            matches!(closing, Ok(Closing::Spared(_))) && !has_copy && !self.topology.is_offline(hub);
        let unproven = if is_located { RevocationState::Unknown } else { RevocationState::Open };
        let place = match closing {
            Ok(Closing::Missing) => return None,
            Ok(Closing::Closed(_)) => self.already_closed(hub),
            Ok(_) if has_copy => at(hub, RevocationState::Disabled, self.disabled("a copy of the identity")),
            Ok(_) => {
                let detail = "an identity has the same ID, but no key that Berth knows as the device's; disable it if it is the device's";
                RevokedPlace { command: self.command(hub), ..at(hub, unproven, detail.to_owned()) }
            }
            Err(error) if has_copy => self.failed(hub, RevocationState::Open, &error),
            Err(error) => self.failed(hub, RevocationState::Unknown, &error),
        };
        Some(OtherHub { place, has_namesake })
    }

    fn already_closed(&self, hub: &Hub) -> RevokedPlace {
        at(hub, RevocationState::Closed, "the identity is already disabled".to_owned())
    }

    fn failed(&self, hub: &Hub, state: RevocationState, error: &QueryError) -> RevokedPlace {
        failure(Place::Hub(hub.name.to_string()), state, error, self.command(hub))
    }

    fn command(&self, hub: &Hub) -> String {
        az::disable_identity(hub.name.as_str(), self.device.as_str())
    }
}

impl OwnHub {
    /// Returns false if the hub has not answered.
    pub(super) fn lacks_identity(&self) -> bool {
        self.place.is_none()
    }

    pub(super) fn is_open(&self) -> bool {
        self.place.as_ref().is_some_and(|place| place.state() == RevocationState::Open)
    }

    fn set(&mut self, place: RevokedPlace, identity: &Identity) {
        self.place = Some(place);
        self.credentials = identity.credentials();
    }
}

fn at(hub: &Hub, state: RevocationState, detail: String) -> RevokedPlace {
    place(Place::Hub(hub.name.to_string()), state, detail)
}
