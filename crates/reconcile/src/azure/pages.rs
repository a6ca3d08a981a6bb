//! Follows the pages of a listing. Each page is one charged call.

use std::time::Duration;

use berth_core::Backoff;

use super::api::AzureApiFuture;
use super::gate::{Gate, Priority};
use super::listing::{Cursor, Listing, PAGE_ROWS, ROWS_MAX};
use crate::node::budget::millis;
use crate::outcome::{FailureCause, QueryError, QueryResult};

/// Retry delays while a service is unavailable.
const RETRY_DELAYS: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(300));
/// Time after the first failure at which a listing gives up on an unavailable service.
const OUTAGE_MAX: Duration = Duration::from_secs(3_600);
/// The same for a service that has answered no page. Giving up then loses no progress.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Maximum attempts if responses are invalid.
const INVALID_RESPONSES_MAX: u32 = 3;
/// Maximum attempts for one page at [`Priority::Scan`].
const SCAN_ATTEMPTS_MAX: u32 = 8;
/// The pause after a listing that does not end, for each page that it had.
const PAUSE_PER_PAGE: Duration = Duration::from_secs(1);

type Fetch<'a, T> = dyn Fn(Option<&Cursor>) -> AzureApiFuture<'a, Listing<T>> + Send + Sync + 'a;

pub struct Pages<'a, T> {
    gate: Gate<'a>,
    operation: &'static str,
    priority: Priority,
    fetch: Box<Fetch<'a, T>>,
    cursor: Option<Cursor>,
    extent: Extent,
    /// Limits the retries of the next page to [`SILENCE_MAX`], unless the service throttles it.
    pub(crate) gives_up_early: bool,
}

impl<'a, T> Pages<'a, T> {
    pub(super) fn new(
        gate: Gate<'a>,
        operation: &'static str,
        priority: Priority,
        fetch: impl Fn(Option<&Cursor>) -> AzureApiFuture<'a, Listing<T>> + Send + Sync + 'a,
    ) -> Self {
        Self {
            gate,
            operation,
            priority,
            fetch: Box::new(fetch),
            cursor: None,
            extent: Extent::default(),
            gives_up_early: false,
        }
    }

    pub fn at_most_pages(mut self, pages: u32) -> Self {
        self.extent.pages_max = pages;
        self
    }

    pub(super) fn at_most_rows(mut self, rows: usize) -> Self {
        self.extent.rows_max = rows;
        self
    }

    pub(crate) fn gate(&self) -> &Gate<'a> {
        &self.gate
    }

    /// Returns `None` after the last page. Fails if the listing exceeds its limits.
    pub async fn next(&mut self) -> QueryResult<Option<Listing<T>>> {
        if self.extent.pages > 0 && self.cursor.is_none() {
            return Ok(None);
        }
        self.extent.check()?;
        let page = self.page_at(self.cursor.as_ref()).await?;
        self.extent.add(page.rows.len());
        self.cursor.clone_from(&page.next);
        Ok(Some(page))
    }

    pub async fn all_rows(mut self) -> QueryResult<Vec<T>> {
        let mut rows = Vec::new();
        while let Some(page) = self.next().await? {
            rows.extend(page.rows);
        }
        Ok(rows)
    }

    /// Reads one page, with the retries of the listing's priority. Without a cursor, it reads the first.
    pub async fn page_at(&self, cursor: Option<&Cursor>) -> QueryResult<Listing<T>> {
        let azure = self.gate.azure;
        let mut backoff = PageBackoff { gives_up_early: self.gives_up_early, ..PageBackoff::default() };
        let mut attempts = 0;
        loop {
            attempts += 1;
            let error = match self.gate.call(self.operation, self.priority, || (self.fetch)(cursor)).await {
                Ok(page) => return Ok(page),
                Err(error) => error,
            };
            let delay = match self.priority {
                _ if matches!(error.cause, FailureCause::Superseded | FailureCause::NoDpsAccess) => None,
                Priority::Patient => backoff.next_delay(&error.cause, millis(azure.node.clock.monotonic())),
                // A failure on the first page loses no progress, so callers get it at once.
                Priority::Scan if error.is_from_azure && cursor.is_none() => None,
                Priority::Scan if attempts < SCAN_ATTEMPTS_MAX => Some(error.retry_after),
                _ => None,
            };
            azure.sleep(delay.ok_or(error)?).await?;
        }
    }
}

/// The size of a listing so far, and its limits.
struct Extent {
    pages: u32,
    pages_max: u32,
    empty_pages: usize,
    rows: usize,
    rows_max: usize,
}

impl Default for Extent {
    fn default() -> Self {
        Self { pages: 0, pages_max: u32::MAX, empty_pages: 0, rows: 0, rows_max: ROWS_MAX }
    }
}

