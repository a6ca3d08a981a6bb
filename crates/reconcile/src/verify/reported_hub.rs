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
    /// Reads the registry. The identity is unknown only if the hub is exempt.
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
        let rank = if is_repeat || is_proven { ReportRank::Last } else { report_rank(&snapshot, mapping) };
        match self.read_registry(hub, device, rank).await {
            Err(error) if is_repeat && error.cause.is_budget_spent() => {
                // A hub can show a new identity late, so the earlier miss must not prove the absence alone.
                if !is_proven
                    && let Ok(Some(_)) = self.term.azure.twin(hub, device, Priority::Immediate).await
                {
                    self.term.absences.forget(device);
                    return Err(error);
                }
                Ok(ObservedIdentity::Missing)
            }
            Err(error) if error.is_from_azure && snapshot.topology().is_offline(hub) => {
                Ok(ObservedIdentity::Unknown)
            }
            result => result,
        }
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
        // The report stands for the hub, unless a read below succeeds or fails.
        check.readings.mapped_hub = HubReading::Exempt;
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
