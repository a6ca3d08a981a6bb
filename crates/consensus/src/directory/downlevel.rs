//! Keeps proposals compatible with older nodes until the feature level rises.

use std::borrow::Cow;

use berth_core::migration::LEVEL_6_NEEDED;
use berth_core::{
    Command, DeviceId, ItemRejection, MigrationAction, ObjectKind, ObjectPatch, Precondition, Rejection,
    TopologyEdit, levels,
};
use berth_store::machine::Snapshot;

/// Adapts `command` to the cluster's feature level, or rejects it before it reaches the log.
///
/// At level 1, `decide` matches hub names exactly, and older nodes cannot decode a label merge or a device ID
/// that contains `;`.
pub(super) fn adapt(snapshot: &Snapshot, command: &mut Command) -> Result<(), Rejection> {
    if let Command::Migration(step) = command
        && matches!(
            step.action,
            MigrationAction::Return(_) | MigrationAction::SetNudge(_) | MigrationAction::Trial(_)
        )
        && snapshot.cluster().is_none_or(|cluster| cluster.feature_level < levels::RETURNS)
    {
        return Err(Rejection::BadMigration {
            name: step.migration.to_string(),
            problem: LEVEL_6_NEEDED.to_owned(),
        });
    }
    if let Command::ClearScope(request) = command
        && snapshot.cluster().is_none_or(|cluster| cluster.feature_level < levels::CLEAR_SCOPE)
    {
        let problem =
            "removing a scope needs feature level 10; retry ten minutes after the last node is upgraded";
        return Err(Rejection::Invalid {
            kind: ObjectKind::Device,
            name: request.device.to_string(),
            problem: problem.to_owned(),
        });
    }
    if let Command::CreateMigration(spec) = command
        && spec.is_source_lost
        && snapshot.cluster().is_none_or(|cluster| cluster.feature_level < levels::LOST_SOURCE)
    {
        let problem = "a lost source needs feature level 5; upgrade all nodes and wait ten minutes";
        return Err(Rejection::BadMigration { name: spec.name.clone(), problem: problem.to_owned() });
    }
    if snapshot.cluster().is_none_or(|cluster| cluster.feature_level < levels::HISTORY) {
        check_level_4(command)?;
    }
    if let Command::Topology(edit) = command
        && snapshot.cluster().is_none_or(|cluster| cluster.feature_level < levels::ROUTING)
    {
        check_no_routing(edit)?;
    }
    if let Command::BatchAssign(batch) = command
        && snapshot.cluster().is_none_or(|cluster| cluster.feature_level < levels::PROVENANCE)
    {
        // Older nodes cannot decode a provenance.
        batch.iter_mut().for_each(|assign| assign.provenance = None);
    }
    if snapshot.cluster().is_some_and(|cluster| cluster.feature_level >= levels::HOST_ALIASES) {
        return Ok(());
    }
    if let Cow::Owned(canonical) = snapshot.topology().canonical_command(command) {
        *command = canonical;
    }
    let assigns = match command {
        Command::Assign(assign) => std::slice::from_mut(assign),
        Command::BatchAssign(batch) => batch.as_mut_slice(),
        _ => &mut [],
    };
    for assign in assigns.iter_mut().filter(|assign| assign.merge_labels) {
        (assign.labels, assign.merge_labels) = (None, false);
    }
    match command {
        Command::Assign(assign) => check_id(&assign.device),
        Command::Remove(remove) => check_id(&remove.device),
        Command::BatchAssign(batch) => check_batch(batch.iter().map(|assign| &assign.device)),
        Command::Migration(step) => match &step.action {
            MigrationAction::Stage(chunk) => check_batch(chunk.members.iter().map(|(device, _)| device)),
            MigrationAction::UpdateMembers(update) => {
                check_batch(update.members.iter().map(|(device, _)| device))
            }
            _ => Ok(()),
        },
        Command::Learn(learn) => Err(Rejection::Invalid {
            kind: ObjectKind::Scope,
            name: learn.scope.to_string(),
            problem: "cannot store learned registration IDs below feature level 2".to_owned(),
        }),
        Command::Topology(_)
        | Command::CreateMigration(_)
        | Command::BatchRemove(_)
        | Command::ClearScope(_) => Ok(()),
    }
}

/// Rejects the writes that nodes below level 5 cannot decode.
fn check_level_4(command: &Command) -> Result<(), Rejection> {
    let refuse = |device: &DeviceId, feature: &str| {
        let problem =
            format!("{feature} needs feature level 5; retry ten minutes after the last node is upgraded");
        Err(Rejection::Invalid { kind: ObjectKind::Device, name: device.to_string(), problem })
    };
    let check = |device: &DeviceId, precondition| match precondition {
        Precondition::UnchangedSince(_) => refuse(device, "`unchanged_since`"),
        _ => Ok(()),
    };
    match command {
        Command::Assign(assign) => check(&assign.device, assign.precondition),
        Command::BatchAssign(batch) => {
            batch.iter().try_for_each(|assign| check(&assign.device, assign.precondition))
        }
        Command::Remove(remove) => check(&remove.device, remove.precondition),
        Command::BatchRemove(batch) => {
            batch.iter().try_for_each(|remove| refuse(&remove.device, "a batch removal"))
        }
        _ => Ok(()),
    }
}

/// Rejects routing endpoints, because every node ignores them below level 4.
fn check_no_routing(edit: &TopologyEdit) -> Result<(), Rejection> {
    for (_, patch) in &edit.patches {
        if let ObjectPatch::Hub(hub) = patch
            && hub.routing.as_ref().is_some_and(|routing| !routing.is_empty())
        {
            let problem =
                "routing endpoints need feature level 4; retry ten minutes after the last node is upgraded";
            return Err(Rejection::Invalid {
                kind: ObjectKind::Hub,
                name: hub.name.to_string(),
                problem: problem.to_owned(),
            });
        }
    }
    Ok(())
}

fn check_id(device: &DeviceId) -> Result<(), Rejection> {
    if !device.as_str().contains(';') {
        return Ok(());
    }
    let problem =
        "contains ';', which needs feature level 2; retry ten minutes after the last node is upgraded";
    Err(Rejection::Invalid {
        kind: ObjectKind::Device,
        name: device.to_string(),
        problem: problem.to_owned(),
    })
}

fn check_batch<'a>(devices: impl Iterator<Item = &'a DeviceId>) -> Result<(), Rejection> {
    let items: Vec<_> = (0..)
        .zip(devices)
        .filter_map(|(index, device)| Some(ItemRejection { index, rejection: check_id(device).err()? }))
        .collect();
    if items.is_empty() { Ok(()) } else { Err(Rejection::Batch { items }) }
}
