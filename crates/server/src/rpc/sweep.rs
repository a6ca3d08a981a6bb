//! The sweep methods of `ReconcileService`.

use std::time::Duration;

use berth_proto::convert::{drift_message, duration_message};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::planned_place::Place;
use berth_reconcile::{
    StartSweepError, SweepOptions, SweepPhase, SweepPlan, SweepReport, SweepState, plan_sweep,
};
use berth_store::machine::AzureHold;

use super::Api;
use super::common::WriteContext;
use super::reconcile::{optional_hub, optional_scope, timestamp};

/// Maximum number of hubs and scopes listed in a sweep plan.
const PLAN_ENTRIES_MAX: usize = 1_000;

impl Api {
    pub(super) async fn handle_start_sweep(
        &self,
        actor: String,
        request: &v1::StartSweepRequest,
    ) -> Result<v1::StartSweepResponse, ApiError> {
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        if !request.scope.is_empty() && !request.hub.is_empty() {
            return Err(ApiError::invalid("hub", "cannot be combined with `scope`; set at most one of them"));
        }
        let fresh = self.leader_read().await?;
        let scope = optional_scope(&fresh.snapshot, &request.scope)?;
        let hub = optional_hub(&fresh.snapshot, &request.hub)?;
        berth_edge::audit::note_object(
            "sweep",
            serde_json::json!({ "scope": request.scope, "hub": request.hub }),
        );
        let order = SweepOptions { scope, hub, infers_scopes: true, request_id: write.request_id() };
        let plan = plan_sweep(&self.reconciler.quotas, &fresh.snapshot, &order);
        let duration_ms = SweepPlan::total_ms(plan.iter());
        let calls = plan.iter().map(|entry| entry.pages).sum();
        let sweep = match write.validate_only() {
            true => None,
            false => match self.reconciler.start_sweep(order) {
                Ok(report) => {
                    tracing::info!(
                        who = write.actor(),
                        reason = write.reason(),
                        number = report.number,
                        "sweep requested"
                    );
                    Some(sweep_message(&report))
                }
                Err(StartSweepError::NotLeader) => return Err(self.not_leader()),
                Err(StartSweepError::Running) => return Err(ApiError::SweepRunning),
            },
        };
        Ok(v1::StartSweepResponse {
            header: Some(self.header(&fresh)),
            sweep,
            plan: plan.iter().take(PLAN_ENTRIES_MAX).map(plan_entry_message).collect(),
            calls,
            takes: Some(duration_message(Duration::from_millis(duration_ms))),
        })
    }

    /// Updates `sweep` with its current progress, if it is still the latest sweep.
    pub(super) fn refresh_sweep(&self, sweep: &mut v1::Sweep) {
        if let Some(report) = self.reconciler.latest_sweep().filter(|report| report.number == sweep.number) {
            *sweep = sweep_message(&report);
        }
    }

    pub(super) async fn handle_cancel_sweep(
        &self,
        actor: String,
        request: &v1::CancelSweepRequest,
    ) -> Result<v1::CancelSweepResponse, ApiError> {
        let write = WriteContext::parse(actor, "", &request.reason, false)?;
        let fresh = self.leader_read().await?;
        let number = (request.number != 0).then_some(request.number);
        let Ok(report) = self.reconciler.cancel_sweep(number) else { return Err(self.not_leader()) };
        tracing::info!(who = write.actor(), reason = write.reason(), number, "sweep cancelled");
        let sweep = report.as_ref().map(sweep_message);
        Ok(v1::CancelSweepResponse { header: Some(self.header(&fresh)), sweep })
    }

    pub(super) async fn handle_resume_azure_writes(
        &self,
        actor: String,
        request: &v1::ResumeAzureWritesRequest,
    ) -> Result<v1::ResumeAzureWritesResponse, ApiError> {
        let write = WriteContext::parse(actor, "", &request.reason, false)?;
        let fresh = self.leader_read().await?;
        let hold = fresh.snapshot.meta().azure_hold;
        match hold {
            None => {}
            Some(AzureHold::UntilSweep) => {
                self.reconciler.release_hold(write.actor(), write.reason()).await?
            }
            Some(hold @ AzureHold::Permanent) => {
                let problem =
                    format!("{hold}; to manage Azure, restore the original backup without that flag");
                return Err(ApiError::invalid("cluster", problem));
            }
        }
        Ok(v1::ResumeAzureWritesResponse { header: Some(self.header(&fresh)), was_on_hold: hold.is_some() })
    }

    pub(super) async fn handle_get_sweep(&self) -> Result<v1::GetSweepResponse, ApiError> {
        let fresh = self.leader_read().await?;
        let sweep = self.reconciler.latest_sweep().as_ref().map(sweep_message);
        Ok(v1::GetSweepResponse { header: Some(self.header(&fresh)), sweep })
    }
}

fn plan_entry_message(plan: &SweepPlan) -> v1::PlannedPlace {
    let place = if plan.is_hub() { Place::Hub(plan.name.clone()) } else { Place::Scope(plan.name.clone()) };
    v1::PlannedPlace {
        place: Some(place),
        devices: plan.devices,
        calls: plan.pages,
        takes: Some(duration_message(Duration::from_millis(plan.duration_ms()))),
    }
}

fn sweep_message(report: &SweepReport) -> v1::Sweep {
    let state = match report.state {
        SweepState::Running => v1::SweepState::Running,
        SweepState::Completed => v1::SweepState::Completed,
        SweepState::Incomplete => v1::SweepState::Incomplete,
        SweepState::Interrupted => v1::SweepState::Interrupted,
        SweepState::Cancelled => v1::SweepState::Cancelled,
    };
    let phase = match report.phase {
        SweepPhase::Listing => v1::SweepPhase::Listing,
        SweepPhase::Walking => v1::SweepPhase::Walking,
        SweepPhase::Rechecking => v1::SweepPhase::Rechecking,
        SweepPhase::Ended => v1::SweepPhase::Unspecified,
    };
    let found = report
        .found
        .iter()
        .map(|(class, count)| v1::DriftCount { class: drift_message(*class) as i32, count: *count });
    v1::Sweep {
        number: report.number,
        state: state as i32,
        phase: phase as i32,
        began: Some(timestamp(report.started_ms)),
        ended: report.ended_ms.map(timestamp),
        scope: report.scope.as_ref().map(ToString::to_string).unwrap_or_default(),
        hub: report.hub.as_ref().map(ToString::to_string).unwrap_or_default(),
        pages: report.pages,
        pages_expected: report.pages_expected,
        rows: report.rows,
        odd_rows: report.malformed_rows,
        walked: report.walked,
        waiting: report.waiting,
        verified: report.verified,
        found: found.collect(),
        repaired: report.repaired,
        adopted: report.adopted,
        released: report.released,
        unverified: report.unverified,
        enforced: report.enforced,
        distrusted_listings: report.distrusted,
        problems: report.problems.clone(),
        left: report.remaining_ms().map(|ms| duration_message(Duration::from_millis(ms))),
    }
}
