//! Sends one attempt of a call. A read that meets silence is hedged: it is sent again, and the first response wins.
//!
//! No request is cancelled to make room for another, so a read succeeds even if all nodes are slow.
//! A large message that is under way is not silence. A copy would only compete with it for the link.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_proto::convert::ACTOR_KEY;
use berth_proto::error::ApiError;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Response, Status};

use crate::error::{AttemptError, RetryClass};
use crate::transport::breaker::PendingCall;
use crate::transport::call::{CallKind, Client, header_from_details};
use crate::transport::node::{Node, Tolerance};
use crate::transport::request::{AnyResponse, Request};
use crate::transport::trace;

/// Keeps a `hedge_after` of zero from causing a busy loop.
const HEDGE_PAUSE_MIN: Duration = Duration::from_millis(10);
/// A larger request may still be on its way after `hedge_after`.
const SMALL_REQUEST_BYTES_MAX: usize = 32 << 10;
/// How long a preferred endpoint may wait for other regions. A linearizable read takes up to two round trips of 225 ms.
const PREFERRED_PATIENCE: Duration = Duration::from_millis(500);

type Sent = Result<Response<AnyResponse>, Status>;
/// A copy of a request that is in flight, or `None` after its end.
type Sending = Option<(Arc<Node>, PendingCall)>;
/// The result of an attempt, and the node that gave it.
type Hedged = (Result<Response<AnyResponse>, AttemptError>, Arc<Node>);

impl Client {
    /// Wraps a message in a request with the configured actor, if any.
    pub(crate) fn request_with_actor<Q>(&self, message: Q) -> tonic::Request<Q> {
        let mut request = tonic::Request::new(message);
        let actor: String = self.options().actor.chars().filter(|c| matches!(c, ' '..='~')).collect();
        // A text header can hold only ASCII.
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
        if let Err(status) = self.check_cluster_within(node, request.trust, time_limit).await {
            // The request has not been sent, so its outcome is known.
            return Err(AttemptError {
                retry: RetryClass::OtherNode,
                ..self.record_failure(&status, request, node, pending)
            });
        }
        let time_limit = time_limit.saturating_sub(pending.started().elapsed());
        let response =
            timeout(time_limit, self.send_request(node, request, self.request_with_actor(()), time_limit))
                .await;
        response
            .unwrap_or_else(|_| Err(timeout_status(time_limit)))
            .map_err(|status| self.record_failure(&status, request, node, pending))
    }

    /// Like [`Client::attempt`], but hedges if the node is slow.
    pub(crate) async fn hedged(
        &self,
        kind: CallKind<'_>,
        node: &Arc<Node>,
        request: &Request,
        time_limit: Duration,
    ) -> Hedged {
        let pending = node.begin_call(time_limit);
        let mut first = pin!(self.send_read(kind, node, request, time_limit));
        let hedge_at = pending.started() + self.hedge_delay(kind).min(time_limit);
        match timeout_at(hedge_at, &mut first).await {
            Ok(response) => {
                let response =
                    response.map_err(|status| self.record_failure(&status, request, node, pending));
                (response, Arc::clone(node))
            }
            // Boxing the rare path keeps the future of every other read small.
            Err(_) => Box::pin(self.send_hedges(kind, request, (node, pending), first.boxed())).await,
        }
    }

