//! Tells the operator how to point an enrollment group at a hub, and how to restore its setting afterwards.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_core::migration::{GroupMemo, Memo, Migration, Phase, Population};
use berth_core::risk::{Risk, RiskKind};
use berth_core::{
    DeviceId, Hub, HubEndpoint, HubName, HubNo, MigrationNo, Scope, ScopeNo, Topology, counted,
};
use berth_io::az;
use berth_reconcile::{Allocation, GroupRow, Term};
use berth_store::machine::Snapshot;
use parking_lot::Mutex;

use crate::groups::counts::GroupCounts;
use crate::members::remember;

/// Maximum groups whose advice waits for a migration.
const ADVISED_MAX: usize = 256;

/// The commands for one group.
pub struct Pointer<'a> {
    term: &'a Term,
    scope: &'a Scope,
    group: &'a GroupRow,
    instance: Allocation,
}

impl<'a> Pointer<'a> {
    pub fn new(term: &'a Term, scope: &'a Scope, group: &'a GroupRow) -> Self {
        Self { term, scope, group, instance: term.links(scope.no) }
    }

    /// Returns the command that sends all devices to `hub`. It keeps the kind of endpoint that they have at `origin`, if
    /// DPS has such a link.
    pub fn command(&self, origin: Option<&Hub>, hub: &HubName) -> String {
        let links = Vec::from_iter(self.instance.links.iter().filter_map(|link| HubName::parse(link).ok()));
        let at_origin = |hosts: &[HubName]| {
            HubEndpoint::of_links(
                hosts.iter().filter(|host| origin.is_some_and(|origin| origin.name.same_hub(host))),
            )
        };
        let listed = &self.group.policy.hubs;
        let endpoint =
            at_origin(listed).or(listed.first().map(HubName::endpoint)).or_else(|| at_origin(&links));
        self.set_hubs(&[self.link(&hub.with_endpoint(endpoint.unwrap_or(hub.endpoint())))], "static")
    }

    /// Says how many devices the command for `hub` redirects, besides the members of `migration`.
    pub fn side_effect(&self, group_counts: &GroupCounts, hub: HubNo, migration: MigrationNo) -> String {
        let name = &self.group.name;
        if group_counts.is_empty() {
            return format!("the leader is still counting the other devices of `{name}`");
        }
        let mut others = group_counts.iter().filter(|(class, ..)| {
            let is_member = class.moved_by.is_some_and(|(no, _)| no == migration);
            class.may_be_in(self.term, self.scope.no, name) && !is_member && class.hub != hub
        });
        let count: u64 = others.clone().map(|(_, count, _)| count).sum();
        let bound = if others.any(|(class, ..)| class.group.is_none()) { "up to " } else { "" };
        format!("pointing `{name}` redirects {bound}{} outside this move", counted(count, "device"))
    }

    /// Returns the command that restores the present setting. `az` cannot clear a field, so it spells out DPS's defaults.
    pub fn undo_command(&self) -> String {
        let mut links = Vec::from_iter(self.group.policy.hubs.iter().map(|hub| self.link(hub)));
        if links.is_empty() && !self.instance.is_partial {
            links.clone_from(&self.instance.links);
        }
        if links.is_empty() {
            let snapshot = self.term.directory.newest();
            // An unknown policy may ignore the empty hubs, so the command must send no device there.
            let is_used =
                |no: &&HubNo| snapshot.hub_seats(**no).devices + snapshot.hub_seats(**no).reserved > 0;
            let allowed = self
                .scope
                .linked_hubs
                .iter()
                .filter(|no| self.group.allocation_policy.is_some() || is_used(no));
            links.extend(allowed.filter_map(|no| Some(self.link(&snapshot.topology().hub(*no)?.name))));
        }
        let policy = self
            .group
            .allocation_policy
            .as_deref()
            .or(self.instance.policy.as_deref())
            .unwrap_or("hashed")
            .to_ascii_lowercase();
        // `az` allows only one hub with this policy.
        if policy == "static" {
            links.truncate(1);
        }
        self.set_hubs(&links, &policy)
    }

    /// Returns what the operator must know before the command runs.
    pub fn cautions(&self) -> Vec<String> {
        let name = &self.group.name;
        let mut cautions = Vec::new();
        if !self.group.initial_twin.is_empty() {
            cautions.push(format!("before version 1.0, az's IoT extension can damage the initial twin of `{name}`, so update the extension, or repeat the twin with --initial-twin-tags and --initial-twin-properties"));
        }
        if !self.group.newer_fields.is_empty() {
            cautions.push(format!(
                "az erases {} of `{name}`, so change that group in the Azure portal instead",
                self.group.newer_fields.join(", ")
            ));
        }
        if self.instance.is_partial {
            cautions.push(
                "Berth cannot read the links of DPS's namespace, so compare their names in the Azure portal"
                    .to_owned(),
            );
        } else if self.instance.links.is_empty() {
            cautions.push(format!(
                "Berth cannot read DPS's link names and default policy, so compare them with `{}`",
                az::list_links(&self.scope.service_host)
            ));
        }
        cautions
    }

