//! Starts a lookup. Its caller may stop waiting, but the lookup goes on and updates the cache.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_proto::convert::PackedIds;
use berth_proto::error::ApiError;
use futures_util::future::BoxFuture;
use smol_str::SmolStr;
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout_at};
use tonic::Code;

use super::ResolverState;
use super::lane::ReadClass;
use crate::api::batcher::{
    self, Admission, Backend, Batch, Batcher, Lookup, LookupResult, QUEUED_MAX, Rows, Ticket,
};
use crate::api::lookup::BatchAnswer;
use crate::error::Error;
use crate::transport::trace;

/// Maximum total of devices in the unshared lists that continue after their callers stop waiting.
pub(super) const BATCH_DEVICES_MAX: usize = QUEUED_MAX;
/// A smaller list counts as this many devices, which limits the number of calls to 250.
const BATCH_WEIGHT_MIN: usize = 400;
/// Suggested retry delay when the queue is full.
const QUEUE_FULL_RETRY_AFTER: Duration = Duration::from_millis(100);

pub(super) enum PendingLookup {
    /// The caller drives the call, which saves a task. `call` is `None` once it has ended.
    /// With `goes_on`, a task finishes the call if the caller stops waiting.
    Direct { call: Option<BoxFuture<'static, LookupResult>>, goes_on: bool },
    /// The batcher sends the call.
    Queued(Ticket),
}

/// One of the two batchers of a lane.
#[derive(Clone)]
pub(super) struct LaneBackend {
    pub(super) shared: Arc<ResolverState>,
    pub(super) class: ReadClass,
    pub(super) is_single: bool,
}

impl Backend for LaneBackend {
    fn batcher(&self) -> &Batcher {
        self.shared.lane(self.class).batcher(self.is_single)
    }

    fn has_responsive_node(&self) -> bool {
        self.shared.client.nodes.any_has_succeeded()
    }

    async fn send(&self, batch: Batch) -> Result<BatchAnswer, Error> {
        if batch.callers > 1 {
            self.shared.counters.shared_calls.fetch_add(1, Ordering::Relaxed);
            self.shared.counters.shared_devices.fetch_add(batch.devices as u64, Ordering::Relaxed);
        }
        let mut device_ids = Vec::with_capacity(batch.devices);
        device_ids.extend(PackedIds::new(&batch.packed_ids).flatten());
        self.shared.look_up(self.class, &device_ids, batch.consistency.as_ref(), batch.deadline).await
    }
}

impl ResolverState {
    /// Starts the lookup of devices at one revision. `is_single` says that there is one ID, and that it is valid.
    pub(super) fn submit(
        self: &Arc<Self>,
        class: ReadClass,
        lookup: &Lookup<'_>,
        is_single: bool,
    ) -> PendingLookup {
        if is_single || batcher::may_join(lookup.device_ids) {
            let backend = || LaneBackend { shared: Arc::clone(self), class, is_single };
            match batcher::submit(backend, self.lane(class).batcher(is_single), lookup) {
                Admission::Slot(permit) => return self.call_directly(class, lookup, Some(permit)),
                Admission::Queued(ticket) => return PendingLookup::Queued(ticket),
                Admission::QueueFull if is_single => {
                    return PendingLookup::Direct {
                        call: Some(Box::pin(async { Err(queue_full()) })),
                        goes_on: false,
                    };
                }
                Admission::QueueFull => {}
            }
        }
        let weight = lookup.device_ids.len().clamp(BATCH_WEIGHT_MIN, BATCH_DEVICES_MAX) as u32;
        self.call_directly(class, lookup, Arc::clone(&self.batch_permits).try_acquire_many_owned(weight).ok())
    }

    /// Only a call with a permit outlives its caller.
    fn call_directly(
        self: &Arc<Self>,
        class: ReadClass,
        lookup: &Lookup<'_>,
        permit: Option<impl Send + 'static>,
    ) -> PendingLookup {
        let goes_on = permit.is_some();
        let shared = Arc::clone(self);
        let device_ids = Vec::from_iter(lookup.device_ids.iter().map(SmolStr::new));
        let consistency = lookup.consistency.cloned();
        let deadline = lookup.deadline;
        let call = async move {
            let device_ids = Vec::from_iter(device_ids.iter().map(SmolStr::as_str));
            let result = shared.look_up(class, &device_ids, consistency.as_ref(), deadline).await;
            drop(permit);
            result.map(|answer| Rows { answer: Arc::new(answer), first: 0 })
        };
        PendingLookup::Direct { call: Some(Box::pin(trace::scope(trace::current(), call))), goes_on }
    }
}

impl PendingLookup {
    /// Returns `None` at `until`. The caller may then wait again.
    pub(super) async fn wait(&mut self, until: Instant) -> Option<LookupResult> {
        match self {
            Self::Direct { call, .. } => {
                let result = timeout_at(until, call.as_mut()?).await.ok()?;
                *call = None;
                Some(result)
            }
            Self::Queued(ticket) => ticket.wait(until).await,
        }
    }
}

impl Drop for PendingLookup {
    fn drop(&mut self) {
        if let Self::Direct { call, goes_on: true } = self
            && let Some(call) = call.take()
            && let Ok(runtime) = Handle::try_current()
        {
            runtime.spawn(call);
        }
    }
}

fn queue_full() -> Error {
    let what = "queued lookups in this process".to_owned();
    let reason = ApiError::Overloaded { what, limit: QUEUED_MAX as u64, retry_after: QUEUE_FULL_RETRY_AFTER };
    Error::Refused { code: Code::ResourceExhausted, reason: Box::new(reason) }
}
