//! Enables an old identity that Berth has disabled, once its member works again.
//!
//! An app can disable a device for a minute, and a repair can delete its identity. A later evacuation back to the old hub
//! would then lock that device out, because DPS keeps the status of an identity that it has not moved.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use berth_azure::hub::{DeviceStatus, Identity};
use berth_core::migration::LostSource;
use berth_core::{DeviceId, Epoch, Hub, Mapping, MigrationNo, Origin, Status};
use berth_reconcile::{Leader, Priority, QueryResult, revocation_reason};
use berth_store::machine::Snapshot;

use super::old_identity::{DELETED, DISABLED, has_disabled_enrollment, has_returned};

/// A search finds what an earlier leader has disabled, and repeats a failed attempt.
const SEARCH_INTERVAL: Duration = Duration::from_hours(1);
/// A new leader starts without budget, so its first search at a small hub fails.
const SEARCH_RETRY: Duration = Duration::from_secs(30);
const PAGES_MAX: usize = 100;

#[derive(Default)]
pub(super) struct Reopenings {
    candidates: BTreeSet<DeviceId>,
    /// Monotonic time.
    search_due: Duration,
    /// See [`evacuation_to`].
    evacuation: Option<MigrationNo>,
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
        let evacuation = evacuation_to(&leader.term.directory.newest(), hub);
        let must_search = clock.monotonic() >= self.search_due || evacuation != self.evacuation;
        self.evacuation = evacuation;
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
            if !error.is_from_azure && error.cause.is_temporary() {
                self.search_due = clock.monotonic() + SEARCH_RETRY;
            }
        }
        let mut awaited = BTreeSet::new();
        while clock.monotonic() < deadline
            && leader.term.azure.write_delay().is_none()
            && let Some(device) = self.candidates.pop_first()
        {
            if closed.contains_key(&device) {
                continue;
            }
            match reopen(leader, hub, &device).await {
                Ok(Attempt::Done) => {}
                Ok(Attempt::AwaitsArrival) => _ = awaited.insert(device),
                Err(error) => {
                    tracing::debug!(%device, problem = error.problem, "cannot enable an old identity")
                }
            }
            tokio::task::coop::consume_budget().await;
        }
        self.candidates.append(&mut awaited);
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

/// Returns the newest evacuation that sends the devices of another lost hub to `hub`.
fn evacuation_to(snapshot: &Snapshot, hub: &Hub) -> Option<MigrationNo> {
    let sources = snapshot.migrations().lost_sources(snapshot.topology());
    let is_inbound = |source: &&LostSource<'_>| {
        !source.migration.head.phase.is_undone()
            && source.migration.hub_pairs().any(|(_, target)| target == hub.no)
    };
    sources.iter().rfind(is_inbound).map(|source| source.migration.head.no)
}

enum Attempt {
    Done,
    AwaitsArrival,
}

async fn reopen(leader: &Leader, lost: &Hub, device: &DeviceId) -> QueryResult<Attempt> {
    let snapshot = leader.term.directory.newest();
    // A mapping that was removed and added again has another origin, and may be that of another device.
    let is_moved =
        |mapping: &Mapping| mapping.status == Status::Assigned && mapping.origin == Origin::Migrated;
    let Some(mapping) = leader.term.mapping(device)?.filter(is_moved) else { return Ok(Attempt::Done) };
    let Some(hub) = mapping.hub.and_then(|no| snapshot.topology().hub(no)).cloned() else {
        return Ok(Attempt::Done);
    };
    let is_evacuated_back = hub.no == lost.no && evacuation_to(&snapshot, lost).is_some();
    if snapshot.counted_unreachable_by(device.as_str(), &mapping).is_some() {
        return Ok(if is_evacuated_back { Attempt::AwaitsArrival } else { Attempt::Done });
    }
    drop(snapshot);
    let azure = &leader.term.azure;
    if is_evacuated_back {
        // DPS has admitted the device, and has given the old identity the keys of its enrollment.
        if has_returned(leader, lost, device, Some(&mapping), Priority::Urgent).await? {
            enable(leader, lost, device, &mapping, |_| true).await?;
        }
    } else if hub.no != lost.no
        && let Some(current) = azure.identity_with_keys(&hub, device, Priority::Spare).await?
        && current.is_enabled()
        && current.is_complete()
    {
        // A spare unit can take over the ID of a stolen one, whose keys the old identity still has.
        enable(leader, lost, device, &mapping, |old| old.credentials() == current.credentials()).await?;
    }
    Ok(Attempt::Done)
}

/// Enables the identity at the `lost` hub, if Berth has disabled it and the device is not revoked.
async fn enable(
    leader: &Leader,
    lost: &Hub,
    device: &DeviceId,
    mapping: &Mapping,
    is_wanted: impl Fn(&Identity) -> bool,
) -> QueryResult<()> {
    let azure = &leader.term.azure;
    if has_disabled_enrollment(leader, device, mapping).await? {
        return Ok(());
    }
    let Some(old) = azure.identity_with_keys(lost, device, Priority::Spare).await? else { return Ok(()) };
    let is_own = old.status_reason.as_ref().is_some_and(|reason| own_reasons().contains(reason));
    let is_unchanged = leader.term.mapping(device)?.is_some_and(|now| now.epoch == mapping.epoch);
    if is_own && is_unchanged && old.is_complete() && is_wanted(&old) {
        let enabled = Identity { status: Some(DeviceStatus::Enabled), status_reason: None, ..old };
        azure.put_identity(lost, &enabled).await?;
    }
    Ok(())
}
