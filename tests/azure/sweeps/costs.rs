//! The DPS calls that Berth spends while nothing relevant changes.

use std::time::Duration;

use berth_azure::dps::{Attestation, IndividualEnrollment};
use berth_azure::{IfMatch, Secret};
use berth_emulator::Clock as _;
use berth_proto::v1::MigrationPhase;
use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, B};
use crate::bed::{AzureBed, HUBS, ids};
use crate::{KEY, OTHER_KEY};

#[apply(simulated!)]
async fn copies_of_enrollments_in_a_second_scope_cost_few_calls() {
    let bed = AzureBed::realistic().await;
    bed.seed("unit-", A, 2_000).await;
    bed.finish_sweep().await;
    bed.add_second_scope().await;
    bed.set_throttles(false).await;
    for id in ids("unit-", 2_000) {
        let keys = Attestation::symmetric(Secret::new(KEY.to_owned()), Secret::new(OTHER_KEY.to_owned()));
        bed.second_dps
            .put_enrollment(&IndividualEnrollment::new(id.parse().unwrap(), keys), &IfMatch::Absent)
            .await
            .unwrap();
    }
    let bed = bed.scheduled().await;
    // In the second hour, the new devices add up to 1%.
    for hour in 0..2 {
        let before = bed.count_calls("dps.");
        for round in 0..12 {
            bed.seed(&format!("new-{hour}-{round}-"), A, 1).await;
            bed.pass_minutes(5, 20).await;
        }
        let calls = bed.count_calls("dps.") - before;
        println!("second scope, hour {hour}: {calls} calls");
        assert!(calls <= 200, "{calls}");
    }
    assert!(bed.finish_sweep().await.verified < 20);
    bed.stop().await;
}

/// Leaves 200 stragglers, and checks the cost of their 31st day. One of them then registers.
async fn watch_old_stragglers(mode: &str) -> AzureBed {
    let bed = AzureBed::with_individuals(200).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic {mode}")).await;
    bed.pass_minutes(5, 2).await;
    bed.berth("migrate complete 1 --stragglers 200").await;
    bed.reach(MigrationPhase::Completed).await;
    bed.clock.advance(Duration::from_hours(30 * 24));
    bed.pass_minutes(30, 5).await;
    let before = bed.count_calls("dps.");
    bed.pass_minutes(24 * 60, 120).await;
    bed.pass_minutes(15, 5).await;
    let calls = bed.count_calls("dps.") - before;
    println!("stragglers with flags `{mode}`: {calls} calls");
    assert!(calls <= 500, "{calls}");
    bed.place_all(&["unit-000007".to_owned()], B).await;
    bed.pass_minutes(60, 60).await;
    bed
}

#[apply(simulated!)]
async fn old_stragglers_of_a_handover_cost_few_calls() {
    let bed = watch_old_stragglers("").await;
    assert_eq!(bed.mapping("unit-000007").await.hub, B);
    bed.stop().await;
}

#[apply(simulated!)]
async fn old_stragglers_of_a_cut_over_cost_few_calls() {
    let bed = watch_old_stragglers("--cut-over").await;
    assert_eq!(bed.first_migration().await.unreachable, 199);
    bed.stop().await;
}

#[apply(simulated!)]
async fn staged_move_of_a_group_that_excludes_the_target_costs_few_calls() {
    let bed = AzureBed::with_group(1_000).await;
    let mut group = bed.dps.group(&"meters".parse().unwrap()).await.unwrap();
    group.iot_hubs = Some(vec![A.parse().unwrap(), HUBS[2].parse().unwrap()]);
    group.allocation_policy = Some(berth_azure::dps::AllocationPolicy::Hashed);
    bed.dps.put_group(&group, &IfMatch::Any).await.unwrap();
    bed.berth(&format!("migrate create --from {A} --to {B}")).await;
    bed.try_berth("migrate stage 1").await;
    bed.reach(MigrationPhase::Staged).await;
    bed.pass_minutes(120, 30).await;
    let before = bed.count_calls("dps.");
    bed.pass_minutes(20, 10).await;
    let calls = bed.count_calls("dps.") - before;
    println!("staged move: {calls} calls");
    assert!(calls <= 25, "{calls}");
    bed.stop().await;
}
