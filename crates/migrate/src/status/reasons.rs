//! The reasons why members have not settled.

use std::sync::Arc;

use berth_core::member_check::{GROUP_ELSEWHERE, Hindrance, NOT_RETURNED};
use berth_core::{DeviceId, Epoch, ScopeNo};
use berth_reconcile::{EpochCache, Term};
use parking_lot::Mutex;

/// Lifetime of a member's reason. In a large migration, a member that waits can go for days without a check.
const REASON_TTL_MS: u64 = 30 * 86_400_000;

pub struct Reasons {
    term: Arc<Term>,
    by_device: Mutex<EpochCache<DeviceId, Hindrance>>,
}

impl Reasons {
    pub fn new(term: Arc<Term>) -> Self {
        Self { term, by_device: Mutex::default() }
    }

    pub fn set(&self, device: &DeviceId, epoch: Epoch, reason: Option<Hindrance>) {
        let Some(mut reason) = reason else { return self.by_device.lock().remove(device) };
        if reason.is_failed_registration()
            && let Some(failure) = self.term.cache.registration_failure(device)
        {
            reason = reason.because(&failure);
        }
        self.by_device.lock().put(device.clone(), epoch, reason, REASON_TTL_MS, self.term.clock.now_ms());
    }

    /// `of_nudge` says why the nudge has failed or waits. It explains a member that has no other reason, or that only has not returned.
    pub fn get(&self, device: &DeviceId, epoch: Epoch, of_nudge: Option<Hindrance>) -> Option<Hindrance> {
        match self.by_device.lock().get(device, epoch, self.term.clock.now_ms()) {
            Some((reason, _)) if reason.kind == NOT_RETURNED => of_nudge.or(Some(reason)),
            Some((reason, _)) => Some(reason),
            None => of_nudge,
        }
    }

    /// Returns true if the member waits for an operator.
    pub fn is_blocked(&self, device: &DeviceId, epoch: Epoch) -> bool {
        self.get(device, epoch, None).is_some_and(|reason| !Hindrance::is_transient(reason.kind))
    }

    /// The operator may have followed the advice. Rate limits can delay a member's next check by hours.
    pub fn forget_group_advice(&self, scope: ScopeNo) {
        let is_in_scope = |device: &DeviceId| matches!(self.term.mapping(device), Ok(Some(mapping)) if mapping.scope == Some(scope));
        self.by_device
            .lock()
            .retain(|device, reason| reason.kind != GROUP_ELSEWHERE.kind || !is_in_scope(device));
    }
}
