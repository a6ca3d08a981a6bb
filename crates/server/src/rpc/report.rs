//! What a caller saw at a hub: the epoch rule, the way to the leader, and the answer.

use std::time::Duration;

use berth_core::{DeviceId, Epoch, HubName, Mapping, Rejection};
use berth_proto::convert::{Consistency, absence_message, drift_message, duration_message, known_kind};
use berth_proto::error::ApiError;
use berth_proto::internal as peer;
use berth_proto::v1::report_response::Result as Answer;
use berth_proto::v1::{HubObservation, NegativeKind, ReportFinding, ReportRequest, ReportResponse};
use berth_store::machine::Snapshot;

use super::Api;
use super::lookup::{negative_message, result_of};
use super::names::{self, Named};
use crate::directory::{Fresh, data_loss};
use crate::raft::Role;
use crate::reconcile::{Finding, Found, no_leave};

/// A legal report.
struct Report {
    device: DeviceId,
    hub: HubName,
    epoch: Epoch,
    observation: HubObservation,
}

impl Report {
    fn read(asked: &ReportRequest) -> Result<Self, ApiError> {
        let observation = known_kind("observation", asked.observation)
            .map_err(|problem| ApiError::invalid("observation", problem))?;
        if observation == HubObservation::Unspecified {
            return Err(ApiError::invalid("observation", "is missing; say what was seen at the hub"));
        }
        Ok(Self {
            device: DeviceId::parse(&asked.device_id).map_err(|e| ApiError::invalid("device_id", e))?,
            hub: HubName::parse(&asked.hub).map_err(|e| ApiError::invalid("hub", e))?,
            epoch: Epoch(asked.epoch),
            observation,
        })
    }

    /// What can be said of the report without Azure; `None` where Azure has to be asked.
    fn without_azure(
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
            let told = hub.map_or("no hub", HubName::as_str);
            let problem = format!(
                "`{}` is not the hub of epoch {}, which is {told}; report what was called",
                self.hub, self.epoch
            );
            return Err(ApiError::invalid("hub", problem));
        }
        match self.observation {
            HubObservation::NotFound | HubObservation::Disabled => Ok(None),
            // A device that is not connected is where it is all the same.
            HubObservation::Ok | HubObservation::Offline | HubObservation::Unspecified => {
                Ok(Some(ReportFinding::NothingToCheck))
            }
        }
    }
}

/// A report beside the mapping that it is about.
struct Weighed {
    report: Report,
    mapping: Mapping,
    fresh: Fresh,
    /// What is to be said of it, where Azure need not be asked.
    settled: Option<ReportFinding>,
}

impl Api {
    /// Takes a report of a caller, on any node.
    pub(super) async fn take_report(&self, asked: ReportRequest) -> Result<ReportResponse, ApiError> {
        let weighed = self.weigh(&asked).await?;
        let Weighed { report, mapping, fresh, settled } = &weighed;
        if let Some(finding) = settled {
            return Ok(self.answer_settled(&weighed, *finding));
        }
        if fresh.role == Role::Leader {
            let found = self.reconciler.verify(&report.device, report.epoch).await;
            return self.answer_report(&report.device, report.epoch, found).await;
        }
        match self.reconciler.without_leader(&fresh.snapshot, &report.device, mapping) {
            Some(found) => Ok(self.answer_at(fresh, &report.device, mapping, found)),
            None => {
                // What was read need not be held while the leader is waited for.
                drop(weighed);
                self.reconciler.send_on(asked).await
            }
        }
    }

    /// Takes a report that another node has sent on, and does not send it on again.
    pub(super) async fn take_peers_report(
        &self,
        asked: &ReportRequest,
    ) -> Result<peer::ForwardResponse, ApiError> {
        let weighed = self.weigh(asked).await?;
        let (answer, no_leave) = match weighed.settled {
            Some(finding) => (self.answer_settled(&weighed, finding), None),
            None if weighed.fresh.role == Role::Leader => {
                let Report { device, epoch, .. } = weighed.report;
                let found = self.reconciler.verify(&device, epoch).await;
                let no_leave = no_leave(&found);
                (self.answer_report(&device, epoch, found).await?, no_leave)
            }
            None => return Err(ApiError::NotLeader { leader: None }),
        };
        let answer = Some(peer::forward_response::Answer::Report(answer));
        Ok(peer::ForwardResponse { answer, no_leave })
    }

    async fn weigh(&self, asked: &ReportRequest) -> Result<Weighed, ApiError> {
        let report = Report::read(asked)?;
        let fresh = self.directory.barrier().await?;
        let Some(mapping) = mapping_of(&fresh.snapshot, &report.device)? else {
            return Err(unknown(&report.device));
        };
        let settled = report.without_azure(&fresh.snapshot, &mapping)?;
        Ok(Weighed { report, mapping, fresh, settled })
    }

    fn answer_settled(&self, weighed: &Weighed, finding: ReportFinding) -> ReportResponse {
        let Weighed { report, mapping, fresh, .. } = weighed;
        ReportResponse {
            header: Some(self.header(fresh)),
            result: Some(mapped(&fresh.snapshot, &report.device, mapping)),
            finding: finding as i32,
            ..Default::default()
        }
    }

