//! Describes directory commands. The matches are exhaustive, so a new command needs a description.

use std::collections::BTreeMap;

use berth_core::disconnect::Trial;
use berth_core::migration::Rollback;
use berth_core::migration::TrafficStep;
use berth_core::secret::redact;
use berth_core::{
    Assign, Command, DeviceId, DiffEntry, HubName, MemberEvent, MigrationAction, MigrationNo, Outcome,
    StageChunk, Status, TopologyEdit,
};
use berth_proto::convert::{labels_message, migration_name};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::migration::{describe_endpoint, describe_nudge, describe_spec, describe_traffic_update};

/// A change and the objects that it affects.
pub(super) struct Subject<'a> {
    pub(super) action: &'static str,
    pub(super) object: String,
    pub(super) details: Value,
    pub(super) devices: Vec<DeviceGroup<'a>>,
}

/// Devices that a command treats alike.
#[derive(Serialize)]
pub(super) struct DeviceGroup<'a> {
    #[serde(flatten)]
    destination: Destination<'a>,
    ids: Vec<&'a str>,
}

#[derive(Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
struct Destination<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    hub: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    wave: Option<u64>,
}

impl<'a> Subject<'a> {
    pub(super) fn new(action: &'static str, object: String, details: Value) -> Self {
        Self { action, object, details, devices: Vec::new() }
    }

    fn with_devices(self, devices: impl IntoIterator<Item = (Destination<'a>, &'a DeviceId)>) -> Self {
        let mut groups = BTreeMap::<_, Vec<_>>::new();
        for (destination, device) in devices {
            groups.entry(destination).or_default().push(device.as_str());
        }
        let devices = groups.into_iter().map(|(destination, ids)| DeviceGroup { destination, ids }).collect();
        Self { devices, ..self }
    }
}

/// The effects of an accepted command that neither the command nor its outcome states.
#[derive(Debug)]
pub struct CommandEffects {
    /// The objects that a migration changed.
    pub topology: Vec<DiffEntry>,
    /// The Traffic Manager step whose progress the command records.
    pub traffic: Option<Box<TrafficStep>>,
    /// Devices that changed their status and kept their hub.
    pub status_changes: u32,
}

pub(super) fn describe<'a>(
    command: &'a Command,
    outcome: Option<&Outcome>,
    effects: Option<&CommandEffects>,
) -> Subject<'a> {
    let mut subject = describe_command(command);
    if let Some(Outcome::MigrationStepped { migration, .. }) = outcome {
        subject.object = migration_name(*migration);
    }
    // A retry has only an outcome, which counts a status change as a move.
    let names_status = subject.devices.iter().any(|group| group.destination.status.is_some());
    let status_changes = effects.map(|effects| effects.status_changes).or((!names_status).then_some(0));
    if let Value::Object(details) = &mut subject.details {
        for part in
            [effects.map(describe_effects), outcome.map(|outcome| describe_outcome(outcome, status_changes))]
        {
            if let Some(Value::Object(fields)) = part {
                details.extend(fields);
            }
        }
        details.retain(|_, value| !value.is_null());
    }
    subject
}

