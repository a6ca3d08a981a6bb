//! The nodes that a client knows, and which of them to ask next.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use berth_proto::error::ApiError;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use uuid::Uuid;

use crate::breaker::{Breaker, Leave, Wait};
use crate::error::{Attempt, EndpointError};
use crate::leader::Probes;
use crate::options::Options;

/// Most nodes that are known, those learnt from leader hints included: a cluster has far fewer.
const NODES_MAX: usize = 32;
/// Lookups in a row in which another node, asked later, was quicker: then a node is asked last for a while.
const OUTRUN_MAX: u32 = 3;
/// How often the rest doubles of a node without a quorum: callers wait for one, and an election takes a second.
const QUORUM_DOUBLINGS_MAX: u32 = 1;
/// Pings on idle connections, so that a half-open one is noticed.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Time for the answer to a ping.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Flow-control window of one stream: a batch's answer fits into it.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// Flow-control window of one connection: four such streams.
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// One node.
#[derive(Debug)]
pub(crate) struct Node {
    /// Its client address, as given.
    pub(crate) address: String,
    channels: Vec<Channel>,
    turn: AtomicUsize,
    /// Calls on their way.
    under_way: AtomicUsize,
    /// Whether it can be reached.
    breaker: Breaker,
    /// Whether it has a quorum. One that is cut off from the others, and not from its callers, says at once that it has none.
    quorum: Breaker,
    /// Lookups in a row that another node, asked later, answered sooner.
    outrun: AtomicU32,
    /// It is known because a node named it, and forgotten when none does any more.
    is_learnt: bool,
    /// The cluster that it belonged to when it last answered.
    cluster: Mutex<Option<Uuid>>,
}

/// One of a node's connections, with a call on its way.
#[derive(Debug)]
pub(crate) struct Lane<'a> {
    pub(crate) channel: Channel,
    node: &'a Node,
}

impl Drop for Lane<'_> {
    fn drop(&mut self) {
        self.node.under_way.fetch_sub(1, Ordering::Relaxed);
    }
}

/// All nodes known, and who led last.
#[derive(Debug)]
pub(crate) struct Nodes {
    options: Options,
    known: RwLock<Vec<Arc<Node>>>,
    leader: RwLock<Option<Arc<Node>>>,
    pub(crate) probes: Probes,
    turn: AtomicUsize,
}

impl Node {
    fn lazy(address: &str, options: &Options, is_learnt: bool) -> Result<Self, EndpointError> {
        let endpoint = endpoint(address, options)?;
        let channels = (0..options.connections.max(1)).map(|_| endpoint.connect_lazy()).collect();
        Ok(Self {
            address: address.to_owned(),
            channels,
            turn: AtomicUsize::new(0),
            under_way: AtomicUsize::new(0),
            breaker: Breaker::default(),
            quorum: Breaker::doubling(QUORUM_DOUBLINGS_MAX),
            outrun: AtomicU32::new(0),
            is_learnt,
            cluster: Mutex::default(),
        })
    }

    /// The next of its connections.
    pub(crate) fn channel(&self) -> Channel {
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        // `lazy` makes at least one connection, so the remainder is always in range.
        self.channels[turn % self.channels.len()].clone()
    }

    /// A connection for one call: the first one while no other call is on its way, as what was used last answers soonest.
    pub(crate) fn lane(&self) -> Lane<'_> {
        let is_alone = self.under_way.fetch_add(1, Ordering::Relaxed) == 0;
        let channel = if is_alone { self.channels[0].clone() } else { self.channel() };
        Lane { channel, node: self }
    }

    /// Lets the node be asked last for a while.
    pub(crate) fn rest(&self) {
        self.breaker.failed(Instant::now());
    }

    /// A call begins, which waits for so long at most.
    pub(crate) fn wait(&self, time: Duration) -> Wait {
        self.breaker.wait(Instant::now(), time)
    }

    /// Takes note of a call that failed. `enough` is the time in which a node answers that is there. False where this says
    /// nothing of the node, as the call had less.
    pub(crate) fn failed(&self, attempt: &Attempt, wait: Wait, enough: Duration) -> bool {
        let now = Instant::now();
        if attempt.timed_out {
            return self.breaker.waited_in_vain(wait, enough, now) || wait.length() >= enough;
        }
        match attempt.reason {
            ApiError::NoQuorum { .. } => self.quorum.failed(now),
            // A node that starts or stops is better left alone for a moment, too.
            ApiError::NotServing { .. } => self.breaker.failed(now),
            _ if attempt.unreachable => self.breaker.failed(now),
            _ => {}
        }
        true
    }

    /// The node answered.
    pub(crate) fn wake(&self) {
        self.breaker.worked();
        self.quorum.worked();
        if self.outrun.load(Ordering::Relaxed) > 0 {
            self.outrun.store(0, Ordering::Relaxed);
        }
    }

    /// It answered as a node of this cluster.
    pub(crate) fn answered_for(&self, cluster: Uuid) {
        *self.cluster.lock() = Some(cluster);
    }

    /// Another node, asked later, answered sooner.
    pub(crate) fn outrun(&self) {
        if self.outrun.fetch_add(1, Ordering::Relaxed) + 1 >= OUTRUN_MAX {
            self.rest();
        }
    }

    /// True for a while after the node could not be reached.
    pub(crate) fn is_resting(&self, now: Instant) -> bool {
        self.breaker.is_resting(now)
    }

    /// True for a while after the node said that it has no quorum. It may lead since.
    pub(crate) fn lacks_quorum(&self, now: Instant) -> bool {
        self.quorum.is_resting(now)
    }

    /// Whether a caller may ask it who could as well ask another node. May make the caller the one who finds out.
    fn may_be_asked(&self, now: Instant) -> bool {
        let is_left_alone = self.is_resting(now) || self.lacks_quorum(now);
        !is_left_alone && self.breaker.ask(now) != Leave::Rest && self.quorum.ask(now) != Leave::Rest
    }
}

