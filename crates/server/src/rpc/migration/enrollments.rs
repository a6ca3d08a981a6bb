//! Samples enrollments to find conflicts in a plan that only DPS knows about. The leader reads the
//! enrollments.

use std::collections::BTreeMap;

use berth_core::plan::{EnrollmentSample, PLAN_ENROLLMENTS_MAX, PLAN_SAMPLES_MAX, SampleDevice};
use berth_proto::error::ApiError;
use berth_proto::{internal as peer, v1};
use berth_reconcile::EnrollmentObstacle;

use crate::rpc::{Api, parse_device_id};

impl Api {
    /// Reads the enrollments of up to `limit` sampled members, and adds the findings to `plan`.
    pub(super) async fn add_enrollments(
        &self,
        sampled: &EnrollmentSample,
        limit: u32,
        plan: &mut v1::MigrationPlan,
    ) {
        let limit = usize::try_from(limit).unwrap_or(usize::MAX);
        // Keep the sampling order, so that the sample stays uniform if a timeout cuts it short.
        let device_ids: Vec<String> =
            sampled.samples().take(limit).map(|sample| sample.device.to_string()).collect();
        if device_ids.is_empty() {
            return;
        }
        let samples: BTreeMap<String, &SampleDevice> =
            device_ids.iter().cloned().zip(sampled.samples()).collect();
        let request = peer::ReadEnrollments { device_ids, hubs: Vec::new() };
        let response = self.enrollments_from_leader(request).await;
        // The plan is still useful without enrollments.
        let response = response.unwrap_or_else(|error| peer::EnrollmentsRead {
            trouble: error.to_string(),
            ..Default::default()
        });
        plan.conflicts.extend(conflicts(&response, sampled.population, &samples));
        plan.warnings.extend(policy_warning(&response.read));
        let queued: Vec<u64> = response.read.iter().filter_map(|enrollment| enrollment.messages).collect();
        let messages = queued.iter().fold(0, |sum: u64, messages| sum.saturating_add(*messages));
        plan.enrollments = Some(v1::PlannedEnrollments {
            members: sampled.population,
            read: u32::try_from(response.read.len()).unwrap_or(u32::MAX),
            trouble: response.trouble,
            hubs_read: u32::try_from(queued.len()).unwrap_or(u32::MAX),
            messages: extrapolate(messages, queued.len() as u64, sampled.population),
        });
    }

    /// Asks the leader to learn missing registration IDs. The plan proceeds if that fails.
    pub(super) async fn learn_registrations(&self) {
        let _ = self.enrollments_from_leader(peer::ReadEnrollments::default()).await;
    }

    pub(super) async fn enrollments_from_leader(
        &self,
        request: peer::ReadEnrollments,
    ) -> Result<peer::EnrollmentsRead, ApiError> {
        if self.reconciler.leading_term().is_some() {
            return self.read_enrollments(&request).await;
        }
        let call = Some(peer::forward_request::Call::ReadEnrollments(request));
        match self.reconciler.forward(peer::ForwardRequest { call }).await?.answer {
            Some(peer::forward_response::Answer::EnrollmentsRead(response)) => Ok(response),
            _ => Err(ApiError::NoQuorum { cause: "unexpected response from the leader".to_owned() }),
        }
    }

