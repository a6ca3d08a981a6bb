//! Follows a disabling or an enabling that a caller has just made.
//!
//! A full check would need DPS and a read of the registry. A bulk call would then spend the registry's small quota for
//! minutes, and an enabled device would be "not found" meanwhile. One twin read needs neither.

use berth_core::reconcile::{Verdict, VerifyTrigger, judge_return};
use berth_core::{DeviceId, Status};

use super::Verifier;
use crate::azure::gate::Priority;
use crate::outcome::{Finding, Verification};
use crate::term::drift::list::DriftAspect;

impl Verifier {
    /// Stores the status that the twin shows. Returns `None` if only a full check can decide.
    pub async fn follow_status(&self, device: &DeviceId) -> Option<Verification> {
        let mapping = self.term.mapping(device).ok()??;
        // An enabled identity at a hub that only a move has chosen may be a standby's copy, which must end no revocation.
        let is_confirmed = !mapping.is_switched() || mapping.member.is_some_and(|member| member.is_settled);
        // A failed revocation leaves the identity enabled. Any update of it would otherwise end the revocation.
        let is_revoked = self.term.drifts.recorded(device, DriftAspect::DisabledEnrollment).is_some();
        match mapping.status {
            Status::Assigned => {}
            Status::Disabled if is_confirmed && !is_revoked && mapping.standing_mark().is_none() => {}
            _ => return None,
        }
        let query = self.ids.device_query(VerifyTrigger::Poll, device, mapping.epoch).ok()?;
        let hub = query.snapshot.topology().hub(mapping.hub?)?;
        let fact = self.term.azure.twin_fact(hub, device, Priority::Urgent).await.ok()?;
        // After a cut-over's switch, the app has disabled the identity at the source, which an ordinary check takes for
        // enabled. The move would then go on, and DPS could enable the device at the target.
        if fact.status().is_none() && !is_confirmed {
            let verification = self.verify_now(VerifyTrigger::Revocation, device, mapping.epoch).await;
            self.defer_if_unchecked(VerifyTrigger::Revocation, device, &verification);
            return Some(verification);
        }
        if fact.status()? == mapping.status {
            return Some(Verification::new(Finding::Confirmed, 0));
        }
        let move_kind = query.snapshot.migrations().move_kind(&mapping);
        let result = match judge_return(device, &mapping, move_kind, fact)? {
            Verdict::Write(assign) => self.repair(&query, *assign).await,
            Verdict::Moved(event) => self.record_member_event(&query, event).await,
            _ => return None,
        };
        Some(result.unwrap_or_else(Verification::from))
    }
}
