//! Encodes entries, votes and the watermark as log records. Numbers are little-endian.
//!
//! `raft-log` protects each record with a CRC, but it must read the whole record before it can check that. It
//! treats an early end of file as a torn tail and truncates the log. A flipped bit in a length could thus
//! silently drop acknowledged entries. Every record that has a length, or could be mistaken for a longer
//! record, therefore starts with a separately checksummed header. A bad header is always damage, never a torn
//! tail.

use std::io::{self, Read, Write};
use std::sync::Arc;

use codeq::{Decode, Encode};
use openraft::storage::IOFlushed;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::syncs::SyncObserver;
use crate::payload::PAYLOAD_BYTES_MAX;
use crate::raft::codec::{decode_entry, encode_entry};
use crate::raft::{BerthConfig, EntryPayload, LeaderId, LogId, Vote, log_id};

const ENTRY_FORMAT: u8 = 1;
const VOTE_FORMAT: u8 = 1;
const WATERMARK_FORMAT: u8 = 1;

/// `format u8 | kind u8 | body length u32 | crc32c u32`
const ENTRY_HEADER_BYTES: usize = 10;
/// `format u8 | term u64 | node u64 | committed u8 | crc32c u32 | zero padding`
///
/// The padding makes a vote longer than an entry's log ID and header. A vote that is misread as an entry then
/// fails the header check instead of reaching the end of the file.
const VOTE_BYTES: usize = 32;
const VOTE_CHECKED_BYTES: usize = 18;
/// `format u8 | generation u64 | has position u8 | term u64 | index u64 | crc32c u32`
const WATERMARK_BYTES: usize = 30;
const WATERMARK_CHECKED_BYTES: usize = 26;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RecordTypes;

#[derive(Clone, Debug)]
pub(super) struct StoredPayload(pub(super) EntryPayload);

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd)]
pub(super) struct StoredVote(pub(super) Vote);

/// Identifies the last durable checkpoint. It is stored in the log, so it can reveal data loss in the page
/// store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Watermark {
    pub generation: u64,
    /// The last entry that the checkpoint includes.
    pub position: Option<LogId>,
}

/// Receives the result of a flush.
pub(super) enum FlushCallback {
    /// Notifies openraft that an append has finished.
    Append(IOFlushed<BerthConfig>, Instant, Arc<SyncObserver>),
    /// Wakes a caller that waits for the sync.
    Waiter(oneshot::Sender<io::Result<()>>, Arc<SyncObserver>),
}

impl raft_log::Types for RecordTypes {
    type LogId = (u64, u64);
    type LogPayload = StoredPayload;
    type Vote = StoredVote;
    type Callback = FlushCallback;
    type UserData = Watermark;

    fn log_index(id: &Self::LogId) -> u64 {
        id.1
    }

    fn payload_size(payload: &Self::LogPayload) -> u64 {
        match &payload.0 {
            EntryPayload::Normal(payload) => payload.as_slice().len() as u64,
            // An estimate: these entries are small.
            EntryPayload::Blank | EntryPayload::Membership(_) => 256,
        }
    }
}

impl raft_log::Callback for FlushCallback {
    /// Runs on the flush thread, so it only forwards the result.
    fn send(self, result: io::Result<()>) {
        match self {
            Self::Append(callback, started, observer) => {
                observer.count_finish();
                callback.io_completed(result);
                if let Some(observe) = observer.on_append.get() {
                    observe(started.elapsed());
                }
            }
            Self::Waiter(waiter, observer) => {
                observer.count_finish();
                // The caller may have stopped waiting.
                drop(waiter.send(result));
            }
        }
    }
}

impl Encode for StoredPayload {
    fn encode<W: Write>(&self, mut out: W) -> io::Result<usize> {
        let (kind, body) = encode_entry(&self.0);
        if body.len() > PAYLOAD_BYTES_MAX {
            return Err(invalid_data(format!("an entry body of {} bytes cannot be stored", body.len())));
        }
        let mut header = [0; ENTRY_HEADER_BYTES];
        header[0] = ENTRY_FORMAT;
        header[1] = kind;
        header[2..6].copy_from_slice(&(body.len() as u32).to_le_bytes());
        write_crc(&mut header, 6);
        out.write_all(&header)?;
        out.write_all(&body)?;
        Ok(header.len() + body.len())
    }
}

