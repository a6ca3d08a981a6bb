//! The segments in flight between machines. As in TCP, a connection loses none and keeps their order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use tokio::sync::Notify;

use crate::{TURN, derive};

/// One direction between two machines: the sender and the receiver.
pub type Link = (IpAddr, IpAddr);

/// What is wrong with the world. The default is healthy.
#[derive(Debug, Clone, Default)]
pub struct Conditions {
    /// These processes get no turns. Their machines still accept connections and data.
    pub paused: BTreeSet<IpAddr>,
    /// These links hold their segments.
    pub blocked: BTreeSet<Link>,
    /// Additional time that a segment takes.
    pub delays: BTreeMap<Link, Duration>,
    /// Additional time that a sync of the Raft log takes.
    pub late_syncs: BTreeMap<IpAddr, Duration>,
}

/// Data that a process has sent to a tapped machine.
#[derive(Debug)]
pub struct Sent {
    pub from: IpAddr,
    pub at: Duration,
    pub data: Vec<u8>,
}

/// The conditions that have made something wait.
#[derive(Default)]
pub(crate) struct Effects {
    pub(crate) paused: BTreeSet<IpAddr>,
    blocked: BTreeSet<Link>,
    delays: BTreeSet<(Link, Duration)>,
    pub(crate) late_syncs: BTreeSet<(IpAddr, Duration)>,
}

impl Effects {
    pub(crate) fn include_any(&self, conditions: &Conditions) -> bool {
        !self.paused.is_disjoint(&conditions.paused)
            || !self.blocked.is_disjoint(&conditions.blocked)
            || conditions.delays.iter().any(|(link, delay)| self.delays.contains(&(*link, *delay)))
            || conditions.late_syncs.iter().any(|(ip, delay)| self.late_syncs.contains(&(*ip, *delay)))
    }
}

pub(crate) enum Segment {
    Open,
    Accepted,
    Data(Vec<u8>),
    Close,
}

/// One direction of a connection. If its index is `n`, that of the other direction is `n ^ 1`.
pub(crate) struct Pipe {
    pub(crate) from: SocketAddr,
    to: SocketAddr,
    in_flight: VecDeque<(Duration, Segment)>,
    pub(crate) arrived: VecDeque<u8>,
    pub(crate) is_accepted: bool,
    pub(crate) is_closed: bool,
    is_writable: bool,
    pub(crate) reader: Option<Waker>,
}

/// The connections that a listener has not yet taken.
#[derive(Default)]
pub(crate) struct Backlog {
    pub(crate) is_listening: bool,
    pub(crate) pipes: VecDeque<usize>,
    pub(crate) acceptor: Option<Waker>,
}

pub(crate) struct Network {
    seed: u64,
    pub(crate) now: Duration,
    pub(crate) conditions: Conditions,
    pub(crate) pipes: Vec<Pipe>,
    /// The pipes with segments in flight.
    busy: BTreeSet<usize>,
    pub(crate) ports: BTreeMap<SocketAddr, Backlog>,
    pub(crate) effects: Effects,
    pub(crate) taps: BTreeMap<IpAddr, Vec<Sent>>,
    /// The delay of one in four segments.
    pub(crate) jitter: Duration,
    /// Wakes the task that delivers the segments, if no world does.
    pub(crate) sent: Arc<Notify>,
}

impl Network {
    pub(crate) fn new(seed: u64) -> Self {
        let (now, conditions, pipes, busy, ports, effects, taps) = Default::default();
        Self {
            seed,
            now,
            conditions,
            pipes,
            busy,
            ports,
            effects,
            taps,
            jitter: 2 * TURN,
            sent: Arc::default(),
        }
    }

    /// Starts a connection. Returns the pipe that the caller reads.
    pub(crate) fn open(&mut self, ip: IpAddr, to: SocketAddr) -> usize {
        let writes = self.pipes.len();
        let from = SocketAddr::new(ip, 20_000 + (writes / 2 % 40_000) as u16);
        for (from, to, is_writable) in [(from, to, true), (to, from, false)] {
            let (in_flight, arrived, is_accepted, is_closed, reader) = Default::default();
            self.pipes.push(Pipe {
                from,
                to,
                in_flight,
                arrived,
                is_accepted,
                is_closed,
                is_writable,
                reader,
            });
        }
        self.send(writes, Segment::Open);
        writes + 1
    }

    pub(crate) fn send(&mut self, index: usize, segment: Segment) {
        let pipe = &mut self.pipes[index];
        if !pipe.is_writable {
            return;
        }
        pipe.is_writable = !matches!(segment, Segment::Close);
        let link = (pipe.from.ip(), pipe.to.ip());
        let delay = self.conditions.delays.get(&link).copied().unwrap_or_default();
        if !delay.is_zero() {
            self.effects.delays.insert((link, delay));
        }
        if let (Some(tap), Segment::Data(data)) = (self.taps.get_mut(&link.1), &segment) {
            tap.push(Sent { from: link.0, at: self.now, data: data.clone() });
        }
        // One in four segments misses the next turn, and a slow link varies by a quarter.
        let draw = derive(self.seed, (index, self.now));
        let jitter = if draw.is_multiple_of(4) { self.jitter } else { Duration::ZERO };
        let jitter = jitter + delay * (draw >> 56) as u32 / 1_024;
        pipe.in_flight.push_back((self.now + delay + jitter, segment));
        self.busy.insert(index);
        self.sent.notify_one();
    }

    pub(crate) fn close_all(&mut self, ip: IpAddr) {
        for index in 0..self.pipes.len() {
            if self.pipes[index].from.ip() == ip {
                self.send(index, Segment::Close);
            }
        }
    }

    /// Delivers the segments that are due. Returns the wakers of the tasks that wait for them.
    pub(crate) fn deliver(&mut self) -> Vec<Waker> {
        let mut wakers = Vec::new();
        for index in self.busy.clone() {
            while let Some(segment) = self.take_due(index) {
                let pipe = &mut self.pipes[index];
                wakers.extend(pipe.reader.take());
                match segment {
                    Segment::Open => wakers.extend(self.accept(index)),
                    Segment::Accepted => pipe.is_accepted = true,
                    Segment::Data(data) => pipe.arrived.extend(&data),
                    Segment::Close => pipe.is_closed = true,
                }
            }
        }
        self.busy.retain(|index| !self.pipes[*index].in_flight.is_empty());
        wakers
    }

    fn take_due(&mut self, index: usize) -> Option<Segment> {
        let pipe = &mut self.pipes[index];
        if pipe.in_flight.front()?.0 > self.now {
            return None;
        }
        let link = (pipe.from.ip(), pipe.to.ip());
        if self.conditions.blocked.contains(&link) {
            self.effects.blocked.insert(link);
            return None;
        }
        pipe.in_flight.pop_front().map(|(_, segment)| segment)
    }

    /// Queues a connection for its listener, or refuses it.
    fn accept(&mut self, index: usize) -> Option<Waker> {
        self.pipes[index ^ 1].is_writable = true;
        let Some(backlog) = self.ports.get_mut(&self.pipes[index].to).filter(|port| port.is_listening) else {
            self.send(index ^ 1, Segment::Close);
            return None;
        };
        backlog.pipes.push_back(index);
        let acceptor = backlog.acceptor.take();
        self.send(index ^ 1, Segment::Accepted);
        acceptor
    }
}
