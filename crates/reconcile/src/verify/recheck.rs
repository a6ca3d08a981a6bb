//! Verifies a known device for which a lookup has found no usable hub.

use std::time::Duration;

use berth_core::reconcile::{Conclusion, DriftClass, NoHubReason, VerifyTrigger};
use berth_core::{DeviceId, Epoch, Status};
use berth_proto::error::ApiError;
use berth_proto::v1::NegativeKind;
use futures_util::future::BoxFuture;

use super::Verifier;
use super::check::seen_at;
use super::returns::leaves_retired;
use crate::outcome::{FailureCause, Finding, RETRY_DELAY};

/// This is shorter than a report's wait, because the mapping is a valid fallback.
const RECHECK_WAIT_MAX: Duration = Duration::from_secs(2);

impl Verifier {
    /// Uses the read-through budget. Returns true if the mapping may have changed.
    ///
    /// # Errors
    /// - [`ApiError::NoHub`] if DPS is assigning the device.
    /// - [`ApiError::Unverified`] if Azure has the device at a hub, or if the check of a device that never had one fails.
    pub fn recheck<'a>(
        &'a self,
        device: &'a DeviceId,
        epoch: Epoch,
    ) -> BoxFuture<'a, Result<bool, ApiError>> {
        Box::pin(async move {
            let is_cached = self.term.cache.verification(device, epoch).is_some();
            let result = self.verify_for(VerifyTrigger::Lookup, device, epoch, RECHECK_WAIT_MAX).await;
            let Ok(Some(mapping)) = self.term.mapping(device) else { return Ok(true) };
            // A check that has just succeeded has read the hub itself.
            let is_unread = is_cached || matches!(result.finding, Finding::NotVerified { .. });
            if mapping.is_retired()
                && is_unread
                && leaves_retired(&result.finding)
                && self.has_returned(device, epoch).await
            {
                return Ok(true);
            }
            let is_new = mapping.hub.is_none();
            // A sweep or an event may have seen the device at another hub, as after an operator has carried it there.
            let listed = self.term.drifts.of_device(device).into_iter();
            let listed_at = listed
                .filter(|(_, entry)| entry.is_connected || entry.drift.is_elsewhere())
                .find_map(|(_, entry)| entry.drift.theirs.hub);
            let problem = match (result.finding, result.conclusion) {
                (Finding::Changed | Finding::Superseded, _) => return Ok(true),
                // The arms below keep an app from taking the stored status as "the device is gone". `DISABLED` and
                // `ENROLLING` do not say that, so the lookup returns them whatever the check has found.
                _ if matches!(mapping.status, Status::Disabled | Status::Enrolling) => return Ok(false),
                (Finding::Negative { kind: NoHubReason::Enrolling, .. }, _) => {
                    return Err(ApiError::NoHub {
                        device: device.to_string(),
                        kind: NegativeKind::Enrolling,
                        epoch: epoch.0,
                        remember_for: RETRY_DELAY,
                    });
                }
                (_, Some((Conclusion::Elsewhere { .. }, problem))) => problem,
                // A device that never had a hub may have just registered, so the app waits while a hub or DPS cannot be
                // read. A permanent failure, such as a mapping without a scope, would make it wait for ever.
                (_, Some((Conclusion::Unread, problem))) if is_new => problem,
                (Finding::NotVerified { problem, cause }, _)
                    if is_new && cause != FailureCause::Permanent =>
                {
                    problem
                }
                // Azure has the device at a hub that the mapping may not take, so the device may work. A duplicate is
                // different: that registration belongs to another device.
                (Finding::Drift(drift), None) if drift.class != DriftClass::Duplicate => {
                    format!("it has the drift {}; see `berth reconcile device`", drift.class.name())
                }
                // A retirement or a stored failure stays final even if this check has failed, unless the drift list shows
                // the device at another hub.
                _ => match listed_at {
                    Some(hub) => seen_at(&hub),
                    None => return Ok(false),
                },
            };
            Err(ApiError::Unverified {
                device: device.to_string(),
                problem,
                retry_after: RETRY_DELAY,
                is_held: false,
            })
        })
    }
}
