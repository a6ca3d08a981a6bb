//! Restores the twin of one device. The background task and the check of a returning member share this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_azure::hub::Identity;
use berth_core::hop::{Health, OldTwin};
use berth_core::member_check::{EnrollmentPolicy, Hindrance, TWIN_WAITS};
use berth_core::migration::{RESTORE_WITHIN_MS, TwinFate};
use berth_core::reconcile::{
    CLOCK_SKEW_MARGIN_MS, DPS_LAG_MS, ObservedIdentity, ObservedRegistration, VerifyTrigger,
};
use berth_core::{Command, DeviceId, Hub, HubNo, MarkTwins, MigrationAction, MigrationNo, MigrationStep};
use berth_reconcile::{
    DeviceQuery, EnrollmentRecord, EpochCache, FailureCause, GroupRow, HubRefusal, Leader, LeftTwin,
    Priority, QueryError, QueryResult, RegistrationRecord, TwinValues, TwinWrite, has_dps, left_twin,
    observe_identity, timestamp, twin_identity,
};
use parking_lot::Mutex;

use super::merge::Merge;
use super::new_identity::{close_new_identity, disable_mapping};
use super::old_identity::DELETED;
use crate::member::groups::{GroupSearch, Groups, agreed};

/// A reported property or an app can change the twin between its read and the write.
const WRITE_ATTEMPTS: usize = 3;
const GROUPS_AGE_MAX: Duration = Duration::from_secs(60);
const LISTING_TIME_MAX: Duration = Duration::from_secs(2);
/// The listings of the groups should show a new registration record after this time.
const LISTED_WITHIN_MS: u64 = 5 * 60_000;
const ABSENCE_MIN: Duration = Duration::from_millis(2 * DPS_LAG_MS);
const MISS_KEPT_MS: u64 = 3_600_000;

pub struct Restorer {
    leader: Arc<Leader>,
    groups: Arc<Groups>,
    /// The devices whose twins are being restored. A second merge could undo a deletion.
    busy: Mutex<BTreeSet<DeviceId>>,
    /// The hub that has lacked each device, although DPS has named it.
    missed: Mutex<EpochCache<DeviceId, HubNo>>,
}

struct Claim<'a>(&'a Restorer, &'a DeviceId);

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.0.busy.lock().remove(self.1);
    }
}

/// How DPS has set up the device's twin at its new hub.
struct Setup {
    resets_twin: bool,
    /// See [`Merge::initial`].
    initial: Option<Arc<TwinValues>>,
}

impl Restorer {
    pub fn new(leader: Arc<Leader>, groups: Arc<Groups>) -> Self {
        Self { leader, groups, busy: Mutex::default(), missed: Mutex::default() }
    }

    /// Restores any twin that a member has left at its destination. If it still waits, this also returns the reason.
    pub async fn before_return(
        &self,
        device: &DeviceId,
        destination: HubNo,
    ) -> QueryResult<(OldTwin, Option<Hindrance>)> {
        let snapshot = self.leader.term.directory.newest();
        let left = left_twin(&snapshot, device, destination).map_err(QueryError::temporary)?;
        drop(snapshot);
        let fate = match left {
            None => return Ok((OldTwin::Unprotected, None)),
            Some(left) if left.fate.is_open() => self.restore(device, destination).await,
            Some(left) => Ok(Some(left.fate)),
        };
        match fate {
            Ok(None | Some(TwinFate::Restored)) => Ok((OldTwin::Safe, None)),
            Ok(Some(_)) => Ok((OldTwin::Unprotected, None)),
            // A spent budget refills, and no operator needs to hear of it.
            Err(error) if !error.is_from_azure && error.cause != FailureCause::Permanent => Err(error),
            Err(error) => Ok((OldTwin::Waits, Some(TWIN_WAITS.because(&error.problem)))),
        }
    }

