//! The warnings that a command prints before it creates a migration: Azure's device limit per hub, and lost twins.

use berth_client::{Client, v1};
use berth_core::limits::HUB_DEVICES_MAX;
use berth_core::plan::{SURVIVING_TWINS, hub_limit_warning};
use berth_ops::read;

use super::ids::IdList;
use super::plan;
use crate::failure::Failure;
use crate::screen::Screen;

/// Call this before the migration reserves capacity.
pub(super) async fn check(
    client: &Client,
    mut spec: v1::MigrationSpec,
    mut ids: Option<&IdList>,
) -> Result<Vec<String>, Failure> {
    // A plan scans the directory. If the whole fleet fits on one hub, a plan without members has all the warnings.
    let hubs = read::capacity(client, v1::GetCapacityRequest::default()).await?.hubs;
    let is_small = hubs.iter().map(|hub| hub.devices + hub.reserved).sum::<u64>() <= HUB_DEVICES_MAX;
    if is_small {
        let population = Some(v1::migration_spec::Population::Listed(v1::ListedPopulation {}));
        (spec, ids) = (v1::MigrationSpec { population, target: spec.target, ..Default::default() }, None);
    }
    let start = v1::PlanMigrationStart { spec: Some(spec), ..Default::default() };
    Ok(match plan::request(client, start, None, ids).await {
        Ok((response, _)) => warnings(&response.plan.unwrap_or_default()),
        // The creation fails in the same way.
        Err(_) if is_small => Vec::new(),
        Err(error) => vec![format!("could not check Azure's device limit per hub: {error}")],
    })
}

pub(super) fn warnings(plan: &v1::MigrationPlan) -> Vec<String> {
    let hubs = plan.seats.iter().filter(|entry| entry.kind() == v1::TopologyKind::Hub);
    let limits = hubs.filter_map(|hub| hub_limit_warning(&hub.name, hub.devices + hub.reserved, hub.needed));
    limits.chain(plan.warnings.iter().filter(|warning| loses_twins(warning)).cloned()).collect()
}

pub(super) fn loses_twins(warning: &str) -> bool {
    warning.starts_with(SURVIVING_TWINS)
}

/// Prints the warnings and adds them to the JSON result.
pub(super) fn report(warnings: Vec<String>, screen: &mut Screen) {
    for warning in &warnings {
        screen.print_diagnostic(&format!("warning: {warning}"));
    }
    screen.attach("warnings", warnings.into());
}
