//! Counts the directory's devices by enrollment group and hub.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use berth_core::{DeviceId, Hub, HubNo, Mapping, MigrationNo, ScopeNo, Status};
use berth_reconcile::{Term, fold_devices};

use super::MoveSurvey;

/// Devices that a change of a group treats alike.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Class {
    pub(super) scope: Option<ScopeNo>,
    /// The hash of the group's name, if a listing has shown it.
    pub(super) group: Option<u64>,
    pub(super) hub: HubNo,
    /// The devices are known to be in the move.
    pub(super) is_member: bool,
    /// A move of the whole hub would take the devices.
    is_free: bool,
}

/// The size of each class, with one of its devices.
pub(super) type Census = Vec<(Class, u64, DeviceId)>;

struct Counter {
    term: Arc<Term>,
    migration: MigrationNo,
    sample: BTreeSet<String>,
    classes: BTreeMap<Class, (u64, DeviceId)>,
}

impl Counter {
    fn add(&mut self, id: &str, mapping: &Mapping) {
        let Ok(device) = DeviceId::parse(id) else { return };
        let Some(hub) = mapping.hub else { return };

        let registration = mapping.scope.zip(mapping.registration.resolve(&device));
        let class = Class {
            scope: mapping.scope,
            group: registration.and_then(|(scope, id)| self.term.group_index.group_of(scope, &id)),
            hub,
            is_member: mapping.member.is_some_and(|member| member.migration == self.migration)
                || self.sample.contains(id),
            is_free: mapping.member.is_none() && mapping.status == Status::Assigned,
        };
        self.classes.entry(class).or_insert((0, device)).0 += 1;
    }
}

impl MoveSurvey<'_> {
    /// A plan knows its members if they are staged, sampled, or all devices of a hub.
    pub(super) async fn take_census(&self) -> Census {
        let counter = Counter {
            term: Arc::clone(self.term),
            migration: MigrationNo(self.request.migration),
            sample: self.request.sample.iter().map(|member| member.device_id.clone()).collect(),
            classes: BTreeMap::new(),
        };
        let classes = fold_devices(&self.snapshot, counter, Counter::add)
            .await
            .map(|counter| counter.classes)
            .unwrap_or_default();
        let mut census =
            Vec::from_iter(classes.into_iter().map(|(class, (count, example))| (class, count, example)));
        for origin in self.hubs(self.request.pairs.iter().map(|pair| &pair.from)) {
            let moved: u64 = self
                .request
                .pairs
                .iter()
                .filter(|pair| pair.from == origin.name.as_str())
                .map(|pair| pair.devices)
                .sum();
            let count = |is_counted: fn(&Class) -> bool| -> u64 {
                census
                    .iter()
                    .filter(|(class, ..)| class.hub == origin.no && is_counted(class))
                    .map(|(_, count, _)| count)
                    .sum()
            };
            let takes_all = moved >= count(|_| true);
            let takes_free = moved >= count(|class| class.is_member || class.is_free);
            for (class, ..) in census.iter_mut().filter(|(class, ..)| class.hub == origin.no) {
                class.is_member |= takes_all || (takes_free && class.is_free);
            }
        }
        census
    }
}

/// Returns true if the move takes all devices that it can take from `hub`.
pub(super) fn is_emptied(hub: &Hub, census: &Census) -> bool {
    census.iter().all(|(class, ..)| class.hub != hub.no || class.is_member || !class.is_free)
}