    /// Restores the twin from the lost `hub`, and stores its fate. Returns `None` if DPS has the device at no other hub.
    pub async fn restore(&self, device: &DeviceId, hub: HubNo) -> QueryResult<Option<TwinFate>> {
        if !self.busy.lock().insert(device.clone()) {
            return Err(QueryError::temporary("its twin is being restored"));
        }
        let _claim = Claim(self, device);
        let snapshot = self.leader.term.directory.newest();
        let left = left_twin(&snapshot, device, hub).map_err(QueryError::temporary)?;
        let (left, hub) =
            left.zip(snapshot.topology().hub(hub).cloned()).ok_or_else(QueryError::superseded)?;
        let mapping =
            snapshot.device(device).map_err(QueryError::temporary)?.ok_or_else(QueryError::superseded)?;
        if left.fate.is_open()
            && !(has_dps(&snapshot, device, &mapping) && self.leader.term.azure.has_credential(&hub))
        {
            return Ok(Some(TwinFate::NoAccess));
        }
        drop(snapshot);
        let fate = if left.fate.is_open() {
            let query = self.leader.ids.device_query(VerifyTrigger::Poll, device, mapping.epoch)?;
            self.copy(&query, &hub, &left).await.or_else(fate_of_refusal)?
        } else {
            Some(left.fate)
        };
        // An operator can still add the credential, or has yet to grant its right.
        if let Some(fate) =
            fate.filter(|fate| *fate != TwinFate::NoAccess && (*fate != left.fate || !fate.is_open()))
        {
            for no in left.undecided {
                self.mark(no, MarkTwins { hub: hub.no, fate, devices: vec![device.clone()] }).await?;
            }
        }
        Ok(fate)
    }

    pub async fn mark(&self, migration: MigrationNo, marks: MarkTwins) -> QueryResult<()> {
        let step = MigrationStep { migration, expected: None, action: MigrationAction::MarkTwins(marks) };
        // Only a migration that is being forgotten rejects the step.
        self.leader.term.propose("", Command::Migration(step)).await.map(drop)
    }

    async fn copy(&self, query: &DeviceQuery, lost: &Hub, left: &LeftTwin) -> QueryResult<Option<TwinFate>> {
        let (azure, device) = (&self.leader.term.azure, &query.device);
        self.check_up(lost)?;
        let old = azure.twin(lost, device, Priority::Spare).await?;
        let (status, changed_at) = match &old {
            Some(twin) => (twin_identity(twin), twin.status_update_time),
            None => match self.hidden_identity(query, lost, left).await? {
                Some(identity) => (observe_identity(&identity), identity.status_updated_time),
                None => return Ok(Some(TwinFate::Unneeded)),
            },
        };
        let Some((record, setup)) = self.read_dps(query).await? else {
            return self.fate_without_record(query, lost, left).await;
        };
        let topology = query.snapshot.topology();
        let Some(hub) = record.recorded_hub().and_then(|name| topology.resolve_hub(&name)) else {
            return Ok(None);
        };
        let created = record.created().unwrap_or_default();
        if hub.no == lost.no {
            // Without a mark, the device has never left, and may still do so.
            let is_replaced = record.has_replaced_twin() && created.0 + CLOCK_SKEW_MARGIN_MS >= left.since.0;
            let fate = if is_replaced { TwinFate::Overwritten } else { TwinFate::Unneeded };
            return Ok(left.has_left.then_some(fate));
        }
        if !azure.has_credential(hub) {
            return Ok(Some(TwinFate::NoAccess));
        }
        self.check_up(hub)?;
        // A later disabling is Berth's own, or an operator's clean-up. So is one after the device had registered elsewhere.
        let changed_at = timestamp(changed_at).unwrap_or_default();
        if status == ObservedIdentity::Disabled && changed_at < left.declared_at.min(created) {
            close_new_identity(&self.leader.term, query, [lost, hub], changed_at).await?;
        }
        let Some(old) = old else { return Ok(Some(TwinFate::Denied)) };
        let is_too_old = self.leader.term.clock.now_ms() > created.max(left.since).0 + RESTORE_WITHIN_MS;
        let old = TwinValues::of(&old);
        for _ in 0..WRITE_ATTEMPTS {
            // Any tool can disable the device during the outage. Unless the mapping shows that, the old hub would admit it.
            let Some(twin) = azure.twin(hub, device, Priority::Spare).await? else {
                self.leader.verifier.verify_now(VerifyTrigger::Revocation, device, query.mapping.epoch).await;
                return self.fate_without_twin(query, lost, hub).await;
            };
            if twin_identity(&twin) == ObservedIdentity::Disabled {
                disable_mapping(&self.leader.term, query, "its identity is disabled").await?;
            }
            let current = TwinValues::of(&twin);
            let (initial, since, is_partial) = (setup.initial.as_deref(), left.since, left.is_partial);
            let merged = Merge { old: &old, current: &current, initial, since, is_partial }.run();
            let done = if merged.has_conflict { TwinFate::Conflict } else { TwinFate::Restored };
            return Ok(Some(match () {
                () if merged.patch.is_empty() => done,
                () if setup.resets_twin => TwinFate::ResetByPolicy,
                () if is_too_old => TwinFate::TooOld,
                () => match azure.patch_twin(hub, &twin, merged.patch).await? {
                    TwinWrite::Written => done,
                    TwinWrite::Rejected => TwinFate::Rejected,
                    TwinWrite::Outdated => continue,
                },
            }));
        }
        Err(QueryError::permanent("its twin keeps changing"))
    }

