//! An in-process cluster, Azure emulator and gateway for `berth dev`, the demo and the self-contained benchmarks.

pub(crate) mod azure;
pub(crate) mod gateway;
mod nodes;
pub(crate) mod poll;

use std::path::Path;
use std::time::Duration;

use berth_client::{Client, Options};
use berth_commands::failure::Failure;
use tempfile::TempDir;

pub(crate) use azure::EmulatedAzure;
pub(crate) use nodes::{LocalCluster, free_addresses};

/// Timeout for each call to the test bed and each wait for it.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Creates the directory for node data, credentials and import files.
pub(crate) fn temp_dir() -> Result<TempDir, Failure> {
    let dir = tempfile::Builder::new().prefix("berth-lab-").tempdir();
    dir.map_err(|e| Failure::refused(format!("cannot create a temporary directory: {e}")))
}

/// Starts an emulator with `fleet` and three nodes, runs `work`, then stops them.
pub(crate) async fn run(
    fleet: azure::FleetConfig,
    work: impl AsyncFnOnce(&Path, &EmulatedAzure, &LocalCluster) -> Result<u8, Failure>,
) -> Result<u8, Failure> {
    let dir = temp_dir()?;
    let azure = EmulatedAzure::start(dir.path(), fleet).await?;
    let mut nodes = LocalCluster::start(dir.path(), &azure.settings()).await?;
    let result = work(dir.path(), &azure, &nodes).await;
    nodes.stop().await;
    azure.stop().await;
    result
}

pub(crate) fn client(addresses: &[String]) -> Result<Client, Failure> {
    let options = Options { deadline: TIMEOUT, actor: "operator".to_owned(), ..Options::default() };
    Ok(Client::connect(addresses, options)?)
}
