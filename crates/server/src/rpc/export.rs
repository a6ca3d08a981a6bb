//! Streams all devices at one revision, optionally split into partitions.

use berth_consensus::directory::{Pins, data_loss};
use berth_edge::listener::Holder;
use berth_edge::{audit, scan_pool};
use berth_proto::SnapshotToken;
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1::{DeviceFilter, ExportRequest, ExportResponse, ResponseHeader};
use berth_store::machine::Snapshot;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::Api;
use super::list::parse_token;
use super::scan::{self, ScanCursor, ScanFilter};

/// Gives messages of about 100 KB. The scan also caps them at 2 MiB.
const MESSAGE_DEVICES_MAX: usize = 1_000;
/// Number of messages buffered for a slow reader.
const MESSAGES_AHEAD_MAX: usize = 2;
/// Each partition is a separate scan over a range of storage pages.
const PARTITIONS_MAX: u32 = 256;

pub type ExportStream = ReceiverStream<Result<ExportResponse, Status>>;

impl Api {
    pub(super) async fn start_export(
        &self,
        holder: Holder,
        request: ExportRequest,
    ) -> Result<ExportStream, ApiError> {
        let partitions = request.partitions.max(1);
        if partitions > PARTITIONS_MAX {
            let problem = format!("{partitions}; at most {PARTITIONS_MAX} are allowed");
            return Err(ApiError::invalid("partitions", problem));
        }
        if request.partition >= partitions {
            let problem = format!("{} of {partitions}; they are numbered from 0", request.partition);
            return Err(ApiError::invalid("partition", problem));
        }
        let parse_filter = |snapshot: &Snapshot| ScanFilter::parse(snapshot, request.filter.as_ref());
        let (fresh, filter, pin_and_token) = match request.snapshot_token.as_str() {
            "" => {
                let consistency = Consistency::from_message(request.consistency.as_ref())?;
                let (fresh, filter) = self.directory.find(consistency, parse_filter).await?;
                let (pin, token) = self.pin_for_export(&holder, &fresh.snapshot, partitions)?;
                // Only other partitions need the token.
                (fresh, filter, (pin, if partitions > 1 { token } else { String::new() }))
            }
            text => {
                let token = parse_token("snapshot_token", text)?;
                let fresh = self.pinned_snapshot(&token)?;
                let filter = parse_filter(&fresh.snapshot)?;
                (fresh, filter, (token.pin, text.to_owned()))
            }
        };
        let (pin, snapshot_token) = pin_and_token;
        audit::note_object("devices", audit_details(&request, partitions));
        audit::note_revision(fresh.snapshot.revision().0);
        let (sender, receiver) = mpsc::channel(MESSAGES_AHEAD_MAX);
        let part = ExportPartition {
            header: self.header(&fresh),
            snapshot_token,
            pins: self.directory.pins().clone(),
            pin,
            filter,
            pages: partition_pages(fresh.snapshot.device_pages(), request.partition, partitions),
            revision: fresh.snapshot.revision().0,
        };
        // The task ends when the partition is complete or the client disconnects.
        tokio::spawn(scan_pool::drive(part.send(sender)));
        Ok(ReceiverStream::new(receiver))
    }

    /// Pins a snapshot for all partitions. Returns the pin ID and the snapshot token.
    fn pin_for_export(
        &self,
        holder: &Holder,
        snapshot: &Snapshot,
        partitions: u32,
    ) -> Result<(u64, String), ApiError> {
        let pinned = self.directory.pins().hold(holder, snapshot.clone(), partitions)?;
        let token = SnapshotToken {
            node_id: self.directory.node().id,
            pin: pinned.pin,
            revision: snapshot.revision().0,
            ..SnapshotToken::default()
        };
        Ok((pinned.pin, token.encode()))
    }
}

fn audit_details(request: &ExportRequest, partitions: u32) -> serde_json::Value {
    let filter = request.filter.as_ref().map(filter_details);
    serde_json::json!({ "filter": filter, "partition": request.partition, "partitions": partitions })
}

/// Describes a validated filter for the audit log.
pub(super) fn filter_details(filter: &DeviceFilter) -> serde_json::Value {
    let statuses: std::collections::BTreeSet<_> =
        filter.statuses().map(|status| status.as_str_name()).collect();
    serde_json::json!({
        "hub": filter.hub,
        "stamp": filter.stamp,
        "scope": filter.scope,
        "labels": filter.labels,
        "statuses": statuses,
    })
}

