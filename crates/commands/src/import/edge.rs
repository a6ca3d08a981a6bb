//! Adds the IoT Edge labels to a chunk.
//!
//! A row replaces all labels of its device, so a row without labels first takes the stored ones. The result is
//! the same after the chunk is written. A resumed import therefore repeats the same request.

use std::collections::{BTreeSet, HashMap};

use berth_client::{Client, Error, v1};
use futures_util::{StreamExt, TryStreamExt, stream};
use prost::Message;

use super::chunks::Chunk;
use crate::device_list::Warnings;

/// Maximum number of concurrent reads.
const READS_IN_FLIGHT: usize = 64;
/// Estimated number of devices that a node scans for the cost of one single read.
const SCANNED_PER_READ: u64 = 2_000;
/// Maximum size of the cache. Devices that do not fit are read one by one.
const CACHE_BYTES_MAX: usize = 128 << 20;
/// Estimated overhead of a cache entry.
const ENTRY_BYTES: usize = 96;

/// Reads stored labels one by one, until a scan for all labeled devices is cheaper.
pub(super) struct EdgeLabeler<'a> {
    client: &'a Client,
    consistency: Option<v1::Consistency>,
    reads_before_scan: u64,
    scanned: BTreeSet<&'static str>,
    /// Encoded mappings by device ID. An entry is valid while its revision is current.
    cache: HashMap<String, Vec<u8>>,
    cache_bytes: usize,
}

impl<'a> EdgeLabeler<'a> {
    /// `devices` is the size of the directory.
    pub(super) fn new(client: &'a Client, consistency: Option<v1::Consistency>, devices: u64) -> Self {
        Self {
            client,
            consistency,
            reads_before_scan: devices / SCANNED_PER_READ,
            scanned: BTreeSet::new(),
            cache: HashMap::new(),
            cache_bytes: 0,
        }
    }

    /// `updates` is false if the import leaves existing devices unchanged.
    pub(super) async fn label(
        &mut self,
        chunk: &mut Chunk,
        updates: bool,
        warnings: &Warnings,
    ) -> Result<(), Error> {
        let rows = &mut chunk.message.rows;
        let mut merges = Vec::new();
        for &(at, role) in &chunk.edge_rows {
            let row = &mut rows[at];
            if updates && row.labels.is_none() {
                merges.push((at, role));
            } else {
                role.add_labels(
                    &row.device_id,
                    &mut row.labels.get_or_insert_default().labels,
                    false,
                    warnings,
                );
            }
        }
        if merges.is_empty() {
            return Ok(());
        }
        let request = v1::BatchLookupRequest {
            consistency: self.consistency.clone(),
            device_ids: merges.iter().map(|(at, _)| rows[*at].device_id.clone()).collect(),
            ..Default::default()
        };
        let client = self.client;
        let revisions = client.batch_lookup(request).await?.revisions;
        let (mut stored, mut reads) = (Vec::new(), Vec::new());
        for ((at, role), revision) in merges.into_iter().zip(revisions) {
            let id = &rows[at].device_id;
            if revision == 0 {
                stored.push((at, role, v1::Mapping::default()));
                continue;
            }
            self.reads_before_scan = self.reads_before_scan.saturating_sub(1);
            if self.reads_before_scan == 0 && self.scanned.insert(role.first_label()) {
                // After a failed scan, single reads supply what the cache lacks.
                let _ = Box::pin(self.scan(role.first_label())).await;
            }
            let cached = self.cache.get(id).and_then(|bytes| v1::Mapping::decode(bytes.as_slice()).ok());
            match cached.filter(|mapping| mapping.revision == revision) {
                Some(mapping) => stored.push((at, role, mapping)),
                None => reads.push((at, role, id.clone())),
            }
        }
        let reads = stream::iter(reads)
            .map(|(at, role, id)| async move { read(client, id).await.map(|mapping| (at, role, mapping)) });
        stored.extend(reads.buffered(READS_IN_FLIGHT).try_collect::<Vec<_>>().await?);
        for (at, role, v1::Mapping { mut labels, r#move, .. }) in stored {
            role.add_labels(&rows[at].device_id, &mut labels, r#move.is_some(), warnings);
            rows[at].labels = Some(v1::LabelSet { labels });
        }
        Ok(())
    }

    /// Caches the devices that already have `label`.
    async fn scan(&mut self, label: &str) -> Result<(), Error> {
        let filter =
            v1::DeviceFilter { labels: [(label.to_owned(), "true".to_owned())].into(), ..Default::default() };
        let mut parts =
            self.client.export(v1::ExportRequest { filter: Some(filter), ..Default::default() }).await?;
        while self.cache_bytes < CACHE_BYTES_MAX
            && let Some(part) = parts.next().await?
        {
            for v1::Mapping { device_id, revision, labels, r#move, .. } in part.devices {
                let bytes = v1::Mapping { revision, labels, r#move, ..Default::default() }.encode_to_vec();
                self.cache_bytes += ENTRY_BYTES + device_id.len() + bytes.len();
                self.cache.insert(device_id, bytes);
            }
        }
        Ok(())
    }
}

/// Reads a device. Returns an empty mapping if the device has been removed.
async fn read(client: &Client, id: String) -> Result<v1::Mapping, Error> {
    let request = v1::GetRequest { device: Some(v1::get_request::Device::DeviceId(id)), consistency: None };
    match Box::pin(client.get(request)).await {
        Err(error) if error.is_not_found() => Ok(v1::Mapping::default()),
        response => Ok(response?.mapping.unwrap_or_default()),
    }
}