    /// Reads enrollments, on the leader. A request without devices or hubs only learns registration IDs.
    pub(in crate::rpc) async fn read_enrollments(
        &self,
        request: &peer::ReadEnrollments,
    ) -> Result<peer::EnrollmentsRead, ApiError> {
        if request.device_ids.len() > PLAN_ENROLLMENTS_MAX {
            let problem = format!("more than {PLAN_ENROLLMENTS_MAX} devices");
            return Err(ApiError::invalid("device_ids", problem));
        }
        if !request.hubs.is_empty() {
            return Ok(self.probe_hubs(&request.hubs).await);
        }
        if request.device_ids.is_empty() {
            self.reconciler.learn_registrations().await;
        }
        let devices: Result<Vec<_>, _> = request.device_ids.iter().map(|id| parse_device_id(id)).collect();
        let result = self.reconciler.sample_enrollments(devices?).await;
        let read = result.enrollments.into_iter().map(|enrollment| peer::EnrollmentRead {
            device_id: enrollment.device.to_string(),
            against: enrollment.obstacle.map_or(v1::PlanConflictClass::Unspecified, conflict_class) as i32,
            messages: enrollment.messages,
            lacks_policy: enrollment.lacks_policy,
        });
        Ok(peer::EnrollmentsRead {
            read: read.collect(),
            trouble: result.error.unwrap_or_default(),
            ..Default::default()
        })
    }
}

fn policy_warning(sample: &[peer::EnrollmentRead]) -> Option<String> {
    let count = sample.iter().filter(|enrollment| enrollment.lacks_policy).count();
    (count > 0).then(|| {
        format!(
            "{count} of {} sampled enrollments have no reprovisioning policy, so devices with SDKs from before \
             September 2018 would stay on their hub; Berth sets \"reprovision and migrate data\" on the enrollments \
             that it rewrites; set a policy yourself on those that use a webhook",
            sample.len()
        )
    })
}

fn conflict_class(conflict: EnrollmentObstacle) -> v1::PlanConflictClass {
    match conflict {
        EnrollmentObstacle::KeepsHub => v1::PlanConflictClass::KeepsHub,
        EnrollmentObstacle::GroupWithoutHook => v1::PlanConflictClass::OfGroup,
        EnrollmentObstacle::OtherWebhook => v1::PlanConflictClass::OtherWebhook,
        EnrollmentObstacle::Disabled => v1::PlanConflictClass::EnrollmentDisabled,
    }
}

/// Groups the conflicts by class and extrapolates their counts to all members.
fn conflicts(
    response: &peer::EnrollmentsRead,
    members: u64,
    samples: &BTreeMap<String, &SampleDevice>,
) -> Vec<v1::PlanConflict> {
    let mut by_class: BTreeMap<i32, Vec<v1::PlannedDevice>> = BTreeMap::new();
    let conflicting =
        response.read.iter().filter(|enrollment| enrollment.against() != v1::PlanConflictClass::Unspecified);
    for enrollment in conflicting {
        let ordinal = samples.get(&enrollment.device_id).map_or(0, |sample| sample.ordinal);
        let device = v1::PlannedDevice { ordinal, device_id: enrollment.device_id.clone() };
        by_class.entry(enrollment.against).or_default().push(device);
    }
    let sample_size = response.read.len() as u64;
    let conflict = |(class, mut samples): (i32, Vec<v1::PlannedDevice>)| {
        let found = samples.len() as u64;
        samples.sort_by_key(|device| device.ordinal);
        samples.truncate(PLAN_SAMPLES_MAX);
        v1::PlanConflict {
            class,
            devices: extrapolate(found, sample_size, members),
            excludes: false,
            samples,
            found: u32::try_from(found).unwrap_or(u32::MAX),
        }
    };
    by_class.into_iter().map(conflict).collect()
}

/// Scales a count from the sample to all members, rounding to the nearest integer.
fn extrapolate(found: u64, sample_size: u64, members: u64) -> u64 {
    let (found, sample_size, members) =
        (u128::from(found), u128::from(sample_size.max(1)), u128::from(members));
    u64::try_from((found * members + sample_size / 2) / sample_size).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extrapolation_rounds_to_nearest() {
        for (found, sample_size, members, expected) in
            [(0, 50, 1_000, 0), (3, 50, 1_000, 60), (7, 7, 7, 7), (1, 3, 100, 33), (0, 0, 9, 0)]
        {
            assert_eq!(extrapolate(found, sample_size, members), expected);
        }
    }
}
