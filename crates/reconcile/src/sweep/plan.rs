//! Chooses the targets of a sweep.

use berth_core::Hub;
use berth_store::machine::Snapshot;

use super::report::{SweepOptions, SweepPlan};
use crate::azure::listing::EXPECTED_PAGE_ROWS;
use crate::node::budget::Quotas;
use crate::term::sweep_results::SweepTarget;

/// Returns a sweep's targets, with costs estimated from the directory's device counts.
///
/// Scopes come first, so that registration IDs are known before the hubs are listed.
pub fn plan_sweep(quotas: &Quotas, snapshot: &Snapshot, options: &SweepOptions) -> Vec<SweepPlan> {
    let topology = snapshot.topology();
    let selected_scope = options.scope.and_then(|no| topology.scope(no));
    let pages = |devices: u64| devices / EXPECTED_PAGE_ROWS + 1;
    let scopes = topology.scopes().filter(|scope| {
        let is_selected = options.hub.is_none() && options.scope.is_none_or(|no| no == scope.no);
        is_selected && scope.has_dps()
    });
    let scopes = scopes.map(|scope| {
        let devices = snapshot.scope_devices(scope.no);
        // One more page lists the groups.
        let pages = pages(devices) + 1;
        SweepPlan {
            target: SweepTarget::Scope(scope.no),
            name: scope.name.to_string(),
            devices,
            pages,
            per_minute: quotas.scope_rate(scope),
        }
    });
    // An offline hub is down, or is a standby whose copies would all be suspects.
    let is_online = |hub: &Hub| !topology.is_offline(hub);
    let hubs = topology.hubs().filter(|hub| match (options.hub, selected_scope) {
        (Some(no), _) => no == hub.no,
        (None, Some(scope)) => scope.linked_hubs.contains(&hub.no) && is_online(hub),
        (None, None) => options.scope.is_none() && is_online(hub),
    });
    let hubs = hubs.map(|hub| {
        let devices = snapshot.hub_seats(hub.no).devices;
        SweepPlan {
            target: SweepTarget::Hub(hub.no),
            name: hub.name.to_string(),
            devices,
            pages: pages(devices),
            per_minute: quotas.query_rate(hub),
        }
    });
    scopes.chain(hubs).collect()
}
