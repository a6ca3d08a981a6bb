//! Finds the open migrations whose members may be on a hub that is evacuated, or on their way there.
//!
//! An evacuation takes only the devices that lookups have on its source. DPS can be ahead of the lookups, or behind them.

use super::{Risk, RiskKind};
use crate::migration::{Migration, MigrationSpec, Migrations, Phase};
use crate::{HubNo, Topology};

/// Names each such migration, with the command that ends it.
pub fn open_migrations(topology: &Topology, migrations: &Migrations, spec: &MigrationSpec) -> Vec<Risk> {
    let evacuated = |no: HubNo| topology.hub(no).filter(|hub| spec.evacuates(topology, hub));
    let mut risks = Vec::new();
    for migration in migrations.open() {
        let routes = Vec::from_iter(migration.routes());
        let destination = routes.iter().find_map(|(_, destination, _)| evacuated(*destination));
        let origin = routes.iter().find_map(|(origin, ..)| evacuated(*origin));
        let Some(hub) = destination.or(origin) else { continue };
        let Some(ending) = ending(migration, destination.is_some()) else { continue };
        let direction = if destination.is_some() { "to" } else { "from" };
        let mut text = format!(
            "migration {} moves devices {direction} {}, and the evacuation takes only those that lookups have there; {ending}",
            migration.head.no, hub.name
        );
        if spec.is_source_lost {
            text += "; Berth also deletes the registration records of its members that DPS has on the lost hub, so they leave it without their twins";
        }
        risks.push(Risk::new(RiskKind::OpenMigration, text));
    }
    risks
}

/// Returns `None` if the migration is about to end.
fn ending(migration: &Migration, is_inbound: bool) -> Option<String> {
    let head = &migration.head;
    let no = head.no;
    Some(match head.paused_in.unwrap_or(head.phase) {
        Phase::Planned | Phase::Staging | Phase::Staged => format!("end it with `berth migrate cancel {no}`"),
        Phase::Moving | Phase::Settling if is_inbound => format!("end it with `berth migrate rollback {no}`"),
        Phase::RollingBack if is_inbound => format!(
            "end it with `berth migrate complete {no} --stragglers {}`, and then keep its stragglers where they are \
             with `berth reconcile resolve --migration {no} --enforce`",
            migration.tally().total()
        ),
        Phase::Moving | Phase::Settling if !migration.spec.is_automatic => {
            format!("when its other members have settled, end it with `berth migrate complete {no}`")
        }
        Phase::Moving | Phase::Settling | Phase::RollingBack => {
            format!("it ends by itself, and `berth migrate status {no}` shows what it waits for")
        }
        _ => return None,
    })
}
