//! One call: which node to ask, when to ask again, and when to stop.

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use berth_proto::error::{ApiError, token_of};
use berth_proto::v1;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use tracing::Instrument as _;

use crate::backoff::Backoff;
use crate::budget::RetryBudget;
use crate::counts::Counts;
use crate::error::{Attempt, Error, Next};
use crate::message::{Headed, Mutation};
use crate::mint::Mint;
use crate::node::{Node, Nodes};
use crate::options::Options;
use crate::session::{Mark, Session};

/// Leader hints followed without a wait in between. Two nodes that name each other must not keep a client busy.
const HINTS_MAX: u32 = 4;
/// Attempts after which a call ends that has reached no node at all: the addresses are wrong, or nothing runs there.
const UNREACHED_MAX: u32 = 24;
/// New request IDs made for one write after the cluster refused the first for its time.
const REMINTS_MAX: u32 = 2;
/// The longest deadline: who writes `Duration::MAX` means none.
pub(crate) const DEADLINE_MAX: Duration = Duration::from_secs(24 * 3_600);
/// How far above the newest forgotten time a new request ID is put: half of what the cluster tolerates, in ms.
const REMINT_MARGIN_MS: u64 = berth_core::REQUEST_ID_AHEAD_MS_MAX / 2;

/// Speaks to the nodes of one cluster. Cheap to clone; clones share connections and session.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) session: Arc<Session>,
    mint: Arc<Mint>,
    pub(crate) budget: Arc<RetryBudget>,
    pub(crate) counts: Arc<Counts>,
    deadline: Duration,
}

