//! Finds a device's enrollment group, and decides whether that group sends it to its destination.
//!
//! Berth never writes a group, because that would redirect devices outside the migration. The operator does.
//! A registration does not name its group, so the leader lists the groups' devices if the groups differ.

use std::sync::Arc;
use std::time::Duration;

use berth_core::member_check::{
    CheckObservation, ENROLLMENT_DISABLED, GROUP_ELSEWHERE, GroupLever, KEEPS_HUB,
};
use berth_core::reconcile::VerifyTrigger;
use berth_core::{DeviceId, Epoch, Hub, HubName, HubNo, RegistrationId, Scope, ScopeNo, Topology};
use berth_io::shell;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;

use crate::azure::listing::{GROUPS_MAX, GroupRow};
use crate::outcome::{FailureCause, QueryError, QueryResult};
use crate::reconciler::Reconciler;
use crate::state::groups::ScopeGroups;

/// Maximum age of the groups' settings while a migration depends on them.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time for which one check of a member lists devices. The next check continues.
const LISTING_TIME_MAX: Duration = Duration::from_secs(2);

/// The limits of a search for a device's group.
#[derive(Clone, Copy)]
pub(crate) struct GroupSearch {
    /// The monotonic time since which the groups' settings must have been read.
    pub(crate) read_since: Duration,
    /// No page of devices is requested after this time.
    pub(crate) deadline: Instant,
}

impl Reconciler {
    /// Returns a number that changes with the scope's groups. It reads only groups that this leader has needed before.
    pub async fn watch_groups(&self, term: u64, no: ScopeNo) -> Option<u64> {
        let groups = self.with_term(term, |state| state.groups.get(&no).cloned())??;
        let scope = self.directory.newest().topology().scope(no)?.clone();
        let mut groups = groups.lock().await;
        self.refresh_groups(term, &scope, &mut groups, self.refresh_time()).await;
        Some(groups.version)
    }

    /// Finds out where the group of a member sends it.
    pub async fn read_member_group(
        &self,
        term: u64,
        device: &DeviceId,
        epoch: Epoch,
        destination: HubNo,
    ) -> QueryResult<CheckObservation> {
        let query = self.device_query(term, VerifyTrigger::Move, device, epoch)?;
        let topology = query.snapshot.topology();
        let hub = topology.hub(destination).ok_or_else(QueryError::superseded)?;
        let lever = |group: &GroupRow| self.group_lever(topology, &query.scope, group, hub);
        let search =
            GroupSearch { read_since: self.refresh_time(), deadline: Instant::now() + LISTING_TIME_MAX };
        let groups = match self.find_groups(term, &query.scope, &query.registration, search, lever).await {
            // The hook moves a member even if Berth may not list groups.
            Err(error)
                if matches!(error.cause, FailureCause::NoDpsAccess | FailureCause::InvalidResponse) =>
            {
                Vec::new()
            }
            groups => groups?,
        };
        Ok(CheckObservation::Group(match agreed(&groups, lever) {
            Some(lever) => lever,
            None if self.may_use_hook(query.scope.no, &groups) => GroupLever::Directed,
            None if Instant::now() < search.deadline => GroupLever::NeedsHook,
            None => {
                return Err(QueryError::temporary("the leader is still listing the devices of the groups"));
            }
        }))
    }

    /// Returns the groups that may have a registration. It lists devices until those groups agree in `key`.
    pub(crate) async fn find_groups<K: PartialEq>(
        &self,
        term: u64,
        scope: &Scope,
        id: &RegistrationId,
        search: GroupSearch,
        key: impl Fn(&GroupRow) -> K,
    ) -> QueryResult<Vec<GroupRow>> {
        let mut groups = self.lock_groups(term, scope).await?;
        self.refresh_groups(term, scope, &mut groups, search.read_since).await;
        let started_at = self.clock.monotonic();
        loop {
            let candidates = groups.candidates(id, started_at)?;
            if agreed(&candidates, &key).is_some() || Instant::now() >= search.deadline {
                return Ok(candidates);
            }
            let Some((name, cursor)) = groups.next_page() else { return Ok(candidates) };
            let gate = self.dps_gate(term, scope);
            gate.wait_for_spare(1).await?;
            let list = || self.authority.registrations(scope, &name, cursor.as_ref());
            let page = gate.call("query registrations", list).await?;
            groups.add_page(name, page, self.clock.monotonic());
        }
    }

