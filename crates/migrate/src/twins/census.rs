//! Counts what the members of a migration have left at one lost hub. It makes no call to Azure.

use std::collections::{BTreeMap, BTreeSet};

use berth_core::migration::{LostSource, MemberOutcome, Phase, RESTORE_WITHIN_MS, TwinFate};
use berth_core::reconcile::{DPS_LAG_MS, DriftClass};
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{
    ChunkNo, DeviceId, Epoch, Hub, HubNo, Mapping, MigrationNo, Origin, Revision, ScopeNo, Status, Timestamp,
    counted,
};
use berth_reconcile::{DriftAspect, QueryError, QueryResult, Term, has_dps};
use berth_store::machine::{RowDamage, Snapshot};

/// Maximum devices in each list of work. A later census finds the rest.
const LISTED_MAX: usize = 100_000;

/// The hubs for which this node has a credential.
pub type Credentials = Vec<HubNo>;

#[derive(Debug, Clone, Default)]
pub struct Counts {
    /// The twins of devices that can still work, by fate.
    pub fates: BTreeMap<TwinFate, Affected>,
    /// The twins that wait although Azure has confirmed their devices.
    pub due: u64,
    /// The members that have left a copy which their return does not lose.
    pub protected: u64,
    /// The members that may still be at the lost hub, although lookups name another.
    pub stranded: Affected,
    /// The stragglers that lookups have followed back to the lost hub. DPS still sends them away, without their twins.
    pub redirected: Affected,
}

#[derive(Default)]
pub struct Census {
    pub counts: Counts,
    pub due: Vec<DueTwin>,
    /// The members that are back at the lost hub with their restored twins.
    pub returned: Vec<DeviceId>,
    /// The members whose old identities must be disabled.
    pub closed: Vec<ClosedMember>,
    /// See [`LostSource::since`].
    pub since: Timestamp,
    now_ms: u64,
    /// See [`missing_devices`].
    missing: BTreeSet<DeviceId>,
}

/// A member whose twin can be restored now.
pub struct DueTwin {
    pub device: DeviceId,
    pub epoch: Epoch,
    pub stored: Option<TwinFate>,
    pub scope: Option<ScopeNo>,
}

pub struct ClosedMember {
    pub device: DeviceId,
    /// It is 0 without a mapping.
    pub epoch: Epoch,
    /// The revision of the mapping's last change.
    pub revision: Revision,
    pub cause: Closure,
}

/// How a member was closed. The most urgent comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Closure {
    Disabled,
    /// It was deleted, retired or removed after its arrival, and before Berth could read its twin at the lost hub.
    DeletedInOutage,
    /// The same, at any other time. The hub may have been shut down since, so nothing waits for it.
    DeletedLater,
}

/// Returns the fate of a member's twin at a lost source. `has_credential` says that this node can call a hub.
pub fn twin_fate(
    snapshot: &Snapshot,
    source: &LostSource<'_>,
    device: &DeviceId,
    mapping: Option<&Mapping>,
    has_credential: impl Fn(HubNo) -> bool,
) -> Result<Option<TwinFate>, RowDamage> {
    let stored = snapshot.twin_mark(source.migration.head.no, device)?.map(|mark| mark.fate);
    // A new device may have got the ID of a removed member.
    let is_removed =
        snapshot.member_outcome(source.migration.head.no, device)? == Some(MemberOutcome::Removed);
    let mapping = mapping.filter(|_| !is_removed);
    let has_access = mapping.is_some_and(|mapping| {
        has_dps(snapshot, device, mapping)
            && has_credential(source.hub.no)
            && mapping.hub.is_some_and(&has_credential)
    });
    Ok(source.fate(stored, mapping, has_access))
}

