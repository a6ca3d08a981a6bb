//! The known nodes: their connections, their health and round-robin selection.

mod preference;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use berth_proto::error::ApiError;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use uuid::Uuid;

use self::preference::Misses;
pub(crate) use self::preference::Tolerance;
use crate::error::{AttemptError, EndpointError, Error};
use crate::options::Options;
use crate::transport::breaker::{Admission, Breaker, PendingCall};
use crate::transport::channel::{Channel, Connections, Dialer};
use crate::transport::credentials::Credentials;
use crate::transport::discovery::ProbeLimiter;

/// Maximum known nodes, including discovered ones. A cluster has far fewer.
pub(crate) const NODES_MAX: usize = 32;
/// A node's breaker opens after it loses this many hedged lookups in a row.
const LOST_HEDGES_MAX: u32 = 3;
/// Keeps the quorum breaker's cooldown short. Callers are waiting, and an election takes about a second.
const QUORUM_DOUBLINGS_MAX: u32 = 1;
/// How long a report of no quorum shows that a node is alive. It exceeds the cooldowns of both breakers.
const SURVIVOR_TTL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct Node {
    /// The node's client address.
    pub(crate) address: String,
    pub(crate) connections: Arc<RwLock<Connections>>,
    cursor: AtomicUsize,
    in_flight: AtomicUsize,
    /// Opens when the node is unreachable, slow or not serving.
    breaker: Breaker,
    /// Opens when the node reports that it has no quorum. A node that is partitioned from its peers still
    /// responds quickly, so `breaker` would not open.
    quorum: Breaker,
    /// When the node last reported no quorum. Unlike `quorum`, it outlasts the success of a weak lookup.
    no_quorum_at: Mutex<Option<Instant>>,
    misses: Misses,
    /// Set while the node's last answer to a lookup was old.
    is_stale: AtomicBool,
    /// Consecutive hedged lookups in which the second node responded first.
    lost_hedges: AtomicU32,
    /// Reported by the cluster instead of configured. Removed when the cluster stops listing it.
    pub(crate) is_discovered: bool,
    /// The cluster ID in the node's last response, and the time of that response.
    cluster: Mutex<Option<(Uuid, Instant)>>,
    /// Set while the node has not answered the client's first request. It may be frozen.
    pub(crate) is_awaited: AtomicBool,
    has_warned: AtomicBool,
}

/// A connection in use. It counts as a call in flight until dropped.
#[derive(Debug)]
pub(crate) struct ChannelGuard<'a> {
    pub(crate) channel: Channel,
    node: &'a Node,
}

