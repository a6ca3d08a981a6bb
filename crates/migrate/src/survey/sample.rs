//! Draws the sample of an existing migration, for the plan of its rollback and for a new leader.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_core::migration::{Migration, device_digest};
use berth_core::plan::{EnrollmentSample, SampleDevice};
use berth_core::{DeviceId, MigrationNo};
use berth_proto::{internal as peer, v1};
use berth_store::machine::{RowDamage, Snapshot};
use tokio::time::Instant;

use super::MoveSurvey;
use crate::members::chunk_members;
use crate::moves::Moves;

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

fn describe(snapshot: &Snapshot, device: &DeviceId, is_rollback: bool) -> Option<peer::SampledMember> {
    let name = |no| snapshot.topology().hub(no).map(|hub| hub.name.to_string());
    let member = snapshot.device(device).ok()??.member?;
    let (from, to) =
        if is_rollback { (member.target, member.source) } else { (member.source, member.target) };
    Some(peer::SampledMember { device_id: device.to_string(), from: name(from)?, to: name(to)? })
}

impl Moves {
    /// Repeats the plan of a migration that an earlier leader has planned. Its findings withhold a group's command.
    pub(crate) async fn resample(&self, snapshot: &Snapshot, migration: &Migration) {
        let no = migration.head.no;
        let is_rollback = migration.head.phase.is_undone();
        let snapshot = snapshot.clone();
        let scan = berth_edge::scan_pool::run(move || sample_members(&snapshot, no, is_rollback));
        let Ok(Ok(sample)) = scan.await else { return };
        if !self.survey_sample(no, sample).await {
            self.holds.set_resampled(no);
        }
    }

    /// Reads members again in which a plan has found a risk.
    ///
    /// The worker checks only released waves, and those wait for the group's command. A queue that has since been
    /// emptied in a later wave would withhold that command for ever.
    pub(crate) async fn recheck(&self, snapshot: &Snapshot, migration: &Migration, devices: &[DeviceId]) {
        let is_rollback = migration.head.phase.is_undone();
        let sample = devices.iter().filter_map(|device| describe(snapshot, device, is_rollback));
        self.survey_sample(migration.head.no, sample.collect()).await;
    }

    /// Returns true if it has missed the modules.
    async fn survey_sample(&self, no: MigrationNo, sample: Vec<peer::SampledMember>) -> bool {
        let hubs = BTreeSet::from_iter(sample.iter().map(|member| (member.from.clone(), member.to.clone())));
        let request = peer::SurveyMove {
            pairs: hubs.into_iter().map(|(from, to)| v1::PlannedPair { from, to, devices: 1 }).collect(),
            population: sample.len() as u64,
            sample,
            migration: no.0,
            ..Default::default()
        };
        let survey = MoveSurvey::new(self, request);
        survey.run().await;
        survey.lacks_modules.into_inner()
    }
}
