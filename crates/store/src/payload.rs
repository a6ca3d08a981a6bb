//! The payload of a normal Raft log entry. The leader encodes it once as a *frame*, and all replicas store it
//! unchanged.
//!
//! A frame starts with `format u8 | kind u8 | timestamp u64`. Numbers are little-endian. Decoding never
//! panics, and it checks counts and lengths before it allocates.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use uuid::Uuid;

pub const FRAME_FORMAT: u8 = 1;
/// Maximum commands per frame. It keeps the time to apply an entry within a few milliseconds.
pub const FRAME_COMMANDS_MAX: usize = 1_000;
/// Maximum total size of the commands in a multi-command frame. It leaves space for a second entry in a peer
/// message.
pub const FRAME_BYTES_MAX: usize = 2 * 1024 * 1024;
/// Maximum size of one command. With its frame and envelope, it must fit in a 4 MiB peer message.
pub const COMMAND_BYTES_MAX: usize = 3 * 1024 * 1024;
/// Maximum accepted frame size: the largest command plus framing.
pub const PAYLOAD_BYTES_MAX: usize = COMMAND_BYTES_MAX + 4 * 1024;
/// Maximum length of a node name or address. Host names have at most 253 bytes.
const TEXT_BYTES_MAX: usize = 1_024;

const KIND_COMMANDS: u8 = 1;
const KIND_GENESIS: u8 = 2;
const KIND_ADMIT: u8 = 3;
const KIND_RAISE_LEVEL: u8 = 4;
const KIND_RELEASE_HOLD: u8 = 5;
const KIND_RESET_CLOCK: u8 = 6;
const KIND_TRIM_HISTORY: u8 = 7;

/// An encoded frame. Cheap to clone.
///
/// It never borrows from a larger buffer. Entries stay in the log cache for a long time, and a slice would
/// keep the whole receive buffer alive.
#[derive(Clone, PartialEq, Eq)]
pub struct Payload(Arc<[u8]>);

/// A decoded [`Payload`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame<'a> {
    /// Encoded commands, in the order to apply them.
    Commands {
        /// The leader's clock in Unix milliseconds. A lower value does not set the log's clock back.
        stamp_ms: u64,
        commands: Vec<&'a [u8]>,
    },
    Genesis(Genesis),
    Admit(Admit),
    RaiseLevel(RaiseLevel),
    /// Ends the Azure hold, unless it is permanent. Requires feature level 3.
    ReleaseHold {
        stamp_ms: u64,
    },
    /// Sets the log's clock back to `stamp_ms`. Requires feature level 3.
    ResetClock {
        stamp_ms: u64,
    },
    /// Deletes up to 4 MiB of the oldest changes, while the change log exceeds `bytes_max`. Requires feature level 5.
    TrimHistory {
        stamp_ms: u64,
        bytes_max: u64,
    },
}

/// Initializes a cluster. This is the first normal entry in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Genesis {
    /// The founding node's clock, in Unix milliseconds.
    pub stamp_ms: u64,
    pub cluster_id: Uuid,
    /// The key of the hash that distributes rows over pages.
    pub hash_key: [u8; 16],
}

/// Binds a node ID to one data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Admit {
    /// The leader's clock, in Unix milliseconds.
    pub stamp_ms: u64,
    /// `None` assigns a new ID: the log index of this entry.
    pub node_id: Option<u64>,
    /// The random identity of the node's data directory.
    pub incarnation: Uuid,
    pub name: String,
    pub peer_addr: String,
    pub client_addr: String,
}

