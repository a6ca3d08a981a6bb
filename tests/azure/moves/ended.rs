//! Many ended migrations, each with a straggler that has not returned.

use berth_emulator::{Clock as _, Command};
use berth_proto::v1;
use berth_sim::{apply, simulated};
use berth_tests::process::eventually;

use crate::bed::helpers::{A, B, units};
use crate::bed::{AzureBed, DPS, HUBS, SCOPE, ids};

/// More than one query can name.
const ENDED: u32 = 110;
const MEMBERS: u32 = 300;

/// Ends one migration for each of `count` sleeping devices. `flags` choose its kind.
async fn end_moves(bed: &AzureBed, count: u32, flags: &str) {
    bed.seed_and_assign("old-", A, ENDED).await;
    for id in ids("old-", count) {
        bed.berth(&format!("migrate create {id} --to {B} --automatic {flags}")).await;
    }
    let is_instructed = |migration: &berth_core::migration::Migration| {
        migration.head.released > 0 && migration.tally().by_phase(migration.spec.mode)[0] == 0
    };
    bed.within(10, async || bed.node.directory().newest().migrations().iter().all(is_instructed)).await;
    for no in 1..=count {
        let request = v1::CompleteMigrationRequest {
            name: format!("migrations/{no}"),
            stragglers_max: 1,
            ..Default::default()
        };
        bed.client.complete_migration(request).await.unwrap();
    }
    bed.within(10, async || bed.node.directory().newest().migrations().open().next().is_none()).await;
}

/// Returns a fleet whose moves ended 390 days ago.
async fn old_fleet(ended: u32) -> AzureBed {
    let bed = AzureBed::realistic().await;
    end_moves(&bed, ended, "").await;
    bed.pass_minutes(390 * 24 * 60, 390 * 86_400).await;
    bed
}

/// Returns the minutes in which a new leader follows some members of an open move, and those of its sweep.
async fn times_after_a_restart(ended: u32) -> [f64; 2] {
    let bed = old_fleet(ended).await;
    bed.seed_and_assign("unit-", A, MEMBERS).await;
    let list = bed.dir.path().join("members");
    std::fs::write(&list, units(MEMBERS).join("\n")).unwrap();
    bed.berth(&format!("migrate create --ids-file {} --to {B} --automatic", list.display())).await;
    bed.pass_minutes(4, 2).await;

    let bed = bed.restart().await;
    bed.pass_minutes(2, 2).await;
    let moved = Vec::from_iter(units(MEMBERS).into_iter().step_by(15));
    bed.place_all(&moved, B).await;
    let followed = bed.within(10, async || bed.are_at(&moved, Some(B))).await;
    let started = bed.clock.now();
    bed.finish_sweep().await;
    let swept = bed.clock.now().since(started).as_secs_f64() / 60.0;
    bed.stop().await;
    [followed, swept]
}

#[apply(simulated!)]
async fn old_moves_delay_neither_an_open_move_nor_a_sweep() {
    let (new, old) = (times_after_a_restart(0).await, times_after_a_restart(ENDED).await);
    println!("minutes to follow and to sweep: {new:.2?} without ended moves, {old:.2?} with them");
    // The time to follow also depends on the phase of the polling pass, so only its promise is checked.
    assert!(old[0] <= 2.0 && old[1] <= 1.5 * new[1], "{new:?} {old:?}");
}

#[apply(simulated!)]
async fn new_leader_looks_for_old_stragglers_in_shared_calls() {
    let bed = old_fleet(ENDED).await.restart().await;
    let before = ["hub.query", "dps."].map(|calls| bed.count_calls(calls));
    bed.pass_minutes(2, 2).await;
    let [queries, dps] = ["hub.query", "dps."].map(|calls| bed.count_calls(calls));
    assert!(queries - before[0] <= 8 && dps - before[1] <= 65, "{:?}", bed.azure.calls());

    bed.pass_minutes(5, 2).await;
    let arrived = Vec::from_iter(ids("old-", ENDED).step_by(50));
    bed.place_all(&arrived, B).await;
    bed.pass_minutes(46, 20).await;
    bed.within(2, async || bed.are_at(&arrived, Some(B))).await;
    assert!(bed.count_calls("hub.query") - queries <= 6, "{:?}", bed.azure.calls());
    bed.stop().await;
}

#[apply(simulated!)]
async fn forget_names_only_the_stragglers_that_are_still_awaited() {
    let bed = AzureBed::with_individuals(13).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic")).await;
    bed.await_instructed(13).await;
    bed.berth("migrate complete 1 --stragglers 13").await;
    bed.reach(v1::MigrationPhase::Completed).await;
    bed.place_all(&units(1), B).await;
    bed.within(5, async || bed.are_at(&units(1), Some(B))).await;
    bed.berth("device remove unit-000001").await;
    for flags in ["--dry-run", ""] {
        let output = bed.berth(&format!("migrate forget 1 {flags}")).await;
        assert!(output.contains("awaits 11 stragglers") && output.matches("unit-").count() == 10, "{output}");
        assert!(!output.contains("unit-000000") && !output.contains("unit-000001"), "{output}");
    }
    bed.stop().await;
}

