//! The warnings that a command prints before it creates a migration: Azure's device limit, lost twins and the target check.

use berth_client::v1;
use berth_core::plan::{SURVIVING_TWINS, hub_limit_warning};

use super::target;
use crate::screen::Screen;

pub(super) fn warnings(plan: &v1::MigrationPlan) -> Vec<String> {
    let hubs = plan.seats.iter().filter(|entry| entry.kind() == v1::TopologyKind::Hub);
    let limits = hubs.filter_map(|hub| hub_limit_warning(&hub.name, hub.devices + hub.reserved, hub.needed));
    let twins = plan.warnings.iter().filter(|warning| loses_twins(warning)).cloned();
    limits.chain(twins).chain(target::warnings(&plan.target_checks)).collect()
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
