//! The operator's commands. Each runs beside the later steps, and retries until the cluster answers.

use std::sync::Arc;

use berth_client::{ApiError, Client, Error, v1};
use berth_emulator::Command;
use berth_tests::history::Hub;
use berth_tests::load::hub_name;

use super::case::{Kind, Step, name};
use super::cluster::{AZURE, FLEET, FLEET_HUBS, OPERATOR, Sim};
use super::record::Invariant;

pub const NUDGE: &str = "reprovision";

impl Sim {
    pub fn start_move(&mut self, step: Step) {
        let source = self.true_hubs().into_iter().find_map(|(_, hub)| hub).unwrap_or(FLEET_HUBS.start);
        let target = (source + 1 + step.object as Hub % 2) % FLEET_HUBS.end;
        let mut command = name(&step.kind);
        self.record.lock().headlines.push(command.clone());
        if step.kind != Kind::RollBack {
            command += &format!(" from hub {source} to hub {target}");
            self.record.allow_changes(FLEET, target);
        }
        if matches!(step.kind, Kind::CutOver | Kind::Evacuate | Kind::LoseHub) {
            self.record.lock().known_hubs.extend(FLEET.map(|device| (device, target)));
        }
        if step.kind == Kind::LoseHub {
            self.start_outage(source, step);
        }
        self.record.log(&command);
        let (operator, record, running) =
            (self.operator.clone(), self.record.clone(), Arc::clone(&self.commands));
        self.world.spawn(OPERATOR, async move {
            match run_command(&operator, step, source, target).await {
                Ok(migration) => {
                    record.log(format!("{command}: {} is {:?}", migration.name, migration.phase()));
                    record.lock().effective.insert(step.kind);
                }
                Err(error) if matches!(error.api_error(), Some(ApiError::Rejected(_))) => {
                    record.log(format!("{command} is refused: {error}"));
                }
                Err(error) => record.violate(Invariant::NothingFails, format!("{command}: {error}")),
            }
            drop(running);
        });
    }

    fn start_outage(&mut self, hub: Hub, step: Step) {
        let (azure, record, running) =
            (Arc::clone(&self.azure), self.record.clone(), Arc::clone(&self.commands));
        self.world.spawn(AZURE, async move {
            let set = |out| azure.running().command(Command::Outage { service: hub_name(hub), out });
            set(true).await.unwrap();
            tokio::time::sleep(step.lasts).await;
            set(false).await.unwrap();
            record.log(format!("hub {hub} returns"));
            drop(running);
        });
    }
}

async fn run_command(
    operator: &Client,
    step: Step,
    source: Hub,
    target: Hub,
) -> Result<v1::Migration, Error> {
    let place =
        |hub| Some(v1::MigrationPlace { place: Some(v1::migration_place::Place::Hub(hub_name(hub))) });
    let migration = match step.kind {
        Kind::HandOver | Kind::CutOver => {
            let mode = if step.kind == Kind::CutOver {
                v1::MigrationMode::CutOver
            } else {
                v1::MigrationMode::Handover
            };
            let selector = v1::DeviceSelector { hub: hub_name(source), ..Default::default() };
            let spec = v1::MigrationSpec {
                mode: mode.into(),
                population: Some(v1::migration_spec::Population::Selector(selector)),
                target: place(target),
                automatic: true,
                ramp: Some(v1::MigrationRamp { nudge_method: NUDGE.to_owned(), ..Default::default() }),
                ..Default::default()
            };
            let request = v1::CreateMigrationRequest { spec: Some(spec), ..Default::default() };
            operator.create_migration(request).await?.migration
        }
        Kind::Evacuate | Kind::LoseHub => {
            let request = v1::EvacuateRequest {
                reason: "a test".to_owned(),
                source: place(source),
                target: place(target),
                nudge_method: NUDGE.to_owned(),
                source_lost: step.kind == Kind::LoseHub,
                ..Default::default()
            };
            operator.evacuate(request).await?.migration
        }
        _ => {
            let latest = operator.migrations(v1::ListMigrationsRequest::default()).await?.migrations.pop();
            let mut request = v1::StartRollbackRequest::default();
            request.name = latest.map_or_else(|| "migrations/1".to_owned(), |migration| migration.name);
            let options = request.options.insert(v1::RollbackOptions::default());
            (options.at_once, options.follow) = (step.object == 1, step.object == 2);
            operator.start_rollback(request).await?.migration
        }
    };
    Ok(migration.unwrap())
}
