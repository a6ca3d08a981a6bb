//! Moves devices to another hub in one batch write while lookups run on every node.
//!
//! Responses before that revision must contain the old hub and epoch, and all later ones the new.

use std::time::{Duration, Instant};

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::present;
use indicatif::HumanCount;

use super::export_file::{device_id, is_disabled};
use super::history::{DEVICES_MAX, LookupRecorder};
use super::steps::{Steps, check};
use super::topology::{PREFIX, TARGET_HUB};
use crate::testbed::LocalCluster;

/// Callers on each node.
const CALLERS: usize = 4;
/// How long lookups run before and after the move.
const LOAD_MARGIN: Duration = Duration::from_millis(700);

/// Returns the number of devices moved.
pub(super) async fn run(
    devices: u64,
    cluster: &Client,
    nodes: &LocalCluster,
    steps: &mut Steps<'_>,
) -> Result<u64, Failure> {
    let enabled = (0..devices).filter(|number| !is_disabled(*number));
    let size = usize::try_from(devices / 5).unwrap_or(0).min(DEVICES_MAX);
    let ids: Vec<String> = enabled.take(size).map(|number| device_id(number, PREFIX)).collect();
    steps.begin(format!("Move {} devices to another hub in one atomic write", HumanCount(ids.len() as u64)));
    let recorder = LookupRecorder::start(cluster, nodes, CALLERS, ids.clone()).await?;
    tokio::time::sleep(LOAD_MARGIN).await;
    let assignment = v1::PackedAssignment {
        hub: TARGET_HUB.to_owned(),
        packed_device_ids: berth_client::pack_ids(ids.iter()).unwrap_or_default().into(),
        ..Default::default()
    };
    let request =
        v1::BatchAssignRequest { reason: "demo".to_owned(), packed: vec![assignment], ..Default::default() };
    let started = Instant::now();
    let moved = cluster.batch_assign(request).await?;
    let elapsed = started.elapsed();
    let revision = present::revision(moved.header.as_ref());
    recorder.acknowledge(revision);
    tokio::time::sleep(LOAD_MARGIN).await;
    let history = recorder.stop().await?;
    check(moved.moved == ids.len() as u64, || format!("{} of {} devices moved", moved.moved, ids.len()))?;
    check(history.unavailable == 0, || format!("{} lookups failed as unavailable", history.unavailable))?;

    history.verify_single_move(|_| vec![(revision, TARGET_HUB)])?;
    steps.pass_duration(elapsed, "")?;
    Ok(moved.moved)
}
