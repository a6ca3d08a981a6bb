//! Finds out whether a member has modules. The registry allows too few calls for that, so members share a hub's queries.
//!
//! One page of all modules serves every member of most hubs. At a hub with more, one query covers 100 members.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use berth_core::migration::Migration;
use berth_core::{DeviceId, Hub, HubNo, Revision};
use serde_json::Value;
use tokio::sync::Mutex;

use crate::azure::gate::Priority;
use crate::azure::id_list::{QUERY_DEVICES_MAX, query_of_devices};
use crate::outcome::{QueryError, QueryResult};
use crate::term::Term;

/// The query for all modules of a hub.
pub const MODULES_QUERY: &str = "SELECT deviceId, moduleId FROM devices.modules";
/// An answer serves any member for this long.
const TTL: Duration = Duration::from_secs(60);
/// In a slow move, it serves up to 100 members without modules for this long.
const SLOW_TTL: Duration = Duration::from_mins(5);
/// Maximum answers for one hub. Each scope and migration can need its own.
const ANSWERS_MAX: usize = 16;
/// A device can have 50 modules.
const PAGES_MAX: u32 = 64;
/// Maximum devices whose module IDs are kept for a migration's status.
const NAMED_MAX: usize = 10_000;

/// The module IDs of each device.
pub type DeviceModules = BTreeMap<String, BTreeSet<String>>;

#[derive(Default)]
pub(super) struct ModuleQueries {
    /// A query holds its hub's lock, so that concurrent checks share it.
    hubs: parking_lot::Mutex<BTreeMap<HubNo, Arc<Mutex<HubModules>>>>,
    /// The members that a check has found to have modules.
    named: parking_lot::Mutex<DeviceModules>,
}

#[derive(Default)]
struct HubModules {
    /// The newest first.
    answers: VecDeque<Answer>,
    /// The hub has more than one page of modules.
    has_many: bool,
    /// The last failure, with the monotonic time of the next attempt.
    failure: Option<(QueryError, Duration)>,
}

struct Answer {
    /// `None` stands for all devices.
    asked: Option<BTreeSet<DeviceId>>,
    owners: DeviceModules,
    /// Monotonic time.
    read_at: Duration,
    revision: Revision,
    uses: usize,
}

impl ModuleQueries {
    pub(super) fn ids_of(&self, device: &DeviceId) -> BTreeSet<String> {
        self.named.lock().get(device.as_str()).cloned().unwrap_or_default()
    }

    /// Keeps the module IDs of a member. Returns true if it has any.
    fn note(&self, device: &DeviceId, answer: &Answer) -> bool {
        let Some(ids) = answer.owners.get(device.as_str()) else { return false };
        let mut named = self.named.lock();
        if named.len() >= NAMED_MAX {
            named.pop_last();
        }
        named.insert(device.to_string(), ids.clone());
        true
    }

    pub(super) async fn has_modules(
        &self,
        term: &Term,
        hub: &Hub,
        migration: &Migration,
        device: &DeviceId,
        next: impl FnOnce() -> Vec<DeviceId>,
    ) -> QueryResult<bool> {
        let modules = Arc::clone(self.hubs.lock().entry(hub.no).or_default());
        let mut modules = modules.lock().await;
        let now = term.clock.monotonic();
        // An operator may have created or deleted modules before a start, a wave or a rollback.
        let since = migration.last_revision();
        if let Some(answer) = modules.answers.iter_mut().find(|answer| answer.serves(device, since, now)) {
            answer.uses += 1;
            return Ok(self.note(device, answer));
        }
        if let Some((error, retry_at)) = &modules.failure
            && now < *retry_at
        {
            return Err(error.clone());
        }
        let answer = modules.query(term, hub, device, next).await.inspect_err(|error| {
            modules.failure = Some((error.clone(), term.clock.monotonic() + error.retry_after));
        })?;
        let has_modules = self.note(device, &answer);
        modules.answers.push_front(answer);
        modules.answers.truncate(ANSWERS_MAX);
        Ok(has_modules)
    }
}

impl HubModules {
    async fn query(
        &mut self,
        term: &Term,
        hub: &Hub,
        device: &DeviceId,
        next: impl FnOnce() -> Vec<DeviceId>,
    ) -> QueryResult<Answer> {
        let revision = term.directory.newest().revision();
        let read_at = term.clock.monotonic();
        let answer =
            |asked, rows: Vec<Value>| Answer { asked, owners: modules_in(&rows), read_at, revision, uses: 1 };
        if !self.has_many {
            let page = term
                .azure
                .query(hub, MODULES_QUERY, Priority::Urgent, |row| Some(row.clone()))
                .page_at(None)
                .await?;
            self.has_many = page.next.is_some();
            if !self.has_many {
                return Ok(answer(None, page.rows));
            }
        }
        let mut asked = next();
        asked.retain(|other| other != device);
        asked.insert(0, device.clone());
        let (text, count) = query_of_devices(MODULES_QUERY, &asked);
        let pages =
            term.azure.query(hub, &text, Priority::Urgent, |row| Some(row.clone())).at_most_pages(PAGES_MAX);
        Ok(answer(Some(asked.into_iter().take(count).collect()), pages.all_rows().await?))
    }
}

impl Answer {
    /// Returns false if the answer is too old, or does not cover the device.
    fn serves(&self, device: &DeviceId, since: Revision, now: Duration) -> bool {
        let has_modules = self.owners.contains_key(device.as_str());
        let ttl = if has_modules || self.uses >= QUERY_DEVICES_MAX { TTL } else { SLOW_TTL };
        let is_covered = self.asked.as_ref().is_none_or(|asked| asked.contains(device));
        is_covered && self.revision >= since && now < self.read_at + ttl
    }
}

/// Groups the rows of [`MODULES_QUERY`] by device.
pub fn modules_in(rows: &[Value]) -> DeviceModules {
    let mut modules = DeviceModules::new();
    for (device, row) in rows.iter().filter_map(|row| Some((row["deviceId"].as_str()?, row))) {
        modules.entry(device.to_owned()).or_default().extend(row["moduleId"].as_str().map(str::to_owned));
    }
    modules
}
