//! Devices that have registrations in two scopes, or whose mappings have none.

use std::time::Duration;

use berth_emulator::{Clock, Command};
use berth_proto::v1::{DriftClass, ListDriftRequest, ReportFinding};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B, fleet_size};
use crate::bed::{AzureBed, HUBS, SCOPE, SECOND_DPS, SECOND_SCOPE, ids};

const ID: &str = "unit-000000";

async fn register_in_second_scope(bed: &AzureBed, hub: &str, count: u32) {
    bed.clock.advance(Duration::from_secs(5));
    let registration_prefix = Some("serial-".to_owned());
    bed.run(Command::Seed {
        dps: SECOND_DPS.to_owned(),
        hub: hub.to_owned(),
        prefix: "unit-".to_owned(),
        registration_prefix,
        first: 0,
        count,
    })
    .await;
}

/// Starts with a mapped device that has since registered at `hub` through the second scope.
async fn with_promoted_device(hub: &str) -> AzureBed {
    let bed = AzureBed::with_individuals(1).await;
    bed.add_second_scope().await;
    register_in_second_scope(&bed, hub, 1).await;
    bed
}

async fn address(bed: &AzureBed) -> [String; 3] {
    let mapping = bed.mapping(ID).await;
    [mapping.scope, mapping.registration_id, mapping.hub]
}

