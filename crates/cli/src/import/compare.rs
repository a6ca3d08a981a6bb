//! Compares each chunk with the directory before it is sent.
//!
//! One batch lookup per chunk shows which devices exist and where they are. The import uses it to keep the
//! labels of IoT Edge devices, to report devices that leave another hub, and to project the size of each hub.

use std::collections::BTreeMap;

use berth_client::{Client, Error, v1};
use berth_core::{HubEndpoint, HubName};
use berth_proto::convert::{PackedIds, pack_ids};
use futures_util::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::chunks::Chunk;
use super::labels::EdgeRole;
use crate::device_list::Warnings;

/// Azure's limit on the devices of one hub.
const HUB_DEVICES_MAX: u64 = 1_000_000;
/// Maximum number of concurrent label reads.
const READS_IN_FLIGHT: usize = 64;

/// A row that adds a device to a hub. Hubs are indexes into [`Comparison::hubs`].
struct Arrival {
    row: u32,
    from: Option<usize>,
    to: usize,
    /// The device ID, if `--hub` and not the row itself takes the device off another hub.
    displaced: Option<String>,
}

/// The effect of an import on the directory.
pub(super) struct Comparison {
    /// Hubs as they were when the import began.
    hubs: Vec<v1::Usage>,
    index: BTreeMap<String, usize>,
    /// Reads at least the state at the start, which needs no quorum round trip.
    consistency: Option<v1::Consistency>,
    /// Arrivals of unacknowledged chunks, by chunk number.
    pending: Mutex<BTreeMap<u64, Vec<Arrival>>>,
    /// Net change of each hub's device count.
    growth: Mutex<Vec<i64>>,
    warnings: Warnings,
}

