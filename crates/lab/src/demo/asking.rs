//! Callers that look devices up on every node all the while, and keep what they were told until it can be judged: by the
//! revision of an answer it is known afterwards which hub and which epoch it had to name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use berth_client::{Client, v1};
use berth_commands::failure::Failure;
use berth_commands::present;
use tokio::task::JoinSet;

use super::check;
use crate::testbed::{LocalCluster, client};

/// Answers that one caller keeps to be judged, so that memory stays bounded.
const ANSWERS_MAX: usize = 200_000;
/// Devices that are asked for at most: what one batch takes.
pub(super) const DEVICES_MAX: usize = 10_000;

/// A device that is asked for, as it was before.
#[derive(Debug, Clone)]
struct Asked {
    id: String,
    hub: String,
    epoch: u64,
}

/// A change of a device: its revision, and the hub from there on.
pub(super) type Step<'a> = (u64, &'a str);

/// What one lookup said.
#[derive(Debug, Clone)]
struct Answer {
    device: usize,
    revision: u64,
    epoch: u64,
    hub: Arc<str>,
    /// The revision that had been acknowledged when it began.
    least: u64,
}

/// Callers at work.
pub(super) struct Asking {
    devices: Arc<Vec<Asked>>,
    shared: Arc<Shared>,
    callers: JoinSet<Result<Vec<Answer>, Failure>>,
}

#[derive(Default)]
struct Shared {
    acknowledged: AtomicU64,
    stop: AtomicBool,
    unanswered: AtomicU64,
}

/// What they were told.
pub(super) struct Told {
    devices: Arc<Vec<Asked>>,
    answers: Vec<Answer>,
    /// Lookups that nobody could answer.
    pub(super) unanswered: u64,
}

impl Asking {
    /// Begins with so many callers on each node, each asking for these devices one by one.
    pub(super) async fn start(
        cluster: &Client,
        nodes: &LocalCluster,
        callers_each: usize,
        ids: Vec<String>,
    ) -> Result<Self, Failure> {
        let request = v1::BatchLookupRequest { device_ids: ids.clone(), ..Default::default() };
        let found = cluster.batch_lookup(request).await?;
        let hub = |number: &u32| {
            let at = (*number as usize).checked_sub(1);
            at.and_then(|at| found.hubs.get(at)).map(|hub| hub.hub.clone()).unwrap_or_default()
        };
        let now = found.hub_numbers.iter().zip(&found.epochs);
        let devices = ids.into_iter().zip(now).map(|(id, (number, epoch))| Asked {
            id,
            hub: hub(number),
            epoch: *epoch,
        });
        let devices: Arc<Vec<Asked>> = Arc::new(devices.collect());
        check(!devices.is_empty() && devices.iter().all(|device| !device.hub.is_empty()), || {
            "the devices of a population could not all be looked up".to_owned()
        })?;
        let shared = Arc::new(Shared::default());
        let mut callers = JoinSet::new();
        for address in nodes.addresses() {
            let client = client(&[address])?;
            for _ in 0..callers_each {
                callers.spawn(ask(client.clone(), Arc::clone(&devices), Arc::clone(&shared)));
            }
        }
        Ok(Self { devices, shared, callers })
    }

    /// A change at this revision was acknowledged: no lookup that begins from now on may be told less.
    pub(super) fn acknowledge(&self, revision: u64) {
        self.shared.acknowledged.fetch_max(revision, Ordering::SeqCst);
    }

    /// Ends it, once each caller has its last answer.
    pub(super) async fn stop(mut self) -> Result<Told, Failure> {
        self.shared.stop.store(true, Ordering::SeqCst);
        let mut answers = Vec::new();
        while let Some(told) = self.callers.join_next().await {
            let told = told.map_err(|e| Failure::refused(format!("a caller task failed: {e}")))??;
            answers.extend(told);
        }
        let unanswered = self.shared.unanswered.load(Ordering::SeqCst);
        Ok(Told { devices: self.devices, answers, unanswered })
    }
}

impl Told {
    /// Compares every answer with what the changes of its device, in order, had made of it at the answer's revision. How many
    /// answers there are from before the first change, from after it, and so on.
    pub(super) fn judge<'a>(
        &self,
        steps: impl Fn(&str) -> Vec<Step<'a>>,
    ) -> Result<BTreeMap<usize, u64>, Failure> {
        let steps: Vec<Vec<Step<'a>>> = self.devices.iter().map(|device| steps(&device.id)).collect();
        let mut counts: BTreeMap<usize, u64> = BTreeMap::new();
        for response in &self.answers {
            let (Some(device), Some(steps)) = (self.devices.get(response.device), steps.get(response.device))
            else {
                continue;
            };
            let taken = steps.iter().take_while(|(revision, _)| *revision <= response.revision).count();
            let before = taken.checked_sub(1).and_then(|last| steps.get(last));
            let hub = before.map_or(device.hub.as_str(), |(_, hub)| hub);
            let epoch = device.epoch + taken as u64;
            let is_right =
                *response.hub == *hub && response.epoch == epoch && response.revision >= response.least;
            check(is_right, || {
                format!("{device:?} was answered with {response:?} where {hub} and epoch {epoch} are due")
            })?;
            *counts.entry(taken).or_default() += 1;
        }
        Ok(counts)
    }
}

async fn ask(client: Client, devices: Arc<Vec<Asked>>, shared: Arc<Shared>) -> Result<Vec<Answer>, Failure> {
    let mut answers = Vec::new();
    let mut newest: BTreeMap<usize, u64> = BTreeMap::new();
    let mut hubs: Vec<Arc<str>> = Vec::new();
    while !shared.stop.load(Ordering::SeqCst) && answers.len() < ANSWERS_MAX {
        let device = rand::random_range(0..devices.len());
        let Some(Asked { id, .. }) = devices.get(device) else { continue };
        let least = shared.acknowledged.load(Ordering::SeqCst);
        let response = match client.lookup(id, berth_client::linearizable()).await {
            Ok(response) => response,
            // The node is dead, and was not opened again in time.
            Err(error) if error.is_unavailable() => {
                shared.unanswered.fetch_add(1, Ordering::SeqCst);
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let revision = present::revision(response.header.as_ref());
        let Some(v1::lookup_response::Result::Found(found)) = response.result else {
            return Err(Failure::refused(format!("device {id} has no hub at revision {revision}")));
        };
        let last = newest.insert(device, found.epoch).unwrap_or(0);
        check(found.epoch >= last, || format!("device {id} went back from epoch {last} to {}", found.epoch))?;
        let hub = match hubs.iter().find(|hub| ***hub == *found.hub) {
            Some(hub) => Arc::clone(hub),
            None => {
                let hub: Arc<str> = found.hub.into();
                hubs.push(Arc::clone(&hub));
                hub
            }
        };
        answers.push(Answer { device, revision, epoch: found.epoch, hub, least });
    }
    Ok(answers)
}
