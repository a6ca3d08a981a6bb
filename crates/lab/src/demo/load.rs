//! Runs single and batch lookups on all nodes at once, and checks every response.

use std::time::{Duration, Instant};

use berth_client::{ApiError, Client, Error, v1};
use berth_commands::failure::Failure;
use berth_commands::progress::{rate, round_rate};
use tokio::task::JoinSet;

use super::export_file::{device_id, is_disabled};
use super::steps::Steps;
use super::topology::{PREFIX, SOURCE_HUB};
use crate::testbed::{LocalCluster, client};

const DURATION: Duration = Duration::from_secs(3);
/// Callers of single lookups per node.
const CALLERS: usize = 16;
/// Callers of batch lookups per node.
const BATCH_CALLERS: usize = 2;
const BATCH_SIZE: u64 = 256;

pub(super) async fn run(devices: u64, nodes: &LocalCluster, steps: &mut Steps<'_>) -> Result<(), Failure> {
    steps.begin("Look up devices on all nodes, singly and in batches");
    let end = Instant::now() + DURATION;
    let mut callers = JoinSet::new();
    for address in nodes.addresses() {
        let client = client(&[address])?;
        for _ in 0..CALLERS {
            callers.spawn(run_lookups(client.clone(), devices, end));
        }
        for _ in 0..BATCH_CALLERS {
            callers.spawn(run_batches(client.clone(), devices, end));
        }
    }
    let mut total = 0;
    while let Some(count) = callers.join_next().await {
        total += count.map_err(|e| Failure::refused(format!("a caller task failed: {e}")))??;
    }
    steps.pass(round_rate(rate(total, DURATION.as_secs_f64())), "devices/s")
}

/// Returns the number of devices looked up.
async fn run_lookups(client: Client, devices: u64, end: Instant) -> Result<u64, Failure> {
    let mut count = 0;
    while Instant::now() < end {
        let number = rand::random_range(0..devices);
        let id = device_id(number, PREFIX);
        match client.lookup(&id, berth_client::linearizable()).await {
            Ok(v1::LookupResponse { result: Some(v1::lookup_response::Result::Found(found)), .. })
                if found.hub == SOURCE_HUB && !is_disabled(number) => {}
            Err(Error::Refused { reason, .. })
                if is_disabled(number)
                    && matches!(*reason, ApiError::NoHub { kind: v1::NegativeKind::Disabled, .. }) => {}
            Ok(other) => {
                return Err(Failure::refused(format!("unexpected lookup response for {id}: {other:?}")));
            }
            Err(error) => return Err(error.into()),
        }
        count += 1;
    }
    Ok(count)
}

/// Returns the number of devices looked up.
async fn run_batches(client: Client, devices: u64, end: Instant) -> Result<u64, Failure> {
    let mut count = 0;
    while Instant::now() < end {
        let first = rand::random_range(0..=devices - BATCH_SIZE);
        let ids = (first..first + BATCH_SIZE).map(|number| device_id(number, PREFIX)).collect();
        let request = v1::BatchLookupRequest { device_ids: ids, ..Default::default() };
        let response = client.batch_lookup(request).await?;
        for (index, hub) in response.hub_numbers.iter().enumerate() {
            let number = first + index as u64;
            let has_hub = *hub != 0;
            if has_hub == is_disabled(number) {
                let id = device_id(number, PREFIX);
                return Err(Failure::refused(format!("wrong batch lookup result for {id}")));
            }
        }
        count += response.hub_numbers.len() as u64;
    }
    Ok(count)
}
