//! Decides which scopes can admit a device, and whose an enrollment in another scope is.

use std::collections::BTreeSet;

use berth_core::{HubNo, Scope, Status};
use berth_io::{Secret, shell};
use berth_proto::v1::revoked_place::Place;
use berth_proto::v1::{RevocationState, RevokedPlace};

use super::dps::{ScopeResult, WayIn, in_scope, is_legal};
use super::{Revocation, failure, place};
use crate::azure::gate::Priority;
use crate::outcome::{FailureCause, QueryError, QueryResult};

const UNREADABLE: &str = "the scope has no DPS host or no credential; disable the device's enrollment yourself, or set \
    both with `berth scope update` and repeat the command";

/// The facts that the device's own scope and hubs have shown.
pub(super) struct Traces {
    pub(super) hubs: BTreeSet<HubNo>,
    pub(super) credentials: Vec<Secret>,
    /// The device has a scope, or may have an identity at one of its hubs.
    pub(super) is_located: bool,
}

impl<'a> Revocation<'a> {
    pub(super) fn is_mapped_to(&self, scope: &Scope) -> bool {
        self.mapping.scope == Some(scope.no)
    }

    pub(super) fn home_scope(&self) -> Option<&'a Scope> {
        self.topology.scope(self.mapping.scope?).filter(|scope| scope.has_dps())
    }

    pub(super) fn other_scopes(&self, home: Option<&Scope>) -> impl Iterator<Item = &'a Scope> + use<'a> {
        let home = home.map(|scope| scope.no);
        self.topology.scopes().filter(move |scope| is_readable(scope) && Some(scope.no) != home)
    }

    /// Returns true if the scope can send a device to one of `hubs`.
    pub(super) fn links(&self, scope: &Scope, hubs: &BTreeSet<HubNo>) -> bool {
        let could_be_any = self.mapping.scope.is_none() && (hubs.is_empty() || scope.linked_hubs.is_empty());
        could_be_any || names_any(scope, hubs)
    }

    /// The outage of a test instance must not fail each revocation. But a device without a scope may belong to it.
    pub(super) fn state_if_unread(
        &self,
        result: &ScopeResult<'_>,
        traces: Option<&Traces>,
    ) -> RevocationState {
        let may_be_own =
            |traces: &Traces| self.mapping.scope.is_none() && self.links(result.scope, &traces.hubs);
        if result.is_own() || traces.is_none_or(may_be_own) {
            RevocationState::Open
        } else {
            RevocationState::Unknown
        }
    }

    /// Like [`Self::state_if_unread`], but a failure of DPS does not fail the revocation of a device without DPS.
    pub(super) fn state_if_failed(
        &self,
        result: &ScopeResult<'_>,
        traces: Option<&Traces>,
        error: &QueryError,
    ) -> RevocationState {
        // The command repeats the device when the budget has room, and DPS then answers.
        let is_busy =
            matches!(error.cause, FailureCause::BudgetSpent { .. } | FailureCause::Throttled { .. });
        let is_located = traces.is_some_and(|traces| traces.is_located);
        if !is_busy && is_located && !result.knows_id && self.is_absent_from_sweep(result.scope) {
            return RevocationState::Unknown;
        }
        self.state_if_unread(result, traces)
    }

    /// Returns true if a sweep has listed all of the scope since the device was mapped, and has not seen its ID.
    fn is_absent_from_sweep(&self, scope: &Scope) -> bool {
        let term = &self.leader.term;
        let Some(swept) = term.sweep_results.lock().scope_revisions.get(&scope.no).copied() else {
            return false;
        };
        // An earlier revocation has changed the mapping, and a repeat must not lose the evidence. The first epoch is the
        // revision that created the mapping, and that change has added one.
        let is_repeat = self.mapping.status == Status::Disabled && self.mapping.epoch.0 <= swept.0 + 1;
        let is_covered = self.mapping.revision <= swept || is_repeat;
        let is_unenrolled = term.enrolled(scope.no).is_some_and(|ids| ids.lacks(self.device.as_str()));
        let is_in_no_group =
            self.device.as_registration().is_none_or(|id| term.group_index.is_in_no_group(scope.no, &id));
        is_covered && is_unenrolled && is_in_no_group
    }

    /// Returns true if a way in has the device's keys, or has registered at one of its hubs.
    pub(super) fn is_proven(&self, way: &WayIn, traces: &Traces) -> bool {
        let hub = way.hub.as_ref().and_then(|name| self.topology.resolve_hub(name));
        let is_at_own_hub = hub.is_some_and(|hub| traces.hubs.contains(&hub.no));
        is_at_own_hub || way.keys().any(|key| traces.credentials.contains(key))
    }

    /// Returns `None` if a way in through another scope is the device's. Otherwise it may be another tenant's.
    pub(super) fn state_if_namesake(
        &self,
        scope: &Scope,
        way: &WayIn,
        traces: &Traces,
    ) -> Option<RevocationState> {
        if self.is_proven(way, traces) {
            return None;
        }
        // A scope without links may be another tenant's, whose device must not be locked out on a guess.
        if traces.is_located && !names_any(scope, &traces.hubs) {
            return Some(RevocationState::Unknown);
        }
        if !self.links(scope, &traces.hubs) {
            return Some(RevocationState::Open);
        }
        // Its next registration could enable the device's identity. But if two units work under this ID at two hubs,
        // only the operator knows whether both are meant.
        let is_second_unit = way.hub.is_some() && traces.is_located;
        is_second_unit.then_some(RevocationState::Open)
    }

    /// Adds the scopes and groups that may admit the device although no read shows it. `places` then has at least one.
    pub(super) async fn add_unread_ways(
        &self,
        places: &mut Vec<RevokedPlace>,
        hubs: &BTreeSet<HubNo>,
        is_enrolled: bool,
        lacks_identity: bool,
    ) {
        let is_unplaced = self.mapping.scope.is_none() && !is_enrolled;
        for scope in self.topology.scopes() {
            if self.is_mapped_to(scope) && !scope.has_dps() {
                places.push(place(in_scope(scope), RevocationState::Open, UNREADABLE.to_owned()));
            }
            let has_result = places.iter().any(|known| known.place == Some(in_scope(scope)));
            if !is_unplaced || has_result || !self.links(scope, hubs) {
                continue;
            }
            // A device that has an identity, and that no scope knows, works without DPS.
            if !is_readable(scope) {
                let state = if lacks_identity { RevocationState::Open } else { RevocationState::Unknown };
                places.push(place(in_scope(scope), state, UNREADABLE.to_owned()));
            } else if lacks_identity {
                places.extend(self.way_through_group(scope).await);
            }
        }
        if places.is_empty() {
            let detail =
                "no scope that Berth reads has an enrollment or a registration of the device".to_owned();
            places.push(place(Place::Scope(String::new()), RevocationState::Closed, detail));
        }
    }

    /// DPS knows nothing about a group's member until it registers.
    async fn way_through_group(&self, scope: &Scope) -> Option<RevokedPlace> {
        self.device.as_registration().filter(is_legal)?;
        match self.has_open_group(scope).await {
            Ok(false) => None,
            Ok(true) => {
                let detail = "the device has no scope and no identity, so it may be a group's member that has never \
                    registered; if this is its scope, assign it and repeat the command";
                let operand = shell::operand(self.device.as_str());
                let command = format!("berth device assign --scope {} {operand}", scope.name);
                Some(RevokedPlace {
                    command,
                    ..place(in_scope(scope), RevocationState::Open, detail.to_owned())
                })
            }
            Err(error) => Some(failure(in_scope(scope), RevocationState::Open, &error, String::new())),
        }
    }

    async fn has_open_group(&self, scope: &Scope) -> QueryResult<bool> {
        let mut known = self.batch.has_open_group.lock().await;
        if let Some(has_group) = known.get(&scope.no) {
            return Ok(*has_group);
        }
        let groups = self.leader.term.azure.list_groups(scope, Priority::Urgent).all_rows().await?;
        Ok(*known.entry(scope.no).or_insert(groups.iter().any(|group| !group.is_disabled)))
    }
}

fn names_any(scope: &Scope, hubs: &BTreeSet<HubNo>) -> bool {
    scope.linked_hubs.iter().any(|hub| hubs.contains(hub))
}

fn is_readable(scope: &Scope) -> bool {
    scope.has_dps() && !scope.credential_ref.is_empty()
}
