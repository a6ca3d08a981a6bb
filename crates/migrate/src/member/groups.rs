//! Finds a device's enrollment group, and decides whether that group sends it to its destination.
//!
//! Berth never writes a group, because that would redirect devices outside the migration. The operator does.
//! A registration does not name its group, so the leader lists the groups' devices if the groups differ.

mod listings;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use berth_core::member_check::{
    CheckObservation, ENROLLMENT_DISABLED, GROUP_ELSEWHERE, GroupLever, HUB_NOT_OFFERED, KEEPS_HUB,
    MoveDirection, NOT_ENROLLED,
};
use berth_core::migration::{GroupMemo, Memo, Migration};
use berth_core::reconcile::VerifyTrigger;
use berth_core::risk::{Risk, RiskKind, RiskKinds};
use berth_core::{DeviceId, Epoch, Hub, HubNo, Origin, RegistrationId, Scope, ScopeNo, Status, Topology};
use berth_reconcile::{
    DeviceQuery, Doctor, GroupRow, Priority, QueryError, QueryResult, RegistrationIds, Term,
};
use tokio::sync::Mutex;
use tokio::time::Instant;

use self::listings::ScopeGroups;
use crate::groups::counts::{GroupCounts, SharedGroupCounts};
use crate::groups::pointing::{Pointer, name_groups};
use crate::members::remember;
use crate::status::reasons::Reasons;

/// The groups' settings are read this often while a migration depends on them, and less often after it has been idle.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const REFRESH_INTERVAL_MAX: Duration = Duration::from_mins(2);
/// Maximum time for which one check of a member lists devices. The next check continues.
const LISTING_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum pages of devices that one call of [`Groups::learn`] reads.
const LEARNED_PAGES_MAX: usize = 20;
const STILL_LISTING: &str = "the leader is still listing the devices of the groups";
const LINKS_TIME_MAX: Duration = Duration::from_secs(4);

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
    doctor: Arc<Doctor>,
    pub group_counts: Arc<SharedGroupCounts>,
    /// Unix time at which a client last asked for the warnings about groups.
    pub asked_ms: AtomicU64,
    /// A read of a scope's groups holds their lock, so concurrent checks share that read.
    scopes: parking_lot::Mutex<BTreeMap<ScopeNo, Arc<Mutex<ScopeGroups>>>>,
}

impl Groups {
    pub fn new(term: Arc<Term>, ids: RegistrationIds, reasons: Arc<Reasons>, doctor: Arc<Doctor>) -> Self {
        Self {
            group_counts: SharedGroupCounts::new(Arc::clone(&term)),
            asked_ms: AtomicU64::new(0),
            term,
            ids,
            reasons,
            doctor,
            scopes: parking_lot::Mutex::default(),
        }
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
        guarded: RiskKinds,
    ) -> QueryResult<CheckObservation> {
        let query = self.ids.device_query(VerifyTrigger::Poll, device, epoch)?;
        let topology = query.snapshot.topology();
        let hub = topology.hub(destination).ok_or_else(QueryError::superseded)?;
        let resets = |group: &GroupRow| group.policy.resets_twin && guarded.has(RiskKind::TwinNotCarried);
        let key = |group: &GroupRow| (self.group_lever(topology, &query.scope, group, hub), resets(group));
        let search = GroupSearch {
            read_since: self.refresh_time(REFRESH_INTERVAL_MAX),
            deadline: self.term.clock.instant() + LISTING_TIME_MAX,
        };
        let groups = match self.find_groups(&query.scope, &query.registration, search, key).await {
            // The hook moves a member even if Berth may not list groups.
            Err(error) if error.cause.is_closed_listing() => Vec::new(),
            groups => groups?,
        };
        let is_listing = self.term.clock.instant() >= search.deadline;
        if is_listing && !groups.is_empty() && agreed(&groups, resets).is_none() {
            return Err(QueryError::temporary(STILL_LISTING));
        }
        let lever = self.member_lever(&query, &groups, hub, is_listing).await?;
        // A member that no group lists has no record. If it has a twin, it could lose it in any of them.
        Ok(CheckObservation::Group { lever, resets_twin: groups.iter().any(resets) })
    }

