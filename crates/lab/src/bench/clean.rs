//! `berth bench clean`: removes the devices, hubs and stamp that benchmarks created.

use berth_client::{Error, v1};
use berth_commands::device::Selection;
use berth_commands::failure::{EXIT_DONE, EXIT_NOT_FOUND, EXIT_REFUSED, Failure};
use berth_commands::options::GlobalArgs;
use berth_commands::screen::{Format, Screen};
use berth_core::counted;
use clap::Args;
use serde_json::json;

use super::prepare::{self, HUBS, STAMP};

const REASON: &str = "bench clean";

/// Flags of `berth bench clean`.
#[derive(Debug, Args)]
#[command(
    after_help = "Only generated devices on the benchmark hubs are removed. A hub with other devices is kept, and the exit code is 1."
)]
pub(super) struct CleanArgs {
    /// Count the devices without removing them
    #[arg(long)]
    dry_run: bool,
}

pub(super) async fn run(common: &GlobalArgs, args: &CleanArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let client = common.client()?;
    let (mut devices, mut hubs, mut code) = (0, 0, EXIT_DONE);
    let remarks = screen.stderr();
    let mut check = |result: Result<(), Error>| match result {
        Err(error) if !error.is_not_found() => {
            remarks.line(&format!("berth: {error}"));
            code = EXIT_REFUSED;
            false
        }
        result => result.is_ok(),
    };
    for hub in (0..HUBS).map(prepare::hub) {
        loop {
            let filter = v1::DeviceFilter { hub: hub.clone(), stamp: STAMP.to_owned(), ..Default::default() };
            let selection =
                match Selection::from_filter(&client, filter, &|mapping| is_generated(&mapping.device_id))
                    .await
                {
                    Err(failure) if failure.code == EXIT_NOT_FOUND => break,
                    result => result?,
                };
            devices += selection.count();
            if args.dry_run {
                break;
            }
            devices -= selection.remove(&client, REASON, screen).await?;
            if !selection.is_over_limit() {
                let request =
                    v1::DeleteHubRequest { name: hub, reason: REASON.to_owned(), ..Default::default() };
                hubs += u64::from(check(client.delete_hub(request).await.map(drop)));
                break;
            }
        }
    }
    if args.dry_run {
        screen.print_text(&format!(
            "{devices} benchmark devices would be removed, then the empty benchmark hubs."
        ))?;
    } else {
        let request = v1::DeleteStampRequest {
            name: STAMP.to_owned(),
            reason: REASON.to_owned(),
            ..Default::default()
        };
        check(client.delete_stamp(request).await.map(drop));
        screen.print_text(&format!(
            "Removed {} and {}.",
            counted(devices, "benchmark device"),
            counted(hubs, "hub")
        ))?;
    }
    if screen.format != Format::Table {
        screen.print_object(&json!({ "devices": devices, "hubs": hubs, "dry_run": args.dry_run }))?;
    }
    Ok(code)
}

fn is_generated(id: &str) -> bool {
    matches!(id.split_once('-'), Some(("bench" | "import", number)) if number.parse::<u64>().is_ok())
}
