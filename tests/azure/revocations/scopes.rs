//! Several scopes know the device's ID, or could.

use berth_client::v1::MappingStatus;
use berth_emulator::Command;
use berth_sim::{apply, simulated};

use super::{STOLEN, enroll, enroll_with, is_disabled};
use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, HUBS, SCOPE, SECOND_DPS, SECOND_SCOPE};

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

#[apply(simulated!)]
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

#[apply(simulated!)]
async fn unused_enrollment_in_a_scope_with_the_same_hub_is_closed() {
    let bed = AzureBed::with_two_scopes().await;
    enroll(&bed.second_dps, STOLEN, A).await;
    bed.revoke_with_code(0).await;
    assert_eq!(is_disabled(&bed.second_dps, STOLEN).await, Some(true));
    bed.stop().await;
}

#[apply(simulated!)]
async fn enrollment_with_the_same_keys_is_closed_in_any_scope() {
    let bed = AzureBed::with_two_scopes().await;
    bed.separate_second_scope().await;
    let keys = bed.dps.attestation(&STOLEN.parse().unwrap()).await.unwrap();
    enroll_with(&bed.second_dps, STOLEN, C, keys).await;
    bed.revoke_with_code(0).await;
    assert_eq!(is_disabled(&bed.second_dps, STOLEN).await, Some(true));
    bed.stop().await;
}

#[apply(simulated!)]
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

#[apply(simulated!)]
async fn namesake_that_could_reach_the_hub_is_left_to_the_operator() {
    let bed = AzureBed::with_two_scopes().await;
    bed.seed_namesake(B).await;
    let output = bed.revoke_with_code(1).await;
    assert!(output.contains(&format!("az iot dps enrollment update --dps-name {SECOND_DPS}")), "{output}");
    assert_eq!(is_disabled(&bed.second_dps, STOLEN).await, Some(false));
    bed.stop().await;
}

#[apply(simulated!)]
async fn outage_of_another_scope_is_only_a_warning() {
    let bed = AzureBed::with_two_scopes().await;
    bed.set_outage(SECOND_DPS, true).await;
    let output = bed.revoke_with_code(0).await;
    assert!(output.contains("warning"), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn namesake_in_a_scope_without_links_is_spared() {
    let bed = AzureBed::realistic().await;
    bed.berth(&format!("scope update {SCOPE} --linked-hub {B} --accept LINKS_REMOVED")).await;
    let credential = bed.dir.path().join(SECOND_DPS);
    let access = format!("--service-host {SECOND_DPS} --credential-ref file:{}", credential.display());
    bed.berth(&format!("scope create {SECOND_SCOPE} {access}")).await;
    bed.seed_namesake(C).await;
    bed.create_identities(&units(1), A).await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    let output = bed.revoke_with_code(0).await;
    assert!(output.contains("warning") && output.contains(SECOND_SCOPE), "{output}");
    assert_eq!(is_disabled(&bed.second_dps, STOLEN).await, Some(false));
    assert_eq!(bed.admitting_hubs(STOLEN), [C]);
    assert_eq!(bed.mapping(STOLEN).await.scope, "");
    bed.stop().await;
}

/// The device is `sn-1` at the first hub, and its mapping has no scope.
async fn with_unscoped_unit() -> AzureBed {
    let bed = AzureBed::realistic().await;
    enroll(&bed.dps, "sn-1", A).await;
    bed.register_at("sn-1", A).await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    bed
}

#[apply(simulated!)]
async fn further_enrollment_in_a_proven_scope_is_closed() {
    let bed = with_unscoped_unit().await;
    enroll(&bed.dps, STOLEN, B).await;
    bed.register_at(STOLEN, B).await;
    let output = bed.revoke_with_code(0).await;
    assert!(!output.contains("warning"), "{output}");
    assert_eq!(is_disabled(&bed.dps, STOLEN).await, Some(true));
    assert_eq!(bed.admitting_hubs(STOLEN), [""; 0]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn proven_scope_is_stored_unless_the_run_is_dry() {
    let bed = with_unscoped_unit().await;
    bed.revoke_ids(&format!("{STOLEN} --dry-run")).await;
    assert_eq!(bed.mapping(STOLEN).await.scope, "");

    bed.revoke_with_code(0).await;
    let mapping = bed.mapping(STOLEN).await;
    assert_eq!(mapping.status(), MappingStatus::Disabled);
    assert_eq!([mapping.scope, mapping.registration_id], [SCOPE, "sn-1"]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn taken_registration_id_does_not_keep_the_mapping_enabled() {
    let bed = with_unscoped_unit().await;
    bed.berth(&format!("device assign other --hub {A} --scope {SCOPE} --registration-id sn-1")).await;
    bed.revoke_with_code(0).await;
    assert_eq!(bed.mapping(STOLEN).await.status(), MappingStatus::Disabled);
    bed.stop().await;
}

#[apply(simulated!)]
async fn outage_of_a_swept_scope_is_only_a_warning_without_dps() {
    let bed = AzureBed::realistic().await;
    bed.create_group().await;
    bed.create_identities(&units(1), A).await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    bed.finish_sweep().await;
    bed.set_outage(DPS, true).await;
    for _ in 0..2 {
        let output = bed.revoke_with_code(0).await;
        assert!(output.contains("warning"), "{output}");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_before_the_mapping_does_not_excuse_an_outage() {
    let bed = AzureBed::realistic().await;
    bed.finish_sweep().await;
    bed.seed("unit-", A, 1).await;
    bed.berth(&format!("device assign {STOLEN} --hub {A}")).await;
    bed.set_outage(DPS, true).await;
    for _ in 0..2 {
        bed.revoke_with_code(1).await;
    }
    bed.stop().await;
}