    /// `groups` may have the member. `is_listing` says that the search for its group has run out of time.
    async fn member_lever(
        &self,
        query: &DeviceQuery,
        groups: &[GroupRow],
        hub: &Hub,
        is_listing: bool,
    ) -> QueryResult<GroupLever> {
        let topology = query.snapshot.topology();
        if groups.iter().any(|group| needs_pointing(topology, group, hub)) {
            // A live member without a group or a record had its own enrollment, which was deleted.
            let DeviceQuery { scope, registration, .. } = query;
            if needs_record(query)
                && self.term.group_index.is_in_no_group(scope.no, registration)
                && self.term.azure.registration_record(scope, registration, Priority::Spare).await?.is_none()
            {
                return Ok(GroupLever::Blocked(NOT_ENROLLED, None));
            }
            self.ensure_links(&query.scope).await;
        }
        if let [group] = groups
            && needs_pointing(topology, group, hub)
            && let Some(member) = query.mapping.member
        {
            let group_counts = self.group_counts.current().await;
            let pointer = Pointer::new(&self.term, &query.scope, group);
            let origin = topology.hub(if hub.no == member.target { member.source } else { member.target });
            let mut advice = vec![format!("run `{}`", pointer.command(origin, &hub.name))];
            advice.push(pointer.side_effect(&group_counts, hub.no, member.migration));
            advice.extend(pointer.cautions());
            let reason = GROUP_ELSEWHERE.because(&advice.join("; "));
            return Ok(GroupLever::Blocked(reason, only_hub(topology, group)));
        }
        match agreed(groups, |group| self.group_lever(topology, &query.scope, group, hub)) {
            Some(lever) => Ok(lever),
            None if self.may_use_hook(query.scope.no, groups) => Ok(GroupLever::Directed),
            None if is_listing => Err(QueryError::temporary(STILL_LISTING)),
            None => Ok(GroupLever::NeedsHook),
        }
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
            let candidates = groups.candidates(self.term.group_index.group_of(scope.no, id), started_at)?;
            if agreed(&candidates, &key).is_some() || self.term.clock.instant() >= search.deadline {
                return Ok(candidates);
            }
            if !self.list_page(scope, &mut groups, |_| true).await? {
                return Ok(candidates);
            }
        }
    }

    /// Returns the groups that need pointing. Until the deadline, it lists those that no sweep has listed.
    pub(crate) async fn survey(
        &self,
        scope: &Scope,
        search: GroupSearch,
        needs_pointing: impl Fn(&GroupRow) -> bool,
    ) -> Vec<GroupRow> {
        let groups = Arc::clone(self.scopes.lock().entry(scope.no).or_default());
        self.refresh_groups(scope, &mut *groups.lock().await, search.read_since).await;
        let mut rows = self.term.group_index.settings(scope.no).unwrap_or_default();
        rows.retain(&needs_pointing);
        if rows.is_empty() {
            return rows;
        }
        let is_wanted =
            |row: &GroupRow| needs_pointing(row) && !self.term.group_index.is_complete(scope.no, &row.name);
        let listing =
            async { while self.list_page(scope, &mut *groups.lock().await, is_wanted).await == Ok(true) {} };
        let _ = tokio::join!(
            self.term.clock.timeout_at(search.deadline, listing),
            self.doctor.learn_links(&self.term, scope, search.deadline)
        );
        rows
    }

    /// Reads a scope's groups, and continues to list the wanted ones that no sweep has listed.
    pub(crate) async fn learn(&self, scope: &Scope, is_wanted: impl Fn(&GroupRow) -> bool) {
        let groups = Arc::clone(self.scopes.lock().entry(scope.no).or_default());
        let now = self.term.clock.monotonic();
        self.refresh_groups(scope, &mut *groups.lock().await, now).await;
        let is_due =
            |row: &GroupRow| is_wanted(row) && !self.term.group_index.is_complete(scope.no, &row.name);
        for _ in 0..LEARNED_PAGES_MAX {
            if self.list_page(scope, &mut *groups.lock().await, is_due).await != Ok(true) {
                return;
            }
        }
    }

    /// Returns false if all wanted groups are listed.
    async fn list_page(
        &self,
        scope: &Scope,
        groups: &mut ScopeGroups,
        is_wanted: impl Fn(&GroupRow) -> bool,
    ) -> QueryResult<bool> {
        let Some((name, cursor)) = groups.next_page(is_wanted) else { return Ok(false) };
        let page = self
            .term
            .azure
            .list_registrations(scope, &name, Priority::Spare)
            .page_at(cursor.as_ref())
            .await?;
        self.term.group_index.add_page(scope.no, &name, &page);
        groups.add_page(name, page, self.term.clock.monotonic());
        Ok(true)
    }

    /// Stores the group of a member that waits for it to be pointed.
    pub async fn remember_blocked(&self, device: &DeviceId, epoch: Epoch, is_rollback: bool) -> Option<()> {
        let query = self.ids.device_query(VerifyTrigger::Poll, device, epoch).ok()?;
        let member = query.mapping.member?;
        let scope = query.scope.no;
        let groups = self.scopes.lock().get(&scope).cloned()?;
        let known = self.term.group_index.group_of(scope, &query.registration);
        let candidates = groups.lock().await.candidates(known, self.term.clock.monotonic()).ok()?;
        let [group] = &candidates[..] else { return None };
        let undo_command = if is_rollback {
            String::new()
        } else {
            Pointer::new(&self.term, &query.scope, group).undo_command()
        };
        let memo = GroupMemo {
            scope,
            name: group.name.clone(),
            source: member.source,
            target: member.target,
            undo_command,
        };
        remember(&self.term, member.migration, Memo::Group(memo)).await.ok()
    }

    /// Names the groups that a running migration waits for. It makes no Azure call.
    pub async fn blocker(&self, topology: &Topology, migration: &Migration) -> Option<Risk> {
        let direction = MoveDirection::from_migration(migration)?;
        let pending = migration.pending_hubs();
        let mut group_counts = None;
        let mut effects = Vec::new();
        let mut names = Vec::new();
        let mut commands = Vec::new();
        let mut cautions = BTreeSet::new();
        for memo in migration.groups() {
            // The memo has the hub that DPS named during the plan, but a rollback returns to the mapped hub.
            let source = only_source(migration, memo.target).unwrap_or(memo.source);
            let destination = topology.hub(if direction.is_rollback() { source } else { memo.target })?;
            let scope = topology.scope(memo.scope)?;
            let rows = self.term.group_index.settings(memo.scope).unwrap_or_default();
            let Some(group) = rows.iter().find(|row| row.name == memo.name) else {
                continue;
            };
            if pending.contains(&destination.no) && needs_pointing(topology, group, destination) {
                let pointer = Pointer::new(&self.term, scope, group);
                if group_counts.is_none() {
                    group_counts = Some(self.group_counts.recent().await);
                }
                let group_counts = group_counts.as_ref()?;
                // A device at a third hub leaves the migration when its mapping is repaired.
                if direction.is_rollback()
                    && source != memo.source
                    && !has_member(group_counts, migration, memo)
                {
                    continue;
                }
                effects.push(pointer.side_effect(group_counts, destination.no, migration.head.no));
                names.push(&memo.name);
                let origin = topology.hub(if direction.is_rollback() { memo.target } else { source });
                commands.push(pointer.command(origin, &destination.name));
                cautions.extend(pointer.cautions());
            }
        }
        if names.is_empty() {
            return None;
        }
        let mut sentences =
            vec![format!("members cannot move until you point {} at their destination", name_groups(names))];
        sentences.extend(effects);
        sentences.extend(cautions);
        Some(Risk { commands, ..Risk::new(RiskKind::OfGroup, sentences.join("; ")) })
    }

    pub(crate) fn group_lever(
        &self,
        topology: &Topology,
        scope: &Scope,
        group: &GroupRow,
        destination: &Hub,
    ) -> GroupLever {
        let policy = &group.policy;
        if group.is_disabled {
            GroupLever::Blocked(ENROLLMENT_DISABLED, None)
        } else if policy.keeps_hub {
            GroupLever::Blocked(KEEPS_HUB, None)
        } else if policy.hides_from_webhook(&destination.name) {
            GroupLever::Blocked(HUB_NOT_OFFERED, None)
        } else if needs_pointing(topology, group, destination) {
            // The name keeps two such groups from agreeing, because each needs its own command.
            GroupLever::Blocked(GROUP_ELSEWHERE.because(&group.name), only_hub(topology, group))
        } else if !policy.uses_webhook || self.term.has_hook(scope.no) {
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

    async fn ensure_links(&self, scope: &Scope) {
        let groups = Arc::clone(self.scopes.lock().entry(scope.no).or_default());
        let mut groups = groups.lock().await;
        if !std::mem::replace(&mut groups.has_links, true) {
            self.doctor.learn_links(&self.term, scope, self.term.clock.instant() + LINKS_TIME_MAX).await;
        }
    }

    fn refresh_time(&self, interval: Duration) -> Duration {
        self.term.clock.monotonic().saturating_sub(interval.clamp(REFRESH_INTERVAL, REFRESH_INTERVAL_MAX))
    }

    async fn refresh_groups(&self, scope: &Scope, groups: &mut ScopeGroups, read_since: Duration) {
        if groups.read_at.is_none_or(|read_at| read_at < read_since) {
            let rows = self.term.azure.list_groups(scope, Priority::Spare).all_rows().await;
            if let Ok(rows) = &rows {
                self.term.group_index.set_settings(scope.no, rows);
            }
            let version = groups.version;
            groups.set_rows(rows, self.term.clock.monotonic());
            if groups.version != version {
                self.reasons.forget_group_advice(scope.no);
            }
        }
    }
}

/// Returns the source of the members that go to `target`, if they all have the same one.
fn only_source(migration: &Migration, target: HubNo) -> Option<HubNo> {
    let mut pairs = migration.hub_pairs().filter(|(_, to)| *to == target);
    let (source, _) = pairs.next()?;
    pairs.all(|(from, _)| from == source).then_some(source)
}

/// Returns true if a listing has shown a member of the migration in the memo's group.
fn has_member(group_counts: &GroupCounts, migration: &Migration, memo: &GroupMemo) -> bool {
    let moved_by = Some((migration.head.no, memo.target));
    group_counts.iter().any(|(class, ..)| class.moved_by == moved_by && class.is_in(memo.scope, &memo.name))
}

/// An evacuation deletes records, and a device that has never registered has none.
fn needs_record(query: &DeviceQuery) -> bool {
    let mapping = &query.mapping;
    mapping.status == Status::Assigned
        && mapping.origin != Origin::Migrated
        && mapping.member.is_some_and(|member| member.is_instructed)
        && !query.snapshot.migrations().is_unreachable(mapping)
}

/// Returns the value that all `groups` share.
pub(crate) fn agreed<K: PartialEq>(groups: &[GroupRow], key: impl Fn(&GroupRow) -> K) -> Option<K> {
    let first = key(groups.first()?);
    groups.iter().all(|group| key(group) == first).then_some(first)
}

/// Returns true if a change of the group's hubs is all that its devices need to reach `destination`.
pub(crate) fn needs_pointing(topology: &Topology, group: &GroupRow, destination: &Hub) -> bool {
    only_hub(topology, group) != Some(destination.no) && follows_hub_list(group)
}

/// Returns true if the group's list of hubs decides where its devices go when they register again.
pub(crate) fn follows_hub_list(group: &GroupRow) -> bool {
    !group.is_disabled && !group.policy.keeps_hub && !group.policy.uses_webhook
}

/// Returns the group's hub, if it names exactly one.
pub(crate) fn only_hub(topology: &Topology, group: &GroupRow) -> Option<HubNo> {
    Some(topology.resolve_hub(group.policy.only_hub()?)?.no)
}
