//! Accounting of buffered request and response bytes.
//!
//! Each listener has one [`Budget`] and each connection has one [`Account`]. A [`Charge`] reserves bytes until it is
//! dropped. A caller may reserve more only while its connections hold less than the budget has left. Heavy users
//! therefore reach their limit first, and capacity remains for other clients.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};

use berth_auth::tls::CertificateIdentity;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::access::Session;
use super::errors;
use super::share::Holder;
use crate::access::Caller;
use crate::idle::Activity;

/// Maximum size of a charge that may use the reserve, which is an extra third of the budget.
const SMALL_BYTES_MAX: usize = 32 * 1024;
/// A connection may use the reserve while it holds at most this fraction of what is left of it.
const RESERVE_SHARES: usize = 512;

/// The bytes that all connections of a listener may buffer.
#[derive(Debug)]
pub struct Budget {
    limit: usize,
    used: AtomicUsize,
    callers: Mutex<HashMap<Holder, Arc<CallerUsage>>>,
}

/// The bytes that one caller holds over all its connections.
#[derive(Debug)]
struct CallerUsage {
    holder: Holder,
    held: AtomicUsize,
}

/// The resource usage of one connection.
#[derive(Debug)]
pub struct Account {
    budget: Arc<Budget>,
    remote: SocketAddr,
    usage: Mutex<Usage>,
    /// Set after a TLS handshake, with the verified client certificate if there is one.
    tls: OnceLock<Option<CertificateIdentity>>,
    pub(super) session: Session,
}

#[derive(Debug)]
struct Usage {
    /// Pays for new charges: the latest authenticated caller, or else the address.
    caller: Arc<CallerUsage>,
    held: usize,
    /// Number of calls to [`Account::tick`].
    tick: u64,
    /// Bytes that started to wait for the client after the last tick.
    waiting_new: usize,
    /// Bytes that have waited for the client since before the last tick.
    waiting_old: usize,
    activity: Activity,
    pinned: bool,
}

/// The side that must act before a charge is released.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WaitsFor {
    /// The client must send or read data.
    Client,
    /// The server is processing the data.
    Server,
}

/// Reserved bytes. Dropping the charge releases them.
#[derive(Debug)]
pub struct Charge {
    account: Arc<Account>,
    caller: Arc<CallerUsage>,
    bytes: usize,
    /// The tick at which the bytes started to wait for the client.
    waiting_since: Option<u64>,
}

impl Budget {
    pub fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self { limit, used: AtomicUsize::new(0), callers: Mutex::default() })
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    /// Returns the number of reserved bytes.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Opens an account for the client at `remote`.
    pub(super) fn account(self: &Arc<Self>, remote: SocketAddr) -> Arc<Account> {
        let activity = Activity { at: Instant::now(), has_called: false };
        let caller = self.caller(Holder::new(None, remote));
        let usage =
            Usage { caller, held: 0, tick: 0, waiting_new: 0, waiting_old: 0, activity, pinned: false };
        Arc::new(Account {
            budget: Arc::clone(self),
            remote,
            usage: Mutex::new(usage),
            tls: OnceLock::new(),
            session: Session::default(),
        })
    }

    fn caller(&self, holder: Holder) -> Arc<CallerUsage> {
        let mut callers = self.callers.lock();
        if callers.len() == callers.capacity() {
            callers.retain(|_, caller| Arc::strong_count(caller) > 1);
        }
        let entry = callers.entry(holder.clone());
        Arc::clone(entry.or_insert_with(|| Arc::new(CallerUsage { holder, held: AtomicUsize::new(0) })))
    }

    /// Checks that a connection that holds `held` bytes may reserve `bytes` more.
    fn check(&self, caller: &CallerUsage, held: usize, bytes: usize) -> Result<(), Status> {
        let used = self.used() + bytes;
        let fits = used + held.max(caller.held.load(Relaxed)) <= self.limit
            || (bytes <= SMALL_BYTES_MAX && used + held * RESERVE_SHARES <= self.limit + self.limit / 3);
        if fits { Ok(()) } else { Err(errors::buffers_full(&caller.holder, self.limit)) }
    }
}

impl Account {
    pub fn remote(&self) -> SocketAddr {
        self.remote
    }

    /// Records a completed TLS handshake.
    pub fn set_tls(&self, certificate: Option<CertificateIdentity>) {
        let _ = self.tls.set(certificate);
    }

    pub fn is_tls(&self) -> bool {
        self.tls.get().is_some()
    }

    /// Returns the verified certificate of the other end.
    pub fn certificate(&self) -> Option<&CertificateIdentity> {
        self.tls.get()?.as_ref()
    }

    /// Returns true once a call with credentials, or a call that needs a role, was allowed.
    pub fn is_authorized(&self) -> bool {
        self.session.is_authorized()
    }

    /// Records the start of a call.
    pub fn record_call(&self, at: Instant) {
        self.usage.lock().activity = Activity { at, has_called: true };
    }

    /// Counts the connection's further charges for `caller`.
    pub(super) fn set_caller(&self, caller: &Caller) {
        let is_current =
            || matches!(&self.usage.lock().caller.holder, Holder::Name(name) if *name == caller.name);
        if !caller.is_anonymous() && !is_current() {
            self.usage.lock().caller = self.budget.caller(Holder::Name(caller.name.clone()));
        }
    }