/// What a call is, as far as its repeats are concerned.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind<'a> {
    /// May be asked of any node, any number of times.
    Read,
    /// As `Read`, and of a second node too where the first one takes long.
    Lookup,
    /// Goes to this node only, any number of times.
    ReadAt(&'a Arc<Node>),
    /// Goes to the leader, any number of times, under this request ID.
    Write(&'a str),
    /// Goes to the leader, and is repeated only where nothing was done.
    Order,
    /// Is asked once, of this node.
    OnceAt(&'a Arc<Node>),
}

impl Client {
    /// Knows the nodes at `endpoints` (`host:port` each); connections are made when they are first needed.
    ///
    /// # Errors
    /// [`EndpointError`](crate::EndpointError) where an endpoint is not an address, or there is none.
    pub fn connect<A: AsRef<str>>(endpoints: &[A], options: Options) -> Result<Self, Error> {
        let deadline = options.deadline.min(DEADLINE_MAX);
        Ok(Self {
            nodes: Arc::new(Nodes::new(endpoints, options)?),
            session: Arc::default(),
            mint: Arc::default(),
            budget: Arc::default(),
            counts: Arc::default(),
            deadline,
        })
    }

    /// The same client with another deadline for its calls.
    #[must_use]
    pub fn with_deadline(&self, deadline: Duration) -> Self {
        Self { deadline: deadline.min(DEADLINE_MAX), ..self.clone() }
    }

    /// The newest read token that any answer carried: pass it to [`at_least`](crate::at_least) to never read below it.
    pub fn token(&self) -> Option<Vec<u8>> {
        self.session.token()
    }

    /// A new request ID, for a caller that wants to keep it beyond one call.
    pub fn new_request_id(&self) -> String {
        self.mint.next()
    }

    /// The addresses known, those learnt from leader hints included, separated by commas.
    pub fn addresses(&self) -> String {
        self.nodes.addresses()
    }

    pub(crate) fn options(&self) -> &Options {
        self.nodes.options()
    }

    pub(crate) fn deadline(&self) -> Duration {
        self.deadline
    }

    pub(crate) fn observe(&self, answer: &impl Headed) {
        self.session.observe(answer.header());
    }

    /// The same of a refusal, which may tell what it was read at.
    pub(crate) fn observe_refusal(&self, details: &[u8]) {
        self.session.observe(header_of(details).as_ref());
    }

    /// Takes note of what a node has answered. False where that is of another cluster than most nodes belong to, and so says nothing
    /// of theirs.
    pub(crate) fn accepts(&self, header: Option<&v1::ResponseHeader>, node: &Arc<Node>) -> bool {
        let Some(header) = header.filter(|header| !header.token.is_empty()) else { return true };
        let mark = Mark::of(header);
        node.answered_for(mark.cluster);
        if self.session.observe_mark(mark, &header.token) {
            return true;
        }
        // One that was set up anew has all nodes, or nobody else answers any more.
        let is_meant = self.nodes.are_mostly_of(mark.cluster) || self.session.is_silent(Instant::now());
        if is_meant {
            self.session.turn_to(mark, &header.token);
        } else {
            node.rest();
            self.nodes.forget_leader(node);
        }
        is_meant
    }

    /// A read, from any node.
    pub(crate) async fn read<Q, R, F, Fut>(&self, request: Q, call: F) -> Result<R, Error>
    where
        Q: Clone,
        R: Headed,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.ask_own_cluster(Kind::Read, &request, call).await
    }

    /// A lookup: a read that many callers wait for.
    pub(crate) async fn look_up<Q, R, F, Fut>(&self, request: Q, call: F) -> Result<R, Error>
    where
        Q: Clone,
        R: Headed,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        self.ask_own_cluster(Kind::Lookup, &request, call).await
    }

    /// Asks nodes until one answers that is of the same cluster as most: an address may have been given to a node of another one, which
    /// knows other hubs of the same devices.
    async fn ask_own_cluster<Q, R, F, Fut>(&self, kind: Kind<'_>, request: &Q, call: F) -> Result<R, Error>
    where
        Q: Clone,
        R: Headed,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let (end, options) = (Instant::now() + self.deadline, self.options());
        let mut backoff = Backoff::new(options.backoff_first, options.backoff_max);
        let mut again = None;
        loop {
            let client = again.as_ref().unwrap_or(self);
            let (answer, node) = client.run(kind, request, &call).await.map_err(Stop::into_failure)?;
            if self.accepts(answer.header(), &node) {
                return Ok(answer);
            }
            // The others may be without a leader for a moment.
            let left = end.saturating_duration_since(Instant::now());
            tokio::time::sleep(backoff.next(rand::random(), None).min(left)).await;
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(Error::Refused { code: Code::Unavailable, reason: Box::new(stranger()) });
            }
            again = Some(self.with_deadline(left));
        }
    }

    /// A read that only the leader answers.
    pub(crate) async fn of_leader<Q, R, F, Fut>(&self, request: Q, call: F) -> Result<R, Error>
    where
        Q: Clone,
        R: Headed,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        // Nothing is written under an ID, so that there is no fate to be unknown.
        let (answer, node) = self.run(Kind::Write(""), &request, call).await.map_err(Stop::into_failure)?;
        self.accepts(answer.header(), &node);
        Ok(answer)
    }

    /// A write, under one request ID. Where the caller chose none, one is made; and another one only where the
    /// cluster refused it for its time before any attempt could have written.
    pub(crate) async fn write<Q, R, F, Fut>(&self, request: Q, call: F) -> Result<R, Error>
    where
        Q: Mutation,
        R: Headed,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let (answer, node) = self.write_at(request, call).await?;
        self.accepts(answer.header(), &node);
        Ok(answer)
    }

    /// As [`Client::write`], with the node that answered.
    pub(crate) async fn write_at<Q, R, F, Fut>(
        &self,
        mut request: Q,
        call: F,
    ) -> Result<(R, Arc<Node>), Error>
    where
        Q: Mutation,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let is_ours = request.request_id().is_empty();
        if is_ours {
            request.set_request_id(self.mint.next());
        }
        let mut remints = 0;
        loop {
            // Where nothing is written there is no fate to be unknown.
            let id = request.request_id().to_owned();
            let kind = if request.validate_only() { Kind::Write("") } else { Kind::Write(&id) };
            match self.run(kind, &request, &call).await {
                Ok(answer) => return Ok(answer),
                Err(Stop::RequestId(attempt)) if is_ours && remints < REMINTS_MAX => {
                    remints += 1;
                    self.learn_time(&attempt);
                    request.set_request_id(self.mint.next());
                }
                Err(stop) => return Err(stop.into_failure()),
            }
        }
    }

    /// An order to the leader that has no request ID.
    pub(crate) async fn order<Q, R, F, Fut>(&self, request: Q, call: F) -> Result<R, Error>
    where
        Q: Clone,
        R: Headed,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let (answer, node) = self.run(Kind::Order, &request, call).await.map_err(Stop::into_failure)?;
        self.accepts(answer.header(), &node);
        Ok(answer)
    }

    pub(crate) fn learn_time(&self, attempt: &Attempt) {
        match &attempt.reason {
            ApiError::Rejected(berth_core::Rejection::RequestIdExpired { kept_since, .. }) => {
                self.mint.set_cluster_time(kept_since.0.saturating_add(REMINT_MARGIN_MS));
            }
            ApiError::Rejected(berth_core::Rejection::RequestIdAhead { now, .. }) => {
                self.mint.set_cluster_time(now.0);
            }
            _ => {}
        }
    }

    /// Asks until there is an answer, a final no, or no time left.
    pub(crate) fn run<Q, R, F, Fut>(
        &self,
        kind: Kind<'_>,
        request: &Q,
        call: F,
    ) -> impl Future<Output = Result<(R, Arc<Node>), Stop>>
    where
        Q: Clone,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        // Messages are named after their calls: `berth_proto::v1::LookupRequest`.
        let request_type = std::any::type_name::<Q>().rsplit("::").next();
        let span = tracing::debug_span!("call", request = request_type);
        self.ask_until_answered(kind, request, call).instrument(span)
    }

    async fn ask_until_answered<Q, R, F, Fut>(
        &self,
        kind: Kind<'_>,
        request: &Q,
        call: F,
    ) -> Result<(R, Arc<Node>), Stop>
    where
        Q: Clone,
        F: Fn(Channel, tonic::Request<Q>) -> Fut,
        Fut: Future<Output = Result<Response<R>, Status>>,
    {
        let options = self.options();
        let began = Instant::now();
        let end = began + self.deadline;
        self.budget.began(began);
        let mut backoff = Backoff::new(options.backoff_first, options.backoff_max);
        let mut node = match kind {
            Kind::Read | Kind::Lookup => self.nodes.any(),
            Kind::ReadAt(node) | Kind::OnceAt(node) => Arc::clone(node),
            Kind::Write(_) | Kind::Order => self.nodes.leader(),
        };
        let reached_max = if matches!(kind, Kind::OnceAt(_)) { 1 } else { options.attempts_max.max(1) };
        let mut attempts_max = reached_max.min(UNREACHED_MAX);
        let (mut tried_in_round, mut hints, mut is_unknown) = (0, 0, false);
        let mut last = None;
        // A write may have to look at millions of devices first: it gets more time each time that it has had too little.
        let mut patience = options.attempt_timeout;
        let mut attempts = 0;
        while attempts < attempts_max {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            attempts += 1;
            // A node that hangs shall not use up the time that another could answer in.
            let time = match kind {
                Kind::Read | Kind::Lookup | Kind::Write(_) if self.nodes.count() > 1 => left.min(patience),
                _ => left,
            };
            // On the heap, as messages may be large, and this future is a part of each of its callers'.
            let answer = match kind {
                Kind::Lookup => {
                    let (answer, by) = Box::pin(self.hedged(&node, request, &call, time)).await;
                    node = by;
                    answer
                }
                _ => Box::pin(self.attempt(&node, request, &call, time)).await,
            };
            let attempt = match answer {
                Ok(answer) => {
                    node.wake();
                    if matches!(kind, Kind::Write(_) | Kind::Order)
                        && !self.observe_forwarding(&node, answer.metadata())
                    {
                        self.nodes.set_leader(&node);
                    }
                    return Ok((answer.into_inner(), node));
                }
                Err(attempt) => attempt,
            };
            if !attempt.unreachable || attempt.next == Next::Unknown {
                attempts_max = reached_max;
            }
            let asked = attempt.reason.retry_after();
            let hint = match &attempt.reason {
                // A follower goes on naming a dead leader until it hears of another.
                ApiError::NotLeader { leader: Some(leader) } => {
                    self.nodes.at(&leader.address).filter(|leader| !leader.is_resting(Instant::now()))
                }
                _ => None,
            };
            if (attempt.timed_out || attempt.code == Code::DeadlineExceeded) && matches!(kind, Kind::Write(_))
            {
                patience = patience.saturating_mul(2);
            }
            let next = attempt.next;
            let lacks_quorum = matches!(kind, Kind::Read | Kind::Lookup)
                && matches!(attempt.reason, ApiError::NoQuorum { .. });
            match (next, kind) {
                // That this attempt was refused says nothing of the one before, but where it was looked for first.
                (Next::Final, Kind::Write(id)) if is_unknown && !is_decided(&attempt.reason) => {
                    return Err(Stop::unknown(id, attempt.reason.to_string()));
                }
                (Next::Final, _) => return Err(Stop::Final(attempt)),
                (Next::RequestId, Kind::Write(id)) if is_unknown => {
                    return Err(Stop::unknown(id, attempt.reason.to_string()));
                }
                (Next::RequestId, _) => return Err(Stop::RequestId(attempt)),
                (Next::Unknown, Kind::Order) => return Err(Stop::Final(unknown_order(attempt))),
                (Next::Unknown, Kind::Write(id)) => is_unknown |= !id.is_empty(),
                _ => {}
            }
            last = Some(attempt);

            let is_pinned = matches!(kind, Kind::ReadAt(_) | Kind::OnceAt(_));
            tried_in_round += 1;
            let is_hinted = hint.is_some() && hints < HINTS_MAX;
            let next_node = || match (&hint, kind) {
                (_, Kind::ReadAt(node) | Kind::OnceAt(node)) => Arc::clone(node),
                (Some(leader), Kind::Write(_) | Kind::Order) => Arc::clone(leader),
                (None, Kind::Write(_) | Kind::Order) if next == Next::Later => self.nodes.leader(),
                _ => self.nodes.any(),
            };
            if is_hinted {
                hints += 1;
                node = next_node();
                continue;
            }
            let is_of_no_node = matches!(&last, Some(Attempt { reason: ApiError::WrongCluster { .. }, .. }))
                && (is_pinned || tried_in_round >= self.nodes.count());
            if attempts >= attempts_max || is_of_no_node {
                break;
            }
            // While no node has a quorum, one of them is asked after each wait.
            let goes_on = next != Next::Later
                && !is_pinned
                && tried_in_round < self.nodes.count()
                && !self.nodes.all_lack_quorum(Instant::now());
            let wait = if goes_on {
                Duration::ZERO
            } else {
                (tried_in_round, hints) = (0, 0);
                backoff.next(rand::random(), asked)
            };
            // Many callers that all have to repeat take turns.
            let now = Instant::now();
            let Some(turn) = self.budget.take(now, end.saturating_duration_since(now)) else { break };
            self.counts.repeats.fetch_add(1, Ordering::Relaxed);
            let wait = wait.max(turn);
            if !wait.is_zero() {
                tokio::time::sleep(wait.min(end.saturating_duration_since(now))).await;
            }
            // While there is no quorum one caller finds out for all who wait for it.
            while lacks_quorum && self.nodes.all_lack_quorum(Instant::now()) && Instant::now() < end {
                let wait = backoff.next(rand::random(), None);
                tokio::time::sleep(wait.min(end.saturating_duration_since(Instant::now()))).await;
            }
            node = next_node();
        }
        Err(self.given_up(kind, attempts, is_unknown, last))
    }

    fn given_up(&self, kind: Kind<'_>, attempts: u32, is_unknown: bool, last: Option<Attempt>) -> Stop {
        let told =
            last.as_ref().map_or_else(|| "no time left".to_owned(), |attempt| attempt.reason.to_string());
        match (kind, last) {
            (Kind::Write(id), _) if is_unknown => Stop::unknown(id, told),
            (_, Some(attempt)) if !matches!(attempt.reason, ApiError::Foreign { .. }) => Stop::Final(attempt),
            _ => Stop::Failed(Error::Unavailable { attempts, tried: self.nodes.addresses(), last: told }),
        }
    }
}

