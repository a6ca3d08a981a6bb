//! Deduplicates calls that change only the leader's memory, such as dismissing drift or starting a sweep.
//!
//! These calls write no log entry, so the replicated reply table does not cover them. Like the state that they change,
//! their replies are not available on the next leader.

use std::collections::VecDeque;
use std::sync::Arc;

use berth_core::{Rejection, RequestId};
use berth_edge::audit;
use berth_proto::convert::parse_request_id;
use berth_proto::error::ApiError;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// Maximum number of remembered requests per method.
const REPLIES_MAX: usize = 256;

/// The arguments and the response of the first successful attempt.
type Reply<R> = Arc<OnceCell<(String, R)>>;

/// The most recent replies of one method.
#[derive(Clone, Default)]
pub(super) struct LocalReplies<R> {
    recent: Arc<Mutex<Recent<R>>>,
}

type Recent<R> = VecDeque<(RequestId, Reply<R>)>;

impl<R: Clone> LocalReplies<R> {
    /// Runs `call` unless a call with this request ID has succeeded. Concurrent attempts run one at a time.
    pub(super) async fn once(
        &self,
        request_id: &str,
        validate_only: bool,
        arguments: String,
        call: impl Future<Output = Result<R, ApiError>>,
    ) -> Result<R, ApiError> {
        // The handler reports a malformed ID.
        let Some(id) = parse_request_id(request_id).ok().filter(|_| !validate_only) else {
            return call.await;
        };
        let (reply, own) = (self.entry(id), arguments.clone());
        let mut is_repeat = true;
        let attempt = || {
            is_repeat = false;
            async { call.await.map(|response| (own, response)) }
        };
        let (first, response) = reply.get_or_try_init(attempt).await?;
        if is_repeat {
            audit::note_request(request_id, "", false);
            audit::note_repeat();
        }
        if *first != arguments {
            return Err(Rejection::RequestIdReused { request_id: id.to_string() }.into());
        }
        Ok(response.clone())
    }

    fn entry(&self, id: RequestId) -> Reply<R> {
        let mut recent = self.recent.lock();
        if let Some((_, reply)) = recent.iter().find(|(known, _)| *known == id) {
            return Arc::clone(reply);
        }
        let reply = Reply::default();
        recent.truncate(REPLIES_MAX - 1);
        recent.push_front((id, Arc::clone(&reply)));
        reply
    }
}
