//! A device without an identity has no hub, and nothing else takes its hub.

use berth_emulator::Command;
use berth_proto::v1::{self, MigrationPhase, ReportFinding};
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, fail};

const ID: &str = "unit-000000";

async fn status(bed: &AzureBed) -> v1::MappingStatus {
    bed.mapping(ID).await.status()
}

/// Starts with two devices. Berth does not know yet that the first has no identity.
async fn with_deleted_identity() -> AzureBed {
    let bed = AzureBed::with_individuals(2).await;
    bed.delete_identities(&[ID.to_owned()], A).await;
    bed
}

#[apply(simulated!)]
async fn retired_device_costs_no_second_check_and_an_identity_revives_it() {
    let bed = with_deleted_identity().await;
    bed.finish_sweep().await;
    assert_eq!(status(&bed).await, v1::MappingStatus::Unassigned);
    assert_eq!(bed.finish_sweep().await.verified, 0);
    bed.create_identities(&[ID.to_owned()], A).await;
    bed.finish_sweep().await;
    assert_eq!(status(&bed).await, v1::MappingStatus::Assigned);
    bed.stop().await;
}

#[apply(simulated!)]
async fn handover_does_not_wait_for_a_retired_device() {
    let by_hub = format!("--from {A}");
    for (is_swept, selection) in
        [(true, by_hub.as_str()), (false, &by_hub), (true, "unit-000000 unit-000001")]
    {
        let bed = with_deleted_identity().await;
        if is_swept {
            bed.finish_sweep().await;
        }
        bed.berth(&format!("migrate create {selection} --to {B} --automatic")).await;
        bed.within(5, async || {
            bed.first_migration().await.members.is_some_and(|members| members.instructed > 0)
        })
        .await;
        bed.place_all(&["unit-000001".to_owned()], B).await;
        let outcomes = bed.reach(MigrationPhase::Completed).await.outcomes.unwrap();
        assert_eq!((outcomes.settled, outcomes.removed), (1, 0));
        assert_eq!(bed.enrolled_hub(ID).await, B);
        bed.node.directory().newest().recount().unwrap();
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn failures_of_a_hub_retire_no_device() {
    let bed = AzureBed::with_individuals(1).await;
    for code in [401_002, 403_002, 404_010, 500_001, 503_001] {
        bed.fail_identity_reads(code).await;
        assert_eq!(bed.hint(ID).await.finding(), ReportFinding::NotVerified, "{code}");
        assert_eq!(status(&bed).await, v1::MappingStatus::Assigned);
        bed.run(Command::ClearFaults).await;
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn empty_listing_retires_no_device() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("hub.query", 200, Some("[]"), 100)).await;
    assert_eq!(bed.finish_sweep().await.verified, 1);
    assert_eq!(status(&bed).await, v1::MappingStatus::Assigned);
    bed.stop().await;
}

#[apply(simulated!)]
async fn lagging_query_retires_no_device() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(Command::QueryLag { hub: B.to_owned(), ms: 1_800_000 }).await;
    bed.place_all(&[ID.to_owned()], B).await;
    for _ in 0..2 {
        assert_eq!(bed.finish_sweep().await.verified, 1);
    }
    assert!(bed.are_at(&[ID.to_owned()], Some(B)));
    bed.stop().await;
}

#[apply(simulated!)]
async fn offline_hub_retires_no_device() {
    let bed = with_deleted_identity().await;
    bed.berth(&format!("hub offline {A}")).await;
    bed.hint(ID).await;
    assert_eq!(status(&bed).await, v1::MappingStatus::Assigned);
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_that_an_operator_expects_keeps_its_hub() {
    let bed = AzureBed::realistic().await;
    bed.assign("unit-", A, 1).await;
    bed.finish_sweep().await;
    assert_eq!(status(&bed).await, v1::MappingStatus::Assigned);
    bed.stop().await;
}

#[apply(simulated!)]
async fn device_that_moves_during_its_check_is_not_retired() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(Command::Latency { operation: "hub.identity.get".to_owned(), ms: 2_000 }).await;
    let reads = bed.count_calls("dps.registration.get");
    let move_after_first_read = async {
        while bed.count_calls("dps.registration.get") == reads {
            bed.rest().await;
        }
        bed.place_all(&[ID.to_owned()], B).await;
    };
    let (response, ()) = tokio::join!(bed.hint(ID), move_after_first_read);
    assert_eq!(response.negative(), v1::NegativeKind::Missing);
    bed.within(1, async || bed.mapping(ID).await.epoch > response.mapping.as_ref().unwrap().epoch).await;
    assert!(bed.are_at(&[ID.to_owned()], Some(B)));
    bed.stop().await;
}
