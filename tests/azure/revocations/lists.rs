//! One command revokes many devices.

use std::io::{ErrorKind, Write};

use berth_sim::{apply, simulated};
use serde_json::Value;

use super::STOLEN;
use crate::bed::helpers::{A, units};
use crate::bed::{AzureBed, DPS, SCOPE, fail};

impl AzureBed {
    /// Returns the flag that names a file with this text.
    fn list_flag(&self, text: &str) -> String {
        let path = self.dir.path().join("stolen.csv");
        std::fs::write(&path, text).unwrap();
        format!("--ids-file {}", path.display())
    }

    fn count_enabled(&self) -> usize {
        self.azure.identities(A).iter().filter(|(_, is_enabled)| *is_enabled).count()
    }
}

#[apply(simulated!)]
async fn table_with_a_repeated_id_gives_one_result_for_each_place() {
    let bed = AzureBed::with_individuals(3).await;
    let list = bed.list_flag("site;deviceId\r\npier;unit-000000\r\npier;unit-000001\r\nyard;unit-000000\r\n");
    let (code, output) = bed.revoke_ids(&format!("{list} --json")).await;
    assert_eq!((code, bed.count_enabled()), (0, 1), "{output}");
    let rows: Vec<Value> = serde_json::from_str(&output).unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| &row["state"])), ["DISABLED"; 4]);
    bed.stop().await;
}

#[apply(simulated!)]
async fn all_unknown_ids_are_named() {
    let bed = AzureBed::with_individuals(1).await;
    let (code, output) = bed.revoke_ids(&format!("typo-1 {STOLEN} typo-2")).await;
    assert!(code == 3 && output.contains("typo-1") && output.contains("typo-2"), "{output}");
    assert_eq!((bed.count_enabled(), bed.count_calls("dps.enrollment.put")), (1, 0));
    bed.stop().await;
}

#[apply(simulated!)]
async fn devices_that_have_registered_since_the_last_sweep_are_found() {
    let bed = AzureBed::realistic().await;
    bed.berth(&format!("scope update {SCOPE} --read-through false")).await;
    bed.seed("unit-", A, 3).await;
    bed.spend_budgets(&[]);
    let (code, output) = bed.revoke_ids(&units(3).join(" ")).await;
    assert_eq!((code, bed.count_enabled()), (0, 0), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn id_that_dps_cannot_be_asked_about_is_not_unknown() {
    let bed = AzureBed::realistic().await;
    bed.seed("unit-", A, 1).await;
    bed.berth(&format!("scope update {SCOPE} --read-through false")).await;
    bed.set_outage(DPS, true).await;
    let (code, output) = bed.try_berth(&format!("device revoke {STOLEN} --reason stolen")).await;
    assert_eq!(code, 4, "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn id_is_unknown_in_a_fleet_that_reads_no_dps() {
    for flag in ["--service-host=", "--credential-ref="] {
        let bed = AzureBed::realistic().await;
        bed.berth(&format!("scope update {SCOPE} {flag}")).await;
        bed.revoke_with_code(3).await;
        bed.stop().await;
    }
}

#[apply(simulated!)]
async fn empty_list_is_refused() {
    let bed = AzureBed::with_individuals(1).await;
    let (code, output) = bed.revoke_ids(&bed.list_flag("\n")).await;
    assert_eq!(code, 1, "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn long_list_needs_a_yes_and_ends_within_the_quotas() {
    let bed = AzureBed::with_individuals(101).await;
    let list = bed.list_flag(&units(101).join("\n"));
    let (code, output) = bed.revoke_ids(&format!("{list} --json")).await;
    assert!(code == 2 && output.contains("--yes"), "{output}");
    assert_eq!(bed.count_enabled(), 101);

    let pages = bed.count_calls("dps.enrollment.query");
    let (code, output) = bed.revoke_ids(&format!("{list} --yes")).await;
    assert_eq!((code, bed.count_enabled(), bed.throttled()), (0, 0, 0), "{output}");
    assert_eq!(bed.count_calls("dps.enrollment.query") - pages, 2, "one listing has two pages");
    bed.stop().await;
}

#[apply(simulated!)]
async fn throttled_write_is_repeated() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("hub.identity.put", 429, None, 2)).await;
    let output = bed.revoke_with_code(0).await;
    assert!(!output.contains("already"), "{output}");
    assert_eq!(bed.count_enabled(), 0);
    bed.stop().await;
}

#[apply(simulated!)]
async fn endless_throttling_ends_the_command() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("hub.identity.put", 429, None, 1_000)).await;
    bed.revoke_with_code(1).await;
    bed.stop().await;
}

struct ClosedPipe;

impl Write for ClosedPipe {
    fn write(&mut self, _: &[u8]) -> std::io::Result<usize> {
        Err(ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[apply(simulated!)]
async fn closed_pipe_neither_stops_the_list_nor_hides_a_failure() {
    let bed = AzureBed::with_individuals(9).await;
    // The leader would try a device that has just registered twice.
    bed.pass_minutes(2, 10).await;
    bed.run(fail("hub.identity.put", 503, None, 1)).await;
    let ids = units(9).join(" ");
    let line = format!("berth device revoke {ids} --reason stolen --endpoints {}", bed.node.endpoint());
    let words = Vec::from_iter(line.split(' ').map(str::to_owned));
    let command =
        tokio::task::spawn_local(berth::run_async(words, Box::new(ClosedPipe), Box::new(std::io::sink())));
    bed.soon(10, async || command.is_finished()).await;
    assert_eq!((command.await.unwrap(), bed.count_enabled()), (1, 1));
    bed.stop().await;
}
