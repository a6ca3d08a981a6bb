//! Handles a client's report about a device at a hub. Any node checks the epoch. If the report contradicts
//! the current mapping, the leader verifies it with Azure.

mod answer;

use std::time::Duration;

use berth_consensus::directory::FreshSnapshot;
use berth_consensus::raft::Role;
use berth_core::{DeviceId, Epoch, HubName, Mapping, Rejection};
use berth_edge::audit::AuditedCall;
use berth_edge::failure_log::FailedCall;
use berth_proto::convert::{Consistency, parse_enum};
use berth_proto::error::ApiError;
use berth_proto::internal as peer;
use berth_proto::v1::report_response::Result as ReportResult;
use berth_proto::v1::{HubObservation, NegativeKind, ReportFinding, ReportRequest, ReportResponse};
use berth_reconcile::{Finding, Verification, exhausted_scope_hint, report_rank};
use berth_store::machine::Snapshot;

use super::Api;
use super::lookup::{lookup_result, negative_message};
use super::names::{self, DeviceKey, find_mapping};

/// A validated report.
struct DeviceReport {
    device: DeviceId,
    hub: HubName,
    epoch: Epoch,
    observation: HubObservation,
}

impl DeviceReport {
    fn parse(request: &ReportRequest) -> Result<Self, ApiError> {
        let observation = parse_enum("observation", request.observation)
            .map_err(|problem| ApiError::invalid("observation", problem))?;
        if observation == HubObservation::Unspecified {
            return Err(ApiError::invalid("observation", "is missing; specify what the hub returned"));
        }
        Ok(Self {
            device: DeviceId::parse(&request.device_id).map_err(|e| ApiError::invalid("device_id", e))?,
            hub: HubName::parse(&request.hub).map_err(|e| ApiError::invalid("hub", e))?,
            epoch: Epoch(request.epoch),
            observation,
        })
    }

    /// Returns the finding if the directory alone determines it, or `None` if Azure must be queried.
    fn local_finding(
        &self,
        snapshot: &Snapshot,
        mapping: &Mapping,
    ) -> Result<Option<ReportFinding>, ApiError> {
        if self.epoch > mapping.epoch {
            let (expected, actual) = (self.epoch, mapping.epoch);
            let device = self.device.to_string();
            return Err(Rejection::EpochMismatch { device, expected, actual }.into());
        }
        if self.epoch < mapping.epoch {
            return Ok(Some(ReportFinding::Stale));
        }
        let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no)).map(|hub| &hub.name);
        if !hub.is_some_and(|hub| hub.same_hub(&self.hub)) {
            let expected = hub.map_or("no hub", HubName::as_str);
            let problem = format!(
                "`{}` is not the hub of epoch {}, which is {expected}; report the hub that you called",
                self.hub, self.epoch
            );
            return Err(ApiError::invalid("hub", problem));
        }
        match self.observation {
            HubObservation::NotFound | HubObservation::Disabled => Ok(None),
            // An offline device is nearly always asleep at its hub, so the caller waits for no check.
            HubObservation::Ok | HubObservation::Offline | HubObservation::Unspecified => {
                Ok(Some(ReportFinding::NothingToCheck))
            }
        }
    }
}

/// A report and the current mapping of its device.
struct CheckedReport {
    report: DeviceReport,
    mapping: Mapping,
    fresh: FreshSnapshot,
    /// Set if no Azure query is needed.
    local_finding: Option<ReportFinding>,
}

impl CheckedReport {
    fn is_offline_at_mapped_hub(&self) -> bool {
        self.report.observation == HubObservation::Offline && self.report.epoch == self.mapping.epoch
    }
}

