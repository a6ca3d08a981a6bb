//! Resolves the drift of a marked device. The mark outlasts an election, but the drift list does not.

use berth_consensus::directory::FreshSnapshot;
use berth_core::{DeviceId, Mapping};
use berth_proto::convert::Consistency;
use berth_proto::error::ApiError;
use berth_proto::v1::{self, DriftEnd};

use super::{NOT_LOCATED, unresolved, unverified};
use crate::rpc::Api;
use crate::rpc::common::WriteContext;
use crate::rpc::names::find_mapping;

impl Api {
    pub(super) async fn adopt_marked(
        &self,
        fresh: &FreshSnapshot,
        write: &WriteContext,
        device: &DeviceId,
        mapping: &Mapping,
    ) -> Result<v1::ResolveDriftResponse, ApiError> {
        if self.list_marked(device, mapping).await? {
            return self.adopt_drift(fresh, write, device).await;
        }
        let latest = self.directory.read(Consistency::Local).await?;
        if find_mapping(&latest.snapshot, device)?.is_some_and(|mapping| mapping.standing_mark().is_some()) {
            return Err(unresolved(device, NOT_LOCATED));
        }
        self.resolution_response(&latest, device, DriftEnd::Settled)
    }

    /// Finds the drift behind a mark again, unless it is listed. Returns false if the device has none.
    pub(super) async fn list_marked(&self, device: &DeviceId, mapping: &Mapping) -> Result<bool, ApiError> {
        let leader = self.leader()?;
        if leader.term.drifts.of_device(device).is_empty() {
            let result = leader.verifier.recheck_mark(device, mapping).await;
            result.map_err(|error| unverified(device, error))?;
        }
        Ok(!leader.term.drifts.of_device(device).is_empty())
    }
}