impl Decode for StoredPayload {
    fn decode<R: Read>(mut input: R) -> io::Result<Self> {
        let header: [u8; ENTRY_HEADER_BYTES] = read_checked(&mut input, 6, ENTRY_FORMAT, "entry")?;
        let len = u32::from_le_bytes([header[2], header[3], header[4], header[5]]) as usize;
        if len > PAYLOAD_BYTES_MAX {
            return Err(invalid_data(format!("an entry body of {len} bytes exceeds {PAYLOAD_BYTES_MAX}")));
        }
        let mut body = vec![0; len];
        input.read_exact(&mut body)?;
        decode_entry(header[1], &body).map(Self).map_err(|error| invalid_data(error.to_string()))
    }
}

impl Encode for StoredVote {
    fn encode<W: Write>(&self, mut out: W) -> io::Result<usize> {
        let mut bytes = [0; VOTE_BYTES];
        bytes[0] = VOTE_FORMAT;
        bytes[1..9].copy_from_slice(&self.0.leader_id.term.to_le_bytes());
        bytes[9..17].copy_from_slice(&self.0.leader_id.voted_for.to_le_bytes());
        bytes[17] = u8::from(self.0.committed);
        write_crc(&mut bytes, VOTE_CHECKED_BYTES);
        out.write_all(&bytes)?;
        Ok(bytes.len())
    }
}

impl Decode for StoredVote {
    fn decode<R: Read>(mut input: R) -> io::Result<Self> {
        let bytes: [u8; VOTE_BYTES] = read_checked(&mut input, VOTE_CHECKED_BYTES, VOTE_FORMAT, "vote")?;
        let leader_id = LeaderId { term: u64_at(&bytes, 1), voted_for: u64_at(&bytes, 9) };
        Ok(Self(Vote { leader_id, committed: bytes[17] != 0 }))
    }
}

impl Encode for Watermark {
    fn encode<W: Write>(&self, mut out: W) -> io::Result<usize> {
        let mut bytes = [0; WATERMARK_BYTES];
        bytes[0] = WATERMARK_FORMAT;
        bytes[1..9].copy_from_slice(&self.generation.to_le_bytes());
        if let Some(position) = self.position {
            bytes[9] = 1;
            bytes[10..18].copy_from_slice(&position.committed_leader_id().term.to_le_bytes());
            bytes[18..26].copy_from_slice(&position.index().to_le_bytes());
        }
        write_crc(&mut bytes, WATERMARK_CHECKED_BYTES);
        out.write_all(&bytes)?;
        Ok(bytes.len())
    }
}

impl Decode for Watermark {
    fn decode<R: Read>(mut input: R) -> io::Result<Self> {
        let bytes: [u8; WATERMARK_BYTES] =
            read_checked(&mut input, WATERMARK_CHECKED_BYTES, WATERMARK_FORMAT, "watermark")?;
        let position = (bytes[9] != 0).then(|| log_id(u64_at(&bytes, 10), u64_at(&bytes, 18)));
        Ok(Self { generation: u64_at(&bytes, 1), position })
    }
}

/// Writes the CRC of the first `checked` bytes directly after them.
fn write_crc(bytes: &mut [u8], checked: usize) {
    let crc = crc32c::crc32c(&bytes[..checked]);
    bytes[checked..checked + 4].copy_from_slice(&crc.to_le_bytes());
}

/// Reads `N` bytes. Verifies the CRC that follows the first `checked` bytes, then the leading format byte.
fn read_checked<const N: usize>(
    input: &mut impl Read,
    checked: usize,
    format: u8,
    record: &str,
) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    let mut crc = [0; 4];
    crc.copy_from_slice(&bytes[checked..checked + 4]);
    if u32::from_le_bytes(crc) != crc32c::crc32c(&bytes[..checked]) {
        return Err(invalid_data(format!("checksum mismatch in {record} record header")));
    }
    if bytes[0] != format {
        // The CRC matched, so another version wrote this format byte.
        let message =
            format!("{record} record format {} is unknown (this build supports {format})", bytes[0]);
        return Err(io::Error::new(io::ErrorKind::Unsupported, message));
    }
    Ok(bytes)
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    let mut number = [0; 8];
    number.copy_from_slice(&bytes[offset..offset + 8]);
    u64::from_le_bytes(number)
}

fn invalid_data(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}
