//! The peer: a cache of hubs, which DPS corrects. It starts full, and nothing expires.

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

use super::SECOND;
use super::dev::{DPS, Dev, GROUP, SOURCE, device_id};
use super::gateway::{HubFailure, Operation};
use crate::service::Service;

const PAGE_ROWS: u32 = 100;

pub struct Cache {
    azure: Service,
    /// The time between two reads of one device in DPS.
    interval: Duration,
    /// An entry is locked while one operation asks DPS. The others wait for its answer, and spare the hub.
    entries: Vec<Mutex<Entry>>,
    /// The new hubs that pages have shown. A listing must not wait for the entries, whose reads may be queued.
    listed: Vec<OnceLock<String>>,
    /// Reads take turns, so that one 429 delays them all.
    back_off: Mutex<BackOff>,
    pub reads: AtomicU32,
    /// The number of misses at which the cache lists the group.
    lists_after: Option<u32>,
    /// The misses since the last listing ended.
    misses: AtomicU32,
}

struct Entry {
    hub: String,
    read_at: Instant,
}

struct BackOff {
    until: Instant,
    next: Duration,
}

impl Cache {
    pub fn new(dev: &Dev, interval: Duration) -> Self {
        let entry = |_| Mutex::new(Entry { hub: SOURCE.to_owned(), read_at: Instant::now() - SECOND });
        Self {
            azure: dev.azure(),
            interval,
            entries: (0..dev.devices).map(entry).collect(),
            listed: vec![OnceLock::new(); dev.devices],
            back_off: Mutex::new(BackOff { until: Instant::now(), next: SECOND }),
            reads: 0.into(),
            lists_after: None,
            misses: 0.into(),
        }
    }

    /// Like Berth, the cache lists the group when its misses have cost as much as the pages will.
    pub fn listing_group(self) -> Self {
        Self { lists_after: Some(self.entries.len() as u32 / PAGE_ROWS), ..self }
    }

    async fn list_group(self: Arc<Self>) {
        let path = format!("registrations/{GROUP}/query?api-version=2021-10-01");
        let mut continuation = None;
        loop {
            self.reads.fetch_add(1, Ordering::Relaxed);
            let Some((rows, next)) = self.azure.query(DPS, &path, continuation.as_deref()).await else {
                tokio::time::sleep(self.interval).await;
                continue;
            };
            // A lagging page must not undo a single read.
            for row in rows.as_array().unwrap().iter().filter(|row| row["assignedHub"] != SOURCE) {
                let (_, number) = row["deviceId"].as_str().unwrap().split_once('-').unwrap();
                let hub = || row["assignedHub"].as_str().unwrap().to_owned();
                self.listed[number.parse::<usize>().unwrap()].get_or_init(hub);
            }
            continuation = next;
            if continuation.is_none() {
                return self.misses.store(0, Ordering::Relaxed);
            }
        }
    }

    pub async fn run(self: &Arc<Self>, operation: &Operation) -> Result<(), String> {
        loop {
            let hub = match self.listed[operation.device].get() {
                Some(hub) => hub.clone(),
                None => self.entries[operation.device].lock().await.hub.clone(),
            };
            let sent = Instant::now();
            match operation.send(&self.azure, &hub).await {
                Ok(()) => return Ok(()),
                Err(HubFailure::NotFound | HubFailure::Status(503)) => {
                    // The read outlives the operation's deadline, so that no answer is wasted.
                    let refresh = tokio::spawn(Arc::clone(self).refresh(operation.device, sent));
                    if refresh.await.unwrap() != hub {
                        continue;
                    }
                }
                Err(HubFailure::Offline | HubFailure::Status(429)) => {}
                Err(failure) => return Err(format!("{failure:?}")),
            }
            sleep_until(sent + SECOND).await;
        }
    }

    /// Returns the device's hub from a read after `since`. Asks until DPS names one.
    async fn refresh(self: Arc<Self>, device: usize, since: Instant) -> String {
        let mut entry = self.entries[device].lock().await;
        if entry.read_at > since {
            return entry.hub.clone();
        }
        if self.lists_after == Some(self.misses.fetch_add(1, Ordering::Relaxed)) {
            tokio::spawn(Arc::clone(&self).list_group());
        }
        loop {
            sleep_until(entry.read_at + self.interval).await;
            let hub = self.read(device).await;
            entry.read_at = Instant::now();
            if let Some(hub) = hub {
                entry.hub.clone_from(&hub);
                return hub;
            }
        }
    }

    async fn read(&self, device: usize) -> Option<String> {
        let path = format!("registrations/{}?api-version=2021-10-01", device_id(device));
        let mut back_off = self.back_off.lock().await;
        loop {
            sleep_until(back_off.until).await;
            if let Some(hub) = self.listed[device].get() {
                return Some(hub.clone());
            }
            self.reads.fetch_add(1, Ordering::Relaxed);
            let (status, record) = self.azure.send("GET", DPS, &path, "").await;
            if status != 429 {
                back_off.next = SECOND;
                return record["assignedHub"]
                    .as_str()
                    .filter(|_| record["status"] == "assigned")
                    .map(str::to_owned);
            }
            back_off.until = Instant::now() + back_off.next.mul_f64(rand::random_range(1.0..2.0));
            back_off.next = (2 * back_off.next).min(8 * SECOND);
        }
    }
}
