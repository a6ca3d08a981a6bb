//! A loopback TCP proxy between peers that delays or blocks each direction of each link.
//!
//! A blocked direction holds its bytes and delivers them when it heals, as TCP retransmission does. A restart discards
//! the held requests of that node.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

const CHUNK_BYTES: usize = 64 * 1_024;
/// Maximum chunks in flight in one direction of a connection.
const CHUNKS_MAX: usize = 1_024;

/// Indexes of the sending and the receiving node.
type Direction = (usize, usize);

/// Controls the links between the nodes of a cluster. Clones share the links.
#[derive(Debug, Clone, Default)]
pub struct Network(watch::Sender<State>);

#[derive(Debug, Default)]
struct State {
    default_round_trip: Duration,
    round_trips: HashMap<Direction, Duration>,
    blocked: HashSet<Direction>,
    /// Connections that the first node opens to the second.
    blocked_calls: HashSet<Direction>,
    pids: HashMap<usize, u32>,
    /// The node whose links all other processes use. Without it, the proxy closes their connections.
    clients_beside: Option<usize>,
}

impl Network {
    /// Sets the round trip of all links, including those of nodes that join later.
    pub fn delay_all(&self, round_trip: Duration) {
        self.0.send_modify(|state| {
            state.default_round_trip = round_trip;
            state.round_trips.clear();
        });
    }

    /// Sets the round trip between two nodes.
    pub fn delay(&self, a: usize, b: usize, round_trip: Duration) {
        self.0.send_modify(|state| state.round_trips.extend([((a, b), round_trip), ((b, a), round_trip)]));
    }

    /// Blocks requests and responses from one node to another.
    pub fn block(&self, from: usize, to: usize) {
        self.0.send_modify(|state| state.blocked.extend([(from, to)]));
    }

    /// Blocks the connections that one node opens to another, as a firewall does. It can still respond to that node.
    pub fn block_calls(&self, from: usize, to: usize) {
        self.0.send_modify(|state| state.blocked_calls.extend([(from, to)]));
    }

    /// Blocks both directions between two nodes.
    pub fn cut(&self, a: usize, b: usize) {
        self.block(a, b);
        self.block(b, a);
    }

    /// Undoes [`Self::cut`].
    pub fn join(&self, a: usize, b: usize) {
        self.0.send_modify(|state| state.blocked.retain(|link| ![(a, b), (b, a)].contains(link)));
    }

    /// Unblocks all links. Delays remain.
    pub fn heal(&self) {
        self.0.send_modify(|state| {
            state.blocked.clear();
            state.blocked_calls.clear();
        });
    }

    /// Gives the links of `node` to the connections that clients open from now on.
    pub fn place_clients(&self, node: usize) {
        self.0.send_modify(|state| state.clients_beside = Some(node));
    }

    pub(super) fn register_process(&self, node: usize, pid: u32) {
        self.0.send_modify(|state| state.pids.extend([(node, pid)]));
    }

    /// Proxies a node's advertised address to its listener until the test's runtime ends.
    pub(super) fn proxy(&self, node: usize, advertised: SocketAddr, upstream: SocketAddr) {
        let listener = std::net::TcpListener::bind(advertised).expect("a free proxy address");
        listener.set_nonblocking(true).expect("a non-blocking listener");
        let (listener, network) = (TcpListener::from_std(listener).expect("a runtime"), self.clone());
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(network.clone().connect(client, node, upstream));
            }
        });
    }

    async fn connect(self, client: TcpStream, to: usize, upstream: SocketAddr) -> Option<()> {
        let server = TcpStream::connect(upstream).await.ok()?;
        let (source, target) = (client.peer_addr().ok()?, client.local_addr().ok()?);
        let mut state = self.0.subscribe();
        let pids = state.borrow().pids.clone();
        let owner = tokio::task::spawn_blocking(move || (socket_owner(source, target, &pids), pids));
        let (node, pids) = owner.await.ok()?;
        let from = node.or(state.borrow().clients_beside)?;
        // A real TCP handshake takes one round trip.
        sleep(self.round_trip((from, to))).await;
        client.set_nodelay(true).and(server.set_nodelay(true)).ok()?;
        let ((requests, to_client), (responses, to_server)) = (client.into_split(), server.into_split());
        let relays = async {
            tokio::join!(
                self.relay(requests, to_server, (from, to), (from, to)),
                self.relay(responses, to_client, (to, from), (from, to))
            )
        };
        tokio::select! {
            biased;
            _ = state.wait_for(|state| state.pids.get(&from) != pids.get(&from)) => {}
            _ = relays => {}
        }
        Some(())
    }

    async fn relay(
        &self,
        mut reader: OwnedReadHalf,
        mut writer: OwnedWriteHalf,
        direction: Direction,
        call: Direction,
    ) {
        let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX);
        let read = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                let due = Instant::now() + self.round_trip(direction) / 2;
                if sender.send((due, buffer[..count].to_vec())).await.is_err() {
                    break;
                }
            }
        };
        let write = async move {
            let mut state = self.0.subscribe();
            while let Some((due, chunk)) = chunks.recv().await {
                if due > Instant::now() {
                    sleep_until(due).await;
                }
                let is_open = |state: &State| {
                    !state.blocked.contains(&direction) && !state.blocked_calls.contains(&call)
                };
                let is_open = state.wait_for(is_open).await.is_ok();
                if !is_open || writer.write_all(&chunk).await.is_err() {
                    break;
                }
            }
        };
        tokio::join!(read, write);
    }

    fn round_trip(&self, direction: Direction) -> Duration {
        let state = self.0.borrow();
        state.round_trips.get(&direction).copied().unwrap_or(state.default_round_trip)
    }
}

/// Finds the node that opened a connection. All nodes dial from one IP address, so this matches the socket's inode.
fn socket_owner(source: SocketAddr, target: SocketAddr, pids: &HashMap<usize, u32>) -> Option<usize> {
    let hex = |addr| match addr {
        SocketAddr::V4(addr) => {
            Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(addr.ip().octets()), addr.port()))
        }
        SocketAddr::V6(_) => None,
    };
    let addrs = format!("{} {}", hex(source)?, hex(target)?);
    let sockets = fs::read_to_string("/proc/net/tcp").ok()?;
    let inode = sockets.lines().find(|line| line.contains(&addrs))?.split_whitespace().nth(9)?;
    let socket = format!("socket:[{inode}]");
    pids.iter().find_map(|(node, pid)| {
        let mut files = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        files
            .any(|file| fs::read_link(file.path()).is_ok_and(|path| path.as_os_str() == socket.as_str()))
            .then_some(*node)
    })
}
