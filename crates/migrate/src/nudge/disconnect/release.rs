//! Finds and enables the identities that a disconnect has left disabled.
//!
//! That happens if a leader dies during a wait, a release fails, a write lands after its call has timed out, or a
//! backup is restored. Each hub has its own task, so a hub that is down delays no other.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_azure::hub::MOVE_MARKER;
use berth_core::disconnect::Disconnect;
use berth_core::migration::Migration;
use berth_core::reconcile::{Drift, DriftClass, DriftSide};
use berth_core::{DeviceId, Hub, HubNo, PlaceState, Status, Timestamp};
use berth_edge::tasks::{Task, Tasks};
use berth_reconcile::{DriftAspect, FailureCause, Priority, QueryResult, directory_side};
use tokio::time::{Instant, sleep};

use super::registry::IdentityPair;
use super::{CHECK_INTERVAL, Disconnects};

const SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// A term that begins within this time of a restore searches all hubs. The previous leader may not have finished.
const RESTORE_RECENT_SECONDS: u64 = 3_600;
/// The time for which that search is repeated. Queries lag, and a marker can move with its device.
const RESTORE_SEARCH_TIME: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum pages of one search.
const PAGES_MAX: usize = 100;
/// Time that a shutdown waits for releases. The next leader does the rest.
const SHUTDOWN_WAIT_MAX: Duration = Duration::from_secs(5);

