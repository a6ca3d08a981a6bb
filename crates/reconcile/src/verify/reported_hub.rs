//! Reads the mapped hub of a reported device. A registry's budget is small, so readings that can change a mapping go first.

use berth_core::reconcile::{HubFact, ObservedIdentity, Source};
use berth_core::{DeviceId, Hub, Mapping};

use super::Verifier;
use super::check::Check;
use super::hub_search::unread_hub;
use super::priority::report_rank;
use crate::azure::gate::Priority;
use crate::node::budget::ReportRank;
use crate::outcome::QueryResult;

impl Verifier {
    /// Reads the registry. The hub is exempt if it has no credential, or is offline and fails.
    ///
    /// The app's report then counts as the hub's reading.
    pub(super) async fn read_reported_hub(
        &self,
        hub: &Hub,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> QueryResult<(Source, HubFact)> {
        if !self.term.azure.has_credential(hub) {
            return Ok((Source::Registry, HubFact::Exempt));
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
                let holds = self.miss_holds(hub, device, is_proven).await;
                if holds { Ok((Source::EarlierCheck, HubFact::Lacks)) } else { Err(error) }
            }
            Err(error) if error.is_from_azure && snapshot.topology().is_offline(hub) => {
                Ok((Source::Registry, HubFact::Exempt))
            }
            result => Ok((Source::Registry, result?)),
        }
    }

    /// Returns true if a recent miss may stand in for a read of the registry whose budget is spent. A twin refutes it.
    ///
    /// A hub can show a new identity late. Unless the absence is proven already, the earlier miss must not count as both
    /// readings, or a device that has just arrived would get a final "not found".
    async fn miss_holds(&self, hub: &Hub, device: &DeviceId, is_proven: bool) -> bool {
        if !is_proven && let Ok(Some(_)) = self.term.azure.twin(hub, device, Priority::Immediate).await {
            self.term.absences.forget(device);
            return false;
        }
        true
    }

    /// Reads a device without DPS, and adds the result to `check`. A failure of the hub does not end that check.
    pub(super) async fn read_reported_presence(
        &self,
        hub: &Hub,
        device: &DeviceId,
        mapping: &Mapping,
        check: &mut Check,
    ) -> QueryResult<HubFact> {
        let azure = &self.term.azure;
        // A burst of reports would fail on the registry's small budget, so the twin answers if it can. But only the
        // registry can justify a change of hub, so it is read for a member, and for a device whose record some scope has
        // shown.
        let may_move =
            mapping.member.is_some() || self.term.absences.kept_registration(device, mapping.epoch).is_some();
        if !may_move && let Ok(twin) = azure.twin_fact(hub, device, Priority::Immediate).await {
            check.evidence.add_hub(hub.no, Source::Twin, twin);
            match twin.identity() {
                ObservedIdentity::Missing => return Ok(self.confirm_missing_twin(hub, device, check).await),
                ObservedIdentity::Disabled => return Ok(twin),
                // A twin may not show that its identity is disabled.
                _ => {}
            }
        }
        let (source, fact) = match self.read_reported_hub(hub, device, mapping).await {
            Err(error) if error.is_from_azure => {
                check.describe_failure(unread_hub(hub, error));
                (Source::Registry, HubFact::Failed)
            }
            answer => answer?,
        };
        check.evidence.add_hub(hub.no, source, fact);
        Ok(fact)
    }

    /// A device without a twin cannot work at this hub, which is enough for the app's answer.
    /// Only the registry shows whether it has left or is revoked, and it is read only on leftover budget.
    async fn confirm_missing_twin(&self, hub: &Hub, device: &DeviceId, check: &mut Check) -> HubFact {
        if self.term.absences.has_registry_miss(device, hub.no) {
            check.evidence.add_hub(hub.no, Source::EarlierCheck, HubFact::Lacks);
            return HubFact::Lacks;
        }
        let Ok(fact) = self.read_registry(hub, device, ReportRank::Last).await else {
            return HubFact::Failed;
        };
        check.evidence.add_hub(hub.no, Source::Registry, fact);
        fact
    }

    async fn read_registry(&self, hub: &Hub, device: &DeviceId, rank: ReportRank) -> QueryResult<HubFact> {
        let fact = self.term.azure.registry_fact(hub, device, Priority::Report(rank)).await?;
        if fact == HubFact::Lacks {
            self.term.absences.put_registry_miss(device, hub.no);
        }
        Ok(fact)
    }
}
