//! Migration plans that sample enrollments and hub queues.

pub mod durations;
mod unmoved;

use std::time::Duration;

use berth_client::v1;
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use v1::plan_migration_request::Message;

use crate::bed::migration::{DEVICES, MigrationTest};
use crate::bed::{HUBS, ids};

impl MigrationTest {
    /// Plans a handover from the first hub to the second, sampling at most `enrollments_max` enrollments.
    pub(super) async fn plan(&mut self, enrollments_max: u32) -> v1::MigrationPlan {
        self.plan_with(v1::MigrationSpec::default(), enrollments_max).await
    }

    /// Like [`Self::plan`], with the options of `spec`.
    pub(super) async fn plan_with(
        &mut self,
        spec: v1::MigrationSpec,
        enrollments_max: u32,
    ) -> v1::MigrationPlan {
        let selector = v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
        let target = v1::migration_place::Place::Hub(HUBS[1].to_owned());
        let spec = v1::MigrationSpec {
            population: Some(v1::migration_spec::Population::Selector(selector)),
            target: Some(v1::MigrationPlace { place: Some(target) }),
            ..spec
        };
        let start = v1::PlanMigrationStart { spec: Some(spec), enrollments_max, ..Default::default() };
        let messages = [v1::PlanMigrationRequest { message: Some(Message::Start(start)) }];
        let response = self.migrations.plan_migration(futures_util::stream::iter(messages)).await;
        response.unwrap().into_inner().plan.unwrap()
    }
}

/// Only enrollments show which devices cannot be reprovisioned, so the plan extrapolates from a sample.
#[apply(simulated!)]
async fn plan_estimates_devices_that_cannot_be_reprovisioned() {
    let mut test = MigrationTest::start().await;
    for id in ids("unit-", DEVICES / 2) {
        test.disable_reprovisioning(&id).await;
    }
    let writes = test.enrollment_writes().await;
    let plan = test.plan(0).await;
    assert!(plan.enrollments.is_none() && plan.conflicts.is_empty(), "expected no sample: {plan:?}");

    let reads = test.calls("dps.enrollment.get");
    let plan = test.plan(50).await;
    let sample = plan.enrollments.unwrap();
    assert_eq!((sample.members, sample.read, sample.trouble.as_str()), (DEVICES.into(), 50, ""));
    let [conflict] = &plan.conflicts[..] else { panic!("{:?}", plan.conflicts) };
    assert_eq!((conflict.class(), conflict.excludes), (v1::PlanConflictClass::KeepsHub, false));
    assert!((20..=30).contains(&conflict.found), "{conflict:?}");
    let estimate = f64::from(conflict.found) * f64::from(DEVICES) / 50.0;
    assert!((conflict.devices as f64 - estimate).abs() <= 0.5, "{conflict:?}");
    let pinned: Vec<String> = ids("unit-", DEVICES / 2).collect();
    assert!(conflict.samples.iter().all(|device| pinned.contains(&device.device_id)), "{conflict:?}");
    assert_eq!(
        (test.enrollment_writes().await, test.calls("dps.enrollment.get")),
        (writes, reads + 50),
        "a plan must only read enrollments"
    );
    test.stop().await;
}

#[apply(simulated!)]
async fn plan_estimates_queued_messages() {
    let mut test = MigrationTest::start().await;
    for device in ids("unit-", DEVICES) {
        test.bed.run(Command::Queue { hub: HUBS[0].to_owned(), device, messages: 3 }).await;
    }
    // Plans use only the hub budget that is not reserved for reports. A new leader starts with none.
    let mut tries = 0;
    let sample = loop {
        let sample = test.plan(10).await.enrollments.unwrap();
        if sample.hubs_read > 0 {
            break sample;
        }
        tries += 1;
        assert!(tries < 600, "{sample:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    assert_eq!(sample.messages, 3 * u64::from(DEVICES));
    // With the source down, the plan still samples enrollments.
    test.bed.run(Command::Outage { service: HUBS[0].to_owned(), out: true }).await;
    let sample = test.plan(10).await.enrollments.unwrap();
    assert_eq!((sample.read, sample.hubs_read, sample.messages, sample.trouble.as_str()), (10, 0, 0, ""));
    test.stop().await;
}
