//! Limits the rate of token requests and keeps a valid token in use during an outage of the token endpoint.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;

use super::{Token, TokenSource};
use crate::clock::ClientClock;
use crate::secret::CredentialError;

/// Minimum time between requests. Without it, every HTTP 401 from a hub would cause a token request.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time between failed renewals while the previous token is valid.
const RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum wait for a renewal while the previous token is valid.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Wraps the source of one [`super::Credential`], which uses one scope and makes one request at a time.
pub(super) struct Renewal<S> {
    source: S,
    clock: Arc<dyn ClientClock>,
    /// The latest result and the monotonic time until which it is reused.
    latest: Mutex<Option<(Result<Token, CredentialError>, Duration)>>,
}

impl<S> Renewal<S> {
    pub(super) fn new(source: S, clock: Arc<dyn ClientClock>) -> Self {
        Self { source, clock, latest: Mutex::default() }
    }

    fn lifetime(&self, token: &Token) -> Duration {
        token.ends.saturating_sub(self.clock.since_epoch())
    }
}

impl<S: TokenSource> TokenSource for Renewal<S> {
    fn token<'a>(&'a self, scope: &'a str) -> BoxFuture<'a, Result<Token, CredentialError>> {
        Box::pin(async move {
            let latest = self.latest.lock().clone();
            let previous = match latest {
                Some((result, until)) if self.clock.elapsed() < until => return result,
                Some((Ok(token), _)) if self.lifetime(&token) > 2 * RENEWAL_TIMEOUT => Some(token),
                _ => None,
            };
            let request = self.source.token(scope);
            let (result, interval) = match previous {
                None => (request.await, INTERVAL),
                Some(previous) => match tokio::time::timeout(RENEWAL_TIMEOUT, request).await {
                    Ok(Ok(token)) => (Ok(token), INTERVAL),
                    failed => {
                        let error = failed.ok().and_then(Result::err);
                        let error = error.map_or_else(|| "timeout".to_owned(), |error| error.to_string());
                        tracing::warn!(scope, error, "token renewal failed; using the previous token");
                        let interval = RETRY_INTERVAL.min(self.lifetime(&previous) / 2);
                        (Ok(previous), interval)
                    }
                },
            };
            *self.latest.lock() = Some((result.clone(), self.clock.elapsed() + interval));
            result
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;
    use crate::secret::Secret;

    /// A clock, and a token endpoint that is down from second 10 to second 199. Tokens last 100 seconds.
    #[derive(Default)]
    struct FakeEndpoint {
        seconds: AtomicU64,
        requests: AtomicU64,
    }

    impl ClientClock for FakeEndpoint {
        fn since_epoch(&self) -> Duration {
            self.elapsed()
        }

        fn elapsed(&self) -> Duration {
            Duration::from_secs(self.seconds.load(Ordering::Relaxed))
        }

        fn until(&self, _: Duration) -> BoxFuture<'static, ()> {
            Box::pin(std::future::pending())
        }

        fn pause(&self, _: Duration) -> BoxFuture<'static, ()> {
            Box::pin(std::future::pending())
        }

        fn draw(&self) -> f64 {
            0.0
        }
    }

    impl TokenSource for Arc<FakeEndpoint> {
        fn token<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Token, CredentialError>> {
            self.requests.fetch_add(1, Ordering::Relaxed);
            Box::pin(std::future::ready(match self.elapsed().as_secs() {
                10..200 => Err(CredentialError::new("fake", "down")),
                now => Ok(Token { text: Secret::new(String::new()), ends: Duration::from_secs(now + 100) }),
            }))
        }
    }

    #[tokio::test]
    async fn valid_token_survives_outage_and_requests_are_limited() {
        let fake = Arc::new(FakeEndpoint::default());
        let renewal = Renewal::new(Arc::clone(&fake), fake.clone());
        for (now, expiry, requests) in [
            (0, Some(100), 1),
            (1, Some(100), 1),
            (2, Some(102), 2),
            (10, Some(102), 3),
            (39, Some(102), 3),
            (90, Some(102), 4),
            (102, None, 5),
            (103, None, 5),
            (200, Some(300), 6),
        ] {
            fake.seconds.store(now, Ordering::Relaxed);
            let actual = renewal.token("scope").await.ok().map(|token| token.ends.as_secs());
            assert_eq!((actual, fake.requests.load(Ordering::Relaxed)), (expiry, requests), "at {now} s");
        }
    }
}