impl Nodes {
    /// Knows these addresses; connects to none of them yet.
    pub(crate) fn new<A: AsRef<str>>(addresses: &[A], options: Options) -> Result<Self, EndpointError> {
        let mut known: Vec<Arc<Node>> = Vec::new();
        for address in addresses {
            let address = address.as_ref().trim();
            if !known.iter().any(|node| node.address == address) {
                known.push(Arc::new(Node::lazy(address, &options, false)?));
            }
        }
        if known.is_empty() || known.len() > NODES_MAX {
            let problem = format!("list has {} addresses; it needs 1 to {NODES_MAX}", known.len());
            return Err(EndpointError { value: String::new(), problem });
        }
        // Many clients that start together shall not all ask the first node of their list.
        let turn = AtomicUsize::new(rand::random_range(0..known.len()));
        Ok(Self {
            options,
            known: RwLock::new(known),
            leader: RwLock::new(None),
            probes: Probes::default(),
            turn,
        })
    }

    pub(crate) fn options(&self) -> &Options {
        &self.options
    }

    pub(crate) fn count(&self) -> usize {
        self.known.read().len()
    }

    /// All addresses, separated by commas.
    pub(crate) fn addresses(&self) -> String {
        let known = self.known.read();
        known.iter().map(|node| node.address.as_str()).collect::<Vec<_>>().join(", ")
    }

    /// The next node in turn, passing over resting ones while others are awake.
    pub(crate) fn any(&self) -> Arc<Node> {
        let known = self.known.read();
        let turn = self.turn.fetch_add(1, Ordering::Relaxed);
        let now = Instant::now();
        let in_turn = |i: usize| &known[(turn.wrapping_add(i)) % known.len()];
        let awake = (0..known.len()).map(in_turn).find(|node| node.may_be_asked(now));
        Arc::clone(awake.unwrap_or_else(|| in_turn(0)))
    }

    /// True where all nodes said lately that they have no quorum.
    pub(crate) fn all_lack_quorum(&self, now: Instant) -> bool {
        self.known.read().iter().all(|node| node.lacks_quorum(now))
    }

    /// Whether most nodes belong to this cluster, as far as they have answered. Those that a node has named say what that one says: only
    /// where no more than one was given do they count.
    pub(crate) fn are_mostly_of(&self, cluster: Uuid) -> bool {
        let known = self.known.read();
        let is_alone = known.iter().filter(|node| !node.is_learnt).count() < 2;
        let counted: Vec<&Arc<Node>> = known.iter().filter(|node| is_alone || !node.is_learnt).collect();
        let of_it = counted.iter().filter(|node| *node.cluster.lock() == Some(cluster)).count();
        2 * of_it > counted.len()
    }

    /// A node other than this one that is not known to be away.
    pub(crate) fn other_than(&self, node: &Arc<Node>) -> Option<Arc<Node>> {
        let known = self.known.read();
        let turn = self.turn.load(Ordering::Relaxed);
        let now = Instant::now();
        let mut in_turn = (0..known.len()).map(|i| &known[(turn.wrapping_add(i)) % known.len()]);
        let is_there = |other: &Arc<Node>| !other.is_resting(now) && !other.lacks_quorum(now);
        in_turn.find(|other| !Arc::ptr_eq(other, node) && is_there(other)).cloned()
    }

