//! A cluster and an Azure in this process, for a demo or a bench that has none of its own.

pub(crate) mod azure;
pub(crate) mod gateway;
mod nodes;

use std::path::Path;
use std::time::Duration;

use berth_client::{Client, Options};
use berth_commands::failure::Failure;
use tempfile::TempDir;

pub(crate) use azure::Azure;
pub(crate) use nodes::{Nodes, free_addresses};

/// How long any step may wait for the cluster.
pub(crate) const PATIENCE: Duration = Duration::from_secs(30);

/// Where everything here keeps what it has; it is gone with this value.
pub(crate) fn folder() -> Result<TempDir, Failure> {
    let folder = tempfile::Builder::new().prefix("berth-stage-").tempdir();
    folder.map_err(|e| Failure::refused(format!("cannot make a temporary folder: {e}")))
}

/// Brings up three nodes beside an emulated Azure with this fleet, for as long as the work takes.
pub(crate) async fn run(
    fleet: azure::Fleet,
    work: impl AsyncFnOnce(&Path, &Azure, &Nodes) -> Result<u8, Failure>,
) -> Result<u8, Failure> {
    let folder = folder()?;
    let azure = Azure::start(folder.path(), fleet).await?;
    let mut nodes = Nodes::start(folder.path(), &azure.settings()).await?;
    let told = work(folder.path(), &azure, &nodes).await;
    nodes.stop().await;
    azure.stop().await;
    told
}

/// A client of these nodes, with the patience of a demo.
pub(crate) fn client(addresses: &[String]) -> Result<Client, Failure> {
    let options = Options { deadline: PATIENCE, ..Options::default() };
    Ok(Client::connect(addresses, options)?)
}
