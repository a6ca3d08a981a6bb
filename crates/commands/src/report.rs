//! `berth report`: reports a hub's response for a device, and shows the mapping to use next.

use berth_client::v1;
use berth_json::lookup::Report;
use berth_json::names::words;
use clap::{Args, ValueEnum};

use crate::failure::Failure;
use crate::lookup::row::Summary;
use crate::options::GlobalArgs;
use crate::screen::Screen;
use crate::table::{Column, cell};

/// Flags of `berth report`.
#[derive(Debug, Args)]
#[command(after_help = "Exit codes: 1 if the device has no usable hub, 3 if the device is unknown.")]
pub struct ReportArgs {
    /// Device ID
    id: String,
    /// Hub that was called
    #[arg(long)]
    hub: String,
    /// Mapping epoch from the lookup used for the call
    #[arg(long)]
    epoch: u64,
    /// Result of the call
    #[arg(long, value_enum)]
    observed: Observation,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Observation {
    /// The device responded
    Ok,
    /// The device is unknown to the hub or disabled, error 404001
    NotFound,
    /// The device is not connected, error 404103
    Offline,
    /// The device is disabled in the hub's registry
    Disabled,
}

const COLUMNS: [Column<Report>; 7] = [
    Column::new("DEVICE", |report| cell(Summary::of(&report.result).device_id)),
    Column::new("FINDING", |report| Some(words(report.finding))),
    Column::new("HUB", |report| cell(Summary::of(&report.result).hub?)),
    Column::new("STATUS", |report| cell(Summary::of(&report.result).status)),
    Column::new("EPOCH", |report| cell(&Summary::of(&report.result).epoch)),
    Column::new("DRIFT", |report| cell(&report.drift)),
    Column::new("PROBLEM", |report| cell(&report.problem)),
];

pub async fn run(common: &GlobalArgs, args: ReportArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let observation = match args.observed {
        Observation::Ok => v1::HubObservation::Ok,
        Observation::NotFound => v1::HubObservation::NotFound,
        Observation::Offline => v1::HubObservation::Offline,
        Observation::Disabled => v1::HubObservation::Disabled,
    };
    let request = v1::ReportRequest {
        device_id: args.id.clone(),
        hub: args.hub,
        epoch: args.epoch,
        observation: observation.into(),
    };
    let response = common.client()?.report(request).await?;
    let report = Report::from_response(&args.id, &response)
        .ok_or_else(|| Failure::refused("invalid response: the report result is missing"))?;
    screen.print_row(&COLUMNS, &report)?;
    Ok(Summary::of(&report.result).exit_code())
}