impl Api {
    /// Handles a client's report on any node.
    pub(super) async fn handle_report(&self, request: ReportRequest) -> Result<ReportResponse, ApiError> {
        let checked = self.check_report(&request).await?;
        let CheckedReport { report, mapping, fresh, local_finding } = &checked;
        if let Some(finding) = local_finding {
            if checked.is_offline_at_mapped_hub() {
                if fresh.role == Role::Leader {
                    self.reconciler.check_offline(&fresh.snapshot, &report.device, mapping);
                } else {
                    self.reconciler.forward_offline(&fresh.snapshot, &report.device, mapping, request);
                }
            }
            return Ok(self.local_report_response(&checked, *finding));
        }
        if fresh.role == Role::Leader {
            let verification = self.reconciler.verify(&report.device, report.epoch, report.observation).await;
            return self.verified_report_response(&report.device, report.epoch, verification).await;
        }
        match self.reconciler.answer_on_follower(&fresh.snapshot, &report.device, mapping) {
            Some(verification) => Ok(self.report_response(fresh, &report.device, mapping, verification)),
            None => {
                let priority = report_rank(&fresh.snapshot, mapping);
                // Release the snapshot before waiting for the leader.
                drop(checked);
                self.reconciler.forward_report(request, priority).await
            }
        }
    }

    /// Handles a report from a peer. Never forwards it again.
    pub(super) async fn handle_forwarded_report(
        &self,
        request: &ReportRequest,
    ) -> Result<peer::ForwardResponse, ApiError> {
        let checked = self.check_report(request).await?;
        if checked.is_offline_at_mapped_hub() {
            self.reconciler.check_offline(&checked.fresh.snapshot, &checked.report.device, &checked.mapping);
        }
        let (response, no_leave) = match checked.local_finding {
            Some(finding) => (self.local_report_response(&checked, finding), None),
            None if checked.fresh.role == Role::Leader => {
                let DeviceReport { device, epoch, observation, .. } = checked.report;
                let verification = self.reconciler.verify(&device, epoch, observation).await;
                let no_leave = exhausted_scope_hint(&verification);
                (self.verified_report_response(&device, epoch, verification).await?, no_leave)
            }
            None => return Err(ApiError::NotLeader { leader: None }),
        };
        let response = Some(peer::forward_response::Answer::Report(response));
        Ok(peer::ForwardResponse { answer: response, no_leave })
    }

    async fn check_report(&self, request: &ReportRequest) -> Result<CheckedReport, ApiError> {
        let report = DeviceReport::parse(request)?;
        let fresh = self.directory.barrier().await?;
        let Some(mapping) = find_mapping(&fresh.snapshot, &report.device)? else {
            return Err(unknown_device(&report.device));
        };
        let local_finding = report.local_finding(&fresh.snapshot, &mapping)?;
        Ok(CheckedReport { report, mapping, fresh, local_finding })
    }

    fn local_report_response(&self, checked: &CheckedReport, finding: ReportFinding) -> ReportResponse {
        let CheckedReport { report, mapping, fresh, .. } = checked;
        ReportResponse {
            header: Some(self.header(fresh)),
            result: Some(mapping_result(&fresh.snapshot, &report.device, mapping)),
            finding: finding as i32,
            ..Default::default()
        }
    }

    async fn verified_report_response(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        mut verification: Verification,
    ) -> Result<ReportResponse, ApiError> {
        let fresh = self.directory.read(Consistency::Local).await?;
        let Some(mapping) = find_mapping(&fresh.snapshot, device)? else {
            return Err(unknown_device(device));
        };
        // The finding is obsolete if another write changed the device after the verification.
        if mapping.epoch != epoch && verification.finding != Finding::Changed {
            verification = Verification::new(Finding::Superseded, 0);
        }
        Ok(self.report_response(&fresh, device, &mapping, verification))
    }

