//! Finds and enables the identities that a disconnect has left disabled.
//!
//! That happens if a leader dies during a wait, a release fails, a write lands after its call has timed out, or a
//! backup is restored. Each hub has its own task, so a hub that is down delays no other.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_azure::hub::MOVE_MARKER;
use berth_core::disconnect::Disconnect;
use berth_core::migration::Migration;
use berth_core::reconcile::{Drift, DriftClass, DriftSide, VerifyTrigger};
use berth_core::{DeviceId, Hub, HubNo, PlaceState, Status, Timestamp};
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::CHECK_INTERVAL;
use super::registry::Identities;
use crate::leader::while_leading;
use crate::outcome::{FailureCause, QueryResult};
use crate::reconciler::{Reconciler, directory_side};
use crate::state::drifts::DriftAspect;
use crate::verify::device::DeviceQuery;

const SEARCH_INTERVAL: Duration = Duration::from_secs(60);
/// A term that begins within this time of a restore searches all hubs. The previous leader may not have finished.
const RESTORE_RECENT_SECONDS: u64 = 3_600;
/// The time for which that search is repeated. Queries lag, and a marker can move with its device.
const RESTORE_WATCH: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Maximum pages of one search.
const PAGES_MAX: usize = 100;
/// Time that a shutdown waits for releases. The next leader does the rest.
const SHUTDOWN_WAIT_MAX: Duration = Duration::from_secs(5);

