//! The adoptions for which Azure has no proof, so that the operator must name the device.

use berth_consensus::directory::FreshSnapshot;
use berth_core::reconcile::{DriftClass, adopt};
use berth_core::{Command, DeviceId, Mapping, Precondition, Remove};
use berth_proto::error::ApiError;
use berth_proto::v1::{self, DriftEnd};
use berth_reconcile::{DriftAspect, DriftEntry, Proof, has_dps};

use super::{NOT_LOCATED, unresolved, unverified};
use crate::rpc::Api;
use crate::rpc::common::WriteContext;
use crate::rpc::names::find_mapping;

impl Api {
    /// Returns `None` unless the device may be using a copy of its identity, or may not use DPS at all.
    pub(super) async fn adopt_unproven(
        &self,
        fresh: &FreshSnapshot,
        write: &WriteContext,
        device: &DeviceId,
        drifts: &[(DriftAspect, DriftEntry)],
    ) -> Result<Option<v1::ResolveDriftResponse>, ApiError> {
        let Some(mapping) = find_mapping(&fresh.snapshot, device)? else { return Ok(None) };
        let has_proof =
            drifts.iter().any(|(_, entry)| entry.drift.is_adoptable() || entry.registration.is_some());
        if has_proof || mapping.member.is_some() || !has_dps(&fresh.snapshot, device, &mapping) {
            return Ok(None);
        }
        if drifts.iter().any(|(_, entry)| entry.drift.doubts_scope(&mapping)) {
            return self.clear_scope(write, device, &mapping).await.map(Some);
        }
        if !mapping.is_retired() {
            return Ok(None);
        }
        let has_listed_copy =
            drifts.iter().any(|(aspect, _)| matches!(aspect, DriftAspect::StrayIdentity(_)));
        if write.validate_only() && has_listed_copy {
            return self.resolution_response(fresh, device, DriftEnd::Adopted).map(Some);
        }
        let copy = self
            .leader()?
            .verifier
            .find_copy(device, mapping.epoch)
            .await
            .map_err(|error| unverified(device, error))?;
        match copy.and_then(|drift| adopt(device, &mapping, &drift)) {
            Some(assign) => self
                .commit_adoption(write, device, DriftAspect::Main, Command::Assign(assign))
                .await
                .map(Some),
            None if has_listed_copy => Err(unresolved(device, NOT_LOCATED)),
            None => Ok(None),
        }
    }

    async fn clear_scope(
        &self,
        write: &WriteContext,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        if !write.validate_only() {
            let result = self.leader()?.verifier.verify_drift(device, mapping.epoch, DriftAspect::Main).await;
            let result = result.into_result().map_err(|error| unverified(device, error))?;
            let is_orphan = result.finding.drift().is_some_and(|drift| drift.class == DriftClass::Orphan);
            if !is_orphan || result.proof != Proof::Registry {
                let problem = "it keeps its scope, because DPS knows it or its hub does not show it; see `berth reconcile device`";
                return Err(unresolved(device, problem));
            }
        }
        let precondition = Precondition::UnchangedSince(mapping.revision);
        let command = Command::ClearScope(Remove { device: device.clone(), precondition });
        self.commit_adoption(write, device, DriftAspect::Main, command).await
    }
}
