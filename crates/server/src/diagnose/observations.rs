//! `ObservationService`: what the leader has seen in Azure.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::doubt::Doubt;
use berth_core::member_check::{Hindrance, MoveState};
use berth_core::reachability::{Facts, PendingMove};
use berth_core::reconcile::DriftClass;
use berth_core::risk::{Affected, Risk, RiskKind};
use berth_core::{
    DeviceId, HubName, Mapping, ObjectKind, Registration, RegistrationId, ScopeNo, Timestamp, Topology,
};
use berth_io::shell;
use berth_json::next_steps::awaited_command;
use berth_proto::convert::{migration_message, migration_name, risk_message, time_message};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_reconcile::{DRIFTS_MAX, DriftAspect, DriftEntry, Term, has_dps, sweep_gaps};
use berth_store::machine::Snapshot;
use tonic::{Request, Response, Status};

use crate::rpc::migration::{parse_migration_name, unknown_migration};
use crate::rpc::names::{self, find_mapping};
use crate::rpc::reconcile::{optional_scope, timestamp};
use crate::rpc::{Api, parse_device_id};

/// Maximum pairs of scopes in a response.
const PAIRS_MAX: usize = 16;
const LINKS_TIMEOUT: Duration = Duration::from_secs(3);

/// The handlers of `ObservationService`.
impl Api {
    pub(crate) async fn get_observations(
        &self,
        request: Request<v1::GetObservationsRequest>,
    ) -> Result<Response<v1::GetObservationsResponse>, Status> {
        let v1::GetObservationsRequest { migration: name, verdicts_only } = request.into_inner();
        let fresh = self.leader_read().await?;
        let leader = self.leader()?;
        let mut response =
            v1::GetObservationsResponse { header: Some(self.header(&fresh)), ..Default::default() };
        let findings = if name.is_empty() {
            response.verdicts = self.verdicts(&fresh.snapshot).await;
            if verdicts_only {
                return Ok(Response::new(response));
            }
            let retired = leader.outages.lost_identities.retired_devices();
            response.retired_devices_counted = retired.is_some();
            response.retired_devices = retired.unwrap_or_default();
            let topology = fresh.snapshot.topology();
            response.reads_azure = topology.scopes().any(|scope| scope.has_dps())
                || topology.hubs().any(|hub| leader.term.azure.has_credential(hub));
            let gaps = sweep_gaps(&leader.term, topology);
            [gaps, self.migrator.group_warnings().await, other_scopes(&leader.term, &fresh.snapshot)].concat()
        } else {
            let no = parse_migration_name(&name)?;
            let migration = fresh.snapshot.migrations().get(no).ok_or_else(|| unknown_migration(no))?;
            (response.canaries_arrived, response.canaries_connected) =
                self.migrator.canaries(&fresh.snapshot, migration);
            let retired = migration.retired();
            response.retired = retired.total;
            response.retired_pending = retired.pending;
            response.retired_skipped = retired.skipped;
            if let Some(history) = self.migrator.arrivals(no) {
                response.arrival_samples = history.samples.iter().map(sample_message).collect();
                response.watched_since = history.samples.first().map(|(at, _)| time_message(*at));
                response.last_arrival = history.last_arrival.map(time_message);
                response.stalled = history.is_stalled;
            }
            let verdict = self.migrator.verdict(&fresh.snapshot, migration).await;
            response.blocker = verdict.blocker.map(risk_message);
            response.awaits_consent = verdict.awaits_consent;
            self.migrator.findings(&fresh.snapshot, migration).await
        };
        if let Some(sweep) = self.reconciler.latest_sweep() {
            response.sweep_began = Some(timestamp(sweep.started_ms));
            response.sweep_hubs_changed = sweep.hubs_changed;
        }
        let sweep_results = leader.term.sweep_results.lock();
        response.last_sweep = sweep_results.ended_ms.map(timestamp);
        response.suggested_changes = sweep_results.suggested_changes;
        response.findings = findings.into_iter().map(risk_message).collect();
        Ok(Response::new(response))
    }