impl Extent {
    fn add(&mut self, rows: usize) {
        self.pages += 1;
        self.empty_pages += usize::from(rows == 0);
        self.rows += rows;
    }

    /// Fails if no further page may be read.
    fn check(&self) -> QueryResult<()> {
        let Self { pages, rows, .. } = *self;
        // A listing of empty pages must end too.
        let empty_pages_max = self.rows_max.min(ROWS_MAX / PAGE_ROWS as usize);
        if pages < self.pages_max && rows <= self.rows_max && self.empty_pages <= empty_pages_max {
            return Ok(());
        }
        let problem = format!("its listing has not ended after {rows} rows in {pages} pages");
        Err(QueryError::new(FailureCause::InvalidResponse, problem, PAUSE_PER_PAGE * pages))
    }
}

/// Retry state for one page at [`Priority::Patient`].
#[derive(Debug, Default)]
struct PageBackoff {
    gives_up_early: bool,
    since_ms: Option<u64>,
    unavailable: u32,
    invalid: u32,
}

impl PageBackoff {
    /// Returns the delay before the next attempt, or `None` to give up.
    fn next_delay(&mut self, cause: &FailureCause, now_ms: u64) -> Option<Duration> {
        match cause {
            FailureCause::NoDpsAccess | FailureCause::NoHubAccess | FailureCause::HubRefused(_) => None,
            FailureCause::InvalidResponse => {
                self.invalid += 1;
                (self.invalid < INVALID_RESPONSES_MAX).then_some(RETRY_DELAYS.delay(0))
            }
            _ => {
                if matches!(cause, FailureCause::Throttled { .. }) {
                    self.gives_up_early = false;
                }
                let limit = if self.gives_up_early { SILENCE_MAX } else { OUTAGE_MAX };
                let since_ms = *self.since_ms.get_or_insert(now_ms);
                let delay = RETRY_DELAYS.delay(self.unavailable);
                self.unavailable += 1;
                let waited = Duration::from_millis(now_ms.saturating_sub(since_ms));
                (waited < limit).then(|| delay.min(limit.saturating_sub(waited)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn extent_at_limit(rows_per_page: usize) -> Extent {
        let mut extent = Extent::default();
        while extent.check().is_ok() {
            extent.add(rows_per_page);
        }
        extent
    }

    #[test]
    fn small_pages_reach_the_row_limit() {
        assert!(extent_at_limit(100).rows > ROWS_MAX);
    }

    #[test]
    fn listing_of_empty_pages_ends() {
        assert_eq!(extent_at_limit(0).empty_pages, ROWS_MAX / PAGE_ROWS as usize + 1);
    }

    #[test]
    fn unavailable_service_is_retried_for_an_hour() {
        let mut backoff = PageBackoff::default();
        let unavailable = FailureCause::Unavailable;
        let mut now_ms = 1_000_000;
        let mut waits = Vec::new();
        while let Some(wait) = backoff.next_delay(&unavailable, now_ms) {
            now_ms += crate::millis(wait);
            waits.push(wait.as_secs());
        }
        assert_eq!(waits[..8], [5, 10, 20, 40, 80, 160, 300, 300]);
        assert!((3_600..3_900).contains(&waits.iter().sum::<u64>()), "{waits:?}");
    }

    /// Returns the seconds until a page that may give up early does so. Each attempt after the first takes `call_s`.
    fn seconds_to_give_up(first: &FailureCause, call_s: u64) -> u64 {
        let mut backoff = PageBackoff { gives_up_early: true, ..PageBackoff::default() };
        let mut cause = first;
        let mut now_ms = 0;
        while let Some(wait) = backoff.next_delay(cause, now_ms) {
            now_ms += millis(wait) + call_s * 1_000;
            cause = &FailureCause::Unavailable;
        }
        now_ms / 1_000
    }

    #[test]
    fn silent_service_is_retried_for_a_minute() {
        assert_eq!(seconds_to_give_up(&FailureCause::Unavailable, 0), 60);
        assert_eq!(seconds_to_give_up(&FailureCause::Unavailable, 10), 65);
    }

    #[test]
    fn throttling_counts_as_an_answer() {
        assert_eq!(seconds_to_give_up(&FailureCause::Throttled { scope: None }, 0), 3_600);
    }

    #[test]
    fn permanent_errors_end_retries_early() {
        let mut backoff = PageBackoff::default();
        assert_eq!(backoff.next_delay(&FailureCause::NoDpsAccess, 0), None);
        let invalid = FailureCause::InvalidResponse;
        let tries = std::iter::from_fn(|| backoff.next_delay(&invalid, 0)).count();
        assert_eq!(tries, 2, "three attempts in total");
    }
}
