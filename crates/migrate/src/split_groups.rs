//! Finds the enrollment groups that will take devices from their hubs, and so undo a move or a balance.
//!
//! Nothing is stored. Each result compares the groups' last known settings with the group counts, so it ends when either changes.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_core::member_check::EnrollmentPolicy;
use berth_core::migration::{Migration, Phase};
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{DeviceId, Hub, HubName, HubNo, Scope, ScopeNo};
use berth_proto::internal as peer;
use berth_reconcile::{GroupRow, Term};
use berth_store::machine::Snapshot;
use futures_util::future::join_all;
use tokio::time::timeout;

use crate::groups::counts::{Class, GroupCounts};
use crate::groups::pointing::{Pointer, restoring_migration};
use crate::member::groups::{Groups, follows_hub_list, needs_pointing};

const ROUND_INTERVAL: Duration = Duration::from_mins(1);
/// Each round reads the groups for this long after a migration, because operators restore them then.
const WATCHED_FOR_MS: u64 = 3_600_000;
/// For as long after a client has seen a warning, one in this many rounds reads the groups of its scope.
const WARNED_ROUNDS: u64 = 5;
/// Time for the reads of a balance. It must be shorter than a follower's timeout for forwarded calls.
const READ_TIME_MAX: Duration = Duration::from_secs(2);
const WARNINGS_MAX: usize = 1_000;

/// Returns a warning for each group that has devices on hubs that it excludes. It makes no Azure call.
pub async fn warnings(term: &Term, groups: &Groups) -> Vec<Risk> {
    groups.asked_ms.store(term.clock.now_ms(), Ordering::Relaxed);
    find_warnings(term, groups).await.into_iter().map(|(_, warning)| warning).collect()
}

async fn find_warnings(term: &Term, groups: &Groups) -> Vec<(ScopeNo, Risk)> {
    let snapshot = term.directory.newest();
    let mut suspects = known_groups(term, &snapshot);
    suspects.retain(|(_, group)| excludes_used_hub(&snapshot, group));
    if suspects.is_empty() {
        return Vec::new();
    }
    let group_counts = groups.group_counts.recent().await;
    let warnings = suspects.iter().filter_map(|(scope, group)| {
        Some((scope.no, warning(term, &snapshot, &group_counts, scope, group)?))
    });
    warnings.take(WARNINGS_MAX).collect()
}

fn warning(
    term: &Term,
    snapshot: &Snapshot,
    group_counts: &GroupCounts,
    scope: &Scope,
    group: &GroupRow,
) -> Option<Risk> {
    let topology = snapshot.topology();
    let mut affected = Affected::default();
    let mut if_unlisted = "";
    // DPS has no record of a boxed device. It counts for a scope's only group, unless most devices are enrolled individually.
    let size: u64 = group_counts
        .iter()
        .filter(|(class, ..)| class.is_in(scope.no, &group.name))
        .map(|(_, count, _)| count)
        .sum();
    let is_only_group = term.group_index.settings(scope.no).is_some_and(|groups| groups.len() == 1);
    let has_unrecorded = is_only_group && size >= term.enrolled(scope.no).map_or(0, |ids| ids.enrollments);
    let belongs = |class: &Class| match class.group {
        // The policy "never" keeps only a device that has a record.
        Some(_) => class.is_in(scope.no, &group.name) && !group.policy.keeps_hub,
        None => has_unrecorded && class.scope == Some(scope.no) && class.needs_group,
    };
    for (class, count, example) in group_counts.iter().filter(|(class, ..)| belongs(class)) {
        let Some(hub) = topology.hub(class.hub) else { continue };
        // A retired device is not meant to return to a closed hub.
        let may_leave = class.moved_by.is_some() || (class.is_retired && !topology.accepts_new_devices(hub));
        if excludes(group, hub) && !may_leave {
            affected.devices += count;
            affected.examples.push(example.clone());
            affected.origins.insert(hub.name.clone());
            if class.group.is_none() {
                if_unlisted = "; the last listing of DPS lacks some, which may be new, so run `berth reconcile sweep` first; then remove any that you have decommissioned with `berth device remove`";
            }
        }
    }
    if affected.devices == 0 {
        return None;
    }
    let is_open =
        |name: &HubName| topology.resolve_hub(name).is_some_and(|hub| topology.accepts_new_devices(hub));
    let advice = if let Some(no) = restoring_migration(snapshot, scope.no, &group.name, &affected.origins) {
        &format!("restore the setting that `berth migrate status {no}` prints")
    } else if !group.policy.hubs.iter().all(is_open) {
        "the group names a closed or unknown hub, so give it only open hubs"
    } else if affected.origins.iter().all(is_open) {
        "move them with `berth migrate run ID --to HUB`, or keep each on its hub with the allocation hook"
    } else {
        "move them with `berth migrate run ID --to HUB`"
    };
    affected.advice = Some(format!(
        "the enrollment group `{}` of scope {} excludes {}, so its devices there go to {} when they next register; {advice}{if_unlisted}",
        group.name,
        scope.name,
        Vec::from_iter(affected.origins.iter().map(HubName::as_str)).join(" and "),
        Vec::from_iter(group.policy.hubs.iter().map(HubName::as_str)).join(" or "),
    ));
    Some(affected.into_risk(RiskKind::OfGroup))
}

