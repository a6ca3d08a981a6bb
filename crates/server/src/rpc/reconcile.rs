//! `ReconcileService`. Only the leader serves it, because only the leader queries Azure and stores the
//! findings.

use std::sync::Arc;

use berth_consensus::directory::FreshSnapshot;
use berth_consensus::raft::Role;
use berth_core::reconcile::{Drift, DriftSide, NoHubReason, adopt};
use berth_core::{
    Command, DeviceId, Hub, HubName, HubNo, ObjectKind, Outcome, Scope, ScopeName, ScopeNo, Topology,
};
use berth_edge::audit;
use berth_proto::convert::{
    Consistency, absence_message, drift_from, drift_message, duration_message, mapping_message, parse_enum,
    status_message, warning_message,
};
use berth_proto::error::ApiError;
use berth_proto::v1::azure_budget::Place;
use berth_proto::v1::reconcile_service_server::ReconcileService;
use berth_proto::v1::{self, DriftEnd, DriftResolution, ReportFinding};
use berth_reconcile::{
    BudgetStatus, DriftAspect, DriftEntry, DriftKey, Enforcement, Finding, GRANT_TTL, Leader,
    is_second_identity,
};
use berth_store::machine::Snapshot;
use tonic::{Request, Response, Status};

use super::common::{WriteContext, request_actor, unexpected_outcome};
use super::names::{self, find_mapping};
use super::topology::pages::{page, page_size};
use super::{Api, parse_device_id};

/// Default and maximum page size.
const DRIFT_PAGE_SIZES: (u32, u32) = (100, 1_000);
/// Maximum operations per grant. A token bucket holds no more than this.
const GRANT_OPERATIONS_MAX: u32 = 100;

#[tonic::async_trait]
impl ReconcileService for Api {
    async fn reconcile_device(
        &self,
        request: Request<v1::ReconcileDeviceRequest>,
    ) -> Result<Response<v1::ReconcileDeviceResponse>, Status> {
        Ok(Response::new(self.compare_with_azure(&request.into_inner()).await?))
    }

    async fn list_drift(
        &self,
        request: Request<v1::ListDriftRequest>,
    ) -> Result<Response<v1::ListDriftResponse>, Status> {
        Ok(Response::new(self.drift_page(&request.into_inner()).await?))
    }

