//! Finds the effects of a command that neither the command nor its outcome states. The audit log records them.
//!
//! Effects are not replicated state, so changing them needs no feature level.

use berth_core::migration::TrafficStep;
use berth_core::{
    Command, Delta, DiffAction, DiffEntry, FieldChange, MigrationAction, ObjectKind, Outcome, Topology,
    TopologyChange, View,
};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Effects {
    /// The routes that a migration switched or restored, and the source that it cordoned.
    pub topology: Vec<DiffEntry>,
    /// The Traffic Manager step whose progress the command records.
    pub traffic: Option<Box<TrafficStep>>,
    /// Devices that changed their status and kept their hub. The outcome counts them as moved.
    pub status_changes: u32,
}

/// `before` is the state without `delta`.
pub(super) fn find(before: &impl View, command: &Command, outcome: &Outcome, delta: &Delta) -> Effects {
    let mut effects = Effects::default();
    match outcome {
        Outcome::Assigned { moved: true, created: false, .. } | Outcome::BatchAssigned { moved: 1.., .. } => {
            // The counters already show whether a single device has changed its hub.
            let has_moved = delta.devices.len() == 1 && !delta.hub_devices.is_empty();
            for (id, new) in delta.devices.iter().filter(|_| !has_moved) {
                if let Some((old, new)) = before.device(id).zip(new.as_ref()) {
                    effects.status_changes += u32::from(old.hub == new.hub && old.status != new.status);
                }
            }
        }
        Outcome::MigrationStepped { .. } => {
            effects
                .topology
                .extend(delta.topology.iter().filter_map(|change| diff(before.topology(), change)));
        }
        _ => {}
    }
    if let Command::Migration(step) = command
        && let MigrationAction::Traffic(update) = &step.action
        && let Some(migration) = before.migrations().get(step.migration)
    {
        effects.traffic = migration.spec.traffic.get(usize::from(update.step)).cloned().map(Box::new);
    }
    effects
}

/// A migration changes only the stamp of a route, and the state of a hub or stamp.
fn diff(topology: &Topology, change: &TopologyChange) -> Option<DiffEntry> {
    let stamp_name = |no| Some(topology.stamp(no)?.name.to_string());
    let (kind, name, field, before, after) = match change {
        TopologyChange::PutRoute(route) => {
            let before = stamp_name(topology.route(&route.key)?.stamp)?;
            (ObjectKind::Route, route.key.as_str(), "stamp", before, stamp_name(route.stamp)?)
        }
        TopologyChange::PutHub(hub) => {
            let before = topology.hub(hub.no)?.state.to_string();
            (ObjectKind::Hub, hub.name.as_str(), "state", before, hub.state.to_string())
        }
        TopologyChange::PutStamp(stamp) => {
            let before = topology.stamp(stamp.no)?.state.to_string();
            (ObjectKind::Stamp, stamp.name.as_str(), "state", before, stamp.state.to_string())
        }
        _ => return None,
    };
    let fields = vec![FieldChange { field: field.to_owned(), before, after }];
    Some(DiffEntry { kind, name: name.to_owned(), action: DiffAction::Updated, fields })
}
