//! `berth history`: shows the retained changes of one device.

use berth_client::{Client, Error};
use berth_json::history::{DeviceChange, DeviceHistory, HistoryPoint, Restore};
use berth_ops::position::Zone;
use clap::Args;

use crate::failure::{EXIT_DONE, EXIT_NOT_FOUND, Failure};
use crate::options::GlobalArgs;
use crate::screen::{Format, Screen};
use crate::table::{Column, cell};
use crate::{device, position};

/// Flags of `berth history`.
#[derive(Debug, Args)]
#[command(after_help = "\
The table shows local times; set TZ for another zone. JSON output uses UTC.
Exit codes: 3 if the device does not exist and has no changes in the history.")]
pub struct HistoryArgs {
    /// Device ID; it can be that of a removed device
    id: String,
}

const COLUMNS: [Column<DeviceChange>; 8] = [
    Column::new("TIME", |change| Zone::Local.format(change.cause.time.as_deref())),
    Column::new("REVISION", |change| cell(&change.revision)),
    Column::new("CHANGE", |change| Some(change.device.summary())),
    Column::new("FROM", |change| change.device.sides()[0].take()),
    Column::new("TO", |change| change.device.sides()[1].take()),
    Column::new("ACTOR", |change| change.cause.actor.clone()),
    Column::new("MIGRATION", |change| change.cause.migration_text()),
    Column::new("REASON", |change| change.cause.reason_text()),
];

pub async fn run(common: &GlobalArgs, args: HistoryArgs, screen: &mut Screen) -> Result<u8, Failure> {
    let (client, id) = (common.client()?, &args.id);
    let history = read(&client, id).await.map_err(position::failure)?;
    let mut code = EXIT_DONE;
    if history.changes.is_empty() {
        let state = match device::read(&client, id).await {
            Ok(mapping) if mapping.hub.is_empty() => "exists now without a hub".to_owned(),
            Ok(mapping) => format!("exists now on {}", mapping.hub),
            Err(error) if error.is_not_found() => {
                code = EXIT_NOT_FOUND;
                "does not exist now".to_owned()
            }
            Err(error) => return Err(error.into()),
        };
        let note = format!("Device `{id}` {state}, and the history has no changes of it.");
        if screen.format == Format::Table { screen.print_text(&note)? } else { screen.print_note(&note) }
    } else {
        screen.print_table(&COLUMNS, &history.changes)?;
        screen.print_text("")?;
    }
    for Restore { revision, time, restored_from } in &history.restores {
        screen.print_text(&format!(
            "At {}, the directory was restored from a backup of {}. Any changes in between are lost.",
            position::describe(&HistoryPoint { revision: *revision, time: time.clone() }),
            position::describe(restored_from)
        ))?;
    }
    let start = position::describe(&history.history_start);
    screen.print_result(&format!("The history begins after {start}."), &history)?;
    Ok(code)
}

async fn read(client: &Client, id: &str) -> Result<DeviceHistory, Error> {
    let mut history = DeviceHistory::new(id);
    let mut watch = client.watch(history.request()).await?;
    while let Some(message) = watch.next().await? {
        history.push(message);
    }
    Ok(history)
}
