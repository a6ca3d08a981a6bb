//! The table of counts that grow with ordinary use. It feeds one gauge and one condition.

use berth_core::Topology;
use berth_core::migration::{MIGRATIONS_MAX, Migrations, OPEN_MIGRATIONS_MAX};
use berth_proto::kinds::ConditionKind;
use berth_proto::v1::Condition;

use super::conditions::warning;
use crate::metrics::LimitUsage;

const WARN_PERCENT: u64 = 80;
/// Nothing enforces a limit on the member lists of ended migrations. With this many entries per device, they take about
/// as much memory as the device rows.
const MEMBERS_PER_DEVICE: u64 = 2;
/// Lists with fewer entries take only a few megabytes.
const MEMBERS_MIN: u64 = 100_000;

const END: &str = "find them with `berth migrate list --open`, then complete or cancel those that are done";
const FORGET: &str = "find ended migrations with `berth migrate list`, then run `berth migrate forget ID`; keep those whose stragglers can still arrive, which --dry-run names, and those that have left devices at an offline hub";
const RELABEL: &str = "remove the label with the most values from the devices, or give it fewer values";
const DELETE: &str = "delete those that are no longer used";
const REBUILD: &str = "numbers are never reused, so plan to rebuild the directory from an export";

pub(super) fn usage(
    topology: &Topology,
    migrations: &Migrations,
    label_sets: usize,
    devices: u64,
) -> Vec<LimitUsage> {
    let (next_stamp, next_hub, next_scope) = topology.next_numbers();
    let ended = migrations.iter().filter(|migration| migration.head.phase.is_terminal());
    let members = ended.map(|migration| migration.head.population).sum();
    let members_max = MEMBERS_MIN.max(devices * MEMBERS_PER_DEVICE);
    let table = [
        ("open_migrations", migrations.open().count() as u64, OPEN_MIGRATIONS_MAX as u64, END),
        ("stored_migrations", migrations.len() as u64, MIGRATIONS_MAX as u64, FORGET),
        ("ended_migration_members", members, members_max, FORGET),
        ("label_sets", label_sets as u64, u16::MAX.into(), RELABEL),
        ("stamps", topology.stamps().count() as u64, Topology::STAMPS_MAX as u64, DELETE),
        ("hubs", topology.hubs().count() as u64, Topology::HUBS_MAX as u64, DELETE),
        ("scopes", topology.scopes().count() as u64, Topology::SCOPES_MAX as u64, DELETE),
        ("routes", topology.routes().count() as u64, Topology::ROUTES_MAX as u64, DELETE),
        ("migration_numbers", migrations.next_no().0.into(), u32::MAX.into(), REBUILD),
        ("stamp_numbers", next_stamp.into(), Topology::STAMP_NO_MAX.into(), REBUILD),
        ("hub_numbers", next_hub.into(), Topology::HUB_NO_MAX.into(), REBUILD),
        ("scope_numbers", next_scope.into(), Topology::SCOPE_NO_MAX.into(), REBUILD),
    ];
    table.map(|(name, used, max, fix)| LimitUsage { name, used, max, fix }).into()
}

pub(super) fn condition(limit: &LimitUsage) -> Option<Condition> {
    let LimitUsage { name, used, max, fix } = limit;
    (used * 100 >= max * WARN_PERCENT).then(|| {
        let problem = format!("the directory has {used} {}; the limit is {max}", name.replace('_', " "));
        warning(ConditionKind::LimitNear, name, problem, fix)
    })
}

#[cfg(test)]
mod tests;
