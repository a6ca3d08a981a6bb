//! `ReconcileService`. Only the leader serves it, because only the leader queries Azure and stores the
//! findings.

use std::sync::Arc;

use berth_consensus::directory::FreshSnapshot;
use berth_consensus::raft::Role;
use berth_core::reconcile::{Conclusion, Drift, DriftClass, DriftSide, NoHubReason};
use berth_core::{DeviceId, Hub, HubName, HubNo, ObjectKind, Scope, ScopeName, ScopeNo, Topology};
use berth_edge::audit;
use berth_io::shell;
use berth_proto::convert::{
    Consistency, absence_message, drift_from, drift_message, duration_message, mapping_message,
    status_message,
};
use berth_proto::error::ApiError;
use berth_proto::v1::azure_budget::Place;
use berth_proto::v1::{self, DriftResolution, ReportFinding};
use berth_reconcile::{
    BudgetStatus, DriftAspect, DriftEntry, DriftKey, FailureCause, Finding, GRANT_TTL, Leader, Term,
    Verification, is_second_identity,
};
use berth_store::machine::Snapshot;
use tonic::{Request, Response, Status};

use super::common::request_actor;
use super::names::{self, find_mapping};
use super::topology::pages::{page, page_size};
use super::{Api, parse_device_id};
use crate::diagnose::observations::describe_scopes;

/// Default and maximum page size.
const DRIFT_PAGE_SIZES: (u32, u32) = (100, 1_000);
/// Maximum operations per grant. A token bucket holds no more than this.
const GRANT_OPERATIONS_MAX: u32 = 100;

/// The handlers of `ReconcileService`.
impl Api {
    pub(super) async fn reconcile_device(
        &self,
        request: Request<v1::ReconcileDeviceRequest>,
    ) -> Result<Response<v1::ReconcileDeviceResponse>, Status> {
        Ok(Response::new(self.compare_with_azure(&request.into_inner()).await?))
    }

    pub(super) async fn list_drift(
        &self,
        request: Request<v1::ListDriftRequest>,
    ) -> Result<Response<v1::ListDriftResponse>, Status> {
        Ok(Response::new(self.drift_page(&request.into_inner()).await?))
    }

    pub(super) async fn resolve_drift(
        &self,
        request: Request<v1::ResolveDriftRequest>,
    ) -> Result<Response<v1::ResolveDriftResponse>, Status> {
        let actor = request_actor(&request);
        let request = request.into_inner();
        let arguments = format!("{} {}", request.device_id, request.how);
        let call = Box::pin(self.apply_resolution(actor, &request));
        Ok(Response::new(
            self.resolved_drift.once(&request.request_id, request.validate_only, arguments, call).await?,
        ))
    }

    pub(super) async fn start_sweep(
        &self,
        request: Request<v1::StartSweepRequest>,
    ) -> Result<Response<v1::StartSweepResponse>, Status> {
        let actor = request_actor(&request);
        let request = request.into_inner();
        let arguments = format!("{} {}", request.scope, request.hub);
        let call = Box::pin(self.handle_start_sweep(actor, &request));
        let mut response =
            self.started_sweeps.once(&request.request_id, request.validate_only, arguments, call).await?;
        if let Some(sweep) = &mut response.sweep {
            self.refresh_sweep(sweep);
        }
        Ok(Response::new(response))
    }

    pub(super) async fn get_sweep(
        &self,
        _: Request<v1::GetSweepRequest>,
    ) -> Result<Response<v1::GetSweepResponse>, Status> {
        Ok(Response::new(self.handle_get_sweep().await?))
    }

    pub(super) async fn cancel_sweep(
        &self,
        request: Request<v1::CancelSweepRequest>,
    ) -> Result<Response<v1::CancelSweepResponse>, Status> {
        let actor = request_actor(&request);
        Ok(Response::new(self.handle_cancel_sweep(actor, &request.into_inner()).await?))
    }

    pub(super) async fn resume_azure_writes(
        &self,
        request: Request<v1::ResumeAzureWritesRequest>,
    ) -> Result<Response<v1::ResumeAzureWritesResponse>, Status> {
        let actor = request_actor(&request);
        Ok(Response::new(self.handle_resume_azure_writes(actor, &request.into_inner()).await?))
    }

