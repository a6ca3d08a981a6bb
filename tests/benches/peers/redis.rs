//! One Redis server without persistence, and a client that pipelines the commands of concurrent callers.

use std::net::SocketAddr;
use std::process::{Command, Stdio};
use std::time::Duration;

use berth_tests::process::{Memory, eventually};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::net::tcp::OwnedReadHalf;
use tokio::sync::{mpsc, oneshot};

use crate::fleet;
use crate::load::{self, CONNECTIONS, Call};
use crate::server::{Server, free_addresses};

/// Maximum commands queued on one connection.
const PIPELINE_MAX: usize = 1_024;

pub struct Redis {
    pub address: SocketAddr,
    server: Server,
    connections: Vec<Connection>,
}

#[derive(Clone)]
struct Connection(mpsc::Sender<(Vec<u8>, PendingReply)>);

struct PendingReply {
    /// The devices whose values the reply must contain.
    devices: Vec<u64>,
    done: oneshot::Sender<()>,
}

impl Redis {
    pub async fn start(devices: u64) -> Self {
        Self::start_as(devices, fleet::device_id).await
    }

    /// Like [`Self::start`], with other IDs.
    pub async fn start_as(devices: u64, id: fn(u64) -> String) -> Self {
        let version = Command::new("redis-server").arg("--version").output().expect("redis-server on PATH");
        let version = String::from_utf8_lossy(&version.stdout);
        assert!(version.contains(" v=8."), "install Redis 8 as docs/performance.md shows; this is {version}");
        let address = free_addresses(1)[0];
        let server = Server::spawn(
            Command::new("redis-server")
                .args(["--bind", "127.0.0.1", "--port", &address.port().to_string(), "--save", ""])
                .stdout(Stdio::null()),
        );
        let mut connections = Vec::new();
        for _ in 0..CONNECTIONS {
            connections.push(Connection::open(address).await);
        }
        let set_all = load::call_on(connections.clone(), move |connection, devices| async move {
            let pairs = devices.iter().flat_map(|&device| [id(device), fleet::record(device)]);
            connection.send(encode("MSET", Vec::from_iter(pairs).iter()), Vec::new()).await;
        });
        load::fill(set_all, devices).await;
        Self { address, server, connections }
    }

    /// Sends GET for one device, or MGET for several.
    pub fn get(&self) -> Call {
        load::call_on(self.connections.clone(), async |connection, devices| {
            let name = if devices.len() == 1 { "GET" } else { "MGET" };
            let command = encode(name, devices.iter().copied().map(fleet::id_bytes));
            connection.send(command, devices).await;
        })
    }

    pub fn cpu_time(&self) -> Duration {
        self.server.cpu_time()
    }

    pub fn memory(&self) -> Memory {
        Memory::of(self.server.0.id())
    }
}

impl Connection {
    async fn open(address: SocketAddr) -> Self {
        let stream = eventually(|| async { TcpStream::connect(address).await.ok() }).await;
        let stream = stream.expect("Redis did not start");
        stream.set_nodelay(true).unwrap();
        let (reader, mut writer) = stream.into_split();
        let (sender, mut commands) = mpsc::channel::<(Vec<u8>, _)>(PIPELINE_MAX);
        let (sent, pending) = mpsc::channel(PIPELINE_MAX);
        tokio::spawn(check_replies(BufReader::with_capacity(64 << 10, reader), pending));
        tokio::spawn(async move {
            let (mut batch, mut bytes) = (Vec::new(), Vec::new());
            while commands.recv_many(&mut batch, PIPELINE_MAX).await > 0 {
                // Let the other ready callers add their commands to this write.
                tokio::task::yield_now().await;
                batch.extend(std::iter::from_fn(|| commands.try_recv().ok()));
                for (command, reply) in batch.drain(..) {
                    bytes.extend_from_slice(&command);
                    sent.send(reply).await.unwrap();
                }
                writer.write_all(&bytes).await.unwrap();
                bytes.clear();
            }
        });
        Self(sender)
    }

    async fn send(&self, command: Vec<u8>, devices: Vec<u64>) {
        let (done, reply) = oneshot::channel();
        self.0.send((command, PendingReply { devices, done })).await.unwrap();
        reply.await.expect("Redis sent a wrong reply");
    }
}

/// Reads replies line by line, which works because no value contains a line break.
async fn check_replies(mut reader: BufReader<OwnedReadHalf>, mut pending: mpsc::Receiver<PendingReply>) {
    let mut line = Vec::new();
    while let Some(PendingReply { devices, done }) = pending.recv().await {
        // GET returns one string. The replies to MGET and MSET start with a line of their own.
        if devices.len() != 1 {
            read_line(&mut reader, &mut line).await;
        }
        for device in devices {
            read_line(&mut reader, &mut line).await;
            read_line(&mut reader, &mut line).await;
            fleet::assert_hub(device, &line);
        }
        done.send(()).unwrap();
    }
}

async fn read_line(reader: &mut BufReader<OwnedReadHalf>, line: &mut Vec<u8>) {
    line.clear();
    reader.read_until(b'\n', line).await.unwrap();
    assert!(!matches!(line[..], [] | [b'-', ..] | [b'$', b'-', ..]), "Redis: {}", line.escape_ascii());
}

fn encode(name: &str, arguments: impl ExactSizeIterator<Item = impl AsRef<[u8]>>) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(32 * (arguments.len() + 1));
    push_length(&mut bytes, b'*', arguments.len() + 1);
    let mut push_word = |word: &[u8]| {
        push_length(&mut bytes, b'$', word.len());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    };
    push_word(name.as_bytes());
    arguments.for_each(|argument| push_word(argument.as_ref()));
    bytes
}

fn push_length(bytes: &mut Vec<u8>, kind: u8, length: usize) {
    bytes.push(kind);
    let digits = (0..=length.ilog10()).rev().map(|power| length / 10_usize.pow(power) % 10);
    bytes.extend(digits.map(|digit| b'0' + digit as u8));
    bytes.extend_from_slice(b"\r\n");
}