/// Warns of each group that can send retired members to another hub than their target.
///
/// A move does not wait for these devices, so no blocker names their groups.
pub async fn of_retired_members(term: &Term, groups: &Groups, migration: &Migration) -> Vec<Risk> {
    if migration.head.phase != Phase::Settling || migration.retired().skipped == 0 {
        return Vec::new();
    }
    let snapshot = term.directory.newest();
    let no = migration.head.no;
    let group_counts = groups.group_counts.recent().await;
    let mut warnings = Vec::new();
    for (scope, group) in known_groups(term, &snapshot) {
        let retired = group_counts.iter().find(|(class, ..)| {
            class.is_retired && class.moved_by == Some((no, class.hub)) && class.is_in(scope.no, &group.name)
        });
        if let Some(target) = retired.and_then(|(class, ..)| snapshot.topology().hub(class.hub))
            && needs_pointing(snapshot.topology(), &group, target)
        {
            let text = format!(
                "retired members can return to another hub until you point the enrollment group `{}` at {}; {}",
                group.name,
                target.name,
                Pointer::new(term, scope, &group).side_effect(&group_counts, target.no, no)
            );
            warnings.push(Risk::new(RiskKind::OfGroup, text));
        }
    }
    warnings
}

/// Keeps the warnings current between sweeps. Never returns.
pub async fn watch(term: &Term, groups: &Groups) {
    for round in 0..=u64::MAX {
        let warnings = find_warnings(term, groups).await;
        let is_seen = term.clock.now_ms() < groups.asked_ms.load(Ordering::Relaxed) + WATCHED_FOR_MS;
        let snapshot = term.directory.newest();
        let has_just_ended = |migration: &&Migration| {
            migration.head.phase.is_terminal() && migration.is_recent(term.clock.now_ms(), WATCHED_FOR_MS)
        };
        let ended = Vec::from_iter(snapshot.migrations().iter().filter(has_just_ended));
        let due = snapshot.topology().scopes().filter(|scope| {
            let has_moved = scope.linked_hubs.iter().any(|hub| {
                ended.iter().any(|migration| migration.spec.is_at_target(snapshot.topology(), *hub))
            });
            let is_warned =
                is_seen && round % WARNED_ROUNDS == 0 && warnings.iter().any(|(no, _)| *no == scope.no);
            let may_have_groups =
                term.group_index.settings(scope.no).is_none_or(|rows| rows.iter().any(follows_hub_list));
            scope.has_dps() && may_have_groups && (has_moved || is_warned)
        });
        let reads = join_all(due.map(|scope| {
            groups.learn(scope, |group| follows_hub_list(group) && excludes_used_hub(&snapshot, group))
        }));
        let _ = timeout(ROUND_INTERVAL, reads).await;
        term.clock.idle(ROUND_INTERVAL).await;
    }
}