    pub(super) async fn get_budget(
        &self,
        request: Request<v1::GetBudgetRequest>,
    ) -> Result<Response<v1::GetBudgetResponse>, Status> {
        Ok(Response::new(self.budget_page(&request.into_inner()).await?))
    }

    pub(super) async fn grant_operations(
        &self,
        request: Request<v1::GrantOperationsRequest>,
    ) -> Result<Response<v1::GrantOperationsResponse>, Status> {
        Ok(Response::new(self.grant_from_budget(&request.into_inner()).await?))
    }
}

impl Api {
    /// Performs a linearizable read, and fails unless this node is the leader.
    pub(crate) async fn leader_read(&self) -> Result<FreshSnapshot, ApiError> {
        let fresh = self.directory.barrier().await?;
        if fresh.role == Role::Leader { Ok(fresh) } else { Err(self.not_leader()) }
    }

    pub(crate) fn leader(&self) -> Result<Arc<Leader>, ApiError> {
        self.reconciler.leader().ok_or_else(|| self.not_leader())
    }

    pub(crate) fn not_leader(&self) -> ApiError {
        let node_id = self.directory.node().id;
        ApiError::NotLeader { leader: self.directory.leader().filter(|leader| leader.node_id != node_id) }
    }

    async fn compare_with_azure(
        &self,
        request: &v1::ReconcileDeviceRequest,
    ) -> Result<v1::ReconcileDeviceResponse, ApiError> {
        let device = parse_device_id(&request.device_id)?;
        audit::note_object(format!("devices/{device}"), serde_json::Value::Null);
        self.leader_read().await?;
        let mut followed = None;
        if request.status_changed {
            followed = Box::pin(self.leader()?.verifier.follow_status(&device)).await;
        }
        let result = match followed {
            Some(result) => result,
            None => {
                let result = self.leader()?.verifier.verify_device(&device).await;
                self.refresh_details(&device, &result).await?;
                result
            }
        };
        let fresh = self.directory.read(Consistency::Local).await?;
        let (snapshot, topology) = (&fresh.snapshot, fresh.snapshot.topology());
        let mapping = find_mapping(snapshot, &device)?;
        let mut response = v1::ReconcileDeviceResponse {
            header: Some(self.header(&fresh)),
            again_after: (!result.retry_after.is_zero()).then(|| duration_message(result.retry_after)),
            ..Default::default()
        };
        let is_elsewhere = matches!(result.conclusion, Some((Conclusion::Elsewhere { .. }, _)));
        let doubt = result.conclusion.map(|(_, problem)| problem);
        let (finding, drift) = match result.finding {
            Finding::Confirmed => (ReportFinding::Confirmed, None),
            Finding::Changed => (ReportFinding::Changed, None),
            Finding::Superseded => (ReportFinding::Stale, None),
            Finding::Drift(drift) => (ReportFinding::Drift, Some(drift)),
            Finding::Negative { kind: NoHubReason::Unknown, .. } if mapping.is_none() => {
                let (kind, device) = (absence_message(NoHubReason::Unknown), device.to_string());
                return Err(ApiError::NoHub { device, kind, epoch: 0, remember_for: result.retry_after });
            }
            Finding::Negative { kind, drift } => {
                response.negative = absence_message(kind) as i32;
                let failed_registration = self.leader()?.term.cache.registration_failure(&device);
                response.problem = failed_registration.or(doubt).unwrap_or_default();
                (ReportFinding::Negative, drift)
            }
            Finding::NotVerified { problem, cause } => {
                response.problem = problem;
                response.budget_spent = matches!(cause, FailureCause::BudgetSpent { .. });
                (ReportFinding::NotVerified, None)
            }
        };
        // Prefer the recorded drift, which includes the time that it was first seen.
        let leader = self.leader()?;
        let drifts = leader.term.drifts.of_device(&device);
        let enrolled = drifts
            .iter()
            .rfind(|(aspect, _)| matches!(aspect, DriftAspect::EnrolledHub | DriftAspect::OtherScope));
        let enrolled = enrolled
            .filter(|(_, entry)| finding == ReportFinding::Confirmed || drift.as_ref() == Some(&entry.drift));
        // Callers take `MISSING` for a deletion, so a device that is connected elsewhere must not get it.
        let connected = drifts.iter().find(|(_, entry)| is_elsewhere && entry.is_connected);
        if connected.is_some() {
            response.negative = 0;
            response.problem.clear();
        }
        let (finding, drift, main) = match connected.or(enrolled) {
            Some((aspect, entry)) => (ReportFinding::Drift, Some(entry.drift.clone()), *aspect),
            None => {
                let listed = drifts.iter().find(|(_, entry)| drift.as_ref() == Some(&entry.drift));
                (finding, drift, listed.map_or(DriftAspect::Main, |(aspect, _)| *aspect))
            }
        };
        response.finding = finding as i32;
        let (own, others): (Vec<_>, Vec<_>) = drifts.into_iter().partition(|(aspect, _)| *aspect == main);
        if let Some((DriftAspect::OtherScope, entry)) = own.first() {
            response.problem =
                describe_scopes(topology, mapping.as_ref().and_then(|mapping| mapping.scope), entry.scope);
        }
        if let Some((DriftAspect::Main, DriftEntry { registration: Some(id), scope, .. })) = own.first()
            && let Some((_, holder, _)) = snapshot.registered(id, *scope).unwrap_or_default().first()
        {
            response.problem = format!(
                "the mapping of `{holder}` has its registration ID; see `berth reconcile device {}`",
                shell::operand(holder.as_str())
            );
        }
        if drift.as_ref().is_some_and(Drift::is_unknown_identity) {
            response.problem = format!(
                "only a hub knows the device; if it does not use DPS, add it with `berth reconcile resolve --adopt {}`",
                shell::operand(device.as_str())
            );
        }
        response.drift = drift.map(|drift| match own.first() {
            Some((aspect, entry)) => drift_record(&leader.term, topology, &device, *aspect, entry),
            None => base_record(&device, mapping.is_some(), &drift),
        });
        response.others = others
            .iter()
            .map(|(aspect, entry)| drift_record(&leader.term, topology, &device, *aspect, entry))
            .collect();
        response.mapping = mapping.map(|mapping| {
            mapping_message(
                topology,
                snapshot.migrations(),
                snapshot.labels(mapping.labels),
                device.as_str(),
                &mapping,
            )
        });
        Ok(response)
    }

