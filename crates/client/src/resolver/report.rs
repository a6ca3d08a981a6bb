//! Reports a hub's failure to the cluster.

use berth_proto::error::ApiError;
use berth_proto::v1::report_response::Result as ReportResult;
use berth_proto::v1::{self, DriftClass, HubObservation};
use tokio::time::Instant;

use super::hub::HubFailureKind;
use super::lane::ReadClass;
use super::response::{self, NoHub, ResolveError, Resolved, Source};
use super::rules::ReportOutcome;
use super::{Resolver, problem};
use crate::transport::session::ReadPosition;

impl Resolver {
    /// Reports a hub failure to the cluster, which returns the mapping to use next.
    pub(super) async fn report_failure(
        &self,
        at: &Resolved,
        kind: HubFailureKind,
        deadline: Instant,
    ) -> ReportOutcome {
        let observation =
            if kind == HubFailureKind::NotFound { HubObservation::NotFound } else { HubObservation::Offline };
        let request = v1::ReportRequest {
            device_id: at.device_id.clone(),
            hub: at.hub.clone(),
            epoch: at.epoch,
            observation: observation as i32,
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        let client = self.shared.client.with_deadline(remaining.min(self.shared.client.deadline()));
        // The cluster is unavailable, so skip the report.
        let quorum = self.shared.lane(ReadClass::Quorum);
        if at.source == Source::Dps || quorum.is_silent_for(self.shared.options.patience) {
            return self.invalidate_caches(at, kind);
        }
        let (mut read_at, sent_at) = (client.session.position(), Instant::now());
        // No lookup has asked for a quorum after a weak read. A probe shows whether the report can be answered.
        let is_weak = at.source == Source::Bounded;
        if is_weak {
            self.shared.probe(ReadClass::Quorum);
        }
        let result = tokio::select! {
            result = client.report(request) => result,
            () = quorum.silence(self.shared.options.patience), if is_weak => return self.invalidate_caches(at, kind),
        };
        let outcome = match result {
            Ok(report) => {
                problem::note_answer(&report.problem);
                read_at = report.header.as_ref().map(ReadPosition::from_header);
                decode_report(at, report)
            }
            Err(error) if error.is_outage() => return self.invalidate_caches(at, kind),
            Err(error) => {
                if error.is_access_denied() {
                    tracing::warn!(%error, "cannot report a hub failure");
                }
                let is_unavailable = error.is_unavailable();
                let next = match response::decode_error(&at.device_id, error) {
                    ResolveError::NoHub(no_hub) => Some(Err(no_hub)),
                    ResolveError::Failed(error) => {
                        let reason = error.api_error().map_or("no answer", ApiError::reason);
                        problem::note_failure(&format!(
                            "the directory has not accepted the report ({reason})"
                        ));
                        None
                    }
                };
                ReportOutcome { next, is_unavailable, ..ReportOutcome::default() }
            }
        };
        let read = self.shared.begin_read(sent_at, read_at);
        if let Some(next) = &outcome.next {
            self.shared.cache.record(read, next.as_ref());
        }
        outcome
    }

    /// Handles a failure that cannot be reported. If the hub did not find the device, drops the cached
    /// mapping.
    fn invalidate_caches(&self, at: &Resolved, kind: HubFailureKind) -> ReportOutcome {
        problem::note_failure("the directory is unavailable");
        if kind == HubFailureKind::NotFound && at.source != Source::Linearizable {
            self.shared.cache.invalidate(at);
            self.shared.dps.invalidate(at);
        }
        ReportOutcome { is_unavailable: true, ..ReportOutcome::default() }
    }
}

fn decode_report(at: &Resolved, report: v1::ReportResponse) -> ReportOutcome {
    let is_pending = report.drift() == DriftClass::Pending && !report.other_hub.is_empty();
    let previous_hub = is_pending.then(|| report.other_hub.clone());
    let age = response::age_bound(report.header.as_ref());
    let next = report.result.clone().map(|result| match result {
        ReportResult::Found(found) => {
            Ok(response::decode_found(&at.device_id, found, Source::Linearizable, age))
        }
        ReportResult::Negative(negative) => Err(NoHub::from_proto(&at.device_id, &negative)),
    });
    ReportOutcome { response: next.is_some().then_some(report), next, previous_hub, is_unavailable: false }
}
