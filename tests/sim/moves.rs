//! The operator's commands. Each runs beside the later steps, and retries until the cluster answers.

use std::sync::Arc;
use std::time::Duration;

use berth_client::v1::MigrationPhase;
use berth_client::{ApiError, Client, Error, v1};
use berth_emulator::Command;
use berth_host::random_range;
use berth_tests::azure::{Azure, DPS};
use berth_tests::history::Hub;
use berth_tests::load::{device_id, hub_name};
use tokio::time::sleep;

use super::case::{Kind, Step, Trait, name};
use super::cluster::{AZURE, OPERATOR, Sim};
use super::coverage::State;
use super::devices::{AWAKE, FLEET_HUBS, GROUP, WANDERER};
use super::record::Invariant;
use crate::ledger::Event;
use crate::moves::traffic_manager::blue_to_green;

pub const NUDGE: &str = "reprovision";
/// The shortest that Berth allows.
const DISCONNECT_SECONDS: u32 = 10;
const FIRST_WAVE: u64 = 10;
/// The sleeping devices and those without DPS must not hold the second wave back.
const READY_BASIS_POINTS: u32 = 2_000;

#[derive(Clone, Copy)]
struct Move {
    step: Step,
    source: Hub,
    target: Hub,
    has_traffic: bool,
    disconnects: bool,
}

impl Sim {
    pub fn start_move(&mut self, step: Step, is_first: bool) {
        let hubs = self.true_hubs();
        let source = AWAKE.rev().find_map(|device| hubs.get(&device).copied()).unwrap_or(FLEET_HUBS.start);
        let target = (source + 1 + step.object as Hub % 2) % FLEET_HUBS.end;
        let has_traffic = is_first && self.has(Trait::Traffic);
        // A lost hub cannot disconnect its devices.
        let disconnects = self.has(Trait::Disconnects) && step.kind != Kind::LoseHub;
        let order = Move { step, source, target, has_traffic, disconnects };
        let mut command = name(&step.kind);
        self.record.lock().headlines.push(command.clone());
        if step.kind != Kind::RollBack {
            command += &format!(" from hub {source} to hub {target}");
        }
        if step.kind == Kind::LoseHub {
            self.start_outage(source, step);
            self.ledger.note(&Event::HubLost(hub_name(source)));
        }
        self.record.log(&command);
        let (started, states) = (self.world.now(), self.states_of(step));
        let group = self.group_to_point();
        let (operator, record, running) =
            (self.operator.clone(), self.record.clone(), Arc::clone(&self.commands));
        self.world.spawn(OPERATOR, async move {
            match run_command(&operator, order).await {
                Ok(migration) => {
                    record.log(format!("{command}: {} is {:?}", migration.name, migration.phase()));
                    record.lock().effective.insert(step.kind);
                    record.lock().mappings.accept(step.kind, &migration, started);
                    states.into_iter().for_each(|state| record.reach(state));
                    if let Some(azure) = group {
                        point_group(&azure, &migration).await;
                    }
                    if order.disconnects {
                        nudge_with_disconnects(&operator, migration.name).await;
                    }
                }
                Err(error) if is_refusal(&error) => record.log(format!("{command} is refused: {error}")),
                Err(error) => record.violate(Invariant::NothingFails, format!("{command}: {error}")),
            }
            drop(running);
        });
    }

    /// Returns the states that a case reaches if Berth accepts the step.
    fn states_of(&self, step: Step) -> Vec<State> {
        let has_written = self.wire.last_write.is_some();
        let is_partitioned =
            self.faults.iter().any(|fault| matches!(fault.step.kind, Kind::Isolate | Kind::Mute | Kind::Cut));
        match step.kind {
            Kind::RollBack if has_written && is_partitioned => {
                vec![State::RollbackAfterWrite, State::RollbackInPartition]
            }
            Kind::RollBack if has_written => vec![State::RollbackAfterWrite],
            _ => Vec::new(),
        }
    }

    /// Returns the emulator if the operator has to point a group there.
    pub fn group_to_point(&self) -> Option<Arc<Azure>> {
        (self.has(Trait::Group) && !self.has(Trait::Hook)).then(|| Arc::clone(&self.azure))
    }

