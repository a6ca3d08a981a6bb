//! Looks for cheap signs that a device has moved, so that DPS is asked only when the answer may have changed.
//!
//! One hub query covers 100 devices. Its rows can lag by 30 minutes, so each device also gets a DPS call in turn.

use std::collections::HashMap;
use std::time::Duration;

use berth_core::{DeviceId, Hub, HubNo};
use berth_reconcile::{Priority, Term, query_of_devices};
use serde_json::Value;

const SELECT: &str = "SELECT deviceId, connectionState FROM devices";
/// A hub may split even a small result.
const QUERY_PAGES_MAX: u32 = 4;
/// A hub that has no budget for longer than this is throttling Berth.
const BUDGET_WAIT_MAX: Duration = Duration::from_secs(10);

/// The state of a device in a hub's query result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HubRow {
    #[default]
    Absent,
    Listed,
    Connected,
}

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
    send_query(term, &hub, devices, Priority::Immediate).await
}

pub async fn send_query(term: &Term, hub: &Hub, devices: &[&DeviceId], priority: Priority) -> HubAnswer {
    let (text, count) = query_of_devices(SELECT, devices.iter().copied());
    if term.azure.check_credential(hub).await.is_err() {
        return HubAnswer::Failed;
    }
    let pages = term.azure.query(hub, &text, priority, parse_row).at_most_pages(QUERY_PAGES_MAX);
    let Ok(rows) = pages.all_rows().await else { return HubAnswer::Failed };
    let found: HashMap<_, _> = rows.into_iter().collect();
    let row = |device: &&DeviceId| found.get(device.as_str()).copied().unwrap_or_default();
    HubAnswer::Rows(devices.iter().take(count).map(row).collect())
}

fn parse_row(row: &Value) -> Option<(String, HubRow)> {
    let state = row["connectionState"].as_str().unwrap_or_default();
    let is_connected = state.eq_ignore_ascii_case("connected");
    Some((
        row["deviceId"].as_str()?.to_owned(),
        if is_connected { HubRow::Connected } else { HubRow::Listed },
    ))
}
