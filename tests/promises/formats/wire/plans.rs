//! Golden bytes of the migration planning messages.

use berth_proto::v1;
use prost::Message;

use super::{Golden, assert_round_trip, check, text};

goldens! {
    plan_migration_start: v1::PlanMigrationRequest {
        message: Some(v1::plan_migration_request::Message::Start(v1::PlanMigrationStart {
            spec: Some(v1::MigrationSpec { mode: 2, ..v1::MigrationSpec::default() }),
            consistency: None,
            migration: String::new(),
            enrollments_max: 0,accept: Vec::new()})),
    } => "0a040a020802";
    plan_migration_enrollments: v1::PlanMigrationRequest {
        message: Some(v1::plan_migration_request::Message::Start(v1::PlanMigrationStart {
            enrollments_max: 50,
            ..v1::PlanMigrationStart::default()
        })),
    } => "0a022032";
    plan_migration_chunk: v1::PlanMigrationRequest {
        message: Some(v1::plan_migration_request::Message::Chunk(v1::StageMigrationChunk {
            packed_device_ids: berth_proto::convert::pack_ids(["a", "bb"]),
        })),
    } => "12070a050161026262";
    migration_plan: v1::PlanMigrationResponse {
        header: None,
        plan: Some(v1::MigrationPlan {
            unreachable: None,
            target_checks: Vec::new(),
            risks: Vec::new(),
            advice: Vec::new(),
            population: 300,
            members: 2,
            conflicts: vec![v1::PlanConflict {
                class: v1::PlanConflictClass::TargetNotLinked as i32,
                devices: 3,
                excludes: true,
                samples: vec![v1::PlannedDevice { ordinal: 299, device_id: text("d") }],
                found: 0,
            }],
            pairs: vec![v1::PlannedPair { from: text("a"), to: text("b"), devices: 4 }],
            seats: vec![v1::PlannedSeats {
                kind: v1::TopologyKind::Hub as i32,
                name: text("b"),
                needed: 5,
                devices: 6,
                reserved: 7,
                capacity: Some(v1::Capacity { soft: Some(8), hard: None }),
                free: Some(0),
                over_soft: true,
            }],
            limits: vec![v1::PlannedLimit {
                kind: v1::PlanLimitKind::HubRegistry as i32,
                place: Some(v1::planned_limit::Place::Hub(text("b"))),
                per_minute: 100,
                units: 300,
                takes: Some(prost_types::Duration { seconds: 180, nanos: 0 }),
                arithmetic: vec![text("x"), text("y")],
            }],
            waves: vec![v1::PlannedWave {
                devices: 9,
                takes: Some(prost_types::Duration { seconds: 0, nanos: 1_000_000 }),
            }],
            takes: Some(prost_types::Duration { seconds: 1, nanos: 0 }),
            costs: vec![v1::PlannedCost { currency: text("EUR"), micros_per_month: -300 }],
            warnings: vec![text("w")],
            traffic: Vec::new(),
            enrollments: None,
            obstacles: vec![v1::ItemError { code: 8, message: text("m"), details: Vec::new().into() }],
        }),
        plan_token: text("t"),
    } => "126d08ac0210021a0e080b10031801220608ab0212016422080a016112016218042a1308021201621805200628073202\
        080838004001321508031a0162206428ac02320308b4013a01783a01793a080809120410c0843d420208014a080a03455552\
        10d7045201775a05080812016d1a0174";
    migration_plan_enrollments: v1::MigrationPlan {
        conflicts: vec![v1::PlanConflict {
            class: v1::PlanConflictClass::KeepsHub as i32,
            devices: 60,
            found: 3,
            ..v1::PlanConflict::default()
        }],
        enrollments: Some(v1::PlannedEnrollments {
            members: 1_000,
            read: 50,
            trouble: text("t"),
            hubs_read: 49,
            messages: 300,
        }),
        ..v1::MigrationPlan::default()
    } => "1a06080c103c28036a0d08e80710321a0174203128ac02";
}
