//! Tests of races between a verification and its commit, which the API cannot provoke.

mod bed;

use berth_core::reconcile::VerifyTrigger;
use berth_core::{Assign, Command, DeviceId, Epoch, EvidenceSource, Origin, Precondition, Remove, Status};

use super::device::DeviceQuery;
use crate::outcome::{Finding, QueryError, Verification};
use crate::reconciler::Reconciler;
use crate::state::drifts::DriftAspect;
use bed::TestBed;

/// A query and the assignment that resulted from it.
struct PendingRepair {
    query: DeviceQuery,
    assign: Assign,
}

fn pending_repair(reconciler: &Reconciler, device: &DeviceId, epoch: Epoch) -> PendingRepair {
    let term = reconciler.leading_term().unwrap();
    let query = reconciler.device_query(term, VerifyTrigger::Report, device, epoch).unwrap();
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
fn has_no_findings(reconciler: &Reconciler, term: u64, device: &DeviceId, epoch: Epoch) -> bool {
    let is_listed = reconciler.with_term(term, |state| state.drifts.get(device, DriftAspect::Main).is_some());
    is_listed == Some(false)
        && reconciler.cached_finding(term, VerifyTrigger::Report, device, epoch).is_none()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_before_commit_is_stale_and_not_drift() {
    let bed = TestBed::start().await;
    let reconciler = bed.reconciler.clone();
    // The device moves before the commit.
    let (moved, old_epoch) = (DeviceId::parse("d-0").unwrap(), bed.assign("d-0", 0).await);
    let PendingRepair { query, assign } = pending_repair(&reconciler, &moved, old_epoch);
    let new_epoch = bed.assign("d-0", 1).await;
    let term = query.term;
    assert_eq!(reconciler.repair(&query, assign).await.unwrap(), Verification::superseded());
    let mapping = reconciler.directory.newest().device(&moved).unwrap().unwrap();
    assert_eq!((mapping.epoch, mapping.status), (new_epoch, Status::Assigned));
    assert!(
        has_no_findings(&reconciler, term, &moved, old_epoch)
            && has_no_findings(&reconciler, term, &moved, new_epoch)
    );
    // The device is removed before the commit.
    let (removed, old_epoch) = (DeviceId::parse("d-1").unwrap(), bed.assign("d-1", 0).await);
    let PendingRepair { query, assign } = pending_repair(&reconciler, &removed, old_epoch);
    let remove =
        Command::Remove(Remove { device: removed.clone(), precondition: Precondition::Epoch(old_epoch) });
    reconciler.propose("", remove).await.unwrap().unwrap();
    assert_eq!(reconciler.repair(&query, assign).await.unwrap(), Verification::superseded());
    assert!(has_no_findings(&reconciler, term, &removed, old_epoch));
    // Without a concurrent change, the write succeeds.
    let (unchanged, old_epoch) = (DeviceId::parse("d-2").unwrap(), bed.assign("d-2", 0).await);
    let PendingRepair { query, assign } = pending_repair(&reconciler, &unchanged, old_epoch);
    assert_eq!(reconciler.repair(&query, assign).await.unwrap().finding, Finding::Changed);
    let mapping = reconciler.directory.newest().device(&unchanged).unwrap().unwrap();
    assert_eq!((mapping.epoch, mapping.status), (old_epoch.next(), Status::Disabled));
    drop(reconciler);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_poll_ignores_cached_location() {
    let bed = TestBed::start().await;
    let reconciler = bed.reconciler.clone();
    let (device, epoch) = (DeviceId::parse("d-0").unwrap(), bed.assign("d-0", 0).await);
    let (term, now_ms) = (reconciler.leading_term().unwrap(), reconciler.clock.now_ms());
    let is_cached = |purpose, finding: Finding| {
        reconciler
            .with_term(term, |state| state.findings.put(device.clone(), epoch, finding, 30_000, now_ms));
        reconciler.cached_finding(term, purpose, &device, epoch).is_some()
    };
    assert!(
        is_cached(VerifyTrigger::Report, Finding::Confirmed)
            && !is_cached(VerifyTrigger::Move, Finding::Confirmed)
    );
    // Cached failures also apply to polls.
    assert!(is_cached(VerifyTrigger::Move, Verification::from(QueryError::temporary("closed")).finding));
    bed.stop().await;
}
