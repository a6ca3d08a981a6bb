//! Resolves a device's drift at an operator's request.

mod mark;
mod unproven;

use berth_consensus::directory::FreshSnapshot;
use berth_consensus::raft::Role;
use berth_core::doubt::Mark;
use berth_core::reconcile::{Drift, DriftClass, adopt, adopt_orphan};
use berth_core::{Command, DeviceId, Outcome, RegistrationId, Scope, SetMark};
use berth_edge::audit;
use berth_proto::convert::{Consistency, parse_enum, status_message, warning_message};
use berth_proto::error::ApiError;
use berth_proto::v1::{self, DriftEnd, DriftResolution};
use berth_reconcile::{DriftAspect, Enforcement, Finding, Proof, QueryError, has_dps};

use crate::rpc::common::{WriteContext, unexpected_outcome};
use crate::rpc::names::find_mapping;
use crate::rpc::{Api, parse_device_id};

const NOT_LOCATED: &str = "the hubs do not show which identity it uses; try again while it is connected, or name its hub with `berth device assign ID --hub HUB --mapping-only`; if DPS has an outdated record of it, delete that first";

impl Api {
    pub(crate) async fn apply_resolution(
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
        let marked =
            find_mapping(&fresh.snapshot, &device)?.filter(|mapping| mapping.standing_mark().is_some());
        match resolution {
            DriftResolution::Unspecified => {
                Err(ApiError::invalid("how", "is missing; use ADOPT, ENFORCE or DISMISS"))
            }
            DriftResolution::Dismiss => {
                let existed = match request.validate_only {
                    true => !self.leader()?.term.drifts.of_device(&device).is_empty(),
                    false => self.leader()?.term.drifts.dismiss(&device),
                };
                if !existed && marked.is_none() {
                    return Err(self.no_drift(&device));
                }
                let response = self.resolution_response(&fresh, &device, DriftEnd::Dismissed)?;
                if let Some(mapping) = marked {
                    let mark = mapping.mark.map(|mark| Mark { is_dismissed: true, ..mark });
                    let command = Command::SetMark(SetMark { device, epoch: mapping.epoch, mark });
                    self.execute(&write, command).await?;
                }
                Ok(response)
            }
            DriftResolution::Adopt => match &marked {
                Some(mapping) => Box::pin(self.adopt_marked(&fresh, &write, &device, mapping)).await,
                None => self.adopt_drift(&fresh, &write, &device).await,
            },
            // The device stays at the other hub until it registers again, so the mark stays too.
            DriftResolution::Enforce => {
                if let Some(mapping) = &marked {
                    Box::pin(self.list_marked(&device, mapping)).await?;
                }
                self.enforce_mapping(&fresh, &write, &device).await
            }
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
        if let Some(response) = self.adopt_unproven(fresh, write, device, &drifts).await? {
            return Ok(response);
        }
        // If the device has several drift records, prefer the newest registration, and then an adoptable one.
        drifts
            .sort_by_key(|(aspect, entry)| (*aspect != DriftAspect::OtherScope, !entry.drift.is_adoptable()));
        let (aspect, entry) = drifts.into_iter().next().ok_or_else(|| self.no_drift(device))?;
        let address =
            entry.scope.and_then(|no| fresh.snapshot.topology().scope(no)).zip(entry.registration.clone());
        if let Some((scope, id)) = &address
            && entry.drift.class == DriftClass::Duplicate
        {
            return self.adopt_registration(write, device, scope, id).await;
        }
        if entry.drift.is_unknown_identity() {
            return self.adopt_identity(write, device).await;
        }
        let Some(mapping) = find_mapping(&fresh.snapshot, device)? else {
            let problem = "the device is not in the directory; add its hub and link it to the scope first";
            return Err(unresolved(device, problem));
        };
        let Some(mut assign) = adopt(device, &mapping, &entry.drift) else {
            let advice = match aspect {
                DriftAspect::StrayIdentity(_) => {
                    "if the device uses that identity, delete its outdated record in DPS first, or without DPS, \
                     record its hub with `berth device move --mapping-only`; otherwise use --dismiss"
                }
                _ if entry.drift.class == DriftClass::Missing && entry.drift.theirs.hub.is_some() => {
                    "a scope that links that hub could not be read, so run `berth doctor`, and then sweep again"
                }
                _ => "assign or remove the device, or dismiss the drift",
            };
            let found = describe_azure_side(&entry.drift);
            let problem = format!("Azure reports {found}, which cannot be adopted; {advice}");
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
                    if result.proof == Proof::Registry
                        && !has_dps(&fresh.snapshot, device, &mapping)
                        && entry.drift.is_elsewhere() =>
                {
                    return Err(unresolved(device, NOT_LOCATED));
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
        if let Some((scope, id)) = address {
            let is_taken =
                fresh.snapshot.registered(&id, Some(scope.no)).is_ok_and(|holders| !holders.is_empty());
            if is_taken && !write.validate_only() {
                self.release_registration(device, scope, &id).await?;
            }
            assign.scope = Some(scope.name.clone());
            assign.registration = Some(id);
            assign.status = entry.drift.theirs.status;
        }
        self.commit_adoption(write, device, aspect, Command::Assign(assign)).await
    }

    async fn commit_adoption(
        &self,
        write: &WriteContext,
        device: &DeviceId,
        aspect: DriftAspect,
        command: Command,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        let (header, outcome) = self.execute(write, command).await?;
        let (response, epoch) = adoption_response(header, &outcome)?;
        if !write.validate_only()
            && let Some(leader) = self.reconciler.leader()
        {
            leader.verifier.record_adoption(device, aspect, epoch);
        }
        Ok(v1::ResolveDriftResponse { azure_prevails: aspect == DriftAspect::DisabledEnrollment, ..response })
    }

    /// Adds a device that only a hub knows.
    async fn adopt_identity(
        &self,
        write: &WriteContext,
        device: &DeviceId,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        let result = self.leader()?.verifier.search_for_orphan(device).await;
        let orphan = result.map_err(|error| unverified(device, error))?;
        let orphan = orphan.ok_or_else(|| unresolved(device, NOT_LOCATED))?;
        let (header, outcome) = self.execute(write, Command::Assign(adopt_orphan(device, &orphan))).await?;
        Ok(adoption_response(header, &outcome)?.0)
    }

    /// Gives a device the registration ID that another mapping holds.
    async fn adopt_registration(
        &self,
        write: &WriteContext,
        device: &DeviceId,
        scope: &Scope,
        id: &RegistrationId,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        if !write.validate_only() {
            self.release_registration(device, scope, id).await?;
            let result = self.leader()?.verifier.adopt_registration(device, scope, id).await;
            let verification = result.map_err(|error| unverified(device, error))?;
            if verification.finding != Finding::Changed {
                return Err(unresolved(device, "Azure has changed; review the drift and try again"));
            }
        }
        self.resolution_response(&self.directory.read(Consistency::Local).await?, device, DriftEnd::Adopted)
    }

    async fn release_registration(
        &self,
        device: &DeviceId,
        scope: &Scope,
        id: &RegistrationId,
    ) -> Result<(), ApiError> {
        let result = self.leader()?.verifier.release_registration(device, scope, id).await;
        result.map_err(|error| unverified(device, error))
    }

    /// Updates the DPS enrollment to match the directory.
    async fn enforce_mapping(
        &self,
        fresh: &FreshSnapshot,
        write: &WriteContext,
        device: &DeviceId,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        let mut drifts = self.leader()?.term.drifts.of_device(device);
        if drifts.iter().any(|(aspect, _)| *aspect == DriftAspect::OtherScope) {
            return Err(unresolved(
                device,
                "its newest registration is in another scope; adopt that registration, or delete it in DPS",
            ));
        }
        drifts.sort_by_key(|(_, entry)| !entry.is_enforceable());
        let (aspect, entry) = drifts.first().ok_or_else(|| self.no_drift(device))?;
        let mapping = find_mapping(&fresh.snapshot, device)?;
        let (Some(mapping), true) = (mapping, entry.is_enforceable()) else {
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
            Enforcement::Deferred(error) => Err(unverified(device, error)),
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

fn unverified(device: &DeviceId, error: QueryError) -> ApiError {
    error.cause.into_api_error(device, error.problem, error.retry_after)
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
