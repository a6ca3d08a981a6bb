//! Feeds one watch stream. It holds no snapshot while it sends, so a stalled consumer delays nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use berth_consensus::directory::{FreshSnapshot, GateState};
use berth_core::Revision;
use berth_edge::listener::Holder;
use berth_edge::scan_pool;
use berth_proto::ReadToken;
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1::{ResponseHeader, WatchResponse};
use berth_store::machine::{Delivery, Snapshot, Watcher};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::history_error;
use super::recent::{Caches, Recent};
use crate::rpc::Api;

/// An isolated node ends its streams after this time.
const STALENESS_MAX: Duration = Duration::from_secs(5);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which an idle stream checks the two times above.
const IDLE_TICK: Duration = Duration::from_millis(500);
/// After a change, a stream waits about this long for each other stream. It then sends many changes at once, and leaves
/// the CPU to lookups and to the write's response.
const PAUSE_PER_STREAM: Duration = Duration::from_micros(500);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// Encoded `WatchResponse` messages.
pub type Responses = BoxStream<'static, Result<Bytes, Status>>;
/// The messages of one step. The transport writes them together.
type Batch = Vec<Result<Bytes, Status>>;

/// The state that a node's streams share.
pub(in crate::rpc) struct WatchShared {
    pub(super) history_bytes_max: u64,
    streams: AtomicU32,
    caches: Caches,
}

impl WatchShared {
    pub(in crate::rpc) fn new(history_bytes_max: u64) -> Self {
        Self { history_bytes_max, streams: AtomicU32::new(0), caches: Caches::default() }
    }
}

struct Feed {
    api: Api,
    holder: Holder,
    /// The header of the latest read.
    header: ResponseHeader,
    token: Option<ReadToken>,
    /// The ID and revision of the pinned snapshot that the watcher reads.
    pin: Option<(u64, Revision)>,
    recent: Arc<Mutex<Recent>>,
}

impl Api {
    pub(super) fn spawn_stream(
        &self,
        holder: Holder,
        fresh: &FreshSnapshot,
        watcher: Watcher,
        until: Option<Revision>,
    ) -> Result<Responses, ApiError> {
        let (sender, receiver) = mpsc::channel(1);
        let snapshot = &fresh.snapshot;
        let token = self.directory.token(snapshot, snapshot.revision());
        self.watches.streams.fetch_add(1, Ordering::Relaxed);
        let recent = self.watches.caches.join(watcher.selection());
        let mut feed =
            Feed { api: self.clone(), holder, header: self.header(fresh), token, pin: None, recent };
        if watcher.fixed_snapshot().is_some() {
            feed.pin(snapshot.clone(), snapshot.revision())?;
        }
        let mut first = watcher.progress();
        first.message.history = self.history_extent(snapshot);
        let first = feed.message(encode(first));
        let task = async move {
            let result = feed.run(watcher, until, &sender).await;
            drop(feed);
            if let Err(error) = result {
                let _ = sender.send(vec![Err(error.into())]).await;
            }
        };
        tokio::spawn(task.boxed());
        Ok(stream::iter([Ok(first)]).chain(ReceiverStream::new(receiver).flat_map(stream::iter)).boxed())
    }
}

