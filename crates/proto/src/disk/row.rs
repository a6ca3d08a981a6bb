//! The stored form of a device's mapping.
//!
//! ```text
//! byte 0     bits 0-2 status, bits 3-4 origin, bits 5-6 registration (0 none, 1 same as device, 2 explicit),
//!            bit 7 set: a migration follows
//! byte 1     bits 0-2 evidence source, bit 3 set: labels and scope follow, bits 4-7 format: 0, or 1 with a mark
//! 3 bytes    hub number, ff ff ff = no hub
//! 6 bytes    revision
//! 6 bytes    epoch
//! 4 bytes    evidence time, seconds since the Unix epoch
//! 2 bytes    label set       } only with bit 3 of byte 1
//! 2 bytes    scope + 1, or 0 }
//! 1 + n      length and registration ID, only if explicit
//! 4 bytes    migration                                                   } only with bit 7 of byte 0
//! 2 bytes    wave                                                        }
//! 3 bytes    source hub number                                           }
//! 3 bytes    target hub number                                           }
//! 2 bytes    flips seen                                                  }
//! byte       bit 0 instructed, bit 1 settled,                            }
//!            bits 2-3 origin at the source, bit 4 came online,           }
//!            bit 5 retired                                               }
//! 3 bytes    the mark's hub number, ff ff ff = unknown      } only in format 1, from feature level 11
//! 6 bytes    its time, milliseconds since the Unix epoch    }
//! byte       1 if it is dismissed                           }
//! ```
//! Integers are little-endian. The most common update, a change of hub, overwrites bytes in place. Each
//! mapping has exactly one encoding, so equal mappings have equal digests.

use berth_core::doubt::Mark;
use berth_core::migration::Member;
use berth_core::{
    Epoch, Evidence, EvidenceSource, HubNo, LabelSetNo, Mapping, MigrationNo, Origin, Registration,
    RegistrationId, Revision, ScopeNo, Status, Timestamp, WaveNo,
};

use super::{ByteReader, CodecError, put_short_text};

/// Maximum size of an encoded mapping: all fixed fields, a 128-byte registration ID, a migration and a mark.
pub const MAPPING_BYTES_MAX: usize = 25 + 1 + 128 + 15 + 10;

const TYPE_NAME: &str = "device row";
const NO_HUB: u32 = 0x00ff_ffff;
const U48_MAX: u64 = (1 << 48) - 1;
const EXTENDED: u8 = 1 << 3;
const HAS_MARK: u8 = 1 << 4;
const HAS_MEMBER: u8 = 1 << 7;
const INSTRUCTED: u8 = 1;
const SETTLED: u8 = 1 << 1;
const SOURCE_ORIGIN_SHIFT: u8 = 2;
const CAME_ONLINE: u8 = 1 << 4;
const RETIRED: u8 = 1 << 5;

/// Appends an encoded mapping to `out`.
///
/// Fails if a value does not fit its field. A hub number has 24 bits, and an epoch or revision has 48. A
/// scope number must be below 65,535, and the evidence time must be in whole seconds.
pub fn encode_mapping(mapping: &Mapping, out: &mut Vec<u8>) -> Result<(), CodecError> {
    let registration = match &mapping.registration {
        Registration::None => 0u8,
        Registration::SameAsDevice => 1,
        Registration::Explicit(_) => 2,
    };
    let extended = mapping.labels != LabelSetNo::EMPTY || mapping.scope.is_some();
    let hub = match mapping.hub {
        None => NO_HUB,
        Some(no) => fit24(no)?,
    };
    let seconds = mapping.evidence.at.seconds();
    if Timestamp::from_seconds(seconds) != mapping.evidence.at {
        let at = mapping.evidence.at;
        return Err(CodecError::invalid(
            TYPE_NAME,
            format_args!("evidence time {at} ms is not whole seconds before 2106"),
        ));
    }
    let member_flag = if mapping.member.is_some() { HAS_MEMBER } else { 0 };
    out.push(mapping.status as u8 | (mapping.origin as u8) << 3 | registration << 5 | member_flag);
    let format = if mapping.mark.is_some() { HAS_MARK } else { 0 };
    out.push(mapping.evidence.source as u8 | if extended { EXTENDED } else { 0 } | format);
    out.extend_from_slice(&hub.to_le_bytes()[..3]);
    out.extend_from_slice(&fit48("revision", mapping.revision.0)?);
    out.extend_from_slice(&fit48("epoch", mapping.epoch.0)?);
    out.extend_from_slice(&seconds.to_le_bytes());
    if extended {
        let scope = match mapping.scope {
            None => 0,
            Some(ScopeNo(no)) => no.checked_add(1).ok_or_else(|| {
                CodecError::invalid(TYPE_NAME, format_args!("scope number {no} is out of range"))
            })?,
        };
        out.extend_from_slice(&mapping.labels.0.to_le_bytes());
        out.extend_from_slice(&scope.to_le_bytes());
    }
    if let Registration::Explicit(id) = &mapping.registration {
        put_short_text(out, TYPE_NAME, id.as_str())?;
    }
    if let Some(member) = &mapping.member {
        put_member(out, member)?;
    }
    mapping.mark.map_or(Ok(()), |mark| put_mark(out, mark))
}

pub(super) fn put_mark(out: &mut Vec<u8>, mark: Mark) -> Result<(), CodecError> {
    out.extend_from_slice(&mark.hub.map_or(Ok(NO_HUB), fit24)?.to_le_bytes()[..3]);
    out.extend_from_slice(&fit48("the mark's time", mark.since.0)?);
    out.push(mark.is_dismissed.into());
    Ok(())
}

