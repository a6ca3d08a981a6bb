//! Merges concurrent calls of [`Client::batch_lookup`], and gives each caller the response that it would get alone.

use std::ops::Range;

use berth_proto::convert::PackedIds;
use berth_proto::v1;
use tokio::time::Instant;

use super::{BatchAnswer, is_linearizable};
use crate::api::batcher::{self, Admission, Backend, Batch, Batcher, Lookup};
use crate::error::Error;
use crate::transport::call::Client;

impl Client {
    pub(super) async fn merge_batch(
        &self,
        request: v1::BatchLookupRequest,
    ) -> Result<v1::BatchLookupResponse, Error> {
        let Some(device_ids) = mergeable_ids(&request) else {
            return Ok(self.send_batch(request).await?.response);
        };
        let started = Instant::now();
        let deadline = started + self.deadline();
        let lookup =
            Lookup { device_ids: &device_ids, consistency: None, started, wake_at: deadline, deadline };
        let ticket = match batcher::submit(|| self.clone(), &self.batcher, &lookup) {
            Admission::Queued(ticket) => ticket,
            // This arm keeps the slot until the call ends.
            _slot => return Ok(self.send_batch(request).await?.response),
        };
        let Some(result) = ticket.wait(deadline).await else {
            return Err(ticket.last_failure().unwrap_or_else(|| self.no_response(started)));
        };
        let rows = result?;
        let part = cut(&rows.answer.response, rows.first..rows.first + device_ids.len());
        part.ok_or_else(|| Error::Protocol { problem: "a batch has fewer results than IDs".to_owned() })
    }
}

impl Backend for Client {
    fn batcher(&self) -> &Batcher {
        &self.batcher
    }

    fn has_responsive_node(&self) -> bool {
        self.nodes.any_has_succeeded()
    }

    async fn send(&self, batch: Batch) -> Result<BatchAnswer, Error> {
        let mut client = self.with_deadline(batch.deadline.saturating_duration_since(Instant::now()));
        client.last_failure = Some(batch.last_failure);
        let request =
            v1::BatchLookupRequest { packed_device_ids: batch.packed_ids.into(), ..Default::default() };
        client.send_batch(request).await
    }
}

/// Returns the IDs of a linearizable request that may share a call.
fn mergeable_ids(request: &v1::BatchLookupRequest) -> Option<Vec<&str>> {
    if !is_linearizable(request.consistency.as_ref()) {
        return None;
    }
    let mut device_ids = Vec::from_iter(request.device_ids.iter().map(String::as_str));
    for id in PackedIds::new(&request.packed_device_ids) {
        device_ids.push(id.ok()?);
    }
    batcher::may_join(&device_ids).then_some(device_ids)
}

/// Returns the response for a range of the IDs.
fn cut(batch: &v1::BatchLookupResponse, rows: Range<usize>) -> Option<v1::BatchLookupResponse> {
    let (hubs, hub_numbers) = renumber(&batch.hubs, batch.hub_numbers.get(rows.clone())?);
    let (moves, mut move_numbers) =
        renumber(&batch.moves, batch.move_numbers.get(rows.clone()).unwrap_or_default());
    if moves.is_empty() {
        move_numbers.clear();
    }
    let doubts = batch.doubts.get(rows.clone()).filter(|doubts| doubts.iter().any(|doubt| *doubt != 0));
    let negatives = batch.negatives.iter().filter(|row| rows.contains(&(row.index as usize)));
    let negatives = negatives.map(|row| v1::BatchNegative { index: row.index - rows.start as u32, ..*row });
    Some(v1::BatchLookupResponse {
        header: batch.header.clone(),
        hubs,
        hub_numbers,
        epochs: batch.epochs.get(rows.clone())?.to_vec(),
        revisions: batch.revisions.get(rows.clone())?.to_vec(),
        negatives: negatives.collect(),
        moves,
        move_numbers,
        doubts: doubts.unwrap_or_default().to_vec(),
    })
}

/// Returns the entries of `table` that the 1-based `numbers` name, and the numbers within those entries. 0 names no entry.
fn renumber<T: Clone>(table: &[T], numbers: &[u32]) -> (Vec<T>, Vec<u32>) {
    let mut entries = Vec::new();
    let mut assigned = vec![0; table.len()];
    let mut new_number = |number: u32| {
        let index = (number as usize).checked_sub(1)?;
        let entry = table.get(index)?;
        if assigned[index] == 0 {
            entries.push(entry.clone());
            assigned[index] = entries.len() as u32;
        }
        Some(assigned[index])
    };
    let numbers = Vec::from_iter(numbers.iter().map(|number| new_number(*number).unwrap_or(0)));
    (entries, numbers)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Builds a response as a node does. Each device has a hub and a move, where 0 means none.
    fn respond(devices: &[(u8, u8)]) -> v1::BatchLookupResponse {
        fn number<T: PartialEq>(table: &mut Vec<T>, entry: T) -> u32 {
            let index = table.iter().position(|known| *known == entry).unwrap_or(table.len());
            if index == table.len() {
                table.push(entry);
            }
            index as u32 + 1
        }
        let mut response = v1::BatchLookupResponse::default();
        for (&(hub, moving), index) in devices.iter().zip(0..) {
            response.epochs.push(hub.into());
            response.revisions.push(moving.into());
            if hub == 0 {
                response.hub_numbers.push(0);
                response.negatives.push(v1::BatchNegative { index, negative: Some(Default::default()) });
            } else {
                let entry = v1::BatchHub { hub: hub.to_string(), ..Default::default() };
                response.hub_numbers.push(number(&mut response.hubs, entry));
            }
            let entry = v1::Move { migration: moving.to_string(), ..Default::default() };
            response.move_numbers.push(if moving == 0 { 0 } else { number(&mut response.moves, entry) });
        }
        if response.moves.is_empty() {
            response.move_numbers.clear();
        }
        response
    }

    proptest! {
        #[test]
        fn part_equals_the_response_to_its_ids(
            callers in prop::collection::vec(prop::collection::vec((0..4u8, 0..3u8), 1..4), 1..5),
        ) {
            let merged = respond(&callers.concat());
            let mut first = 0;
            for devices in callers {
                prop_assert_eq!(cut(&merged, first..first + devices.len()), Some(respond(&devices)));
                first += devices.len();
            }
            prop_assert_eq!(cut(&merged, first..first + 1), None);
        }
    }
}