    async fn answer_report(
        &self,
        device: &DeviceId,
        epoch: Epoch,
        mut found: Found,
    ) -> Result<ReportResponse, ApiError> {
        let fresh = self.directory.read(Consistency::Local).await?;
        let Some(mapping) = mapping_of(&fresh.snapshot, device)? else { return Err(unknown(device)) };
        // The device may have changed after it was verified, and what was found is not about what it is now.
        if mapping.epoch != epoch && found.finding != Finding::Changed {
            found = Found { finding: Finding::Superseded, again_after: Duration::ZERO };
        }
        Ok(self.answer_at(&fresh, device, &mapping, found))
    }

    /// What was found, as an answer read at this revision.
    fn answer_at(&self, fresh: &Fresh, device: &DeviceId, mapping: &Mapping, found: Found) -> ReportResponse {
        let again_after = (!found.again_after.is_zero()).then(|| duration_message(found.again_after));
        let mut answer = ReportResponse {
            header: Some(self.header(fresh)),
            result: Some(mapped(&fresh.snapshot, device, mapping)),
            retry_after: again_after,
            ..ReportResponse::default()
        };
        let (finding, drift) = match found.finding {
            Finding::Confirmed => (ReportFinding::Confirmed, None),
            Finding::Changed => (ReportFinding::Changed, None),
            Finding::Superseded => (ReportFinding::Stale, None),
            Finding::Drift(drift) => (ReportFinding::Drift, Some(drift)),
            Finding::Negative { kind, drift } => {
                let negative = Some((absence_message(kind), found.again_after.max(Duration::from_secs(1))));
                answer.result = Some(Answer::Negative(negative_message(negative, Some(mapping), true)));
                (ReportFinding::Negative, drift)
            }
            Finding::NotVerified { problem, .. } => {
                answer.problem = problem;
                (ReportFinding::NotVerified, None)
            }
        };
        answer.finding = finding as i32;
        if let Some(drift) = drift {
            answer.drift = drift_message(drift.class) as i32;
            answer.other_hub = drift.theirs.hub.map(|hub| hub.to_string()).unwrap_or_default();
        }
        answer
    }
}

/// The error of a device that the directory does not have.
fn unknown(device: &DeviceId) -> ApiError {
    let (kind, remember_for) = names::negative(None).unwrap_or_default();
    ApiError::NoHub { device: device.to_string(), kind, epoch: 0, remember_for }
}

fn mapping_of(snapshot: &Snapshot, device: &DeviceId) -> Result<Option<Mapping>, ApiError> {
    snapshot.device(device).map_err(|damage| data_loss(&damage))
}

/// The mapping as an answer: a hub to call, or why there is none.
fn mapped(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> Answer {
    match names::negative(Some(mapping)) {
        None => Answer::Found(result_of(snapshot, &Named::Device(device.clone()), device.as_str(), mapping)),
        Some((kind, remember_for)) => {
            let negative: Option<(NegativeKind, Duration)> = Some((kind, remember_for));
            Answer::Negative(negative_message(negative, Some(mapping), true))
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_core::reconcile::{Absence, Drift, DriftClass, Side};

    use super::*;
    use crate::reconcile::Cause;
    use crate::run::tests::asking::Asking;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_was_found_of_an_epoch_is_not_said_of_the_next_one() {
        let mut stage = Asking::start().await;
        let (device, then) = (DeviceId::parse("d-1").unwrap(), stage.assign("d-1", 0).await);
        let drift = Drift { class: DriftClass::Pending, ours: Side::default(), theirs: Side::default() };
        let findings = [
            (Finding::Confirmed, ReportFinding::Confirmed),
            (Finding::Drift(drift.clone()), ReportFinding::Drift),
            (Finding::Negative { kind: Absence::Missing, drift: Some(drift) }, ReportFinding::Negative),
            (
                Finding::NotVerified { problem: "no route".to_owned(), cause: Cause::Away },
                ReportFinding::NotVerified,
            ),
        ];
        let found =
            |finding: &Finding| Found { finding: finding.clone(), again_after: Duration::from_secs(5) };
        for (finding, told) in &findings {
            let answer = stage.api().answer_report(&device, then, found(finding)).await.unwrap();
            assert_eq!((answer.finding(), answer.retry_after.is_some()), (*told, true), "{answer:?}");
        }
        // It is moved after that was found, and before it is told.
        let now = stage.assign("d-1", 1).await;
        for (finding, _) in &findings {
            let answer = stage.api().answer_report(&device, then, found(finding)).await.unwrap();
            assert_eq!((answer.finding(), answer.retry_after), (ReportFinding::Stale, None), "{answer:?}");
            assert!(
                answer.problem.is_empty() && answer.other_hub.is_empty() && answer.drift == 0,
                "{answer:?}"
            );
            let Some(Answer::Found(mapped)) = answer.result else { panic!("{answer:?}") };
            assert_eq!((mapped.hub.as_str(), mapped.epoch), ("hub-2.azure-devices.net", now.0));
        }
        // Who changed it knows of the change.
        let changed = Found { finding: Finding::Changed, again_after: Duration::ZERO };
        let answer = stage.api().answer_report(&device, then, changed).await.unwrap();
        assert_eq!(answer.finding(), ReportFinding::Changed);
        stage.stop().await;
    }
}
