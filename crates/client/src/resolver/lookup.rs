//! Sends single and batched lookups to the cluster, and keeps reads monotonic.

use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::method::HasHeader;
use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::Code;

use super::ResolverState;
use super::batcher::{Batcher, DETACH_AFTER, Dispatch, WAITERS_MAX, Waiter};
use super::cache::ReadContext;
use super::fallback::may_wait_for_azure;
use super::reply::{QueuedResult, Reply};
use super::response::{self, NoHub, ResolveError, Resolved, Source};
use crate::call::Client;
use crate::error::Error;
use crate::options::at_least;
use crate::session::ReadPosition;

/// Maximum concurrent single lookups for devices that a batch reported as having no hub. Only a single lookup
/// triggers a read-through.
pub(super) const READ_THROUGHS_MAX: usize = 32;
/// Suggested retry delay when the queue is full.
const QUEUE_FULL_RETRY_AFTER: Duration = Duration::from_millis(100);

/// The response to a batch. Each caller decodes its own row, so that this work spreads over their threads.
#[derive(Debug)]
pub(super) struct BatchResult {
    response: v1::BatchLookupResponse,
    source: Source,
    read: ReadContext,
}

impl BatchResult {
    fn row(&self, index: usize, device_id: &str) -> Result<Result<Resolved, NoHub>, Error> {
        response::decode_row(&self.response, index, device_id.to_owned(), self.source)
    }
}

impl ResolverState {
    /// Looks up one device through the batcher.
    pub(super) async fn lookup(
        self: &Arc<Self>,
        device_id: &str,
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
    ) -> Result<Resolved, ResolveError> {
        // Normalize explicit linearizable requests to the default, so that both share batches.
        let is_linearizable =
            |requested: &&v1::Consistency| matches!(requested.level, None | Some(Level::Linearizable(_)));
        let consistency = consistency.filter(|requested| !is_linearizable(requested));
        let result = match Batcher::submit(self, device_id, consistency, deadline) {
            Dispatch::Immediate(permit) => {
                // Boxing keeps the futures of queued lookups small.
                let result = Box::pin(self.lookup_single(device_id, consistency, deadline)).await;
                drop(permit);
                return result;
            }
            Dispatch::Queued(reply) => reply.wait(deadline).await.ok_or_else(queue_timeout)?,
            Dispatch::Full => {
                let (what, limit) = ("queued lookups in this process".to_owned(), WAITERS_MAX as u64);
                let reason =
                    Box::new(ApiError::Overloaded { what, limit, retry_after: QUEUE_FULL_RETRY_AFTER });
                return Err(Error::Refused { code: Code::ResourceExhausted, reason }.into());
            }
        };
        let no_hub = match result {
            QueuedResult::Row { batch, index } => match batch.row(index, device_id)? {
                Err(no_hub) if no_hub.confirmed => no_hub,
                row => return row.map_err(ResolveError::NoHub),
            },
            QueuedResult::Done(result) => return *result,
        };
        // A batch does not read through to DPS, so repeat the lookup for this device alone.
        Box::pin(async {
            match timeout_at(deadline, self.read_through_permits.acquire()).await {
                Ok(Ok(_permit)) => self.lookup_single(device_id, consistency, deadline).await,
                // No permit became available in time. DPS may still know the device.
                _ => Err(NoHub { confirmed: false, ..no_hub }.into()),
            }
        })
        .await
    }

    async fn lookup_single(
        &self,
        device_id: &str,
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
    ) -> Result<Resolved, ResolveError> {
        let breaker =
            self.breakers.for_consistency(consistency).map(|breaker| (breaker, breaker.begin_call(deadline)));
        let call = |client: Client, consistency| async move { client.lookup(device_id, consistency).await };
        // An error has no header. Use the session's position before the call as a lower bound.
        let (floor, sent_at) = (self.client.session.position(), Instant::now());
        let result = self.monotonic_read(&self.client, consistency, deadline, call).await;
        if let Some((breaker, pending)) = breaker {
            match result.as_ref().err() {
                // The node may be waiting for Azure. `resolve` decides whether this counts as a failure.
                Some(error) if may_wait_for_azure(consistency, error) => {}
                error => breaker.record_result(pending, error),
            }
        }
        let read_at = result.as_ref().map_or(floor, |result| result.header().map(ReadPosition::from_header));
        let result = match result {
            Ok(result) => response::decode_lookup(device_id, result, Source::for_consistency(consistency)),
            Err(error) => Err(response::decode_error(device_id, error)),
        };
        match &result {
            Ok(found) => self.cache.record(self.begin_read(sent_at, read_at), Ok(found)),
            Err(ResolveError::NoHub(no_hub)) => {
                self.cache.record(self.begin_read(sent_at, read_at), Err(no_hub))
            }
            Err(ResolveError::Failed(_)) => {}
        }
        result
    }

