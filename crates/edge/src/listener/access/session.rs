//! Caches the verified callers of one connection.

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use super::insecure::Listing;
use crate::access::{Caller, CredentialKind};

/// A proxy can send the tokens of several callers over one connection.
const ENTRIES_MAX: usize = 8;
/// Bounds the use of a token after its issuer has withdrawn the signing key.
const LIFETIME_MAX: Duration = Duration::from_secs(300);

/// The authentication state of a connection.
#[derive(Default)]
pub struct Session {
    /// Newest first.
    entries: Mutex<VecDeque<Entry>>,
    is_authorized: AtomicBool,
    /// The connection's entries in the list of insecure callers, indexed by `Source::anonymous`.
    pub(super) listings: [OnceLock<Listing>; 2],
}

struct Entry {
    /// The `authorization` header, or `None` for calls without one.
    header: Option<Box<[u8]>>,
    /// The generation of the role file.
    generation: u64,
    valid_until: Instant,
    caller: Arc<Caller>,
}

impl Session {
    pub(super) fn get(&self, header: Option<&[u8]>, generation: u64, now: Instant) -> Option<Arc<Caller>> {
        let entries = self.entries.lock();
        let entry = entries.iter().find(|entry| entry.matches(header))?;
        (entry.generation == generation && now < entry.valid_until).then(|| Arc::clone(&entry.caller))
    }

    pub(super) fn insert(&self, header: Option<&[u8]>, generation: u64, caller: Arc<Caller>) {
        let valid_until = Instant::now() + lifetime(&caller);
        let mut entries = self.entries.lock();
        entries.retain(|entry| !entry.matches(header));
        entries.truncate(ENTRIES_MAX - 1);
        entries.push_front(Entry { header: header.map(Box::from), generation, valid_until, caller });
    }

    pub(super) fn set_authorized(&self) {
        self.is_authorized.store(true, Relaxed);
    }

    pub fn is_authorized(&self) -> bool {
        self.is_authorized.load(Relaxed)
    }
}

/// Omits the tokens.
impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").finish_non_exhaustive()
    }
}

impl Entry {
    /// Compares every byte, so that timing does not reveal a token to other callers of the same proxy.
    fn matches(&self, header: Option<&[u8]>) -> bool {
        match (self.header.as_deref(), header) {
            (Some(a), Some(b)) => {
                a.len() == b.len() && a.iter().zip(b).fold(0, |bits, (a, b)| bits | (a ^ b)) == 0
            }
            (a, b) => a.is_none() && b.is_none(),
        }
    }
}

/// Returns the time until `caller` must be verified again. The listener checks a certificate's dates.
pub(super) fn lifetime(caller: &Caller) -> Duration {
    let expiry = caller.expires_at.filter(|_| caller.credential != CredentialKind::Certificate);
    expiry
        .map_or(LIFETIME_MAX, |at| at.duration_since(berth_host::now()).unwrap_or_default().min(LIFETIME_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::access::Role;

    fn caller(seconds: u64) -> Arc<Caller> {
        let expires_at = Some(berth_host::now() + Duration::from_secs(seconds));
        let roles = Role::Viewer.into();
        Arc::new(Caller {
            name: "ci".to_owned(),
            credential: CredentialKind::Oidc,
            roles,
            expires_at,
            omits_groups: false,
        })
    }

    #[test]
    fn entry_needs_same_token_and_generation_and_expires() {
        let session = Session::default();
        session.insert(Some(b"short"), 1, caller(60));
        session.insert(Some(b"long"), 1, caller(3_600));
        let hit = |token: &str, generation, seconds| {
            session
                .get(Some(token.as_bytes()), generation, Instant::now() + Duration::from_secs(seconds))
                .is_some()
        };
        assert!(hit("short", 1, 0) && !hit("short", 1, 61) && !hit("short", 2, 0));
        assert!(hit("long", 1, 61) && !hit("long", 1, 301));
        assert!(!hit("lon", 1, 0) && !hit("lone", 1, 0) && !hit("", 1, 0));
        assert!(session.get(None, 1, Instant::now()).is_none());
    }

    #[test]
    fn oldest_entry_is_evicted() {
        let session = Session::default();
        for token in [0, 1, 2, 3, 4, 5, 6, 7, 8, 8] {
            session.insert(Some(&[token]), 1, caller(60));
        }
        let cached = (0..=8).filter(|token| session.get(Some(&[*token]), 1, Instant::now()).is_some());
        assert!(cached.eq(1..=8));
    }
}
