//! The client and its retry loop. The loop selects nodes and waits, and `retries` decides what follows a failure.

mod retries;

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_core::Backoff;
use berth_proto::error::{ApiError, token_from_details};
use berth_proto::v1;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Code;
use tracing::Instrument as _;

use self::retries::{ClusterFacts, Next, Retries};
use crate::api::batcher::{Batcher, Traffic};
use crate::error::{AttemptError, Error, RetryClass};
use crate::options::Options;
use crate::transport::budget::RetryBudget;
use crate::transport::counters::ClientCounters;
use crate::transport::credentials::Credentials;
use crate::transport::node::{Node, NodePool};
use crate::transport::request::{AnyResponse, Request};
use crate::transport::request_id::RequestIdGenerator;
use crate::transport::session::Session;

/// Caps deadlines, so that callers can pass `Duration::MAX` for "no deadline".
pub(crate) const DEADLINE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How far past the cluster's expiry cutoff a replacement ID is dated: half the tolerated clock lead.
const ID_MARGIN_MS: u64 = berth_core::REQUEST_ID_AHEAD_MS_MAX / 2;

/// A client for one cluster. Clones are cheap and share connections and the session.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) nodes: Arc<NodePool>,
    pub(crate) session: Arc<Session>,
    request_ids: Arc<RequestIdGenerator>,
    pub(crate) budget: Arc<RetryBudget>,
    pub(crate) counters: Arc<ClientCounters>,
    pub(crate) batcher: Arc<Batcher>,
    /// Receives the error of a call after each failed attempt, for callers that stop waiting before the call ends.
    pub(crate) last_failure: Option<Arc<Mutex<Option<Error>>>>,
    deadline: Duration,
}

