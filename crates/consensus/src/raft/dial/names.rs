//! Connects to peers by name, also while DNS is silent, failing or slow.
//!
//! Every dial asks DNS, and uses the previous answer only if no new one arrives in time. `discovery` dials all members
//! continually, so a node has an answer for each of them before a change of leader needs new connections.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::time::Duration;

use berth_host::net::TcpStream;
use berth_io::blocking::SharedReads;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::PeerIo;
use super::revocable::revocable;

/// How long a lookup may run before dials use the previous answer.
const PATIENCE: Duration = Duration::from_millis(100);
/// Longer than a resolver needs to try three name servers twice.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(35);
/// Delay between failed attempts to verify the address of an open connection.
const VERIFY_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between warnings about one name.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// Far above the size of a cluster, because a full table forgets all names.
const NAMES_MAX: usize = 1_024;

pub(super) static NAMES: PeerNames = PeerNames::new(|name| name.to_socket_addrs().map(Vec::from_iter));

/// Resolves `HOST:PORT`. Blocking.
type LookUp = fn(&str) -> io::Result<Vec<SocketAddr>>;

pub(super) struct PeerNames {
    look_up: LookUp,
    /// Peers have their own threads, so that stuck lookups of Azure's hosts cannot delay them.
    lookups: SharedReads<Result<Vec<SocketAddr>, String>>,
    records: Mutex<BTreeMap<String, Record>>,
}

#[derive(Clone, Default)]
struct Record {
    answer: Vec<SocketAddr>,
    /// The address that last accepted a connection.
    accepted: Option<SocketAddr>,
    /// The start of the lookup in progress.
    asked_at: Option<Instant>,
    warned_at: Option<Instant>,
}

impl PeerNames {
    const fn new(look_up: LookUp) -> Self {
        Self { look_up, lookups: SharedReads::new(LOOKUP_TIMEOUT), records: Mutex::new(BTreeMap::new()) }
    }

    /// Connects to `name`, a `HOST:PORT`.
    pub(super) async fn connect(&'static self, name: String) -> io::Result<Box<dyn PeerIo>> {
        if let Ok(literal) = name.parse() {
            return Ok(Box::new(self.open(&name, &[literal]).await?));
        }
        let mut known = self.with_record(&name, |record| record.clone());
        if known.answer.is_empty() {
            return Ok(Box::new(self.open(&name, &self.resolve(&name).await?).await?));
        }
        let waited = known.asked_at.map_or(Duration::ZERO, |asked_at| asked_at.elapsed());
        match tokio::time::timeout(PATIENCE.saturating_sub(waited), self.resolve(&name)).await {
            Ok(Ok(answer)) => return Ok(Box::new(self.open(&name, &answer).await?)),
            Ok(Err(_)) => {}
            Err(_) => self.warn(&name, &format!("no answer within {} ms", PATIENCE.as_millis())),
        }
        known.answer.sort_by_key(|address| Some(*address) != known.accepted);
        let stream = self.open(&name, &known.answer).await?;
        // Another process may have the address by now. It would keep the connection open forever.
        let address = stream.peer_addr()?;
        Ok(Box::new(revocable(stream, self.await_contradiction(name, address))))
    }

    async fn open(&self, name: &str, addresses: &[SocketAddr]) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(addresses).await?;
        // Nagle's algorithm would delay small messages by 40 ms.
        stream.set_nodelay(true)?;
        self.with_record(name, |record| record.accepted = stream.peer_addr().ok());
        Ok(stream)
    }

    /// The lookup records its answer even if the caller has stopped waiting.
    async fn resolve(&'static self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let owned = name.to_owned();
        self.lookups.run(name, move || self.refresh(&owned)).await?.map_err(io::Error::other)
    }

    /// Asks DNS. Blocking.
    fn refresh(&self, name: &str) -> Result<Vec<SocketAddr>, String> {
        self.with_record(name, |record| record.asked_at = Some(Instant::now()));
        let result = (self.look_up)(name).map_err(|error| error.to_string());
        self.with_record(name, |record| record.asked_at = None);
        match &result {
            Ok(answer) => self.with_record(name, |record| record.answer.clone_from(answer)),
            Err(error) => self.warn(name, error),
        }
        result
    }

    /// Returns if the next answer for `name` omits `address`.
    async fn await_contradiction(&'static self, name: String, address: SocketAddr) -> io::Error {
        loop {
            match self.resolve(&name).await {
                Ok(answer) if answer.contains(&address) => std::future::pending().await,
                Ok(_) => {
                    return io::Error::other(format!("{name} no longer resolves to {address}"));
                }
                Err(_) => tokio::time::sleep(VERIFY_DELAY).await,
            }
        }
    }

    fn warn(&self, name: &str, error: &str) {
        let is_due = self.with_record(name, |record| {
            let is_due = record.warned_at.is_none_or(|warned_at| warned_at.elapsed() >= WARN_INTERVAL);
            if is_due {
                record.warned_at = Some(Instant::now());
            }
            is_due
        });
        if is_due {
            tracing::warn!(
                peer = name,
                error,
                "cannot resolve the name of a peer, so this node uses its last known address, if any; check DNS"
            );
        }
    }

    fn with_record<T>(&self, name: &str, access: impl FnOnce(&mut Record) -> T) -> T {
        let mut records = self.records.lock();
        if records.len() > NAMES_MAX {
            records.clear();
        }
        access(records.entry(name.to_owned()).or_default())
    }
}

#[cfg(test)]
mod tests;
