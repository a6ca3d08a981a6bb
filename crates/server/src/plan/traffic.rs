//! Reads the Traffic Manager endpoints of a move, in its plan and before its creation.
//!
//! An endpoint that cannot be read stops nothing here, because the leader reads all again before its first write.

use std::time::Duration;

use berth_core::migration::MigrationSpec;
use berth_core::risk::{Risk, RiskKind};
use berth_edge::listener::requested_timeout;
use berth_proto::error::ApiError;
use futures_util::future::join_all;
use tonic::metadata::MetadataMap;

use crate::rpc::Api;

/// The limit is short, because an evacuation waits for the reads.
pub(crate) const TIME_LIMIT: Duration = Duration::from_secs(2);

/// Leaves most of the caller's timeout for the write.
pub(crate) fn time_limit(metadata: &MetadataMap) -> Duration {
    let timeout = requested_timeout(metadata.as_ref()).unwrap_or_default();
    timeout.map_or(TIME_LIMIT, |timeout| TIME_LIMIT.min(timeout / 4))
}

impl Api {
    /// Fails if an endpoint does not exist, or if no credential is configured. Returns a warning for each endpoint that
    /// it could not read. Assumes that all nodes have the same configuration.
    pub(crate) async fn check_traffic(
        &self,
        spec: &MigrationSpec,
        field: &str,
        within: Duration,
    ) -> Result<Vec<Risk>, ApiError> {
        if spec.traffic.is_empty() {
            return Ok(Vec::new());
        }
        let Some(arm) = &self.arm else {
            let problem = "needs a credential for Azure Resource Manager: set `arm_credential` in [azure] on every \
                           node, as file:PATH or env:NAME";
            return Err(ApiError::invalid(field, problem));
        };
        let results = join_all(spec.traffic.iter().map(|step| arm.exists(step, within))).await;
        let mut warnings = Vec::new();
        for (step, exists) in spec.traffic.iter().zip(results) {
            match exists {
                Ok(true) => {}
                Ok(false) => {
                    let problem = format!(
                        "Traffic Manager has no {} {step} in `{}/{}`; correct the name, or create the endpoint",
                        step.kind.name(),
                        step.profile.subscription,
                        step.profile.resource_group
                    );
                    return Err(ApiError::invalid(field, problem));
                }
                Err(cause) => {
                    let text = format!(
                        "Berth could not read {step}: {cause}; the devices move anyway, but no endpoint changes \
                         until Berth can read all of them"
                    );
                    warnings.push(Risk::new(RiskKind::NotChecked, text));
                }
            }
        }
        Ok(warnings)
    }
}