    async fn resolve_drift(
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

    async fn start_sweep(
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

    async fn get_sweep(
        &self,
        _: Request<v1::GetSweepRequest>,
    ) -> Result<Response<v1::GetSweepResponse>, Status> {
        Ok(Response::new(self.handle_get_sweep().await?))
    }

    async fn cancel_sweep(
        &self,
        request: Request<v1::CancelSweepRequest>,
    ) -> Result<Response<v1::CancelSweepResponse>, Status> {
        let actor = request_actor(&request);
        Ok(Response::new(self.handle_cancel_sweep(actor, &request.into_inner()).await?))
    }

    async fn resume_azure_writes(
        &self,
        request: Request<v1::ResumeAzureWritesRequest>,
    ) -> Result<Response<v1::ResumeAzureWritesResponse>, Status> {
        let actor = request_actor(&request);
        Ok(Response::new(self.handle_resume_azure_writes(actor, &request.into_inner()).await?))
    }

    async fn get_budget(
        &self,
        request: Request<v1::GetBudgetRequest>,
    ) -> Result<Response<v1::GetBudgetResponse>, Status> {
        Ok(Response::new(self.budget_page(&request.into_inner()).await?))
    }

    async fn grant_operations(
        &self,
        request: Request<v1::GrantOperationsRequest>,
    ) -> Result<Response<v1::GrantOperationsResponse>, Status> {
        Ok(Response::new(self.grant_from_budget(&request.into_inner()).await?))
    }
}

impl Api {
    /// Performs a linearizable read, and fails unless this node is the leader.
    pub(super) async fn leader_read(&self) -> Result<FreshSnapshot, ApiError> {
        let fresh = self.directory.barrier().await?;
        if fresh.role == Role::Leader { Ok(fresh) } else { Err(self.not_leader()) }
    }

    pub(super) fn leader(&self) -> Result<Arc<Leader>, ApiError> {
        self.reconciler.leader().ok_or_else(|| self.not_leader())
    }

    pub(super) fn not_leader(&self) -> ApiError {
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
        let result = self.leader()?.verifier.verify_device(&device).await;
        self.leader()?.verifier.recheck_secondary_drift(&device, result.finding == Finding::Confirmed).await;
        let fresh = self.directory.read(Consistency::Local).await?;
        let (snapshot, topology) = (&fresh.snapshot, fresh.snapshot.topology());
        let mapping = find_mapping(snapshot, &device)?;
        let mut response = v1::ReconcileDeviceResponse {
            header: Some(self.header(&fresh)),
            again_after: (!result.retry_after.is_zero()).then(|| duration_message(result.retry_after)),
            ..Default::default()
        };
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
                response.problem =
                    self.leader()?.term.cache.registration_failure(&device).unwrap_or_default();
                (ReportFinding::Negative, drift)
            }
            Finding::NotVerified { problem, .. } => {
                response.problem = problem;
                (ReportFinding::NotVerified, None)
            }
        };
        // Prefer the recorded drift, which includes the time that it was first seen.
        let drifts = self.leader()?.term.drifts.of_device(&device);
        let enrolled = drifts.iter().find(|(aspect, _)| *aspect == DriftAspect::EnrolledHub);
        let (finding, drift, main) = match enrolled.filter(|_| finding == ReportFinding::Confirmed) {
            Some((aspect, entry)) => (ReportFinding::Drift, Some(entry.drift.clone()), *aspect),
            None => (finding, drift, DriftAspect::Main),
        };
        response.finding = finding as i32;
        let (own, others): (Vec<_>, Vec<_>) = drifts.into_iter().partition(|(aspect, _)| *aspect == main);
        response.drift = drift.map(|drift| match own.first() {
            Some((aspect, entry)) => drift_record(topology, &device, *aspect, entry),
            None => base_record(&device, mapping.is_some(), &drift),
        });
        response.others =
            others.iter().map(|(aspect, entry)| drift_record(topology, &device, *aspect, entry)).collect();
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
        let page = self.leader()?.term.drifts.page(after.as_ref(), count as usize, matches);

        let last = page.drifts.last().filter(|_| page.has_more);
        let topology = fresh.snapshot.topology();
        Ok(v1::ListDriftResponse {
            header: Some(self.header(&fresh)),
            next_page_token: last.map(|(key, _)| encode_page_token(key)).unwrap_or_default(),
            drifts: page
                .drifts
                .iter()
                .map(|((device, aspect), entry)| drift_record(topology, device, *aspect, entry))
                .collect(),
            dropped: page.dropped,
        })
    }

    async fn apply_resolution(
        &self,
        actor: String,
        request: &v1::ResolveDriftRequest,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let device = parse_device_id(&request.device_id)?;
        let resolution = parse_enum("drift resolution", request.how);
        let resolution = resolution.map_err(|problem| ApiError::invalid("how", problem))?;
        audit::note_object(
            format!("devices/{device}"),
            serde_json::json!({ "how": request.how().as_str_name() }),
        );
        let fresh = self.leader_read().await?;
        match resolution {
            DriftResolution::Unspecified => {
                Err(ApiError::invalid("how", "is missing; use ADOPT, ENFORCE or DISMISS"))
            }
            DriftResolution::Dismiss => {
                let existed = match request.validate_only {
                    true => !self.leader()?.term.drifts.of_device(&device).is_empty(),
                    false => self.leader()?.term.drifts.dismiss(&device),
                };
                if !existed {
                    return Err(self.no_drift(&device));
                }
                self.resolution_response(&fresh, &device, DriftEnd::Dismissed)
            }
            DriftResolution::Adopt => self.adopt_drift(&fresh, &write, &device).await,
            DriftResolution::Enforce => self.enforce_mapping(&fresh, &write, &device).await,
        }
    }

