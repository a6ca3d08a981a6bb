//! Retry policy and exponential backoff.

use std::time::Duration;

use berth_core::Backoff;

use crate::error::AzureError;

/// Default attempt limit of a call, including the first attempt.
pub const ATTEMPTS: u32 = 4;
pub const ATTEMPTS_MAX: u32 = 16;
/// Upper bound of the first backoff.
pub const WAIT_FIRST: Duration = Duration::from_millis(500);
/// Upper bound of any backoff, excluding `Retry-After`.
pub const WAIT_MAX: Duration = Duration::from_secs(30);
/// Longest `Retry-After` that a call waits for; DPS can request 120 s. A longer delay is returned with the
/// error.
pub const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryPolicy {
    /// Retry every transient error. Used for reads and for writes with an etag.
    Idempotent,
    /// Retry only if the failed attempt cannot have taken effect.
    IfNotExecuted,
}

pub(crate) fn may_retry(error: &AzureError, retry_policy: RetryPolicy) -> bool {
    let is_transient = match error {
        // The device is unlikely to connect before the deadline.
        AzureError::NotOnline { .. } => false,
        AzureError::OverBudget { .. } | AzureError::Deadline { .. } => false,
        other => other.is_retryable(),
    };
    is_transient && (retry_policy == RetryPolicy::Idempotent || !error.outcome_unknown())
}

/// Returns the delay before the next attempt, or `None` to give up.
///
/// The delay is the fraction `jitter` (0 to 1) of a ceiling that doubles with each failure. It is added to
/// `retry_after`, so that throttled callers do not all retry at once. It must end within the call's
/// `remaining` time.
pub(crate) fn backoff(
    failures: u32,
    attempts_max: u32,
    jitter: f64,
    retry_after: Option<Duration>,
    remaining: Duration,
) -> Option<Duration> {
    if failures >= attempts_max.min(ATTEMPTS_MAX) {
        return None;
    }
    let retry_after = retry_after.unwrap_or_default();
    if retry_after > RETRY_AFTER_MAX {
        return None;
    }
    let wait = retry_after + Backoff::new(WAIT_FIRST, WAIT_MAX).jittered(failures.saturating_sub(1), jitter);
    (wait < remaining).then_some(wait)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LONG: Duration = Duration::from_secs(10_000);

    #[test]
    fn backoff_doubles_up_to_maximum() {
        let waits: Vec<u128> = (1..9)
            .filter_map(|failures| backoff(failures, 16, 1.0, None, LONG))
            .map(|wait| wait.as_millis())
            .collect();
        assert_eq!(waits, [500, 1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000]);
    }

    #[test]
    fn retry_after_is_honored_within_limits() {
        assert_eq!(backoff(1, 4, 0.0, Some(Duration::from_secs(7)), LONG), Some(Duration::from_secs(7)));
        assert_eq!(backoff(1, 4, 0.0, Some(Duration::from_secs(121)), LONG), None);
        assert_eq!(backoff(1, 4, 0.0, Some(Duration::from_secs(7)), Duration::from_secs(7)), None);
        assert_eq!(backoff(4, 4, 0.0, None, LONG), None);
    }

    proptest! {
        #[test]
        fn backoff_respects_deadline_and_limits(
            attempts_max in 0_u32..40,
            remaining_ms in 0_u64..400_000,
            jitters in proptest::collection::vec(any::<f64>(), 20),
            retry_after in proptest::collection::vec(proptest::option::of(0_u64..200), 20),
        ) {
            let mut remaining = Duration::from_millis(remaining_ms);
            let mut sent = 0;
            for (jitter, retry_after) in jitters.iter().zip(retry_after) {
                sent += 1;
                let retry_after = retry_after.map(Duration::from_secs);
                let Some(wait) = backoff(sent, attempts_max, *jitter, retry_after, remaining) else { break };
                prop_assert!(wait < remaining);
                prop_assert!(wait <= RETRY_AFTER_MAX + WAIT_MAX);
                prop_assert!(wait >= retry_after.unwrap_or_default());
                remaining -= wait;
            }
            prop_assert!(sent <= attempts_max.clamp(1, ATTEMPTS_MAX));
        }
    }
}
