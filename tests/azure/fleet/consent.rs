//! A move loses only what its operator has accepted.

use berth_azure::hub::DeviceStatus;
use berth_client::v1;
use berth_emulator::Command;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;
use serde_json::json;

use super::case::Trait;
use super::risks::{A, B, C, Fact, after_handover};
use super::world::Fleet;
use crate::bed::helpers::printed_commands;
use crate::bed::{DPS, fail};

const LOSSES: [(Fact, &str); 6] = [
    (Fact::NoRecord, "TWIN_NOT_CARRIED"),
    (Fact::OldTwin, "TWIN_OVERWRITTEN"),
    (Fact::Edge, "IOT_EDGE"),
    (Fact::Child, "IOT_EDGE_CHILD"),
    (Fact::Module, "MODULES"),
    (Fact::Queue, "QUEUED_MESSAGES"),
];

impl Fleet {
    async fn with(traits: &[Trait], fact: Fact) -> Self {
        let mut fleet = Self::start(traits).await;
        fleet.arrange(fact).await;
        fleet
    }

    /// Starts an automatic move of the first hub over gRPC, which reads no sample.
    pub async fn move_unplanned(&self, mode: v1::MigrationMode) {
        let selector = v1::DeviceSelector { hub: A.to_owned(), ..Default::default() };
        let spec = v1::MigrationSpec {
            mode: mode.into(),
            population: Some(v1::migration_spec::Population::Selector(selector)),
            target: Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(B.to_owned())) }),
            automatic: true,
            ..Default::default()
        };
        let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
        self.bed.client.create_migration(request).await.unwrap();
    }

    /// Expects that `m0` stays at `hub` when it restarts.
    async fn expect_to_stay(&mut self, hub: &str) {
        self.pass(120).await;
        assert!(self.register(0).await, "{}", self.report);
        assert_eq!(self.devices[0].hub, Some(hub), "{}", self.report);
    }

    /// Waits until the status asks for consent to `kind`, and pastes its command.
    pub async fn accept_as_advised(&mut self, kind: &str) {
        let status = self.wait_for("migrate status 1", &format!("--accept {kind}")).await;
        let commands = printed_commands(&status);
        self.run(commands.iter().find(|command| command.contains("--accept")).expect(&status)).await;
    }
}

#[apply(simulated!)]
async fn command_refuses_each_loss_until_it_is_accepted() {
    for (fact, kind) in LOSSES {
        let mut fleet = Fleet::with(&[], fact).await;
        let line = format!("migrate create m0 --to {B} --automatic");
        let (code, output) = fleet.bed.try_berth(&line).await;
        assert_eq!(code, 1, "{output}");
        assert!(
            output.contains(&format!("{kind} (`m0`)")) && output.contains(&format!("--accept {kind}")),
            "{output}"
        );
        assert!(fleet.migrations().await.is_empty());
        fleet.run(&format!("{line} --accept {}", kind.to_lowercase().replace('_', "-"))).await;
        fleet.wait_for_call("dps.enrollment.bulk").await;
        fleet.register_until_at(0, B).await;
        fleet.stop().await;
    }
}

#[apply(simulated!)]
async fn every_entry_point_refuses_a_loss() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("hub cordon {C}")).await;
    fleet.run(&format!("migrate create m1 --to {B}")).await;
    fleet.arrange(Fact::Child).await;
    let revision = fleet.bed.node.directory().newest().revision();
    for line in [
        format!("migrate run m0 --to {B} --yes"),
        format!("migrate run m0 --to {B} --yes --accept MODULES"),
        format!("migrate create m0 --to {B} --dry-run"),
        format!("balance --empty {A} --create"),
        "migrate start 1".to_owned(),
    ] {
        let refusal = fleet.try_berth(&line).await.unwrap_err();
        assert!(refusal.contains("--accept IOT_EDGE"), "{line}: {refusal}");
    }
    let spec = json!({ "spec": { "selector": { "hub": A }, "target": { "hub": B } } });
    for refusal in
        [fleet.http("POST /v1/migrations", spec).await, fleet.http("POST /v1/migrations/1/start", "{}").await]
    {
        assert!(refusal.contains("RISK_NOT_ACCEPTED"), "{refusal}");
    }
    assert_eq!(fleet.bed.node.directory().newest().revision(), revision);
    fleet.stop().await;
}