/// Raises the cluster's feature level to one that all nodes support.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RaiseLevel {
    /// The leader's clock, in Unix milliseconds.
    pub stamp_ms: u64,
    /// A level below the current one has no effect.
    pub feature_level: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PayloadError {
    #[error("the entry frame of {len} bytes ends inside its {part}")]
    Short { len: usize, part: &'static str },
    #[error("the entry frame has {extra} trailing bytes")]
    Trailing { extra: usize },
    #[error("entry frame format {format} is unknown (this build supports {FRAME_FORMAT}); upgrade this node")]
    UnknownFormat { format: u8 },
    #[error("entry kind {kind} is not known to this build; upgrade this node")]
    UnknownKind { kind: u8 },
    #[error("{field} is {value}, more than the {max} that an entry frame may hold")]
    TooLarge { field: &'static str, value: usize, max: usize },
    #[error("the {part} of an admit frame is not UTF-8")]
    Text { part: &'static str },
}

impl Payload {
    /// Encodes a batch of commands. Fails if it exceeds [`FRAME_COMMANDS_MAX`], [`FRAME_BYTES_MAX`] for
    /// several commands, or [`COMMAND_BYTES_MAX`] for one.
    pub fn commands(stamp_ms: u64, commands: &[Bytes]) -> Result<Self, PayloadError> {
        check_limit("the number of commands", commands.len(), FRAME_COMMANDS_MAX)?;
        let total: usize = commands.iter().map(Bytes::len).sum();
        if commands.len() > 1 {
            check_limit("the total size of the commands", total, FRAME_BYTES_MAX)?;
        } else {
            check_limit("the size of the command", total, COMMAND_BYTES_MAX)?;
        }
        let mut out = Vec::with_capacity(14 + 4 * commands.len() + total);
        out.extend_from_slice(&[FRAME_FORMAT, KIND_COMMANDS]);
        out.extend_from_slice(&stamp_ms.to_le_bytes());
        // The bounds above are far below 2^32.
        out.extend_from_slice(&(commands.len() as u32).to_le_bytes());
        for command in commands {
            out.extend_from_slice(&(command.len() as u32).to_le_bytes());
            out.extend_from_slice(command);
        }
        Ok(Self(out.into()))
    }

    #[must_use]
    pub fn genesis(genesis: &Genesis) -> Self {
        let mut out = Vec::with_capacity(42);
        out.extend_from_slice(&[FRAME_FORMAT, KIND_GENESIS]);
        out.extend_from_slice(&genesis.stamp_ms.to_le_bytes());
        out.extend_from_slice(genesis.cluster_id.as_bytes());
        out.extend_from_slice(&genesis.hash_key);
        Self(out.into())
    }

    /// Fails if the name or an address exceeds 1,024 bytes.
    pub fn admit(admit: &Admit) -> Result<Self, PayloadError> {
        let mut out = Vec::with_capacity(128);
        out.extend_from_slice(&[FRAME_FORMAT, KIND_ADMIT]);
        out.extend_from_slice(&admit.stamp_ms.to_le_bytes());
        // A founding node can have ID 0, so presence needs its own byte. A joining node cannot, because index
        // 0 holds the first membership.
        out.push(u8::from(admit.node_id.is_some()));
        out.extend_from_slice(&admit.node_id.unwrap_or_default().to_le_bytes());
        out.extend_from_slice(admit.incarnation.as_bytes());
        for text in [&admit.name, &admit.peer_addr, &admit.client_addr] {
            check_limit("the length of a name or address", text.len(), TEXT_BYTES_MAX)?;
            out.extend_from_slice(&(text.len() as u16).to_le_bytes());
            out.extend_from_slice(text.as_bytes());
        }
        Ok(Self(out.into()))
    }

    #[must_use]
    pub fn raise_level(raise: &RaiseLevel) -> Self {
        let mut out = Vec::with_capacity(14);
        out.extend_from_slice(&[FRAME_FORMAT, KIND_RAISE_LEVEL]);
        out.extend_from_slice(&raise.stamp_ms.to_le_bytes());
        out.extend_from_slice(&raise.feature_level.to_le_bytes());
        Self(out.into())
    }

    #[must_use]
    pub fn release_hold(stamp_ms: u64) -> Self {
        Self::header_only(KIND_RELEASE_HOLD, stamp_ms)
    }

    #[must_use]
    pub fn reset_clock(stamp_ms: u64) -> Self {
        Self::header_only(KIND_RESET_CLOCK, stamp_ms)
    }

    #[must_use]
    pub fn trim_history(stamp_ms: u64, bytes_max: u64) -> Self {
        let header = Self::header_only(KIND_TRIM_HISTORY, stamp_ms);
        Self(header.0.iter().copied().chain(bytes_max.to_le_bytes()).collect())
    }

    fn header_only(kind: u8, stamp_ms: u64) -> Self {
        Self([FRAME_FORMAT, kind].into_iter().chain(stamp_ms.to_le_bytes()).collect())
    }

    pub(crate) fn is_clock_reset(&self) -> bool {
        self.0.get(1) == Some(&KIND_RESET_CLOCK)
    }

    /// Copies up to [`PAYLOAD_BYTES_MAX`] bytes from a peer or from disk, and rejects longer input.
    ///
    /// The bytes are not decoded, because a follower stores whatever the leader wrote. [`Self::frame`]
    /// decodes them on apply.
    pub fn from_slice(bytes: &[u8]) -> Result<Self, PayloadError> {
        check_limit("the entry payload", bytes.len(), PAYLOAD_BYTES_MAX)?;
        Ok(Self(bytes.into()))
    }

    #[must_use]
    pub fn as_slice(&self) -> &[u8] {
        &self.0
    }

    /// Returns the bytes without copying them.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        Bytes::from_owner(PayloadOwner(Arc::clone(&self.0)))
    }

    /// Decodes the frame. An unknown format or kind comes from a newer build, and the node must stop before
    /// applying it.
    pub fn frame(&self) -> Result<Frame<'_>, PayloadError> {
        decode(&self.0)
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Payload {
    /// Shows only the kind and size, because device IDs must not appear in logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.0.get(1) {
            Some(&KIND_COMMANDS) => "commands",
            Some(&KIND_GENESIS) => "genesis",
            Some(&KIND_ADMIT) => "admit",
            Some(&KIND_RAISE_LEVEL) => "rise",
            Some(&KIND_RELEASE_HOLD) => "release-hold",
            Some(&KIND_RESET_CLOCK) => "reset-clock",
            Some(&KIND_TRIM_HISTORY) => "trim-history",
            _ => "unknown",
        };
        write!(f, "{kind}({} bytes)", self.0.len())
    }
}

struct PayloadOwner(Arc<[u8]>);

impl AsRef<[u8]> for PayloadOwner {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

fn check_limit(field: &'static str, value: usize, max: usize) -> Result<(), PayloadError> {
    if value > max { Err(PayloadError::TooLarge { field, value, max }) } else { Ok(()) }
}

fn decode(bytes: &[u8]) -> Result<Frame<'_>, PayloadError> {
    let mut cursor = FrameCursor { bytes, offset: 0 };
    let [format, kind] = cursor.array("header")?;
    if format != FRAME_FORMAT {
        return Err(PayloadError::UnknownFormat { format });
    }
    let stamp_ms = u64::from_le_bytes(cursor.array("timestamp")?);
    let frame = match kind {
        KIND_COMMANDS => {
            let count = u32::from_le_bytes(cursor.array("command count")?) as usize;
            check_limit("the number of commands", count, FRAME_COMMANDS_MAX)?;
            let mut commands = Vec::with_capacity(count);
            for _ in 0..count {
                let len = u32::from_le_bytes(cursor.array("command length")?) as usize;
                commands.push(cursor.take(len, "command")?);
            }
            Frame::Commands { stamp_ms, commands }
        }
        KIND_GENESIS => Frame::Genesis(Genesis {
            stamp_ms,
            cluster_id: Uuid::from_bytes(cursor.array("cluster ID")?),
            hash_key: cursor.array("hash key")?,
        }),
        KIND_ADMIT => {
            let [has_id] = cursor.array("node ID")?;
            let id = u64::from_le_bytes(cursor.array("node ID")?);
            Frame::Admit(Admit {
                stamp_ms,
                node_id: (has_id != 0).then_some(id),
                incarnation: Uuid::from_bytes(cursor.array("incarnation")?),
                name: cursor.text("name")?,
                peer_addr: cursor.text("peer address")?,
                client_addr: cursor.text("client address")?,
            })
        }
        KIND_RAISE_LEVEL => Frame::RaiseLevel(RaiseLevel {
            stamp_ms,
            feature_level: u32::from_le_bytes(cursor.array("feature level")?),
        }),
        KIND_RELEASE_HOLD => Frame::ReleaseHold { stamp_ms },
        KIND_RESET_CLOCK => Frame::ResetClock { stamp_ms },
        KIND_TRIM_HISTORY => {
            Frame::TrimHistory { stamp_ms, bytes_max: u64::from_le_bytes(cursor.array("size limit")?) }
        }
        kind => return Err(PayloadError::UnknownKind { kind }),
    };
    match bytes.len() - cursor.offset {
        0 => Ok(frame),
        extra => Err(PayloadError::Trailing { extra }),
    }
}

struct FrameCursor<'a> {
    bytes: &'a [u8],
    offset: usize,
}

