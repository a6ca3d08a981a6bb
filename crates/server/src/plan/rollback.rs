//! Plans a rollback, which is a move with the hubs swapped.

use std::sync::Arc;
use std::time::Duration;

use berth_consensus::directory::data_loss;
use berth_core::MigrationNo;
use berth_core::migration::Rollback;
use berth_core::plan::RollbackEstimate;
use berth_core::risk::RiskKinds;
use berth_edge::scan_pool;
use berth_migrate::sample_members;
use berth_proto::convert::{duration_message, pair_message, split_risks};
use berth_proto::error::ApiError;
use berth_proto::{internal as peer, v1};

use super::consent::Consent;
use crate::rpc::Api;
use crate::rpc::migration::unknown_migration;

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
        let mut response =
            v1::PlanRollbackResponse { header: Some(self.header(&fresh)), ..Default::default() };

        let sample = scan_pool::run(move || sample_members(&fresh.snapshot, no, true)).await?;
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
