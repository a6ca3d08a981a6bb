//! Tells the directory that an app has changed an identity. The leader then reads Azure, and stores what it finds.
//!
//! Without this, a disabled device would stay `ASSIGNED` until the next sweep, and an evacuation would let it in again.

use std::time::Duration;

use berth_azure::id::DeviceId;
use berth_client::Client;
use berth_client::v1::{
    GetRequest, Mapping, MappingStatus, Origin, ReconcileDeviceRequest, ReportFinding, get_request,
};
use futures_util::{StreamExt as _, stream};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::Instant;

use crate::copies::Change;
use crate::proxy::Proxy;

/// Maximum time that a response waits for the directory to learn that a device was enabled.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(3);
/// Sweeps find any further changes.
const QUEUED_MAX: usize = 100_000;
/// Most of these wait for their next attempt.
const UNFINISHED_MAX: usize = 20_000;
const CALLS_MAX: usize = 64;
/// This outlasts a check that had read the hub just before the change.
const CHECK_TIME: Duration = Duration::from_secs(2);
/// DPS shows a registration up to five seconds late.
const DPS_LAG: Duration = Duration::from_secs(5);
/// The leader repeats a failed check by itself for nine minutes, but forgets it in an election.
const RETRY_DELAYS: [Duration; 3] =
    [Duration::from_mins(1), Duration::from_mins(10), Duration::from_hours(1)];

/// Queues the changes that no response waits for.
#[derive(Debug)]
pub(crate) struct Rechecks(mpsc::Sender<(DeviceId, Change)>);

impl Rechecks {
    /// Also returns the task that works off the queue.
    pub(crate) fn new(client: Client) -> (Self, impl Future<Output = ()>) {
        let (sender, mut receiver) = mpsc::channel(QUEUED_MAX);
        let task = async move {
            let directory = &Directory { client, calls: Semaphore::new(CALLS_MAX) };
            let changes = stream::poll_fn(|context| receiver.poll_recv(context));
            changes
                .for_each_concurrent(UNFINISHED_MAX, |(device, change)| directory.follow(device, change))
                .await;
        };
        (Self(sender), task)
    }
}

impl Proxy {
    /// Makes the directory recheck a device that may have been enabled or created again. Its lookups would
    /// otherwise name no hub for up to a minute.
    pub(crate) async fn reconcile_enabled(&self, device: &DeviceId, deadline: Instant) {
        // Save half the time for sending the hub's response.
        let timeout = deadline.saturating_duration_since(Instant::now()) / 2;
        let client = self.resolver.client().with_deadline(timeout.min(RESPONSE_WAIT_MAX));
        let request = ReconcileDeviceRequest { device_id: device.to_string(), status_changed: true };
        if let Err(error) = client.reconcile_device(request).await {
            tracing::debug!(%device, %error, "cannot reconcile a device that may have been enabled");
        }
    }

    /// Queues a change that a hub has made, or may have made.
    pub(crate) fn recheck_later(&self, device: &DeviceId, change: Change) {
        if self.rechecks.0.try_send((device.clone(), change)).is_err()
            && let Some(omitted) = self.failures.admit("recheck")
        {
            tracing::warn!(%device, omitted, "too many changed identities wait for the directory; run a sweep");
        }
    }
}

struct Directory {
    client: Client,
    calls: Semaphore,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reply {
    Done,
    /// The leader may have read the hub before it showed the change. Or DPS does not show a new device yet.
    MayBeEarly,
    Failed,
}

impl Directory {
    async fn follow(&self, device: DeviceId, change: Change) {
        // An app can disable a device and enable it at once, to drop its connection. The check of the disabling may store
        // `DISABLED` after the enabling, and lookups would then deny a working device.
        if change == Change::Enable {
            self.reconcile(&device, change).await;
            tokio::time::sleep(CHECK_TIME).await;
        }
        let mut is_done = self.check(&device, change).await;
        for delay in RETRY_DELAYS {
            if is_done {
                return;
            }
            tokio::time::sleep(delay).await;
            is_done = self.check(&device, change).await;
        }
        if !is_done {
            tracing::debug!(%device, "cannot reconcile a changed identity; the next sweep will");
        }
    }

    /// Returns false if the leader has not read the identity.
    async fn check(&self, device: &DeviceId, change: Change) -> bool {
        let mut reply = self.reconcile(device, change).await;
        if reply == Reply::MayBeEarly {
            tokio::time::sleep(DPS_LAG).await;
            reply = self.reconcile(device, change).await;
        }
        reply != Reply::Failed
    }

    async fn reconcile(&self, device: &DeviceId, change: Change) -> Reply {
        let _permit = self.calls.acquire().await;
        let key = Some(get_request::Device::DeviceId(device.to_string()));
        let mapping = match self.client.get(GetRequest { device: key, ..Default::default() }).await {
            Ok(response) => response.mapping,
            Err(error) if error.is_not_found() => None,
            Err(_) => return Reply::Failed,
        };
        if !is_news(change, mapping.as_ref()) {
            return Reply::Done;
        }
        let status_changed = change != Change::Delete;
        let request = ReconcileDeviceRequest { device_id: device.to_string(), status_changed };
        match self.client.reconcile_device(request).await {
            Ok(response) => match response.finding() {
                ReportFinding::NotVerified => Reply::Failed,
                ReportFinding::Confirmed | ReportFinding::Stale => Reply::MayBeEarly,
                _ if response.mapping.is_none() => Reply::MayBeEarly,
                _ => Reply::Done,
            },
            Err(error) if error.is_not_found() => Reply::MayBeEarly,
            Err(_) => Reply::Failed,
        }
    }
}

/// Returns false if the directory need not learn of the change, which spares the calls to Azure.
fn is_news(change: Change, mapping: Option<&Mapping>) -> bool {
    // Without DPS, a check would only list drift, which no enabling would clear.
    if change == Change::Disable && mapping.is_some_and(|mapping| mapping.scope.is_empty()) {
        return false;
    }
    let status = mapping.map(Mapping::status);
    match change {
        Change::Disable => status != Some(MappingStatus::Disabled),
        Change::Enable => status == Some(MappingStatus::Disabled),
        // A device that has moved may have left an identity at a lost hub. The leader disables that once it has seen the deletion.
        Change::Delete => {
            status == Some(MappingStatus::Assigned)
                && mapping.is_some_and(|mapping| mapping.origin() == Origin::Migrated)
        }
    }
}
