//! Paces the searches for an ID that no hub has. Each search reads every hub, so one mistyped ID could otherwise spend
//! the quota of all stamps.
//!
//! A call shares only a search that has started after its arrival, so its "not found" is never out of date.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::error::{GatewayError, HubErrorCode};

/// The pause after a search that has found nothing.
const PAUSE: Duration = Duration::from_secs(1);
/// A healthy hub in another region can need this long to answer.
const SEARCH_TIME_MIN: Duration = Duration::from_millis(500);
/// Further IDs are searched without a pause.
const IDS_MAX: usize = 10_000;

/// The hubs that have a device.
type Found = Result<Vec<String>, GatewayError>;
/// The calls for an ID queue at this lock. It holds `None` once a search has found the device or failed.
type LastMiss = Arc<tokio::sync::Mutex<Option<Miss>>>;

/// A search that has found nothing.
#[derive(Debug, Clone, Copy)]
struct Miss {
    started: Instant,
    ended: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct MissedIds(Mutex<HashMap<String, LastMiss>>);

impl MissedIds {
    /// Runs `search` after any pause, unless the search of another call has found nothing by then.
    pub(crate) async fn search(
        &self,
        device: &str,
        arrived: Instant,
        deadline: Instant,
        search: impl Future<Output = Found>,
    ) -> Found {
        let timed_out = || {
            let message = format!(
                "no hub had device `{device}` a moment ago, and the next search did not end in time; the call did \
                 not run; retry, or raise its timeout"
            );
            GatewayError::new(HubErrorCode::ServiceUnavailable, message).with_retry_after(PAUSE)
        };
        let last_miss = self.0.lock().get(device).cloned();
        let mut turn = None;
        if let Some(last_miss) = &last_miss {
            let last = timeout_at(deadline, last_miss.lock()).await.map_err(|_| timed_out())?;
            if let Some(miss) = *last {
                if miss.started >= arrived {
                    return Ok(Vec::new());
                }
                timeout_at(deadline, sleep_until(miss.ended + PAUSE)).await.map_err(|_| timed_out())?;
                turn = Some(last);
            }
        }
        let started = Instant::now();
        let found = search.await;
        let miss = found.as_ref().is_ok_and(Vec::is_empty).then(|| Miss { started, ended: Instant::now() });
        if let Some(last) = &mut turn {
            **last = miss;
        }
        match miss {
            Some(miss) => self.remember(device, miss),
            None => self.forget(device),
        }
        // The pause has used the call's time, so a hub that has not answered may be healthy.
        if turn.is_some() && found.is_err() && deadline < started + SEARCH_TIME_MIN {
            return Err(timed_out());
        }
        found
    }

    pub(crate) fn forget(&self, device: &str) {
        self.0.lock().remove(device);
    }

    fn remember(&self, device: &str, miss: Miss) {
        let mut ids = self.0.lock();
        if ids.len() >= IDS_MAX {
            let is_over = |last: &Option<Miss>| last.is_none_or(|miss| miss.ended.elapsed() >= PAUSE);
            ids.retain(|_, last| !last.try_lock().is_ok_and(|last| is_over(&last)));
        }
        if ids.len() < IDS_MAX {
            ids.entry(device.to_owned()).or_insert_with(|| Arc::new(Some(miss).into()));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use futures_util::FutureExt as _;

    use super::*;

    fn in_a_minute() -> Instant {
        Instant::now() + Duration::from_secs(60)
    }

    async fn after_a_miss() -> MissedIds {
        let ids = MissedIds::default();
        ids.search("d", Instant::now(), in_a_minute(), async { Ok(Vec::new()) }).await.unwrap();
        ids
    }

    #[tokio::test]
    async fn call_does_not_share_a_search_that_began_before_it() {
        let ids = after_a_miss().await;
        let (begin, begun) = tokio::sync::oneshot::channel();
        let (arrive, arrived) = tokio::sync::oneshot::channel();
        let early = ids.search("d", Instant::now(), in_a_minute(), async {
            begin.send(()).unwrap();
            arrived.await.unwrap();
            Ok(Vec::new())
        });
        let late = async {
            begun.await.unwrap();
            arrive.send(()).unwrap();
            ids.search("d", Instant::now(), in_a_minute(), async { Ok(vec!["hub".to_owned()]) }).await
        };
        assert_eq!(tokio::join!(early, late), (Ok(Vec::new()), Ok(vec!["hub".to_owned()])));
    }

    #[tokio::test]
    async fn short_deadline_ends_only_its_own_call() {
        let ids = after_a_miss().await;
        let searches = AtomicU32::new(0);
        let call = |deadline| {
            ids.search("d", Instant::now(), deadline, async {
                searches.fetch_add(1, Ordering::Relaxed);
                Ok(Vec::new())
            })
        };
        let (short, long, other) =
            tokio::join!(call(Instant::now()), call(in_a_minute()), call(in_a_minute()));
        assert_eq!(short.unwrap_err().code, HubErrorCode::ServiceUnavailable);
        assert_eq!((long, other), (Ok(Vec::new()), Ok(Vec::new())));
        assert_eq!(searches.into_inner(), 1);
    }

    #[tokio::test]
    async fn search_that_the_pause_has_left_no_time_blames_no_hub() {
        let ids = after_a_miss().await;
        let deadline = Instant::now() + PAUSE + Duration::from_millis(10);
        let search = async { Err(GatewayError::new(HubErrorCode::ServiceUnavailable, "the hub timed out")) };
        let error = ids.search("d", Instant::now(), deadline, search).await.unwrap_err();
        assert!(error.message.contains("a moment ago"), "{error:?}");
    }

    #[tokio::test]
    async fn other_ids_do_not_wait() {
        let ids = after_a_miss().await;
        assert!(
            ids.search("other", Instant::now(), in_a_minute(), async { Ok(Vec::new()) })
                .now_or_never()
                .is_some()
        );
    }
}