    /// Reads what the response and the diagnosis show besides the finding.
    async fn refresh_details(&self, device: &DeviceId, result: &Verification) -> Result<(), ApiError> {
        let leader = self.leader()?;
        // A deletion sends events, which callers repeat. They must cost no read until the proof is due.
        if result.awaits_proof {
            leader.connections.note_missing(device);
            return Ok(());
        }
        leader.verifier.recheck_secondary_drift(device, result.finding == Finding::Confirmed).await;
        // A flood of requests must not spend the twin reads that moves need.
        let is_shed = matches!(
            result.finding,
            Finding::NotVerified {
                cause: FailureCause::BudgetSpent { .. }
                    | FailureCause::Throttled { .. }
                    | FailureCause::Overloaded,
                ..
            }
        );
        if !is_shed {
            Box::pin(leader.connections.refresh(device)).await;
        }
        Ok(())
    }

    async fn drift_page(&self, request: &v1::ListDriftRequest) -> Result<v1::ListDriftResponse, ApiError> {
        let count = page_size(request.page_size, DRIFT_PAGE_SIZES)?;
        let class = drift_from(request.class).map_err(|problem| ApiError::invalid("class", problem))?;
        let after = match request.page_token.as_str() {
            "" => None,
            token => Some(decode_page_token(token).ok_or_else(|| {
                ApiError::invalid(
                    "page_token",
                    "is not a token of this listing; pass it exactly as it was received",
                )
            })?),
        };
        let fresh = self.leader_read().await?;
        let scope = optional_scope(&fresh.snapshot, &request.scope)?;
        let matches = |entry: &DriftEntry| {
            class.is_none_or(|class| class == entry.drift.class)
                && scope.is_none_or(|scope| Some(scope) == entry.scope)
        };
        let leader = self.leader()?;
        let page = leader.term.drifts.page(after.as_ref(), count as usize, matches);

        let last = page.drifts.last().filter(|_| page.has_more);
        let topology = fresh.snapshot.topology();
        Ok(v1::ListDriftResponse {
            header: Some(self.header(&fresh)),
            next_page_token: last.map(|(key, _)| encode_page_token(key)).unwrap_or_default(),
            drifts: page
                .drifts
                .iter()
                .map(|((device, aspect), entry)| drift_record(&leader.term, topology, device, *aspect, entry))
                .collect(),
            dropped: page.dropped,
        })
    }