impl Census {
    /// Reads all members, one chunk at a time on the scan pool.
    pub async fn take(term: &Term, no: MigrationNo, hub: HubNo) -> QueryResult<Self> {
        let snapshot = term.directory.newest();
        let has_credential = |hub: &&Hub| term.azure.has_credential(hub);
        let credentials =
            Credentials::from_iter(snapshot.topology().hubs().filter(has_credential).map(|hub| hub.no));
        let chunks = snapshot.migrations().get(no).map_or(0, |migration| migration.head.chunks);
        drop(snapshot);
        let census = Self { now_ms: term.clock.now_ms(), missing: missing_devices(term), ..Self::default() };
        let mut state = (census, credentials);
        for chunk in 0..chunks {
            let snapshot = term.directory.newest();
            let step = berth_edge::scan_pool::run(move || {
                state.0.add_chunk(&snapshot, (no, hub), ChunkNo(chunk), &state.1).map(|()| state)
            });
            state = step.await.map_err(QueryError::temporary)?.map_err(QueryError::temporary)?;
        }
        Ok(state.0)
    }

    fn add_chunk(
        &mut self,
        snapshot: &Snapshot,
        (no, hub): (MigrationNo, HubNo),
        chunk: ChunkNo,
        credentials: &Credentials,
    ) -> Result<(), RowDamage> {
        let sources = snapshot.migrations().lost_sources(snapshot.topology());
        let source = sources.iter().find(|source| source.migration.head.no == no && source.hub.no == hub);
        let chunk = snapshot.chunk(no, chunk)?.filter(|chunk| chunk.source == hub);
        let Some((source, chunk)) = source.zip(chunk) else { return Ok(()) };
        self.since = source.since();
        for (device, _) in chunk.members {
            let mapping = snapshot.device(&device)?;
            if let Some(cause) = self.closure(snapshot, source, &device, mapping.as_ref())?
                // Years of retired devices must not keep a stolen one off the list.
                && self.closed.len() < LISTED_MAX * if cause == Closure::Disabled { 2 } else { 1 }
            {
                let epoch = mapping.as_ref().map_or(Epoch(0), |mapping| mapping.epoch);
                let revision = mapping.as_ref().map_or(Revision(0), |mapping| mapping.revision);
                self.closed.push(ClosedMember { device: device.clone(), epoch, revision, cause });
            }
            let Some(mapping) = mapping else { continue };
            let fate =
                twin_fate(snapshot, source, &device, Some(&mapping), |hub| credentials.contains(&hub))?;
            self.add(snapshot, source, device, &mapping, fate)?;
        }
        Ok(())
    }

    /// Returns `None` if the member may use its identity at the lost hub.
    fn closure(
        &self,
        snapshot: &Snapshot,
        source: &LostSource<'_>,
        device: &DeviceId,
        mapping: Option<&Mapping>,
    ) -> Result<Option<Closure>, RowDamage> {
        let head = &source.migration.head;
        let mut is_retired_since = false;
        if let Some(mapping) = mapping {
            let is_home = mapping.hub == Some(source.hub.no);
            // A rollback can end before the hub returns. Much later, a mapping at home says nothing about the outage.
            let is_of_outage = mapping.revision <= head.revision
                || source.migration.is_recent(self.now_ms, RESTORE_WITHIN_MS);
            if is_home && !is_of_outage {
                return Ok(None);
            }
            if mapping.status == Status::Disabled {
                return Ok(mapping.hub.map(|_| Closure::Disabled));
            }
            let is_missing = self.missing.contains(device)
                && snapshot.counted_unreachable_by(device.as_str(), mapping).is_none();
            // A rollback maps a retired member home without the device, so that is no return.
            let is_gone = mapping.is_retired()
                || (!is_home && is_missing)
                || (!is_home && snapshot.member_outcome(head.no, device)? == Some(MemberOutcome::Removed));
            if !is_gone {
                return Ok(None);
            }
            is_retired_since = mapping.is_retired() && !is_home && mapping.evidence.at > source.since();
        }
        // A member that has never arrived may still use the lost hub, as a device with a fixed host name does.
        Ok(match snapshot.twin_mark(head.no, device)?.map(|mark| mark.fate) {
            Some(TwinFate::Returned | TwinFate::Overwritten) => None,
            Some(fate) if fate.is_open() => Some(Closure::DeletedInOutage),
            Some(_) => Some(Closure::DeletedLater),
            // An evacuation that gives up the twins stores no marks. Berth retires a switched device only after its arrival.
            None => is_retired_since.then_some(Closure::DeletedLater),
        })
    }

