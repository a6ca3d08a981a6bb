//! Prints each event of a watch as one line.

use std::io::{self, Write};

use berth_client::v1;
use berth_io::terminal::escape;
use berth_json::history::{Subject, WatchEvent, watch_events};
use berth_ops::position::Zone;

use crate::position;
use crate::screen::{Format, Screen};

/// Prints a message with one write, and flushes it.
pub(super) fn message(message: v1::WatchResponse, screen: &mut Screen) -> io::Result<()> {
    let (events, mut lines) = (watch_events(message), String::new());
    // The events of a message share their revision and cause.
    let [start, end] = events.first().map(frame).unwrap_or_default();
    for event in &events {
        let line = match screen.format {
            Format::Table => describe(&event.subject).map(|subject| [&*start, &subject, &end].concat()),
            // `Screen` would sort the keys, which is too slow for a large cut-over.
            Format::Json | Format::Jsonl => Some(serde_json::to_string(event)?),
        };
        if let Some(line) = line {
            lines.extend([&*escape(&line), "\n"]);
        }
    }
    screen.stdout().write_all(lines.as_bytes())?;
    screen.flush()
}

/// Returns the text before and after the subject.
fn frame(WatchEvent { revision, cause, .. }: &WatchEvent) -> [String; 2] {
    let time = Zone::Local.format(cause.time.as_deref()).unwrap_or_else(|| "initial".to_owned());
    let parts =
        [("  by ", cause.actor.clone()), (" in ", cause.migration_text()), ("; ", cause.reason_text())];
    let end = parts.into_iter().filter_map(|(lead, value)| Some(format!("{lead}{}", value?)));
    [format!("{time}  revision {revision}  "), end.collect()]
}

fn describe(subject: &Subject) -> Option<String> {
    Some(match subject {
        Subject::Device { device, initial } => match (&device.device_id, device.sides()) {
            (id, [_, Some(state)]) if *initial => format!("{id}: {state}"),
            (id, [Some(from), Some(to)]) => format!("{id} {}: {from} -> {to}", device.summary()),
            (id, [from, to]) => format!("{id} {}: {}", device.summary(), from.or(to).unwrap_or_default()),
        },
        Subject::Wave { wave, devices, from, to, .. } => {
            let [from, to] = [from, to].map(|hub| hub.as_deref().unwrap_or("several hubs"));
            format!(
                "wave {wave} moved {devices} device{}: {from} -> {to}",
                if *devices == 1 { "" } else { "s" }
            )
        }
        Subject::Object { kind, name, deleted } => {
            format!(
                "{} {name} {}",
                kind.as_str().to_lowercase(),
                if *deleted { "deleted" } else { "written" }
            )
        }
        Subject::Restore { restored_from } => {
            format!("directory reset to {}", position::describe(restored_from))
        }
        Subject::Progress => return None,
    })
}