impl Drop for ChannelGuard<'_> {
    fn drop(&mut self) {
        self.node.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// All known nodes and the last known leader.
#[derive(Debug)]
pub(crate) struct NodePool {
    options: Options,
    pub(crate) dialer: Dialer,
    pub(crate) configured: Vec<Arc<Node>>,
    /// Locked while the endpoints choose the cluster. It then has their disagreement, if any.
    pub(crate) choice: Arc<tokio::sync::Mutex<Option<Error>>>,
    known: RwLock<Vec<Arc<Node>>>,
    /// Advertised addresses that have not shown the cluster's ID. They get no call but `Status`.
    candidates: Mutex<Vec<Arc<Node>>>,
    leader: RwLock<Option<Arc<Node>>>,
    pub(crate) probes: ProbeLimiter,
    /// See [`Client::prefer_endpoints`](crate::Client::prefer_endpoints).
    pub(crate) prefers_endpoints: AtomicBool,
    preferred_cursor: AtomicUsize,
    cursor: AtomicUsize,
}

impl Node {
    fn new(
        address: &str,
        dialer: &Dialer,
        options: &Options,
        is_discovered: bool,
    ) -> Result<Self, EndpointError> {
        Ok(Self {
            address: address.to_owned(),
            connections: Arc::new(Connections::new(address, dialer.for_node(), options.connections)?.into()),
            cursor: AtomicUsize::new(0),
            in_flight: AtomicUsize::new(0),
            breaker: Breaker::default(),
            quorum: Breaker::new(QUORUM_DOUBLINGS_MAX),
            no_quorum_at: Mutex::default(),
            misses: Misses::default(),
            is_stale: AtomicBool::new(false),
            lost_hedges: AtomicU32::new(0),
            is_discovered,
            cluster: Mutex::default(),
            is_awaited: AtomicBool::new(false),
            has_warned: AtomicBool::new(false),
        })
    }

    /// Ignores the scheme, because the cluster reports addresses without one.
    fn has_address(&self, address: &str) -> bool {
        self.address.rsplit("://").next() == address.rsplit("://").next()
    }

    /// Returns the next connection in round-robin order.
    pub(crate) fn channel(&self) -> Channel {
        let cursor = self.cursor.fetch_add(1, Ordering::Relaxed);
        let channels = &self.connections.read().channels;
        channels[cursor % channels.len()].clone()
    }

    /// Returns a connection that no other call uses.
    pub(crate) fn own_channel(&self) -> Channel {
        let dialer = self.connections.read().dialer.clone();
        // `new` has accepted the address.
        dialer.channel(&self.address, true).unwrap_or_else(|_| self.channel())
    }

    /// Picks a connection for one call. An idle node always uses the first, because a warm connection is
    /// fastest.
    pub(crate) fn connection(&self) -> ChannelGuard<'_> {
        let is_idle = self.in_flight.fetch_add(1, Ordering::Relaxed) == 0;
        let channel = if is_idle { self.connections.read().channels[0].clone() } else { self.channel() };
        ChannelGuard { channel, node: self }
    }

    /// Opens the breaker, so that other nodes are preferred for a while.
    pub(crate) fn back_off(&self) {
        self.breaker.record_failure(Instant::now());
        self.leave_address(Instant::now());
    }

    /// Sends later calls to the next address of the node's name, if it has several. Calls in flight keep their
    /// connections. Does nothing if the failed call, which began at `sent_at`, used an earlier address.
    pub(crate) fn leave_address(&self, sent_at: Instant) {
        // The last attempt to leave has led back here, so this may be the only address that works.
        if self.connections.read().dialer.addresses.has_returned() {
            return self.leave_address_if_another_accepts(sent_at);
        }
        let mut connections = self.connections.write();
        if connections.created <= sent_at
            && let Some(next) = connections.at_next_address(&self.address)
        {
            *connections = next;
        }
    }

    /// Like [`Node::leave_address`], but calls keep using the address until another one has accepted a connection.
    pub(crate) fn leave_address_if_another_accepts(&self, sent_at: Instant) {
        let current = self.connections.read();
        if current.created <= sent_at
            && let Ok(probe) = Arc::clone(&current.probe).try_lock_owned()
            && let Some(mut next) = current.at_next_address(&self.address)
        {
            let connections = Arc::clone(&self.connections);
            let address = self.address.clone();
            tokio::spawn(async move {
                if next.reaches_other_address(&address).await {
                    let mut connections = connections.write();
                    if connections.created <= sent_at {
                        next.created = Instant::now();
                        *connections = next;
                    }
                }
                drop(probe);
            });
        }
    }

    /// Returns true if no call has succeeded since `pending` began.
    pub(crate) fn is_silent_since(&self, pending: PendingCall) -> bool {
        !self.breaker.has_succeeded_since(pending)
    }

    pub(crate) fn begin_call(&self, timeout: Duration) -> PendingCall {
        self.breaker.begin_call(Instant::now(), timeout)
    }

    /// Records a failed attempt. A healthy node responds within `threshold`. Returns false if the attempt
    /// timed out sooner and the node is not to blame.
    pub(crate) fn record_failure(
        &self,
        attempt: &AttemptError,
        pending: PendingCall,
        threshold: Duration,
    ) -> bool {
        let now = Instant::now();
        if attempt.timed_out {
            return self.breaker.record_timeout(pending, threshold, now) || pending.timeout() >= threshold;
        }
        if attempt.unreachable {
            // Another cluster may take over the address.
            *self.cluster.lock() = None;
        }
        match attempt.reason {
            ApiError::NoQuorum { .. } => {
                self.quorum.record_failure(now);
                *self.no_quorum_at.lock() = Some(now);
            }
            // Also avoid a node that is starting or stopping.
            ApiError::NotServing { .. } => self.breaker.record_failure(now),
            _ if attempt.unreachable => self.breaker.record_failure(now),
            _ => {}
        }
        true
    }

    pub(crate) fn record_success(&self) {
        self.breaker.record_success();
        self.quorum.record_success();
        if self.lost_hedges.load(Ordering::Relaxed) > 0 {
            self.lost_hedges.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn record_quorum(&self) {
        *self.no_quorum_at.lock() = None;
    }

    pub(crate) fn set_cluster(&self, cluster: Uuid) {
        *self.cluster.lock() = Some((cluster, Instant::now()));
    }

    pub(crate) fn has_named_within(&self, cluster: Uuid, time: Duration) -> bool {
        self.cluster.lock().is_some_and(|(id, at)| id == cluster && at.elapsed() < time)
    }

    pub(crate) fn is_first_warning(&self) -> bool {
        !self.has_warned.swap(true, Ordering::Relaxed)
    }

    /// `is_overdue` is true if the node has also missed the attempt timeout.
    pub(crate) fn record_lost_hedge(&self, is_overdue: bool) {
        if is_overdue || self.lost_hedges.fetch_add(1, Ordering::Relaxed) + 1 >= LOST_HEDGES_MAX {
            self.back_off();
        }
    }

    pub(crate) fn is_backed_off(&self, now: Instant) -> bool {
        self.breaker.is_open(now)
    }

    /// Returns true if the node recently reported no quorum. It may have become leader since.
    pub(crate) fn lacks_quorum(&self, now: Instant) -> bool {
        self.quorum.is_open(now)
    }

    /// Returns true if the node's last call has succeeded. Only then may a client add calls because it is slow.
    pub(crate) fn has_succeeded(&self) -> bool {
        self.breaker.has_succeeded() && self.quorum.has_succeeded()
    }

    fn is_healthy(&self, now: Instant) -> bool {
        !self.is_backed_off(now)
            && !self.lacks_quorum(now)
            && !self.misses.breaker.is_open(now)
            && !self.is_awaited.load(Ordering::Relaxed)
    }

    /// Returns true if both breakers admit a call. The call may become a probe.
    fn admits_call(&self, now: Instant) -> bool {
        self.is_healthy(now)
            && self.breaker.admit(now) != Admission::Reject
            && self.quorum.admit(now) != Admission::Reject
    }
}

impl NodePool {
    /// Validates the addresses without connecting.
    pub(crate) fn new<A: AsRef<str>>(
        addresses: &[A],
        options: Options,
        credentials: Credentials,
    ) -> Result<Self, EndpointError> {
        let dialer = Dialer::new(addresses, credentials, options.connect_timeout)?;
        let mut known: Vec<Arc<Node>> = Vec::new();
        for address in addresses {
            let address = address.as_ref().trim();
            if !known.iter().any(|node| node.has_address(address)) {
                known.push(Arc::new(Node::new(address, &dialer, &options, false)?));
            }
        }
        if known.is_empty() || known.len() > NODES_MAX {
            let problem = format!("list has {} addresses; it needs 1 to {NODES_MAX}", known.len());
            return Err(EndpointError { value: String::new(), problem });
        }
        // Start at a random node, so that clients do not all pick the first.
        let first = berth_host::random_range(0..known.len());
        Ok(Self {
            options,
            dialer,
            configured: known.clone(),
            choice: Arc::default(),
            known: RwLock::new(known),
            candidates: Mutex::default(),
            leader: RwLock::new(None),
            probes: ProbeLimiter::default(),
            prefers_endpoints: AtomicBool::new(false),
            preferred_cursor: AtomicUsize::new(first),
            cursor: AtomicUsize::new(first),
        })
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn count(&self) -> usize {
        self.known.read().len()
    }

    pub(crate) fn all(&self) -> Vec<Arc<Node>> {
        self.known.read().clone()
    }

    /// Like [`NodePool::count`], but counts each address of a name.
    pub(crate) fn address_count(&self) -> usize {
        self.known.read().iter().map(|node| node.connections.read().dialer.addresses.count().max(1)).sum()
    }

    pub(crate) fn has_discovered(&self) -> bool {
        self.count() > self.configured.len()
    }

    /// All addresses, separated by commas.
    pub(crate) fn addresses(&self) -> String {
        let known = self.known.read();
        known.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// Returns the next healthy node in round-robin order, or simply the next node if none is healthy.
    pub(crate) fn any(&self) -> Arc<Node> {
        let known = self.known.read();
        let cursor = self.cursor.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        let candidate = |i: usize| &known[(cursor.wrapping_add(i)) % known.len()];
        let healthy = (0..known.len()).map(candidate).find(|node| node.admits_call(now));
        Arc::clone(healthy.unwrap_or_else(|| candidate(0)))
    }

    /// Returns a node that answers but has no quorum, unless a healthy node answers too.
    ///
    /// Weak lookups go there during an outage, and leave the probes of dead nodes to other calls.
    pub(crate) fn survivor(&self) -> Option<Arc<Node>> {
        let known = self.known.read();
        let mut survivors = Vec::new();
        for node in known.iter() {
            let reported_at = *node.no_quorum_at.lock();
            match reported_at {
                Some(at) if at.elapsed() < SURVIVOR_TTL => survivors.push((node, at)),
                _ if node.has_succeeded() => return None,
                _ => {}
            }
        }
        // A restarted node also reports no quorum, but it refuses weak lookups.
        let (node, _) = survivors.into_iter().max_by_key(|(node, at)| (node.breaker.has_succeeded(), *at))?;
        Some(Arc::clone(node))
    }

    pub(crate) fn all_lack_quorum(&self, now: Instant) -> bool {
        self.known.read().iter().all(|node| node.lacks_quorum(now))
    }

    pub(crate) fn any_has_succeeded(&self) -> bool {
        self.known.read().iter().any(|node| node.has_succeeded())
    }

    /// Returns true if most of the configured endpoints last responded as members of `cluster`.
    pub(crate) fn has_majority_in(&self, cluster: Uuid) -> bool {
        let matching = self.configured.iter().filter(|node| node.has_named_within(cluster, Duration::MAX));
        2 * matching.count() > self.configured.len()
    }

    /// Returns a healthy node other than `node`.
    pub(crate) fn other_than(&self, node: &Arc<Node>) -> Option<Arc<Node>> {
        let known = self.known.read();
        let position = known.iter().position(|other| Arc::ptr_eq(other, node)).unwrap_or_default();
        let now = Instant::now();
        let mut candidates = (1..=known.len()).map(|i| &known[(position + i) % known.len()]);
        candidates.find(|other| !Arc::ptr_eq(other, node) && other.is_healthy(now)).cloned()
    }

    /// Removes the discovered nodes that the cluster no longer lists, except for the leader.
    pub(crate) fn retain_listed(&self, listed: &[&str]) {
        let leader = self.leader.read().clone();
        let is_leader = |node: &Node| leader.as_ref().is_some_and(|leader| leader.address == node.address);
        self.remove_discovered(|node| {
            !listed.iter().any(|address| node.has_address(address)) && !is_leader(node)
        });
    }

    /// Avoids a node that belongs to another cluster, or that a restore has superseded.
    pub(crate) fn distrust(&self, node: &Arc<Node>) {
        node.back_off();
        self.record_miss(node, Tolerance::Any);
        self.forget_leader(node);
        self.remove_discovered(|other| other.address == node.address);
    }

    pub(crate) fn remove_discovered(&self, is_removed: impl Fn(&Node) -> bool) {
        self.known.write().retain(|node| !node.is_discovered || !is_removed(node));
        self.leader.write().take_if(|leader| leader.is_discovered && is_removed(leader));
    }

    /// Returns the last known leader, or else any node.
    pub(crate) fn leader(&self) -> Arc<Node> {
        let leader = self.leader.read().clone();
        leader.unwrap_or_else(|| self.any())
    }

    /// Returns whether a node other than `node` is known to lead.
    pub(crate) fn has_leader_other_than(&self, node: &Arc<Node>) -> bool {
        self.leader.read().as_ref().is_some_and(|leader| !Arc::ptr_eq(leader, node))
    }

    pub(crate) fn find(&self, address: &str) -> Option<Arc<Node>> {
        self.known.read().iter().find(|node| node.has_address(address)).cloned()
    }

    /// Returns the node in the pool, or else a candidate. A candidate remembers its failures between checks.
    pub(crate) fn find_or_candidate(&self, address: &str) -> Result<Arc<Node>, EndpointError> {
        let mut candidates = self.candidates.lock();
        let candidate = candidates.iter().find(|node| node.has_address(address)).cloned();
        if let Some(node) = self.find(address).or(candidate) {
            return Ok(node);
        }
        let node = Arc::new(Node::new(address, &self.dialer, &self.options, true)?);
        if candidates.len() >= NODES_MAX {
            candidates.remove(0);
        }
        candidates.push(Arc::clone(&node));
        Ok(node)
    }

    /// Moves a candidate into the pool, unless that is full.
    pub(crate) fn admit(&self, node: &Arc<Node>) {
        let mut candidates = self.candidates.lock();
        let mut known = self.known.write();
        if known.len() < NODES_MAX && !known.iter().any(|other| other.has_address(&node.address)) {
            candidates.retain(|other| !Arc::ptr_eq(other, node));
            known.push(Arc::clone(node));
        }
    }

    pub(crate) fn set_leader(&self, node: &Arc<Node>) {
        let is_new = self.leader.read().as_ref().is_none_or(|leader| !Arc::ptr_eq(leader, node));
        if is_new {
            *self.leader.write() = Some(Arc::clone(node));
        }
    }

    /// Clears the known leader if it is `node`.
    pub(crate) fn forget_leader(&self, node: &Arc<Node>) {
        let mut leader = self.leader.write();
        if leader.as_ref().is_some_and(|leader| Arc::ptr_eq(leader, node)) {
            *leader = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool(addresses: &[&str]) -> Result<NodePool, EndpointError> {
        NodePool::new(addresses, Options::default(), Credentials::default())
    }

    fn problem(address: &str) -> String {
        pool(&[address]).unwrap_err().to_string()
    }

    #[test]
    fn invalid_endpoint_error_includes_value() {
        assert!(problem("nonsense").contains("`nonsense` has no port"));
        assert!(problem("host:port").contains("`host:port` has no port number"));
        assert!(problem(":80").contains("has no host"));
        assert!(problem("ftp://host:1").contains("scheme other than http"));
        assert!(pool(&["http://a:1", "https://b:1"]).unwrap_err().problem.contains("the client uses TLS"));
        assert!(pool(&[]).is_err());
    }

    #[tokio::test]
    async fn selection_prefers_healthy_nodes() {
        let nodes = pool(&["127.0.0.1:1", "127.0.0.1:2"]).unwrap();
        nodes.find("127.0.0.1:1").unwrap().back_off();
        assert!((0..8).all(|_| nodes.any().address == "127.0.0.1:2"));
        nodes.find("127.0.0.1:2").unwrap().back_off();
        let selected: Vec<String> = (0..2).map(|_| nodes.any().address.clone()).collect();
        assert_ne!(selected[0], selected[1], "all nodes are used if none is healthy");
    }

    #[tokio::test]
    async fn node_gets_one_probe_after_cooldown() {
        let nodes = pool(&["127.0.0.1:1", "127.0.0.1:2"]).unwrap();
        let failed = nodes.find("127.0.0.1:1").unwrap();
        failed.back_off();
        failed.breaker.end_cooldown();
        let selected = |nodes: &NodePool| (0..8).filter(|_| nodes.any().address == "127.0.0.1:1").count();
        assert_eq!(selected(&nodes), 1);
        failed.record_success();
        assert_eq!(selected(&nodes), 4);
    }

    #[tokio::test]
    async fn sequential_calls_use_one_connection() {
        let nodes = pool(&["127.0.0.1:1"]).unwrap();
        let node = nodes.any();
        (0..4).for_each(|_| drop(node.connection()));
        assert_eq!(node.cursor.load(Ordering::Relaxed), 0);
        let first = node.connection();
        let concurrent = [node.connection(), node.connection()];
        assert_eq!(node.cursor.load(Ordering::Relaxed), 2, "concurrent calls use round-robin");
        drop((first, concurrent));
        assert_eq!(node.in_flight.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn node_losing_hedges_is_backed_off() {
        let nodes = pool(&["127.0.0.1:1", "127.0.0.1:2"]).unwrap();
        let slow = nodes.find("127.0.0.1:1").unwrap();
        (1..LOST_HEDGES_MAX).for_each(|_| slow.record_lost_hedge(false));
        assert!(!slow.is_backed_off(Instant::now()));
        slow.record_success();
        (0..LOST_HEDGES_MAX).for_each(|_| slow.record_lost_hedge(false));
        assert!(slow.is_backed_off(Instant::now()));
        assert_eq!(
            nodes.other_than(&nodes.find("127.0.0.1:2").unwrap()).map(|node| node.address.clone()),
            None
        );
    }

    fn report_no_quorum(node: &Node) {
        let attempt = AttemptError::rejected(ApiError::NoQuorum { cause: String::new() });
        node.record_failure(&attempt, node.begin_call(Duration::ZERO), Duration::ZERO);
    }

    #[tokio::test]
    async fn node_is_the_survivor_until_it_has_a_quorum() {
        let nodes = pool(&["127.0.0.1:1", "127.0.0.1:2"]).unwrap();
        let alive = &nodes.configured[0];
        report_no_quorum(alive);
        alive.record_success();
        assert_eq!(nodes.survivor().unwrap().address, alive.address);
        alive.record_quorum();
        assert!(nodes.survivor().is_none());
    }

    #[tokio::test]
    async fn isolated_node_is_no_survivor_beside_a_healthy_one() {
        let nodes = pool(&["127.0.0.1:1", "127.0.0.1:2"]).unwrap();
        report_no_quorum(&nodes.configured[0]);
        nodes.configured[1].record_success();
        assert!(nodes.survivor().is_none());
    }

    fn discover(nodes: &NodePool, address: &str) -> Arc<Node> {
        let node = nodes.find_or_candidate(address).unwrap();
        nodes.admit(&node);
        node
    }

    #[tokio::test]
    async fn candidate_gets_no_call() {
        let nodes = pool(&["127.0.0.1:1"]).unwrap();
        nodes.find_or_candidate("127.0.0.1:2").unwrap();
        assert_eq!(nodes.addresses(), "127.0.0.1:1");
        assert!(nodes.find_or_candidate("no address").is_err());
    }

    #[tokio::test]
    async fn discovery_keeps_configured_nodes_and_the_leader() {
        let nodes = pool(&["127.0.0.1:1"]).unwrap();
        let [_, _, leader] =
            ["127.0.0.1:2", "127.0.0.1:3", "127.0.0.1:4"].map(|address| discover(&nodes, address));
        nodes.set_leader(&leader);
        nodes.retain_listed(&["127.0.0.1:3"]);
        assert_eq!(nodes.addresses(), "127.0.0.1:1, 127.0.0.1:3, 127.0.0.1:4");
    }

    #[tokio::test]
    async fn only_configured_nodes_select_the_cluster() {
        let ours = Uuid::from_u128(1);
        let foreign = Uuid::from_u128(2);
        let nodes = pool(&["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"]).unwrap();
        let respond =
            |port: u16, cluster| discover(&nodes, &format!("127.0.0.1:{port}")).set_cluster(cluster);
        (3..9).for_each(|port| respond(port, foreign));
        respond(1, ours);
        assert!(
            !nodes.has_majority_in(ours) && !nodes.has_majority_in(foreign),
            "the configured nodes are tied"
        );
        respond(2, ours);
        assert!(nodes.has_majority_in(ours));
    }
}
