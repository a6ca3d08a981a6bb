//! Checks the token of an AMQP connection against the same policies as HTTPS calls.

use std::sync::Arc;
use std::time::Duration;

use berth_amqp::{Condition, Grant, Refusal};
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::config::Permission;
use crate::error::HubErrorCode;
use crate::handler::RequestHandler;

/// How long a successful check is reused. An RSA verification costs about as much as relaying a message.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a grant that ends when the token expires or its key is replaced.
pub(super) async fn authorize(gateway: Arc<RequestHandler>, token: String) -> Result<Grant, Refusal> {
    let mut token = HeaderValue::try_from(token)
        .map_err(|_| Refusal::new(Condition::Unauthorized, "the token contains a control character"))?;
    token.set_sensitive(true);
    let headers = HeaderMap::from_iter([(AUTHORIZATION, token)]);
    // On a timeout, the check uses the cached keys.
    let _ = tokio::time::timeout(gateway.timeout, gateway.policies.prefetch_key(&headers)).await;
    check_token(&gateway, &headers)?;
    let checked_at = Mutex::new(Instant::now());
    Ok(Grant::new(move || {
        let mut checked_at = checked_at.lock();
        if checked_at.elapsed() >= RECHECK_INTERVAL {
            check_token(&gateway, &headers)?;
            *checked_at = Instant::now();
        }
        Ok(())
    }))
}

fn check_token(gateway: &RequestHandler, headers: &HeaderMap) -> Result<(), Refusal> {
    gateway.policies.check(headers, Permission::ServiceConnect, &["messages"]).map(drop).map_err(|error| {
        tracing::debug!(%error, "AMQP token was rejected");
        let condition = match error.code {
            HubErrorCode::ThrottlingException => Condition::Throttled,
            _ => Condition::Unauthorized,
        };
        Refusal::new(condition, error.message)
    })
}