    /// Starts the sweeps and the unannounced move.
    pub fn start_chores(&mut self) {
        if self.has(Trait::Sweeps) {
            let (operator, is_busy) = (self.operator.clone(), self.is_busy.subscribe());
            self.world.spawn(OPERATOR, async move {
                while *is_busy.borrow() {
                    let _refused = operator.start_sweep(v1::StartSweepRequest::default()).await;
                    sleep(Duration::from_millis(random_range(1_000..6_000))).await;
                }
            });
        }
        if self.has(Trait::Wanders) {
            let (azure, record, running) =
                (Arc::clone(&self.azure), self.record.clone(), Arc::clone(&self.commands));
            self.world.spawn(AZURE, async move {
                sleep(Duration::from_millis(random_range(0..10_000))).await;
                let hub = hub_name(random_range(FLEET_HUBS));
                let place = Command::Place { dps: DPS.to_owned(), registration_id: device_id(WANDERER), hub };
                let description = format!("{place:?}");
                // The emulator refuses while the device registers.
                if azure.running().command(place).await.is_ok() {
                    record.log(description);
                }
                drop(running);
            });
        }
    }

    fn start_outage(&mut self, hub: Hub, step: Step) {
        let (azure, record, running) =
            (Arc::clone(&self.azure), self.record.clone(), Arc::clone(&self.commands));
        self.world.spawn(AZURE, async move {
            let set = |out| azure.running().command(Command::Outage { service: hub_name(hub), out });
            set(true).await.unwrap();
            sleep(step.lasts).await;
            set(false).await.unwrap();
            record.log(format!("hub {hub} returns"));
            drop(running);
        });
    }
}

fn is_refusal(error: &Error) -> bool {
    matches!(error.api_error(), Some(ApiError::Rejected(_)))
}

/// Returns the names of a migration's source and target.
pub fn hubs_of(migration: &v1::Migration) -> [String; 2] {
    let spec = migration.spec.clone().unwrap();
    match (spec.population.unwrap(), spec.target.unwrap().place.unwrap()) {
        (v1::migration_spec::Population::Selector(source), v1::migration_place::Place::Hub(target)) => {
            [source.hub, target]
        }
        other => panic!("{other:?} is not a pair of hubs"),
    }
}

/// Points the group at the hub to which a migration takes its members.
pub async fn point_group(azure: &Azure, migration: &v1::Migration) {
    let [source, target] = hubs_of(migration);
    let returns = matches!(migration.phase(), MigrationPhase::RollingBack | MigrationPhase::RolledBack);
    let hub = if returns { source } else { target };
    let point = Command::PointGroup { dps: DPS.to_owned(), group: GROUP.to_owned(), hub };
    azure.running().command(point).await.unwrap();
}

async fn nudge_with_disconnects(operator: &Client, name: String) {
    let mut request = v1::SetNudgeRequest { name, ..Default::default() };
    request.nudge.insert(v1::Nudge::default()).disconnect_seconds = DISCONNECT_SECONDS;
    if let Err(error) = operator.set_nudge(request).await {
        assert!(is_refusal(&error), "{error}");
    }
}

async fn run_command(operator: &Client, order: Move) -> Result<v1::Migration, Error> {
    let Move { step, source, target, .. } = order;
    let traffic = if order.has_traffic { blue_to_green() } else { Vec::new() };
    let nudge_method = if order.disconnects { String::new() } else { NUDGE.to_owned() };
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
            let sizes =
                [v1::wave_size::Size::Devices(FIRST_WAVE), v1::wave_size::Size::Rest(v1::WaveRest {})];
            let ready_basis_points = Some(READY_BASIS_POINTS);
            let spec = v1::MigrationSpec {
                mode: mode.into(),
                population: Some(v1::migration_spec::Population::Selector(selector)),
                target: place(target),
                automatic: true,
                ramp: Some(v1::MigrationRamp { nudge_method, ready_basis_points, ..Default::default() }),
                waves: sizes.map(|size| v1::WaveSize { size: Some(size) }).into(),
                traffic,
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
                nudge_method,
                traffic,
                source_lost: step.kind == Kind::LoseHub,
                ..Default::default()
            };
            operator.evacuate(request).await?.migration
        }
        _ => {
            let latest = operator.migrations(v1::ListMigrationsRequest::default()).await?.migrations.pop();
            let mut request = v1::StartRollbackRequest {
                name: latest.map_or_else(|| "migrations/1".to_owned(), |migration| migration.name),
                ..Default::default()
            };
            let options = request.options.insert(v1::RollbackOptions::default());
            (options.at_once, options.follow) = (step.object == 1, step.object == 2);
            operator.start_rollback(request).await?.migration
        }
    };
    Ok(migration.unwrap())
}
