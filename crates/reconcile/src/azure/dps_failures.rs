//! Remembers the DPS instances whose last calls have all failed, and since when the others have answered.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use berth_core::{Scope, ScopeNo};
use parking_lot::Mutex;

use super::errors::AzureApiError;

/// An instance is down after this many failures in a row, which span [`DURATION_MIN`].
const FAILURES_MIN: u32 = 3;
const DURATION_MIN: Duration = Duration::from_secs(30);

#[derive(Default)]
pub struct DpsFailures(Mutex<BTreeMap<ScopeNo, Result<AnsweredCalls, FailedCalls>>>);

/// The monotonic times of the calls since the last failure, or since the start of the term.
#[derive(Debug, Clone, Copy)]
pub struct AnsweredCalls {
    pub first_at: Duration,
    pub last_at: Duration,
    pub last_duration: Duration,
}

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
    pub(super) fn record(&self, scope: ScopeNo, error: Option<&AzureApiError>, call: Range<Duration>) {
        let now = call.end;
        let last_duration = call.end.saturating_sub(call.start);
        let mut scopes = self.0.lock();
        let earlier = scopes.get(&scope).copied();
        let is_refused = match error {
            Some(AzureApiError::NoAccess(_)) => true,
            Some(AzureApiError::Unavailable(_)) => false,
            Some(AzureApiError::Throttled { .. } | AzureApiError::Fenced(_)) => return,
            // Any other answer shows that the instance works.
            _ => {
                let first_at = earlier.and_then(Result::ok).map_or(now, |calls| calls.first_at);
                scopes.insert(scope, Ok(AnsweredCalls { first_at, last_at: now, last_duration }));
                return;
            }
        };
        let first = FailedCalls { is_refused, count: 0, first_at: now, last_at: now };
        let calls = earlier.and_then(Result::err).unwrap_or(first);
        scopes.insert(
            scope,
            Err(FailedCalls { is_refused, count: calls.count.saturating_add(1), last_at: now, ..calls }),
        );
    }

    pub fn of(&self, scope: ScopeNo) -> Option<FailedCalls> {
        self.0.lock().get(&scope)?.err()
    }

    /// Returns the scopes to ask first, and those to ask last because their last call has failed.
    pub(crate) fn in_turn<'a>(&self, scopes: impl IntoIterator<Item = &'a Scope>) -> [Vec<&'a Scope>; 2] {
        let (first, last) = scopes.into_iter().partition(|scope| self.of(scope.no).is_none());
        [first, last]
    }

    pub fn answered(&self, scope: ScopeNo) -> Option<AnsweredCalls> {
        self.0.lock().get(&scope)?.ok()
    }
}
