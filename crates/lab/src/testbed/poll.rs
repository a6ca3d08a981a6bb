//! Waits for conditions by polling.

use std::time::{Duration, Instant};

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::present;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Poller {
    pub(crate) interval: Duration,
    pub(crate) timeout: Duration,
}

impl Poller {
    /// Polls until `condition` returns true. `description` names the condition in the timeout error.
    pub(crate) async fn until(
        self,
        description: &str,
        mut condition: impl AsyncFnMut() -> Result<bool, Failure>,
    ) -> Result<(), Failure> {
        let started = Instant::now();
        while !condition().await? {
            if started.elapsed() > self.timeout {
                let seconds = self.timeout.as_secs();
                return Err(Failure::refused(format!(
                    "timed out after {seconds} s waiting until {description}"
                )));
            }
            tokio::time::sleep(self.interval).await;
        }
        Ok(())
    }

    /// Polls a migration until it meets `condition`, and returns it. Fails early if the migration pauses.
    pub(crate) async fn migration(
        self,
        cluster: &Client,
        name: &str,
        mut condition: impl FnMut(&v1::Migration) -> bool,
    ) -> Result<v1::Migration, Failure> {
        let started = Instant::now();
        loop {
            let migration = get_unpaused_migration(cluster, name).await?;
            if condition(&migration) {
                return Ok(migration);
            }
            if started.elapsed() > self.timeout {
                return Err(stuck_error(&migration));
            }
            tokio::time::sleep(self.interval).await;
        }
    }
}

/// Reads a migration. A pause is an error, because the test bed has no operator to resume it.
pub(crate) async fn get_unpaused_migration(cluster: &Client, name: &str) -> Result<v1::Migration, Failure> {
    let request = v1::GetMigrationRequest { name: name.to_owned(), ..Default::default() };
    let migration = cluster.migration(request).await?.migration.unwrap_or_default();
    if migration.phase() == v1::MigrationPhase::Paused { Err(stuck_error(&migration)) } else { Ok(migration) }
}

fn stuck_error(migration: &v1::Migration) -> Failure {
    let reason = migration.history.last().map_or("", |change| change.reason.as_str());
    let phase = present::migration_phase(migration.phase);
    Failure::refused(format!("{} is stuck in phase {phase}: {reason}", migration.name))
}
