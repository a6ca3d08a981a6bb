//! Keeps reads monotonic. A weak read that is older than the session is repeated with the session's token.
//!
//! In an outage, no reachable node may have that token's revision. A first step and the fallback of a linearizable
//! lookup then keep the latest answer of any node. Their callers still reject it for a device that the cache knows to
//! have changed.

use std::time::Duration;

use berth_proto::error::ApiError;
use berth_proto::method::HasHeader;
use berth_proto::v1;
use berth_proto::v1::consistency::Level;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::lane::Lane;
use super::{ResolverState, response};
use crate::api::batcher::Rows;
use crate::api::lookup::BatchAnswer;
use crate::error::Error;
use crate::options::at_least;
use crate::transport::call::Client;
use crate::transport::session::ReadPosition;

/// How long a read that may keep its older answer waits for the repeat. A connected replica lags by less.
const REPEAT_PATIENCE: Duration = Duration::from_millis(400);

/// One read of a batch.
pub(super) struct MonotonicRead<'a> {
    pub(super) lane: &'a Lane,
    pub(super) client: &'a Client,
    pub(super) request: v1::BatchLookupRequest,
    /// When the last caller stops waiting.
    pub(super) needed_by: Instant,
    pub(super) deadline: Instant,
}

impl MonotonicRead<'_> {
    pub(super) async fn run(&self, consistency: Option<&v1::Consistency>) -> Result<BatchAnswer, Error> {
        let session = &self.client.session;
        let age_max = match consistency.and_then(|consistency| consistency.level.as_ref()) {
            // Linearizable reads are always monotonic.
            None | Some(Level::Linearizable(_)) => return self.call(consistency.cloned()).await,
            Some(Level::AtLeast(token)) => {
                return self
                    .call(session.newer_than(token).map_or_else(|| consistency.cloned(), at_least))
                    .await;
            }
            Some(Level::Bounded(age)) => response::duration(*age),
            Some(Level::Local(_)) => Duration::MAX,
        };
        let floor = session.newest();
        let answer = self.call(consistency.cloned()).await?;
        let Some((floor, token)) = floor else { return Ok(answer) };
        let Some(read_at) = position(&answer).filter(|read_at| read_at.is_before(&floor)) else {
            return Ok(answer);
        };
        let repeat = Box::pin(self.repeat(token, age_max));
        if !self.lane.class.may_be_older() {
            return repeat.await;
        }
        let goal = self.lane.stuck_at(read_at).unwrap_or(floor);
        if read_at == goal {
            return Ok(answer);
        }
        let patience = REPEAT_PATIENCE.min(self.needed_by.saturating_duration_since(Instant::now()) / 2);
        let mut latest = (read_at, answer);
        let caught_up = async {
            match repeat.await {
                Err(error) if error.is_outage() => None,
                result => Some(result),
            }
        };
        // The repeat may go to a silent node, or to one that lags further than another.
        let survey = Box::pin(async {
            sleep(patience / 4).await;
            self.ask_all_nodes(consistency, goal, &mut latest).await
        });
        tokio::select! {
            Some(result) = caught_up => return result,
            true = survey => return Ok(latest.1),
            () = sleep(patience) => {}
        }
        self.lane.record_stuck(latest.0);
        Ok(latest.1)
    }

    /// Keeps the `latest` answer of any node. Returns true as soon as one has reached `goal`.
    async fn ask_all_nodes(
        &self,
        consistency: Option<&v1::Consistency>,
        goal: ReadPosition,
        latest: &mut (ReadPosition, BatchAnswer),
    ) -> bool {
        let request = v1::BatchLookupRequest { consistency: consistency.cloned(), ..self.request.clone() };
        let nodes = self.client.nodes.all();
        let mut answers = FuturesUnordered::new();
        for node in &nodes {
            answers.push(self.client.send_batch_to(Some(node), request.clone()));
        }
        while let Some(result) = answers.next().await {
            if let Ok(answer) = result
                && let Some(read_at) = position(&answer)
                && latest.0.is_before(&read_at)
            {
                *latest = (read_at, answer);
                if !read_at.is_before(&goal) {
                    return true;
                }
            }
        }
        false
    }

    async fn repeat(&self, token: Vec<u8>, age_max: Duration) -> Result<BatchAnswer, Error> {
        let answer = match self.call(at_least(token)).await {
            // The session has advanced to the new restore epoch.
            Err(error) if matches!(error.api_error(), Some(ApiError::TokenBeforeRestore { .. })) => {
                self.call(self.client.token().and_then(at_least)).await?
            }
            answer => answer?,
        };
        let age = response::age_bound(answer.response.header());
        if age > age_max {
            let asked = format!("an age of {} ms", age_max.as_millis());
            let actual = format!("{} ms", age.as_millis());
            let reason = Box::new(ApiError::ReplicaBehind { asked, actual });
            return Err(Error::Refused { code: Code::Unavailable, reason });
        }
        Ok(answer)
    }

    async fn call(&self, consistency: Option<v1::Consistency>) -> Result<BatchAnswer, Error> {
        let client = self.client.with_deadline(self.deadline.saturating_duration_since(Instant::now()));
        client.send_batch(v1::BatchLookupRequest { consistency, ..self.request.clone() }).await
    }
}

impl ResolverState {
    /// Returns true if the cache knows a change of one of these devices that their rows lack.
    pub(super) fn has_seen_newer(&self, device_ids: &[&str], rows: &Rows) -> bool {
        let revision = position(&rows.answer).unwrap_or_default().revision;
        let epochs = rows.answer.response.epochs.iter().skip(rows.first);
        device_ids.iter().zip(epochs).any(|(id, epoch)| self.cache.has_newer(id, *epoch, revision))
    }
}

pub(super) fn position(answer: &BatchAnswer) -> Option<ReadPosition> {
    answer.response.header().map(ReadPosition::from_header)
}
