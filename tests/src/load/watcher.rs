//! Follows a load with `Client::watch`, and records what it sees as lookups for the checker.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Instant;

use berth_client::{Client, Options, Watch};
use berth_proto::v1::watch_request::Start;
use berth_proto::v1::{DeviceEvent, WatchRequest, WatchResponse};

use super::caller::hub_number;
use super::{DEVICES, LoadWorker, RETRY_DELAY};
use crate::history::{Device, ObservedMapping, Op, OpKind};
use crate::process::WAIT_TIMEOUT;

/// The watcher's table, and the events that no token has confirmed yet.
#[derive(Default)]
struct Mirror {
    table: BTreeMap<Device, ObservedMapping>,
    pending: BTreeMap<Device, (u64, DeviceEvent)>,
    revision: u64,
    token: Option<Start>,
}

impl LoadWorker {
    /// Watches from the start of the history until the load stops, and then up to the newest revision.
    pub(super) async fn watch(&mut self) {
        let endpoints: Vec<_> = self.shared.endpoints.iter().map(ToString::to_string).collect();
        let client = Client::connect(&endpoints, Options::default()).expect("the addresses are valid");
        let (mut mirror, mut watch, mut stopped_at) = (Mirror::default(), None::<Watch>, None);
        loop {
            if stopped_at.is_none() && self.shared.stopped.load(Ordering::Relaxed) {
                (stopped_at, watch) = (Some(Instant::now()), None);
            }
            assert!(stopped_at.is_none_or(|at| at.elapsed() < WAIT_TIMEOUT), "the watcher did not catch up");
            let next = async {
                let watch = match &mut watch {
                    Some(watch) => watch,
                    none => {
                        let start = mirror.token.clone().or(Some(Start::Last(u64::MAX)));
                        let request =
                            WatchRequest { start, stop_at_head: stopped_at.is_some(), ..Default::default() };
                        none.insert(client.watch(request).await?)
                    }
                };
                watch.next().await
            };
            let stopped = async {
                while stopped_at.is_some() || !self.shared.stopped.load(Ordering::Relaxed) {
                    tokio::time::sleep(10 * RETRY_DELAY).await;
                }
            };
            let received = tokio::select! {
                received = next => received,
                () = stopped => continue,
            };
            match received {
                Ok(Some(message)) => self.record(&mut mirror, message),
                Ok(None) => {
                    return assert_eq!(mirror.table.len(), DEVICES as usize, "the watcher missed devices");
                }
                // The watcher has no credentials, so it waits while a test enforces TLS.
                Err(error) if error.is_unavailable() || error.is_access_denied() => {
                    tokio::time::sleep(RETRY_DELAY).await
                }
                Err(error) => panic!("the watcher failed after revision {}: {error}", mirror.revision),
            }
        }
    }

    fn record(&mut self, mirror: &mut Mirror, message: WatchResponse) {
        let header = message.header.expect("every message has a header");
        for event in message.devices {
            assert!(header.revision > mirror.revision, "the watcher repeated revision {}", header.revision);
            if let Some(device) = event.device_id.strip_prefix("device-").and_then(|no| no.parse().ok()) {
                mirror.pending.insert(device, (header.revision, event));
            }
        }
        if header.token.is_empty() {
            return;
        }
        assert!(header.revision >= mirror.revision, "the watcher went back to revision {}", header.revision);
        (mirror.revision, mirror.token) = (header.revision, Some(Start::AfterToken(header.token)));
        let mut items = Vec::new();
        for (device, (revision, event)) in std::mem::take(&mut mirror.pending) {
            let [before, after] = [&event.before, &event.after].map(|state| hub_number(&state.as_ref()?.hub));
            let seen =
                ObservedMapping { hub: after.expect("the device has a hub"), epoch: event.epoch, revision };
            let previous = mirror.table.insert(device, seen).map(|old| (old.hub, old.epoch + 1));
            assert_eq!(
                previous,
                before.map(|hub| (hub, event.epoch)),
                "the watcher missed a change before {event:?}"
            );
            items.push((device, Some(seen)));
        }
        // The whole table shows changes that the watcher missed and that no later event reveals.
        if message.complete || mirror.revision.is_multiple_of(64) {
            items = mirror.table.iter().map(|(device, seen)| (*device, Some(*seen))).collect();
        }
        let (now, kind) = (self.now_ns(), OpKind::Read { items, at: mirror.revision, linearizable: false });
        self.ops.push(Op { invoked_ns: 0, returned_ns: now, kind });
    }
}
