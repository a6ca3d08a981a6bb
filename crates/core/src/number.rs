//! Numeric newtypes: revisions, epochs, timestamps and object numbers.

use std::fmt;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident($inner:ty)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
        pub struct $name(pub $inner);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number! {
    /// Sequence number of an accepted command. Starts at 1, has no gaps and fits in 48 bits. The empty
    /// directory is at 0.
    Revision(u64)
}
number! {
    /// Version of one mapping. Starts at the revision that created it and grows by 1 with each change of hub
    /// or status.
    Epoch(u64)
}
number! {
    /// Milliseconds since the Unix epoch. The leader writes it to the log, so applying an entry never reads a
    /// clock.
    Timestamp(u64)
}
number! {
    /// Internal number of a stamp; never reused.
    StampNo(u32)
}
number! {
    /// Internal number of a hub; never reused; fits 24 bits.
    HubNo(u32)
}
number! {
    /// Internal number of a scope; never reused.
    ScopeNo(u16)
}
number! {
    /// Number of a migration, from 1; never reused.
    MigrationNo(u32)
}
number! {
    /// Position of a wave in its migration, from 0.
    WaveNo(u16)
}
number! {
    /// Position of a chunk of members in its migration, from 0.
    ChunkNo(u32)
}

impl Revision {
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl Epoch {
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }
}

impl Timestamp {
    /// Returns whole seconds since the Unix epoch, as stored in rows. Saturates in 2106.
    pub fn seconds(self) -> u32 {
        u32::try_from(self.0 / 1_000).unwrap_or(u32::MAX)
    }

    pub fn from_seconds(seconds: u32) -> Self {
        Self(u64::from(seconds) * 1_000)
    }
}