/// Why a call was given up.
#[derive(Debug)]
pub(crate) enum Stop {
    /// A node said no.
    Final(Attempt),
    /// The request ID does not fit the cluster's time, and nothing was written.
    RequestId(Attempt),
    /// Nobody answered, or the fate is unknown.
    Failed(Error),
}

impl Stop {
    fn unknown(request_id: &str, last: String) -> Self {
        Self::Failed(Error::OutcomeUnknown { request_id: request_id.to_owned(), last })
    }

    pub(crate) fn into_failure(self) -> Error {
        match self {
            Self::Final(attempt) | Self::RequestId(attempt) => attempt.into_error(),
            Self::Failed(error) => error,
        }
    }
}

/// What a refusal was read at, where it tells that.
pub(crate) fn header_of(details: &[u8]) -> Option<v1::ResponseHeader> {
    let token = token_of(details)?.encode();
    Some(v1::ResponseHeader { token, ..Default::default() })
}

/// What a node's answer comes to that is of another cluster.
pub(crate) fn stranger() -> ApiError {
    ApiError::NotServing { state: "it belongs to another cluster than most of the nodes".to_owned() }
}

/// An order without a request ID whose connection broke: the caller has to look before repeating it.
fn unknown_order(attempt: Attempt) -> Attempt {
    let timed_out = attempt.code == Code::DeadlineExceeded;
    let reason = match attempt.reason {
        ApiError::Foreign { message, .. } => {
            ApiError::OutcomeUnknown { request_id: None, cause: message, timed_out }
        }
        other => other,
    };
    Attempt { reason, ..attempt }
}

/// Whether a refusal was decided by the directory, which would have answered a request that it had done already as it did then; or
/// by the request itself.
fn is_decided(refusal: &ApiError) -> bool {
    matches!(refusal, ApiError::Rejected(_) | ApiError::BatchRefused { .. } | ApiError::Invalid(_))
}
