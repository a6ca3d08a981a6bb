//! `DriftService`: summaries of the leader's drift list.

use berth_proto::convert::drift_message;
use berth_proto::v1;
use tonic::{Request, Response, Status};

use super::reconcile::drift_record;
use super::{Api, parse_device_id};

/// The handlers of `DriftService`.
impl Api {
    pub(super) async fn get_drift_summary(
        &self,
        request: Request<v1::GetDriftSummaryRequest>,
    ) -> Result<Response<v1::GetDriftSummaryResponse>, Status> {
        let device = Some(request.get_ref().device_id.as_str()).filter(|id| !id.is_empty());
        let device = device.map(parse_device_id).transpose()?;
        let fresh = self.leader_read().await?;
        let leader = self.leader()?;
        let counts = leader.term.drifts.counts();
        let counts = counts.into_iter().filter(|(_, count)| *count > 0);
        let counts = counts
            .map(|(class, count)| v1::DriftCount { class: drift_message(class).into(), count: count as u64 });
        let mut drifts = Vec::new();
        if let Some(device) = &device {
            let entries = leader.term.drifts.of_device(device);
            drifts.extend(entries.iter().map(|(aspect, entry)| {
                drift_record(&leader.term, fresh.snapshot.topology(), device, *aspect, entry)
            }));
        }
        let header = Some(self.header(&fresh));
        Ok(Response::new(v1::GetDriftSummaryResponse { header, counts: counts.collect(), drifts }))
    }
}
