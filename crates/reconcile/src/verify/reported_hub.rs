//! Reads the mapped hub of a reported device. A registry's budget is small, so readings that can change a mapping go first.

use berth_core::reconcile::{HubReading, ObservedIdentity, Presence};
use berth_core::{DeviceId, Hub, Mapping, Status};

use super::Verifier;
use super::absence::Check;
use super::hub_search::unread_hub;
use super::priority::report_rank;
use crate::azure::gate::Priority;
use crate::azure::hubs::presence_in;
use crate::node::budget::{ReportRank, Reporter};
use crate::outcome::QueryResult;

impl Verifier {
    /// Reads the registry. The identity is unknown if the hub has no credential, or is offline and fails.
    ///
    /// The app's report then counts as the hub's reading.
    pub(super) async fn read_reported_hub(
        &self,
        hub: &Hub,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> QueryResult<ObservedIdentity> {
        if !self.term.azure.has_credential(hub) {
            return Ok(ObservedIdentity::Unknown);
        }
        let snapshot = self.term.directory.newest();
        let is_repeat = mapping.member.is_none() && self.term.absences.has_registry_miss(device, hub.no);
        let is_proven = self.standing_proof(device, mapping.epoch).is_some();
        // Apps keep calling deleted devices, and an S1 unit allows about one read a second. A device that the registry
        // has just lacked, or that is proven gone, therefore gets only leftover budget. A member can arrive at any
        // moment.
        let rank = if is_repeat || is_proven { ReportRank::Last } else { report_rank(&snapshot, mapping) };
        match self.read_registry(hub, device, rank).await {
            Err(error) if is_repeat && error.cause.is_budget_spent() => {
                self.reuse_miss(hub, device, is_proven).await.ok_or(error)
            }
            Err(error) if error.is_from_azure && snapshot.topology().is_offline(hub) => {
                Ok(ObservedIdentity::Unknown)
            }
            result => result,
        }
    }

    /// Lets a recent miss stand in for a read of the registry whose budget is spent. Returns `None` if a twin refutes it.
    ///
    /// A hub can show a new identity late. Unless the absence is proven already, the earlier miss must not count as both
    /// readings, or a device that has just arrived would get a final "not found".
    async fn reuse_miss(&self, hub: &Hub, device: &DeviceId, is_proven: bool) -> Option<ObservedIdentity> {
        if !is_proven && let Ok(Some(_)) = self.term.azure.twin(hub, device, Priority::Immediate).await {
            self.term.absences.forget(device);
            return None;
        }
        Some(ObservedIdentity::Missing)
    }

    /// Reads a device without DPS, and adds the result to `check`. A failure of the hub does not end that check.
    pub(super) async fn read_reported_presence(
        &self,
        hub: &Hub,
        device: &DeviceId,
        mapping: &Mapping,
        check: &mut Check,
    ) -> QueryResult<Presence> {
        let azure = &self.term.azure;
        // The app's report counts as the hub's reading, unless a read below succeeds or fails.
        check.readings.mapped_hub = HubReading::Exempt;
        // A burst of reports would fail on the registry's small budget, so the twin answers if it can. But only the
        // registry can justify a change of hub, so it is read for a member, and for a device whose record some scope has
        // shown.
        let may_move =
            mapping.member.is_some() || self.term.absences.kept_registration(device, mapping.epoch).is_some();
        if !may_move && let Ok(twin) = azure.twin(hub, device, Priority::Immediate).await {
            match twin.as_ref().map(presence_in) {
                None => return Ok(self.confirm_missing_twin(hub, device, check).await),
                Some(presence) if presence.status() == Some(Status::Disabled) => return Ok(presence),
                // A twin may not show that its identity is disabled.
                Some(_) => {}
            }
        }
        let identity = match self.read_reported_hub(hub, device, mapping).await {
            Err(error) if error.is_from_azure => {
                check.add_failed_mapped_hub(unread_hub(hub, error));
                ObservedIdentity::Unknown
            }
            identity => identity?,
        };
        if identity == ObservedIdentity::Missing {
            check.readings.mapped_hub = HubReading::Absent;
        }
        check.identities.insert(hub.no, identity);
        Ok(azure
            .presence_of(identity, hub, device, Priority::Report(ReportRank::First(Reporter::Fleet)))
            .await)
    }

    /// A device without a twin cannot work at this hub, which is enough for the app's answer.
    /// Only the registry shows whether it has left or is revoked, and it is read only on leftover budget.
    async fn confirm_missing_twin(&self, hub: &Hub, device: &DeviceId, check: &mut Check) -> Presence {
        check.readings.mapped_hub = HubReading::Absent;
        let identity = if self.term.absences.has_registry_miss(device, hub.no) {
            Ok(ObservedIdentity::Missing)
        } else {
            self.read_registry(hub, device, ReportRank::Last).await
        };
        let Ok(identity) = identity else { return Presence::Unread };
        check.identities.insert(hub.no, identity);
        self.term.azure.presence_of(identity, hub, device, Priority::Report(ReportRank::Last)).await
    }

    async fn read_registry(
        &self,
        hub: &Hub,
        device: &DeviceId,
        rank: ReportRank,
    ) -> QueryResult<ObservedIdentity> {
        let identity = self.term.azure.identity(hub, device, Priority::Report(rank)).await?;
        if identity == ObservedIdentity::Missing {
            self.term.absences.put_registry_miss(device, hub.no);
        }
        Ok(identity)
    }
}