    /// Looks up all waiters in one call and sends each its result. A lone waiter gets a single lookup, unless
    /// `is_batch` is set.
    pub(super) async fn lookup_waiters(&self, mut waiters: Vec<Waiter>, is_batch: bool) {
        let deadline = waiters.iter().map(|waiter| waiter.deadline).max().unwrap_or_else(Instant::now);
        let consistency = waiters.first().and_then(|waiter| waiter.consistency.clone());
        if let Some(mut only) = waiters.pop_if(|_| !is_batch) {
            only.reply.start_timer();
            // A single lookup can read through to DPS right away.
            let result = self.lookup_single(&only.device_id, consistency.as_ref(), deadline).await;
            return only.reply.send(QueuedResult::Done(Box::new(result)));
        }
        self.counters.shared_calls.fetch_add(1, Ordering::Relaxed);
        self.counters.shared_devices.fetch_add(waiters.len() as u64, Ordering::Relaxed);
        let (ids, mut replies): (Vec<_>, Vec<_>) =
            waiters.into_iter().map(|waiter| (waiter.device_id, waiter.reply)).unzip();
        let ids = Vec::from_iter(ids.iter().map(|id| id.as_str()));
        let mut call = pin!(self.send_batch(&self.client, &ids, consistency.as_ref(), deadline));
        let batch = match timeout(DETACH_AFTER, &mut call).await {
            Ok(batch) => batch.map(Arc::new),
            Err(_) => {
                replies.iter_mut().for_each(Reply::start_timer);
                call.await.map(Arc::new)
            }
        };
        if let Ok(batch) = &batch {
            self.cache.record_batch(batch.read, &ids, &batch.response);
        }
        self.batchers.hold(consistency.as_ref());
        for (index, reply) in replies.into_iter().enumerate() {
            reply.send(match &batch {
                Ok(batch) => QueuedResult::Row { batch: Arc::clone(batch), index },
                Err(error) => QueuedResult::Done(Box::new(Err(error.clone().into()))),
            });
        }
    }

    /// Looks up many devices at one revision.
    pub(super) async fn lookup_batch(
        &self,
        device_ids: &[&str],
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
    ) -> Result<Vec<Result<Resolved, NoHub>>, Error> {
        let batch = self.send_batch(&self.client, device_ids, consistency, deadline).await?;
        self.cache.record_batch(batch.read, device_ids, &batch.response);
        device_ids.iter().enumerate().map(|(index, id)| batch.row(index, id)).collect()
    }

    pub(super) async fn send_batch(
        &self,
        client: &Client,
        device_ids: &[&str],
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
    ) -> Result<BatchResult, Error> {
        let packed = crate::message::pack_ids(device_ids);
        let request = match packed {
            Some(packed) => v1::BatchLookupRequest { packed_device_ids: packed.into(), ..Default::default() },
            // Send the IDs unpacked, so that the server reports the invalid one.
            None => {
                let device_ids = device_ids.iter().map(|id| (*id).to_owned()).collect();
                v1::BatchLookupRequest { device_ids, ..Default::default() }
            }
        };
        let call = |client: Client, consistency| {
            let request = v1::BatchLookupRequest { consistency, ..request.clone() };
            async move { client.batch_lookup(request).await }
        };
        let breaker =
            self.breakers.for_consistency(consistency).map(|breaker| (breaker, breaker.begin_call(deadline)));
        let sent_at = Instant::now();
        let response = self.monotonic_read(client, consistency, deadline, call).await;
        if let Some((breaker, pending)) = breaker {
            breaker.record_result(pending, response.as_ref().err());
        }
        let response = response?;
        let read = self.begin_read(sent_at, response.header().map(ReadPosition::from_header));
        Ok(BatchResult { response, source: Source::for_consistency(consistency), read })
    }

    /// Performs a read that is never older than the session. If a bounded or local read is older, repeats it
    /// with the session's token.
    async fn monotonic_read<R, F, Fut>(
        &self,
        client: &Client,
        consistency: Option<&v1::Consistency>,
        deadline: Instant,
        call: F,
    ) -> Result<R, Error>
    where
        R: HasHeader,
        F: Fn(Client, Option<v1::Consistency>) -> Fut,
        Fut: Future<Output = Result<R, Error>>,
    {
        let client = || client.with_deadline(deadline.saturating_duration_since(Instant::now()));
        let age_max = match consistency.and_then(|consistency| consistency.level.as_ref()) {
            // Linearizable reads are always monotonic.
            None | Some(Level::Linearizable(_)) => None,
            Some(Level::AtLeast(token)) => {
                let newer = self.client.session.newer_than(token);
                return call(client(), newer.map_or_else(|| consistency.cloned(), at_least)).await;
            }
            Some(Level::Bounded(age)) => Some(response::duration(*age)),
            Some(Level::Local(_)) => Some(Duration::MAX),
        };
        let floor = age_max.and_then(|_| self.client.session.newest());
        let response = call(client(), consistency.cloned()).await?;
        let (Some(age_max), Some((position, token))) = (age_max, floor) else { return Ok(response) };
        if !response.header().is_some_and(|header| ReadPosition::from_header(header).is_before(&position)) {
            return Ok(response);
        }
        let response = match call(client(), at_least(token)).await {
            // The session has advanced to the new restore epoch.
            Err(error) if matches!(error.api_error(), Some(ApiError::TokenBeforeRestore { .. })) => {
                call(client(), self.client.token().and_then(at_least)).await?
            }
            response => response?,
        };
        let age = response::age_bound(response.header());
        if age > age_max {
            let (asked, actual) =
                (format!("an age of {} ms", age_max.as_millis()), format!("{} ms", age.as_millis()));
            let reason = Box::new(ApiError::ReplicaBehind { asked, actual });
            return Err(Error::Refused { code: Code::Unavailable, reason });
        }
        Ok(response)
    }

    /// Clears the cache if any call of the client has revealed a restore.
    pub(super) fn sync_cache(&self) {
        self.begin_read(Instant::now(), None);
    }

    /// Prepares to cache results that were read at `read_at` or later.
    pub(super) fn begin_read(&self, sent_at: Instant, read_at: Option<ReadPosition>) -> ReadContext {
        self.cache.begin_read(sent_at, self.client.session.position(), read_at)
    }
}

fn queue_timeout() -> Error {
    let waiting_for = "waiting for the cluster to answer earlier lookups".to_owned();
    let reason = Box::new(ApiError::DeadlineExceeded { waiting_for });
    Error::Refused { code: Code::DeadlineExceeded, reason }
}
