//! Reads a device at its two hubs before it is redirected. The leader's checks and the allocation hook share these reads.

use std::collections::BTreeSet;
use std::time::Duration;

use berth_azure::hub::Twin;
use berth_core::hop::{Belongings, HopEnd};
use berth_core::member_check::{Hindrance, HubReadings, IDENTITY_REFUSED, IDENTITY_UNREAD};
use berth_core::migration::Migration;
use berth_core::reconcile::ObservedIdentity;
use berth_core::risk::{RiskKind, RiskKinds};
use berth_core::{DeviceId, Hub, HubNo};
use berth_store::machine::Snapshot;

use super::HubHealth;
use crate::azure::api::{registry_identity, twin_identity};
use crate::azure::belongings::{identity_belongings, twin_belongings};
use crate::azure::gate::Priority;
use crate::outcome::{FailureCause, HubRefusal, QueryError, QueryResult};

/// The result of reading a device at one hub.
#[derive(Default)]
pub struct MemberReading {
    pub end: HopEnd,
    pub belongings: Belongings,
    /// Set if the hub has shown the twin.
    pub twin: Option<Twin>,
    /// See [`HubReadings::unread`].
    pub unread: Option<Hindrance>,
}

/// How a read treats a missing twin and a failure.
#[derive(Clone, Copy)]
pub(crate) struct ReadRules {
    /// A hub may hide the twin of a disabled device, so only its registry shows that there is no identity.
    pub(crate) confirms_absence: bool,
    /// A failure in Azure becomes [`MemberReading::unread`], and the migration's consent decides.
    pub(crate) needs_consent: bool,
}

impl HubHealth {
    /// Returns `Unknown` if the hub is down. If the hub refuses the read, this fails for a member that must wait, and
    /// returns `Unknown` for any other device.
    pub(crate) async fn identity_before_move(
        &self,
        device: &DeviceId,
        no: HubNo,
    ) -> QueryResult<ObservedIdentity> {
        Ok(self.read_origin(device, no, false).await?.end.identity)
    }

    /// Reads a device at the hub that it leaves. Without `needs_consent`, this fails as `identity_before_move` does.
    pub async fn read_origin(
        &self,
        device: &DeviceId,
        no: HubNo,
        needs_consent: bool,
    ) -> QueryResult<MemberReading> {
        self.read_member(device, no, ReadRules { confirms_absence: true, needs_consent }).await
    }

    /// Reads a device at the hub that it moves to, if one of the `guarded` kinds depends on that.
    pub async fn read_destination(
        &self,
        device: &DeviceId,
        no: HubNo,
        guarded: RiskKinds,
    ) -> QueryResult<MemberReading> {
        if !guarded.has(RiskKind::TwinOverwritten) {
            return Ok(MemberReading::default());
        }
        // A registry read for each healthy member would slow the move to that small quota.
        let rules = ReadRules { confirms_absence: false, needs_consent: true };
        match self.read_member(device, no, rules).await {
            // Apps can keep a hub above its quota. An urgent rollback would wait for ever, and no consent would help.
            Err(error) if matches!(error.cause, FailureCause::Throttled { .. }) => Ok(MemberReading {
                unread: Some(IDENTITY_UNREAD.because(&error.problem)),
                ..MemberReading::default()
            }),
            result => result,
        }
    }

    /// Completes the readings at both `hubs` with the modules, if they are `guarded`. A query for modules also covers the
    /// devices from `next`.
    pub async fn read_losses(
        &self,
        device: &DeviceId,
        hubs: (HubNo, HubNo),
        (origin, destination): (MemberReading, MemberReading),
        guarded: RiskKinds,
        next: impl Fn() -> Vec<DeviceId>,
    ) -> QueryResult<HubReadings> {
        let MemberReading { end, belongings, unread, .. } = origin;
        let unread = unread.or(destination.unread);
        let destination = destination.end;
        let mut readings =
            HubReadings { origin: end, destination, belongings, unread, ..HubReadings::default() };
        if !guarded.has(RiskKind::Modules) || belongings.is_edge {
            return Ok(readings);
        }
        let snapshot = self.term.directory.newest();
        let topology = snapshot.topology();
        let migration = migration_of(&snapshot, device).ok_or_else(QueryError::superseded)?;
        for (no, end) in [(hubs.0, end), (hubs.1, destination)] {
            // Berth restores no module after an outage, and DPS deletes those that have survived when the device returns.
            let is_lost =
                || snapshot.migrations().lost_sources(topology).iter().any(|source| source.hub.no == no);
            if end.identity.status().is_none() || end.lacks_twins || (no != hubs.0 && !is_lost()) {
                continue;
            }
            let hub = topology.hub(no).ok_or_else(QueryError::superseded)?;
            match self.has_modules(hub, migration, device, &next).await {
                Ok(has_modules) => readings.belongings.has_modules |= has_modules,
                Err(error) => readings.unread = readings.unread.or(self.excuse(device, hub, error)?),
            }
        }
        Ok(readings)
    }

    /// Returns the module IDs that [`Self::read_losses`] has seen.
    pub fn module_ids(&self, device: &DeviceId) -> BTreeSet<String> {
        self.modules.ids_of(device)
    }