#[apply(simulated!)]
async fn first_load_takes_the_newest_registration() {
    let count = (fleet_size() / 20).min(300);
    let bed = AzureBed::with_unknown_group(count).await;
    bed.add_second_scope().await;
    register_in_second_scope(&bed, B, count).await;
    bed.finish_sweep().await;
    assert!(bed.are_at(&Vec::from_iter(ids("unit-", count)), Some(B)));
    // The simulated devices are still connected to the first hub, so no identity is a duplicate.
    let drifts = bed.client.list_drift(ListDriftRequest::default()).await.unwrap().drifts;
    assert!(!drifts.is_empty());
    for drift in drifts {
        assert_eq!((drift.class(), drift.theirs.unwrap().hub.as_str()), (DriftClass::Pending, A));
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn first_load_ignores_an_older_registration() {
    let bed = AzureBed::realistic().await;
    bed.add_second_scope().await;
    register_in_second_scope(&bed, B, 10).await;
    bed.clock.advance(Duration::from_secs(5));
    bed.seed("unit-", A, 10).await;
    bed.finish_sweep().await;
    assert!(bed.are_at(&Vec::from_iter(ids("unit-", 10)), Some(A)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn working_device_changes_its_scope_only_by_adoption_and_returns_by_undo() {
    for hub in [A, B] {
        let bed = with_promoted_device(hub).await;
        bed.finish_sweep().await;
        assert_eq!(address(&bed).await, [SCOPE, ID, A]);
        let drift = bed.berth("reconcile drift").await;
        assert!(
            ["WRONG_HUB", SCOPE, SECOND_SCOPE].iter().all(|word| drift.contains(word))
                && !drift.contains("also on"),
            "{drift}"
        );
        bed.pass_minutes(1, 60).await;
        bed.berth(&format!("reconcile resolve {ID} --adopt --actor ada")).await;
        assert_eq!(address(&bed).await, [SECOND_SCOPE, "serial-000000", hub]);
        assert!(bed.berth(&format!("history {ID}")).await.contains("scope changed"));
        bed.berth("undo --from 1 --by ada --yes").await;
        assert_eq!(address(&bed).await, [SCOPE, ID, A]);
        bed.node.directory().newest().recount().unwrap();
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn device_without_its_old_identity_follows_the_other_scope() {
    let bed = with_promoted_device(B).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed.finish_sweep().await;
    assert_eq!(address(&bed).await, [SECOND_SCOPE, "serial-000000", B]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn record_without_an_identity_is_no_drift_until_the_device_registers_again() {
    let bed = with_promoted_device(B).await;
    bed.delete_identities(&[ID.to_owned()], B).await;
    bed.finish_sweep().await;
    assert_eq!(address(&bed).await, [SCOPE, ID, A]);
    let drift = bed.berth("reconcile drift").await;
    assert!(!drift.contains(ID), "{drift}");

    bed.create_identities(&[ID.to_owned()], B).await;
    let registration_id = "serial-000000".to_owned();
    bed.run(Command::Place { dps: SECOND_DPS.to_owned(), registration_id, hub: B.to_owned() }).await;
    bed.finish_sweep().await;
    let drift = bed.berth("reconcile drift").await;
    assert!(drift.contains("WRONG_HUB"), "{drift}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn hub_that_cannot_be_read_loses_no_device_to_another_scope() {
    for code in [401_002, 404_010, 503_001] {
        let bed = with_promoted_device(B).await;
        bed.fail_identity_reads(code).await;
        bed.finish_sweep().await;
        assert_eq!(address(&bed).await, [SCOPE, ID, A]);
        assert!(bed.berth("reconcile drift").await.contains("WRONG_HUB"));
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn sweep_gives_an_imported_device_its_scope() {
    let individual = AzureBed::realistic().await;
    individual.seed("unit-", A, 1).await;
    for bed in [individual, AzureBed::with_unknown_group(1).await] {
        bed.assign_in("", "unit-", A, 1).await;
        bed.finish_sweep().await;
        assert_eq!(address(&bed).await, [SCOPE, ID, A]);
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn report_finds_a_device_that_has_no_scope() {
    let bed = AzureBed::realistic().await;
    bed.assign_in("", "unit-", A, 1).await;
    bed.pass_minutes(1, 60).await;
    bed.seed("unit-", B, 1).await;
    assert_eq!(bed.report_not_found(ID).await.finding(), ReportFinding::Changed);
    assert_eq!(address(&bed).await, [SCOPE, ID, B]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn report_shows_the_drift_of_a_staged_member_that_has_no_scope() {
    let bed = AzureBed::realistic().await;
    bed.assign_in("", "unit-", A, 1).await;
    bed.berth(&format!("scope update {SCOPE} --repair enforce")).await;
    bed.berth(&format!("migrate create {ID} --to {}", HUBS[2])).await;
    bed.pass_minutes(1, 60).await;
    bed.seed("unit-", B, 1).await;
    assert_eq!(bed.report_not_found(ID).await.other_hub, B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn adoption_takes_a_registration_id_from_another_mapping() {
    let bed = AzureBed::realistic().await;
    bed.berth(&format!("device assign old --hub {A} --scope {SCOPE} --registration-id {ID}")).await;
    bed.seed("unit-", B, 1).await;
    bed.finish_sweep().await;
    assert!(bed.are_at(&[ID.to_owned()], None));
    bed.berth(&format!("reconcile resolve {ID} --adopt")).await;
    assert_eq!(address(&bed).await, [SCOPE, ID, B]);
    assert_eq!(bed.mapping("old").await.registration_id, "");
    bed.stop().await;
}

/// Starts with a retired device that registered at the second hub through the second scope, before it was mapped.
async fn with_old_test_registration() -> AzureBed {
    let bed = AzureBed::realistic().await;
    bed.add_second_scope().await;
    register_in_second_scope(&bed, B, 1).await;
    bed.clock.advance(Duration::from_hours(2));
    bed.seed("unit-", A, 1).await;
    bed.finish_sweep().await;
    bed.dps.delete_registration(&ID.parse().unwrap(), &berth_azure::IfMatch::Any).await.unwrap();
    bed.delete_identities(&[ID.to_owned()], A).await;
    for _ in 0..2 {
        bed.finish_sweep().await;
    }
    bed
}

#[apply(simulated!)]
async fn old_registration_takes_no_retired_device() {
    let bed = with_old_test_registration().await;
    assert_eq!(address(&bed).await, [SCOPE, ID, A]);
    assert!(bed.are_at(&[ID.to_owned()], None));
    assert!(!bed.berth("reconcile drift").await.contains("WRONG_HUB"));
    bed.stop().await;
}

#[apply(simulated!)]
async fn connection_at_the_hub_of_an_old_registration_is_drift() {
    let bed = with_old_test_registration().await;
    bed.connect(ID, B).await;
    bed.finish_sweep().await;
    assert!(bed.berth("reconcile drift").await.contains("WRONG_HUB"));
    bed.berth(&format!("reconcile resolve {ID} --adopt")).await;
    assert!(bed.are_at(&[ID.to_owned()], Some(B)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_finds_the_first_registration_of_a_sleeper_without_a_scope() {
    let bed = AzureBed::with_individuals(1).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed.delete_record(ID).await;
    bed.create_identities(&[ID.to_owned()], B).await;
    bed.berth(&format!("device remove {ID}")).await;
    bed.berth(&format!("device assign {ID} --hub {B} --create")).await;
    // This sweep notes that the enrollment is unused, and its row does not change afterwards.
    bed.finish_sweep().await;
    bed.register_at(ID, A).await;
    bed.finish_sweep().await;
    bed.berth(&format!("reconcile resolve {ID} --adopt")).await;
    let mapping = bed.mapping(ID).await;
    assert_eq!((mapping.hub.as_str(), mapping.scope.as_str()), (A, SCOPE));
    bed.stop().await;
}

#[apply(simulated!)]
async fn event_finds_a_move_to_another_scope_that_leaves_the_old_identity() {
    let bed = AzureBed::with_individuals(1).await;
    bed.add_second_scope().await;
    bed.clock.advance(Duration::from_secs(5));
    let (dps, hub, prefix) = (SECOND_DPS.to_owned(), B.to_owned(), "unit-".to_owned());
    bed.run(Command::Seed { dps, hub, prefix, registration_prefix: None, first: 0, count: 1 }).await;
    bed.hint(ID).await;
    bed.within(1, async || bed.berth(&format!("lookup {ID} --json")).await.contains("SEEN_ELSEWHERE")).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn silent_scope_fails_no_event() {
    let bed = AzureBed::with_individuals(1).await;
    bed.add_second_scope().await;
    bed.set_outage(SECOND_DPS, true).await;
    assert_eq!(bed.hint(ID).await.finding(), ReportFinding::Confirmed);
    bed.stop().await;
}