    /// Exempts the connection from eviction when the listener is full.
    pub fn pin(&self) {
        self.usage.lock().pinned = true;
    }

    /// Reserves `bytes`, even if that exceeds the budget.
    pub fn charge(self: &Arc<Self>, bytes: usize, waits_for: WaitsFor) -> Charge {
        let mut usage = self.usage.lock();
        let (waiting_since, caller) = (usage.add(bytes, waits_for), Arc::clone(&usage.caller));
        caller.held.fetch_add(bytes, Relaxed);
        self.budget.used.fetch_add(bytes, Relaxed);
        Charge { account: Arc::clone(self), caller, bytes, waiting_since }
    }

    /// Reserves `bytes` that wait for the client, or fails with `RESOURCE_EXHAUSTED`.
    pub fn try_charge(self: &Arc<Self>, bytes: usize) -> Result<Charge, Status> {
        let caller = Arc::clone(&self.usage.lock().caller);
        let mut charge = Charge { account: Arc::clone(self), caller, bytes: 0, waiting_since: None };
        charge.resize(bytes, WaitsFor::Client)?;
        Ok(charge)
    }

    /// Returns whether the connection has used up its share of the budget.
    pub(super) fn is_full(&self) -> bool {
        let usage = self.usage.lock();
        self.budget.check(&usage.caller, usage.held, 0).is_err()
    }

    /// Returns true while the server processes a request of the connection, or has a stream open.
    pub(super) fn is_working(&self) -> bool {
        let usage = self.usage.lock();
        usage.held > usage.waiting_new + usage.waiting_old
    }

    /// Returns the last activity if the server has no work in progress for the connection.
    pub(super) fn idle(&self) -> Option<Activity> {
        let usage = self.usage.lock();
        (!usage.pinned && usage.held == usage.waiting_old).then_some(usage.activity)
    }

    /// Returns the bytes that have waited for the client since before the previous tick.
    pub(super) fn tick(&self) -> usize {
        let usage = &mut *self.usage.lock();
        let stalled = usage.waiting_old;
        usage.waiting_old += std::mem::take(&mut usage.waiting_new);
        usage.tick += 1;
        stalled
    }
}

impl Usage {
    fn add(&mut self, bytes: usize, waits_for: WaitsFor) -> Option<u64> {
        self.held += bytes;
        match waits_for {
            WaitsFor::Client => {
                self.waiting_new += bytes;
                Some(self.tick)
            }
            WaitsFor::Server => None,
        }
    }

    fn remove(&mut self, bytes: usize, waiting_since: Option<u64>) {
        self.held -= bytes;
        match waiting_since {
            Some(tick) if tick == self.tick => self.waiting_new -= bytes,
            Some(_) => self.waiting_old -= bytes,
            None => {}
        }
    }
}

impl Charge {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the reservation. Only growth can fail.
    pub(super) fn resize(&mut self, bytes: usize, waits_for: WaitsFor) -> Result<(), Status> {
        let budget = &self.account.budget;
        let mut usage = self.account.usage.lock();
        if bytes > self.bytes {
            budget.check(&self.caller, usage.held, bytes - self.bytes)?;
            self.caller.held.fetch_add(bytes - self.bytes, Relaxed);
            budget.used.fetch_add(bytes - self.bytes, Relaxed);
        } else {
            self.caller.held.fetch_sub(self.bytes - bytes, Relaxed);
            budget.used.fetch_sub(self.bytes - bytes, Relaxed);
        }
        usage.remove(self.bytes, self.waiting_since);
        self.waiting_since = usage.add(bytes, waits_for);
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.account.usage.lock().remove(self.bytes, self.waiting_since);
        self.caller.held.fetch_sub(self.bytes, Relaxed);
        self.account.budget.used.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1024 * 1024;

    fn account(budget: &Arc<Budget>) -> Arc<Account> {
        budget.account(([127, 0, 0, 1], 1).into())
    }

    #[test]
    fn heavy_connections_leave_capacity_for_small_calls() {
        for (connections, size) in [(1, MIB), (50, 4 * MIB), (1_024, 8 * 1024), (1_024, MIB)] {
            let budget = Budget::new(96 * MIB);
            let mut charges = Vec::new();
            for _ in 0..connections {
                let account = account(&budget);
                charges.extend(std::iter::from_fn(|| account.try_charge(size).ok()));
            }
            assert!(budget.used() <= 128 * MIB);
            let small = account(&budget).try_charge(4 * 1024).is_ok();
            assert!(small, "{connections} connections with charges of {size} bytes");
            drop(charges);
            assert_eq!(budget.used(), 0);
        }
    }

    #[test]
    fn bytes_stall_after_waiting_a_full_tick_for_the_client() {
        let account = account(&Budget::new(MIB));
        let unread = account.charge(100, WaitsFor::Client);
        let in_progress = account.charge(10, WaitsFor::Server);
        assert_eq!(account.tick(), 0);
        drop(account.charge(1_000, WaitsFor::Client));
        assert_eq!(account.tick(), 100);
        assert!(account.idle().is_none());
        drop(in_progress);
        assert!(account.idle().is_some());
        drop(unread);
        assert_eq!(account.tick(), 0);
    }
}
