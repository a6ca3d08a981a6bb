//! What only the provisioning service knows of the members of a plan, by some of their enrollments. The leader reads them.

use std::collections::BTreeMap;

use berth_core::migration::{Drawn, PLAN_ENROLLMENTS_MAX, PLAN_SAMPLES_MAX, Sample};
use berth_proto::error::ApiError;
use berth_proto::{internal as peer, v1};

use crate::reconcile::Against;
use crate::rpc::{Api, device_of};

impl Api {
    /// Reads enrollments of up to so many of the members that were drawn, and puts into the plan what they say.
    pub(super) async fn add_enrollments(&self, drawn: &Drawn, most: u32, plan: &mut v1::MigrationPlan) {
        let most = usize::try_from(most).unwrap_or(usize::MAX);
        // In the order in which they were drawn: where time is up, those that were read are drawn evenly, too.
        let device_ids: Vec<String> =
            drawn.samples().take(most).map(|sample| sample.device.to_string()).collect();
        if device_ids.is_empty() {
            return;
        }
        let samples: BTreeMap<String, &Sample> = device_ids.iter().cloned().zip(drawn.samples()).collect();
        let asked = peer::ReadEnrollments { device_ids };
        let read = self.enrollments(asked).await;
        // The rest of the plan is worth having all the same.
        let read = read
            .unwrap_or_else(|error| peer::EnrollmentsRead { read: Vec::new(), trouble: error.to_string() });
        plan.conflicts.extend(conflicts(&read, drawn.of, &samples));
        plan.warnings.extend(policy_warning(&read.read));
        let waiting: Vec<u64> = read.read.iter().filter_map(|one| one.messages).collect();
        let messages = waiting.iter().fold(0, |sum: u64, messages| sum.saturating_add(*messages));
        plan.enrollments = Some(v1::PlannedEnrollments {
            members: drawn.of,
            read: u32::try_from(read.read.len()).unwrap_or(u32::MAX),
            trouble: read.trouble,
            hubs_read: u32::try_from(waiting.len()).unwrap_or(u32::MAX),
            messages: in_proportion(messages, waiting.len() as u64, drawn.of),
        });
    }

    /// Asks the leader to learn missing registration IDs. The plan proceeds if that fails.
    pub(super) async fn learn_registrations(&self) {
        let _ = self.enrollments(peer::ReadEnrollments::default()).await;
    }

    async fn enrollments(&self, asked: peer::ReadEnrollments) -> Result<peer::EnrollmentsRead, ApiError> {
        if self.reconciler.leading_term().is_some() {
            return self.read_enrollments(&asked).await;
        }
        let call = Some(peer::forward_request::Call::ReadEnrollments(asked));
        match self.reconciler.forward(peer::ForwardRequest { call }).await?.answer {
            Some(peer::forward_response::Answer::EnrollmentsRead(read)) => Ok(read),
            _ => Err(ApiError::NoQuorum { cause: "the leader gave no answer to the call".to_owned() }),
        }
    }

    /// Reads enrollments, on the leader. A request without devices only learns registration IDs.
    pub(in crate::rpc) async fn read_enrollments(
        &self,
        asked: &peer::ReadEnrollments,
    ) -> Result<peer::EnrollmentsRead, ApiError> {
        if asked.device_ids.len() > PLAN_ENROLLMENTS_MAX {
            let problem = format!("more than {PLAN_ENROLLMENTS_MAX} devices");
            return Err(ApiError::invalid("device_ids", problem));
        }
        if asked.device_ids.is_empty() {
            self.reconciler.learn_registrations().await;
        }
        let devices: Result<Vec<_>, _> = asked.device_ids.iter().map(|id| device_of(id)).collect();
        let levers = self.reconciler.levers(devices?).await;
        let read = levers.read.into_iter().map(|read| peer::EnrollmentRead {
            device_id: read.device.to_string(),
            against: read.against.map_or(v1::PlanConflictClass::Unspecified, class_of) as i32,
            messages: read.messages,
            lacks_policy: read.lacks_policy,
        });
        Ok(peer::EnrollmentsRead { read: read.collect(), trouble: levers.trouble.unwrap_or_default() })
    }
}

fn policy_warning(sample: &[peer::EnrollmentRead]) -> Option<String> {
    let count = sample.iter().filter(|read| read.lacks_policy).count();
    (count > 0).then(|| {
        format!(
            "{count} of {} sampled enrollments have no reprovisioning policy, so devices with SDKs from before \
             September 2018 would stay on their hub; Berth sets \"reprovision and migrate data\" on the enrollments \
             that it rewrites; set a policy yourself on those that use a webhook",
            sample.len()
        )
    })
}

fn class_of(against: Against) -> v1::PlanConflictClass {
    match against {
        Against::KeepsHub => v1::PlanConflictClass::KeepsHub,
        Against::OfGroup => v1::PlanConflictClass::OfGroup,
        Against::OtherWebhook => v1::PlanConflictClass::OtherWebhook,
    }
}

/// What was found, by class, and how many of all members have it in proportion.
fn conflicts(
    read: &peer::EnrollmentsRead,
    members: u64,
    samples: &BTreeMap<String, &Sample>,
) -> Vec<v1::PlanConflict> {
    let mut by_class: BTreeMap<i32, Vec<v1::PlannedDevice>> = BTreeMap::new();
    let told = read.read.iter().filter(|one| one.against() != v1::PlanConflictClass::Unspecified);
    for one in told {
        let ordinal = samples.get(&one.device_id).map_or(0, |sample| sample.ordinal);
        let device = v1::PlannedDevice { ordinal, device_id: one.device_id.clone() };
        by_class.entry(one.against).or_default().push(device);
    }
    let all = read.read.len() as u64;
    let conflict = |(class, mut samples): (i32, Vec<v1::PlannedDevice>)| {
        let found = samples.len() as u64;
        samples.sort_by_key(|device| device.ordinal);
        samples.truncate(PLAN_SAMPLES_MAX);
        v1::PlanConflict {
            class,
            devices: in_proportion(found, all, members),
            excludes: false,
            samples,
            found: u32::try_from(found).unwrap_or(u32::MAX),
        }
    };
    by_class.into_iter().map(conflict).collect()
}

/// How many of all members have what so many of those have that were looked at, to the nearest.
fn in_proportion(found: u64, looked_at: u64, members: u64) -> u64 {
    let (found, looked_at, members) = (u128::from(found), u128::from(looked_at.max(1)), u128::from(members));
    u64::try_from((found * members + looked_at / 2) / looked_at).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_found_is_reckoned_up_to_all_members() {
        for (found, looked_at, members, of_all) in
            [(0, 50, 1_000, 0), (3, 50, 1_000, 60), (7, 7, 7, 7), (1, 3, 100, 33), (0, 0, 9, 0)]
        {
            assert_eq!(in_proportion(found, looked_at, members), of_all);
        }
    }
}