#[apply(simulated!)]
async fn leader_holds_each_loss_that_no_plan_has_seen() {
    for (fact, kind) in LOSSES {
        let mut fleet = Fleet::with(&[], fact).await;
        fleet.move_unplanned(v1::MigrationMode::Handover).await;
        fleet.wait_for_members(1, kind).await;
        assert_eq!(fleet.bed.enrolled_hub("m0").await, A, "{kind}");
        fleet.accept_as_advised("").await;
        fleet.pass_while(async |fleet| fleet.bed.enrolled_hub("m0").await == A).await;
        fleet.stop().await;
    }
}

#[apply(simulated!)]
async fn hook_holds_a_loss_and_moves_the_other_members() {
    for (fact, kind) in
        [(Fact::OldTwin, "TWIN_OVERWRITTEN"), (Fact::Module, "MODULES"), (Fact::Queue, "QUEUED_MESSAGES")]
    {
        let mut fleet = Fleet::with(&[Trait::Group], fact).await;
        fleet.move_unplanned(v1::MigrationMode::Handover).await;
        fleet.wait_for("migrate status 1", "MOVING").await;
        fleet.register(0).await;
        assert_eq!(fleet.devices[0].hub, Some(A), "{kind}");
        fleet.register_until_at(1, B).await;
        fleet.accept_as_advised(kind).await;
        fleet.register_until_at(0, B).await;
        fleet.stop().await;
    }
}

#[apply(simulated!)]
async fn hold_ends_with_its_cause() {
    let mut fleet = Fleet::with(&[], Fact::Queue).await;
    fleet.move_unplanned(v1::MigrationMode::Handover).await;
    fleet.wait_for_members(1, "QUEUED_MESSAGES").await;
    fleet.bed.run(Command::Queue { hub: A.to_owned(), device: "m0".to_owned(), messages: 0 }).await;
    fleet.register_until_at(0, B).await;
    assert!(fleet.migrations().await[0].spec.as_ref().unwrap().accept.is_empty());
    fleet.stop().await;
}