    pub(crate) async fn explain_device(
        &self,
        request: Request<v1::ExplainDeviceRequest>,
    ) -> Result<Response<v1::ExplainDeviceResponse>, Status> {
        let device = parse_device_id(&request.into_inner().device_id)?;
        let fresh = self.leader_read().await?;
        let diagnosis = self.device_facts(&fresh.snapshot, &device).await?.diagnose();
        Ok(Response::new(v1::ExplainDeviceResponse {
            header: Some(self.header(&fresh)),
            kind: diagnosis.kind.to_owned(),
            summary: diagnosis.summary,
            next_step: diagnosis.next_step,
        }))
    }

    pub(crate) async fn get_links(
        &self,
        request: Request<v1::GetLinksRequest>,
    ) -> Result<Response<v1::GetLinksResponse>, Status> {
        let request = request.into_inner();
        let fresh = self.leader_read().await?;
        let scope = optional_scope(&fresh.snapshot, &request.scope)?
            .and_then(|no| fresh.snapshot.topology().scope(no));
        let scope = scope.ok_or_else(|| ApiError::invalid("scope", "is missing"))?;
        let term = &self.leader()?.term;
        self.doctor.learn_links(term, scope, term.clock.instant() + LINKS_TIMEOUT).await;
        let hubs = Vec::from_iter(request.hubs.iter().filter_map(|hub| HubName::parse(hub).ok()));
        let mut names = term.links(scope.no).links;
        names
            .retain(|link| HubName::parse(link).is_ok_and(|link| hubs.iter().any(|hub| hub.same_hub(&link))));
        Ok(Response::new(v1::GetLinksResponse { header: Some(self.header(&fresh)), names }))
    }
}

/// Returns the other device to which the registration of a listed device belongs.
///
/// A device that was imported in another letter case loses its registration ID to the real one, and is then missing.
/// The advice for a missing device would make the operator delete the real device's enrollment.
fn rival(snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping, entry: &DriftEntry) -> Option<DeviceId> {
    let has_lost_id = entry.drift.class == DriftClass::Missing && mapping.registration == Registration::None;
    if entry.rival.is_some() || !has_lost_id {
        return entry.rival.clone();
    }
    let holders = snapshot.registered(&RegistrationId::parse(device.as_str()).ok()?, mapping.scope).ok()?;
    let mut holders = holders.into_iter().map(|(_, holder, _)| holder);
    holders.find(|holder| holder != device && holder.as_str().eq_ignore_ascii_case(device.as_str()))
}

impl Api {
    async fn verdicts(&self, snapshot: &Snapshot) -> Vec<v1::MigrationVerdict> {
        let mut verdicts = Vec::new();
        for migration in snapshot.migrations().open() {
            let no = migration.head.no;
            let blocker = self.migrator.verdict(snapshot, migration).await.blocker.map(risk_message);
            let awaited = self.migrator.without_revoked(snapshot, migration);
            let migration = awaited.as_ref().map_or(migration, |awaited| &awaited.migration);
            // A migration that waits for a command, such as its next release, shows that instead.
            let stalled = self.migrator.arrivals(no).is_some_and(|history| history.is_stalled)
                && awaited_command(&migration_message(snapshot.topology(), migration)).is_none();
            if blocker.is_some() || stalled {
                verdicts.push(v1::MigrationVerdict { migration: migration_name(no), blocker, stalled });
            }
        }
        verdicts
    }