/// Determines how a call is routed and retried.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CallKind<'a> {
    /// Retried on any node, and hedged after the attempt timeout.
    Read,
    /// Like `Read`, but hedged much sooner.
    Lookup,
    /// Retried on this node only.
    ReadAt(&'a Arc<Node>),
    /// Sent to the leader and retried with this request ID. The ID is empty if a retry is always safe.
    Write(&'a str),
    /// Sent to the leader without a request ID. Retried only if the attempt had no effect.
    Admin,
    /// Sent once to this node.
    OnceAt(&'a Arc<Node>),
}

impl<'a> CallKind<'a> {
    fn needs_leader(self) -> bool {
        matches!(self, Self::Write(_) | Self::Admin)
    }

    fn pinned_node(self) -> Option<&'a Arc<Node>> {
        match self {
            Self::ReadAt(node) | Self::OnceAt(node) => Some(node),
            Self::Read | Self::Lookup | Self::Write(_) | Self::Admin => None,
        }
    }
}

impl Client {
    /// Creates a client for the nodes at `endpoints`, each written as `host:port`. Connects lazily.
    ///
    /// Fails with [`Error::Endpoint`] if the list is empty or an endpoint is invalid.
    pub fn connect<A: AsRef<str>>(endpoints: &[A], options: Options) -> Result<Self, Error> {
        Self::connect_with(endpoints, options, Credentials::default())
    }

    /// Returns the TLS configuration, so that Berth's own programs can watch their certificates.
    #[doc(hidden)]
    pub fn tls(&self) -> Option<&berth_auth::tls::Tls> {
        self.nodes.dialer.credentials.tls.as_ref()
    }

    /// Like [`Client::connect`], with TLS or a token. The credentials also apply to discovered nodes.
    pub fn connect_with<A: AsRef<str>>(
        endpoints: &[A],
        options: Options,
        credentials: Credentials,
    ) -> Result<Self, Error> {
        let deadline = options.deadline.min(DEADLINE_MAX);
        Ok(Self {
            nodes: Arc::new(NodePool::new(endpoints, options, credentials)?),
            session: Arc::default(),
            request_ids: Arc::default(),
            budget: Arc::default(),
            counters: Arc::default(),
            batcher: Arc::new(Batcher::new(Traffic::Lists)),
            last_failure: None,
            deadline,
        })
    }

    /// Returns a clone with a different deadline per call.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline: deadline.min(DEADLINE_MAX), ..self.clone() }
    }

    /// Makes this client and its clones read from discovered nodes only while no configured endpoint is healthy.
    ///
    /// Configure the nodes of the caller's region, so that lookups stay there. Writes still go to the leader.
    pub fn prefer_endpoints(&self) {
        self.nodes.prefers_endpoints.store(true, Ordering::Relaxed);
    }

    /// Returns the newest read token seen. Pass it to [`at_least`](crate::at_least) for monotonic reads.
    pub fn token(&self) -> Option<Vec<u8>> {
        self.session.token()
    }

    /// Generates a request ID, for a caller that needs the same ID across calls.
    pub fn new_request_id(&self) -> String {
        self.request_ids.next()
    }

    /// Returns all known node addresses, including discovered ones, separated by commas.
    pub fn addresses(&self) -> String {
        self.nodes.addresses()
    }

    pub(crate) fn options(&self) -> &Options {
        self.nodes.options()
    }

    /// Returns the total time for a call, including retries.
    pub fn deadline(&self) -> Duration {
        self.deadline
    }

    /// Returns the error for a caller that began at `started`, and whose shared call is still in flight.
    pub(crate) fn no_response(&self, started: Instant) -> Error {
        let last = format!("no response within {} ms", started.elapsed().as_millis());
        Error::Unavailable { attempts: 1, tried: self.addresses(), last }
    }

    pub(crate) fn sync_clock(&self, attempt: &AttemptError) {
        match &attempt.reason {
            ApiError::Rejected(berth_core::Rejection::RequestIdExpired { kept_since, .. }) => {
                self.request_ids.set_cluster_time(kept_since.0.saturating_add(ID_MARGIN_MS));
            }
            ApiError::Rejected(berth_core::Rejection::RequestIdAhead { now, .. }) => {
                self.request_ids.set_cluster_time(now.0);
            }
            _ => {}
        }
    }

    /// Retries a call until it succeeds, fails permanently or runs out of time.
    pub(crate) fn run(
        &self,
        kind: CallKind<'_>,
        request: &Request,
    ) -> impl Future<Output = Result<(AnyResponse, Arc<Node>), CallError>> {
        self.retry_loop(kind, request).instrument(tracing::debug_span!("call", request = request.name))
    }

    async fn retry_loop(
        &self,
        kind: CallKind<'_>,
        request: &Request,
    ) -> Result<(AnyResponse, Arc<Node>), CallError> {
        let options = self.options();
        let started = Instant::now();
        let deadline = started + self.deadline;
        let remaining = || deadline.saturating_duration_since(Instant::now());
        self.budget.record_call(started);
        let mut retries = Retries::new(kind, options.attempts_max);
        let mut backoff = Backoff::new(options.backoff_first, options.backoff_max);
        let mut attempt_timeout = options.attempt_timeout;
        self.choose_cluster().await.map_err(CallError::Failed)?;
        // Only the first attempt prefers a survivor, because its state may be too old.
        let prefers_survivor = request.is_weak && kind.pinned_node().is_none();
        let survivor = || if prefers_survivor { self.nodes.survivor() } else { None };
        let preferred = self.preferred_node(kind, request, 0).or_else(survivor);
        let mut node = preferred.unwrap_or_else(|| self.select_node(kind, kind.needs_leader()));
        loop {
            let time_left = remaining();
            if time_left.is_zero() {
                break;
            }
            let response = match kind {
                CallKind::Lookup | CallKind::Read | CallKind::ReadAt(_) if request.may_hedge => {
                    let (response, responder) = self.hedged(kind, &node, request, time_left).await;
                    node = responder;
                    response
                }
                // A hung node must not consume time in which another node could respond.
                CallKind::Read | CallKind::Write(_) if self.nodes.count() > 1 => {
                    self.attempt(&node, request, time_left.min(attempt_timeout)).await
                }
                _ => self.attempt(&node, request, time_left).await,
            };
            let failure = match response.and_then(|response| self.finish(kind, request, response, &node)) {
                Ok(response) => return Ok((response, node)),
                Err(failure) => failure,
            };

            let mut hint = None;
            if kind.needs_leader() {
                hint = self.hinted_leader(&failure.reason, remaining()).await;
            }
            let timed_out = failure.timed_out || failure.code == Code::DeadlineExceeded;
            // A write may scan millions of devices, so its attempt timeout doubles after each timeout.
            if timed_out && matches!(kind, CallKind::Write(_)) {
                attempt_timeout = attempt_timeout.saturating_mul(2);
            }
            let retry_after = failure.reason.retry_after();
            let stays_with_leader = kind.needs_leader() && failure.retry == RetryClass::Later;
            let needs_quorum = matches!(kind, CallKind::Read | CallKind::Lookup)
                && matches!(failure.reason, ApiError::NoQuorum { .. });
            let cluster = ClusterFacts {
                nodes: self.nodes.count(),
                addresses: self.nodes.address_count(),
                has_hint: hint.is_some(),
                lacks_quorum: self.nodes.all_lack_quorum(Instant::now()),
            };
            let next = retries.after(failure, cluster);
            self.publish_failure(&retries, &next);
            let may_retry = match next {
                Next::Stop(error) => return Err(error),
                Next::GiveUp => false,
                Next::FollowHint => true,
                Next::OtherNode => self.wait_to_retry(&retries, Duration::ZERO, deadline).await,
                Next::BackOff => {
                    let wait = backoff.next_jittered(berth_host::random(), retry_after);
                    self.wait_to_retry(&retries, wait, deadline).await
                }
            };
            if !may_retry {
                break;
            }
            // Without a quorum, one caller probes while the others wait.
            while needs_quorum && self.nodes.all_lack_quorum(Instant::now()) && !remaining().is_zero() {
                tokio::time::sleep(backoff.next_jittered(berth_host::random(), None).min(remaining())).await;
            }
            if !self.session.has_cluster() {
                let choice = self.with_deadline(remaining()).choose_cluster().await;
                choice.map_err(|error| retries.interrupt(error))?;
            }
            let preferred = hint.or_else(|| self.preferred_node(kind, request, retries.attempts));
            node = preferred.unwrap_or_else(|| self.select_node(kind, stays_with_leader));
        }
        Err(retries.error(|| self.nodes.addresses()))
    }

    /// Records a response. Fails if another node must repeat the read.
    fn finish(
        &self,
        kind: CallKind<'_>,
        request: &Request,
        response: tonic::Response<AnyResponse>,
        node: &Arc<Node>,
    ) -> Result<AnyResponse, AttemptError> {
        let (metadata, mut response, _) = response.into_parts();
        if matches!(kind, CallKind::Read | CallKind::Lookup) {
            self.accept_response(response.header(), node).map_err(AttemptError::rejected)?;
        }
        node.record_success();
        self.nodes.record_answer(node, request.tolerance);
        if matches!(kind, CallKind::Lookup) {
            node.record_age(response.header());
            if !request.is_weak {
                node.record_quorum();
            }
        }
        if kind.needs_leader() && !self.observe_forwarding(node, &metadata) {
            self.nodes.set_leader(node);
        }
        response.metadata = metadata;
        Ok(response)
    }

    /// Updates `last_failure`. A call that has not tried every node yet may know less than an earlier one.
    fn publish_failure(&self, retries: &Retries<'_>, next: &Next) {
        let Some(last_failure) = &self.last_failure else { return };
        let error = retries.error(|| self.nodes.addresses()).into_error();
        let mut last_failure = last_failure.lock();
        match next {
            Next::Stop(_) => {}
            Next::OtherNode if last_failure.is_some() && error.api_error().is_none() => {}
            _ => *last_failure = Some(error),
        }
    }

    /// Slow failures outlast a cooldown, so a read gets only as many preferred attempts as there are endpoints.
    fn preferred_node(&self, kind: CallKind<'_>, request: &Request, attempts: u32) -> Option<Arc<Node>> {
        if !matches!(kind, CallKind::Read | CallKind::Lookup)
            || attempts as usize >= self.nodes.configured.len()
        {
            return None;
        }
        self.nodes.preferred(request.tolerance, |_| false)
    }

    fn select_node(&self, kind: CallKind<'_>, prefers_leader: bool) -> Arc<Node> {
        match kind.pinned_node() {
            Some(node) => Arc::clone(node),
            None if prefers_leader => self.nodes.leader(),
            None => self.nodes.any(),
        }
    }

    /// Waits for at least `wait`. Returns false if the retry budget has no room before the deadline.
    async fn wait_to_retry(&self, retries: &Retries<'_>, wait: Duration, deadline: Instant) -> bool {
        let now = Instant::now();
        let remaining = deadline.saturating_duration_since(now);
        // The retry budget spaces out the retries of concurrent callers.
        let Some(budget_wait) = self.budget.take(now, remaining) else { return false };
        self.counters.retries.fetch_add(1, Ordering::Relaxed);
        let wait = wait.max(budget_wait);
        let error = || retries.last.as_ref().map(AttemptError::cause);
        tracing::debug!(attempts = retries.attempts, ?wait, error = error(), "retrying a call");
        if !wait.is_zero() {
            tokio::time::sleep(wait.min(remaining)).await;
        }
        true
    }
}

/// The reason that the retry loop ended without success.
#[derive(Debug)]
pub(crate) enum CallError {
    /// A node rejected the call.
    Final(AttemptError),
    /// The cluster rejected the request ID's timestamp. Nothing was written.
    RequestId(AttemptError),
    /// No node responded, or the outcome is unknown.
    Failed(Error),
}

impl CallError {
    fn outcome_unknown(request_id: &str, last: String) -> Self {
        Self::Failed(Error::OutcomeUnknown { request_id: request_id.to_owned(), last })
    }

    pub(crate) fn into_error(self) -> Error {
        match self {
            Self::Final(attempt) | Self::RequestId(attempt) => attempt.into_error(),
            Self::Failed(error) => error,
        }
    }
}

/// Builds a header from the read token in error details, if there is one.
pub(crate) fn header_from_details(details: &[u8]) -> Option<v1::ResponseHeader> {
    let token = token_from_details(details)?.encode();
    Some(v1::ResponseHeader { token, ..Default::default() })
}
