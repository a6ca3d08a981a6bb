//! What a plan learns from the provisioning service.

use std::time::Duration;

use berth_client::v1;
use berth_emulator::Command;
use v1::plan_migration_request::Message;

use super::{DEVICES, Moves};
use crate::world::{HUBS, ids};

impl Moves {
    /// Plans a handover of all devices of the first hub to the second, by so many enrollments.
    pub(super) async fn planned(&mut self, enrollments_max: u32) -> v1::MigrationPlan {
        let selector = v1::DeviceSelector { hub: HUBS[0].to_owned(), ..Default::default() };
        let target = v1::migration_place::Place::Hub(HUBS[1].to_owned());
        let spec = v1::MigrationSpec {
            population: Some(v1::migration_spec::Population::Selector(selector)),
            target: Some(v1::MigrationPlace { place: Some(target) }),
            ..Default::default()
        };
        let start = v1::PlanMigrationStart { spec: Some(spec), enrollments_max, ..Default::default() };
        let messages = [v1::PlanMigrationRequest { message: Some(Message::Start(start)) }];
        let answer = self.migrations.plan_migration(futures_util::stream::iter(messages)).await;
        answer.unwrap().into_inner().plan.unwrap()
    }
}

/// The directory does not know which devices their enrollments keep where they are. Some of these tell how many there are.
#[tokio::test(flavor = "multi_thread")]
async fn a_plan_tells_of_devices_that_dps_does_not_send_elsewhere() {
    let mut moves = Moves::start().await;
    for id in ids("unit-", DEVICES / 2) {
        moves.keep(&id).await;
    }
    let (kept, reads) = (moves.writes().await, moves.calls("dps.enrollment.get"));
    let plan = moves.planned(0).await;
    assert!(plan.enrollments.is_none() && plan.conflicts.is_empty(), "nobody was asked: {plan:?}");

    let plan = moves.planned(50).await;
    let read = plan.enrollments.unwrap();
    assert_eq!((read.members, read.read, read.trouble.as_str()), (DEVICES.into(), 50, ""));
    let [conflict] = &plan.conflicts[..] else { panic!("{:?}", plan.conflicts) };
    assert_eq!((conflict.class(), conflict.excludes), (v1::PlanConflictClass::KeepsHub, false));
    assert!((20..=30).contains(&conflict.found), "{conflict:?}");
    let of_all = f64::from(conflict.found) * f64::from(DEVICES) / 50.0;
    assert!((conflict.devices as f64 - of_all).abs() <= 0.5, "{conflict:?}");
    let kept_ones: Vec<String> = ids("unit-", DEVICES / 2).collect();
    assert!(conflict.samples.iter().all(|device| kept_ones.contains(&device.device_id)), "{conflict:?}");
    assert_eq!(
        (moves.writes().await, moves.calls("dps.enrollment.get")),
        (kept, reads + 50),
        "they were only read"
    );
    moves.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_tells_how_many_messages_are_left_behind() {
    let mut moves = Moves::start().await;
    for device in ids("unit-", DEVICES) {
        moves.world.run(Command::Queue { hub: HUBS[0].to_owned(), device, messages: 3 }).await;
    }
    // A hub is asked about as many as it may be beside what reports need: a new leader begins with none.
    let mut tries = 0;
    let read = loop {
        let read = moves.planned(10).await.enrollments.unwrap();
        if read.hubs_read > 0 {
            break read;
        }
        tries += 1;
        assert!(tries < 600, "{read:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    };
    assert_eq!(read.messages, 3 * u64::from(DEVICES));
    // Whoever plans to leave a hub that is lost learns all else.
    moves.world.run(Command::Outage { service: HUBS[0].to_owned(), out: true }).await;
    let read = moves.planned(10).await.enrollments.unwrap();
    assert_eq!((read.read, read.hubs_read, read.messages, read.trouble.as_str()), (10, 0, 0, ""));
    moves.stop().await;
}