#[apply(simulated!)]
async fn next_leader_keeps_the_consent_and_the_holds() {
    let mut fleet = Fleet::with(&[], Fact::Child).await;
    fleet.move_unplanned(v1::MigrationMode::Handover).await;
    fleet.wait_for_members(1, "IOT_EDGE_CHILD").await;
    fleet.run("migrate resume 1 --accept IOT_EDGE").await;
    let mut fleet = Box::pin(fleet.restart()).await;
    fleet.register_until_at(1, B).await;
    fleet.expect_to_stay(A).await;
    fleet.accept_as_advised("IOT_EDGE_CHILD").await;
    fleet.register_until_at(0, B).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn unread_member_waits_until_that_is_accepted() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.bed.run(fail("hub.query", 500, None, 9_999)).await;
    fleet.run(&format!("migrate create m0 --to {B} --automatic")).await;
    fleet.expect_to_stay(A).await;
    fleet.accept_as_advised("NOT_CHECKED").await;
    fleet.register_until_at(0, B).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn every_interface_shows_that_a_move_is_blocked() {
    let mut fleet = Fleet::with(&[], Fact::Module).await;
    fleet.move_unplanned(v1::MigrationMode::Handover).await;
    let advice = "migrate resume 1 --accept MODULES";
    fleet.wait_for("migrate status 1", advice).await;
    let request = v1::GetObservationsRequest { migration: "migrations/1".to_owned(), ..Default::default() };
    let texts = [
        fleet.bed.client.observations(request).await.unwrap().blocker.unwrap().text,
        fleet.bed.try_berth("status").await.1,
        fleet.run("migrate status 1 --json").await,
        fleet.http("GET /v1/migrations/1", "").await,
    ];
    for text in texts {
        assert!(text.contains(advice), "{text}");
    }
    assert!(fleet.http("GET /console/migration?id=1", "").await.contains("not accepted: MODULES"));
    assert!(fleet.run("migrate list").await.contains("blocked"));
    let gauge =
        async |fleet: &Fleet| fleet.http("GET /metrics", "").await.contains("berth_blocked_migrations 1");
    fleet.pass_while(async |fleet| !gauge(fleet).await).await;
    fleet.run(advice).await;
    fleet.pass_while(gauge).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn watch_fails_once_only_held_members_remain() {
    let mut fleet = Fleet::with(&[], Fact::Module).await;
    fleet.move_unplanned(v1::MigrationMode::Handover).await;
    fleet.register_until_at(1, B).await;
    fleet.wait_for_members(1, "SETTLED").await;
    fleet.pass(120).await;
    let (code, output) = fleet.bed.try_berth("migrate watch 1").await;
    assert_eq!(code, 1, "{output}");
    assert!(output.contains("--accept MODULES"), "{output}");
    fleet.stop().await;
}

#[apply(simulated!)]
async fn watch_fails_if_azure_has_not_confirmed_a_member() {
    let mut fleet = Fleet::start(&[]).await;
    fleet.run(&format!("migrate create m0 m1 --to {B} --automatic --cut-over")).await;
    fleet.register_until_at(0, B).await;
    fleet.wait_for_members(1, "SETTLED").await;
    fleet.run("migrate complete 1 --stragglers 1").await;
    fleet.wait_for("migrate status 1", "COMPLETED").await;
    let (code, output) = fleet.bed.try_berth("migrate watch 1").await;
    assert_eq!(code, 1, "{output}");
    fleet.stop().await;
}

#[apply(simulated!)]
async fn command_of_a_group_is_withheld_until_its_risks_are_accepted() {
    for (fact, kind) in [(Fact::Module, "MODULES"), (Fact::Revoked, "REVOKED")] {
        let fleet = Fleet::with(&[Trait::Group, Trait::NoHook], fact).await;
        let plan = format!("migrate plan --from {A} --to {B}");
        for line in [plan.clone(), format!("{plan} --json")] {
            let output = fleet.bed.berth(&line).await;
            assert!(!output.contains("--iot-hubs") && output.contains(kind), "{output}");
        }
        assert!(fleet.bed.berth(&format!("{plan} --accept {kind}")).await.contains("--iot-hubs"));

        fleet.move_unplanned(v1::MigrationMode::Handover).await;
        let status = fleet.bed.await_status(&format!("--accept {kind}")).await;
        let members = fleet.bed.berth("migrate members 1").await;
        assert!(!status.contains("--iot-hubs") && !members.contains("--iot-hubs"), "{status}{members}");
        fleet.bed.berth(&format!("migrate resume 1 --accept {kind}")).await;
        fleet.bed.await_status("--iot-hubs").await;
        fleet.stop().await;
    }
}

#[apply(simulated!)]
async fn cut_over_switches_no_wave_during_an_outage() {
    for (service, kind) in [(B, "DESTINATION_DOWN"), (DPS, "DPS_DOWN")] {
        let mut fleet = Fleet::start(&[]).await;
        fleet.bed.set_outage(service, true).await;
        fleet.move_unplanned(v1::MigrationMode::CutOver).await;
        fleet.wait_for("migrate status 1", &format!("--accept {kind}")).await;
        let refusal = fleet.try_berth("migrate start 1").await.unwrap_err();
        assert!(refusal.contains(&format!("--accept {kind}")), "{refusal}");
        assert!(fleet.bed.are_at(&["m0".to_owned(), "m1".to_owned()], Some(A)));
        fleet.bed.set_outage(service, false).await;
        fleet.register_until_at(0, B).await;
        fleet.stop().await;
    }
}

#[apply(simulated!)]
async fn member_that_is_held_after_a_switch_returns_with_a_rollback() {
    let mut fleet = Fleet::with(&[], Fact::Module).await;
    fleet.move_unplanned(v1::MigrationMode::CutOver).await;
    fleet.wait_for_members(1, "MODULES").await;
    fleet.expect_to_stay(A).await;
    fleet.run("migrate rollback 1").await;
    fleet.wait_for("migrate status 1", "ROLLED_BACK").await;
    assert!(fleet.call(fleet.devices[0]).await);
    fleet.stop().await;
}

#[apply(simulated!)]
async fn rollback_is_not_refused_but_holds_a_loss() {
    let mut fleet = after_handover(&[]).await;
    fleet.add_old_twin(A).await;
    fleet.run("migrate rollback 1 --now").await;
    fleet.expect_to_stay(B).await;
    fleet.accept_as_advised("TWIN_OVERWRITTEN").await;
    fleet.register_until_at(0, A).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn only_an_urgent_rollback_waits_for_no_queue() {
    for (flag, expected) in [("--follow", B), ("--now", A)] {
        let mut fleet = after_handover(&[]).await;
        fleet.bed.run(Command::Disconnect { hub: B.to_owned(), device: "m0".to_owned() }).await;
        fleet.bed.run(Command::Queue { hub: B.to_owned(), device: "m0".to_owned(), messages: 1 }).await;
        fleet.run(&format!("migrate rollback 1 {flag}")).await;
        fleet.bed.pass_minutes(5, 10).await;
        assert_eq!(fleet.bed.enrolled_hub("m0").await, expected, "{flag}");
        fleet.stop().await;
    }
}

#[apply(simulated!)]
async fn evacuation_is_its_own_consent() {
    let mut fleet = Fleet::with(&[], Fact::Module).await;
    let output = fleet.run(&format!("evacuate {A} --to {B} --reason test")).await;
    assert!(output.contains("module twins do not move"), "{output}");
    fleet.register_until_at(0, B).await;
    assert!(fleet.migrations().await[0].spec.as_ref().unwrap().accept.is_empty());
    fleet.stop().await;
}

#[apply(simulated!)]
async fn registry_shows_the_modules_of_a_hub_that_refuses_queries() {
    let mut fleet = Fleet::with(&[], Fact::Module).await;
    fleet.refuse(A, "hub.query").await;
    fleet.move_unplanned(v1::MigrationMode::Handover).await;
    fleet.wait_for_members(1, "MODULES").await;
    fleet.register_until_at(1, B).await;
    fleet.expect_to_stay(A).await;
    fleet.stop().await;
}

/// Starts the move of a group that needs pointing, with a revoked `m0`. Expects no command in any status.
async fn expect_no_command(flags: &str, restarts: bool) {
    let mut fleet = Fleet::with(&[Trait::Group, Trait::NoHook], Fact::Revoked).await;
    fleet.bed.berth(&format!("migrate create m1 m0 --to {B} --automatic {flags}")).await;
    if restarts {
        fleet.bed.await_status("--accept REVOKED").await;
        fleet = Box::pin(fleet.restart()).await;
    }
    for _ in 0..60 {
        fleet.pass(1).await;
        let status = fleet.bed.berth("migrate status 1").await + &fleet.bed.berth("migrate members 1").await;
        assert!(!status.contains("--iot-hubs"), "{status}");
    }
    fleet.bed.await_status("--accept REVOKED").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn command_stays_withheld_while_a_revocation_is_stored() {
    expect_no_command("", false).await;
}

#[apply(simulated!)]
async fn next_leader_withholds_the_command_for_a_later_wave() {
    expect_no_command("--wave 1 --wave rest", true).await;
}

#[apply(simulated!)]
async fn command_appears_once_the_cause_in_a_later_wave_is_gone() {
    let fleet = Fleet::with(&[Trait::Group, Trait::NoHook], Fact::Revoked).await;
    fleet.bed.berth(&format!("migrate create m1 m0 --to {B} --automatic --wave 1 --wave rest")).await;
    fleet.bed.await_status("--accept REVOKED").await;
    fleet.bed.set_identities(&["m0".to_owned()], DeviceStatus::Enabled).await;
    fleet.bed.await_status("--iot-hubs").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn dry_run_of_a_rollback_does_not_advise_to_resume_the_move() {
    let fleet = after_handover(&[]).await;
    fleet.add_old_twin(A).await;
    let output = fleet.bed.berth("migrate rollback 1 --dry-run").await;
    assert!(output.contains("add --accept TWIN_OVERWRITTEN") && !output.contains("resume"), "{output}");
    fleet.stop().await;
}

#[apply(simulated!)]
async fn registry_shows_the_modules_of_a_hub_that_throttles_queries() {
    let mut fleet = Fleet::with(&[], Fact::Module).await;
    fleet.bed.run(fail("hub.query", 429, None, 9_999)).await;
    fleet.move_unplanned(v1::MigrationMode::Handover).await;
    fleet.wait_for_members(1, "MODULES").await;
    fleet.register_until_at(1, B).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn refused_start_names_a_command_that_works() {
    let fleet = Fleet::start(&[]).await;
    fleet.bed.berth(&format!("migrate create m0 --to {B} --cut-over")).await;
    fleet.bed.set_outage(DPS, true).await;
    let start = v1::StartMigrationRequest { name: "migrations/1".to_owned(), ..Default::default() };
    let refusal = fleet.bed.client.start_migration(start).await.unwrap_err().to_string();
    fleet.bed.berth(printed_commands(&refusal).last().expect(&refusal)).await;
    assert!(fleet.bed.are_at(&["m0".to_owned()], Some(B)));
    fleet.stop().await;
}

#[apply(simulated!)]
async fn status_names_the_hooks_hold_of_an_instructed_member() {
    let mut fleet = Fleet::start(&[Trait::Group]).await;
    fleet.move_unplanned(v1::MigrationMode::Handover).await;
    fleet.register_until_at(1, B).await;
    fleet.pass(120).await;
    fleet.arrange(Fact::Queue).await;
    fleet.register(0).await;
    assert_eq!(fleet.devices[0].hub, Some(A));
    fleet.accept_as_advised("QUEUED_MESSAGES").await;
    fleet.register_until_at(0, B).await;
    fleet.stop().await;
}

/// Registers `m0`, and runs `event` once the hook has instructed it. Returns the hub that it gets.
async fn register_beside(event: Command) -> String {
    let mut fleet = Fleet::start(&[Trait::Group]).await;
    // Without the enrollment, the leader cannot instruct the member before the hook does.
    fleet.bed.run(fail("dps.enrollment.get", 500, None, 9_999)).await;
    fleet.move_unplanned(v1::MigrationMode::Handover).await;
    fleet.pass(20).await;
    let device = fleet.devices[0];
    let is_instructed = || {
        let mapping = fleet.bed.node.directory().newest().device(&device.id.parse().unwrap()).unwrap();
        mapping.unwrap().member.unwrap().is_instructed
    };
    assert!(!is_instructed());

    fleet.bed.run(Command::Latency { operation: "hub.twin.get".to_owned(), ms: 600 }).await;
    fleet.bed.run(Command::Disconnect { hub: A.to_owned(), device: device.id.to_owned() }).await;
    fleet.firmware(device).begin(None).await.unwrap();
    let assigned = || fleet.assignment(device).filter(|record| record.status == "assigned");
    eventually(async || is_instructed().then_some(())).await.unwrap();
    fleet.bed.run(event).await;
    let hub = eventually(async || assigned()).await.unwrap().hub.unwrap();
    fleet.stop().await;
    hub
}

#[apply(simulated!)]
async fn hook_holds_a_member_whose_message_arrives_during_its_check() {
    let message = Command::Queue { hub: A.to_owned(), device: "m0".to_owned(), messages: 1 };
    assert_eq!(register_beside(message).await, A);
}

#[apply(simulated!)]
async fn hook_holds_a_member_whose_second_read_fails() {
    assert_eq!(register_beside(fail("hub.twin.get", 500, None, 9_999)).await, A);
}

#[apply(simulated!)]
async fn member_is_checked_soon_after_the_hook_has_held_it_for_its_queue() {
    let mut fleet = Fleet::with(&[Trait::Group], Fact::Queue).await;
    fleet.move_unplanned(v1::MigrationMode::Handover).await;
    fleet.register_until_at(1, B).await;
    fleet.bed.pass_minutes(600, 600).await;
    fleet.register(0).await;
    assert_eq!(fleet.devices[0].hub, Some(A));
    fleet.bed.run(Command::Queue { hub: A.to_owned(), device: "m0".to_owned(), messages: 0 }).await;
    fleet.bed.soon(1, async || !fleet.bed.berth("migrate members 1").await.contains("queued messages")).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn urgent_rollback_does_not_wait_for_a_hub_that_throttles_twin_reads() {
    let fleet = after_handover(&[]).await;
    let fault = json!({ "operation": "hub.twin.get", "host": A, "status": 429, "count": 9_999 });
    fleet.bed.run(Command::FailNext { fault: serde_json::from_value(fault).unwrap() }).await;
    fleet.bed.try_berth_in_time("migrate rollback 1 --now").await;
    fleet.bed.within(5, async || fleet.bed.enrolled_hub("m0").await == A).await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn plan_that_has_missed_the_modules_prints_no_command() {
    let fleet = Fleet::with(&[Trait::Group, Trait::NoHook], Fact::Module).await;
    fleet.bed.run(fail("hub.query", 429, None, 9_999)).await;
    let (_, plan) = fleet.bed.try_berth_in_time(&format!("migrate plan --from {A} --to {B}")).await;
    assert!(!plan.contains("--iot-hubs") && plan.contains("--accept NOT_CHECKED"), "{plan}");

    fleet
        .bed
        .try_berth_in_time(&format!("migrate create m1 m0 --to {B} --automatic --wave 1 --wave rest"))
        .await;
    let status = fleet.bed.await_status("--accept NOT_CHECKED").await;
    assert!(!status.contains("--iot-hubs"), "{status}");
    fleet.bed.run(Command::ClearFaults).await;
    fleet.bed.await_status("--accept MODULES").await;
    fleet.stop().await;
}

#[apply(simulated!)]
async fn outage_of_the_source_releases_no_command() {
    let fleet = Fleet::with(&[Trait::Group, Trait::NoHook], Fact::Revoked).await;
    fleet.bed.berth(&format!("migrate create m1 m0 --to {B} --automatic --wave 1 --wave rest")).await;
    fleet.bed.await_status("--accept REVOKED").await;
    fleet.bed.set_outage(A, true).await;
    for _ in 0..10 {
        fleet.bed.pass_minutes(1, 10).await;
        let status = fleet.bed.berth("migrate status 1").await;
        assert!(!status.contains("--iot-hubs"), "{status}");
    }
    fleet.stop().await;
}