fn describe_command(command: &Command) -> Subject<'_> {
    match command {
        Command::Assign(assign) => {
            let details = json!({
                "hub": assign.hub.as_ref().map(HubName::as_str),
                "labels": assign.labels.as_ref().map(labels_message),
                "scope": assign.scope.as_ref().map(ToString::to_string),
                "registration_id": assign.registration.as_ref().map(ToString::to_string),
            });
            Subject::new("device.assign", format!("devices/{}", assign.device), details)
                .with_devices([assignment(assign)])
        }
        Command::BatchAssign(assigns) => {
            Subject::new("device.assign", "devices".to_owned(), json!({ "count": assigns.len() }))
                .with_devices(assigns.iter().map(assignment))
        }
        Command::Remove(remove) => {
            Subject::new("device.remove", format!("devices/{}", remove.device), json!({}))
                .with_devices([(Destination::default(), &remove.device)])
        }
        Command::BatchRemove(batch) => {
            Subject::new("device.remove", "devices".to_owned(), json!({ "count": batch.len() }))
                .with_devices(batch.iter().map(|remove| (Destination::default(), &remove.device)))
        }
        Command::ClearScope(request) => {
            Subject::new("device.clear_scope", format!("devices/{}", request.device), json!({}))
        }
        Command::SetMark(request) => {
            let details = json!({ "marked": request.mark.is_some_and(|mark| !mark.is_dismissed) });
            Subject::new("device.mark", format!("devices/{}", request.device), details)
        }
        Command::Learn(learn) => Subject::new(
            "device.learn",
            format!("scopes/{}", learn.scope),
            json!({ "count": learn.devices.len() }),
        ),
        Command::Topology(edit) => Subject::new("topology.edit", edited_object(edit), json!({})),
        Command::CreateMigration(spec) => {
            Subject::new("migration.create", "migrations".to_owned(), describe_spec(spec))
        }
        Command::Migration(step) => describe_action(step.migration, &step.action),
    }
}

fn assignment(assign: &Assign) -> (Destination<'_>, &DeviceId) {
    let (hub, status) = (assign.hub.as_ref().map(HubName::as_str), assign.status.map(status_name));
    (Destination { hub, status, wave: None }, &assign.device)
}

pub(super) fn status_name(status: Status) -> &'static str {
    match status {
        Status::Unassigned => "UNASSIGNED",
        Status::Enrolling => "ENROLLING",
        Status::Assigned => "ASSIGNED",
        Status::Disabled => "DISABLED",
        Status::Failed => "FAILED",
    }
}

fn edited_object(edit: &TopologyEdit) -> String {
    let object = match (edit.patches.as_slice(), edit.deletes.as_slice(), edit.prune) {
        ([(_, patch)], [], false) => patch.object(),
        ([], [(_, object)], false) => object.clone(),
        _ => return "topology".to_owned(),
    };
    format!("{}s/{}", object.kind(), redact(object.name()))
}

fn describe_action<'a>(no: MigrationNo, action: &'a MigrationAction) -> Subject<'a> {
    let subject = |action, details| Subject::<'a>::new(action, migration_name(no), details);
    match action {
        MigrationAction::Accepting(kinds, action) => {
            let mut subject = describe_action(no, action);
            subject.details["accept"] = json!(kinds.names());
            subject
        }
        MigrationAction::Stage(StageChunk { chunk, source, target, members }) => {
            let hub = Some(target.as_str());
            subject("migration.stage", json!({ "source": source.as_str(), "chunk": chunk.0 })).with_devices(
                members.iter().map(|(device, wave)| {
                    (Destination { hub, status: None, wave: Some(wave.0.into()) }, device)
                }),
            )
        }
        MigrationAction::UpdateMembers(update) => {
            // The other events do not move a device.
            let moves = matches!(update.event, MemberEvent::Arrived | MemberEvent::Returned);
            let members = update.members.iter().take_while(|_| moves);
            subject("migration.update_members", json!({ "event": variant_name(update.event) }))
                .with_devices(members.map(|(device, _)| (Destination::default(), device)))
        }
        MigrationAction::BeginStaging => subject("migration.begin_staging", json!({})),
        MigrationAction::Seal => subject("migration.seal", json!({})),
        MigrationAction::Start { accepts_no_lever } => {
            subject("migration.start", json!({ "wave": 0, "accept_no_lever": accepts_no_lever }))
        }
        MigrationAction::Release(wave) => subject("migration.release", json!({ "wave": wave.0 })),
        MigrationAction::Pause => subject("migration.pause", json!({})),
        MigrationAction::Resume => subject("migration.resume", json!({})),
        MigrationAction::Cancel => subject("migration.cancel", json!({})),
        MigrationAction::RollBack { at_once } => {
            subject("migration.roll_back", json!({ "at_once": at_once }))
        }
        MigrationAction::Settle => subject("migration.settle", json!({})),
        MigrationAction::Complete { stragglers_max } => {
            subject("migration.complete", json!({ "stragglers": stragglers_max }))
        }
        MigrationAction::Finalize { chunk, leaves_stragglers } => {
            subject("migration.finalize", json!({ "chunk": chunk.0, "leaves_stragglers": leaves_stragglers }))
        }
        MigrationAction::Finish => subject("migration.finish", json!({})),
        MigrationAction::Forget => subject("migration.forget", json!({})),
        MigrationAction::Traffic(update) => subject("migration.traffic", describe_traffic_update(update)),
        MigrationAction::MarkTwins(marks) => subject(
            "migration.mark_twins",
            json!({ "fate": format!("{:?}", marks.fate), "devices": marks.devices.len() }),
        ),
        MigrationAction::Remember(_) => subject("migration.remember", json!({})),
        MigrationAction::RecordUnreadable(hubs) => {
            subject("migration.record_unreadable", json!({ "hubs": hubs.len() }))
        }
        MigrationAction::Remark => subject("migration.remark", json!({})),
        MigrationAction::Return(Rollback { at_once, follows, nudge }) => {
            let details =
                json!({ "at_once": at_once, "follow": follows, "nudge": describe_nudge(nudge.as_ref()) });
            subject("migration.roll_back", details)
        }
        MigrationAction::SetNudge(nudge) => {
            subject("migration.nudge", json!({ "nudge": describe_nudge(nudge.as_ref()) }))
        }
        MigrationAction::Trial(Trial::Running { device, .. }) => {
            subject("migration.trial", json!({ "device": device.as_str() }))
        }
        MigrationAction::Trial(trial) => {
            subject("migration.trial", json!({ "passed": *trial == Trial::Passed }))
        }
    }
}

