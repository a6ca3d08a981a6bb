//! Tests of races between a verification and its commit, which the API cannot provoke.

use berth_core::reconcile::Why;
use berth_core::{Assign, DeviceId, Epoch, EvidenceSource, Origin, Precondition, Remove, Status};

use super::*;
use crate::run::tests::asking::Asking;

/// A query and the assignment that resulted from it.
struct PendingRepair {
    query: DeviceQuery,
    assign: Assign,
}

fn pending_repair(inner: &Inner, device: &DeviceId, epoch: Epoch) -> PendingRepair {
    let term = inner.leading_term().unwrap();
    let query = inner.device_query(term, Why::Report, device, epoch).unwrap();
    let assign = Assign {
        device: device.clone(),
        hub: None,
        status: Some(Status::Disabled),
        labels: None,
        scope: None,
        registration: None,
        precondition: Precondition::Epoch(epoch),
        origin: Origin::Placed,
        evidence: EvidenceSource::Gateway,
    };
    PendingRepair { query, assign }
}

/// Returns true if the device has neither a cached finding nor a drift entry.
fn has_no_findings(inner: &Inner, term: u64, device: &DeviceId, epoch: Epoch) -> bool {
    let is_listed = inner.with_term(term, |state| state.drifts.get(device, Aspect::Own).is_some());
    is_listed == Some(false) && inner.cached_finding(term, Why::Report, device, epoch).is_none()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_before_commit_is_stale_and_not_drift() {
    let mut bed = Asking::start().await;
    let inner = Arc::clone(&bed.reconciler().inner);
    // The device moves before the commit.
    let (moved, old_epoch) = (DeviceId::parse("d-0").unwrap(), bed.assign("d-0", 0).await);
    let PendingRepair { query, assign } = pending_repair(&inner, &moved, old_epoch);
    let new_epoch = bed.assign("d-0", 1).await;
    let term = query.term;
    assert_eq!(inner.write(&query, assign).await, Found::superseded());
    let mapping = inner.directory.newest().device(&moved).unwrap().unwrap();
    assert_eq!((mapping.epoch, mapping.status), (new_epoch, Status::Assigned));
    assert!(
        has_no_findings(&inner, term, &moved, old_epoch) && has_no_findings(&inner, term, &moved, new_epoch)
    );
    // The device is removed before the commit.
    let (removed, old_epoch) = (DeviceId::parse("d-1").unwrap(), bed.assign("d-1", 0).await);
    let PendingRepair { query, assign } = pending_repair(&inner, &removed, old_epoch);
    let remove =
        Command::Remove(Remove { device: removed.clone(), precondition: Precondition::Epoch(old_epoch) });
    inner.directory.propose(proposal_of("", remove)).await.unwrap();
    assert_eq!(inner.write(&query, assign).await, Found::superseded());
    assert!(has_no_findings(&inner, term, &removed, old_epoch));
    // Without a concurrent change, the write succeeds.
    let (unchanged, old_epoch) = (DeviceId::parse("d-2").unwrap(), bed.assign("d-2", 0).await);
    let PendingRepair { query, assign } = pending_repair(&inner, &unchanged, old_epoch);
    assert_eq!(inner.write(&query, assign).await.finding, Finding::Changed);
    let mapping = inner.directory.newest().device(&unchanged).unwrap().unwrap();
    assert_eq!((mapping.epoch, mapping.status), (old_epoch.next(), Status::Disabled));
    drop(inner);
    bed.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn migration_poll_ignores_cached_location() {
    let mut bed = Asking::start().await;
    let inner = Arc::clone(&bed.reconciler().inner);
    let (device, epoch) = (DeviceId::parse("d-0").unwrap(), bed.assign("d-0", 0).await);
    let (term, now_ms) = (inner.leading_term().unwrap(), inner.clock.now_ms());
    let is_cached = |why, finding: Finding| {
        inner.with_term(term, |state| state.memory.put(device.clone(), epoch, finding, 30_000, now_ms));
        inner.cached_finding(term, why, &device, epoch).is_some()
    };
    assert!(is_cached(Why::Report, Finding::Confirmed) && !is_cached(Why::Move, Finding::Confirmed));
    // Cached failures also apply to polls.
    assert!(is_cached(Why::Move, Found::not_verified("closed", RETRY_DELAY).finding));
    bed.stop().await;
}
