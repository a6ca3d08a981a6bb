//! Encodings for the disk and the Raft log: device rows, topology objects, migrations, replies and commands.
//!
//! Every value carries a format version. Decoders accept arbitrary bytes: they never panic, and they allocate
//! at most a small multiple of the input size.
//!
//! Device rows, bulk commands and migration members have compact custom layouts, because there are millions
//! of them. Everything else is a format byte followed by a protobuf message. `disk_*` functions build those
//! messages, and `core_*` functions convert them back.

mod command;
mod members;
mod memo;
mod migration;
mod migration_command;
mod object;
mod reply;
mod row;
mod topology_edit;
mod traffic;

use std::fmt;

pub use command::{ACTOR_BYTES_MAX, REASON_BYTES_MAX, decode_proposal, encode_proposal};
pub use members::{CHUNK_PIECE_BYTES_MAX, CHUNK_PIECES_MAX, chunk_pieces, decode_chunk, encode_chunk};
pub use memo::{decode_memo, encode_memo};
pub use migration::{
    decode_member_outcome, decode_migration_head, decode_migration_spec, decode_pair_counts,
    decode_phase_change, decode_twin_mark, decode_wave_state, encode_member_outcome, encode_migration_head,
    encode_migration_spec, encode_pair_counts, encode_phase_change, encode_twin_mark, encode_wave_state,
};
pub use object::{
    decode_hub, decode_label_set, decode_route, decode_scope, decode_stamp, encode_hub, encode_label_set,
    encode_route, encode_scope, encode_stamp,
};
pub use reply::{REPLY_BYTES_MAX, decode_reply, disk_outcome, encode_reply};
pub use row::{MAPPING_BYTES_MAX, decode_mapping, encode_mapping};

/// An encoding or decoding error. `type_name` describes the value, such as "device row".
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("{type_name}: unexpected end of data")]
    Truncated { type_name: &'static str },
    #[error("{type_name}: {extra} trailing bytes")]
    Trailing { type_name: &'static str, extra: usize },
    /// The value was probably written by a newer version of Berth.
    #[error("{type_name}: format or kind {found} is not known to this build; upgrade this node")]
    Unknown { type_name: &'static str, found: u64 },
    #[error("{type_name}: {problem}")]
    Invalid { type_name: &'static str, problem: String },
}

impl CodecError {
    pub(crate) fn invalid(type_name: &'static str, problem: impl fmt::Display) -> Self {
        Self::Invalid { type_name, problem: problem.to_string() }
    }

    /// Returns true if a newer version might be able to decode the value.
    pub fn is_unknown(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }
}

/// A cursor over a byte slice. Integers are little-endian.
pub(crate) struct ByteReader<'a> {
    type_name: &'static str,
    rest: &'a [u8],
}

impl<'a> ByteReader<'a> {
    pub(crate) fn new(type_name: &'static str, bytes: &'a [u8]) -> Self {
        Self { type_name, rest: bytes }
    }

    pub(crate) fn rest(&self) -> &'a [u8] {
        self.rest
    }

    pub(crate) fn take(&mut self, count: usize) -> Result<&'a [u8], CodecError> {
        let (taken, rest) =
            self.rest.split_at_checked(count).ok_or(CodecError::Truncated { type_name: self.type_name })?;
        self.rest = rest;
        Ok(taken)
    }

    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], CodecError> {
        let (taken, rest) =
            self.rest.split_first_chunk::<N>().ok_or(CodecError::Truncated { type_name: self.type_name })?;
        self.rest = rest;
        Ok(*taken)
    }

    pub(crate) fn u8(&mut self) -> Result<u8, CodecError> {
        self.array::<1>().map(|[byte]| byte)
    }

    pub(crate) fn u16(&mut self) -> Result<u16, CodecError> {
        self.array().map(u16::from_le_bytes)
    }

    pub(crate) fn u32(&mut self) -> Result<u32, CodecError> {
        self.array().map(u32::from_le_bytes)
    }

    pub(crate) fn u24(&mut self) -> Result<u32, CodecError> {
        self.array().map(|[a, b, c]| u32::from_le_bytes([a, b, c, 0]))
    }

    pub(crate) fn u48(&mut self) -> Result<u64, CodecError> {
        self.array().map(|[a, b, c, d, e, f]| u64::from_le_bytes([a, b, c, d, e, f, 0, 0]))
    }

    /// Reads a LEB128 integer. Rejects encodings that are longer than necessary.
    pub(crate) fn varint(&mut self) -> Result<u64, CodecError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if shift == 63 && bits > 1 {
                return Err(CodecError::invalid(self.type_name, "varint exceeds 64 bits"));
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                if byte == 0 && shift > 0 {
                    return Err(CodecError::invalid(self.type_name, "varint is not in its shortest form"));
                }
                return Ok(value);
            }
        }
        Err(CodecError::invalid(self.type_name, "varint exceeds 64 bits"))
    }

    /// Reads an element count. It must not exceed `max` or the remaining bytes, which bounds allocations.
    pub(crate) fn count(&mut self, max: usize) -> Result<usize, CodecError> {
        let count = self.varint()?;
        match usize::try_from(count) {
            Ok(count) if count > max => Err(CodecError::invalid(
                self.type_name,
                format_args!("a count of {count}; at most {max} are allowed"),
            )),
            Ok(count) if count <= self.rest.len() => Ok(count),
            _ => Err(CodecError::Truncated { type_name: self.type_name }),
        }
    }

    /// Reads a string with a one-byte length prefix.
    pub(crate) fn short_text(&mut self) -> Result<&'a str, CodecError> {
        let length = self.u8()?;
        let bytes = self.take(usize::from(length))?;
        std::str::from_utf8(bytes).map_err(|_| CodecError::invalid(self.type_name, "string is not UTF-8"))
    }

    /// Fails if any bytes remain.
    pub(crate) fn end(&self) -> Result<(), CodecError> {
        match self.rest.len() {
            0 => Ok(()),
            extra => Err(CodecError::Trailing { type_name: self.type_name, extra }),
        }
    }
}

/// Appends a LEB128 integer.
pub(crate) fn put_varint(out: &mut Vec<u8>, mut value: u64) {
    loop {
        let low = u8::try_from(value & 0x7f).unwrap_or_default();
        value >>= 7;
        if value == 0 {
            out.push(low);
            return;
        }
        out.push(low | 0x80);
    }
}

/// Appends a string with a one-byte length prefix.
pub(crate) fn put_short_text(
    out: &mut Vec<u8>,
    type_name: &'static str,
    text: &str,
) -> Result<(), CodecError> {
    let length = u8::try_from(text.len()).map_err(|_| {
        CodecError::invalid(
            type_name,
            format_args!("string is {} bytes long; at most 255 are allowed", text.len()),
        )
    })?;
    out.push(length);
    out.extend_from_slice(text.as_bytes());
    Ok(())
}

/// Converts a parse error to a [`CodecError`].
pub(crate) fn or_invalid<T, E: fmt::Display>(
    type_name: &'static str,
    parsed: Result<T, E>,
) -> Result<T, CodecError> {
    parsed.map_err(|error| CodecError::invalid(type_name, error))
}