    async fn has_modules(
        &self,
        hub: &Hub,
        migration: &Migration,
        device: &DeviceId,
        next: impl FnOnce() -> Vec<DeviceId>,
    ) -> QueryResult<bool> {
        // A hub refuses queries once it has spent its daily messages, and apps can use up its few queries a minute. Its
        // devices must still be able to leave.
        let spares_registry = |cause: &FailureCause| {
            cause.is_closed_hub()
                || matches!(cause, FailureCause::InvalidResponse | FailureCause::Throttled { .. })
        };
        match self.modules.has_modules(&self.term, hub, migration, device, next).await {
            Err(error) if spares_registry(&error.cause) => {
                self.term.azure.has_modules_in_registry(hub, device).await
            }
            answer => answer,
        }
    }

    pub(crate) async fn read_member(
        &self,
        device: &DeviceId,
        no: HubNo,
        rules: ReadRules,
    ) -> QueryResult<MemberReading> {
        let hub =
            self.term.directory.newest().topology().hub(no).cloned().ok_or_else(QueryError::superseded)?;
        self.probe_if_due(&hub).await;
        if self.responds(no) == Some(false) && !self.last_probe(no).is_erratic {
            let reason = IDENTITY_UNREAD.because(&format!("{} does not respond", hub.name));
            return Ok(MemberReading {
                unread: self.unless_exempt(device, &hub, reason),
                ..MemberReading::default()
            });
        }
        let error = match self.read_hub(&hub, device, rules.confirms_absence).await {
            Ok(reading) => return Ok(reading),
            Err(error) => error,
        };
        if error.is_from_azure && error.cause == FailureCause::Unavailable {
            self.hubs.lock().entry(no).or_default().due = Duration::ZERO;
        }
        if rules.needs_consent {
            return Ok(MemberReading {
                unread: self.excuse(device, &hub, error)?,
                ..MemberReading::default()
            });
        }
        if error.cause.is_closed_hub() && !self.requires_identity(device, &hub) {
            return Ok(MemberReading::default());
        }
        Err(error)
    }

    async fn read_hub(
        &self,
        hub: &Hub,
        device: &DeviceId,
        confirms_absence: bool,
    ) -> QueryResult<MemberReading> {
        let mut reading = MemberReading::default();
        reading.end.identity = ObservedIdentity::Missing;
        match self.term.azure.twin(hub, device, Priority::Urgent).await {
            Ok(Some(twin)) => {
                reading.end.identity = twin_identity(&twin);
                return Ok(MemberReading { belongings: twin_belongings(&twin), twin: Some(twin), ..reading });
            }
            Ok(None) if !confirms_absence => return Ok(reading),
            Ok(None) => {}
            // The small budget of a registry must not slow a move if the registry is closed too.
            Err(error) if error.cause.is_closed_hub() && self.is_readable(hub.no) => {
                reading.end.lacks_twins = error.cause == FailureCause::HubRefused(HubRefusal::NotInTier);
            }
            Err(error) => return Err(error),
        }
        if let Some(identity) = self.term.azure.registry_entry(hub, device, Priority::Spare).await? {
            reading.end.identity = registry_identity(&identity);
            reading.belongings = identity_belongings(&identity);
        }
        Ok(reading)
    }

    /// Converts the failure of a read to [`HubReadings::unread`]. A spent budget refills, so it stays an error.
    fn excuse(&self, device: &DeviceId, hub: &Hub, error: QueryError) -> QueryResult<Option<Hindrance>> {
        let reason = match error.cause {
            _ if error.cause.is_closed_hub() => IDENTITY_REFUSED,
            FailureCause::Unavailable | FailureCause::InvalidResponse if error.is_from_azure => {
                IDENTITY_UNREAD
            }
            _ => return Err(error),
        };
        Ok(self.unless_exempt(device, hub, reason.because(&error.problem)))
    }

    /// No member waits for a hub that has no credential, or that an operator has given up.
    fn unless_exempt(&self, device: &DeviceId, hub: &Hub, reason: Hindrance) -> Option<Hindrance> {
        let snapshot = self.term.directory.newest();
        let migration = migration_of(&snapshot, device)?;
        let is_evacuated = snapshot.migrations().is_evacuated(snapshot.topology(), hub, migration);
        (self.term.azure.has_credential(hub) && !is_evacuated).then_some(reason)
    }

    /// Returns true if only the registry can show whether a member may move.
    pub(crate) fn requires_registry(&self, device: &DeviceId, hub: &Hub) -> bool {
        self.last_probe(hub.no).refuses_twins && self.requires_identity(device, hub)
    }

    fn requires_identity(&self, device: &DeviceId, hub: &Hub) -> bool {
        let snapshot = self.term.directory.newest();
        migration_of(&snapshot, device).is_some_and(|migration| {
            snapshot.migrations().requires_identities(snapshot.topology(), hub, migration)
        })
    }
}

fn migration_of<'s>(snapshot: &'s Snapshot, device: &DeviceId) -> Option<&'s Migration> {
    snapshot.migrations().get(snapshot.device(device).ok()??.member?.migration)
}
