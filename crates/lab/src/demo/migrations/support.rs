//! Settings and helpers that the demo's migrations share.

use std::time::Duration;

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use v1::migration_place::Place;

use crate::testbed::TIMEOUT;
use crate::testbed::poll::Poller;

/// Devices in the first wave.
pub(super) const CANARY: u64 = 4;
/// How long lookups run before and after a migration.
pub(super) const LOAD_MARGIN: Duration = Duration::from_millis(500);
/// Lookup callers per node. More would slow the migration down.
pub(super) const CALLERS: usize = 1;
/// With a million devices, one phase can take minutes.
const MIGRATION_POLLER: Poller =
    Poller { interval: Duration::from_millis(20), timeout: Duration::from_secs(600) };
/// Polls less often, because each call counts against Azure's quotas.
const AZURE_POLLER: Poller = Poller { interval: Duration::from_millis(100), timeout: TIMEOUT };

pub(super) fn reason(text: &str) -> String {
    format!("demo: {text}")
}

pub(super) fn hub(name: &str) -> Option<v1::MigrationPlace> {
    Some(v1::MigrationPlace { place: Some(Place::Hub(name.to_owned())) })
}

pub(super) async fn wait_for_migration(
    cluster: &Client,
    name: &str,
    condition: impl Fn(&v1::Migration) -> bool,
) -> Result<v1::Migration, Failure> {
    MIGRATION_POLLER.migration(cluster, name, condition).await
}

pub(super) async fn wait_for_azure(
    description: &str,
    condition: impl AsyncFnMut() -> Result<bool, Failure>,
) -> Result<(), Failure> {
    AZURE_POLLER.until(description, condition).await
}
