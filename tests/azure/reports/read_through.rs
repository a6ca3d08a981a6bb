//! Tests single lookups that read through to Azure under default settings, and their answers when Azure is unavailable.

use std::time::Duration;

use berth_sim::{apply, simulated};

use crate::bed::helpers::{A, units};
use crate::bed::{AzureBed, DPS, SCOPE, emulator, fail};

const ID: &str = "unit-000000";

#[apply(simulated!)]
async fn lookup_finds_a_device_that_has_just_registered() {
    let bed = AzureBed::start(emulator()).await;
    bed.seed("unit-", A, 1).await;
    assert!(bed.berth(&format!("lookup {ID}")).await.contains(A));
}

#[apply(simulated!)]
async fn scope_without_a_credential_is_skipped() {
    let bed = AzureBed::start(emulator()).await;
    bed.berth(&format!("scope create bare --service-host {DPS}")).await;
    let error = bed.client.lookup("mistyped", None).await.unwrap_err();
    assert!(error.is_not_found(), "{error}");
}

#[apply(simulated!)]
async fn refused_credential_is_an_outage_that_names_the_way_out() {
    let bed = AzureBed::start(emulator()).await;
    bed.run(fail("dps.registration.get", 401, None, 100)).await;
    let error = bed.client.lookup("mistyped", None).await.unwrap_err();
    let advice = format!("`berth scope update {SCOPE} --read-through false`");
    assert!(error.is_unavailable() && error.to_string().contains(&advice), "{error}");
}

#[apply(simulated!)]
async fn lookup_command_prints_the_doubt_about_a_stored_status() {
    let bed = AzureBed::start(emulator()).await;
    bed.run(fail("dps.registration.get", 503, None, 100)).await;
    bed.berth(&format!("device assign {ID} --scope {SCOPE} --status unassigned")).await;
    for format in ["table", "json"] {
        let (code, output) = bed.try_berth(&format!("lookup {ID} --output {format}")).await;
        assert!(code == 1 && output.contains("unverified") && output.contains("503"), "{code} {output}");
    }
}

#[apply(simulated!)]
async fn unknown_ids_hide_no_new_device_while_dps_is_idle() {
    let bed = AzureBed::realistic().await;
    bed.seed("unit-", A, 10).await;
    bed.pass_minutes(1, 10).await;
    for device in units(10) {
        for n in 0..9 {
            let error = bed.client.lookup(&format!("old-{device}-{n}"), None).await.unwrap_err();
            assert!(error.is_not_found(), "{error}");
            tokio::time::sleep(Duration::from_secs(1) / 3).await;
        }
        bed.client.lookup(&device, None).await.unwrap();
    }
    assert_eq!(bed.throttled(), 0);
}