impl<'a> FrameCursor<'a> {
    fn take(&mut self, len: usize, part: &'static str) -> Result<&'a [u8], PayloadError> {
        let short = PayloadError::Short { len: self.bytes.len(), part };
        let end = self.offset.checked_add(len).ok_or_else(|| short.clone())?;
        let taken = self.bytes.get(self.offset..end).ok_or(short)?;
        self.offset = end;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self, part: &'static str) -> Result<[u8; N], PayloadError> {
        let mut out = [0; N];
        out.copy_from_slice(self.take(N, part)?);
        Ok(out)
    }

    fn text(&mut self, part: &'static str) -> Result<String, PayloadError> {
        let len = u16::from_le_bytes(self.array(part)?) as usize;
        check_limit("the length of a name or address", len, TEXT_BYTES_MAX)?;
        let bytes = self.take(len, part)?;
        std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| PayloadError::Text { part })
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn commands_round_trip(stamp_ms: u64, commands in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..200), 0..40)) {
            let bytes: Vec<Bytes> = commands.iter().cloned().map(Bytes::from).collect();
            let payload = Payload::commands(stamp_ms, &bytes).unwrap();
            let Frame::Commands { stamp_ms: stamp, commands: decoded } = payload.frame().unwrap() else { panic!("kind") };
            prop_assert_eq!(stamp, stamp_ms);
            prop_assert_eq!(decoded, commands.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..300), kind in 0u8..9) {
            let _ = Payload::from_slice(&bytes).unwrap().frame();
            if bytes.len() > 1 {
                bytes[0] = FRAME_FORMAT;
                bytes[1] = kind;
            }
            let _ = Payload::from_slice(&bytes).unwrap().frame();
        }

        #[test]
        fn truncated_frame_is_rejected(cut in 0usize..100) {
            let payload = Payload::commands(7, &[Bytes::from_static(b"one"), Bytes::from_static(b"two")]).unwrap();
            let cut = cut % payload.as_slice().len();
            prop_assert!(Payload::from_slice(&payload.as_slice()[..cut]).unwrap().frame().is_err());
        }
    }

    #[test]
    fn level_3_frames_keep_their_encoding() {
        for (kind, payload, frame) in [
            (5, Payload::release_hold(258), Frame::ReleaseHold { stamp_ms: 258 }),
            (6, Payload::reset_clock(258), Frame::ResetClock { stamp_ms: 258 }),
        ] {
            assert_eq!(payload.as_slice(), [1, kind, 2, 1, 0, 0, 0, 0, 0, 0]);
            assert_eq!(payload.frame(), Ok(frame));
        }
    }

    #[test]
    fn control_frames_round_trip() {
        let raise = RaiseLevel { stamp_ms: 5, feature_level: 2 };
        assert_eq!(Payload::raise_level(&raise).frame(), Ok(Frame::RaiseLevel(raise)));
        let trim = Payload::trim_history(1, 2);
        assert_eq!(trim.as_slice(), [1, 7, 1, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0, 0, 0, 0]);
        assert_eq!(trim.frame(), Ok(Frame::TrimHistory { stamp_ms: 1, bytes_max: 2 }));
        let genesis = Genesis { stamp_ms: 3, cluster_id: Uuid::from_u128(9), hash_key: [5; 16] };
        assert_eq!(Payload::genesis(&genesis).frame(), Ok(Frame::Genesis(genesis)));
        for node_id in [None, Some(0), Some(u64::MAX)] {
            let admit = Admit {
                stamp_ms: 4,
                node_id,
                incarnation: Uuid::from_u128(1),
                name: "n1".into(),
                peer_addr: "10.0.0.1:7001".into(),
                client_addr: String::new(),
            };
            assert_eq!(Payload::admit(&admit).unwrap().frame(), Ok(Frame::Admit(admit)));
        }
    }

    #[test]
    fn encoding_enforces_limits() {
        let many = vec![Bytes::new(); FRAME_COMMANDS_MAX + 1];
        assert_matches!(Payload::commands(0, &many), Err(PayloadError::TooLarge { .. }));
        let half = Bytes::from(vec![0; FRAME_BYTES_MAX / 2 + 1]);
        assert_matches!(Payload::commands(0, &[half.clone(), half]), Err(PayloadError::TooLarge { .. }));
        let largest = Bytes::from(vec![0; COMMAND_BYTES_MAX]);
        assert!(Payload::commands(0, &[largest]).unwrap().as_slice().len() <= PAYLOAD_BYTES_MAX);
    }
}