#[cold]
pub(super) fn take_mark(reader: &mut ByteReader<'_>) -> Result<Mark, CodecError> {
    let hub = reader.u24()?;
    let since = Timestamp(reader.u48()?);
    let is_dismissed = match reader.u8()? {
        flag @ 0..=1 => flag == 1,
        flags => return Err(unknown(flags)),
    };
    Ok(Mark { hub: (hub != NO_HUB).then_some(HubNo(hub)), since, is_dismissed })
}

fn put_member(out: &mut Vec<u8>, member: &Member) -> Result<(), CodecError> {
    out.extend_from_slice(&member.migration.0.to_le_bytes());
    out.extend_from_slice(&member.wave.0.to_le_bytes());
    out.extend_from_slice(&fit24(member.source)?.to_le_bytes()[..3]);
    out.extend_from_slice(&fit24(member.target)?.to_le_bytes()[..3]);
    out.extend_from_slice(&member.flips_seen.to_le_bytes());
    let instructed = if member.is_instructed { INSTRUCTED } else { 0 };
    let settled = if member.is_settled { SETTLED } else { 0 };
    let online = if member.came_online { CAME_ONLINE } else { 0 };
    let retired = if member.is_retired { RETIRED } else { 0 };
    out.push(instructed | settled | online | retired | (member.source_origin as u8) << SOURCE_ORIGIN_SHIFT);
    Ok(())
}

/// Decodes exactly one mapping. Trailing bytes are an error.
#[inline(always)]
pub fn decode_mapping(bytes: &[u8]) -> Result<Mapping, CodecError> {
    let mut reader = ByteReader::new(TYPE_NAME, bytes);
    let [flags, source] = reader.array()?;
    if source >> 4 > 1 {
        return Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(source >> 4) });
    }
    let hub = reader.u24()?;
    let revision = Revision(reader.u48()?);
    let epoch = Epoch(reader.u48()?);
    let seconds = reader.u32()?;
    let (labels, scope) = if source & EXTENDED == 0 {
        (LabelSetNo::EMPTY, None)
    } else {
        let pair = (LabelSetNo(reader.u16()?), reader.u16()?.checked_sub(1).map(ScopeNo));
        if pair == (LabelSetNo::EMPTY, None) {
            return Err(CodecError::invalid(
                TYPE_NAME,
                "the extension flag is set, but there are no labels and no scope",
            ));
        }
        pair
    };
    let registration = match flags >> 5 & 3 {
        0 => Registration::None,
        1 => Registration::SameAsDevice,
        2 => {
            Registration::Explicit(super::or_invalid(TYPE_NAME, RegistrationId::parse(reader.short_text()?))?)
        }
        found => return Err(CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(found) }),
    };
    let member = match flags & HAS_MEMBER {
        0 => None,
        _ => Some(take_member(&mut reader)?),
    };
    let mark = match source & HAS_MARK {
        0 => None,
        _ => Some(take_mark(&mut reader)?),
    };
    reader.end()?;
    Ok(Mapping {
        hub: (hub != NO_HUB).then_some(HubNo(hub)),
        status: Status::from_byte(flags & 7).ok_or_else(|| unknown(flags & 7))?,
        epoch,
        revision,
        origin: Origin::from_byte(flags >> 3 & 3).ok_or_else(|| unknown(flags >> 3 & 3))?,
        evidence: Evidence {
            source: EvidenceSource::from_byte(source & 7).ok_or_else(|| unknown(source & 7))?,
            at: Timestamp::from_seconds(seconds),
        },
        scope,
        registration,
        labels,
        member,
        mark,
    })
}

fn take_member(reader: &mut ByteReader<'_>) -> Result<Member, CodecError> {
    let migration = MigrationNo(reader.u32()?);
    let wave = WaveNo(reader.u16()?);
    let (source, target) = (HubNo(reader.u24()?), HubNo(reader.u24()?));
    if source.0 == NO_HUB || target.0 == NO_HUB {
        return Err(CodecError::invalid(TYPE_NAME, "migration member has no source or target hub"));
    }
    let flips_seen = reader.u16()?;
    let flags = reader.u8()?;
    let came_online = flags & CAME_ONLINE != 0;
    // Unknown high bits make the origin invalid, so flags from a newer version are rejected.
    let source_origin = Origin::from_byte((flags & !(CAME_ONLINE | RETIRED)) >> SOURCE_ORIGIN_SHIFT)
        .ok_or_else(|| unknown(flags))?;
    let (is_instructed, is_settled) = (flags & INSTRUCTED != 0, flags & SETTLED != 0);
    Ok(Member {
        migration,
        wave,
        source,
        target,
        flips_seen,
        is_instructed,
        is_settled,
        came_online,
        is_retired: flags & RETIRED != 0,
        source_origin,
    })
}

fn unknown(found: u8) -> CodecError {
    CodecError::Unknown { type_name: TYPE_NAME, found: u64::from(found) }
}

fn fit24(hub: HubNo) -> Result<u32, CodecError> {
    if hub.0 < NO_HUB {
        return Ok(hub.0);
    }
    Err(CodecError::invalid(TYPE_NAME, format_args!("hub number {hub} needs more than 24 bits")))
}

fn fit48(field: &str, value: u64) -> Result<[u8; 6], CodecError> {
    if value > U48_MAX {
        return Err(CodecError::invalid(TYPE_NAME, format_args!("{field} {value} needs more than 48 bits")));
    }
    let [a, b, c, d, e, f, _, _] = value.to_le_bytes();
    Ok([a, b, c, d, e, f])
}