    /// Takes note of who is in the cluster: those not known yet are learnt, and those that were learnt and are not named
    /// any more are forgotten. Those that the caller gave stay.
    pub(crate) fn learn<'a>(&self, addresses: impl Iterator<Item = &'a str>) {
        let named: Vec<&str> = addresses.filter(|address| !address.is_empty()).take(NODES_MAX).collect();
        if named.is_empty() {
            return;
        }
        for address in &named {
            self.at(address);
        }
        let leader = self.leader.read().clone();
        let is_leader = |node: &Arc<Node>| leader.as_ref().is_some_and(|leader| Arc::ptr_eq(leader, node));
        let stays =
            |node: &Arc<Node>| !node.is_learnt || named.contains(&node.address.as_str()) || is_leader(node);
        if !self.known.read().iter().all(stays) {
            self.known.write().retain(stays);
        }
    }

    /// The node that led last, else any.
    pub(crate) fn leader(&self) -> Arc<Node> {
        let leader = self.leader.read().clone();
        leader.unwrap_or_else(|| self.any())
    }

    /// Returns whether a node other than `node` is known to lead.
    pub(crate) fn has_leader_other_than(&self, node: &Arc<Node>) -> bool {
        self.leader.read().as_ref().is_some_and(|leader| !Arc::ptr_eq(leader, node))
    }

    /// The node at this address, known before or not. `None` where it is not an address, or too many are known.
    pub(crate) fn at(&self, address: &str) -> Option<Arc<Node>> {
        if let Some(node) = self.known.read().iter().find(|node| node.address == address) {
            return Some(Arc::clone(node));
        }
        let node = Arc::new(Node::lazy(address, &self.options, true).ok()?);
        let mut known = self.known.write();
        // Somebody else may have heard of it at the same time.
        if let Some(node) = known.iter().find(|node| node.address == address) {
            return Some(Arc::clone(node));
        }
        if known.len() >= NODES_MAX {
            return None;
        }
        known.push(Arc::clone(&node));
        Some(node)
    }

    /// This node leads.
    pub(crate) fn set_leader(&self, node: &Arc<Node>) {
        let is_new = self.leader.read().as_ref().is_none_or(|leader| !Arc::ptr_eq(leader, node));
        if is_new {
            *self.leader.write() = Some(Arc::clone(node));
        }
    }

    /// This node does not lead any more.
    pub(crate) fn forget_leader(&self, node: &Arc<Node>) {
        let mut leader = self.leader.write();
        if leader.as_ref().is_some_and(|leader| Arc::ptr_eq(leader, node)) {
            *leader = None;
        }
    }
}