#[apply(simulated!)]
async fn status_counts_the_older_moves_with_unreachable_stragglers() {
    let bed = AzureBed::realistic().await;
    end_moves(&bed, 8, "--cut-over").await;
    let status =
        eventually(|| async { Some(bed.berth("status").await).filter(|text| text.contains("older")) });
    let status = status.await.unwrap();
    assert!(status.contains("3 more unreachable devices of 3 older migrations"), "{status}");
    assert!(status.contains("migration 4 has") && !status.contains("migration 3 has"), "{status}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn console_pages_from_the_newest_migration() {
    let bed = AzureBed::realistic().await;
    end_moves(&bed, 3, "").await;
    let (mut page_token, mut names) = (berth_proto::convert::NEWEST_FIRST.to_owned(), Vec::new());
    while !page_token.is_empty() {
        let request = v1::ListMigrationsRequest { page_size: 2, page_token, ..Default::default() };
        let page = bed.client.migrations(request).await.unwrap();
        names.extend(page.migrations.into_iter().map(|migration| migration.name));
        page_token = page.next_page_token;
    }
    assert_eq!(names, ["migrations/3", "migrations/2", "migrations/1"]);
    assert_eq!(bed.first_migration().await.name, "migrations/1");
    bed.stop().await;
}

/// Ends one move of 60 sleeping devices, and restarts the leader.
async fn sixty_stragglers(flags: &str) -> AzureBed {
    let bed = AzureBed::with_individuals(60).await;
    bed.berth(&format!("migrate create --from {A} --to {B} --automatic {flags}")).await;
    bed.pass_minutes(2, 2).await;
    bed.berth("migrate complete 1 --stragglers 60").await;
    bed.reach(v1::MigrationPhase::Completed).await;
    bed.restart().await
}

#[apply(simulated!)]
async fn new_leader_confirms_a_switched_straggler_before_its_turn() {
    let bed = sixty_stragglers("--cut-over").await;
    bed.place_all(&Vec::from_iter(units(60).into_iter().step_by(6)), B).await;
    // The target's registry confirms only eight at once.
    bed.within(1, async || bed.first_migration().await.unreachable <= 53).await;
    bed.within(2, async || bed.first_migration().await.unreachable == 50).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn sweep_lists_waiting_stragglers_without_reads_and_repairs_arrived_ones() {
    for (flags, class) in [("", v1::DriftClass::Enrollment), ("--cut-over", v1::DriftClass::Pending)] {
        let bed = sixty_stragglers(flags).await;
        let arrived = Vec::from_iter(units(60).into_iter().step_by(12));
        bed.place_all(&arrived, B).await;
        let sweep = bed.finish_sweep().await;
        let found = Vec::from_iter(sweep.found.iter().map(|found| (found.class(), found.count)));
        assert!(found == [(class, 55)] && sweep.verified <= 20 && bed.are_at(&arrived, Some(B)), "{sweep:?}");
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn enrollment_that_dps_shows_late_is_listed() {
    let bed = AzureBed::realistic().await;
    // The move ends up to one step of the clock after its write, so that step is added to the lag that Berth allows for.
    bed.run(Command::Lie { service: DPS.to_owned(), ms: 6_900 }).await;
    end_moves(&bed, 1, "").await;
    let is_listed = async || {
        let drifts = bed.client.list_drift(v1::ListDriftRequest::default()).await.unwrap().drifts;
        drifts.iter().any(|drift| drift.class() == v1::DriftClass::Enrollment)
    };
    bed.soon(1, is_listed).await;
    bed.stop().await;
}

#[apply(simulated!)]
async fn straggler_that_registers_elsewhere_soon_after_its_switch_is_followed() {
    let bed = AzureBed::realistic().await;
    let linked_hubs =
        Some(v1::DesiredLinkedHubs { hubs: Vec::from_iter(HUBS[..3].iter().map(ToString::to_string)) });
    let scopes = vec![v1::DesiredScope { name: SCOPE.to_owned(), linked_hubs, ..Default::default() }];
    let desired = Some(v1::DesiredTopology { scopes, ..Default::default() });
    bed.client.apply(v1::ApplyRequest { desired, ..Default::default() }).await.unwrap();
    let started = bed.clock.now();
    end_moves(&bed, 1, "--cut-over").await;
    bed.clock.advance(std::time::Duration::from_secs(3));
    let straggler = Vec::from_iter(ids("old-", 1));
    bed.place_all(&straggler, HUBS[2]).await;
    assert!(bed.clock.now().since(started).as_secs() < 60, "the record is within the margin for clock skew");
    bed.within(2, async || bed.are_at(&straggler, Some(HUBS[2]))).await;
    bed.stop().await;
}