    /// Returns the identity at the lost hub, which has shown no twin. A hub may hide the twin of a disabled identity.
    async fn hidden_identity(
        &self,
        query: &DeviceQuery,
        lost: &Hub,
        left: &LeftTwin,
    ) -> QueryResult<Option<Identity>> {
        let azure = &self.leader.term.azure;
        // If the hub was back in time, DPS has removed most old identities. Reading each would take a small registry hours.
        if !left.has_left {
            let record =
                azure.registration_record(&query.scope, &query.registration, Priority::Spare).await?;
            if record.is_none_or(|record| record.has_replaced_twin()) {
                return Ok(None);
            }
        }
        azure.identity_with_keys(lost, &query.device, Priority::Spare).await
    }

    /// Finds a device that was deleted at its new hub along with its record.
    async fn fate_without_record(
        &self,
        query: &DeviceQuery,
        lost: &Hub,
        left: &LeftTwin,
    ) -> QueryResult<Option<TwinFate>> {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let Some(hub) = mapping.hub.and_then(|no| snapshot.topology().hub(no)) else { return Ok(None) };
        // A second evacuation also leaves a device without a record, and without an identity at its mapped hub.
        let is_confirmed =
            left.has_left && snapshot.counted_unreachable_by(device.as_str(), mapping).is_none();
        if !is_confirmed || hub.no == lost.no || !self.leader.term.azure.has_credential(hub) {
            return Ok(None);
        }
        self.check_up(hub)?;
        if self.leader.term.azure.twin(hub, device, Priority::Spare).await?.is_some() {
            return Ok(None);
        }
        self.fate_without_twin(query, lost, hub).await
    }

    /// A device that was deleted at `hub` needs no twin, and its group must not wait for one. The `lost` hub must not admit it.
    ///
    /// DPS deletes the identity of a moving device before it shows the new hub, so the absence must outlast that lag.
    async fn fate_without_twin(
        &self,
        query: &DeviceQuery,
        lost: &Hub,
        hub: &Hub,
    ) -> QueryResult<Option<TwinFate>> {
        let DeviceQuery { device, mapping, snapshot, .. } = query;
        let azure = &self.leader.term.azure;
        if azure.identity(hub, device, Priority::Spare).await? != ObservedIdentity::Missing
            || !self.has_outlasted_lag(query, hub)
        {
            return Err(QueryError::permanent(format!("{} has no twin for it", hub.name)));
        }
        // An operator can take a device home by hand, and delete its identity at the new hub. A rollback's switch shows no return.
        let is_home = mapping.hub == Some(lost.no)
            && snapshot.counted_unreachable_by(device.as_str(), mapping).is_none();
        if !is_home {
            azure.disable_identity(lost, device, DELETED, |_| true).await?;
        }
        Ok(Some(TwinFate::Unneeded))
    }

    /// Notes that `hub` lacks the device. Returns true if it has done so for longer than DPS can lag.
    fn has_outlasted_lag(&self, query: &DeviceQuery, hub: &Hub) -> bool {
        let epoch = query.mapping.epoch;
        let now_ms = self.leader.term.clock.now_ms();
        let mut missed = self.missed.lock();
        if let Some((_, age)) = missed.get(&query.device, epoch, now_ms).filter(|(no, _)| *no == hub.no) {
            return age >= ABSENCE_MIN;
        }
        missed.put(query.device.clone(), epoch, hub.no, MISS_KEPT_MS, now_ms);
        false
    }

