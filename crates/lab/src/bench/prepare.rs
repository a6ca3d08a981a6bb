//! Creates the stamp, hubs and devices that the load benchmarks use.

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::progress::Progress;
use berth_commands::screen::Screen;

pub(super) const HUBS: u64 = 4;
pub(super) const STAMP: &str = "bench";
/// The value of `--accept` that lets a benchmark use a cluster with other hubs.
pub(super) const OTHER_HUBS: &str = "OTHER_HUBS";
/// Devices created per call.
const BATCH: u64 = 10_000;

/// Returns a 16-byte device ID.
pub(super) fn device_id(number: u64) -> String {
    format!("bench-{number:010}")
}

pub(super) fn hub(number: u64) -> String {
    format!("bench-{}.azure-devices.net", number % HUBS + 1)
}

/// Creates the stamp and hubs if they are missing.
pub(super) async fn topology(client: &Client) -> Result<(), Failure> {
    let hub =
        |number| v1::DesiredHub { name: hub(number), stamp: Some(STAMP.to_owned()), ..Default::default() };
    let desired = v1::DesiredTopology {
        stamps: vec![v1::DesiredStamp { name: STAMP.to_owned(), ..Default::default() }],
        hubs: (0..HUBS).map(hub).collect(),
        ..Default::default()
    };
    let request =
        v1::ApplyRequest { reason: "bench".to_owned(), desired: Some(desired), ..Default::default() };
    client.apply(request).await?;
    Ok(())
}

/// Refuses a cluster that is in use. Berth would place real devices on the benchmark's hubs.
pub(super) async fn refuse_other_hubs(client: &Client) -> Result<(), Failure> {
    let page = client.list_hubs(v1::ListHubsRequest::default()).await?;
    match page.hubs.iter().find(|found| (0..HUBS).all(|number| found.name != hub(number))) {
        None => Ok(()),
        Some(other) => Err(Failure::refused(format!(
            "this cluster has other hubs, such as {}, and Berth could place their devices on the benchmark's hubs; \
             nothing has changed. Use an empty cluster, or add --accept {OTHER_HUBS}",
            other.name
        ))),
    }
}

/// Creates the topology and any missing devices numbered below `devices`.
pub async fn devices(client: &Client, devices: u64, screen: &mut Screen) -> Result<(), Failure> {
    topology(client).await?;
    let mut progress = Progress::new("devices prepared", Some(devices));
    for first in (0..devices).step_by(usize::try_from(BATCH).unwrap_or(usize::MAX)) {
        let ids: Vec<String> = (first..devices.min(first + BATCH)).map(device_id).collect();
        let found = client
            .batch_lookup(v1::BatchLookupRequest { device_ids: ids.clone(), ..Default::default() })
            .await?;
        let missing = ids.iter().zip(&found.hub_numbers).filter(|(_, hub)| **hub == 0).map(|(id, _)| id);
        let missing: Vec<&String> = missing.collect();
        if !missing.is_empty() {
            let assignment = v1::PackedAssignment {
                hub: hub(first / BATCH),
                packed_device_ids: berth_client::pack_ids(missing).unwrap_or_default().into(),
                // A disabled device also has no hub in a lookup, so enable it.
                status: v1::MappingStatus::Assigned.into(),
                ..Default::default()
            };
            let request = v1::BatchAssignRequest {
                reason: "bench".to_owned(),
                packed: vec![assignment],
                ..Default::default()
            };
            client.batch_assign(request).await?;
        }
        progress.update(first, screen);
    }
    progress.finish();
    Ok(())
}
