//! Plans a rollback, which is a move with the hubs swapped.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::data_loss;
use berth_core::MigrationNo;
use berth_core::migration::{Rollback, device_digest};
use berth_core::plan::{EnrollmentSample, RollbackEstimate, SampleDevice};
use berth_core::risk::RiskKinds;
use berth_edge::scan_pool;
use berth_migrate::chunk_members;
use berth_proto::convert::{duration_message, pair_message, split_risks};
use berth_proto::error::ApiError;
use berth_proto::{internal as peer, v1};
use berth_store::machine::{RowDamage, Snapshot};
use tokio::time::Instant;

use super::consent::Consent;
use crate::rpc::Api;
use crate::rpc::migration::unknown_migration;

/// A rollback can be urgent, so the sample of a large migration comes from its first chunks.
const SCAN_TIME_MAX: Duration = Duration::from_millis(200);

impl Api {
    pub(crate) async fn rollback_plan(
        &self,
        no: MigrationNo,
        rollback: &Rollback,
        accepts: RiskKinds,
    ) -> Result<v1::PlanRollbackResponse, ApiError> {
        let fresh = self.directory.barrier().await?;
        let migration = fresh.snapshot.migrations().get(no).ok_or_else(|| unknown_migration(no))?;
        let topology = Arc::clone(&fresh.snapshot.meta().topology);
        let mut estimate = RollbackEstimate::new(&topology, migration, rollback);
        let mut unaccepted =
            migration.head.accepted.map_or(RiskKinds::NONE, |kinds| RiskKinds::ALL - kinds - accepts);
        if rollback.at_once {
            unaccepted = unaccepted - RiskKinds::DELAYS;
        }
        let tally = migration.tally();
        let chunks = migration.head.chunks;
        let mut response =
            v1::PlanRollbackResponse { header: Some(self.header(&fresh)), ..Default::default() };

        let sample = scan_pool::run(move || sample_instructed(&fresh.snapshot, no, chunks)).await?;
        let request = peer::SurveyMove {
            pairs: estimate.pairs.iter().map(pair_message).collect(),
            sample: sample.map_err(|damage| data_loss(&damage))?,
            population: tally.instructed(),
            migration: no.0,
            is_urgent: true,
            switches_first: estimate.switch.is_first,
            ..Default::default()
        };
        let inspection = self.inspect(request).await;
        estimate.estimate(&topology, &self.reconciler.quotas.0, inspection.mix());
        let mut assessment = self.assess(inspection, estimate.switch, estimate.advice);
        Consent { unaccepted, is_cut_over: false }.apply(&mut assessment.findings, &assessment.survey);
        response.devices = tally.not_returned();
        response.unreachable = estimate.switch.devices;
        response.takes = assessment.duration_ms.map(|ms| duration_message(Duration::from_millis(ms)));
        (response.risks, response.advice) = split_risks(assessment.findings);
        response.advice.retain(|advice| advice.severity() != v1::RiskSeverity::Note);
        response.warnings =
            response.risks.iter().chain(&response.advice).map(|risk| risk.text.clone()).collect();
        Ok(response)
    }
}

/// Samples the members that may have left their source.
fn sample_instructed(
    snapshot: &Snapshot,
    no: MigrationNo,
    chunks: u32,
) -> Result<Vec<peer::SampledMember>, RowDamage> {
    let started = Instant::now();
    let mut sample = EnrollmentSample::default();
    for chunk in 0..chunks {
        for (device, _, member) in chunk_members(snapshot, no, chunk)? {
            if member.is_instructed && !member.is_retired {
                sample.offer(device_digest(&device), &SampleDevice { ordinal: 0, device });
            }
        }
        if started.elapsed() > SCAN_TIME_MAX {
            break;
        }
    }
    let name = |no| snapshot.topology().hub(no).map(|hub| hub.name.to_string());
    let members = sample.samples().filter_map(|SampleDevice { device, .. }| {
        let member = snapshot.device(device).ok()??.member?;
        Some(peer::SampledMember {
            device_id: device.to_string(),
            from: name(member.target)?,
            to: name(member.source)?,
        })
    });
    Ok(members.collect())
}
