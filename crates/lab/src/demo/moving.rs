//! A population moves to another hub at one revision while lookups run on every node. Every answer from before that
//! revision must name the old hub and epoch, every later one the new ones; and no lookup that began after the
//! acknowledgement may see the old.

use std::time::Duration;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::present;
use berth_commands::screen::Screen;

use super::asking::{Asking, DEVICES_MAX};
use super::export_file::{device_id, is_disabled};
use super::{HUB_TO, PREFIX, check, say};
use crate::testbed::LocalCluster;

/// Callers on each node.
const CALLERS: usize = 4;
/// How long lookups run before and after the move.
const AROUND: Duration = Duration::from_millis(700);

/// Plays the move; returns how many devices moved.
pub(super) async fn play(
    devices: u64,
    cluster: &Client,
    nodes: &LocalCluster,
    screen: &mut Screen,
) -> Result<u64, Failure> {
    let enabled = (0..devices).filter(|number| !is_disabled(*number));
    let size = usize::try_from(devices / 5).unwrap_or(0).min(DEVICES_MAX);
    let ids: Vec<String> = enabled.take(size).map(|number| device_id(number, PREFIX)).collect();
    let asking = Asking::start(cluster, nodes, CALLERS, ids.clone()).await?;
    tokio::time::sleep(AROUND).await;
    let assignment = v1::PackedAssignment {
        hub: HUB_TO.to_owned(),
        packed_device_ids: berth_client::pack_ids(ids.iter()).unwrap_or_default().into(),
        ..Default::default()
    };
    let request =
        v1::BatchAssignRequest { reason: "demo".to_owned(), packed: vec![assignment], ..Default::default() };
    let moved = cluster.batch_assign(request).await?;
    let revision = present::revision(moved.header.as_ref());
    asking.acknowledge(revision);
    tokio::time::sleep(AROUND).await;
    let told = asking.stop().await?;
    check(moved.moved == ids.len() as u64, || format!("{} of {} devices moved", moved.moved, ids.len()))?;
    check(told.unanswered == 0, || format!("{} lookups were not answered", told.unanswered))?;

    let counts = told.judge(|_| vec![(revision, HUB_TO)])?;
    let count = |taken| counts.get(&taken).copied().unwrap_or(0);
    let (before, after) = (count(0), count(1));
    check(before > 0 && after > 0, || format!("{before} lookups came before the move and {after} after it"))?;
    say(
        screen,
        &format!(
            "{} devices moved to {HUB_TO} at revision {revision}, all at once: {before} lookups before it saw the old hub, {after} after it the new one, epochs one higher, none in between.",
            moved.moved
        ),
    )?;
    Ok(moved.moved)
}
