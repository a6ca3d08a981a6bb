//! One migration, taken by hand from phase to phase.

use std::time::{Duration, Instant};

use berth_client::{Client, STAGE_CHUNK_IDS_MAX, pack_ids, v1};
use berth_commands::failure::Failure;
use berth_commands::present;
use tokio::sync::mpsc;
use v1::MigrationPhase as Phase;
use v1::migration_place::Place;
use v1::migration_spec::Population as Chosen;

use super::super::prepare::device_id;
use super::field::Population;

/// Chunks of IDs that are made ahead of the ones that are sent.
const CHUNKS_AHEAD: usize = 4;
/// Between two looks at a migration.
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// How long a population may take from one phase to the next.
const WAIT_MAX: Duration = Duration::from_secs(1_800);

/// How members are told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Told {
    /// By the hub that they are on.
    Selected,
    /// One by one.
    Listed,
}

/// A migration.
pub(super) struct Move<'a> {
    client: &'a Client,
    population: &'a Population,
    told: Told,
    name: String,
}

impl<'a> Move<'a> {
    /// Writes down that a population is to go to its other hub.
    pub(super) async fn create(
        client: &'a Client,
        population: &'a Population,
        told: Told,
    ) -> Result<Self, Failure> {
        let [from, to] = population.hubs.clone();
        let chosen = match told {
            Told::Selected => {
                Chosen::Selector(v1::DeviceSelector { hub: from, ..v1::DeviceSelector::default() })
            }
            Told::Listed => Chosen::Listed(v1::ListedPopulation {}),
        };
        let spec = v1::MigrationSpec {
            mode: v1::MigrationMode::CutOver.into(),
            population: Some(chosen),
            target: Some(v1::MigrationPlace { place: Some(Place::Hub(to)) }),
            ..Default::default()
        };
        let request = v1::CreateMigrationRequest { reason: reason(), spec: Some(spec), ..Default::default() };
        let name = client.create_migration(request).await?.migration.unwrap_or_default().name;
        Ok(Self { client, population, told, name })
    }

    /// Stages all of them; how long that took.
    pub(super) async fn stage(&self) -> Result<Duration, Failure> {
        let begin = Instant::now();
        let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
        let seal = self.told == Told::Listed;
        let start =
            v1::StageMigrationStart { reason: reason(), name: self.name.clone(), seal, ..Default::default() };
        let numbers = match self.told {
            Told::Selected => 0..0,
            Told::Listed => self.population.numbers.clone(),
        };
        let sending = async move {
            let mut from = numbers.start;
            while from < numbers.end {
                let to = numbers.end.min(from + STAGE_CHUNK_IDS_MAX as u64);
                let packed = pack_ids((from..to).map(device_id)).unwrap_or_default();
                let chunk = v1::StageMigrationChunk { packed_device_ids: packed.into() };
                // Where nobody takes it the staging has ended, and says why.
                if sender.send(chunk).await.is_err() {
                    return;
                }
                from = to;
            }
        };
        let (staged, ()) = tokio::join!(self.client.stage_migration(start, chunks, |_| ()), sending);
        staged?;
        let staged = self.until(Phase::Staged).await?;
        let took = begin.elapsed();
        let (members, devices) = (staged.population, self.population.devices());
        if members != devices {
            return Err(Failure::refused(format!("{members} of {devices} devices were staged")));
        }
        Ok(took)
    }

    /// Puts all of them onto the other hub; how long that took.
    pub(super) async fn start(&self) -> Result<Duration, Failure> {
        let request =
            v1::StartMigrationRequest { reason: reason(), name: self.name.clone(), ..Default::default() };
        let begin = Instant::now();
        self.client.start_migration(request).await?;
        Ok(begin.elapsed())
    }

    /// Puts all of them back; how long that took.
    pub(super) async fn roll_back(&self) -> Result<Duration, Failure> {
        let request =
            v1::RollBackMigrationRequest { reason: reason(), name: self.name.clone(), ..Default::default() };
        let begin = Instant::now();
        self.client.roll_back_migration(request).await?;
        Ok(begin.elapsed())
    }

    /// Has all of them stay, and waits until no row is left to fold.
    pub(super) async fn complete(&self) -> Result<(), Failure> {
        let request =
            v1::CompleteMigrationRequest { reason: reason(), name: self.name.clone(), ..Default::default() };
        self.client.complete_migration(request).await?;
        self.until(Phase::Completed).await.map(drop)
    }

    /// Waits until nothing is left to be noted of those that have moved.
    pub(super) async fn settled(&self) -> Result<(), Failure> {
        let devices = self.population.devices();
        let is_settled = |migration: &v1::Migration| {
            migration.phase() == Phase::Settling
                && migration.members.as_ref().is_some_and(|members| members.settled == devices)
        };
        self.wait(is_settled).await.map(drop)
    }

    /// Waits until all are back, and forgets it.
    pub(super) async fn rolled_back(self) -> Result<(), Failure> {
        self.until(Phase::RolledBack).await?;
        self.forget().await
    }

    pub(super) async fn forget(self) -> Result<(), Failure> {
        let request = v1::ForgetMigrationRequest { reason: reason(), name: self.name, ..Default::default() };
        self.client.forget_migration(request).await?;
        Ok(())
    }

    async fn until(&self, phase: Phase) -> Result<v1::Migration, Failure> {
        self.wait(|migration| migration.phase() == phase).await
    }

    async fn wait(&self, is_there: impl Fn(&v1::Migration) -> bool) -> Result<v1::Migration, Failure> {
        let begin = Instant::now();
        loop {
            let request = v1::GetMigrationRequest { name: self.name.clone(), ..Default::default() };
            let migration = self.client.migration(request).await?.migration.unwrap_or_default();
            if is_there(&migration) {
                return Ok(migration);
            }
            if migration.phase() == Phase::Paused || begin.elapsed() > WAIT_MAX {
                let why = migration.history.last().map_or("", |change| change.reason.as_str());
                let phase = present::migration_phase(migration.phase);
                return Err(Failure::refused(format!("{} stays {phase}: {why}", self.name)));
            }
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }
}

fn reason() -> String {
    "bench".to_owned()
}
