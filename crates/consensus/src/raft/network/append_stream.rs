//! Keeps openraft from repeating an outdated replication command.
//!
//! If a stream ends without a response, openraft runs its last command again, even if that has already failed. The
//! command's entries may be purged by then, and the follower would never receive later ones.

use std::pin::pin;

use berth_store::raft::BerthConfig;
use futures_util::stream::{Stream, StreamExt};
use openraft::errors::{RPCError, Unreachable};
use openraft::raft::AppendEntriesRequest;

type Request = AppendEntriesRequest<BerthConfig>;

/// Turns a stream without any response into an error. A peer ends the stream when it refuses a request.
pub(super) fn fail_if_empty<T>(
    responses: impl Stream<Item = Result<T, RPCError<BerthConfig>>>,
) -> impl Stream<Item = Result<T, RPCError<BerthConfig>>> {
    async_stream::stream! {
        let mut responses = pin!(responses);
        let refused = || Err(RPCError::Unreachable(Unreachable::from_string("the peer refused the entries")));
        yield responses.next().await.unwrap_or_else(refused);
        while let Some(response) = responses.next().await {
            yield response;
        }
    }
}

/// Ends the stream after a request that lacks the next committed entry. openraft would send that request forever.
pub(super) fn end_when_stuck(requests: impl Stream<Item = Request>) -> impl Stream<Item = Request> {
    async_stream::stream! {
        for await request in requests {
            let is_stuck = request.entries.is_empty() && request.leader_commit > request.prev_log_id;
            yield request;
            if is_stuck {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use berth_store::raft::{Vote, log_id};
    use futures_util::stream;

    use super::*;

    #[tokio::test]
    async fn only_a_stream_without_responses_fails() {
        for (responses, expected) in [(vec![], vec![None]), (vec![1, 2], vec![Some(1), Some(2)])] {
            let results = fail_if_empty(stream::iter(responses).map(Ok)).map(Result::ok);
            assert_eq!(results.collect::<Vec<_>>().await, expected);
        }
    }

    #[tokio::test]
    async fn requests_end_at_purged_entries() {
        let request = |commit| Request {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(1, 6)),
            leader_commit: Some(log_id(1, commit)),
            entries: Vec::new(),
        };
        let sent = end_when_stuck(stream::iter([5, 6, 200, 200]).map(request));
        assert_eq!(sent.count().await, 3);
    }
}
