//! `berth lookup --at`: the state of a device before its first later change, or else its current state.

use std::collections::HashMap;

use berth_client::v1::watch_request::Start;
use berth_client::{Client, Error, v1};
use berth_ops::position::Position;
use serde::Serialize;

use super::row::{Row, columns};
use super::{LookupArgs, lookup_all, lookup_batch, print_one};
use crate::failure::Failure;
use crate::screen::Screen;
use crate::{position, present};

/// Device, hub, stamp and status.
const COLUMN_COUNT: usize = 4;

/// A result in the past. It has no epoch, because callers must not route with it.
#[derive(Serialize)]
pub(super) struct Past {
    pub(super) device_id: String,
    pub(super) hub: Option<String>,
    pub(super) stamp: Option<String>,
    pub(super) status: String,
    at: At,
}

/// The position of a lookup. The time is set if the caller gave one.
#[derive(Clone, Serialize)]
struct At {
    revision: u64,
    time: Option<String>,
    time_zone: Option<String>,
}

pub(super) async fn run(
    client: &Client,
    args: &LookupArgs,
    typed: &str,
    screen: &mut Screen,
) -> Result<u8, Failure> {
    let position = position::parse(client, typed).await?;
    // Each linearizable read after this call includes the position, and all batches use the same one.
    let header =
        resolve(client, &position).await.map_err(|error| position::failure_at(error, typed, &position))?;
    let time = if let Start::AfterTime(time) = position.start { Some(time.to_string()) } else { None };
    let at = At { revision: header.revision, time, time_zone: position.time_zone() };
    let look_up = async |ids: Vec<String>| {
        let current = lookup_batch(client, args, ids.clone()).await?;
        let earlier = earlier_states(client, ids, &header).await.map_err(position::failure)?;
        Ok(Vec::from_iter(current.iter().map(|row| Row::Past(past(row, &earlier, at.clone())))))
    };
    let columns = &columns(false)[..COLUMN_COUNT];
    let code = match (args.ids.len(), args.stdin) {
        (1, false) => print_one(columns, &look_up(args.ids.clone()).await?[0], "", screen)?,
        _ => lookup_all(args, columns, screen, look_up).await?,
    };
    let time = position.time_text().map(|time| format!("{time}, ")).unwrap_or_default();
    screen.print_text("")?;
    screen.print_text(&format!("As of {time}revision {}.", at.revision))?;
    Ok(code)
}

/// Returns the revision and token that a position stands for. The first message of a watch has them.
async fn resolve(client: &Client, position: &Position) -> Result<v1::ResponseHeader, Error> {
    let request =
        v1::WatchRequest { start: Some(position.start.clone()), summarize: true, ..Default::default() };
    let first = client.watch(request).await?.next().await?;
    first
        .and_then(|first| first.header)
        .ok_or_else(|| Error::Protocol { problem: "the header is missing".to_owned() })
}

/// Returns the state at `position` of each device that has changed since.
async fn earlier_states(
    client: &Client,
    device_ids: Vec<String>,
    position: &v1::ResponseHeader,
) -> Result<HashMap<String, Option<v1::DeviceState>>, Error> {
    let (count, start) = (device_ids.len(), Some(Start::AfterToken(position.token.clone())));
    let mut watch = client
        .watch(v1::WatchRequest { device_ids, start, stop_at_head: true, ..Default::default() })
        .await?;
    let mut states = HashMap::new();
    while states.len() < count
        && let Some(message) = watch.next().await?
    {
        for event in message.devices {
            states.entry(event.device_id).or_insert(event.before);
        }
    }
    Ok(states)
}

/// As in a normal lookup, only an assigned device has a hub.
fn past(current: &Row, earlier: &HashMap<String, Option<v1::DeviceState>>, at: At) -> Past {
    let current = current.summary();
    let (place, status) = match earlier.get(current.device_id) {
        None => (current.hub.map(|hub| (hub, current.stamp)), current.status),
        Some(None) => (None, present::negative_kind(v1::NegativeKind::Unknown.into())),
        Some(Some(state)) => {
            let is_assigned = state.status() == v1::MappingStatus::Assigned;
            (is_assigned.then_some((&*state.hub, &*state.stamp)), present::status(state.status))
        }
    };
    let (hub, stamp) = place.map(|(hub, stamp)| (hub.to_owned(), stamp.to_owned())).unzip();
    Past { device_id: current.device_id.to_owned(), hub, stamp, status: status.to_owned(), at }
}