    pub(crate) fn group_lever(
        &self,
        topology: &Topology,
        scope: &Scope,
        group: &GroupRow,
        destination: &Hub,
    ) -> GroupLever {
        let policy = &group.policy;
        let only_hub = policy.only_hub().and_then(|name| topology.resolve_hub(name)).map(|hub| hub.no);
        if group.is_disabled {
            GroupLever::Blocked(ENROLLMENT_DISABLED, None)
        } else if policy.keeps_hub {
            GroupLever::Blocked(KEEPS_HUB, None)
        } else if only_hub == Some(destination.no) && !policy.uses_webhook {
            GroupLever::Directed
        } else if !policy.uses_webhook {
            GroupLever::Blocked(
                GROUP_ELSEWHERE.because(&point_advice(scope, group, &destination.name)),
                only_hub,
            )
        } else if self.has_hook(scope.no) {
            GroupLever::Directed
        } else {
            GroupLever::NeedsHook
        }
    }

    /// Returns true if a device of one of `groups`, or of an unknown group, may get its hub from Berth's hook.
    pub(crate) fn may_use_hook(&self, scope: ScopeNo, groups: &[GroupRow]) -> bool {
        self.has_hook(scope) && (groups.is_empty() || groups.iter().any(|group| group.policy.uses_webhook))
    }

    async fn lock_groups(&self, term: u64, scope: &Scope) -> QueryResult<OwnedMutexGuard<ScopeGroups>> {
        let groups: Option<Arc<Mutex<_>>> =
            self.with_term(term, |state| Arc::clone(state.groups.entry(scope.no).or_default()));
        Ok(groups.ok_or_else(QueryError::superseded)?.lock_owned().await)
    }

    fn refresh_time(&self) -> Duration {
        self.clock.monotonic().saturating_sub(REFRESH_INTERVAL)
    }

    async fn refresh_groups(&self, term: u64, scope: &Scope, groups: &mut ScopeGroups, read_since: Duration) {
        if groups.read_at.is_none_or(|read_at| read_at < read_since) {
            let rows = self.list_groups(term, scope).await;
            let version = groups.version;
            groups.set_rows(rows, self.clock.monotonic());
            if groups.version != version {
                self.forget_group_advice(term, scope.no);
            }
        }
    }

    /// The operator may have followed the advice. Rate limits can delay a member's next check by hours.
    fn forget_group_advice(&self, term: u64, scope: ScopeNo) {
        let is_in_scope = |device: &DeviceId| matches!(self.mapping(device), Ok(Some(mapping)) if mapping.scope == Some(scope));
        self.with_term(term, |state| {
            state
                .blocked
                .retain(|device, reason| reason.kind != GROUP_ELSEWHERE.kind || !is_in_scope(device));
        });
    }

    async fn list_groups(&self, term: u64, scope: &Scope) -> QueryResult<Vec<GroupRow>> {
        let gate = self.dps_gate(term, scope);
        let mut rows = Vec::new();
        let mut cursor = None;
        for _ in 0..GROUPS_MAX {
            gate.wait_for_spare(1).await?;
            let page = gate.call("query groups", || self.authority.groups(scope, cursor.as_ref())).await?;
            rows.extend(page.rows);
            cursor = page.next;
            if cursor.is_none() || rows.len() >= GROUPS_MAX {
                break;
            }
        }
        Ok(rows)
    }
}

/// Returns the value that all `groups` share.
pub(crate) fn agreed<K: PartialEq>(groups: &[GroupRow], key: impl Fn(&GroupRow) -> K) -> Option<K> {
    let first = key(groups.first()?);
    groups.iter().all(|group| key(group) == first).then_some(first)
}

/// Tells the operator how to make a group send all its devices to `hub`, at the kind of endpoint that it uses now.
pub(crate) fn point_advice(scope: &Scope, group: &GroupRow, hub: &HubName) -> String {
    let host = hub.with_endpoint(group.policy.hubs.first().unwrap_or(hub).endpoint());
    let mut advice = format!(
        "run `az iot dps enrollment-group update {} {} {} --auth-type login --output none`",
        shell::option("--dps-name", &scope.service_host),
        shell::option("--enrollment-id", &group.name),
        shell::option("--iot-hubs", host.as_str()),
    );
    if group.has_initial_twin {
        advice += ", and repeat the group's initial twin with --initial-twin-tags and --initial-twin-properties, because \
                   version 0.25 of the IoT extension damages it otherwise";
    }
    advice
}
