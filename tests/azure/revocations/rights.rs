//! The dry run finds a hub credential that cannot revoke.

use berth_sim::{apply, simulated};

use super::STOLEN;
use crate::bed::helpers::{A, units};
use crate::bed::{AzureBed, fail};

#[apply(simulated!)]
async fn dry_run_finds_a_missing_right() {
    let bed = AzureBed::with_individuals(1).await;
    bed.run(fail("hub.identity.delete", 401, None, 1_000)).await;
    let (code, output) = bed.revoke_ids(&format!("{STOLEN} --dry-run")).await;
    assert!(code == 1 && output.contains("RegistryWrite"), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn dry_run_tests_each_hub_once() {
    let bed = AzureBed::with_individuals(6).await;
    let (code, output) = bed.revoke_ids(&format!("{} --dry-run", units(6).join(" "))).await;
    assert_eq!((code, bed.count_calls("hub.identity.delete")), (0, 1), "{output}");
    bed.stop().await;
}

#[apply(simulated!)]
async fn dry_run_spares_a_device_with_the_name_of_the_probe() {
    let bed = AzureBed::with_individuals(1).await;
    bed.create_identities(&["berth-doctor-probe".to_owned()], A).await;
    let (code, output) = bed.revoke_ids(&format!("{STOLEN} --dry-run")).await;
    assert_eq!((code, bed.count_calls("hub.identity.delete")), (0, 0), "{output}");
    bed.stop().await;
}