    /// Repeats the request at growing intervals, until one copy has a final result or all have failed.
    async fn send_hedges<'a>(
        &'a self,
        kind: CallKind<'a>,
        request: &'a Request,
        (node, pending): (&Arc<Node>, PendingCall),
        first: BoxFuture<'a, Sent>,
    ) -> Hedged {
        let started = pending.started();
        let mut deadline = started + pending.timeout();
        // Each response carries the index of its call.
        let mut calls = vec![Some((Arc::clone(node), pending))];
        let mut responses = FuturesUnordered::from_iter([first.map(|response| (0, response)).boxed()]);
        let mut target = Arc::clone(node);
        let mut pause = self.hedge_delay(kind).max(HEDGE_PAUSE_MIN);
        let mut hedge_at = Instant::now();
        let mut failure: Option<(AttemptError, Arc<Node>)> = None;
        while Instant::now() < deadline {
            let (index, response) = match timeout_at(hedge_at.min(deadline), responses.next()).await {
                Ok(Some(response)) => response,
                Ok(None) => break,
                Err(_) => {
                    let now = Instant::now();
                    let is_early = now - started < PREFERRED_PATIENCE.min(pending.timeout() / 2);
                    let stays_near = is_early && self.nodes.expects_delay(node, request.tolerance);
                    if now < deadline
                        && self.is_silent(request, now - started)
                        && let Some(next) = match self.preferred_target(kind, request, &calls) {
                            None if !stays_near => self.hedge_target(kind, &target, now - started),
                            preferred => preferred,
                        }
                        && self.budget.try_take_for_hedge(now)
                    {
                        self.counters.hedges.fetch_add(1, Ordering::Relaxed);
                        self.leave_silent_addresses(&calls, now - started);
                        target = next;
                        let index = calls.len();
                        let node = Arc::clone(&target);
                        let time_limit = deadline - now;
                        calls.push(Some((Arc::clone(&node), node.begin_call(time_limit))));
                        responses.push(Box::pin(async move {
                            (index, self.send_read(kind, &node, request, time_limit).await)
                        }));
                    }
                    hedge_at = now + pause.min(deadline - started);
                    if !stays_near {
                        pause = pause.saturating_mul(2);
                    }
                    continue;
                }
            };
            let Some((responder, pending)) = calls[index].take() else { continue };
            match response.map_err(|status| self.record_failure(&status, request, &responder, pending)) {
                Err(attempt) if attempt.retry != RetryClass::Final => {
                    // The other requests are unlikely to succeed, so they must not delay the next attempt for long.
                    if attempt.explains_outage() {
                        deadline = started + self.options().attempt_timeout.min(deadline - started);
                    }
                    failure = Some((attempt.or_earlier(failure.map(|(earlier, _)| earlier)), responder));
                }
                result => {
                    self.record_overtaken(request, &calls[..index], &responder);
                    return (result, responder);
                }
            }
        }
        for (node, pending) in calls.into_iter().flatten() {
            let attempt = self.record_failure(&timeout_status(deadline - started), request, &node, pending);
            failure = Some((attempt.or_earlier(failure.map(|(earlier, _)| earlier)), node));
        }
        if let Some((attempt, node)) = failure {
            return (Err(attempt), node);
        }
        let attempt = AttemptError::from_status(&timeout_status(deadline - started), &target.address);
        (Err(attempt), target)
    }

    /// Records a lost hedge for each other node that has not answered its earlier call.
    fn record_overtaken(&self, request: &Request, earlier: &[Sending], responder: &Arc<Node>) {
        for (node, pending) in earlier.iter().flatten() {
            if !Arc::ptr_eq(node, responder) {
                let is_overdue = pending.started().elapsed() >= self.options().attempt_timeout;
                node.record_lost_hedge(is_overdue);
                self.nodes.record_miss(node, request.tolerance);
            }
        }
    }

    /// Lets the next copy use another address of a name that has answered nothing for the attempt timeout.
    fn leave_silent_addresses(&self, calls: &[Sending], waited: Duration) {
        for (node, pending) in calls.iter().flatten() {
            if waited >= self.options().attempt_timeout && node.is_silent_since(*pending) {
                node.leave_address(pending.started());
            }
        }
    }

    /// Returns false while the request or a response may be under way.
    fn is_silent(&self, request: &Request, waited: Duration) -> bool {
        let patience = self.options().attempt_timeout;
        let may_be_sending = waited < patience && request.bytes() > SMALL_REQUEST_BYTES_MAX;
        !may_be_sending && !request.last_heard.is_within(patience)
    }

    fn hedge_delay(&self, kind: CallKind<'_>) -> Duration {
        match kind {
            CallKind::Lookup => self.options().hedge_after,
            _ => self.options().attempt_timeout,
        }
    }

    /// Returns a preferred endpoint that does not have the request yet.
    fn preferred_target(
        &self,
        kind: CallKind<'_>,
        request: &Request,
        calls: &[Sending],
    ) -> Option<Arc<Node>> {
        if matches!(kind, CallKind::ReadAt(_)) {
            return None;
        }
        let has_request =
            |node: &Arc<Node>| calls.iter().flatten().any(|(asked, _)| Arc::ptr_eq(asked, node));
        self.nodes.preferred(request.tolerance, has_request)
    }

    /// Prefers another node. The same address can also help, because it may be a proxy in front of several nodes.
    fn hedge_target(&self, kind: CallKind<'_>, previous: &Arc<Node>, waited: Duration) -> Option<Arc<Node>> {
        if !matches!(kind, CallKind::ReadAt(_))
            && let Some(other) = self.nodes.other_than(previous)
        {
            return Some(other);
        }
        // Many clients that start or recover together must not multiply the load of one node.
        let may_repeat = previous.has_succeeded() || waited >= self.options().attempt_timeout;
        if may_repeat { Some(Arc::clone(previous)) } else { None }
    }

    async fn send_read(
        &self,
        kind: CallKind<'_>,
        node: &Arc<Node>,
        request: &Request,
        time_limit: Duration,
    ) -> Sent {
        if let Some(trust) = request.trust {
            self.check_cluster(node, trust).await?;
        }
        // Lookups are not audited, so they omit the actor.
        let metadata = match kind {
            CallKind::Lookup => tonic::Request::new(()),
            _ => self.request_with_actor(()),
        };
        self.send_request(node, request, metadata, time_limit).await
    }

    /// Classifies a failure and updates the node's health.
    fn record_failure(
        &self,
        status: &Status,
        request: &Request,
        node: &Arc<Node>,
        pending: PendingCall,
    ) -> AttemptError {
        let mut attempt = AttemptError::from_status(status, &node.address);
        if let ApiError::TokenBeforeRestore { asked, actual } = attempt.reason {
            self.session.observe_restore(asked, actual);
        }
        let header = header_from_details(status.details());
        if let Err(reason) = self.accept_response(header.as_ref(), node) {
            attempt = AttemptError::rejected(reason);
        }
        tracing::debug!(address = %node.address, error = %attempt.reason, "attempt failed");
        let is_node_fault = node.record_failure(&attempt, pending, self.options().attempt_timeout);
        if is_node_fault {
            self.avoid(node, &attempt, request.tolerance, pending);
        }
        attempt
    }

    /// Steers later calls away from a node that has failed an attempt.
    fn avoid(&self, node: &Arc<Node>, attempt: &AttemptError, tolerance: Tolerance, pending: PendingCall) {
        match attempt.retry {
            // The node works, and has rejected the request itself.
            RetryClass::Final | RetryClass::RequestId => return self.nodes.record_answer(node, tolerance),
            RetryClass::Later => return self.nodes.record_miss(node, tolerance),
            RetryClass::OtherNode | RetryClass::Unknown => self.nodes.forget_leader(node),
        }
        if !matches!(attempt.reason, ApiError::NotLeader { .. }) {
            self.nodes.record_miss(node, tolerance);
        }
        // An address that lacks only a quorum still serves weak reads. It stays if other nodes can take this call.
        let is_down = attempt.unreachable || matches!(attempt.reason, ApiError::NotServing { .. });
        if is_down || self.nodes.count() == 1 {
            node.leave_address(pending.started());
        } else if !self.nodes.has_discovered() {
            node.leave_address_if_another_accepts(pending.started());
        }
    }

    /// Sends a request with its timeout and trace context.
    async fn send_request(
        &self,
        node: &Node,
        request: &Request,
        mut metadata: tonic::Request<()>,
        time_limit: Duration,
    ) -> Sent {
        metadata.set_timeout(time_limit);
        trace::inject(metadata.metadata_mut());
        let connection = node.connection();
        let channel = if request.may_stall { node.own_channel() } else { connection.channel.clone() };
        let response = request.send(channel, metadata).await?;
        self.check_superseded(response.get_ref(), request.if_superseded)?;
        Ok(response)
    }
}

pub(crate) fn timeout_status(time_limit: Duration) -> Status {
    Status::deadline_exceeded(format!("no response within {} ms", time_limit.as_millis()))
}
