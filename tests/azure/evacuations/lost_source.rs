//! Evacuations from a hub that is down. `BERTH_LOST=N` sets the number of simulated devices.

use berth_azure::dps::{AllocationPolicy, CustomAllocation};
use berth_azure::id::EnrollmentGroupId;
use berth_azure::{IfMatch, Secret, Unknown};
use berth_client::v1;
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use berth_tests::emulator::Devices;

use crate::bed::migration::MigrationTest;
use crate::bed::{AzureBed, HOOK_SECRET, HUBS, SCOPE, emulator, ids};

const QUOTA_FACTOR: u32 = 100;

fn devices() -> u32 {
    std::env::var("BERTH_LOST").map_or(30, |count| count.parse().unwrap())
}

/// Makes the group `sims` use the node's allocation hook.
async fn use_hook(bed: &AzureBed) {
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

impl MigrationTest {
    /// Starts a simulated fleet on the first hub, and takes that hub down.
    async fn lose_hub(is_group: bool) -> Self {
        let fleet =
            Devices::new("sim-", devices()).group(is_group.then_some("sims")).retries_ms(1_000, 3_000);
        let emulator = emulator().quota_factor(QUOTA_FACTOR).devices(fleet);
        let test = Self::new(AzureBed::real_time(emulator, QUOTA_FACTOR).await);
        test.wait_for_connected(0, devices()).await;
        test.bed.assign("sim-", HUBS[0], devices()).await;
        if is_group {
            use_hook(&test.bed).await;
        }
        test.set_outage(true).await;
        test
    }

    async fn set_outage(&self, out: bool) {
        self.bed.run(Command::Outage { service: HUBS[0].to_owned(), out }).await;
    }

    async fn evacuate_lost_source(&mut self, number: u32) {
        let spec = v1::MigrationSpec {
            mode: v1::MigrationMode::CutOver.into(),
            automatic: true,
            cordon_source: true,
            source_lost: true,
            ramp: Some(v1::MigrationRamp { nudge_method: "reprovision".to_owned(), ..Default::default() }),
            ..Default::default()
        };
        let selector = v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
        self.start_migration(number, selector, spec).await;
    }
}

#[apply(simulated!)]
async fn devices_settle_stay_after_the_outage_and_return_on_rollback() {
    let run = |is_group| async move {
        let mut test = MigrationTest::lose_hub(is_group).await;
        test.evacuate_lost_source(1).await;
        test.wait_for_settled(devices()).await;
        test.wait_for_connected(1, devices()).await;
        assert_eq!(test.enrollment_writes().await.0, if is_group { 0 } else { devices().into() });
        assert_eq!(test.bed.azure.calls()[&("dps.registration.delete", 204)], u64::from(devices()));

        // The old identities are still on the first hub.
        test.set_outage(false).await;
        let sweep = test.bed.sweep(v1::StartSweepRequest::default()).await;
        assert_eq!((sweep.state(), sweep.repaired), (v1::SweepState::Completed, 0), "{sweep:?}");
        for id in ids("sim-", devices()) {
            let v1::Mapping { device_id, hub, epoch, .. } = test.bed.mapping(&id).await;
            let observation = v1::HubObservation::NotFound.into();
            test.bed.client.report(v1::ReportRequest { device_id, hub, epoch, observation }).await.unwrap();
            assert_eq!(test.bed.mapping(&id).await.hub, HUBS[1], "{id}");
        }

        test.bed.berth("migrate rollback 1").await;
        test.wait_for_phase(v1::MigrationPhase::RolledBack).await;
        test.wait_for_connected(0, devices()).await;
        test.bed.stop().await;
    };
    tokio::join!(run(false), run(true));
}

#[apply(simulated!)]
async fn stuck_evacuation_suggests_the_option_and_can_be_replaced() {
    let mut test = MigrationTest::lose_hub(false).await;
    test.evacuate().await;
    test.wait_for_reason("--source-lost").await;
    assert_eq!(test.get().await.members.unwrap().settled, 0);
    test.roll_back(false).await;
    test.evacuate_lost_source(2).await;
    test.wait_for_connected(1, devices()).await;
    test.bed.stop().await;
}