impl Feed {
    /// Runs until the watcher has passed `until`, or the client disconnects.
    async fn run(
        &mut self,
        mut watcher: Watcher,
        until: Option<Revision>,
        sender: &mpsc::Sender<Batch>,
    ) -> Result<(), ApiError> {
        let directory = self.api.directory.clone();
        let (mut positions, mut serving) = (directory.positions(), directory.serving().watch());
        let (mut sent_at, start) = (Instant::now(), Revision(self.header.revision));
        while let Ok(permit) = sender.reserve().await {
            // This comes first, so that the snapshot is not older than the watcher.
            let mut deliveries = self.recent.lock().replay(&mut watcher);
            let fresh = directory.read(Consistency::Bounded(STALENESS_MAX)).await?;
            let head = fresh.snapshot.revision();
            self.header = self.api.header(&fresh);
            let snapshot = self.snapshot_for(&watcher, fresh.snapshot)?;
            let from = watcher.bookmark();
            let found;
            (watcher, found) = Self::step(watcher, snapshot, start).await?;
            if let Some(range) = from.zip(watcher.bookmark()).filter(|_| Arc::strong_count(&self.recent) > 1)
            {
                self.recent.lock().record(range, &found);
            }
            deliveries.extend(found);
            if watcher.fixed_snapshot().is_none() {
                self.unpin();
            }
            let complete = until.is_some_and(|until| watcher.has_passed(until));
            if complete || deliveries.is_empty() && sent_at.elapsed() >= PROGRESS_INTERVAL {
                deliveries.push(encode(Delivery {
                    message: WatchResponse { complete, ..WatchResponse::default() },
                    ..watcher.progress()
                }));
            }
            if !deliveries.is_empty() {
                permit.send(deliveries.into_iter().map(|delivery| Ok(self.message(delivery))).collect());
                sent_at = Instant::now();
                if !watcher.has_passed(head) {
                    // No budget counts a queued batch. An empty one fills the queue until the transport asks for more.
                    let _ = sender.send(Batch::new()).await;
                }
            }
            if complete {
                break;
            }
            if !watcher.has_passed(head) {
                tokio::task::yield_now().await;
                continue;
            }
            tokio::select! {
                Ok(_) = positions.wait_for(|position| position.revision > head) => {}
                // The next read fails, and the client receives that error.
                _ = serving.wait_for(|state| *state == GateState::Stopping) => {}
                () = sleep(IDLE_TICK) => {}
            }
            let others = self.api.watches.streams.load(Ordering::Relaxed).saturating_sub(1);
            if others > 2 {
                // The jitter keeps the streams from waking together.
                sleep((PAUSE_PER_STREAM * others).min(PAUSE_MAX).mul_f64(0.5 + berth_host::random::<f64>()))
                    .await;
            }
        }
        Ok(())
    }

    /// Returns `newest`, or the pinned snapshot if the watcher needs one.
    fn snapshot_for(&mut self, watcher: &Watcher, newest: Snapshot) -> Result<Snapshot, ApiError> {
        match (self.pin, watcher.fixed_snapshot()) {
            (Some((pin, revision)), _) => {
                let pinned = self.api.directory.pins().find(pin);
                Ok(pinned.ok_or(ApiError::SnapshotExpired { revision: revision.0 })?.snapshot)
            }
            (None, Some(revision)) => self.pin(newest, revision),
            (None, None) => Ok(newest),
        }
    }

    fn pin(&mut self, newest: Snapshot, at_least: Revision) -> Result<Snapshot, ApiError> {
        let pinned = self.api.directory.pins().hold_since(&self.holder, newest, at_least, 1)?;
        self.pin = Some((pinned.pin, pinned.snapshot.revision()));
        Ok(pinned.snapshot)
    }

    fn unpin(&mut self) {
        if let Some((pin, _)) = self.pin.take() {
            self.api.directory.pins().release(pin);
        }
    }

    /// Only a short step through changes after `start`, the stream's first snapshot, stays on the serving thread.
    async fn step(
        mut watcher: Watcher,
        snapshot: Snapshot,
        start: Revision,
    ) -> Result<(Watcher, Vec<Delivery<Bytes>>), ApiError> {
        let is_new = watcher.progress().revision > start || watcher.has_passed(start);
        let is_live = is_new && watcher.is_live(&snapshot);
        let step = move || {
            let deliveries = watcher.step(&snapshot).map_err(history_error)?;
            Ok((watcher, deliveries.into_iter().map(encode).collect()))
        };
        if is_live { step() } else { scan_pool::run(step).await? }
    }

    /// Adds the fields that differ between streams.
    fn message(&self, delivery: Delivery<Bytes>) -> Bytes {
        let Delivery { revision, is_resumable, is_initial, message } = delivery;
        let token = |is_set: bool| {
            let token = self.token.filter(|_| is_set);
            token.map(|token| ReadToken { revision, ..token }.encode()).unwrap_or_default()
        };
        let header =
            ResponseHeader { token: token(is_resumable), revision: revision.0, ..self.header.clone() };
        let own = WatchResponse {
            header: Some(header),
            initial_token: token(is_initial),
            ..WatchResponse::default()
        };
        [&own.encode_to_vec()[..], &message].concat().into()
    }
}

fn encode(Delivery { revision, is_resumable, is_initial, message }: Delivery) -> Delivery<Bytes> {
    Delivery { revision, is_resumable, is_initial, message: message.encode_to_vec().into() }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.unpin();
        self.api.watches.streams.fetch_sub(1, Ordering::Relaxed);
    }
}