    fn add(
        &mut self,
        snapshot: &Snapshot,
        source: &LostSource<'_>,
        device: DeviceId,
        mapping: &Mapping,
        fate: Option<TwinFate>,
    ) -> Result<(), RowDamage> {
        let head = &source.migration.head;
        let is_home = mapping.hub == Some(source.hub.no);
        if !is_home && matches!(fate, Some(TwinFate::Waits | TwinFate::Restored)) {
            self.counts.protected += 1;
        }
        if mapping.status == Status::Disabled {
            return Ok(());
        }
        let is_confirmed = snapshot.counted_unreachable_by(device.as_str(), mapping).is_none();
        if !is_home && snapshot.migrations().stranded_by(snapshot.topology(), mapping).is_some() {
            self.counts.stranded.add(device.as_str());
        }
        let has_stayed = is_home && mapping.origin != Origin::Migrated && head.phase == Phase::Completed;
        if has_stayed
            && mapping.status == Status::Assigned
            && source.restores_twins()
            && snapshot.twin_mark(head.no, &device)?.is_none()
        {
            self.counts.redirected.add(device.as_str());
        }
        let Some(fate) = fate else { return Ok(()) };
        self.counts.fates.entry(fate).or_default().add(device.as_str());
        if fate == TwinFate::Restored && is_home && is_confirmed && self.returned.len() < LISTED_MAX {
            self.returned.push(device);
        } else if fate.is_open() && mapping.status == Status::Assigned {
            let stored = snapshot.twin_mark(head.no, &device)?.map(|mark| mark.fate);
            // An immediate rollback makes a member unconfirmed again, while it stays at its new hub.
            let has_arrived = is_confirmed || stored.is_some();
            self.counts.due += u64::from(has_arrived && fate == TwinFate::Waits);
            if has_arrived && self.due.len() < LISTED_MAX {
                self.due.push(DueTwin { device, epoch: mapping.epoch, stored, scope: mapping.scope });
            }
        }
        Ok(())
    }
}

/// Returns the devices whose hubs have lacked them for longer than DPS can lag. A moving member is retired only after five
/// minutes, in which the lost hub would admit it.
fn missing_devices(term: &Term) -> BTreeSet<DeviceId> {
    let mut devices = term
        .drifts
        .recorded_devices(|aspect, drift| aspect == DriftAspect::Main && drift.class == DriftClass::Missing);
    let listed_before = term.clock.now_ms().saturating_sub(2 * DPS_LAG_MS);
    devices.retain(|device| {
        term.drifts.recorded(device, DriftAspect::Main).is_some_and(|entry| entry.since_ms <= listed_before)
    });
    devices
}

impl Counts {
    pub fn of(&self, is_wanted: impl Fn(TwinFate) -> bool) -> u64 {
        self.fates.iter().filter(|(fate, _)| is_wanted(**fate)).map(|(_, affected)| affected.devices).sum()
    }

    /// Describes the twins that are not restored. `problem` is that of the last failed attempt.
    pub fn finding(&self, no: MigrationNo, hub: &Hub, problem: Option<&str>) -> Option<Risk> {
        let twins = |count| counted(count, "twin");
        let mut parts = Vec::new();
        match (self.of(|fate| fate == TwinFate::Waits), problem) {
            (0, _) => {}
            (count, Some(problem)) => {
                parts.push(format!("Berth has yet to restore {} ({problem})", twins(count)))
            }
            (count, None) => parts.push(format!(
                "Berth will restore {} once that hub answers and Azure has confirmed each device",
                twins(count)
            )),
        }
        for (fate, affected) in &self.fates {
            match fate.obstacle() {
                Some(obstacle) => {
                    parts.push(format!("{} will stay behind, because {obstacle}", twins(affected.devices)))
                }
                None if *fate == TwinFate::Overwritten => {
                    parts.push(format!(
                        "DPS has overwritten {}, whose devices returned first",
                        twins(affected.devices)
                    ));
                }
                None => {}
            }
        }
        let text = format!(
            "twins at {}: {}; `berth migrate members {no}` names the devices",
            hub.name,
            parts.join("; ")
        );
        (!parts.is_empty()).then(|| Risk::new(RiskKind::TwinNotCarried, text))
    }
}