    /// Updates the directory to match Azure, if Azure still reports the recorded drift.
    async fn adopt_drift(
        &self,
        fresh: &FreshSnapshot,
        write: &WriteContext,
        device: &DeviceId,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        // Adoption removes the drift record, so a retry must get its outcome from the reply table.
        if let Some(id) = write.request_id()
            && let Some(outcome) = self.directory.reply(id)?
        {
            if !matches!(outcome, Outcome::Assigned { .. }) {
                return Err(berth_core::Rejection::RequestIdReused { request_id: id.to_string() }.into());
            }
            return Ok(adoption_response(self.write_header(outcome.revision()), &outcome)?.0);
        }
        let mut drifts = self.leader()?.term.drifts.of_device(device);
        // If the device has several drift records, prefer an adoptable one.
        drifts.sort_by_key(|(_, entry)| !entry.drift.is_adoptable());
        let (aspect, entry) = drifts.into_iter().next().ok_or_else(|| self.no_drift(device))?;
        let Some(mapping) = find_mapping(&fresh.snapshot, device)? else {
            let problem = "the device is not in the directory; add its hub and link it to the scope first";
            return Err(unresolved(device, problem));
        };
        let Some(assign) = adopt(device, &mapping, &entry.drift) else {
            let problem = format!(
                "Azure reports {}, which cannot be adopted; assign or remove the device, or dismiss the \
                 drift",
                describe_azure_side(&entry.drift)
            );
            return Err(unresolved(device, problem));
        };
        if !write.validate_only() {
            let result = self.leader()?.verifier.verify_drift(device, mapping.epoch, aspect).await;
            let drift = match result.finding {
                Finding::Drift(drift) | Finding::Negative { drift: Some(drift), .. } => drift,
                Finding::NotVerified { problem, cause } => {
                    return Err(cause.into_api_error(device, problem, result.retry_after));
                }
                Finding::Confirmed
                | Finding::Changed
                | Finding::Superseded
                | Finding::Negative { drift: None, .. } => {
                    let latest = self.directory.read(Consistency::Local).await?;
                    return self.resolution_response(&latest, device, DriftEnd::Settled);
                }
            };
            if (drift.class, &drift.theirs) != (entry.drift.class, &entry.drift.theirs) {
                let problem = format!(
                    "Azure now reports {}; review the drift and try again",
                    describe_azure_side(&drift)
                );
                return Err(unresolved(device, problem));
            }
        }
        let (header, outcome) = self.execute(write, Command::Assign(assign)).await?;
        let (response, epoch) = adoption_response(header, &outcome)?;
        if !write.validate_only()
            && let Some(leader) = self.reconciler.leader()
        {
            leader.verifier.record_adoption(device, aspect, epoch);
        }
        Ok(v1::ResolveDriftResponse { azure_prevails: aspect == DriftAspect::DisabledEnrollment, ..response })
    }

    /// Updates the DPS enrollment to match the directory.
    async fn enforce_mapping(
        &self,
        fresh: &FreshSnapshot,
        write: &WriteContext,
        device: &DeviceId,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        let mut drifts = self.leader()?.term.drifts.of_device(device);
        drifts.sort_by_key(|(_, entry)| !entry.drift.is_enforceable());
        let (aspect, entry) = drifts.first().ok_or_else(|| self.no_drift(device))?;
        let mapping = find_mapping(&fresh.snapshot, device)?;
        let Some(mapping) = mapping.filter(|_| entry.drift.is_enforceable()) else {
            let problem =
                "DPS does not assign a different hub than the directory, so there is nothing to rewrite";
            return Err(unresolved(device, problem));
        };
        if write.validate_only() {
            return self.resolution_response(fresh, device, DriftEnd::Enforced);
        }
        let result = self.leader()?.verifier.verify_drift(device, mapping.epoch, *aspect).await;
        match result.finding {
            Finding::Drift(drift) if drift.is_enforceable() => {}
            Finding::NotVerified { problem, cause } => {
                return Err(cause.into_api_error(device, problem, result.retry_after));
            }
            _ => {
                let latest = self.directory.read(Consistency::Local).await?;
                return self.resolution_response(&latest, device, DriftEnd::Settled);
            }
        }
        match self.leader()?.enrollments.enforce(device, mapping.epoch).await {
            Enforcement::Written | Enforcement::UpToDate => {
                self.resolution_response(fresh, device, DriftEnd::Enforced)
            }
            Enforcement::NoLever(problem) => Err(unresolved(device, problem)),
            Enforcement::Deferred { problem, retry_after } => {
                Err(ApiError::Unverified { device: device.to_string(), problem, retry_after })
            }
        }
    }

