//! Asks a hub with one query which of up to 100 devices it has, and which are connected. Rows can lag by 30 minutes.

use std::collections::HashMap;

use berth_core::{DeviceId, Hub};
use serde_json::Value;

use super::Azure;
use super::gate::Priority;
use super::id_list::query_of_devices;
use crate::outcome::QueryResult;

const SELECT: &str = "SELECT deviceId, connectionState FROM devices";
/// A hub may split even a small result.
const QUERY_PAGES_MAX: u32 = 4;

/// The state of a device in a hub's query result.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HubRow {
    #[default]
    Absent,
    Listed,
    Connected,
}

impl Azure {
    /// Returns one row for each of the first devices. Long IDs may not all fit into a query.
    pub async fn device_rows(
        &self,
        hub: &Hub,
        devices: &[&DeviceId],
        priority: Priority,
    ) -> QueryResult<Vec<HubRow>> {
        let (text, count) = query_of_devices(SELECT, devices.iter().copied());
        self.check_credential(hub).await?;
        let rows =
            self.query(hub, &text, priority, parse_row).at_most_pages(QUERY_PAGES_MAX).all_rows().await?;
        let found: HashMap<_, _> = rows.into_iter().collect();
        let row = |device: &&DeviceId| found.get(device.as_str()).copied().unwrap_or_default();
        Ok(devices.iter().take(count).map(row).collect())
    }
}

fn parse_row(row: &Value) -> Option<(String, HubRow)> {
    let state = row["connectionState"].as_str().unwrap_or_default();
    let is_connected = state.eq_ignore_ascii_case("connected");
    Some((
        row["deviceId"].as_str()?.to_owned(),
        if is_connected { HubRow::Connected } else { HubRow::Listed },
    ))
}