impl Reconciler {
    /// Releases identities while this node is the leader. Never returns.
    pub fn watch_disconnects(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while_leading(&self.raft, &self.directory, |term| self.start_hub_tasks(term)).await;
        })
    }

    /// Ends all waits, and gives their releases a moment to finish.
    pub async fn release_before_shutdown(&self) {
        self.with_current_term(|state| state.disconnects.is_stopping = true);
        let deadline = Instant::now() + SHUTDOWN_WAIT_MAX;
        while self.disabled_devices() > 0 && Instant::now() < deadline {
            sleep(CHECK_INTERVAL).await;
        }
    }

    pub(crate) fn disabled_devices(&self) -> u64 {
        self.with_current_term(|state| state.disconnects.disabled() as u64).unwrap_or_default()
    }

    /// Returns each hub at which devices may stay disabled, with the cause. A follower knows none.
    pub fn disconnect_problems(&self) -> Vec<(HubNo, String)> {
        let problems = self.with_current_term(|state| {
            let problems = state.disconnects.hubs.iter().filter_map(|(no, hub)| {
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
        });
        problems.unwrap_or_default()
    }

    async fn start_hub_tasks(&self, term: u64) {
        let (mut tasks, mut served) = (JoinSet::new(), BTreeSet::new());
        // The restore epoch is the Unix time of the restore.
        let restored_at = self.directory.newest().cluster().map_or(0, |cluster| cluster.restore_epoch);
        let mut is_restored = self.clock.now_ms() / 1_000 < u64::from(restored_at) + RESTORE_RECENT_SECONDS;
        loop {
            if self.directory.azure_hold().is_some() {
                is_restored = true;
            } else if is_restored {
                is_restored = false;
                self.watch_all_hubs(term);
            }
            let mut hubs = self.hubs_with_trials();
            self.with_term(term, |state| hubs.extend(state.disconnects.hubs.keys()));
            for hub in hubs.into_iter().filter(|hub| served.insert(*hub)) {
                tasks.spawn(self.clone().tend_hub(term, hub));
            }
            self.clock.idle(CHECK_INTERVAL).await;
        }
    }

    /// Starts a search of every hub. A backup lacks the disconnects that began after it, so any hub may have markers.
    fn watch_all_hubs(&self, term: u64) {
        let snapshot = self.directory.newest();
        if !snapshot.topology().has_dps() {
            return;
        }
        let until = self.clock.monotonic() + RESTORE_WATCH;
        self.with_term(term, |state| {
            snapshot.topology().hubs().for_each(|hub| state.disconnects.hub(hub.no).watched_until = until);
        });
    }

    /// Returns true if a device has arrived disabled at the hub, or a migration may have disabled one there.
    fn needs_watching(&self, term: u64, no: HubNo) -> bool {
        let now = Timestamp(self.clock.now_ms());
        let has_disabled =
            self.with_term(term, |state| !state.disconnects.hub(no).arrived_disabled.is_empty());
        has_disabled == Some(true) || self.hubs_of(|migration| migration.may_have_disabled(now)).contains(&no)
    }

    fn hubs_with_trials(&self) -> BTreeSet<HubNo> {
        self.hubs_of(|migration| migration.head.trial.is_some())
    }

    fn hubs_of(&self, filter: impl Fn(&Migration) -> bool) -> BTreeSet<HubNo> {
        let snapshot = self.directory.newest();
        let waves = snapshot
            .migrations()
            .iter()
            .filter(|migration| filter(migration))
            .flat_map(|migration| &migration.waves);
        waves.flat_map(|wave| wave.pairs.keys()).flat_map(|(source, target)| [*source, *target]).collect()
    }

    /// Every term searches the hub once, even long after its migrations have ended: the cluster may have been down since.
    async fn tend_hub(self, term: u64, no: HubNo) {
        let mut searched: Option<Duration> = None;
        loop {
            self.clock.idle(self.fence.remaining_delay(term).unwrap_or_default().max(CHECK_INTERVAL)).await;
            let hub = self.directory.newest().topology().hub(no).cloned();
            let Some(hub) = hub else {
                self.with_term(term, |state| state.disconnects.hubs.remove(&no));
                continue;
            };
            let now = self.clock.monotonic();
            let is_restored =
                self.with_term(term, |state| now < state.disconnects.hub(no).watched_until) == Some(true);
            // A hub that is offline in the backup may have been opened since.
            let is_searchable = hub.state != PlaceState::Offline || is_restored;
            let is_watched = || is_restored || self.needs_watching(term, no);
            let is_due =
                is_searchable && searched.is_none_or(|at| now >= at + SEARCH_INTERVAL && is_watched());
            let mut search = Ok(());
            if is_due {
                search = self.search_markers(term, &hub).await;
                // Hub credentials are optional for a cluster that has never used the disconnect nudge.
                let lacks_access = matches!(&search, Err(error) if error.cause == FailureCause::NoHubAccess);
                if lacks_access && !is_restored && !self.hubs_with_trials().contains(&no) {
                    search = Ok(());
                }
                searched = search.is_ok().then_some(now);
            }
            let result =
                self.release_marked(term, &hub).await.and(self.finish_trials(term, &hub).await).and(search);
            let failure = result.err();
            let delay = if failure.is_some() { RETRY_DELAY } else { Duration::ZERO };
            self.with_term(term, |state| state.disconnects.hub(no).failure = failure);
            self.clock.idle(delay).await;
        }
    }

    async fn search_markers(&self, term: u64, hub: &Hub) -> QueryResult<()> {
        let (condition, mut cursor) = (format!("statusReason = '{MOVE_MARKER}'"), None);
        for _ in 0..PAGES_MAX {
            let page = self.query_devices(term, hub, &condition, cursor.as_ref()).await?;
            self.with_term(term, |state| {
                page.rows.iter().for_each(|device| state.disconnects.add_marked(hub.no, device))
            });
            cursor = page.next;
            if cursor.is_none() {
                break;
            }
        }
        let arrived = self.with_term(term, |state| state.disconnects.hub(hub.no).arrived_disabled.clone());
        for device in arrived.unwrap_or_default() {
            let (_, lacks_reason) = self.read_arrival(term, hub, &device).await?;
            if !lacks_reason {
                self.with_term(term, |state| state.disconnects.hub(hub.no).arrived_disabled.remove(&device));
            }
        }
        Ok(())
    }

    /// Reads each identity before it writes, because a query can be out of date. A refused write does not stop the others.
    async fn release_marked(&self, term: u64, hub: &Hub) -> QueryResult<()> {
        let devices = self.with_term(term, |state| state.disconnects.hub(hub.no).marked.clone());
        let mut failure = None;
        for device in devices.unwrap_or_default() {
            match self.release(term, hub, &device).await {
                Ok(true) => {
                    _ = self.with_term(term, |state| state.disconnects.hub(hub.no).marked.remove(&device))
                }
                Ok(false) => {}
                Err(error) if error.cause == FailureCause::Unavailable => return Err(error),
                Err(error) => failure = Some(error),
            }
        }
        failure.map_or(Ok(()), Err)
    }

    /// Returns true if the identity no longer has the marker.
    async fn release(&self, term: u64, hub: &Hub, device: &DeviceId) -> QueryResult<bool> {
        // Spend no read unless a write can follow. The sweep that ends a hold needs the same budget.
        self.fence.permit(term)?;
        let (mut machine, mut identities) =
            (Disconnect::release(), Identities::new(self, term, device, hub, hub)?);
        while let Some(step) = machine.step() {
            machine.observe(identities.perform(step).await?);
        }
        if machine.left_disabled.is_some() {
            self.list_disabled(term, device);
            self.verify_identity(device).await;
        }
        Ok(machine.unreleased.is_empty())
    }

    /// Verifies a device at the hub that DPS names, and stores its status. If that fails, the next sweep does it.
    pub(crate) async fn verify_identity(&self, device: &DeviceId) {
        if let Ok(Some(mapping)) = self.mapping(device) {
            self.verify_now(VerifyTrigger::Revocation, device, mapping.epoch).await;
        }
    }

    /// Notes that a member may have taken the marker to `hub`. The searches cover only the hubs of its migration.
    pub(crate) fn follow_marker(&self, query: &DeviceQuery, hub: HubNo) {
        let Some(member) = query.mapping.member else { return };
        let Some(migration) = query.snapshot.migrations().get(member.migration) else { return };
        let is_third_hub = hub != member.source && hub != member.target;
        if is_third_hub && migration.may_have_disabled(Timestamp(self.clock.now_ms())) {
            self.with_term(query.term, |state| state.disconnects.add_marked(hub, &query.device));
        }
    }

    /// Lists a device that someone else has disabled during its disconnect, until its mapping shows that.
    pub(super) fn list_disabled(&self, term: u64, device: &DeviceId) {
        let Ok(Some(mapping)) = self.mapping(device) else { return };
        let (ours, status) = (directory_side(&self.directory.newest(), &mapping), Some(Status::Disabled));
        if ours.status != status {
            let drift = Drift { class: DriftClass::Disabled, ours, theirs: DriftSide { hub: None, status } };
            self.record_drift(term, device, DriftAspect::Main, &drift, mapping.scope);
        }
    }
}
