//! A look at some enrollments before any device is moved: whether DPS could be made to send their devices elsewhere, and what would
//! be left behind. Nothing is written, and nothing of it is remembered.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use berth_core::{DeviceId, Hub, HubNo, ScopeNo};
use futures_util::{StreamExt, stream};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::authority::Shape;
use super::budget::Place;
use super::finding::Found;
use super::{Finding, Inner, Reconciler, whom_to_ask};

/// Enrollments that are read side by side.
const SIDE_BY_SIDE: usize = 8;
/// How long all of it may take: less than a node waits for the leader.
const WITHIN: Duration = Duration::from_secs(4);
/// Enrollments that could not be read before the others of their scope are left alone, too.
const TROUBLES_MAX: usize = 3;
/// How long a hub may take to tell what waits for a device. It may be lost, and then is not asked again.
const HUB_WITHIN: Duration = Duration::from_secs(1);
/// What a hub is asked for that, in operations of its registry.
const HUB_OPERATIONS: u64 = 1;

/// What keeps DPS from sending a device to another hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Against {
    /// Its re-provisioning policy keeps it where it is.
    KeepsHub,
    /// It has no enrollment of its own, and our hook is not asked, as far as is known.
    OfGroup,
    /// A webhook chooses its hub, and ours is not asked, as far as is known.
    OtherWebhook,
}

/// A device whose enrollment could be read.
#[derive(Debug)]
pub struct Read {
    /// Which.
    pub device: DeviceId,
    /// What stands against its being sent elsewhere.
    pub against: Option<Against>,
    /// Messages that wait for it on its hub, where that has told.
    pub messages: Option<u64>,
    /// Whether its individual enrollment has no reprovisioning policy.
    pub lacks_policy: bool,
}

/// What some enrollments say.
#[derive(Debug, Default)]
pub struct Levers {
    /// Those that could be read.
    pub read: Vec<Read>,
    /// Why not all were read, where they were not.
    pub trouble: Option<String>,
}

impl Reconciler {
    /// Reads the enrollments of some devices, as many as budget and time allow.
    pub async fn levers(&self, devices: Vec<DeviceId>) -> Levers {
        let Some(term) = self.inner.leading_term() else {
            return Levers { read: Vec::new(), trouble: Some("the leadership changed".to_owned()) };
        };
        let (inner, troubles) = (Arc::clone(&self.inner), Arc::new(Mutex::new(Troubles::default())));
        let asked = stream::iter(devices).map(move |device| {
            let (inner, troubles) = (Arc::clone(&inner), Arc::clone(&troubles));
            async move { inner.read_lever(term, device, &troubles).await }
        });
        let mut asked = std::pin::pin!(asked.buffer_unordered(SIDE_BY_SIDE));
        let (deadline, mut levers) = (Instant::now() + WITHIN, Levers::default());
        loop {
            match timeout_at(deadline, asked.next()).await {
                Ok(Some(Ok(read))) => levers.read.push(read),
                Ok(Some(Err(problem))) => {
                    levers.trouble.get_or_insert(problem);
                }
                Ok(None) => break,
                Err(_) => {
                    let late = || format!("there was no time for more within {} s", WITHIN.as_secs());
                    levers.trouble.get_or_insert_with(late);
                    break;
                }
            }
        }
        levers
    }
}

/// Who gave no answers.
#[derive(Default)]
struct Troubles {
    scopes: BTreeMap<ScopeNo, usize>,
    hubs: BTreeSet<HubNo>,
}

impl Inner {
    /// What keeps DPS from sending a device elsewhere, or why that cannot be told.
    async fn read_lever(
        self: &Arc<Self>,
        term: u64,
        device: DeviceId,
        troubles: &Mutex<Troubles>,
    ) -> Result<Read, String> {
        let snapshot = self.directory.newest();
        let mapping = snapshot.device(&device).map_err(|damage| damage.to_string())?;
        let mapping = mapping.ok_or("the device was removed meanwhile")?;
        let (scope, registration) = whom_to_ask(&snapshot, &device, &mapping)?;
        let scope = scope.clone();
        let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no)).cloned();
        drop(snapshot);
        if troubles.lock().scopes.get(&scope.no).is_some_and(|count| *count >= TROUBLES_MAX) {
            return Err(format!("{} gives no answers", scope.name));
        }
        let asked = async {
            self.leave_for_moves(term, &[self.at(&scope)], 1).await?;
            self.ask_enrolled(term, &scope, &device, &registration)
                .await
                .map_err(|no_answer| no_answer.told().0)
        };
        let enrolled = asked.await.map_err(|found| {
            *troubles.lock().scopes.entry(scope.no).or_default() += 1;
            problem_of(found)
        })?;
        let asks_us = self.of_term(term, |held| held.hooked.contains(&scope.no)).unwrap_or(false);
        let against = against(enrolled.as_ref().map(|enrolled| &enrolled.shape), asks_us);
        let messages = match hub.filter(|hub| !troubles.lock().hubs.contains(&hub.no)) {
            Some(hub) => self.messages(term, &hub, &device, troubles).await,
            None => None,
        };
        let lacks_policy = enrolled.is_some_and(|enrolled| enrolled.shape.lacks_policy);
        Ok(Read { device, against, messages, lacks_policy })
    }

    /// Messages that wait for a device on its hub. Whoever plans can do without.
    async fn messages(
        &self,
        term: u64,
        hub: &Hub,
        device: &DeviceId,
        troubles: &Mutex<Troubles>,
    ) -> Option<u64> {
        let (operation, rate) = ("get identity", (Place::Hub(hub.no), self.quotas.of_hub(hub)));
        // Reports are left their part.
        let now_ms = self.clock.now_ms();
        self.of_term(term, |held| held.budgets.spare(rate, HUB_OPERATIONS, now_ms).ok())??;
        self.take_leave(term, &[rate], HUB_OPERATIONS, hub.name.as_str(), operation).ok()?;
        match timeout(HUB_WITHIN, self.authority.messages(&hub.name, device)).await {
            Ok(Ok(messages)) => {
                self.metrics.called(operation, "ok");
                messages
            }
            // A hub's credential may be left out.
            Ok(Err(_)) | Err(_) => {
                troubles.lock().hubs.insert(hub.no);
                None
            }
        }
    }
}

/// What stands against it by an enrollment of its own, where it has one.
fn against(shape: Option<&Shape>, asks_us: bool) -> Option<Against> {
    match shape {
        // The hook is offered no other hub then (DPS, custom allocation).
        Some(shape) if shape.keeps_hub => Some(Against::KeepsHub),
        Some(shape) if shape.asks_webhook && !asks_us => Some(Against::OtherWebhook),
        None if !asks_us => Some(Against::OfGroup),
        _ => None,
    }
}

fn problem_of(found: Found) -> String {
    match found.finding {
        Finding::NotVerified { problem, .. } => problem,
        _ => "the leadership changed".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_keeps_a_device_is_told_by_its_enrollment_and_by_whether_our_hook_is_asked() {
        let plain = Shape::default();
        let kept = Shape { keeps_hub: true, asks_webhook: true, ..Shape::default() };
        let webhook = Shape { asks_webhook: true, ..Shape::default() };
        for (shape, alone, with_hook) in [
            (Some(&plain), None, None),
            (Some(&kept), Some(Against::KeepsHub), Some(Against::KeepsHub)),
            (Some(&webhook), Some(Against::OtherWebhook), None),
            (None, Some(Against::OfGroup), None),
        ] {
            assert_eq!((against(shape, false), against(shape, true)), (alone, with_hook));
        }
    }
}