    async fn budget_page(&self, request: &v1::GetBudgetRequest) -> Result<v1::GetBudgetResponse, ApiError> {
        let fresh = self.leader_read().await?;
        let topology = fresh.snapshot.topology();
        let scope_filter = optional_scope(&fresh.snapshot, &request.scope)?;
        let hub_filter = optional_hub(&fresh.snapshot, &request.hub)?;
        let mut services: Vec<(String, BudgetedService<'_>)> = Vec::new();
        if scope_filter.is_none() {
            let hubs = topology.hubs().filter(|hub| hub_filter.is_none_or(|no| no == hub.no));
            services.extend(hubs.map(|hub| (format!("hub {}", hub.name), BudgetedService::Hub(hub))));
        }
        if hub_filter.is_none() {
            let scopes = topology.scopes().filter(|scope| scope_filter.is_none_or(|no| no == scope.no));
            services
                .extend(scopes.map(|scope| (format!("scope {}", scope.name), BudgetedService::Scope(scope))));
        }
        services.sort_by(|(a, _), (b, _)| a.cmp(b));
        let all = services.iter().map(|(name, service)| (name.as_str(), service));
        let message = |service: &BudgetedService<'_>| self.budget_message(service).unwrap_or_default();
        let (budgets, next) = page(all, request.page_size, &request.page_token, |_| true, message)?;
        if budgets.iter().any(|budget| budget.place.is_none()) {
            return Err(self.not_leader());
        }
        Ok(v1::GetBudgetResponse { header: Some(self.header(&fresh)), budgets, next_page_token: next })
    }

    async fn grant_from_budget(
        &self,
        request: &v1::GrantOperationsRequest,
    ) -> Result<v1::GrantOperationsResponse, ApiError> {
        if !(1..=GRANT_OPERATIONS_MAX).contains(&request.operations) {
            let problem = format!("is {}; 1 to {GRANT_OPERATIONS_MAX} are allowed", request.operations);
            return Err(ApiError::invalid("operations", problem));
        }
        let name = ScopeName::parse(&request.scope).map_err(|error| ApiError::invalid("scope", error))?;
        let fresh = self.leader_read().await?;
        let scope = fresh.snapshot.topology().scope_named(&name);
        let scope = scope.ok_or_else(|| names::unknown(ObjectKind::Scope, &name))?;
        let (operations, again_after) = self.leader()?.term.azure.grant(scope, request.operations);
        Ok(v1::GrantOperationsResponse {
            header: Some(self.header(&fresh)),
            operations,
            expires_after: Some(duration_message(GRANT_TTL)),
            retry_after: again_after.map(duration_message),
        })
    }

    fn budget_message(&self, service: &BudgetedService<'_>) -> Option<v1::AzureBudget> {
        let (place, budget) = match service {
            BudgetedService::Hub(hub) => {
                (Place::Hub(hub.name.to_string()), self.reconciler.term()?.azure.hub_budget(hub))
            }
            BudgetedService::Scope(scope) => {
                (Place::Scope(scope.name.to_string()), self.reconciler.term()?.azure.scope_budget(scope))
            }
        };
        let BudgetStatus {
            share_percent,
            per_minute,
            available: left,
            throttled_until_ms: closed_until_ms,
            read_through_per_minute,
        } = budget;
        Some(v1::AzureBudget {
            place: Some(place),
            share_percent: share_percent.into(),
            per_minute,
            left,
            closed_until: closed_until_ms.map(timestamp),
            read_through_per_minute,
        })
    }
}

/// An Azure service that has a budget.
enum BudgetedService<'a> {
    Hub(&'a Hub),
    Scope(&'a Scope),
}

fn encode_page_token((device, aspect): &DriftKey) -> String {
    match aspect {
        DriftAspect::Main => device.to_string(),
        DriftAspect::DisabledEnrollment => format!("{device} b"),
        DriftAspect::EnrolledHub => format!("{device} h"),
        DriftAspect::OtherScope => format!("{device} s"),
        DriftAspect::SecondEnrollment => format!("{device} e"),
        DriftAspect::StrayIdentity(HubNo(no)) => format!("{device} {no}"),
    }
}

fn decode_page_token(token: &str) -> Option<DriftKey> {
    // No device ID has a space.
    let (device, aspect) = match token.split_once(' ') {
        None => (token, DriftAspect::Main),
        Some((device, "b")) => (device, DriftAspect::DisabledEnrollment),
        Some((device, "h")) => (device, DriftAspect::EnrolledHub),
        Some((device, "s")) => (device, DriftAspect::OtherScope),
        Some((device, "e")) => (device, DriftAspect::SecondEnrollment),
        Some((device, no)) => (device, DriftAspect::StrayIdentity(HubNo(no.parse().ok()?))),
    };
    Some((DeviceId::parse(device).ok()?, aspect))
}

/// Resolves a hub filter. An empty name means no filter.
pub(super) fn optional_hub(snapshot: &Snapshot, name: &str) -> Result<Option<HubNo>, ApiError> {
    if name.is_empty() {
        return Ok(None);
    }
    let name = HubName::parse(name).map_err(|error| ApiError::invalid("hub", error))?;
    names::hub_no(snapshot, &name).map(Some)
}

/// Resolves a scope filter. An empty name means no filter.
pub(crate) fn optional_scope(snapshot: &Snapshot, name: &str) -> Result<Option<ScopeNo>, ApiError> {
    if name.is_empty() {
        return Ok(None);
    }
    let name = ScopeName::parse(name).map_err(|error| ApiError::invalid("scope", error))?;
    names::scope_no(snapshot, &name).map(Some)
}

pub(super) fn drift_record(
    term: &Term,
    topology: &Topology,
    device: &DeviceId,
    aspect: DriftAspect,
    entry: &DriftEntry,
) -> v1::DriftRecord {
    let scope = entry.scope.and_then(|no| topology.scope(no)).map(|scope| scope.name.to_string());
    let has_mapping = entry.drift.ours.status.is_some();
    let mut record = base_record(device, has_mapping, &entry.drift);
    if entry.registration.is_some() && entry.drift.class != DriftClass::HubNotLinked {
        record.resolutions = vec![DriftResolution::Adopt as i32, DriftResolution::Dismiss as i32];
    }
    // A group's member without a record looks the same as a device without DPS.
    if let Ok(Some(mapping)) = term.mapping(device)
        && entry.drift.doubts_scope(&mapping)
        && mapping.scope.and_then(|no| term.group_index.settings(no)).is_some_and(|groups| groups.is_empty())
    {
        record.resolutions.insert(0, DriftResolution::Adopt as i32);
    }
    if !entry.is_enforceable() || !entry.scope.and_then(|no| topology.scope(no)).is_some_and(Scope::has_dps) {
        record.resolutions.retain(|how| *how != DriftResolution::Enforce as i32);
    }
    v1::DriftRecord {
        since: Some(timestamp(entry.since_ms)),
        scope: scope.unwrap_or_default(),
        second_identity: entry.is_second || is_second_identity(aspect, &entry.drift),
        ..record
    }
}

fn base_record(device: &DeviceId, has_mapping: bool, drift: &Drift) -> v1::DriftRecord {
    let side = |side: &DriftSide| v1::DriftSide {
        hub: side.hub.as_ref().map(ToString::to_string).unwrap_or_default(),
        status: side.status.map(|status| status_message(status) as i32),
    };
    let mut resolutions = vec![DriftResolution::Dismiss as i32];
    if (has_mapping && drift.is_adoptable()) || drift.is_unknown_identity() {
        resolutions.insert(0, DriftResolution::Adopt as i32);
    }
    if has_mapping && drift.is_enforceable() {
        resolutions.push(DriftResolution::Enforce as i32);
    }
    v1::DriftRecord {
        device_id: device.to_string(),
        class: drift_message(drift.class) as i32,
        ours: Some(side(&drift.ours)),
        theirs: Some(side(&drift.theirs)),
        resolutions,
        ..Default::default()
    }
}

pub(crate) fn timestamp(ms: u64) -> prost_types::Timestamp {
    berth_proto::convert::time_message(berth_core::Timestamp(ms))
}