impl Comparison {
    /// Reads the current size of every hub.
    pub(super) async fn begin(client: &Client, warnings: Warnings) -> Result<Self, Error> {
        let (mut hubs, mut page_token) = (Vec::new(), String::new());
        loop {
            let page =
                client.get_capacity(v1::GetCapacityRequest { page_token, ..Default::default() }).await?;
            hubs.extend(page.hubs);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                let consistency = page.header.and_then(|header| berth_client::at_least(header.token));
                return Ok(Self::new(hubs, consistency, warnings));
            }
        }
    }

    fn new(hubs: Vec<v1::Usage>, consistency: Option<v1::Consistency>, warnings: Warnings) -> Self {
        let index = hubs.iter().enumerate().map(|(at, hub)| (hub_key(&hub.name), at)).collect();
        let growth = Mutex::new(vec![0; hubs.len()]);
        Self { hubs, index, consistency, pending: Mutex::default(), growth, warnings }
    }

    fn hub(&self, name: &str) -> Option<usize> {
        self.index.get(name).or_else(|| self.index.get(&hub_key(name))).copied()
    }

    /// Completes and forwards chunks until either channel closes.
    pub(super) async fn run(
        &self,
        client: &Client,
        start: &v1::ImportStart,
        mut input: mpsc::Receiver<Chunk>,
        output: mpsc::Sender<v1::ImportChunk>,
    ) -> Result<(), Error> {
        let updates = start.if_exists() == v1::IfExists::Update;
        while let Some(Chunk { mut message, edge_rows }) = input.recv().await {
            let row_ids = pack_ids(message.rows.iter().map(|row| row.device_id.as_str()));
            let request = v1::BatchLookupRequest {
                consistency: self.consistency.clone(),
                packed_device_ids: [&row_ids[..], &message.packed_device_ids[..]].concat().into(),
                ..Default::default()
            };
            let found = client.batch_lookup(request).await?;
            let arrivals = self.arrivals(&message, &found, &start.default_hub, updates);
            self.pending.lock().insert(message.chunk_no, arrivals);
            let epochs = if updates { found.epochs.as_slice() } else { &[] };
            self.add_edge_labels(client, &mut message.rows, &edge_rows, epochs).await?;
            if output.send(message).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    fn arrivals(
        &self,
        chunk: &v1::ImportChunk,
        found: &v1::BatchLookupResponse,
        default_hub: &str,
        updates: bool,
    ) -> Vec<Arrival> {
        let default_hub = self.hub(default_hub);
        let current: Vec<_> = found.hubs.iter().map(|hub| self.hub(&hub.hub)).collect();
        // A lookup does not name the hub of a disabled device, so such a device counts as staying.
        let has_no_hub = |row| {
            let at = found.negatives.binary_search_by_key(&row, |negative| negative.index).ok();
            at.and_then(|at| found.negatives[at].negative)
                .is_some_and(|n| n.kind() != v1::NegativeKind::Disabled)
        };
        let rows = chunk.rows.iter().map(|row| (row.device_id.as_str(), row.hub.as_str()));
        let packed = PackedIds::new(&chunk.packed_device_ids).flatten().map(|id| (id, ""));
        let mut arrivals = Vec::new();
        for (row, (id, hub)) in (0u32..).zip(rows.chain(packed)) {
            let Some(to) = (if hub.is_empty() { default_hub } else { self.hub(hub) }) else { continue };
            let is_new = found.epochs.get(row as usize) == Some(&0);
            let from = found
                .hub_numbers
                .get(row as usize)
                .and_then(|no| *current.get(no.checked_sub(1)? as usize)?);
            if is_new || (updates && from.map_or_else(|| has_no_hub(row), |from| from != to)) {
                let displaced = (from.is_some() && hub.is_empty()).then(|| id.to_owned());
                arrivals.push(Arrival { row, from, to, displaced });
            }
        }
        arrivals
    }

    /// A row replaces all labels of its device, so a row without labels first takes the stored ones.
    ///
    /// The result is the same after the chunk is written. A resumed import therefore repeats the same request.
    async fn add_edge_labels(
        &self,
        client: &Client,
        rows: &mut [v1::DeviceAssignment],
        edge_rows: &[(usize, EdgeRole)],
        epochs: &[u64],
    ) -> Result<(), Error> {
        let mut reads = Vec::new();
        for &(at, _) in edge_rows {
            let keeps_labels = rows[at].labels.is_none() && epochs.get(at).is_some_and(|epoch| *epoch > 0);
            reads.push(keeps_labels.then(|| rows[at].device_id.clone()));
        }
        let reads = stream::iter(reads).map(|id| stored_mapping(client, id));
        let stored: Vec<v1::Mapping> = reads.buffered(READS_IN_FLIGHT).try_collect().await?;
        for (&(at, role), stored) in edge_rows.iter().zip(stored) {
            let row = &mut rows[at];
            let set = row.labels.get_or_insert(v1::LabelSet { labels: stored.labels });
            role.add_labels(&row.device_id, &mut set.labels, stored.r#move.is_some(), &self.warnings);
        }
        Ok(())
    }

    /// Counts the rows of a chunk that the cluster accepted.
    pub(super) fn acknowledge(&self, ack: &v1::ImportResponse) {
        let arrivals = self.pending.lock().remove(&ack.chunk_no).unwrap_or_default();
        if ack.created + ack.moved == 0 {
            return;
        }
        let mut growth = self.growth.lock();
        for Arrival { row, from, to, displaced } in arrivals {
            if ack.errors.binary_search_by_key(&row, |error| error.row).is_ok() {
                continue;
            }
            growth[to] += 1;
            let Some(from) = from else { continue };
            growth[from] -= 1;
            let Some(id) = displaced else { continue };
            let (from, to) = (&self.hubs[from].name, &self.hubs[to].name);
            self.warnings.add(from, || {
                format!(
                    "the import moves devices from hub `{from}` to `{to}`; if both hubs list them, `berth reconcile \
                     sweep` reports the duplicates, and --if-exists skip prevents such moves: `{id}`"
                )
            });
        }
    }

    /// Warns about each hub that the import grows beyond Azure's limit.
    pub(super) fn warn_of_full_hubs(&self) {
        for (hub, growth) in self.hubs.iter().zip(self.growth.lock().iter()) {
            let devices = hub.devices.saturating_add_signed(*growth);
            if *growth > 0 && devices > HUB_DEVICES_MAX {
                self.warnings.always(format!(
                    "with this import, hub `{}` has {devices} devices; Azure allows 1,000,000 devices and modules \
                     per hub, so spread them over more hubs",
                    hub.name
                ));
            }
        }
    }
}

/// Maps the host names of one hub to the same key.
fn hub_key(name: &str) -> String {
    HubName::parse(name).map(|hub| hub.with_endpoint(HubEndpoint::Classic).to_string()).unwrap_or_default()
}

/// Reads a device. Returns an empty mapping if there is no ID or no such device.
async fn stored_mapping(client: &Client, id: Option<String>) -> Result<v1::Mapping, Error> {
    let Some(id) = id else { return Ok(v1::Mapping::default()) };
    let request = v1::GetRequest { device: Some(v1::get_request::Device::DeviceId(id)), consistency: None };
    match Box::pin(client.get(request)).await {
        Err(error) if error.is_not_found() => Ok(v1::Mapping::default()),
        answer => Ok(answer?.mapping.unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hub_limit_counts_only_accepted_arrivals() {
        let ids = pack_ids(["new", "refused", "resident", "moved"]);
        let chunk = v1::ImportChunk { chunk_no: 1, packed_device_ids: ids, ..Default::default() };
        let found = v1::BatchLookupResponse {
            hubs: ["a.x", "b.x"].map(|hub| v1::BatchHub { hub: hub.into(), ..Default::default() }).into(),
            hub_numbers: vec![0, 0, 1, 2],
            epochs: vec![0, 0, 5, 5],
            ..Default::default()
        };
        for (devices, updates, warns) in
            [(999_998, true, false), (999_999, true, true), (999_999, false, false)]
        {
            let hubs =
                ["a.x", "b.x"].map(|name| v1::Usage { name: name.into(), devices, ..Default::default() });
            let comparison = Comparison::new(hubs.into(), None, Warnings::default());
            comparison.pending.lock().insert(1, comparison.arrivals(&chunk, &found, "A.x", updates));
            let errors = vec![v1::RowError { row: 1, ..Default::default() }];
            comparison.acknowledge(&v1::ImportResponse {
                chunk_no: 1,
                created: 1,
                errors,
                ..Default::default()
            });
            comparison.warn_of_full_hubs();
            let text = comparison.warnings.messages().concat();
            assert_eq!(text.contains("Azure allows"), warns, "{text}");
            assert_eq!(text.contains("`a.x` has 1000001 devices"), warns, "{text}");
            assert_eq!(text.contains("`moved`"), updates, "{text}");
        }
    }
}
