//! Remembers the DPS instances whose last calls have all failed.

use std::collections::BTreeMap;
use std::time::Duration;

use berth_core::ScopeNo;
use parking_lot::Mutex;

use super::errors::AuthorityError;

/// An instance is down after this many failures in a row, which span [`DURATION_MIN`].
const FAILURES_MIN: u32 = 3;
const DURATION_MIN: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct DpsFailures(Mutex<BTreeMap<ScopeNo, FailedCalls>>);

#[derive(Debug, Clone, Copy)]
pub struct FailedCalls {
    /// The last failure was a missing or rejected credential.
    pub is_refused: bool,
    count: u32,
    /// Monotonic times.
    first_at: Duration,
    last_at: Duration,
}

impl FailedCalls {
    pub fn is_down(self) -> bool {
        self.count >= FAILURES_MIN && self.last_at >= self.first_at + DURATION_MIN
    }
}

impl DpsFailures {
    pub(super) fn record(&self, scope: ScopeNo, error: Option<&AuthorityError>, now: Duration) {
        let mut scopes = self.0.lock();
        let is_refused = match error {
            Some(AuthorityError::NoAccess(_)) => true,
            Some(AuthorityError::Unavailable(_)) => false,
            Some(AuthorityError::Throttled { .. } | AuthorityError::Fenced(_)) => return,
            // Any other answer shows that the instance works.
            _ => {
                scopes.remove(&scope);
                return;
            }
        };
        let calls =
            scopes.entry(scope).or_insert(FailedCalls { is_refused, count: 0, first_at: now, last_at: now });
        *calls = FailedCalls { is_refused, count: calls.count.saturating_add(1), last_at: now, ..*calls };
    }

    pub fn of(&self, scope: ScopeNo) -> Option<FailedCalls> {
        self.0.lock().get(&scope).copied()
    }
}
