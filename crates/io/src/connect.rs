//! Connects to a name, also while DNS is silent, failing or slow.
//!
//! Every dial asks DNS, and uses the previous answer only if no new one arrives in time. Peers, clients and the calls to
//! Azure each have their own [`Names`], so that the stuck lookups of one cannot delay another.

mod revocable;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::pin::pin;
use std::time::Duration;

use berth_host::net::TcpStream;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;

use self::revocable::revocable;
use crate::blocking::SharedReads;

/// How long a dial to a node waits for DNS before it uses the previous answer.
pub const PATIENCE: Duration = Duration::from_millis(100);
/// Longer than a resolver needs to try three name servers twice.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(35);
/// Delay between failed attempts to verify the address of an open connection.
const VERIFY_DELAY: Duration = Duration::from_secs(1);
/// Minimum interval between warnings about one name.
const WARN_INTERVAL: Duration = Duration::from_secs(60);
/// A full table forgets all names. It fits two ports of as many hosts as the Azure client admits.
const NAMES_MAX: usize = 4_096;

/// Resolves `HOST:PORT`. Blocking.
type LookUp = fn(&str) -> io::Result<Vec<SocketAddr>>;

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The lookup threads and the last answers of one kind of connection.
pub struct Names {
    look_up: LookUp,
    patience: Duration,
    warn: fn(LookupFailure<'_>),
    lookups: SharedReads<Result<Vec<SocketAddr>, String>>,
    records: Mutex<BTreeMap<String, Record>>,
}

#[derive(Clone, Default)]
struct Record {
    /// The address that has accepted a connection since this answer comes first.
    answer: Vec<SocketAddr>,
    /// The start of the lookup in progress.
    asked_at: Option<Instant>,
    warned_at: Option<Instant>,
}

/// A lookup that has failed or is slow.
pub struct LookupFailure<'a> {
    pub name: &'a str,
    pub error: &'a str,
    /// An earlier lookup has succeeded.
    pub has_answer: bool,
}

#[derive(Debug)]
pub enum ConnectError {
    /// The lookup has failed, and there is no earlier answer.
    Unresolved(io::Error),
    /// No address has accepted.
    Unreached(io::Error),
}

impl From<ConnectError> for io::Error {
    fn from((ConnectError::Unresolved(error) | ConnectError::Unreached(error)): ConnectError) -> Self {
        error
    }
}

pub struct Connection {
    pub stream: TcpStream,
    /// The table and the name, if the address is from an earlier answer.
    unconfirmed: Option<(&'static Names, String)>,
}

impl Connection {
    /// Returns a stream that fails if its address is from an earlier answer, and the next answer omits it.
    ///
    /// Another process may have that address by now. It would keep the connection open forever.
    pub fn until_contradicted(self) -> io::Result<Box<dyn Stream>> {
        let Some((names, name)) = self.unconfirmed else { return Ok(Box::new(self.stream)) };
        let address = self.stream.peer_addr()?;
        Ok(Box::new(revocable(self.stream, names.await_contradiction(name, address))))
    }
}

/// Asks the system's resolver. Blocking.
pub fn look_up(name: &str) -> io::Result<Vec<SocketAddr>> {
    name.to_socket_addrs().map(Vec::from_iter)
}

/// Connects to `name` for a command's single request or probe.
pub async fn connect_once(name: &str) -> io::Result<TcpStream> {
    static NAMES: Names = Names::new(look_up, PATIENCE, |_| {});
    Ok(NAMES.connect(name).await?.stream)
}

impl Names {
    /// A dial waits `patience` for DNS before it uses the previous answer. `warn` runs at most once a minute for each name.
    pub const fn new(look_up: LookUp, patience: Duration, warn: fn(LookupFailure<'_>)) -> Self {
        let lookups = SharedReads::new(LOOKUP_TIMEOUT);
        Self { look_up, patience, warn, lookups, records: Mutex::new(BTreeMap::new()) }
    }

    /// Connects to `name`, a `HOST:PORT`. The caller sets the timeout.
    ///
    /// A new answer sets the order of the addresses, because one that accepts connections may serve none.
    pub async fn connect(&'static self, name: &str) -> Result<Connection, ConnectError> {
        let open = |addresses: Vec<SocketAddr>| async move {
            let stream = TcpStream::connect(&addresses).await?;
            let accepted = stream.peer_addr().ok();
            self.with_record(name, |record| record.answer.sort_by_key(|address| Some(*address) != accepted));
            Ok(stream)
        };
        self.connect_with(name, open).await
    }

    /// Like [`Self::connect`], but `open` chooses among the addresses.
    pub async fn connect_with<F: Future<Output = io::Result<TcpStream>>>(
        &'static self,
        name: &str,
        open: impl Fn(Vec<SocketAddr>) -> F,
    ) -> Result<Connection, ConnectError> {
        let finish = |opened: io::Result<TcpStream>, unconfirmed| {
            // Nagle's algorithm would delay small messages by 40 ms.
            let stream = opened.and_then(|stream| stream.set_nodelay(true).map(|()| stream));
            Ok(Connection { stream: stream.map_err(ConnectError::Unreached)?, unconfirmed })
        };
        if let Ok(literal) = name.parse() {
            return finish(open(vec![literal]).await, None);
        }
        let known = self.with_record(name, |record| record.clone());
        // After a failure, the fused lookup never completes again.
        let mut lookup = pin!(self.resolve(name).fuse());
        if known.answer.is_empty() {
            let answer = lookup.await.map_err(ConnectError::Unresolved)?;
            return finish(open(answer).await, None);
        }
        let waited = known.asked_at.map_or(Duration::ZERO, |asked_at| asked_at.elapsed());
        match tokio::time::timeout(self.patience.saturating_sub(waited), &mut lookup).await {
            Ok(Ok(answer)) => return finish(open(answer).await, None),
            Ok(Err(_)) => {}
            Err(_) => self.warn(name, &format!("no answer within {} ms", self.patience.as_millis())),
        }
        // The previous addresses may be silent because the name has moved, so a late answer still counts.
        let has_news = |answer: &Vec<_>| answer.iter().any(|address| !known.answer.contains(address));
        tokio::select! {
            biased;
            Some(answer) = lookup.map(|answer| answer.ok().filter(has_news)) => finish(open(answer).await, None),
            opened = open(known.answer.clone()) => finish(opened, Some((self, name.to_owned()))),
        }
    }

    /// Fails if only a previous answer would let a dial to `name` succeed.
    pub async fn check_dns(&'static self, name: &str) -> io::Result<()> {
        if !self.with_record(name, |record| record.answer.is_empty()) {
            self.resolve(name).await?;
        }
        Ok(())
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
        let failure = self.with_record(name, |record| {
            if record.warned_at.is_some_and(|warned_at| warned_at.elapsed() < WARN_INTERVAL) {
                return None;
            }
            record.warned_at = Some(Instant::now());
            Some(LookupFailure { name, error, has_answer: !record.answer.is_empty() })
        });
        if let Some(failure) = failure {
            (self.warn)(failure);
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
