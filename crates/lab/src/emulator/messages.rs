//! `berth emulator messages`: prints the emulator's message log.

use berth_commands::failure::{EXIT_DONE, Failure};
use berth_commands::screen::{Format, Screen};
use berth_commands::table::{Column, cell};
use clap::Args;
use serde_json::{Value, json};

use super::api::ControlApiArgs;

const COLUMNS: [Column<Value>; 6] = [
    Column::new("SEQUENCE", |row| cell(&row["sequence"])),
    Column::new("EVENT", |row| cell(&row["event"])),
    Column::new("HUB", |row| cell(&row["hub"])),
    Column::new("DEVICE", |row| cell(&row["device"])),
    Column::new("MESSAGE ID", |row| cell(&row["message_id"])),
    Column::new("BODY", |row| cell(&row["body"])),
];
const PREVIEW_CHARS: usize = 40;
/// Twice the pages of a full log. It ends the listing if messages arrive faster than they are read.
const PAGES_MAX: usize = 32;

/// Flags of `berth emulator messages`.
#[derive(Debug, Args)]
pub(crate) struct MessagesArgs {
    /// Only events at this hub
    #[arg(long, value_name = "HOST")]
    hub: Option<String>,
    /// Only events of this device
    #[arg(long, value_name = "ID")]
    device: Option<String>,
    /// Only events of this kind
    #[arg(long, value_parser = ["queued", "received", "expired", "purged", "dropped"])]
    event: Option<String>,
    /// Only events after this sequence number
    #[arg(long, value_name = "N", default_value_t = 0)]
    after: u64,
    #[command(flatten)]
    api: ControlApiArgs,
}

impl MessagesArgs {
    pub(super) fn into_command(self) -> (Value, ControlApiArgs) {
        let Self { hub, device, event, after, api } = self;
        (json!({"command": "messages", "hub": hub, "device": device, "event": event, "after": after}), api)
    }
}

pub(super) async fn list(
    mut command: Value,
    api: &ControlApiArgs,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let mut rows = Vec::new();
    for _ in 0..PAGES_MAX {
        let mut page = api.call(&command).await?;
        if page["evicted"].as_u64() > command["after"].as_u64() {
            screen.print_note(&format!("The emulator no longer has the events up to {}.", page["evicted"]));
        }
        if let Some(Value::Array(messages)) = page.get_mut("messages") {
            rows.append(messages);
        }
        let Some(last) = rows.last().filter(|_| page["more"] == true) else { break };
        command["after"] = last["sequence"].clone();
    }
    if screen.format == Format::Table {
        for field in ["message_id", "body"] {
            rows.iter_mut().filter_map(|row| row.get_mut(field)).for_each(shorten);
        }
    }
    screen.print_list(&COLUMNS, &rows)?;
    Ok(EXIT_DONE)
}

/// Shortens a text to one printable line.
fn shorten(value: &mut Value) {
    let Value::String(text) = value else { return };
    let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
    *text = printable.take(PREVIEW_CHARS).chain(text.chars().nth(PREVIEW_CHARS).map(|_| '…')).collect();
}
