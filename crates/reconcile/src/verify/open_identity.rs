//! Lists a revoked device as drift while a hub still has an enabled identity for it.
//!
//! No move waits for such a device, so only this entry shows that its revocation is unfinished. It has the aspect
//! [`DriftAspect::DisabledEnrollment`], which a normal verification does not clear.

use berth_core::reconcile::{Drift, DriftClass, DriftSide, ObservedRegistration, Verdict};
use berth_core::{DeviceId, Hub, HubNo, Mapping, MemberEvent, Status};
use berth_store::machine::Snapshot;

use super::Verifier;
use crate::azure::gate::Priority;
use crate::ids::DeviceQuery;
use crate::node::directory::directory_side;
use crate::outcome::{QueryError, QueryResult, Verification};
use crate::term::drift::list::DriftAspect;

const ASPECT: DriftAspect = DriftAspect::DisabledEnrollment;

impl Verifier {
    /// Reads a disabled device's twins at `hubs`, at its mapped hub and at the listed one. A failure keeps the entry.
    pub async fn check_open_identity(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        hubs: &[HubNo],
        priority: Priority,
    ) -> QueryResult<Verification> {
        let snapshot = self.term.directory.newest();
        let mut numbers = Vec::from_iter(mapping.hub);
        numbers.extend(self.listed_open_hub(device));
        numbers.extend(hubs);
        numbers.sort();
        numbers.dedup();
        let mut open = Ok(None);
        for hub in numbers.into_iter().filter_map(|no| snapshot.topology().hub(no)) {
            if !self.may_list_open(&snapshot, mapping, hub) {
                continue;
            }
            match self.admits(hub, device, priority).await {
                Ok(false) => {}
                Ok(true) => {
                    open = Ok(Some(hub));
                    break;
                }
                Err(error) => open = Err(error),
            }
        }
        if !self.is_at_epoch(device, mapping.epoch) {
            return Err(QueryError::superseded());
        }
        Ok(self.list_open_identity(device, mapping, open?))
    }

    async fn admits(&self, hub: &Hub, device: &DeviceId, priority: Priority) -> QueryResult<bool> {
        self.check_responds(hub)?;
        let fact = self.term.azure.twin_fact(hub, device, priority).await?;
        Ok(fact.status() == Some(Status::Assigned))
    }

    /// No check could end the entry of a hub without a credential. The leader closes a lost source by itself.
    pub(crate) fn may_list_open(&self, snapshot: &Snapshot, mapping: &Mapping, hub: &Hub) -> bool {
        let lost = snapshot.migrations().lost_sources(snapshot.topology());
        let is_left = mapping.hub != Some(hub.no) && lost.iter().any(|source| source.hub.no == hub.no);
        !is_left && self.term.azure.has_credential(hub)
    }

    /// Without a hub, it removes the entry.
    pub(crate) fn list_open_identity(
        &self,
        device: &DeviceId,
        mapping: &Mapping,
        hub: Option<&Hub>,
    ) -> Verification {
        let drift = hub.map(|hub| Drift {
            class: DriftClass::Disabled,
            ours: directory_side(&self.term.directory.newest(), mapping),
            // With a status, `--adopt` would end the entry and leave the identity enabled.
            theirs: DriftSide { hub: Some(hub.name.clone()), status: None },
        });
        self.term.drifts.update(device, ASPECT, drift, mapping.scope)
    }

    pub(crate) fn listed_open_hub(&self, device: &DeviceId) -> Option<HubNo> {
        let (_, entry) =
            self.term.drifts.of_device(device).into_iter().find(|(aspect, _)| *aspect == ASPECT)?;
        let snapshot = self.term.directory.newest();
        snapshot.topology().resolve_hub(&entry.drift.theirs.hub?).map(|hub| hub.no)
    }

    /// Returns true if the verdict would enable the mapping because of the identity that a revocation has left open.
    ///
    /// The record of a disabled enrollment can still name its hub, so the judge takes that identity for a reinstatement.
    pub(super) async fn undoes_revocation(
        &self,
        query: &DeviceQuery,
        verdict: &Verdict,
        priority: Priority,
    ) -> bool {
        let enables = match verdict {
            Verdict::Write(assign) => assign.status == Some(Status::Assigned),
            Verdict::Moved(event) => *event == MemberEvent::Online,
            _ => false,
        };
        if !enables
            || query.mapping.status != Status::Disabled
            || self.listed_open_hub(&query.device).is_none()
        {
            return false;
        }
        let enrollment = self.term.azure.enrollment(&query.scope, &query.registration, priority).await;
        // An enrollment that cannot be read is not known to be enabled again.
        enrollment.map_or(true, |record| {
            record.is_some_and(|record| record.state == ObservedRegistration::Disabled)
        })
    }
}
