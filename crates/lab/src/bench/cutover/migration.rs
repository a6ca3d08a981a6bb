//! Drives one cut-over through its phases and times them.

use std::time::{Duration, Instant};

use berth_client::{Client, STAGE_CHUNK_IDS_MAX, pack_ids, v1};
use berth_commands::failure::Failure;
use tokio::sync::mpsc;
use v1::MigrationPhase as Phase;
use v1::migration_place::Place;
use v1::migration_spec::Population as PopulationSpec;

use super::population::Population;
use crate::bench::prepare::device_id;
use crate::testbed::poll::Poller;

/// Chunks of IDs buffered ahead of the staging stream.
const CHUNKS_AHEAD: usize = 4;
const POLLER: Poller = Poller { interval: Duration::from_millis(5), timeout: Duration::from_secs(1_800) };

/// How a migration specifies its members.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum StagingMethod {
    /// By a selector for the source hub.
    Selected,
    /// By a list of device IDs.
    Listed,
}

pub(super) struct TimedMigration<'a> {
    client: &'a Client,
    population: &'a Population,
    method: StagingMethod,
    name: String,
}

impl<'a> TimedMigration<'a> {
    /// Creates a migration of `population` to its target hub.
    pub(super) async fn create(
        client: &'a Client,
        population: &'a Population,
        method: StagingMethod,
    ) -> Result<Self, Failure> {
        let [from, to] = population.hubs.clone();
        let members = match method {
            StagingMethod::Selected => {
                PopulationSpec::Selector(v1::DeviceSelector { hub: from, ..v1::DeviceSelector::default() })
            }
            StagingMethod::Listed => PopulationSpec::Listed(v1::ListedPopulation {}),
        };
        let spec = v1::MigrationSpec {
            mode: v1::MigrationMode::CutOver.into(),
            population: Some(members),
            target: Some(v1::MigrationPlace { place: Some(Place::Hub(to)) }),
            ..Default::default()
        };
        let request = v1::CreateMigrationRequest { reason: reason(), spec: Some(spec), ..Default::default() };
        let name = client.create_migration(request).await?.migration.unwrap_or_default().name;
        Ok(Self { client, population, method, name })
    }

    /// Stages all members and returns the elapsed time.
    pub(super) async fn stage(&self) -> Result<Duration, Failure> {
        let started = Instant::now();
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let seal = self.method == StagingMethod::Listed;
        let start =
            v1::StageMigrationStart { reason: reason(), name: self.name.clone(), seal, ..Default::default() };
        let numbers = match self.method {
            StagingMethod::Selected => 0..0,
            StagingMethod::Listed => self.population.numbers.clone(),
        };
        let sending = async move {
            let mut from = numbers.start;
            while from < numbers.end {
                let to = numbers.end.min(from + STAGE_CHUNK_IDS_MAX as u64);
                let packed = pack_ids((from..to).map(device_id)).unwrap_or_default();
                let chunk = v1::StageMigrationChunk { packed_device_ids: packed.into() };
                // A closed channel means that staging has ended. That call reports the error.
                if sender.send(chunk).await.is_err() {
                    return;
                }
                from = to;
            }
        };
        let (staged, ()) = tokio::join!(self.client.stage_migration(start, chunks, |_| ()), sending);
        staged?;
        let staged = self.wait_for_phase(Phase::Staged).await?;
        let elapsed = started.elapsed();
        let (members, devices) = (staged.population, self.population.devices());
        if members != devices {
            return Err(Failure::refused(format!("{members} of {devices} devices were staged")));
        }
        Ok(elapsed)
    }

    /// Flips all members to the target and returns the call's latency.
    pub(super) async fn start(&self) -> Result<Duration, Failure> {
        let request =
            v1::StartMigrationRequest { reason: reason(), name: self.name.clone(), ..Default::default() };
        let started = Instant::now();
        self.client.start_migration(request).await?;
        Ok(started.elapsed())
    }

    /// Flips all members back to the source and returns the call's latency.
    pub(super) async fn roll_back(&self) -> Result<Duration, Failure> {
        let request =
            v1::RollBackMigrationRequest { reason: reason(), name: self.name.clone(), ..Default::default() };
        let started = Instant::now();
        self.client.roll_back_migration(request).await?;
        Ok(started.elapsed())
    }

    /// Completes the migration and waits until all members are finalized.
    pub(super) async fn complete(&self) -> Result<(), Failure> {
        let request =
            v1::CompleteMigrationRequest { reason: reason(), name: self.name.clone(), ..Default::default() };
        self.client.complete_migration(request).await?;
        self.wait_for_phase(Phase::Completed).await.map(drop)
    }

    pub(super) async fn wait_settled(&self) -> Result<(), Failure> {
        let devices = self.population.devices();
        let is_settled = |migration: &v1::Migration| {
            migration.phase() == Phase::Settling
                && migration.members.as_ref().is_some_and(|members| members.settled == devices)
        };
        POLLER.migration(self.client, &self.name, is_settled).await.map(drop)
    }

    /// Waits until the rollback ends, then forgets the migration.
    pub(super) async fn finish_rollback(self) -> Result<(), Failure> {
        self.wait_for_phase(Phase::RolledBack).await?;
        self.forget().await
    }

    pub(super) async fn forget(self) -> Result<(), Failure> {
        let request = v1::ForgetMigrationRequest { reason: reason(), name: self.name, ..Default::default() };
        self.client.forget_migration(request).await?;
        Ok(())
    }

    async fn wait_for_phase(&self, phase: Phase) -> Result<v1::Migration, Failure> {
        POLLER.migration(self.client, &self.name, |migration| migration.phase() == phase).await
    }
}

fn reason() -> String {
    "bench".to_owned()
}