pub(crate) fn endpoint(address: &str, options: &Options) -> Result<Endpoint, EndpointError> {
    let refuse = |problem: &str| EndpointError { value: address.to_owned(), problem: problem.to_owned() };
    let rest = address.strip_prefix("http://").unwrap_or(address).trim_end_matches('/');
    if rest.contains("://") {
        return Err(refuse("has a scheme other than http"));
    }
    let (host, port) = rest.rsplit_once(':').ok_or_else(|| refuse("has no port"))?;
    if host.is_empty() {
        return Err(refuse("has no host"));
    }
    if port.parse::<u16>().is_err() {
        return Err(refuse("has no port number from 0 to 65535"));
    }
    let endpoint =
        Endpoint::from_shared(format!("http://{rest}")).map_err(|_| refuse("is not an address"))?;
    Ok(endpoint
        .connect_timeout(options.connect_timeout)
        .tcp_nodelay(true)
        .tcp_keepalive(Some(KEEP_ALIVE_INTERVAL))
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem(address: &str) -> String {
        Nodes::new(&[address], Options::default()).unwrap_err().to_string()
    }

    #[test]
    fn endpoints_that_are_no_addresses_are_refused_with_the_value() {
        assert!(problem("nonsense").contains("`nonsense` has no port"));
        assert!(problem("host:port").contains("`host:port` has no port number"));
        assert!(problem(":80").contains("has no host"));
        assert!(problem("https://host:1").contains("scheme other than http"));
        assert!(Nodes::new::<&str>(&[], Options::default()).is_err());
    }

    #[tokio::test]
    async fn resting_nodes_are_passed_over_while_others_are_awake() {
        let nodes = Nodes::new(&["127.0.0.1:1", "127.0.0.1:2"], Options::default()).unwrap();
        nodes.at("127.0.0.1:1").unwrap().rest();
        assert!((0..8).all(|_| nodes.any().address == "127.0.0.1:2"));
        nodes.at("127.0.0.1:2").unwrap().rest();
        let asked: Vec<String> = (0..2).map(|_| nodes.any().address.clone()).collect();
        assert_ne!(asked[0], asked[1], "where all rest, all are asked");
    }

    #[tokio::test]
    async fn after_its_rest_one_caller_finds_out_whether_a_node_is_back() {
        let nodes = Nodes::new(&["127.0.0.1:1", "127.0.0.1:2"], Options::default()).unwrap();
        let away = nodes.at("127.0.0.1:1").unwrap();
        away.rest();
        away.breaker.end_rest();
        let asked = |nodes: &Nodes| (0..8).filter(|_| nodes.any().address == "127.0.0.1:1").count();
        assert_eq!(asked(&nodes), 1);
        away.wake();
        assert_eq!(asked(&nodes), 4);
    }

    #[tokio::test]
    async fn calls_that_come_one_by_one_stay_on_one_connection() {
        let nodes = Nodes::new(&["127.0.0.1:1"], Options::default()).unwrap();
        let node = nodes.any();
        (0..4).for_each(|_| drop(node.lane()));
        assert_eq!(node.turn.load(Ordering::Relaxed), 0);
        let alone = node.lane();
        let beside = [node.lane(), node.lane()];
        assert_eq!(node.turn.load(Ordering::Relaxed), 2, "whoever is not alone takes turns");
        drop((alone, beside));
        assert_eq!(node.under_way.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn a_node_that_is_outrun_again_and_again_rests() {
        let nodes = Nodes::new(&["127.0.0.1:1", "127.0.0.1:2"], Options::default()).unwrap();
        let slow = nodes.at("127.0.0.1:1").unwrap();
        (1..OUTRUN_MAX).for_each(|_| slow.outrun());
        assert!(!slow.is_resting(Instant::now()));
        slow.wake();
        (0..OUTRUN_MAX).for_each(|_| slow.outrun());
        assert!(slow.is_resting(Instant::now()));
        assert_eq!(
            nodes.other_than(&nodes.at("127.0.0.1:2").unwrap()).map(|node| node.address.clone()),
            None
        );
    }

    #[tokio::test]
    async fn nodes_come_and_go_with_the_cluster_but_for_those_that_were_given() {
        let nodes = Nodes::new(&["127.0.0.1:1"], Options::default()).unwrap();
        nodes.learn(["127.0.0.1:2", "", "127.0.0.1:3"].into_iter());
        assert_eq!(nodes.addresses(), "127.0.0.1:1, 127.0.0.1:2, 127.0.0.1:3");
        nodes.learn(["127.0.0.1:3", "127.0.0.1:4"].into_iter());
        assert_eq!(nodes.addresses(), "127.0.0.1:1, 127.0.0.1:3, 127.0.0.1:4");
        nodes.learn(std::iter::empty());
        assert_eq!(nodes.count(), 3, "a node that knows nobody says nothing about who is there");
    }

    #[tokio::test]
    async fn most_of_the_nodes_that_were_given_say_which_cluster_is_meant() {
        let (ours, strange) = (Uuid::from_u128(1), Uuid::from_u128(2));
        let nodes = Nodes::new(&["127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:3"], Options::default()).unwrap();
        let answers = |nodes: &Nodes, port: u16, cluster| {
            nodes.at(&format!("127.0.0.1:{port}")).unwrap().answered_for(cluster);
        };
        (3..6).for_each(|port| answers(&nodes, port, strange));
        answers(&nodes, 1, ours);
        assert!(
            ![ours, strange].iter().any(|cluster| nodes.are_mostly_of(*cluster)),
            "one of each was given"
        );
        answers(&nodes, 2, ours);
        assert!(nodes.are_mostly_of(ours));
        // Who knows one node by its caller, and the others by that one, keeps to them when it is given away.
        let nodes = Nodes::new(&["127.0.0.1:1"], Options::default()).unwrap();
        (1..4).for_each(|port| answers(&nodes, port, ours));
        answers(&nodes, 1, strange);
        assert!(nodes.are_mostly_of(ours));
    }

    #[tokio::test]
    async fn a_leader_outside_the_list_is_learnt() {
        let nodes = Nodes::new(&["127.0.0.1:1"], Options::default()).unwrap();
        let leader = nodes.at("127.0.0.1:9").unwrap();
        nodes.set_leader(&leader);
        assert_eq!(nodes.leader().address, "127.0.0.1:9");
        nodes.forget_leader(&leader);
        assert_eq!(nodes.count(), 2);
        assert!(nodes.at("no address").is_none());
    }
}