/// Returns the storage pages of a partition. Every page is in exactly one partition.
fn partition_pages(pages: u32, partition: u32, partitions: u32) -> std::ops::Range<u32> {
    let boundary =
        |n: u32| u32::try_from(u64::from(pages) * u64::from(n) / u64::from(partitions)).unwrap_or(pages);
    boundary(partition)..boundary(partition + 1)
}

struct ExportPartition {
    header: ResponseHeader,
    snapshot_token: String,
    /// The snapshot is looked up again for each message, so a slow reader cannot keep it in memory after the
    /// pin expires.
    pins: Pins,
    pin: u64,
    filter: ScanFilter,
    pages: std::ops::Range<u32>,
    revision: u64,
}

impl ExportPartition {
    async fn send(self, sender: mpsc::Sender<Result<ExportResponse, Status>>) {
        let mut snapshot_token = self.snapshot_token;
        let mut next = Some(ScanCursor { page: self.pages.start, row: 0 });
        while let Some(cursor) = next
            && let Ok(permit) = sender.reserve().await
        {
            let Some(pinned) = self.pins.find(self.pin) else {
                permit.send(Err(ApiError::SnapshotExpired { revision: self.revision }.into()));
                return;
            };
            let result =
                scan::step(&pinned.snapshot, &self.filter, cursor, self.pages.end, MESSAGE_DEVICES_MAX);
            drop(pinned);
            let message = result.map(|(devices, after)| {
                next = after;
                ExportResponse {
                    header: Some(self.header.clone()),
                    devices,
                    snapshot_token: std::mem::take(&mut snapshot_token),
                    complete: after.is_none(),
                }
            });
            let message = message.map_err(|damage| Status::from(data_loss(&damage)));
            let failed = message.is_err();
            permit.send(message);
            if failed {
                break;
            }
            if next.is_some() {
                tokio::task::yield_now().await;
            }
        }
        self.pins.release(self.pin);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use berth_store::disk::DataDir;
    use berth_store::log::{LogStore, PurgeGate};
    use berth_store::machine::{Machine, MachineOptions};

    use super::*;

    #[test]
    fn export_fails_if_its_pin_has_expired() {
        let temp_dir = tempfile::tempdir().unwrap();
        let dir = Arc::new(DataDir::lock(temp_dir.path()).unwrap());
        let log = LogStore::open(&temp_dir.path().join("log"), PurgeGate::closed()).unwrap();
        let (machine, _) = Machine::open(&dir, &log, MachineOptions::default()).unwrap();
        let snapshot = machine.handle().reader().snapshot();
        let pins = Pins::default();
        let pin = pins.hold(&Holder::Name(String::new()), snapshot.clone(), 1).unwrap().pin;
        let export = |pin| {
            let (sender, mut receiver) = mpsc::channel(MESSAGES_AHEAD_MAX);
            let part = ExportPartition {
                header: ResponseHeader::default(),
                snapshot_token: String::new(),
                pins: pins.clone(),
                pin,
                filter: ScanFilter::parse(&snapshot, None).unwrap(),
                pages: 0..snapshot.device_pages(),
                revision: 7,
            };
            futures_util::FutureExt::now_or_never(part.send(sender)).unwrap();
            receiver.try_recv().unwrap()
        };
        assert!(export(pin).unwrap().complete);
        let expired = ApiError::from(&export(pin + 1).unwrap_err());
        assert_eq!(expired, ApiError::SnapshotExpired { revision: 7 });
    }

    #[test]
    fn every_page_is_in_exactly_one_partition() {
        for pages in [0, 1, 7, 256, 100_003] {
            for partitions in [1, 2, 3, 7, 256] {
                let parts: Vec<_> = (0..partitions).map(|n| partition_pages(pages, n, partitions)).collect();
                assert_eq!(parts.iter().map(ExactSizeIterator::len).sum::<usize>(), pages as usize);
                assert!(parts.array_windows().all(|[part, next]| part.end == next.start));
                assert_eq!((parts[0].start, parts[parts.len() - 1].end), (0, pages));
            }
        }
    }
}
