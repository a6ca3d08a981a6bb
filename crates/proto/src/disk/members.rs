//! The encoding of migration members and their waves, used in staging commands and stored chunks.
//!
//! ```text
//! 1 + n      length and device ID: a member
//! 0, varint  the wave of the following members, initially 0
//! ```
//! A stored chunk is split into pieces that each fit in a row:
//! ```text
//! byte       format = 1
//! varint     piece index, from 0
//! 4 bytes    source hub number       } first piece only
//! 4 bytes    target hub number       }
//! 4 bytes    piece count             }
//! 4 bytes    member count            }
//! rest       members; the wave resets to 0 in each piece
//! ```

use berth_core::migration::Chunk;
use berth_core::{BATCH_DEVICES_MAX, DeviceId, HubNo, WaveNo};

use super::{ByteReader, CodecError, or_invalid, put_varint};

pub const CHUNK_PIECE_BYTES_MAX: usize = 4_000;
/// Number of pieces in the worst case: a full chunk with maximum-length IDs and a wave change before each.
pub const CHUNK_PIECES_MAX: usize =
    BATCH_DEVICES_MAX.div_ceil((CHUNK_PIECE_BYTES_MAX - HEADER_BYTES_MAX) / MEMBER_BYTES_MAX);

const TYPE_NAME: &str = "member chunk";
const FORMAT: u8 = 1;
/// The format, the piece index and the four numbers of the first piece.
const HEADER_BYTES_MAX: usize = 1 + 5 + 16;
/// A wave change and a member.
const MEMBER_BYTES_MAX: usize = 1 + 3 + 1 + 128;
/// Marks a wave change. It cannot be mistaken for a length, because IDs are never empty.
const WAVE_MARK: u8 = 0;

/// Encodes members, with a marker wherever the wave changes.
#[derive(Default)]
pub(super) struct MemberWriter {
    wave: WaveNo,
}

impl MemberWriter {
    pub(super) fn put(&mut self, out: &mut Vec<u8>, device: &DeviceId, wave: WaveNo) {
        if wave != self.wave {
            out.push(WAVE_MARK);
            put_varint(out, wave.0.into());
            self.wave = wave;
        }
        let id = device.as_str().as_bytes();
        // A device ID has at most 128 bytes.
        out.push(u8::try_from(id.len()).unwrap_or(u8::MAX));
        out.extend_from_slice(id);
    }
}

#[derive(Default)]
pub(super) struct MemberReader {
    wave: WaveNo,
}

impl MemberReader {
    pub(super) fn take(
        &mut self,
        type_name: &'static str,
        reader: &mut ByteReader<'_>,
    ) -> Result<(DeviceId, WaveNo), CodecError> {
        if reader.rest().first() == Some(&WAVE_MARK) {
            reader.u8()?;
            let wave = WaveNo(or_invalid(type_name, u16::try_from(reader.varint()?))?);
            if wave == self.wave {
                return Err(CodecError::invalid(type_name, format_args!("redundant marker for wave {wave}")));
            }
            self.wave = wave;
        }
        Ok((or_invalid(type_name, DeviceId::parse(reader.short_text()?))?, self.wave))
    }
}

/// Encodes a chunk as ordered pieces of at most [`CHUNK_PIECE_BYTES_MAX`] bytes each.
pub fn encode_chunk(chunk: &Chunk) -> Vec<Vec<u8>> {
    let mut bodies = vec![Vec::new()];
    let mut writer = MemberWriter::default();
    let mut member = Vec::with_capacity(MEMBER_BYTES_MAX);
    for (device, wave) in &chunk.members {
        member.clear();
        writer.put(&mut member, device, *wave);
        match bodies.last_mut() {
            Some(body) if HEADER_BYTES_MAX + body.len() + member.len() <= CHUNK_PIECE_BYTES_MAX => {
                body.extend_from_slice(&member);
            }
            _ => {
                let mut body = Vec::with_capacity(CHUNK_PIECE_BYTES_MAX);
                writer = MemberWriter::default();
                writer.put(&mut body, device, *wave);
                bodies.push(body);
            }
        }
    }
    let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
    let (pieces, members) = (count(bodies.len()), count(chunk.members.len()));
    let add_header = |(index, body): (u64, Vec<u8>)| {
        let mut piece = Vec::with_capacity(HEADER_BYTES_MAX + body.len());
        piece.push(FORMAT);
        put_varint(&mut piece, index);
        if index == 0 {
            for number in [chunk.source.0, chunk.target.0, pieces, members] {
                piece.extend_from_slice(&number.to_le_bytes());
            }
        }
        piece.extend_from_slice(&body);
        piece
    };
    (0..).zip(bodies).map(add_header).collect()
}

