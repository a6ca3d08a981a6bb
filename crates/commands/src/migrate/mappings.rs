//! Reads the current mapping of each device in a list.

use std::sync::Arc;

use berth_client::{Client, v1};
use futures_util::StreamExt;

use super::ids::{IdList, LineIndex};
use crate::failure::Failure;
use crate::progress::Progress;
use crate::screen::Screen;

/// Maximum number of concurrent reads.
const IN_FLIGHT: usize = 128;

/// Calls `visit` with the line number, ID and mapping of each well-formed ID, in input order.
pub(crate) async fn for_each(
    client: &Client,
    ids: &IdList,
    screen: &mut Screen,
    mut visit: impl FnMut(u64, String, Option<v1::Mapping>, &mut Screen),
) -> Result<(), Failure> {
    let mut progress = Progress::new("devices checked", ids.count());
    let line_index = Arc::new(LineIndex::default());
    let (sender, mut chunks) = berth_host::blocking_channel(1);
    let reader = {
        let (ids, line_index) = (ids.clone(), Arc::clone(&line_index));
        berth_host::spawn_blocking(move || ids.send(&sender, &line_index, |_| ()))
    };
    let mut ordinal = 0;
    while let Some(chunk) = chunks.recv().await {
        let reads = unpack(&chunk.packed_device_ids)
            .map(|id| async move { (crate::device::read(client, &id).await, id) });
        let mut results = futures_util::stream::iter(reads).buffered(IN_FLIGHT);
        while let Some((result, id)) = results.next().await {
            let mapping = match result {
                Ok(mapping) => Some(mapping),
                Err(error) if error.is_not_found() => None,
                Err(error) => return Err(error.into()),
            };
            visit(line_index.line(ordinal), id, mapping, screen);
            ordinal += 1;
            progress.update(ordinal, screen);
        }
    }
    progress.finish();
    reader
        .await
        .map_err(std::io::Error::from)
        .map_err(|error| Failure::refused(format!("cannot read {}: {error}", ids.source_name())))?
}

/// Splits length-prefixed IDs.
fn unpack(mut packed: &[u8]) -> impl Iterator<Item = String> {
    std::iter::from_fn(move || {
        let (length, rest) = packed.split_first()?;
        let (id, rest) = rest.split_at_checked(usize::from(*length))?;
        packed = rest;
        Some(String::from_utf8_lossy(id).into_owned())
    })
}