fn describe_effects(CommandEffects { topology, traffic, status_changes: _ }: &CommandEffects) -> Value {
    let diff = (!topology.is_empty()).then(|| topology.iter().map(describe_diff).collect::<Value>());
    traffic
        .as_deref()
        .map_or_else(|| json!({ "diff": diff }), |step| json!({ "traffic": [describe_endpoint(step)] }))
}

fn describe_outcome(outcome: &Outcome, status_changes: Option<u32>) -> Value {
    let hub_changes = |moved: u32| status_changes.map(|changes| moved.saturating_sub(changes));
    match outcome {
        // Counts instead of booleans give these fields one type in all lines, which log indexes require.
        Outcome::Assigned { epoch, created, moved, .. } => {
            let moved = hub_changes(u32::from(*moved && !*created));
            json!({ "epoch": epoch.0, "created": u8::from(*created), "moved": moved, "status_changed": status_changes })
        }
        Outcome::BatchAssigned { created, moved, touched, unchanged, .. } => {
            json!({
                "created": created,
                "moved": hub_changes(*moved),
                "status_changed": status_changes,
                "touched": touched,
                "unchanged": unchanged,
            })
        }
        // A batch has no epoch.
        Outcome::Removed { epoch, .. } => json!({ "epoch": (epoch.0 > 0).then_some(epoch.0) }),
        Outcome::TopologyEdited { diff, .. } => {
            json!({ "diff": diff.iter().map(describe_diff).collect::<Value>() })
        }
        Outcome::MigrationStepped { phase, members, skipped, .. } => {
            json!({ "phase": phase.to_string(), "members": members, "skipped": skipped })
        }
    }
}

fn describe_diff(entry: &DiffEntry) -> Value {
    let fields = entry.fields.iter();
    let fields: Map<_, _> = fields
        .map(|change| (change.field.clone(), json!({ "from": change.before, "to": change.after })))
        .collect();
    json!({ "object": format!("{}s/{}", entry.kind, redact(&entry.name)), "change": variant_name(entry.action), "fields": fields })
}

fn variant_name(variant: impl std::fmt::Debug) -> String {
    format!("{variant:?}").to_uppercase()
}
