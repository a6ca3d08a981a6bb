//! Streams snapshots as a head part, data parts and an end part.

use std::io;
use std::time::Duration;

use berth_proto::internal as pb;
use berth_store::raft::{LogId, SnapshotHandle, SnapshotMeta, Vote};
use futures_util::stream::{Stream, StreamExt};
use tokio::time::Instant;
use tonic::Status;

use super::machine::{MachineView, SNAPSHOT_PART_BYTES_MAX, SnapshotSource};
use super::wire;

/// Timeout for the next part to arrive.
const PART_TIMEOUT: Duration = Duration::from_secs(15);

/// Streams a snapshot at no more than `bytes_per_second`. If the source fails, the stream yields the error
/// and omits the end part.
pub fn parts(
    head: pb::SnapshotPart,
    mut source: SnapshotSource,
    bytes_per_second: Option<u64>,
) -> impl Stream<Item = io::Result<pb::SnapshotPart>> + Send + 'static {
    async_stream::stream! {
        yield Ok(head);
        let started = Instant::now();
        let mut sent: u64 = 0;
        while let Some(data) = source.next().await {
            let data = match data {
                Ok(data) => data,
                Err(error) => {
                    yield Err(error);
                    return;
                }
            };
            sent += data.len() as u64;
            yield Ok(pb::SnapshotPart { part: Some(pb::snapshot_part::Part::Data(data)) });
            if let Some(rate) = bytes_per_second.filter(|&rate| rate > 0) {
                let due = Duration::from_millis(sent.saturating_mul(1_000) / rate);
                tokio::time::sleep_until(started + due).await;
            }
        }
        yield Ok(pb::SnapshotPart { part: Some(pb::snapshot_part::Part::End(pb::Empty {})) });
    }
}

/// A staged snapshot. `vote` is absent if this node fetched the snapshot itself.
pub struct ReceivedSnapshot {
    pub vote: Option<Vote>,
    pub meta: SnapshotMeta,
    pub handle: SnapshotHandle,
}

/// Stages a snapshot completely or not at all. A snapshot that ends before `min_position` is rejected before
/// its data is read.
pub async fn receive<S>(
    view: &dyn MachineView,
    mut parts: S,
    min_position: Option<LogId>,
) -> Result<ReceivedSnapshot, Status>
where
    S: Stream<Item = Result<pb::SnapshotPart, Status>> + Unpin,
{
    use pb::snapshot_part::Part;
    let Some(Part::Head(head)) = next_part(&mut parts).await? else {
        return Err(Status::invalid_argument("a snapshot must start with a head part"));
    };
    let meta = wire::from_snapshot_head(&head).map_err(invalid)?;
    if meta.last_log_id < min_position {
        let index = |position: Option<LogId>| position.map_or(0, |id| id.index());
        return Err(Status::failed_precondition(format!(
            "its checkpoint ends at log index {}, but the local log starts after {}; a later checkpoint \
             may close the gap",
            index(meta.last_log_id),
            index(min_position)
        )));
    }
    let vote = match &head.vote {
        Some(vote) => Some(wire::from_vote(Some(vote)).map_err(invalid)?),
        None => None,
    };
    let mut sink = view.receive_snapshot(&meta).await.map_err(storage_error)?;
    loop {
        match next_part(&mut parts).await? {
            Some(Part::Data(data)) if data.len() <= SNAPSHOT_PART_BYTES_MAX => {
                sink.write(data).await.map_err(storage_error)?;
            }
            Some(Part::Data(data)) => {
                let message = format!("a part has {} bytes, more than {SNAPSHOT_PART_BYTES_MAX}", data.len());
                return Err(Status::invalid_argument(message));
            }
            Some(Part::Head(_)) => return Err(Status::invalid_argument("duplicate snapshot head")),
            Some(Part::End(_)) => break,
            None => return Err(Status::aborted("the snapshot ended early; the transfer will be retried")),
        }
    }
    let handle = sink.finish().await.map_err(storage_error)?;
    Ok(ReceivedSnapshot { vote, meta, handle })
}

async fn next_part<S>(parts: &mut S) -> Result<Option<pb::snapshot_part::Part>, Status>
where
    S: Stream<Item = Result<pb::SnapshotPart, Status>> + Unpin,
{
    match tokio::time::timeout(PART_TIMEOUT, parts.next()).await {
        Ok(Some(part)) => Ok(part?.part),
        Ok(None) => Ok(None),
        Err(_) => Err(Status::deadline_exceeded(format!(
            "no snapshot part received for {} s",
            PART_TIMEOUT.as_secs()
        ))),
    }
}

fn invalid(error: wire::WireError) -> Status {
    Status::invalid_argument(error.to_string())
}

fn storage_error(error: io::Error) -> Status {
    tracing::error!(%error, "cannot store the received snapshot");
    Status::internal("the receiver could not store the snapshot; see its log")
}
