//! Mappings and the results of changing them.

use std::collections::BTreeMap;

use berth_io::shell;
use berth_proto::v1;

use crate::azure_advice::{REMOVAL_WARNING, STATUS_WARNING};
use crate::common::{CapacityWarning, Header};
use crate::format::{each, millis, text, time};
use crate::names::{Name, describe_member_phase};

impl Move {
    pub fn describe_phase(&self) -> &'static str {
        describe_member_phase(self.phase.number(), self.returning)
    }
}

documents! {
    /// A device's directory entry.
    Mapping(mapping: &v1::Mapping) {
        device_id: String = mapping.device_id.clone(),
        hub: Option<String> = text(&mapping.hub),
        stamp: Option<String> = text(&mapping.stamp),
        status: Name<v1::MappingStatus> = Name::new(mapping.status),
        /// Fencing token. It rises with each change of hub or status.
        epoch: u64 = mapping.epoch,
        revision: u64 = mapping.revision,
        origin: Name<v1::Origin> = Name::new(mapping.origin),
        evidence: Option<Evidence> = mapping.evidence.as_ref().map(Evidence::new),
        labels: BTreeMap<String, String> = mapping.labels.clone(),
        /// DPS ID scope.
        scope: Option<String> = text(&mapping.scope),
        registration_id: Option<String> = text(&mapping.registration_id),
        r#move: Option<Move> = mapping.r#move.as_ref().map(Move::new),
    }

    /// A mapping and the revision at which it was read.
    Device(mapping: &v1::Mapping, header: &Option<v1::ResponseHeader>) {
        #[serde(flatten)]
        mapping: Mapping = Mapping::new(mapping),
        header: Option<Header> = Header::of(header),
    }

    /// Source and time of the evidence for a mapping's hub.
    Evidence(evidence: &v1::Evidence) {
        source: Name<v1::EvidenceSource> = Name::new(evidence.source),
        time: Option<String> = time(evidence.time),
    }

    /// A device's move within a migration.
    Move(active: &v1::Move) {
        migration: String = active.migration.clone(),
        from: String = active.from.clone(),
        to: String = active.to.clone(),
        phase: Name<v1::MemberPhase> = Name::new(active.phase),
        /// Suggested delay before the next lookup.
        retry_after_ms: Option<u64> = active.retry_after.as_ref().map(millis),
        /// True during a rollback.
        returning: bool = active.returning,
    }

    /// The result of creating or changing a device.
    Assigned(device_id: &str, dry_run: bool, response: &v1::AssignResponse) {
        device_id: String = device_id.to_owned(),
        epoch: u64 = response.epoch,
        created: bool = response.created,
        /// True if the hub or status changed.
        moved: bool = response.moved,
        dry_run: bool = dry_run,
        warnings: Vec<CapacityWarning> = each(&response.warnings, CapacityWarning::new),
        /// The migration that the device left because of this write.
        left_migration: Option<String> = text(&response.left_migration),
        /// Set if the device has a scope and its hub changed, because DPS does not follow.
        mapping_only: Option<MappingOnly> =
            response.mapping_only.as_ref().map(|change| MappingOnly::new(device_id, dry_run, response.epoch, change)),
        /// Set if the write sets the status of a device that has a scope, because Azure's status prevails.
        azure_warning: Option<&'static str> = response.azure_prevails.then_some(STATUS_WARNING),
        header: Option<Header> = Header::of(&response.header),
    }

    /// A change of hub that DPS does not follow.
    MappingOnly(device_id: &str, dry_run: bool, epoch: u64, change: &v1::MappingOnlyMove) {
        from: String = change.from.clone(),
        to: String = change.to.clone(),
        warning: String = format!(
            "DPS is not updated; unless `{device_id}` is already registered at \
             {}, it stays on {} and calls to it fail",
            change.to, change.from
        ),
        /// A shell command that really moves the device.
        command: String = move_command(device_id, dry_run, epoch, change),
    }

    /// The result of removing a device.
    Removed(device_id: &str, dry_run: bool, response: &v1::RemoveResponse) {
        device_id: String = device_id.to_owned(),
        /// The mapping's last epoch.
        epoch: u64 = response.epoch,
        /// The migration that the device left.
        left_migration: Option<String> = text(&response.left_migration),
        /// Set if the device had a scope, because a sweep adds it again while DPS has it.
        azure_warning: Option<&'static str> = response.azure_prevails.then_some(REMOVAL_WARNING),
        dry_run: bool = dry_run,
        header: Option<Header> = Header::of(&response.header),
    }
}

/// A migration rejects a device that already maps to its target, so the command first reverses the write.
fn move_command(device_id: &str, dry_run: bool, epoch: u64, change: &v1::MappingOnlyMove) -> String {
    let v1::MappingOnlyMove { from, to, from_closed } = change;
    let id = shell::operand(device_id);
    let create = format!("berth migrate create --to hub:{to} --automatic {id}");
    match (dry_run, from_closed) {
        (true, _) => create,
        (false, false) => {
            format!("berth device move --to {from} --if-epoch {epoch} --mapping-only {id} && {create}")
        }
        (false, true) => format!("berth reconcile device {id}; berth reconcile resolve --enforce {id}"),
    }
}

/// Describes what leaving a migration means. `subject` names or counts the devices.
pub fn departure_warning(subject: &str, migration: &str, dry_run: bool) -> String {
    match dry_run {
        true => format!("{subject} would leave {migration}, and would no longer move or roll back with it"),
        false => format!("{subject} left {migration}, and will no longer move or roll back with it"),
    }
}
