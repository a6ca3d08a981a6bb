//! Tests of races between a verification and its commit, which the API cannot provoke.

mod bed;
#[path = "../../../../tests/src/final_check.rs"]
#[allow(dead_code)]
mod final_check;
mod record;

use bed::VerifierBed;
use berth_core::reconcile::{Drift, DriftClass, DriftSide, VerifyTrigger};
use berth_core::{Assign, Command, DeviceId, Epoch, EvidenceSource, Origin, Precondition, Remove, Status};

use super::Verifier;
use super::device::Subject;
use crate::ids::DeviceQuery;
use crate::outcome::{Finding, QueryError, Verification};
use crate::term::drift::list::{DRIFTS_MAX, DriftAspect};

/// A query and the assignment that resulted from it.
struct PendingRepair {
    query: DeviceQuery,
    assign: Assign,
}

fn pending_repair(verifier: &Verifier, device: &DeviceId, epoch: Epoch) -> PendingRepair {
    let query = verifier.ids.device_query(VerifyTrigger::Report, device, epoch).unwrap();
    let assign = Assign {
        device: device.clone(),
        hub: None,
        status: Some(Status::Disabled),
        labels: None,
        merge_labels: false,
        provenance: None,
        scope: None,
        registration: None,
        precondition: Precondition::Epoch(epoch),
        origin: Origin::Placed,
        evidence: EvidenceSource::Gateway,
    };
    PendingRepair { query, assign }
}

/// Returns true if the device has neither a cached finding nor a drift entry.
fn has_no_findings(verifier: &Verifier, device: &DeviceId, epoch: Epoch) -> bool {
    let is_listed = verifier.term.drifts.recorded(device, DriftAspect::Main).is_some();
    !is_listed && verifier.cached_finding(VerifyTrigger::Report, device, epoch).is_none()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_before_commit_is_stale_and_not_drift() {
    let bed = VerifierBed::start().await;
    let verifier = bed.reconciler.leader().unwrap().verifier.clone();
    // The device moves before the commit.
    let (moved, old_epoch) = (DeviceId::parse("d-0").unwrap(), bed.assign("d-0", 0).await);
    let PendingRepair { query, assign } = pending_repair(&verifier, &moved, old_epoch);
    let new_epoch = bed.assign("d-0", 1).await;
    assert_eq!(verifier.repair(&query, assign).await.unwrap(), Verification::superseded());
    let mapping = verifier.term.directory.newest().device(&moved).unwrap().unwrap();
    assert_eq!((mapping.epoch, mapping.status), (new_epoch, Status::Assigned));
    assert!(has_no_findings(&verifier, &moved, old_epoch) && has_no_findings(&verifier, &moved, new_epoch));
    // The device is removed before the commit.
    let (removed, old_epoch) = (DeviceId::parse("d-1").unwrap(), bed.assign("d-1", 0).await);
    let PendingRepair { query, assign } = pending_repair(&verifier, &removed, old_epoch);
    let remove =
        Command::Remove(Remove { device: removed.clone(), precondition: Precondition::Epoch(old_epoch) });
    verifier.term.propose("", remove).await.unwrap().unwrap();
    assert_eq!(verifier.repair(&query, assign).await.unwrap(), Verification::superseded());
    assert!(has_no_findings(&verifier, &removed, old_epoch));
    // Without a concurrent change, the write succeeds.
    let (unchanged, old_epoch) = (DeviceId::parse("d-2").unwrap(), bed.assign("d-2", 0).await);
    let PendingRepair { query, assign } = pending_repair(&verifier, &unchanged, old_epoch);
    assert_eq!(verifier.repair(&query, assign).await.unwrap().finding, Finding::Changed);
    let mapping = verifier.term.directory.newest().device(&unchanged).unwrap().unwrap();
    assert_eq!((mapping.epoch, mapping.status), (old_epoch.next(), Status::Disabled));
    drop(verifier);
    bed.stop().await;
}

/// The test bed has no credential, so a query of DPS would fail.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flight_that_starts_after_a_repair_does_not_query_dps() {
    let bed = VerifierBed::start().await;
    let verifier = bed.reconciler.leader().unwrap().verifier.clone();
    let (device, epoch) = (DeviceId::parse("d-0").unwrap(), bed.assign("d-0", 0).await);
    let PendingRepair { query, assign } = pending_repair(&verifier, &device, epoch);
    verifier.repair(&query, assign).await.unwrap();
    let subject = Subject::InScope(Box::new(query));
    let result = verifier.run_flight(VerifyTrigger::Report, &device, epoch, &subject).await;
    assert_eq!(result, Ok(Verification::superseded()));
    drop(verifier);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_poll_ignores_cached_location() {
    let bed = VerifierBed::start().await;
    let verifier = bed.reconciler.leader().unwrap().verifier.clone();
    let (device, epoch) = (DeviceId::parse("d-0").unwrap(), bed.assign("d-0", 0).await);
    let is_cached = |trigger, finding: Finding| {
        verifier.term.cache.put_finding(&device, epoch, finding, 30_000);
        verifier.cached_finding(trigger, &device, epoch).is_some()
    };
    assert!(
        is_cached(VerifyTrigger::Report, Finding::Confirmed)
            && !is_cached(VerifyTrigger::Poll, Finding::Confirmed)
    );
    // Cached failures also apply to polls.
    assert!(is_cached(VerifyTrigger::Poll, Verification::from(QueryError::temporary("closed")).finding));
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entry_that_a_full_list_has_dropped_needs_no_new_verification() {
    let bed = VerifierBed::start().await;
    let verifier = bed.reconciler.leader().unwrap().verifier.clone();
    let drifts = &verifier.term.drifts;
    let orphan =
        Drift { class: DriftClass::Orphan, ours: DriftSide::default(), theirs: DriftSide::default() };
    let renew = |id: &str, class| drifts.renew(&id.parse().unwrap(), DriftAspect::Main, class);
    assert!(!renew("dropped", DriftClass::Orphan));
    for n in 0..DRIFTS_MAX {
        drifts.record(&format!("d-{n}").parse().unwrap(), DriftAspect::Main, &orphan, None);
    }
    assert!(renew("dropped", DriftClass::Orphan));
    assert!(!renew("d-0", DriftClass::Duplicate));
    drop(verifier);
    bed.stop().await;
}
