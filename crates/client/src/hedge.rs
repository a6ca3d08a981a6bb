//! One attempt of a call, and where it is a lookup that takes long, a second one beside it.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_proto::convert::ACTOR_KEY;
use futures_util::future::{Either, select};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::breaker::Wait;
use crate::call::{Client, header_of, stranger};
use crate::error::{Attempt, Next};
use crate::node::Node;
use crate::trace;

impl Client {
    /// A message that says who sends it, where that is known.
    pub(crate) fn signed<Q>(&self, message: Q) -> tonic::Request<Q> {
        let mut request = tonic::Request::new(message);
        let actor: String = self.options().actor.chars().filter(|c| matches!(c, ' '..='~')).collect();
        if let (false, Ok(actor)) = (actor.is_empty(), actor.parse()) {
            request.metadata_mut().insert(ACTOR_KEY, actor);
        }
        request
    }

    /// Asks one node, for so long.
    pub(crate) async fn attempt<Q, R, F, Fut>(
        &self,
        node: &Arc<Node>,
        request: &Q,
        call: &F,
        time: Duration,
    ) -> Result<Response<R>, Attempt>
    where
        Q: Clone,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let wait = node.wait(time);
        let answer = timeout(time, ask(node, self.signed(request.clone()), call, time)).await;
        answer.unwrap_or_else(|_| Err(late(time))).map_err(|status| self.failed(&status, node, wait))
    }

    /// As [`Client::attempt`], and asks a second node too where the first one takes long. Tells who answered.
    pub(crate) async fn hedged<Q, R, F, Fut>(
        &self,
        node: &Arc<Node>,
        request: &Q,
        call: &F,
        time: Duration,
    ) -> (Result<Response<R>, Attempt>, Arc<Node>)
    where
        Q: Clone,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let wait = node.wait(time);
        let (hedge_at, end) = (wait.began() + self.options().hedge_after, wait.began() + time);
        let first = std::pin::pin!(ask(node, tonic::Request::new(request.clone()), call, time));
        // One timer for both, as each one that is set may wake another thread.
        let mut timer = std::pin::pin!(sleep_until(hedge_at.min(end)));
        let first = match select(first, timer.as_mut()).await {
            Either::Left((answer, _)) => {
                return (answer.map_err(|status| self.failed(&status, node, wait)), Arc::clone(node));
            }
            Either::Right(((), first)) => first,
        };
        timer.as_mut().reset(end);
        let other =
            self.nodes.other_than(node).filter(|_| hedge_at < end && self.budget.spare(Instant::now()));
        let Some(other) = other else {
            let answer = before(first, timer, time).await;
            return (answer.map_err(|status| self.failed(&status, node, wait)), Arc::clone(node));
        };
        self.counts.hedges.fetch_add(1, Ordering::Relaxed);
        let left = end.saturating_duration_since(Instant::now());
        let second_wait = other.wait(left);
        let second = std::pin::pin!(ask(&other, tonic::Request::new(request.clone()), call, left));
        match select(select(first, second), timer.as_mut()).await {
            Either::Left((Either::Left((answer, second)), _)) => match self.settled(answer, node, wait) {
                Some(answer) => (answer, Arc::clone(node)),
                None => {
                    let answer = before(second, timer, left).await;
                    (answer.map_err(|status| self.failed(&status, &other, second_wait)), Arc::clone(&other))
                }
            },
            Either::Left((Either::Right((answer, first)), _)) => {
                match self.settled(answer, &other, second_wait) {
                    Some(answer) => {
                        node.outrun();
                        (answer, Arc::clone(&other))
                    }
                    None => {
                        let answer = before(first, timer, time).await;
                        (answer.map_err(|status| self.failed(&status, node, wait)), Arc::clone(node))
                    }
                }
            }
            Either::Right(_) => {
                self.failed(&late(left), &other, second_wait);
                (Err(self.failed(&late(time), node, wait)), Arc::clone(node))
            }
        }
    }

    /// What one of two nodes said, where there is no use in waiting for the other one.
    fn settled<R>(
        &self,
        answer: Result<Response<R>, Status>,
        node: &Arc<Node>,
        wait: Wait,
    ) -> Option<Result<Response<R>, Attempt>> {
        match answer.map_err(|status| self.failed(&status, node, wait)) {
            Err(attempt) if attempt.next != Next::Final => None,
            settled => Some(settled),
        }
    }

    /// Understands a failure, and takes note of what it says of the node.
    fn failed(&self, status: &Status, node: &Arc<Node>, wait: Wait) -> Attempt {
        let mut attempt = Attempt::failed(status, node);
        if !self.accepts(header_of(status.details()).as_ref(), node) {
            attempt =
                Attempt { code: Code::Unavailable, reason: stranger(), next: Next::Elsewhere, ..attempt };
        }
        tracing::debug!(address = %node.address, error = %attempt.reason, "attempt failed");
        let is_the_nodes = node.failed(&attempt, wait, self.options().attempt_timeout);
        if is_the_nodes && matches!(attempt.next, Next::Elsewhere | Next::Unknown) {
            self.nodes.forget_leader(node);
        }
        attempt
    }
}

/// Asks one node. It is told how long its caller waits.
async fn ask<Q, R, F, Fut>(
    node: &Node,
    mut message: tonic::Request<Q>,
    call: &F,
    time: Duration,
) -> Result<Response<R>, Status>
where
    F: Fn(Channel, tonic::Request<Q>) -> Fut,
    Fut: Future<Output = Result<Response<R>, Status>>,
{
    message.set_timeout(time);
    trace::write(message.metadata_mut());
    let lane = node.lane();
    call(lane.channel.clone(), message).await
}

/// The answer, where it comes before the timer ends.
async fn before<R>(
    answer: impl Future<Output = Result<R, Status>> + Unpin,
    timer: impl Future<Output = ()> + Unpin,
    time: Duration,
) -> Result<R, Status> {
    match select(answer, timer).await {
        Either::Left((answer, _)) => answer,
        Either::Right(_) => Err(late(time)),
    }
}

fn late(time: Duration) -> Status {
    Status::deadline_exceeded(format!("no answer within {} ms", time.as_millis()))
}
