//! Draws the sample of an existing migration, for the plan of its rollback and for its own survey.

use std::time::Duration;

use berth_core::migration::device_digest;
use berth_core::plan::{EnrollmentSample, SampleDevice};
use berth_core::{DeviceId, MigrationNo};
use berth_proto::internal as peer;
use berth_store::machine::{RowDamage, Snapshot};
use tokio::time::Instant;

use crate::members::chunk_members;

/// A rollback can be urgent, so the sample of a large migration comes from its first chunks.
const SCAN_TIME_MAX: Duration = Duration::from_millis(200);

/// Samples the members of a migration. For a rollback, those are the members that may have left their source.
pub fn sample_members(
    snapshot: &Snapshot,
    no: MigrationNo,
    is_rollback: bool,
) -> Result<Vec<peer::SampledMember>, RowDamage> {
    let started = Instant::now();
    let mut sample = EnrollmentSample::default();
    for chunk in 0..snapshot.migrations().get(no).map_or(0, |migration| migration.head.chunks) {
        for (device, _, member) in chunk_members(snapshot, no, chunk)? {
            if !member.is_retired && (member.is_instructed || !is_rollback) {
                sample.offer(device_digest(&device), &SampleDevice { ordinal: 0, device });
            }
        }
        if started.elapsed() > SCAN_TIME_MAX {
            break;
        }
    }
    let members = sample.samples().filter_map(|sampled| describe(snapshot, &sampled.device, is_rollback));
    Ok(members.collect())
}

pub(super) fn describe(
    snapshot: &Snapshot,
    device: &DeviceId,
    is_rollback: bool,
) -> Option<peer::SampledMember> {
    let name = |no| snapshot.topology().hub(no).map(|hub| hub.name.to_string());
    let member = snapshot.device(device).ok()??.member?;
    let (from, to) =
        if is_rollback { (member.target, member.source) } else { (member.source, member.target) };
    Some(peer::SampledMember { device_id: device.to_string(), from: name(from)?, to: name(to)? })
}
