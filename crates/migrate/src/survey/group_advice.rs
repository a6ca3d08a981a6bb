//! Finds the groups that the operator must point for a planned move, and the other devices that this redirects.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::hop::Record;
use berth_core::migration::{GroupMemo, Phase};
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{DeviceId, Hub, HubNo, MigrationNo, Scope, counted};
use berth_reconcile::{GroupRow, id_hash};
use futures_util::future::join_all;

use super::group_counts::is_emptied;
use super::group_losses::Pointing;
use super::{Member, MoveSurvey};
use crate::groups::counts::GroupCounts;
use crate::groups::pointing::{Pointer, name_groups};
use crate::member::groups::needs_pointing;

/// The destinations of a group's members. Each has one origin and, if one is known, a member.
type Routes<'s> = BTreeMap<HubNo, (&'s Hub, Option<DeviceId>)>;

impl MoveSurvey<'_> {
    /// Returns the groups that do not name only the destination. If there are any, it also counts their devices.
    pub(super) async fn read_and_count_groups(
        &self,
        destinations: &[&Hub],
    ) -> (Vec<(&Scope, GroupRow)>, GroupCounts) {
        let topology = self.snapshot.topology();
        let is_linked = |scope: &&Scope| {
            scope.has_dps() && destinations.iter().any(|hub| scope.linked_hubs.contains(&hub.no))
        };
        let reads = topology.scopes().filter(is_linked).map(async |scope| {
            let is_wanted =
                |group: &GroupRow| destinations.iter().any(|hub| needs_pointing(topology, group, hub));
            let rows = self
                .term
                .clock
                .timeout_at(self.deadline, self.groups.survey(scope, self.group_search(), is_wanted))
                .await
                .unwrap_or_default();
            Vec::from_iter(rows.into_iter().map(|row| (scope, row)))
        });
        let groups = join_all(reads).await.concat();
        let counts = if groups.is_empty() { GroupCounts::new() } else { self.count_groups().await };
        (groups, counts)
    }

    /// Returns the groups that get a command, and the advice unless no member waits for a change of its group.
    pub(super) fn advise_on_groups<'s>(
        &'s self,
        groups: &'s [(&Scope, GroupRow)],
        group_counts: &GroupCounts,
        members: &[Member<'s>],
    ) -> (Vec<Pointing<'s>>, Option<Risk>) {
        let mut pointings = Vec::new();
        let mut risk = Risk::new(RiskKind::OfGroup, "");
        let mut others = BTreeSet::new();
        let mut shares = Vec::new();
        let mut withheld = None;
        let mut cautions = BTreeSet::new();
        for (scope, group) in groups {
            let mut routes = self.routes_of(scope, group, members, group_counts);
            let Some((destination, (origin, example))) = routes.pop_first() else { continue };
            let Some(destination) = self.snapshot.topology().hub(destination) else { continue };
            if !routes.is_empty() {
                cautions.insert(format!("the devices of the enrollment group `{}` have several destinations, but a group can direct them to only one; move them to one hub, or use the allocation hook", group.name));
            } else if needs_pointing(self.snapshot.topology(), group, destination) {
                let pointer = Pointer::new(self.term, scope, group);
                pointings.push(Pointing { scope, group, destination });
                risk.commands.push(pointer.command(Some(origin), &destination.name));
                withheld = withheld.or_else(|| self.left_twins.withheld(destination.no));
                cautions.extend(pointer.cautions());
                let memo = GroupMemo {
                    scope: scope.no,
                    name: group.name.clone(),
                    source: origin.no,
                    target: destination.no,
                    undo_command: pointer.undo_command(),
                };
                risk.undo_commands.push(self.keep_undo_command(memo, example));
                let redirected = group_counts.iter().filter(|(class, ..)| {
                    class.may_be_in(self.term, scope.no, &group.name)
                        && !class.is_member
                        && class.hub != destination.no
                });
                let count: u64 = redirected.clone().map(|(_, count, _)| count).sum();
                shares.push(format!("{count} of `{}`", group.name));
                others.extend(redirected);
            }
        }
        let mut sentences = Vec::new();
        if !pointings.is_empty() {
            let known: u64 =
                group_counts.iter().filter(|(class, ..)| class.is_member).map(|(_, count, _)| count).sum();
            let count: u64 = others.iter().map(|(_, count, _)| count).sum();
            // Unknown members count as other devices. The sample shows their share.
            let read = Vec::from_iter(members.iter().filter(|member| member.dps_error.is_none()));
            let waiting = read.iter().filter(|member| member.hop.has(RiskKind::OfGroup)).count();
            let hidden = Affected::extrapolate(
                waiting as u64,
                read.len(),
                self.request.population.saturating_sub(known),
            );
            let qualifier = match hidden {
                _ if others.iter().any(|(class, ..)| class.group.is_none()) => "up to ",
                0 => "",
                _ => "about ",
            };
            sentences.push(format!(
                "you must point {} at the destination, or use the allocation hook; pointing redirects the whole group, including disabled devices and {qualifier}{} outside this move",
                name_groups(pointings.iter().map(|pointing| &pointing.group.name)), counted(count.saturating_sub(hidden), "device")
            ));
            if shares.len() > 1 {
                let bound = if qualifier.is_empty() { "" } else { "at most " };
                sentences.push(format!("those are {bound}{}", shares.join(", ")));
            }
        }
        if !risk.commands.is_empty() && self.request.evacuated.is_empty() {
            sentences.push(
                "first pause the messages to its sleeping devices, because Berth cannot hold a pointed group"
                    .to_owned(),
            );
        }
        sentences.extend(cautions);
        // An evacuation must not wait, because its devices have lost their hub.
        if let Some(withheld) = withheld.filter(|_| self.request.evacuated.is_empty()) {
            sentences.push(withheld);
            risk.commands.clear();
            risk.undo_commands.clear();
        }
        (pointings, (!sentences.is_empty()).then(|| Risk { text: sentences.join("; "), ..risk }))
    }

    fn routes_of<'s>(
        &'s self,
        scope: &Scope,
        group: &GroupRow,
        members: &[Member<'s>],
        group_counts: &GroupCounts,
    ) -> Routes<'s> {
        let mut routes = Routes::new();
        for member in members.iter().filter(|member| {
            member.mapping.scope == Some(scope.no) && member.group_to_point.as_ref() == Some(group)
        }) {
            // A device that is at its destination needs no change, unless the group would take it away again.
            if member.hop.record != Record::Destination
                || group.policy.hub_instead_of(&member.destination.name).is_some()
            {
                routes.insert(member.destination.no, (member.origin, Some(member.device.clone())));
            }
        }
        let is_resolved = |member: &&Member<'_>| {
            member.dps_error.is_none()
                && (member.group_to_point.is_some() || !member.hop.has(RiskKind::OfGroup))
        };
        if members.iter().filter(is_resolved).count() as u64 >= self.request.population {
            return routes;
        }
        let is_listed = self.term.group_index.is_complete(scope.no, &group.name);
        let may_have_groups = members.iter().all(|member| member.dps_error.is_some())
            || members.iter().any(|member| member.hop.enrollment.is_group);
        for pair in &self.request.pairs {
            let Some((origin, destination)) = self.hub(&pair.from).zip(self.hub(&pair.to)) else { continue };
            let find = |hash| {
                group_counts.iter().find(|(class, ..)| {
                    class.is_member
                        && class.hub == origin.no
                        && class.scope == Some(scope.no)
                        && class.group == hash
                })
            };
            if let Some((.., example)) = find(Some(id_hash(&group.name))) {
                routes.entry(destination.no).or_insert((origin, Some(example.clone())));
            } else if !is_listed
                && may_have_groups
                && find(None).is_some()
                && is_emptied(origin, group_counts)
                && group.policy.hub_instead_of(&origin.name).is_none()
            {
                routes.entry(destination.no).or_insert((origin, None));
            }
        }
        routes
    }

    /// Returns the command that restores the setting from before the migration. It keeps a new one for that migration.
    fn keep_undo_command(&self, memo: GroupMemo, example: Option<DeviceId>) -> String {
        let migration = self.snapshot.migrations().get(MigrationNo(self.request.migration));
        let mut stored = migration.iter().flat_map(|migration| migration.groups());
        if let Some(stored) = stored.find(|stored| {
            stored.scope == memo.scope && stored.name == memo.name && !stored.undo_command.is_empty()
        }) {
            return stored.undo_command.clone();
        }
        let is_before_start = migration.is_none_or(|migration| {
            matches!(migration.head.phase, Phase::Planned | Phase::Staging | Phase::Staged)
        });
        if let Some(device) = example
            && is_before_start
        {
            self.advised.add(device, memo.clone());
        }
        memo.undo_command
    }
}
