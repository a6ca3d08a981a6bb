//! Compares an import with the directory, to warn about full hubs and devices that leave another hub.
//!
//! A dry run or a small import looks up each device. That would slow down a large import, which compares the
//! hub sizes before and after instead.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use berth_client::{Client, Error, v1};
use berth_core::limits::HUB_DEVICES_MAX;
use berth_core::{HubEndpoint, HubName, counted};
use berth_proto::convert::{PackedIds, pack_ids};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;

use crate::device_list::Warnings;

/// Maximum size of a first chunk whose devices are looked up outside a dry run.
const SMALL_CHUNK_BYTES: usize = 16 << 10;
const MOVE_ADVICE: &str = "if two hubs list a device, `berth reconcile sweep` reports the duplicate, and --if-exists skip prevents the move";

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
    pub(super) hubs: Vec<v1::Usage>,
    index: BTreeMap<String, usize>,
    /// Reads at least the state at the start, which needs no quorum round trip.
    consistency: Option<v1::Consistency>,
    /// Arrivals of unacknowledged chunks, by chunk number.
    pending: Mutex<BTreeMap<u64, Vec<Arrival>>>,
    /// Net change of each hub's device count.
    growth: Mutex<Vec<i64>>,
    /// Devices that changed hub or status in chunks that were not looked up.
    other_moves: AtomicU64,
    warnings: Warnings,
}

impl Comparison {
    /// Reads the current size of every hub.
    pub(super) async fn begin(client: &Client, warnings: Warnings) -> Result<Self, Error> {
        let report = berth_ops::read::capacity(client, v1::GetCapacityRequest::default()).await?;
        let consistency = report.header.and_then(|header| berth_client::at_least(header.token));
        Ok(Self::new(report.hubs, consistency, warnings))
    }

    fn new(hubs: Vec<v1::Usage>, consistency: Option<v1::Consistency>, warnings: Warnings) -> Self {
        let index = hubs.iter().enumerate().map(|(at, hub)| (hub_key(&hub.name), at)).collect();
        let growth = Mutex::new(vec![0; hubs.len()]);
        Self {
            hubs,
            index,
            consistency,
            pending: Mutex::default(),
            growth,
            other_moves: AtomicU64::new(0),
            warnings,
        }
    }

    fn hub(&self, name: &str) -> Option<usize> {
        self.index.get(name).or_else(|| self.index.get(&hub_key(name))).copied()
    }

    /// Inspects and forwards chunks until either channel closes.
    pub(super) async fn run(
        &self,
        client: &Client,
        start: &v1::ImportStart,
        mut input: mpsc::Receiver<v1::ImportChunk>,
        output: mpsc::Sender<v1::ImportChunk>,
    ) -> Result<(), Error> {
        let updates = start.if_exists() == v1::IfExists::Update;
        while let Some(message) = input.recv().await {
            if start.validate_only || (message.chunk_no == 1 && message.encoded_len() <= SMALL_CHUNK_BYTES) {
                let row_ids = pack_ids(message.rows.iter().map(|row| row.device_id.as_str()));
                let request = v1::BatchLookupRequest {
                    consistency: self.consistency.clone(),
                    packed_device_ids: [&row_ids[..], &message.packed_device_ids[..]].concat().into(),
                    ..Default::default()
                };
                let lookup = client.batch_lookup(request).await?;
                let arrivals = self.arrivals(&message, &lookup, &start.default_hub, updates);
                self.pending.lock().insert(message.chunk_no, arrivals);
            }
            if output.send(message).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    fn arrivals(
        &self,
        chunk: &v1::ImportChunk,
        lookup: &v1::BatchLookupResponse,
        default_hub: &str,
        updates: bool,
    ) -> Vec<Arrival> {
        let default_hub = self.hub(default_hub);
        let current: Vec<_> = lookup.hubs.iter().map(|hub| self.hub(&hub.hub)).collect();
        // A lookup does not name the hub of a disabled device, so such a device counts as staying.
        let has_no_hub = |row| {
            let at = lookup.negatives.binary_search_by_key(&row, |negative| negative.index).ok();
            at.and_then(|at| lookup.negatives[at].negative)
                .is_some_and(|n| n.kind() != v1::NegativeKind::Disabled)
        };
        let rows = chunk.rows.iter().map(|row| (row.device_id.as_str(), row.hub.as_str()));
        let packed = PackedIds::new(&chunk.packed_device_ids).flatten().map(|id| (id, ""));
        let mut arrivals = Vec::new();
        for (row, (id, hub)) in (0u32..).zip(rows.chain(packed)) {
            let Some(to) = (if hub.is_empty() { default_hub } else { self.hub(hub) }) else { continue };
            let is_new = lookup.epochs.get(row as usize) == Some(&0);
            let from = lookup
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

    /// Counts the rows of a chunk that the cluster accepted.
    pub(super) fn acknowledge(&self, ack: &v1::ImportResponse) {
        let Some(arrivals) = self.pending.lock().remove(&ack.chunk_no) else {
            self.other_moves.fetch_add(ack.moved, Ordering::Relaxed);
            return;
        };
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
                format!("the import moves devices from hub `{from}` to `{to}`; {MOVE_ADVICE}; moved: `{id}`")
            });
        }
    }

    /// Records the warnings that depend on the whole import.
    pub(super) async fn finish(&self, client: &Client, start: &v1::ImportStart) {
        if !start.validate_only {
            match Self::begin(client, Warnings::default()).await {
                Ok(after) => self.measure(&after.hubs, !start.default_hub.is_empty()),
                Err(error) => self.warnings.always(format!("cannot check the size of the hubs: {error}")),
            }
        }
        self.warn_of_full_hubs();
    }

    /// Replaces the projected growth with the actual one.
    fn measure(&self, after: &[v1::Usage], reports_moves: bool) {
        let mut growth = self.growth.lock();
        for hub in after {
            let Some(at) = self.hub(&hub.name) else { continue };
            let actual = hub.devices.cast_signed() - self.hubs[at].devices.cast_signed();
            if reports_moves && actual < growth[at].min(0) && self.other_moves.load(Ordering::Relaxed) > 0 {
                self.warnings.once(&format!(
                    "{} left hub `{}` during the import; {MOVE_ADVICE}",
                    counted(actual.unsigned_abs(), "device"),
                    hub.name
                ));
            }
            growth[at] = actual;
        }
    }

    /// Warns about each hub that the import grows beyond Azure's limit.
    fn warn_of_full_hubs(&self) {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_import_compares_hub_sizes() {
        let hub = |name: &str, devices| v1::Usage { name: name.into(), devices, ..Default::default() };
        let comparison = Comparison::new(vec![hub("a.x", 999_999), hub("b.x", 5)], None, Warnings::default());
        comparison.acknowledge(&v1::ImportResponse { chunk_no: 2, moved: 2, ..Default::default() });
        comparison.measure(&[hub("a.x", 1_000_001), hub("b.x", 3)], true);
        comparison.warn_of_full_hubs();
        let text = comparison.warnings.messages().concat();
        assert!(text.contains("2 devices left hub `b.x`") && text.contains("`a.x` has 1000001"), "{text}");
    }

    #[test]
    fn hub_limit_counts_only_accepted_arrivals() {
        let ids = pack_ids(["new", "refused", "resident", "moved"]);
        let chunk = v1::ImportChunk { chunk_no: 1, packed_device_ids: ids, ..Default::default() };
        let lookup = v1::BatchLookupResponse {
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
            comparison.pending.lock().insert(1, comparison.arrivals(&chunk, &lookup, "A.x", updates));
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
