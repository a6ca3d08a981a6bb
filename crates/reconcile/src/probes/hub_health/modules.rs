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

const SELECT: &str = "SELECT deviceId FROM devices.modules";
/// An answer serves any member for this long.
const TTL: Duration = Duration::from_secs(60);
/// In a slow move, it serves up to 100 members without modules for this long.
const SLOW_TTL: Duration = Duration::from_mins(5);
/// Maximum answers for one hub. Each scope and migration can need its own.
const ANSWERS_MAX: usize = 16;
/// A device can have 50 modules.
const PAGES_MAX: u32 = 64;

#[derive(Default)]
pub(super) struct ModuleQueries {
    /// A query holds its hub's lock, so that concurrent checks share it.
    hubs: parking_lot::Mutex<BTreeMap<HubNo, Arc<Mutex<HubModules>>>>,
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
    owners: BTreeSet<String>,
    /// Monotonic time.
    read_at: Duration,
    revision: Revision,
    uses: usize,
}

impl ModuleQueries {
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
        if let Some(has_modules) =
            modules.answers.iter_mut().find_map(|answer| answer.serve(device, since, now))
        {
            return Ok(has_modules);
        }
        if let Some((error, retry_at)) = &modules.failure
            && now < *retry_at
        {
            return Err(error.clone());
        }
        let answer = modules.query(term, hub, device, next).await.inspect_err(|error| {
            modules.failure = Some((error.clone(), term.clock.monotonic() + error.retry_after));
        })?;
        let has_modules = answer.owners.contains(device.as_str());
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
            |asked, rows| Answer { asked, owners: BTreeSet::from_iter(rows), read_at, revision, uses: 1 };
        if !self.has_many {
            let page = term.azure.query(hub, SELECT, Priority::Urgent, owner).page_at(None).await?;
            self.has_many = page.next.is_some();
            if !self.has_many {
                return Ok(answer(None, page.rows));
            }
        }
        let mut asked = next();
        asked.retain(|other| other != device);
        asked.insert(0, device.clone());
        let (text, count) = query_of_devices(SELECT, &asked);
        let pages = term.azure.query(hub, &text, Priority::Urgent, owner).at_most_pages(PAGES_MAX);
        Ok(answer(Some(asked.into_iter().take(count).collect()), pages.all_rows().await?))
    }
}

impl Answer {
    /// Returns `None` if the answer is too old, or does not cover the device.
    fn serve(&mut self, device: &DeviceId, since: Revision, now: Duration) -> Option<bool> {
        let has_modules = self.owners.contains(device.as_str());
        let ttl = if has_modules || self.uses >= QUERY_DEVICES_MAX { TTL } else { SLOW_TTL };
        let is_covered = self.asked.as_ref().is_none_or(|asked| asked.contains(device));
        if !is_covered || self.revision < since || now >= self.read_at + ttl {
            return None;
        }
        self.uses += 1;
        Some(has_modules)
    }
}

fn owner(row: &Value) -> Option<String> {
    Some(row["deviceId"].as_str()?.to_owned())
}