    fn link(&self, hub: &HubName) -> String {
        let preferred = hub.for_devices();
        let links = self
            .instance
            .links
            .iter()
            .filter(|link| HubName::parse(link).is_ok_and(|name| name.same_hub(hub)));
        links
            .max_by_key(|link| link.eq_ignore_ascii_case(preferred.as_str()))
            .cloned()
            .unwrap_or_else(|| preferred.to_string())
    }

    fn set_hubs(&self, links: &[String], policy: &str) -> String {
        az::set_group_hubs(
            &self.scope.service_host,
            &self.group.name,
            &Vec::from_iter(links.iter().map(String::as_str)),
            policy,
        )
    }
}

/// The groups that plans have named, each with one device of the move. An operator may point a group before its migration exists.
pub struct AdvisedGroups {
    term: Arc<Term>,
    groups: Mutex<BTreeMap<(ScopeNo, String), (DeviceId, GroupMemo)>>,
}

impl AdvisedGroups {
    pub fn new(term: Arc<Term>) -> Self {
        Self { term, groups: Mutex::default() }
    }

    pub fn add(&self, device: DeviceId, memo: GroupMemo) {
        let mut groups = self.groups.lock();
        if groups.len() >= ADVISED_MAX {
            groups.pop_first();
        }
        groups.insert((memo.scope, memo.name.clone()), (device, memo));
    }

    /// Stores each group in the migration that its plan has led to.
    pub async fn remember(&self) {
        let snapshot = self.term.directory.newest();
        if snapshot.migrations().open().next().is_none() {
            return;
        }
        let groups = self.groups.lock().clone();
        for (key, (device, memo)) in groups {
            if let Some(no) = migration_of(&snapshot, &device, &memo)
                && remember(&self.term, no, Memo::Group(memo)).await.is_ok()
            {
                self.groups.lock().remove(&key);
            }
        }
    }
}

/// Returns the migration that moves `device` to the memo's target, or will select it.
fn migration_of(snapshot: &Snapshot, device: &DeviceId, memo: &GroupMemo) -> Option<MigrationNo> {
    let mapping = snapshot.device(device).ok()??;
    if let Some(member) = mapping.member {
        return (member.target == memo.target).then_some(member.migration);
    }
    let topology = snapshot.topology();
    let labels = snapshot.labels(mapping.labels).cloned().unwrap_or_default();
    let mut planned = snapshot.migrations().open().filter(|migration| {
        migration.head.phase == Phase::Planned && migration.spec.is_at_target(topology, memo.target)
    });
    let selecting = planned.find(|migration| matches!(&migration.spec.population, Population::Selected(selector) if selector.matches(topology, device, &mapping, &labels)));
    Some(selecting?.head.no)
}

/// Reminds the operator to restore the groups of a migration that was undone, or of an evacuation whose hub is open again.
pub fn reminder(topology: &Topology, migration: &Migration) -> Option<Risk> {
    let mut groups = Vec::from_iter(migration.groups().filter(|group| !group.undo_command.is_empty()));
    let advice = match migration.head.phase {
        Phase::Cancelling | Phase::Cancelled | Phase::RolledBack => "restore the earlier setting",
        Phase::Completed if migration.spec.is_evacuation() => {
            groups.retain(|group| !names_closed_hub(topology, group));
            "restore the earlier setting once you have moved the members back"
        }
        _ => return None,
    };
    if groups.is_empty() {
        return None;
    }
    let text = format!(
        "if you have pointed {}, {advice}, or other devices move when they register",
        name_groups(groups.iter().map(|group| &group.name))
    );
    let undo_commands = groups.iter().map(|group| group.undo_command.clone()).collect();
    Some(Risk { undo_commands, ..Risk::new(RiskKind::OfGroup, text) })
}

/// Returns the newest migration whose reminder restores a setting that allows `hubs`, and no closed hub.
pub fn restoring_migration(
    snapshot: &Snapshot,
    scope: ScopeNo,
    group: &str,
    hubs: &BTreeSet<HubName>,
) -> Option<MigrationNo> {
    let topology = snapshot.topology();
    let restores = |memo: &GroupMemo| {
        memo.scope == scope
            && memo.name == group
            && !names_closed_hub(topology, memo)
            && hubs.iter().all(|name| earlier_hubs(topology, memo).any(|hub| hub.name == *name))
    };
    let migrations = snapshot
        .migrations()
        .iter()
        .filter(|migration| migration.groups().any(restores) && reminder(topology, migration).is_some());
    migrations.map(|migration| migration.head.no).max()
}

/// A deleted source counts as closed.
fn names_closed_hub(topology: &Topology, memo: &GroupMemo) -> bool {
    topology.hub(memo.source).is_none()
        || earlier_hubs(topology, memo).any(|hub| !topology.accepts_new_devices(hub))
}

/// A memo has these hubs only in its command.
fn earlier_hubs<'t>(topology: &'t Topology, memo: &GroupMemo) -> impl Iterator<Item = &'t Hub> {
    memo.undo_command.split(' ').filter_map(|word| topology.resolve_hub(&HubName::parse(word).ok()?))
}

pub fn name_groups<'n>(names: impl IntoIterator<Item = &'n String>) -> String {
    let names = Vec::from_iter(names.into_iter().map(|name| format!("`{name}`")));
    format!("the enrollment {} {}", if names.len() == 1 { "group" } else { "groups" }, names.join(", "))
}
