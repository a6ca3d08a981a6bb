//! `berth report`: reports a hub's response for a device, and shows the mapping to use next.

use berth_client::v1;
use clap::{Args, ValueEnum};
use serde_json::Value;

use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use crate::options::GlobalArgs;
use crate::present;
use crate::screen::{Column, Format, Screen};

/// Flags of `berth report`.
#[derive(Debug, Args)]
#[command(after_help = "Exit codes: 1 if the device has no usable hub, 3 if the device is unknown.")]
pub struct ReportArgs {
    /// Device ID
    id: String,
    /// Host name of the hub that was called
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

const COLUMNS: [Column; 7] = [
    Column("DEVICE", "/device_id"),
    Column("FINDING", "/finding"),
    Column("HUB", "/hub"),
    Column("STATUS", "/status"),
    Column("EPOCH", "/epoch"),
    Column("DRIFT", "/drift"),
    Column("PROBLEM", "/problem"),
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
    let row = response_row(&args.id, &response)?;
    if screen.format == Format::Table {
        screen.print_list(&COLUMNS, std::slice::from_ref(&row))?;
    } else {
        screen.print_object(&row)?;
    }
    Ok(match (&row["hub"], row["status"].as_str()) {
        (Value::Null, Some("UNKNOWN")) => EXIT_NOT_FOUND,
        (Value::Null, _) => EXIT_REFUSED,
        _ => EXIT_DONE,
    })
}

fn response_row(id: &str, response: &v1::ReportResponse) -> Result<Value, Failure> {
    let mut row = match &response.result {
        Some(v1::report_response::Result::Found(found)) => present::found(id, found),
        Some(v1::report_response::Result::Negative(negative)) => present::negative(id, negative),
        None => return Err(Failure::refused("invalid response: the report result is missing")),
    };
    row["finding"] = present::finding(response.finding).into();
    row["drift"] = if response.drift == 0 { Value::Null } else { present::drift(response.drift).into() };
    row["other_hub"] = present::text(&response.other_hub);
    row["retry_after_ms"] = response.retry_after.as_ref().map(present::millis).into();
    row["problem"] = present::text(&response.problem);
    row["header"] = present::header(response.header.as_ref());
    Ok(row)
}
