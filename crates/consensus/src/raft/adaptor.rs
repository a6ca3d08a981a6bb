//! Implements the Raft layer's [`MachineView`] for the store's state machine.

use std::io;

use berth_proto::internal::Branch;
use berth_store::disk::SnapshotReader;
use berth_store::machine::{FeatureLevels, MachineHandle, SnapshotDownload, StateSamples};
use berth_store::raft::{LogId, SnapshotHandle, SnapshotMeta};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use uuid::Uuid;

use crate::raft::machine::SNAPSHOT_PART_BYTES_MAX;
use crate::raft::{MachineView, SnapshotSink, SnapshotSource};

/// Number of snapshot parts to read ahead of the network.
const PARTS_AHEAD_MAX: usize = 2;

pub struct MachineAdaptor {
    machine: MachineHandle,
}

impl MachineAdaptor {
    pub fn new(machine: MachineHandle) -> Self {
        Self { machine }
    }
}

impl MachineView for MachineAdaptor {
    fn applied(&self) -> watch::Receiver<Option<LogId>> {
        self.machine.applied()
    }

    fn cluster_id(&self) -> Option<Uuid> {
        self.machine.reader().snapshot().cluster().map(|cluster| cluster.id)
    }

    fn incarnation_of(&self, node_id: u64) -> Option<Uuid> {
        self.machine.reader().snapshot().meta().nodes.get(&node_id).map(|node| node.incarnation)
    }

    fn name_of(&self, node_id: u64) -> Option<String> {
        self.machine.reader().snapshot().meta().nodes.get(&node_id).map(|node| node.name.clone())
    }

    fn branch_up_to(&self, index: u64) -> Option<Branch> {
        self.machine.reader().snapshot().meta().branch_up_to(index)
    }

    fn samples(&self) -> StateSamples {
        self.machine.samples()
    }

    fn node_of(&self, incarnation: Uuid) -> Option<u64> {
        let snapshot = self.machine.reader().snapshot();
        let nodes = &snapshot.meta().nodes;
        nodes.iter().find(|(_, node)| node.incarnation == incarnation).map(|(id, _)| *id)
    }

    fn stamp_ms(&self) -> u64 {
        self.machine.reader().snapshot().meta().log_time.0
    }

    fn feature_levels(&self) -> FeatureLevels {
        self.machine.feature_levels()
    }

    fn open_snapshot(&self, handle: &SnapshotHandle) -> BoxFuture<'static, io::Result<SnapshotSource>> {
        let (machine, handle) = (self.machine.clone(), handle.clone());
        Box::pin(async move {
            let reader = blocking(move || machine.send_snapshot(&handle).map_err(io::Error::other)).await?;
            let (sender, receiver) = mpsc::channel(PARTS_AHEAD_MAX);
            tokio::spawn(async move {
                if let Err(error) = send_parts(reader, &sender).await {
                    let _ = sender.send(Err(error)).await;
                }
            });
            Ok(ReceiverStream::new(receiver).boxed())
        })
    }

    fn last_snapshot(&self) -> BoxFuture<'static, io::Result<Option<(SnapshotMeta, SnapshotHandle)>>> {
        let last = self.machine.last_snapshot();
        async move { Ok(last) }.boxed()
    }

    fn receive_snapshot(
        &self,
        _meta: &SnapshotMeta,
    ) -> BoxFuture<'static, io::Result<Box<dyn SnapshotSink>>> {
        let machine = self.machine.clone();
        blocking(move || {
            let writer = machine.receive_snapshot().map_err(io::Error::other)?;
            Ok(Box::new(DiskSink { writer: Some(writer) }) as Box<dyn SnapshotSink>)
        })
    }

    fn drop_received(&self, handle: SnapshotHandle) -> BoxFuture<'static, ()> {
        let machine = self.machine.clone();
        let dropped = berth_host::spawn_blocking(move || machine.drop_received(&handle));
        // If the task fails, the next snapshot replaces this one.
        dropped.map(drop).boxed()
    }
}

/// Sends the chunks of a snapshot, and then its manifest.
async fn send_parts(mut reader: SnapshotReader, sender: &mpsc::Sender<io::Result<Bytes>>) -> io::Result<()> {
    loop {
        let chunk;
        (chunk, reader) =
            blocking(move || Ok((reader.next_chunk().map_err(io::Error::other)?, reader))).await?;
        let is_last = chunk.is_none();
        let part = Bytes::from(chunk.unwrap_or_else(|| reader.manifest().encode()));
        if part.len() > SNAPSHOT_PART_BYTES_MAX {
            return Err(io::Error::other("a part of the snapshot is too large to send"));
        }
        if sender.send(Ok(part)).await.is_err() || is_last {
            return Ok(());
        }
    }
}

/// Writes an incoming snapshot to disk.
struct DiskSink {
    /// `None` while a part is being written, and after a failed write.
    writer: Option<SnapshotDownload>,
}

impl SnapshotSink for DiskSink {
    fn write(&mut self, part: Bytes) -> BoxFuture<'_, io::Result<()>> {
        async move {
            let mut writer = self.writer.take().ok_or_else(earlier_write_failed)?;
            let written = blocking(move || {
                writer.write(part.into()).map_err(io::Error::other)?;
                Ok(writer)
            });
            self.writer = Some(written.await?);
            Ok(())
        }
        .boxed()
    }

    fn finish(mut self: Box<Self>) -> BoxFuture<'static, io::Result<SnapshotHandle>> {
        async move {
            let writer = self.writer.take().ok_or_else(earlier_write_failed)?;
            blocking(move || writer.finish().map_err(io::Error::other)).await
        }
        .boxed()
    }
}

fn earlier_write_failed() -> io::Error {
    io::Error::other("an earlier part of this snapshot could not be written")
}

/// Runs file I/O on the blocking pool.
fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> BoxFuture<'static, io::Result<T>> {
    async move { berth_host::spawn_blocking(work).await? }.boxed()
}