    async fn device_facts(&self, snapshot: &Snapshot, device: &DeviceId) -> Result<Facts, ApiError> {
        let leader = self.leader()?;
        let mapping =
            find_mapping(snapshot, device)?.ok_or_else(|| names::unknown(ObjectKind::Device, device))?;
        let blocker = self.member_blocker(snapshot, device, &mapping).await;
        let hub = mapping.hub.and_then(|no| snapshot.topology().hub(no));
        let mut drifts = leader.term.drifts.of_device(device).into_iter();
        let drift = drifts.find(|(aspect, _)| {
            matches!(aspect, DriftAspect::Main | DriftAspect::OtherScope | DriftAspect::DisabledEnrollment)
        });
        let switched_by = if snapshot.migrations().is_unreachable(&mapping) {
            mapping.member.map(|member| member.migration)
        } else {
            // Azure may show a former member at a third hub.
            let is_located = drift.as_ref().is_some_and(|(_, entry)| entry.drift.is_elsewhere());
            if is_located { None } else { snapshot.migrations().stranded_by(snapshot.topology(), &mapping) }
        };
        let marked_at = match snapshot.doubt(device.as_str(), &mapping) {
            Some(Doubt::Marked(mark)) => {
                let hub = mark.hub.and_then(|no| snapshot.topology().hub(no));
                Some(hub.map_or("an unknown hub".to_owned(), |hub| hub.name.to_string()))
            }
            _ => None,
        };
        Ok(Facts {
            marked_at,
            operand: shell::operand(device.as_str()),
            status: mapping.status,
            is_retired: mapping.is_retired(),
            has_dps: has_dps(snapshot, device, &mapping),
            hub: hub.map(|hub| hub.name.clone()),
            health: hub.map(|hub| leader.health.of(snapshot.topology(), hub.no)).unwrap_or_default(),
            is_dps_failing: mapping.scope.and_then(|no| leader.term.azure.dps_failures.of(no)).is_some(),
            connected_at: leader.term.drifts.connected_at(device),
            rival: drift.as_ref().and_then(|(_, entry)| rival(snapshot, device, &mapping, entry)),
            drift: drift.map(|(_, entry)| entry.drift),
            registration_failure: leader.term.cache.registration_failure(device),
            connection: leader.connections.get(device, mapping.epoch),
            returned_source: switched_by.and_then(|no| self.migrator.returned_source(snapshot, no)),
            switched_by,
            blocker,
            pending_move: self.pending_move(snapshot, device, &mapping),
        })
    }

    fn pending_move(&self, snapshot: &Snapshot, device: &DeviceId, mapping: &Mapping) -> Option<PendingMove> {
        let member = mapping.member?;
        let is_undone = snapshot.migrations().get(member.migration)?.head.phase.is_undone();
        let destination = match MoveState::pending(snapshot.migrations(), mapping) {
            Some(state) => state.arrival_hub(),
            // Its wave has not started.
            None if !member.is_settled && !is_undone => member.target,
            None => return None,
        };
        let reason = self.migrator.blocked_reasons(&[(device.clone(), mapping.epoch)]).pop().flatten();
        Some(PendingMove {
            migration: member.migration,
            destination: snapshot.topology().hub(destination)?.name.clone(),
            reason: reason.map(|reason| reason.to_string()),
        })
    }

    async fn member_blocker(
        &self,
        snapshot: &Snapshot,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Option<String> {
        let member = mapping.member?;
        let reason = self.migrator.blocked_reasons(&[(device.clone(), mapping.epoch)]).pop().flatten();
        if let Some(reason) = reason.filter(|reason| !Hindrance::is_transient(reason.kind)) {
            return Some(reason.to_string());
        }
        if member.is_instructed {
            return None;
        }
        // In a large move, the leader finds a blocked group long before it has checked each member.
        let blocker =
            self.migrator.group_blocker(snapshot, snapshot.migrations().get(member.migration)?).await?;
        match &blocker.commands[..] {
            [command] => Some(format!("{}; run `{command}`", blocker.text)),
            _ => Some(format!("{}; see `berth migrate status {}`", blocker.text, member.migration)),
        }
    }
}

fn sample_message(&(at, confirmed): &(Timestamp, u64)) -> v1::ArrivalSample {
    v1::ArrivalSample { time: Some(time_message(at)), confirmed }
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

pub(crate) fn describe_scopes(topology: &Topology, ours: Option<ScopeNo>, theirs: Option<ScopeNo>) -> String {
    let name = |no: Option<ScopeNo>| {
        no.and_then(|no| topology.scope(no))
            .map_or("no scope".to_owned(), |scope| format!("scope {}", scope.name))
    };
    format!("the mapping has {}, but the newest registration is in {}", name(ours), name(theirs))
}
