//! `berth capacity` and `berth suggest`: capacity usage and placement of new devices.

use berth_client::{Client, v1};
use berth_core::counted;
use berth_json::common::Header;
use berth_json::topology::{CapacityReport, HubUsage, StampUsage};
use berth_ops::read;
use clap::Args;
use serde_json::{Value, json};

use crate::failure::{EXIT_DONE, Failure};
use crate::observations;
use crate::options::{GlobalArgs, ReadArgs};
use crate::parse;
use crate::screen::{Format, Screen};
use crate::table::{Column, cell, hub_limit, limit};

/// Flags of `berth capacity`.
#[derive(Debug, Args)]
pub struct CapacityArgs {
    /// Only this stamp and its hubs
    #[arg(long)]
    stamp: Option<String>,
    #[command(flatten)]
    read: ReadArgs,
}

/// Flags of `berth suggest`.
#[derive(Debug, Args)]
#[command(after_help = "The exit code is 1 if no hub has capacity for all the devices.")]
pub struct SuggestArgs {
    /// Number of devices to place on one hub
    #[arg(long, default_value_t = 1)]
    devices: u64,
    /// Only stamps with this label (repeatable; all must match)
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse::label)]
    labels: Vec<(String, String)>,
    /// Only hubs linked to this scope
    #[arg(long)]
    scope: Option<String>,
    #[command(flatten)]
    read: ReadArgs,
}

const STAMP_COLUMNS: [Column<StampUsage>; 11] = [
    Column::new("STAMP", |stamp| cell(&stamp.usage.name)),
    Column::new("STATE", |stamp| cell(&stamp.usage.state)),
    Column::new("DEVICES", |stamp| cell(&stamp.usage.devices)),
    Column::optional("RETIRED", |stamp| cell(&stamp.retired.filter(|count| *count > 0))),
    Column::new("RESERVED", |stamp| cell(&stamp.usage.reserved)),
    Column::new("SOFT LIMIT", |stamp| limit(stamp.usage.capacity.soft)),
    Column::new("HARD LIMIT", |stamp| limit(stamp.usage.capacity.hard)),
    Column::new("HEADROOM", |stamp| cell(&stamp.usage.headroom)),
    Column::new("COST/MONTH", |stamp| cell(&stamp.total_per_month)),
    Column::new("PER DEVICE", |stamp| cell(&stamp.per_device_month)),
    Column::new("", |stamp| cell(&stamp.cost.as_ref()?.currency)),
];

const HUB_COLUMNS: [Column<HubUsage>; 9] = [
    Column::new("HUB", |hub| cell(&hub.usage.name)),
    Column::new("STAMP", |hub| cell(&hub.stamp)),
    Column::new("STATE", |hub| cell(&hub.usage.state)),
    Column::new("DEVICES", |hub| cell(&hub.usage.devices)),
    Column::optional("RETIRED", |hub| cell(&hub.retired.filter(|count| *count > 0))),
    Column::new("RESERVED", |hub| cell(&hub.usage.reserved)),
    Column::new("SOFT LIMIT", |hub| cell(&hub.usage.capacity.soft)),
    Column::new("HARD LIMIT", |hub| hub_limit(&hub.usage.capacity)),
    Column::new("HEADROOM", |hub| cell(&hub.usage.headroom)),
];

const PLACEMENT_COLUMNS: [Column<v1::Placement>; 4] = [
    Column::new("HUB", |placement| cell(&placement.hub)),
    Column::new("STAMP", |placement| cell(&placement.stamp)),
    Column::new("HEADROOM", |placement| cell(&placement.headroom)),
    Column::new("OVER SOFT LIMIT", |placement| cell(&placement.over_soft)),
];

pub async fn capacity(common: &GlobalArgs, args: CapacityArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let request = v1::GetCapacityRequest {
        stamp: args.stamp.unwrap_or_default(),
        consistency: Some(args.read.consistency),
        ..Default::default()
    };
    let client = common.client()?;
    let capacity = read::capacity(&client, request).await?;
    let observed = read::observe_fleet(&client.with_deadline(observations::TIMEOUT)).await;
    let report = CapacityReport::new(&capacity, &observed);
    if screen.format == Format::Table {
        screen.print_table(&STAMP_COLUMNS, &report.stamps)?;
        screen.print_text("")?;
        screen.print_table(&HUB_COLUMNS, &report.hubs)?;
    } else {
        screen.print_object(&report)?;
    }
    Ok(EXIT_DONE)
}

pub async fn suggest(common: &GlobalArgs, args: SuggestArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let labels = args.labels;
    let request = v1::SuggestPlacementRequest {
        devices: args.devices,
        labels: labels.iter().cloned().collect(),
        scope: args.scope.unwrap_or_default(),
        consistency: Some(args.read.consistency),
    };
    let response = client.suggest_placement(request).await?;
    let placements = response.placements;
    if screen.format != Format::Table {
        let placement = |p: &v1::Placement| json!({ "hub": p.hub, "stamp": p.stamp, "headroom": p.headroom, "over_soft": p.over_soft });
        let placements: Vec<Value> = placements.iter().map(placement).collect();
        screen.print_object(&json!({ "placements": placements, "header": Header::of(&response.header) }))?;
    } else if !placements.is_empty() {
        screen.print_table(&PLACEMENT_COLUMNS, &placements)?;
    }
    if placements.is_empty() {
        if let Some(missing) = missing_labels(&client, &labels).await? {
            return Err(Failure::refused(missing));
        }
        let devices = args.devices;
        let problem = format!(
            "no hub has capacity for {}; raise the limits, uncordon hubs or add hubs",
            counted(devices, "device")
        );
        return Err(Failure::refused(problem));
    }
    Ok(EXIT_DONE)
}

/// Returns an error message if no stamp has all of the labels. Capacity is not the problem in that case.
async fn missing_labels(client: &Client, labels: &[(String, String)]) -> Result<Option<String>, Failure> {
    if labels.is_empty() {
        return Ok(None);
    }
    let mut request = v1::ListStampsRequest::default();
    loop {
        let page = client.list_stamps(request.clone()).await?;
        let has_labels =
            |stamp: &v1::Stamp| labels.iter().all(|(key, value)| stamp.labels.get(key) == Some(value));
        if page.stamps.iter().any(has_labels) {
            return Ok(None);
        }
        if page.next_page_token.is_empty() {
            let noun = if labels.len() == 1 { "label" } else { "all of the labels" };
            let list =
                labels.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(", ");
            let problem = format!("no stamp has {noun} {list}; check `berth stamp list`");
            return Ok(Some(problem));
        }
        request.page_token = page.next_page_token;
    }
}