    fn resolution_response(
        &self,
        fresh: &FreshSnapshot,
        device: &DeviceId,
        end: DriftEnd,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        let epoch = find_mapping(&fresh.snapshot, device)?.map_or(0, |mapping| mapping.epoch.0);
        let header = Some(self.header(fresh));
        Ok(v1::ResolveDriftResponse { header, end: end as i32, epoch, ..Default::default() })
    }

    /// Returns `DriftUnknown`, or `NotLeader` if this node has lost the leadership and with it the drift
    /// records.
    fn no_drift(&self, device: &DeviceId) -> ApiError {
        match self.directory.role() {
            Role::Leader => ApiError::DriftUnknown { device: device.to_string() },
            Role::Follower | Role::Learner => self.not_leader(),
        }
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

fn adoption_response(
    header: v1::ResponseHeader,
    outcome: &Outcome,
) -> Result<(v1::ResolveDriftResponse, berth_core::Epoch), ApiError> {
    let Outcome::Assigned { epoch, over_soft, .. } = outcome else { return Err(unexpected_outcome(outcome)) };
    let warnings = over_soft.iter().map(warning_message).collect();
    let end = DriftEnd::Adopted as i32;
    let response = v1::ResolveDriftResponse {
        header: Some(header),
        end,
        epoch: epoch.0,
        warnings,
        azure_prevails: false,
    };
    Ok((response, *epoch))
}

fn unresolved(device: &DeviceId, problem: impl Into<String>) -> ApiError {
    ApiError::DriftStands { device: device.to_string(), problem: problem.into() }
}

/// Summarizes Azure's side of a drift.
fn describe_azure_side(drift: &Drift) -> String {
    match (&drift.theirs.hub, drift.theirs.status) {
        (Some(hub), _) => format!("{}: hub `{hub}`", drift.class.name()),
        (None, Some(status)) => {
            let status = status_message(status).as_str_name();
            format!("{}: {}", drift.class.name(), status.trim_start_matches("MAPPING_STATUS_"))
        }
        (None, None) => format!("{}: no record of the device", drift.class.name()),
    }
}

fn encode_page_token((device, aspect): &DriftKey) -> String {
    match aspect {
        DriftAspect::Main => device.to_string(),
        DriftAspect::DisabledEnrollment => format!("{device} b"),
        DriftAspect::EnrolledHub => format!("{device} h"),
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
pub(super) fn optional_scope(snapshot: &Snapshot, name: &str) -> Result<Option<ScopeNo>, ApiError> {
    if name.is_empty() {
        return Ok(None);
    }
    let name = ScopeName::parse(name).map_err(|error| ApiError::invalid("scope", error))?;
    names::scope_no(snapshot, &name).map(Some)
}

pub(super) fn drift_record(
    topology: &Topology,
    device: &DeviceId,
    aspect: DriftAspect,
    entry: &DriftEntry,
) -> v1::DriftRecord {
    let scope = entry.scope.and_then(|no| topology.scope(no)).map(|scope| scope.name.to_string());
    let has_mapping = entry.drift.ours.status.is_some();
    v1::DriftRecord {
        since: Some(timestamp(entry.since_ms)),
        scope: scope.unwrap_or_default(),
        second_identity: is_second_identity(aspect, &entry.drift),
        ..base_record(device, has_mapping, &entry.drift)
    }
}

fn base_record(device: &DeviceId, has_mapping: bool, drift: &Drift) -> v1::DriftRecord {
    let side = |side: &DriftSide| v1::DriftSide {
        hub: side.hub.as_ref().map(ToString::to_string).unwrap_or_default(),
        status: side.status.map(|status| status_message(status) as i32),
    };
    let mut resolutions = vec![DriftResolution::Dismiss as i32];
    if has_mapping && drift.is_adoptable() {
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

pub(super) fn timestamp(ms: u64) -> prost_types::Timestamp {
    berth_proto::convert::time_message(berth_core::Timestamp(ms))
}