/// Names the groups that keep a balance from its goal, unless they get the allocation hook.
pub async fn of_balance(term: &Term, groups: &Groups, request: &peer::FindSplitGroups) -> Vec<String> {
    let snapshot = term.directory.newest();
    let scopes = snapshot.topology().scopes().filter(|scope| scope.has_dps());
    let _ = timeout(READ_TIME_MAX, join_all(scopes.map(|scope| groups.learn(scope, follows_hub_list)))).await;
    let mut known = known_groups(term, &snapshot);
    known.retain(|(_, group)| follows_hub_list(group));
    if known.is_empty() {
        return Vec::new();
    }
    let group_counts = groups.group_counts.current().await;
    let sample = Vec::from_iter(request.sample.iter().filter_map(|member| classify(term, &snapshot, member)));
    known.retain(|(scope, group)| {
        let belongs = |class: &Class| class.may_be_in(term, scope.no, &group.name);
        let classes = group_counts.iter().filter(|(class, ..)| belongs(class));
        let sampled = sample.iter().filter(|(class, _)| belongs(class));
        let mut targets = BTreeSet::from_iter(sampled.clone().map(|(_, target)| *target));
        targets.extend(classes.clone().filter_map(|(class, ..)| target_of(&snapshot, class)));
        if request.empties || targets.len() > 1 {
            return targets.len() > 1;
        }
        let Some(target) = targets.first() else {
            return warning(term, &snapshot, &group_counts, scope, group).is_some();
        };
        let elsewhere = classes.filter(|(class, ..)| class.is_free && class.hub != *target);
        let redirected: u64 = elsewhere.map(|(_, count, _)| count).sum();
        redirected > Affected::extrapolate(sampled.count() as u64, sample.len(), request.population)
    });
    known.into_iter().map(|(_, group)| group.name).collect()
}

/// Returns the class and the target of a sampled device.
fn classify(term: &Term, snapshot: &Snapshot, member: &peer::SampledMember) -> Option<(Class, HubNo)> {
    let device = DeviceId::parse(&member.device_id).ok()?;
    let mapping = snapshot.device(&device).ok()??;
    let target = snapshot.topology().resolve_hub(&HubName::parse(&member.to).ok()?)?;
    Some((Class::of(term, &device, &mapping)?, target.no))
}

fn target_of(snapshot: &Snapshot, class: &Class) -> Option<HubNo> {
    let (no, target) = class.moved_by?;
    let phase = snapshot.migrations().get(no)?.head.phase;
    (!matches!(phase, Phase::RollingBack | Phase::Cancelling)).then_some(target)
}

/// Returns the enabled groups.
fn known_groups<'s>(term: &Term, snapshot: &'s Snapshot) -> Vec<(&'s Scope, GroupRow)> {
    let mut known = Vec::new();
    for scope in snapshot.topology().scopes().filter(|scope| scope.has_dps()) {
        let rows = term.group_index.settings(scope.no).unwrap_or_default();
        known.extend(rows.into_iter().filter(|group| !group.is_disabled).map(|group| (scope, group)));
    }
    known
}

fn excludes_used_hub(snapshot: &Snapshot, group: &GroupRow) -> bool {
    snapshot.topology().hubs().any(|hub| excludes(group, hub) && snapshot.hub_seats(hub.no).devices > 0)
}

fn excludes(group: &GroupRow, hub: &Hub) -> bool {
    EnrollmentPolicy { keeps_hub: false, ..group.policy.clone() }.hub_instead_of(&hub.name).is_some()
}
