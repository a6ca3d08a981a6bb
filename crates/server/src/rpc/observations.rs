//! `ObservationService`: what the leader has seen in Azure.

use std::collections::BTreeMap;

use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{ScopeNo, Topology};
use berth_proto::convert::risk_message;
use berth_proto::v1;
use berth_proto::v1::observation_service_server::ObservationService;
use berth_reconcile::{DRIFTS_MAX, DriftAspect, Term};
use berth_store::machine::Snapshot;
use tonic::{Request, Response, Status};

use super::Api;
use super::migration::{parse_migration_name, unknown_migration};
use super::reconcile::timestamp;

/// Maximum pairs of scopes in a response.
const PAIRS_MAX: usize = 16;

#[tonic::async_trait]
impl ObservationService for Api {
    async fn get_observations(
        &self,
        request: Request<v1::GetObservationsRequest>,
    ) -> Result<Response<v1::GetObservationsResponse>, Status> {
        let name = request.into_inner().migration;
        let fresh = self.leader_read().await?;
        let leader = self.leader()?;
        let findings = if name.is_empty() {
            other_scopes(&leader.term, &fresh.snapshot)
        } else {
            let no = parse_migration_name(&name)?;
            let migration = fresh.snapshot.migrations().get(no).ok_or_else(|| unknown_migration(no))?;
            self.migrator.findings(&fresh.snapshot, migration).await
        };
        let swept = leader.term.swept.lock();
        let mut response = v1::GetObservationsResponse::default();
        response.header = Some(self.header(&fresh));
        response.last_sweep = swept.ended_ms.map(timestamp);
        response.suggested_changes = swept.suggested_changes;
        response.findings = findings.into_iter().map(risk_message).collect();
        Ok(Response::new(response))
    }
}

/// Groups the devices whose newest registration is in another scope by their two scopes.
fn other_scopes(term: &Term, snapshot: &Snapshot) -> Vec<Risk> {
    let mut pairs = BTreeMap::<_, Affected>::new();
    for ((device, aspect), entry) in
        term.drifts.page(None, DRIFTS_MAX, |entry| entry.registration.is_some()).drifts
    {
        if let (DriftAspect::OtherScope, Ok(Some(mapping))) = (aspect, snapshot.device(&device)) {
            let affected = pairs.entry((mapping.scope, entry.scope)).or_default();
            affected.devices += 1;
            affected.examples.push(device);
        }
    }
    let risks = pairs.into_iter().take(PAIRS_MAX).map(|((ours, theirs), affected)| {
        let problem = describe_scopes(snapshot.topology(), ours, theirs);
        let advice = format!(
            "{problem}; if that is the same device, run `berth reconcile resolve` with its ID and --adopt"
        );
        Affected { advice: Some(advice), ..affected }.into_risk(RiskKind::OtherScope)
    });
    risks.collect()
}

pub(super) fn describe_scopes(topology: &Topology, ours: Option<ScopeNo>, theirs: Option<ScopeNo>) -> String {
    let name = |no: Option<ScopeNo>| {
        no.and_then(|no| topology.scope(no))
            .map_or("no scope".to_owned(), |scope| format!("scope {}", scope.name))
    };
    format!("the mapping has {}, but the newest registration is in {}", name(ours), name(theirs))
}