impl Disconnects {
    /// Ends all waits, and gives their releases a moment to finish.
    pub async fn release_before_shutdown(&self) {
        self.state.lock().is_stopping = true;
        let deadline = Instant::now() + SHUTDOWN_WAIT_MAX;
        while self.term.is_current() && self.term.azure.markers.count() > 0 && Instant::now() < deadline {
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Returns each hub at which devices may stay disabled, with the cause.
    pub fn problems(&self) -> Vec<(HubNo, String)> {
        let state = self.state.lock();
        let problems = state.hubs.iter().filter_map(|(no, hub)| {
            let problem = match (hub.arrived_disabled.first(), &hub.failure) {
                (Some(first), _) => {
                    format!("{} arrived disabled, such as `{first}`", hub.arrived_disabled.len())
                }
                (None, failure) => {
                    format!("the leader cannot find or enable them: {}", failure.as_ref()?.problem)
                }
            };
            Some((*no, problem))
        });
        problems.collect()
    }

    /// Starts the task of each hub that may have markers.
    pub async fn release_abandoned(&self) -> ! {
        let mut tasks = Tasks::new(self.term.raft.panics());
        let mut served = BTreeSet::new();
        // The restore epoch is the Unix time of the restore.
        let restored_at = self.term.directory.newest().cluster().map_or(0, |cluster| cluster.restore_epoch);
        let mut is_restored =
            self.term.clock.now_ms() / 1_000 < u64::from(restored_at) + RESTORE_RECENT_SECONDS;
        loop {
            if self.term.directory.azure_hold().is_some() {
                is_restored = true;
            } else if is_restored {
                is_restored = false;
                self.search_all_hubs();
            }
            let mut hubs = self.hubs_with_trials();
            hubs.extend(self.state.lock().hubs.keys());
            hubs.extend(self.term.azure.markers.hubs());
            for hub in hubs.into_iter().filter(|hub| served.insert(*hub)) {
                tasks.spawn(
                    "hub-disconnects",
                    Task::restartable(self.clone(), move |this| this.tend_hub(hub)),
                );
            }
            self.term.clock.idle(CHECK_INTERVAL).await;
        }
    }

    /// Starts a search of every hub. A backup lacks the disconnects that began after it, so any hub may have markers.
    fn search_all_hubs(&self) {
        let snapshot = self.term.directory.newest();
        if !snapshot.topology().has_dps() {
            return;
        }
        let until = self.term.clock.monotonic() + RESTORE_SEARCH_TIME;
        for hub in snapshot.topology().hubs() {
            self.hub(hub.no).searched_until = until;
        }
    }

    /// Returns true if a device has arrived disabled at the hub, or a migration may have disabled one there.
    fn needs_searches(&self, no: HubNo) -> bool {
        let now = Timestamp(self.term.clock.now_ms());
        let has_disabled = !self.hub(no).arrived_disabled.is_empty();
        has_disabled || self.hubs_of(|migration| migration.may_have_disabled(now)).contains(&no)
    }

    fn hubs_with_trials(&self) -> BTreeSet<HubNo> {
        self.hubs_of(|migration| migration.head.trial.is_some())
    }

    fn hubs_of(&self, filter: impl Fn(&Migration) -> bool) -> BTreeSet<HubNo> {
        let snapshot = self.term.directory.newest();
        let migrations = snapshot.migrations().iter().filter(|migration| filter(migration));
        migrations
            .flat_map(|migration| migration.hub_pairs())
            .flat_map(|(source, target)| [source, target])
            .collect()
    }

    /// Every term searches the hub once, even long after its migrations have ended: the cluster may have been down since.
    async fn tend_hub(self, no: HubNo) {
        let mut searched: Option<Duration> = None;
        loop {
            self.term.clock.idle(self.term.azure.write_delay().unwrap_or_default().max(CHECK_INTERVAL)).await;
            let hub = self.term.directory.newest().topology().hub(no).cloned();
            let Some(hub) = hub else {
                self.state.lock().hubs.remove(&no);
                self.term.azure.markers.remove_hub(no);
                continue;
            };
            let now = self.term.clock.monotonic();
            let is_restored = now < self.hub(no).searched_until;
            // A hub that is offline in the backup may have been opened since.
            let is_searchable = hub.state != PlaceState::Offline || is_restored;
            let is_repeated = || is_restored || self.needs_searches(no);
            let is_due =
                is_searchable && searched.is_none_or(|at| now >= at + SEARCH_INTERVAL && is_repeated());
            let mut search = Ok(());
            if is_due {
                search = self.search_markers(&hub).await;
                // Hub credentials are optional for a cluster that has never used the disconnect nudge.
                let lacks_access = matches!(&search, Err(error) if error.cause.is_closed_hub());
                if lacks_access && !is_restored && !self.hubs_with_trials().contains(&no) {
                    search = Ok(());
                }
                searched = search.is_ok().then_some(now);
            }
            let result = self.release_marked(&hub).await.and(self.finish_trials(&hub).await).and(search);
            let failure = result.err();
            let delay = if failure.is_some() { RETRY_DELAY } else { Duration::ZERO };
            self.hub(no).failure = failure;
            self.term.clock.idle(delay).await;
        }
    }

    async fn search_markers(&self, hub: &Hub) -> QueryResult<()> {
        let mut pages = self.query_devices(hub, &format!("statusReason = '{MOVE_MARKER}'"), Priority::Urgent);
        for _ in 0..PAGES_MAX {
            let Some(page) = pages.next().await? else { break };
            page.rows.iter().for_each(|device| self.term.azure.markers.add(hub.no, device));
        }
        let arrived = self.hub(hub.no).arrived_disabled.clone();
        for device in arrived {
            let (_, lacks_reason) = self.read_arrival(hub, &device).await?;
            if !lacks_reason {
                self.hub(hub.no).arrived_disabled.remove(&device);
            }
        }
        Ok(())
    }

    /// Reads each identity before it writes, because a query can be out of date. A refused write does not stop the others.
    async fn release_marked(&self, hub: &Hub) -> QueryResult<()> {
        let mut failure = None;
        for device in self.term.azure.markers.abandoned_at(hub.no) {
            match self.release(hub, &device).await {
                Ok(true) => self.term.azure.markers.remove(hub.no, &device),
                Ok(false) => {}
                Err(error) if error.cause == FailureCause::Unavailable => return Err(error),
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Returns true if the identity no longer has the marker.
    async fn release(&self, hub: &Hub, device: &DeviceId) -> QueryResult<bool> {
        // Spend no read unless a write can follow. The sweep that ends a hold needs the same budget.
        self.term.azure.write_permit()?;
        let mut machine = Disconnect::release();
        let mut identities = IdentityPair::new(&self.term.azure, device, hub, hub);
        while let Some(step) = machine.step() {
            machine.observe(identities.perform(step).await?);
        }
        if machine.left_disabled.is_some() {
            self.list_disabled(device);
            self.verifier.verify_identity(device).await;
        }
        Ok(machine.unreleased.is_empty())
    }

    /// Lists a device that someone else has disabled during its disconnect, until its mapping shows that.
    pub(super) fn list_disabled(&self, device: &DeviceId) {
        let Ok(Some(mapping)) = self.term.mapping(device) else { return };
        let (ours, status) =
            (directory_side(&self.term.directory.newest(), &mapping), Some(Status::Disabled));
        if ours.status != status {
            let drift = Drift { class: DriftClass::Disabled, ours, theirs: DriftSide { hub: None, status } };
            self.term.drifts.record(device, DriftAspect::Main, &drift, mapping.scope);
        }
    }
}
