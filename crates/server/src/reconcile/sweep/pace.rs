//! Waits and retries within a sweep.

use std::time::Duration;

use berth_core::reconcile::Drift;

use super::super::budget::BudgetKey;
use super::super::{Found, Inner, Trouble};

/// Longest wait between two looks at whether the node still leads.
const STEP: Duration = Duration::from_secs(5);
/// First and maximum retry delay while a service is unavailable.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(300));
/// Time after the first failure at which the sweep skips an unavailable service.
const OUTAGE_MAX: Duration = Duration::from_secs(3_600);
/// Maximum attempts if responses are invalid.
const INVALID_RESPONSES_MAX: u32 = 3;

/// The reason why part of a sweep ended early.
#[derive(Debug)]
pub(super) enum SweepError {
    /// The term ended or the sweep was cancelled.
    Aborted,
    /// This part cannot be compared, for the given reason.
    Skipped(String),
    /// The concurrent listings exceed the memory limit. This one may fit on its own.
    MemoryLimit,
}

/// A service that is asked: whose budget, under which name, and how often a minute.
#[derive(Debug, Clone, Copy)]
pub(super) struct At<'a> {
    pub(super) place: BudgetKey,
    pub(super) name: &'a str,
    pub(super) per_minute: u64,
}

/// What was found under one aspect of a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::reconcile) enum Looked {
    /// Nothing disagrees.
    Agreed,
    /// It is listed now.
    Listed(Drift),
    /// It could not be looked at.
    Unsure(Found),
}

/// Retry state for one page.
#[derive(Debug, Default)]
pub(super) struct PageBackoff {
    since_ms: Option<u64>,
    wait: Duration,
    invalid: u32,
}

impl PageBackoff {
    /// Returns the delay before the next attempt, or `None` to give up.
    pub(super) fn next_delay(&mut self, trouble: &Trouble, now_ms: u64) -> Option<Duration> {
        match trouble {
            Trouble::NoAccess(_) => None,
            Trouble::Nonsense(_) => {
                self.invalid += 1;
                (self.invalid < INVALID_RESPONSES_MAX).then_some(RETRY_DELAYS.0)
            }
            Trouble::Away(_) | Trouble::Throttled { .. } => {
                let since_ms = *self.since_ms.get_or_insert(now_ms);
                self.wait = (self.wait * 2).clamp(RETRY_DELAYS.0, RETRY_DELAYS.1);
                let waited = Duration::from_millis(now_ms.saturating_sub(since_ms));
                (waited < OUTAGE_MAX).then_some(self.wait)
            }
        }
    }
}

impl Inner {
    /// Whether a sweep of this term goes on.
    pub(super) fn goes_on(&self, term: u64) -> Result<(), SweepError> {
        match self.leading_term() == Some(term) && !self.sweeps.is_cancelled() {
            true => Ok(()),
            false => Err(SweepError::Aborted),
        }
    }

    /// Waits, in steps that notice the end of the term. They are counted, since the wall clock may be set back meanwhile.
    pub(super) async fn wait(&self, term: u64, time: Duration) -> Result<(), SweepError> {
        let mut left = time;
        while !left.is_zero() {
            self.goes_on(term)?;
            let step = left.min(STEP);
            self.sleep(step).await;
            left -= step;
        }
        self.goes_on(term)
    }

    /// Waits until a place has leave for so many operations beside what reports may need at once. Takes nothing.
    pub(super) async fn spare(&self, term: u64, at: At<'_>, operations: u64) -> Result<(), SweepError> {
        loop {
            self.goes_on(term)?;
            let now_ms = self.clock.now_ms();
            let spare = self
                .with_term(term, |state| state.budgets.spare((at.place, at.per_minute), operations, now_ms));
            match spare {
                None => return Err(SweepError::Aborted),
                Some(Ok(())) => return Ok(()),
                Some(Err(wait)) => self.sleep(wait.min(STEP)).await,
            }
        }
    }

    /// Sleeps, unless the sweep is called off.
    async fn sleep(&self, time: Duration) {
        tokio::select! {
            () = self.clock.sleep(time) => {}
            () = self.sweeps.cancelled() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unavailable_service_is_retried_for_an_hour() {
        let (mut backoff, unavailable) = (PageBackoff::default(), Trouble::Away("away".to_owned()));
        let (mut now_ms, mut waits) = (1_000_000, Vec::new());
        while let Some(wait) = backoff.next_delay(&unavailable, now_ms) {
            now_ms += super::super::millis(wait);
            waits.push(wait.as_secs());
        }
        assert_eq!(waits[..8], [5, 10, 20, 40, 80, 160, 300, 300]);
        assert!((3_600..3_900).contains(&waits.iter().sum::<u64>()), "{waits:?}");
    }

    #[test]
    fn permanent_errors_end_retries_early() {
        let mut backoff = PageBackoff::default();
        assert_eq!(backoff.next_delay(&Trouble::NoAccess("no key".to_owned()), 0), None);
        let invalid = Trouble::Nonsense("half a page".to_owned());
        let tries = std::iter::from_fn(|| backoff.next_delay(&invalid, 0)).count();
        assert_eq!(tries, 2, "three attempts in total");
    }
}
