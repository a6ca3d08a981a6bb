//! Several scopes know the device's ID, or could.

use berth_emulator::Command;

use super::{STOLEN, enroll, enroll_with, is_disabled};
use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, HUBS, SECOND_DPS, SECOND_SCOPE};

/// A hub that only the second scope links.
const C: &str = HUBS[2];

impl AzureBed {
    async fn with_two_scopes() -> Self {
        let bed = Self::with_individuals(1).await;
        bed.add_second_scope().await;
        bed
    }

    /// Registers a device with the same ID and other keys in the second scope.
    async fn seed_namesake(&self, hub: &str) {
        self.run(Command::Seed {
            dps: SECOND_DPS.to_owned(),
            hub: hub.to_owned(),
            prefix: "unit-".to_owned(),
            registration_prefix: None,
            first: 0,
            count: 1,
        })
        .await;
    }

    async fn separate_second_scope(&self) {
        self.berth(&format!("scope update {SECOND_SCOPE} --linked-hub {C} --accept LINKS_REMOVED")).await;
    }
}

#[tokio::test]
async fn only_the_scope_with_the_enrollment_is_written() {
    let bed = AzureBed::realistic().await;
    bed.add_second_scope().await;
    bed.create_group().await;
    enroll(&bed.second_dps, "sn-1", A).await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    bed.revoke_with_code(0).await;
    assert_eq!(is_disabled(&bed.second_dps, "sn-1").await, Some(true));
    assert_eq!(is_disabled(&bed.dps, STOLEN).await, None);
    bed.stop().await;
}

#[tokio::test]
async fn unused_enrollment_in_a_scope_with_the_same_hub_is_closed() {
    let bed = AzureBed::with_two_scopes().await;
    enroll(&bed.second_dps, STOLEN, A).await;
    bed.revoke_with_code(0).await;
    assert_eq!(is_disabled(&bed.second_dps, STOLEN).await, Some(true));
    bed.stop().await;
}

#[tokio::test]
async fn enrollment_with_the_same_keys_is_closed_in_any_scope() {
    let bed = AzureBed::with_two_scopes().await;
    bed.separate_second_scope().await;
    let keys = bed.dps.attestation(&STOLEN.parse().unwrap()).await.unwrap();
    enroll_with(&bed.second_dps, STOLEN, C, keys).await;
    bed.revoke_with_code(0).await;
    assert_eq!(is_disabled(&bed.second_dps, STOLEN).await, Some(true));
    bed.stop().await;
}

#[tokio::test]
async fn namesake_of_another_tenant_is_spared() {
    let bed = AzureBed::with_two_scopes().await;
    bed.separate_second_scope().await;
    bed.seed_namesake(C).await;
    let output = bed.revoke_with_code(0).await;
    assert!(output.contains(SECOND_SCOPE), "{output}");
    assert_eq!(is_disabled(&bed.second_dps, STOLEN).await, Some(false));
    assert_eq!(bed.admitting_hubs(STOLEN), [C]);
    bed.stop().await;
}

#[tokio::test]
async fn namesake_that_could_reach_the_hub_is_left_to_the_operator() {
    let bed = AzureBed::with_two_scopes().await;
    bed.seed_namesake(B).await;
    let output = bed.revoke_with_code(1).await;
    assert!(output.contains(&format!("az iot dps enrollment update --dps-name {SECOND_DPS}")), "{output}");
    assert_eq!(is_disabled(&bed.second_dps, STOLEN).await, Some(false));
    bed.stop().await;
}

#[tokio::test]
async fn outage_of_another_scope_is_only_a_warning() {
    let bed = AzureBed::with_two_scopes().await;
    bed.set_outage(SECOND_DPS, true).await;
    let output = bed.revoke_with_code(0).await;
    assert!(output.contains("warning"), "{output}");
    bed.stop().await;
}
