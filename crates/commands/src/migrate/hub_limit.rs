//! Warns when a new migration takes a hub past Azure's device limit.

use berth_client::{Client, v1};
use berth_core::limits::HUB_DEVICES_MAX;
use berth_core::plan::hub_limit_warning;
use berth_ops::read;

use super::ids::IdList;
use super::plan;
use crate::failure::Failure;
use crate::screen::Screen;

/// Returns one warning per affected hub. Call it before the migration reserves capacity.
pub(super) async fn check(
    client: &Client,
    spec: Option<v1::MigrationSpec>,
    ids: Option<&IdList>,
) -> Result<Vec<String>, Failure> {
    // A plan scans the directory, so skip it if the whole fleet fits on one hub.
    let hubs = read::capacity(client, v1::GetCapacityRequest::default()).await?.hubs;
    if hubs.iter().map(|hub| hub.devices + hub.reserved).sum::<u64>() <= HUB_DEVICES_MAX {
        return Ok(Vec::new());
    }
    let start = v1::PlanMigrationStart { spec, ..Default::default() };
    Ok(match plan::request(client, start, ids).await {
        Ok((response, _)) => warnings(&response.plan.unwrap_or_default()),
        Err(error) => vec![format!("could not check Azure's device limit per hub: {error}")],
    })
}

pub(super) fn warnings(plan: &v1::MigrationPlan) -> Vec<String> {
    let hubs = plan.seats.iter().filter(|entry| entry.kind() == v1::TopologyKind::Hub);
    hubs.filter_map(|hub| hub_limit_warning(&hub.name, hub.devices + hub.reserved, hub.needed)).collect()
}

/// Prints the warnings and adds them to the JSON result.
pub(super) fn report(warnings: Vec<String>, screen: &mut Screen) {
    for warning in &warnings {
        screen.print_diagnostic(&format!("warning: {warning}"));
    }
    screen.attach("warnings", warnings.into());
}