/// Reads a chunk's piece count from its first piece.
pub fn chunk_pieces(first: &[u8]) -> Result<usize, CodecError> {
    take_header(&mut ByteReader::new(TYPE_NAME, first)).map(|header| header.pieces)
}

/// Decodes a chunk from its ordered pieces. Consumes only as many as the header declares.
pub fn decode_chunk<P: AsRef<[u8]>>(pieces: impl IntoIterator<Item = P>) -> Result<Chunk, CodecError> {
    let mut pieces = pieces.into_iter();
    let mut next = || pieces.next().ok_or(CodecError::Truncated { type_name: TYPE_NAME });
    let mut members = Vec::new();
    let first = next()?;
    let mut reader = ByteReader::new(TYPE_NAME, first.as_ref());
    let header = take_header(&mut reader)?;
    take_members(&mut reader, header.members, &mut members)?;
    for index in 1..header.pieces {
        let piece = next()?;
        let mut reader = ByteReader::new(TYPE_NAME, piece.as_ref());
        take_piece_prefix(&mut reader, index)?;
        take_members(&mut reader, header.members, &mut members)?;
    }
    if members.len() < header.members {
        return Err(CodecError::Truncated { type_name: TYPE_NAME });
    }
    Ok(Chunk { source: header.source, target: header.target, members })
}

/// The header of a chunk's first piece.
struct ChunkHeader {
    source: HubNo,
    target: HubNo,
    pieces: usize,
    members: usize,
}

fn take_header(reader: &mut ByteReader<'_>) -> Result<ChunkHeader, CodecError> {
    take_piece_prefix(reader, 0)?;
    let (source, target) = (HubNo(reader.u32()?), HubNo(reader.u32()?));
    let pieces = take_count(reader, "pieces", CHUNK_PIECES_MAX)?;
    let members = take_count(reader, "members", BATCH_DEVICES_MAX)?;
    if pieces == 0 {
        return Err(CodecError::invalid(TYPE_NAME, "the piece count is zero"));
    }
    Ok(ChunkHeader { source, target, pieces, members })
}

fn take_piece_prefix(reader: &mut ByteReader<'_>, expected: usize) -> Result<(), CodecError> {
    let format = reader.u8()?;
    if format != FORMAT {
        return Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(format) });
    }
    let found = reader.varint()?;
    if found != expected as u64 {
        return Err(CodecError::invalid(
            TYPE_NAME,
            format_args!("expected piece {expected}, found piece {found}"),
        ));
    }
    Ok(())
}

fn take_count(reader: &mut ByteReader<'_>, noun: &str, max: usize) -> Result<usize, CodecError> {
    let count = reader.u32()?;
    usize::try_from(count).ok().filter(|count| *count <= max).ok_or_else(|| {
        CodecError::invalid(TYPE_NAME, format_args!("{count} {noun}; at most {max} are allowed"))
    })
}

fn take_members(
    reader: &mut ByteReader<'_>,
    max: usize,
    out: &mut Vec<(DeviceId, WaveNo)>,
) -> Result<(), CodecError> {
    let mut members = MemberReader::default();
    while !reader.rest().is_empty() {
        if out.len() >= max {
            return Err(CodecError::invalid(TYPE_NAME, format_args!("more than the declared {max} members")));
        }
        out.push(members.take(TYPE_NAME, reader)?);
    }
    Ok(())
}