    fn report_response(
        &self,
        fresh: &FreshSnapshot,
        device: &DeviceId,
        mapping: &Mapping,
        verification: Verification,
    ) -> ReportResponse {
        let now = self.directory.now();
        if let Some((kind, cause)) = verification.failed_read()
            && !answer::is_late_evacuee(&fresh.snapshot, mapping, now)
        {
            let hub =
                mapping.hub.and_then(|no| fresh.snapshot.topology().hub(no)).map(|hub| hub.name.as_str());
            let trace = AuditedCall::current().and_then(|call| call.origin().trace);
            let line =
                FailedCall { kind, cause, device: Some(device.as_str()), hub, tracking_id: None, trace };
            line.log(&self.failed_reports, "cannot check a report");
        }
        let mut response = answer::encode(&fresh.snapshot, mapping, verification, now);
        response.header = Some(self.header(fresh));
        response.result.get_or_insert_with(|| mapping_result(&fresh.snapshot, device, mapping));
        response
    }
}

fn unknown_device(device: &DeviceId) -> ApiError {
    let (kind, remember_for) = names::negative(None).unwrap_or_default();
    ApiError::NoHub { device: device.to_string(), kind, epoch: 0, remember_for }
}

/// Returns the device's hub, or the reason that it has none.
fn mapping_result(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> ReportResult {
    match names::negative(Some(mapping)) {
        None => ReportResult::Found(lookup_result(
            snapshot,
            &DeviceKey::Device(device.clone()),
            device.as_str(),
            mapping,
        )),
        Some((kind, remember_for)) => {
            let negative: Option<(NegativeKind, Duration)> = Some((kind, remember_for));
            ReportResult::Negative(negative_message(negative, Some(mapping), true))
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_core::reconcile::{Drift, DriftClass, DriftSide, NoHubReason};
    use berth_reconcile::FailureCause;

    use super::*;
    use crate::run::tests::azure_waiters::HangingAzureBed;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn finding_for_old_epoch_is_reported_as_stale() {
        let mut bed = HangingAzureBed::start().await;
        let (device, old_epoch) = (DeviceId::parse("d-1").unwrap(), bed.assign("d-1", 0).await);
        let drift =
            Drift { class: DriftClass::Pending, ours: DriftSide::default(), theirs: DriftSide::default() };
        let findings = [
            (Finding::Confirmed, ReportFinding::Confirmed),
            (Finding::Drift(drift.clone()), ReportFinding::Drift),
            (Finding::Negative { kind: NoHubReason::Disabled, drift: Some(drift) }, ReportFinding::Negative),
            (
                Finding::NotVerified { problem: "no route".to_owned(), cause: FailureCause::Unavailable },
                ReportFinding::NotVerified,
            ),
        ];
        let verification = |finding: &Finding| Verification::new(finding.clone(), 5_000);
        for (finding, expected) in &findings {
            let response =
                bed.api().verified_report_response(&device, old_epoch, verification(finding)).await.unwrap();
            assert_eq!(
                (response.finding(), response.retry_after.is_some()),
                (*expected, true),
                "{response:?}"
            );
        }
        // The device moves between the verification and the response.
        let new_epoch = bed.assign("d-1", 1).await;
        for (finding, _) in &findings {
            let response =
                bed.api().verified_report_response(&device, old_epoch, verification(finding)).await.unwrap();
            assert_eq!(
                (response.finding(), response.retry_after),
                (ReportFinding::Stale, None),
                "{response:?}"
            );
            assert!(
                response.problem.is_empty() && response.other_hub.is_empty() && response.drift == 0,
                "{response:?}"
            );
            let Some(ReportResult::Found(result)) = response.result else { panic!("{response:?}") };
            assert_eq!((result.hub.as_str(), result.epoch), ("hub-2.azure-devices.net", new_epoch.0));
        }
        // `Changed` is kept, because the verification itself raised the epoch.
        let changed = Verification::new(Finding::Changed, 0);
        let response = bed.api().verified_report_response(&device, old_epoch, changed).await.unwrap();
        assert_eq!(response.finding(), ReportFinding::Changed);
        bed.stop().await;
    }
}
