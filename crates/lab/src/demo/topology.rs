//! The demo's stamps, hubs and routes.

use berth_client::{Client, v1};
use berth_commands::failure::Failure;

use super::steps::check;

/// ID prefix of the devices in the export file.
pub(super) const PREFIX: &str = "meter-";
/// The hub that those devices are imported to.
pub(super) const SOURCE_HUB: &str = "contoso-prod-1a.azure-devices.net";
/// The hub that they all end up on.
pub(super) const TARGET_HUB: &str = "contoso-prod-2a.azure-devices.net";
/// A hub for single assignments outside any migration.
pub(super) const SPARE_HUB: &str = "contoso-prod-1b.azure-devices.net";
/// The route that follows the simulated fleet.
pub(super) const ROUTE: &str = "pilot.contoso.example";
pub(super) const TEST_STAMP: &str = "test-1";
pub(super) const PROD_STAMP: &str = "prod-1";

const TOPOLOGY: &str = r#"
[[stamps]]
name = "test-1"
labels = { lifecycle = "test", region = "westeurope" }
capacity = { soft = 800, hard = 1000 }

[[stamps]]
name = "prod-1"
labels = { lifecycle = "production", region = "westeurope", ring = "1" }
capacity = { hard = 2000000 }
app_endpoint = "https://prod-1.contoso.example"
cost = { currency = "EUR", fixed_per_month = 4200, per_device_month = "0.021" }

[[stamps]]
name = "prod-2"
labels = { lifecycle = "production", region = "northeurope", ring = "2" }
capacity = { hard = 2000000 }
app_endpoint = "https://prod-2.contoso.example"
cost = { currency = "EUR", fixed_per_month = 3900, per_device_month = "0.019" }

[[hubs]]
name = "contoso-test-1.azure-devices.net"
stamp = "test-1"
tier = "S3"
units = 1

[[hubs]]
name = "contoso-prod-1a.azure-devices.net"
stamp = "prod-1"
capacity = { hard = 1000000 }
tier = "S3"
units = 4

[[hubs]]
name = "contoso-prod-1b.azure-devices.net"
stamp = "prod-1"
capacity = { hard = 1000000 }
tier = "S3"
units = 4

[[hubs]]
name = "contoso-prod-1c.azure-devices.net"
stamp = "prod-1"
tier = "S3"
units = 1

[[hubs]]
name = "contoso-prod-2a.azure-devices.net"
stamp = "prod-2"
capacity = { hard = 1000000 }
tier = "S3"
units = 4

[[hubs]]
name = "contoso-prod-2b.azure-devices.net"
stamp = "prod-2"
capacity = { hard = 1000000 }
tier = "S3"
units = 4

[[hubs]]
name = "contoso-field-1.azure-devices.net"
stamp = "prod-1"
capacity = { hard = 1000000 }
tier = "S2"
units = 1

[[hubs]]
name = "contoso-field-2.azure-devices.net"
stamp = "prod-2"
capacity = { hard = 1000000 }
tier = "S2"
units = 1

[[routes]]
key = "contoso.example"
stamp = "prod-1"

[[routes]]
key = "pilot.contoso.example"
stamp = "test-1"
"#;

/// Applies the topology and returns the number of objects created.
pub(super) async fn apply(cluster: &Client) -> Result<u64, Failure> {
    let (desired, _) =
        berth_commands::topology_file::read("the demo's topology", TOPOLOGY).map_err(Failure::refused)?;
    let request =
        v1::ApplyRequest { reason: "demo".to_owned(), desired: Some(desired), ..Default::default() };
    Ok(cluster.apply(request).await?.changes.len() as u64)
}

pub(super) async fn count_devices(cluster: &Client, hub: &str) -> Result<u64, Failure> {
    let usage = cluster.get_capacity(v1::GetCapacityRequest::default()).await?;
    Ok(usage.hubs.iter().find(|usage| usage.name == hub).map_or(0, |usage| usage.devices))
}

pub(super) async fn check_device_count(cluster: &Client, hub: &str, expected: u64) -> Result<(), Failure> {
    let actual = count_devices(cluster, hub).await?;
    check(actual == expected, || format!("{hub} has {actual} devices; expected {expected}"))
}
