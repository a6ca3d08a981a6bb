//! Warnings about changes that leave Azure unchanged, and the `az` commands that complete them.

use berth_io::{az, shell};
use berth_proto::v1;

pub const STATUS_WARNING: &str = "Azure is unchanged, and the next lookup or sweep restores the status of the device's \
    identity; to revoke a device, run `berth device revoke ID --reason TEXT`";

pub const REMOVAL_WARNING: &str = "Azure is unchanged, and the next sweep adds back each device that DPS still has; to \
    retire a device, first delete its enrollment, its registration and its identity; to bar one, run `berth device revoke ID --reason TEXT` instead";

/// Returns advice if a revoked device has an enabled identity.
pub fn for_revoked(record: &v1::DriftRecord) -> Option<String> {
    for_copy(record).or_else(|| for_open_identity(record))
}

fn for_open_identity(record: &v1::DriftRecord) -> Option<String> {
    let hub = &record.theirs.as_ref()?.hub;
    let is_revoked = record.ours.as_ref()?.status() == v1::MappingStatus::Disabled;
    if record.class() != v1::DriftClass::Disabled || !is_revoked || hub.is_empty() {
        return None;
    }
    Some(format!(
        "`{}` is disabled, but {hub} may still admit it; repeat its revocation with `berth device revoke --reason TEXT {}`",
        record.device_id,
        shell::operand(&record.device_id),
    ))
}

fn for_copy(record: &v1::DriftRecord) -> Option<String> {
    let ours = record.ours.as_ref()?;
    let copy = record.theirs.as_ref()?;
    let is_revoked = ours.status() == v1::MappingStatus::Disabled;
    if !record.second_identity || !is_revoked || copy.status() != v1::MappingStatus::Assigned {
        return None;
    }
    Some(format!(
        "`{}` is disabled, but its copy on {} may have the same keys and still admit it; `berth device revoke --reason TEXT {}` disables it if it has; \
         otherwise disable the copy, which can also detach a nested IoT Edge device from its parent: {}",
        record.device_id,
        copy.hub,
        shell::operand(&record.device_id),
        az::disable_identity(&copy.hub, &record.device_id),
    ))
}
