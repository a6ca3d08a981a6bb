//! Enables an old identity that Berth has disabled, once its member works again at its new hub with the same keys.
//!
//! An app can disable a device for a minute, and a repair can delete its identity. A later evacuation back to the old hub
//! would then lock that device out, because DPS keeps the status of an identity that it has not moved.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use berth_azure::hub::{DeviceStatus, Identity};
use berth_core::{DeviceId, Epoch, Hub, Origin, Status};
use berth_reconcile::{Leader, Priority, QueryResult, revocation_reason};

use super::old_identity::{DELETED, DISABLED, has_disabled_enrollment};

/// A search finds what an earlier leader has disabled, and repeats a failed attempt.
const SEARCH_INTERVAL: Duration = Duration::from_hours(1);
const PAGES_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Reopenings {
    candidates: BTreeSet<DeviceId>,
    /// Monotonic time.
    search_due: Duration,
}

impl Reopenings {
    /// Adds members that no longer count as closed.
    pub(super) fn extend(&mut self, devices: impl Iterator<Item = DeviceId>) {
        self.candidates.extend(devices);
    }

    /// Works on the lost `hub` until the monotonic `deadline`. It skips the members that are still `closed`.
    pub(super) async fn run(
        &mut self,
        leader: &Leader,
        hub: &Hub,
        closed: &HashMap<DeviceId, Epoch>,
        deadline: Duration,
    ) {
        let clock = &leader.term.clock;
        let must_search = clock.monotonic() >= self.search_due;
        if !must_search && self.candidates.is_empty() {
            return;
        }
        if must_search {
            self.search_due = clock.monotonic() + SEARCH_INTERVAL;
        }
        leader.health.probe_if_due(hub).await;
        if leader.health.responds(hub.no) != Some(true) {
            return;
        }
        if must_search && let Err(error) = self.search(leader, hub).await {
            tracing::debug!(hub = %hub.name, problem = error.problem, "cannot search for disabled old identities");
        }
        while clock.monotonic() < deadline
            && leader.term.azure.write_delay().is_none()
            && let Some(device) = self.candidates.pop_first()
        {
            if !closed.contains_key(&device)
                && let Err(error) = reopen(leader, hub, &device).await
            {
                tracing::debug!(%device, problem = error.problem, "cannot enable an old identity");
            }
        }
    }

    async fn search(&mut self, leader: &Leader, hub: &Hub) -> QueryResult<()> {
        let [disabled, deleted] = own_reasons();
        let text = format!("SELECT deviceId FROM devices WHERE statusReason IN ['{disabled}', '{deleted}']");
        let parse = |row: &serde_json::Value| DeviceId::parse(row["deviceId"].as_str()?).ok();
        let mut pages = leader.term.azure.query(hub, &text, Priority::Spare, parse);
        for _ in 0..PAGES_MAX {
            let Some(page) = pages.next().await? else { break };
            self.candidates.extend(page.rows);
        }
        Ok(())
    }
}

fn own_reasons() -> [String; 2] {
    [DISABLED, DELETED].map(revocation_reason)
}

async fn reopen(leader: &Leader, lost: &Hub, device: &DeviceId) -> QueryResult<()> {
    let azure = &leader.term.azure;
    let snapshot = leader.term.directory.newest();
    let Some(mapping) = leader.term.mapping(device)? else { return Ok(()) };
    // A mapping that was removed and added again has another origin, and may be that of another device.
    let has_arrived = mapping.status == Status::Assigned
        && mapping.origin == Origin::Migrated
        && snapshot.counted_unreachable_by(device.as_str(), &mapping).is_none();
    let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no)).cloned();
    drop(snapshot);
    let Some(hub) = hub.filter(|hub| has_arrived && hub.no != lost.no) else { return Ok(()) };
    let Some(current) = azure.identity_with_keys(&hub, device, Priority::Spare).await? else { return Ok(()) };
    if !current.is_enabled() || has_disabled_enrollment(leader, device, &mapping).await? {
        return Ok(());
    }
    let Some(old) = azure.identity_with_keys(lost, device, Priority::Spare).await? else { return Ok(()) };
    let is_own = old.status_reason.as_ref().is_some_and(|reason| own_reasons().contains(reason));
    // A spare unit can take over the ID of a stolen one, whose keys the old identity still has.
    let has_same_keys =
        old.is_complete() && current.is_complete() && old.credentials() == current.credentials();
    let is_unchanged = leader.term.mapping(device)?.is_some_and(|now| now.epoch == mapping.epoch);
    if is_own && has_same_keys && is_unchanged {
        let enabled = Identity { status: Some(DeviceStatus::Enabled), status_reason: None, ..old };
        azure.put_identity(lost, &enabled).await?;
    }
    Ok(())
}
