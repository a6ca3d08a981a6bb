//! `berth device revoke` leaves no known way in. `evacuations::revocations` has the cases with a lost hub.

mod enrollments;
mod lists;
mod rights;
mod scopes;

use berth_azure::IfMatch;
use berth_azure::dps::{self, Attestation, IndividualEnrollment, ProvisioningStatus};

use crate::bed::{AzureBed, device};

const STOLEN: &str = "unit-000000";

impl AzureBed {
    async fn revoke_ids(&self, arguments: &str) -> (u8, String) {
        self.try_berth_in_time(&format!("device revoke --reason stolen {arguments}")).await
    }

    /// Revokes [`STOLEN`], and returns the output.
    async fn revoke_with_code(&self, expected: u8) -> String {
        let (code, output) = self.revoke_ids(STOLEN).await;
        assert_eq!(code, expected, "{output}");
        output
    }
}

/// Enrolls a unit that registers as [`STOLEN`] at `hub`.
async fn enroll(dps: &dps::Service, id: &str, hub: &str) {
    enroll_with(dps, id, hub, Attestation::symmetric_made_by_dps()).await;
}

async fn enroll_with(dps: &dps::Service, id: &str, hub: &str, attestation: Attestation) {
    let enrollment = IndividualEnrollment {
        device_id: Some(device(STOLEN)),
        iot_hubs: Some(vec![hub.parse().unwrap()]),
        ..IndividualEnrollment::new(id.parse().unwrap(), attestation)
    };
    dps.put_enrollment(&enrollment, &IfMatch::Absent).await.unwrap();
}

/// Returns `None` if DPS has no such enrollment.
async fn is_disabled(dps: &dps::Service, id: &str) -> Option<bool> {
    let enrollment = dps.enrollment(&id.parse().unwrap()).await.ok()?;
    Some(enrollment.provisioning_status == Some(ProvisioningStatus::Disabled))
}
