//! Ends a stream of entries that the follower no longer answers.
//!
//! A follower with a hung disk still answers pings, so its connection stays open. openraft keeps all entries that an
//! open stream has yet to deliver, so the leader's log would grow without bound.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::{Stream, StreamExt};

/// The largest entry crosses a link of 300 kbit/s in this time. Each response restarts it.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Checks per timeout. Polling keeps a wake-up off the path of each request.
const CHECKS: u32 = 12;

/// Yields `stalled` and ends if one of the `sent` requests is unanswered, and no response arrives for `timeout`.
pub(super) fn end_on_stall<T>(
    mut responses: impl Stream<Item = T> + Unpin,
    sent: Arc<AtomicU64>,
    timeout: Duration,
    stalled: impl FnOnce() -> T,
) -> impl Stream<Item = T> {
    async_stream::stream! {
        let mut answered = 0;
        let mut failed_checks = 0;
        while failed_checks < CHECKS {
            match tokio::time::timeout(timeout / CHECKS, responses.next()).await {
                Ok(Some(response)) => {
                    answered += 1;
                    failed_checks = 0;
                    yield response;
                }
                Ok(None) => return,
                Err(_) if sent.load(Ordering::Relaxed) > answered => failed_checks += 1,
                Err(_) => {}
            }
        }
        yield stalled();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(60);

    fn watch(responses: impl Stream<Item = bool> + Send + 'static, sent: u64) -> impl Stream<Item = bool> {
        end_on_stall(responses.boxed(), Arc::new(sent.into()), TIMEOUT, || false)
    }

    #[tokio::test]
    async fn unanswered_request_ends_the_stream() {
        let responses = stream::iter([true]).chain(stream::pending());
        assert_eq!(watch(responses, 2).collect::<Vec<_>>().await, [true, false]);
    }

    #[tokio::test]
    async fn idle_stream_stays_open() {
        let responses = stream::iter([true]).chain(stream::pending());
        assert!(tokio::time::timeout(4 * TIMEOUT, watch(responses, 1).count()).await.is_err());
    }

    #[tokio::test]
    async fn slow_responses_keep_the_stream_open() {
        let responses = stream::iter(0..10).then(|_| tokio::time::sleep(TIMEOUT / 3)).map(|()| true);
        assert_eq!(watch(responses, 10).collect::<Vec<_>>().await, [true; 10]);
    }
}
