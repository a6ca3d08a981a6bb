//! Migrations of group-enrolled devices. They have no individual enrollment to update, so the allocation hook
//! moves them.

use std::time::Duration;

use berth_azure::dps::{AllocationPolicy, CustomAllocation};
use berth_azure::id::EnrollmentGroupId;
use berth_azure::{IfMatch, Secret, Unknown};
use berth_client::v1;
use berth_emulator::Clock as _;

use super::MigrationTest;
use crate::test_bed::{HOOK_SECRET, HUBS, SCOPE, TestBed, ids};

const FLEET: &str = "[[fleets]]\nid_scope = \"0ne00000001\"\ndevices = 40\nprefix = \"sim-\"\nenrollment_group = \"sims\"\n\
                     [fleets.back_off]\nstart_spread_ms = 1\n";

/// Makes the group `sims` use the node's allocation hook.
pub(super) async fn use_hook(bed: &TestBed) {
    let id = EnrollmentGroupId::new("sims").unwrap();
    let mut group = bed.dps.group(&id).await.unwrap();
    group.attestation = bed.dps.group_attestation(&id).await.unwrap();
    group.allocation_policy = Some(AllocationPolicy::Custom);
    let hook = bed.node.addresses().http;
    let url = format!("http://{hook}/hooks/dps/allocate?scope={SCOPE}&code={HOOK_SECRET}");
    let (webhook_url, api_version) = (Secret::new(url), "2021-10-01".to_owned());
    group.custom_allocation_definition =
        Some(CustomAllocation { webhook_url, api_version, unknown: Unknown::default() });
    bed.dps.put_group(&group, &IfMatch::Any).await.unwrap();
}

/// Starts a handover to the second hub, for a simulated group that uses the hook.
async fn start_group_handover() -> MigrationTest {
    let mut test = MigrationTest::new(TestBed::start(FLEET).await);
    test.wait_for_connected(0, 40).await;
    // Make later writes newer than the initial registrations.
    test.bed.clock.advance(Duration::from_secs(300));
    let bed = &test.bed;
    bed.assign("sim-", HUBS[0], 40).await;
    use_hook(bed).await;
    let ramp = v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() };
    test.start_handover(v1::MigrationSpec { ramp: Some(ramp), ..Default::default() }).await;
    test
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_moves_group_devices_to_target() {
    let mut test = start_group_handover().await;
    test.wait_for_connected(1, 40).await;
    test.wait_for_settled(40).await;
    for id in ids("sim-", 40) {
        assert_eq!(test.bed.mapping(&id).await.hub, HUBS[1], "{id}");
    }
    assert_eq!(test.enrollment_writes().await.0, 0, "there is no enrollment to write");
    test.complete(0).await.unwrap();
    let outcomes = test.wait_for_phase(v1::MigrationPhase::Completed).await.outcomes.unwrap();
    assert_eq!(outcomes.settled, 40, "{outcomes:?}");
    test.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_returns_group_devices_on_rollback() {
    let mut test = start_group_handover().await;
    test.wait_for_settled(40).await;
    test.roll_back(false).await;
    let outcomes = test.wait_for_phase(v1::MigrationPhase::RolledBack).await.outcomes.unwrap();
    assert_eq!(outcomes.rolled_back, 40, "{outcomes:?}");
    for id in ids("sim-", 40) {
        assert_eq!(test.bed.mapping(&id).await.hub, HUBS[0], "{id}");
    }
    test.wait_for_connected(0, 40).await;
    test.stop().await;
}
