//! Sends one attempt of a call. A slow lookup is hedged: it is also sent to a second node.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_proto::convert::ACTOR_KEY;
use berth_proto::error::ApiError;
use futures_util::future::{Either, select};
use tokio::time::{Instant, sleep_until, timeout};
use tonic::{Code, Response, Status};

use crate::breaker::PendingCall;
use crate::call::{Client, header_from_details};
use crate::error::{AttemptError, RetryClass};
use crate::node::Node;
use crate::request::{AnyResponse, Request};
use crate::trace;

impl Client {
    /// Wraps a message in a request with the configured actor, if any.
    pub(crate) fn request_with_actor<Q>(&self, message: Q) -> tonic::Request<Q> {
        let mut request = tonic::Request::new(message);
        let actor: String = self.options().actor.chars().filter(|c| matches!(c, ' '..='~')).collect();
        // Nodes of earlier releases read only the ASCII form.
        if actor != self.options().actor {
            let name = tonic::metadata::MetadataValue::from_bytes(self.options().actor.as_bytes());
            request.metadata_mut().insert_bin(berth_auth::ACTOR_BINARY_HEADER, name);
        }
        if let (false, Ok(actor)) = (actor.is_empty(), actor.parse()) {
            request.metadata_mut().insert(ACTOR_KEY, actor);
        }
        request
    }

    pub(crate) async fn attempt(
        &self,
        node: &Arc<Node>,
        request: &Request,
        time_limit: Duration,
    ) -> Result<Response<AnyResponse>, AttemptError> {
        let pending = node.begin_call(time_limit);
        let response =
            timeout(time_limit, self.send_request(node, request, self.request_with_actor(()), time_limit))
                .await;
        response
            .unwrap_or_else(|_| Err(timeout_status(time_limit)))
            .map_err(|status| self.record_failure(&status, node, pending))
    }

    /// Like [`Client::attempt`], but hedges if the node is slow. Also returns the node that responded.
    pub(crate) async fn hedged(
        &self,
        node: &Arc<Node>,
        request: &Request,
        time_limit: Duration,
    ) -> (Result<Response<AnyResponse>, AttemptError>, Arc<Node>) {
        let pending = node.begin_call(time_limit);
        let (hedge_at, deadline) =
            (pending.started() + self.options().hedge_after, pending.started() + time_limit);
        let first = std::pin::pin!(self.send_request(node, request, tonic::Request::new(()), time_limit));
        // Reuse one timer for the hedge and the deadline. Each new timer may wake another thread.
        let mut timer = std::pin::pin!(sleep_until(hedge_at.min(deadline)));
        let first = match select(first, timer.as_mut()).await {
            Either::Left((response, _)) => {
                return (
                    response.map_err(|status| self.record_failure(&status, node, pending)),
                    Arc::clone(node),
                );
            }
            Either::Right(((), first)) => first,
        };
        timer.as_mut().reset(deadline);
        let other = self
            .nodes
            .other_than(node)
            .filter(|_| hedge_at < deadline && self.budget.try_take_for_hedge(Instant::now()));
        let Some(other) = other else {
            let response = race_timer(first, timer, time_limit).await;
            return (
                response.map_err(|status| self.record_failure(&status, node, pending)),
                Arc::clone(node),
            );
        };
        self.counters.hedges.fetch_add(1, Ordering::Relaxed);
        let remaining = deadline.saturating_duration_since(Instant::now());
        let second_pending = other.begin_call(remaining);
        let second = std::pin::pin!(self.send_request(&other, request, tonic::Request::new(()), remaining));
        match select(select(first, second), timer.as_mut()).await {
            Either::Left((Either::Left((response, second)), _)) => {
                match self.final_result(response, node, pending) {
                    Some(response) => (response, Arc::clone(node)),
                    None => {
                        let response = race_timer(second, timer, remaining).await;
                        (
                            response.map_err(|status| self.record_failure(&status, &other, second_pending)),
                            Arc::clone(&other),
                        )
                    }
                }
            }
            Either::Left((Either::Right((response, first)), _)) => {
                match self.final_result(response, &other, second_pending) {
                    Some(response) => {
                        node.record_lost_hedge();
                        (response, Arc::clone(&other))
                    }
                    None => {
                        let response = race_timer(first, timer, time_limit).await;
                        (
                            response.map_err(|status| self.record_failure(&status, node, pending)),
                            Arc::clone(node),
                        )
                    }
                }
            }
            Either::Right(_) => {
                self.record_failure(&timeout_status(remaining), &other, second_pending);
                (Err(self.record_failure(&timeout_status(time_limit), node, pending)), Arc::clone(node))
            }
        }
    }

    /// Returns `None` for a retryable error, in which case the caller waits for the other node.
    fn final_result(
        &self,
        response: Result<Response<AnyResponse>, Status>,
        node: &Arc<Node>,
        pending: PendingCall,
    ) -> Option<Result<Response<AnyResponse>, AttemptError>> {
        match response.map_err(|status| self.record_failure(&status, node, pending)) {
            Err(attempt) if attempt.retry != RetryClass::Final => None,
            result => Some(result),
        }
    }

    /// Classifies a failure and updates the node's health.
    fn record_failure(&self, status: &Status, node: &Arc<Node>, pending: PendingCall) -> AttemptError {
        let mut attempt = AttemptError::from_status(status, &node.address);
        if let ApiError::TokenBeforeRestore { asked, actual } = attempt.reason {
            self.session.observe_restore(asked, actual);
        }
        let header = header_from_details(status.details());
        if !self.accept_response(header.as_ref(), node) {
            attempt = AttemptError {
                code: Code::Unavailable,
                reason: self.rejection(header.as_ref()),
                retry: RetryClass::OtherNode,
                ..attempt
            };
        }
        tracing::debug!(address = %node.address, error = %attempt.reason, "attempt failed");
        let is_node_fault = node.record_failure(&attempt, pending, self.options().attempt_timeout);
        if is_node_fault && matches!(attempt.retry, RetryClass::OtherNode | RetryClass::Unknown) {
            self.nodes.forget_leader(node);
        }
        attempt
    }

    /// Sends a request with its timeout and trace context.
    async fn send_request(
        &self,
        node: &Node,
        request: &Request,
        mut metadata: tonic::Request<()>,
        time_limit: Duration,
    ) -> Result<Response<AnyResponse>, Status> {
        metadata.set_timeout(time_limit);
        trace::inject(metadata.metadata_mut());
        let connection = node.connection();
        let channel = if request.may_stall { node.own_channel() } else { connection.channel.clone() };
        let response = request.send(channel, metadata).await?;
        self.check_superseded(response.get_ref(), request.if_superseded)?;
        Ok(response)
    }
}

async fn race_timer<R>(
    response: impl Future<Output = Result<R, Status>> + Unpin,
    timer: impl Future<Output = ()> + Unpin,
    time_limit: Duration,
) -> Result<R, Status> {
    match select(response, timer).await {
        Either::Left((response, _)) => response,
        Either::Right(_) => Err(timeout_status(time_limit)),
    }
}

fn timeout_status(time_limit: Duration) -> Status {
    Status::deadline_exceeded(format!("no response within {} ms", time_limit.as_millis()))
}
