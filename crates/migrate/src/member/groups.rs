//! Finds a device's enrollment group, and decides whether that group sends it to its destination.
//!
//! Berth never writes a group, because that would redirect devices outside the migration. The operator does.
//! A registration does not name its group, so the leader lists the groups' devices if the groups differ.

mod listings;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use berth_core::member_check::{
    CheckObservation, ENROLLMENT_DISABLED, GROUP_ELSEWHERE, GroupLever, KEEPS_HUB,
};
use berth_core::reconcile::VerifyTrigger;
use berth_core::{DeviceId, Epoch, Hub, HubName, HubNo, RegistrationId, Scope, ScopeNo, Topology};
use berth_io::shell;
use berth_reconcile::{FailureCause, GroupRow, Priority, QueryError, QueryResult, RegistrationIds, Term};
use tokio::sync::Mutex;
use tokio::time::Instant;

use self::listings::ScopeGroups;
use crate::status::reasons::Reasons;

/// The groups' settings are read this often while a migration depends on them, and less often after it has been idle.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const REFRESH_INTERVAL_MAX: Duration = Duration::from_mins(2);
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

pub struct Groups {
    term: Arc<Term>,
    ids: RegistrationIds,
    reasons: Arc<Reasons>,
    /// A read of a scope's groups holds their lock, so concurrent checks share that read.
    scopes: parking_lot::Mutex<BTreeMap<ScopeNo, Arc<Mutex<ScopeGroups>>>>,
}

impl Groups {
    pub fn new(term: Arc<Term>, ids: RegistrationIds, reasons: Arc<Reasons>) -> Self {
        Self { term, ids, reasons, scopes: parking_lot::Mutex::default() }
    }

    /// Returns a number that changes with the scope's groups. It reads only groups that this leader has needed before.
    pub async fn version(&self, no: ScopeNo, interval: Duration) -> Option<u64> {
        let groups = self.scopes.lock().get(&no).cloned()?;
        let scope = self.term.directory.newest().topology().scope(no)?.clone();
        let mut groups = groups.lock().await;
        self.refresh_groups(&scope, &mut groups, self.refresh_time(interval)).await;
        Some(groups.version)
    }

    /// Finds out where the group of a member sends it.
    pub async fn read_member_group(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        destination: HubNo,
    ) -> QueryResult<CheckObservation> {
        let query = self.ids.device_query(VerifyTrigger::Move, device, epoch)?;
        let topology = query.snapshot.topology();
        let hub = topology.hub(destination).ok_or_else(QueryError::superseded)?;
        let lever = |group: &GroupRow| self.group_lever(topology, &query.scope, group, hub);
        let search = GroupSearch {
            read_since: self.refresh_time(REFRESH_INTERVAL_MAX),
            deadline: Instant::now() + LISTING_TIME_MAX,
        };
        let groups = match self.find_groups(&query.scope, &query.registration, search, lever).await {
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
        scope: &Scope,
        id: &RegistrationId,
        search: GroupSearch,
        key: impl Fn(&GroupRow) -> K,
    ) -> QueryResult<Vec<GroupRow>> {
        let groups = Arc::clone(self.scopes.lock().entry(scope.no).or_default());
        let mut groups = groups.lock().await;
        self.refresh_groups(scope, &mut groups, search.read_since).await;
        let started_at = self.term.clock.monotonic();
        loop {
            let candidates = groups.candidates(id, started_at)?;
            if agreed(&candidates, &key).is_some() || Instant::now() >= search.deadline {
                return Ok(candidates);
            }
            let Some((name, cursor)) = groups.next_page() else { return Ok(candidates) };
            let page = self
                .term
                .azure
                .list_registrations(scope, &name, Priority::Spare)
                .page_at(cursor.as_ref())
                .await?;
            groups.add_page(name, page, self.term.clock.monotonic());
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
        } else if self.term.has_hook(scope.no) {
            GroupLever::Directed
        } else {
            GroupLever::NeedsHook
        }
    }

    /// Returns true if a device of one of `groups`, or of an unknown group, may get its hub from Berth's hook.
    pub(crate) fn may_use_hook(&self, scope: ScopeNo, groups: &[GroupRow]) -> bool {
        self.term.has_hook(scope)
            && (groups.is_empty() || groups.iter().any(|group| group.policy.uses_webhook))
    }

    fn refresh_time(&self, interval: Duration) -> Duration {
        self.term.clock.monotonic().saturating_sub(interval.clamp(REFRESH_INTERVAL, REFRESH_INTERVAL_MAX))
    }

    async fn refresh_groups(&self, scope: &Scope, groups: &mut ScopeGroups, read_since: Duration) {
        if groups.read_at.is_none_or(|read_at| read_at < read_since) {
            let rows = self.term.azure.list_groups(scope, Priority::Spare).all_rows().await;
            let version = groups.version;
            groups.set_rows(rows, self.term.clock.monotonic());
            if groups.version != version {
                self.reasons.forget_group_advice(scope.no);
            }
        }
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