    /// The timeouts of a silent hub would delay the other devices.
    fn check_up(&self, hub: &Hub) -> QueryResult<()> {
        match self.leader.health.responds(hub.no) {
            Some(false) => Err(QueryError::permanent(format!("{} does not respond", hub.name))),
            _ => Ok(()),
        }
    }

    /// Returns `None` if DPS has no record of the device.
    async fn read_dps(&self, query: &DeviceQuery) -> QueryResult<Option<(RegistrationRecord, Setup)>> {
        let DeviceQuery { scope, registration, device, .. } = query;
        let Leader { term, ids, .. } = &*self.leader;
        let mut enrollment = None;
        if !ids.is_unenrolled(query) {
            enrollment = term.azure.enrollment(scope, registration, Priority::Spare).await?;
        }
        let record = match enrollment.as_ref().and_then(|enrollment| enrollment.embedded_record()) {
            Some(record) => Some(record),
            None => term.azure.registration_record(scope, registration, Priority::Spare).await?,
        };
        let Some(record) = record.filter(|record| record.belongs_to(device)) else { return Ok(None) };
        if record.state == ObservedRegistration::Assigning {
            return Err(QueryError::temporary("DPS is assigning the device"));
        }
        // A revocation gives a group's member an enrollment. The twin still has the group's initial values.
        let created =
            |enrollment: &EnrollmentRecord| timestamp(enrollment.body.as_ref()?.created_date_time_utc);
        let is_unused = |enrollment: &EnrollmentRecord| {
            enrollment.state == ObservedRegistration::Disabled && created(enrollment) > record.created()
        };
        let setup = match enrollment.filter(|enrollment| !is_unused(enrollment)) {
            Some(enrollment) => {
                let initial =
                    TwinValues::initial(enrollment.body.as_ref().and_then(|body| body.initial_twin.as_ref()));
                self.setup(query, &enrollment.policy, Arc::new(initial))
            }
            None => self.group_setup(query, &record).await?,
        };
        Ok(Some((record, setup)))
    }

    async fn group_setup(&self, query: &DeviceQuery, record: &RegistrationRecord) -> QueryResult<Setup> {
        let clock = &self.leader.term.clock;
        self.leader.ids.scan_for_groups(query);
        let key = |group: &GroupRow| {
            let Setup { resets_twin, initial } =
                self.setup(query, &group.policy, Arc::clone(&group.initial_twin));
            (resets_twin, initial)
        };
        let search = GroupSearch {
            read_since: clock.monotonic().saturating_sub(GROUPS_AGE_MAX),
            deadline: clock.instant() + LISTING_TIME_MAX,
        };
        let groups = match self.groups.find_groups(&query.scope, &query.registration, search, key).await {
            Err(error) if error.cause.is_closed_listing() => Vec::new(),
            groups => groups?,
        };
        if let Some((resets_twin, initial)) = agreed(&groups, key) {
            return Ok(Setup { resets_twin, initial });
        }
        let is_new = record.created().is_some_and(|at| clock.now_ms() < at.0 + LISTED_WITHIN_MS);
        if !groups.is_empty() && (is_new || clock.instant() >= search.deadline) {
            return Err(QueryError::temporary("the leader has yet to find its enrollment group"));
        }
        Ok(Setup { resets_twin: groups.iter().any(|group| group.policy.resets_twin), initial: None })
    }

    /// A webhook can return any initial twin. Berth's hook returns none.
    fn setup(&self, query: &DeviceQuery, policy: &EnrollmentPolicy, initial: Arc<TwinValues>) -> Setup {
        let is_known = !policy.uses_webhook || self.leader.term.has_hook(query.scope.no);
        Setup { resets_twin: policy.resets_twin, initial: is_known.then_some(initial) }
    }
}

/// A hub has new messages each day. If its refusal counted as a fate, a move home would advise overwriting the twin.
fn fate_of_refusal(error: QueryError) -> QueryResult<Option<TwinFate>> {
    match error.cause {
        FailureCause::HubRefused(HubRefusal::OutOfMessages) => {
            let problem = format!("{}; {}", error.problem, Health::OutOfMessages.remedy());
            Err(QueryError { problem, ..error })
        }
        _ if error.cause.is_closed_hub() => Ok(Some(TwinFate::Denied)),
        _ => Err(error),
    }
}
