//! Looks for cheap signs that a device has moved, so that DPS is asked only when the answer may have changed.
//!
//! One hub query covers 100 devices. Its rows can lag by 30 minutes, so each device also gets a DPS call in turn.

use std::time::Duration;

use berth_core::{DeviceId, HubNo};
use berth_reconcile::{HubRow, Priority, Term};

/// A hub that has no budget for longer than this is throttling Berth.
const BUDGET_WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub enum HubAnswer {
    /// One row for each of the first devices. Long IDs may not all fit into a query.
    Rows(Vec<HubRow>),
    /// The budget allows the query after this time.
    NoBudget(Duration),
    Failed,
}

/// Sends one query on spare budget. It never waits for that budget.
pub async fn query_rows(term: &Term, no: HubNo, devices: &[&DeviceId]) -> HubAnswer {
    let Some(hub) = term.directory.newest().topology().hub(no).cloned() else { return HubAnswer::Failed };
    match term.azure.query_gate(&hub).time_until_spare(1) {
        Ok(None) => {}
        Ok(Some(wait)) if wait <= BUDGET_WAIT_MAX => return HubAnswer::NoBudget(wait),
        Ok(Some(_)) | Err(_) => return HubAnswer::Failed,
    }
    term.azure
        .device_rows(&hub, devices, Priority::Immediate)
        .await
        .map_or(HubAnswer::Failed, HubAnswer::Rows)
}
