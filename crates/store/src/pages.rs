//! In-memory hash tables of byte strings, with copy-on-write pages and snapshot reads.
//!
//! A table distributes its rows over pages by linear hashing. A keyed hash of the row's key selects the page.
//! One page splits whenever the mean page size exceeds [`PAGE_TARGET_BYTES`]. Pages never merge, because
//! small pages cost little.
//!
//! A page is an immutable, versioned byte string. A [`Root`] is one version of all tables. A reader sees that
//! version for as long as it holds the root, and waits at most while the writer stores a few pointers. The single writer collects
//! changes in a [`WorkingSet`], which reads its own writes. It then publishes them atomically as the next
//! root, or discards them.
//!
//! ```
//! use berth_store::pages::{HashKey, Pages, TableId, page_hash};
//!
//! fn row_hash(key: &HashKey, _table: TableId, row_key: &[u8]) -> u64 {
//!     page_hash(key, row_key)
//! }
//!
//! # fn main() -> Result<(), berth_store::pages::PageError> {
//! let mut pages = Pages::new(HashKey([7; 16]), row_hash, "nothing applied");
//! let published = pages.published();
//! let mut working = pages.working();
//! let hash = working.hash_of(TableId::Devices, b"pump-1");
//! working.put(TableId::Devices, hash, b"pump-1", b"hub 4")?;
//! working.publish("one command applied");
//!
//! let root = published.root();
//! let row = root.get(TableId::Devices, hash, b"pump-1");
//! assert_eq!(row.as_deref(), Some(&b"hub 4"[..]));
//! # Ok(())
//! # }
//! ```
//!
//! This module has no domain logic, clock or I/O. Callers supply the hash function, and `disk` persists
//! roots.

mod address;
mod contents;
mod defragment;
mod digest;
mod layout;
mod root;
mod slot;
mod working;
mod writer;

#[cfg(test)]
mod tests;

pub use contents::LoadedTables;
pub(crate) use contents::{CheckedPage, LOADED_VERSION};
pub use digest::row_digest;
pub use layout::PageDamage;
pub(crate) use root::page_digest;
pub use root::{Candidates, PageRows, PageView, Root, Row};
pub use working::WorkingSet;
pub use writer::{Pages, RootReader};

use std::hash::Hasher;

/// The key length is stored in one byte.
pub const KEY_BYTES_MAX: usize = 255;

/// Keeps pages small. Callers must split larger objects.
pub const VALUE_BYTES_MAX: usize = 4_096;

/// A page splits when the mean page size exceeds this. Smaller pages are faster to copy, and larger ones have
/// less header overhead. At 2 KiB, a 44-byte row uses 50 bytes of memory.
pub const PAGE_TARGET_BYTES: u64 = 2_048;

/// Maximum pages per table. It keeps the split arithmetic within 32 bits and allows 2 TiB per table.
pub const PAGES_MAX: u32 = 1 << 30;

/// Maximum page size, because a page is stored and sent as one object. Only many colliding keys can reach it.
pub const PAGE_BYTES_MAX: usize = 1_000_000;

/// The numbers are stored on disk. Add new tables at the end, here and in [`TableId::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum TableId {
    /// Device ID to mapping.
    Devices = 0,
    /// Registration ID to device ID, where the two differ.
    Registrations = 1,
    /// Request ID to stored outcome, for deduplicating retries.
    Replies = 2,
    /// Sequence number to request ID: the eviction order of `Replies`.
    ReplyOrder = 3,
    /// Stamps, hubs, scopes, routes and other small objects.
    Objects = 4,
    /// Interned label sets.
    LabelSets = 5,
    /// Migrations, their members and member outcomes.
    Migrations = 6,
    /// The change log. Requires feature level 5.
    Changes = 7,
}

impl TableId {
    /// Every table, in the order of its number.
    pub const ALL: [Self; 8] = [
        Self::Devices,
        Self::Registrations,
        Self::Replies,
        Self::ReplyOrder,
        Self::Objects,
        Self::LabelSets,
        Self::Migrations,
        Self::Changes,
    ];

    pub const COUNT: usize = Self::ALL.len();

    pub const fn number(self) -> u8 {
        self as u8
    }

    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    pub(crate) const fn index(self) -> usize {
        self as usize
    }
}

/// The secret key of the page hash. It prevents hash flooding and is fixed for the life of a cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct HashKey(pub [u8; 16]);

impl std::fmt::Debug for HashKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Keep the key out of logs: it would let an attacker choose IDs that share a page.
        f.write_str("HashKey(..)")
    }
}

/// Recomputes a row's hash when its page is split or verified. It must return the hash that was passed to
/// [`WorkingSet::put`].
pub type RowHash = fn(&HashKey, TableId, &[u8]) -> u64;

/// SipHash-1-3 of `bytes` under `key`: the hash that places rows in pages.
pub fn page_hash(key: &HashKey, bytes: &[u8]) -> u64 {
    let mut hasher = siphasher::sip::SipHasher13::new_with_key(&key.0);
    hasher.write(bytes);
    hasher.finish()
}

/// A rejected change. The rows are unmodified.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PageError {
    #[error("key of {bytes} bytes in table {table:?}: at most {KEY_BYTES_MAX} fit; shorten the key")]
    KeyTooLong { table: TableId, bytes: usize },
    #[error("value of {bytes} bytes in table {table:?}: at most {VALUE_BYTES_MAX} fit; store it in parts")]
    ValueTooLong { table: TableId, bytes: usize },
    #[error(
        "page {page} of table {table:?} is full with {rows} rows: too many keys share one hash; hash more \
         of the key"
    )]
    PageFull { table: TableId, page: u32, rows: usize },
    #[error("cannot change the hash key: the tables hold {rows} rows and must be empty")]
    HashKeyInUse { rows: u64 },
}
