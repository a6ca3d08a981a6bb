//! Runs a cut-over, a handover and an evacuation, and kills the leader during each. Callers use the gateways.

mod evacuation;
mod handover;
mod rollback;
mod support;
mod watch;

use std::path::Path;

use berth_client::Client;
use berth_commands::failure::Failure;
use berth_commands::options::GlobalArgs;

use super::gateway_load::GatewayLoad;
use super::steps::Steps;
use crate::testbed::{EmulatedAzure, LocalCluster};

/// Returns the number of devices added to the directory.
pub(super) async fn run(
    common: &GlobalArgs,
    devices: u64,
    dir: &Path,
    azure: &EmulatedAzure,
    cluster: &Client,
    nodes: &mut LocalCluster,
    steps: &mut Steps<'_>,
) -> Result<u64, Failure> {
    steps.begin("Start two gateways that route calls to each device's hub");
    let mut gateway_load = GatewayLoad::start(dir, azure, nodes).await?;
    steps.pass_timed()?;
    let fleet = rollback::run(common, dir, azure, cluster, nodes, &gateway_load, steps).await?;
    handover::run(azure, cluster, nodes, steps).await?;
    // Calls cannot succeed between an outage and the devices' next registration.
    gateway_load.set_devices([]).await?;
    evacuation::run(devices, azure, cluster, nodes, &mut gateway_load, steps).await?;
    gateway_load.stop(steps).await?;
    Ok(fleet)
}
