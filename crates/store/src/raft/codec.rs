//! Encodes entries and memberships. The format is the same on disk and between peers.
//!
//! Numbers are little-endian, and counts and lengths are `u16`. Decoding never panics, and it checks lengths
//! before it allocates.

use std::collections::{BTreeMap, BTreeSet};

use crate::payload::{PAYLOAD_BYTES_MAX, Payload, PayloadError};
use crate::raft::{BerthNode, EntryPayload, LogId, Membership, StoredMembership, log_id};

const MEMBERSHIP_FORMAT: u8 = 1;
/// Clusters have up to seven voters. The rest allows for learners.
const NODES_MAX: usize = 64;
/// A membership normally has one configuration, or two during a change.
const CONFIGS_MAX: usize = 4;
/// Maximum length of a name or address. Host names have at most 253 bytes.
const TEXT_BYTES_MAX: usize = 1_024;

const KIND_BLANK: u8 = 0;
const KIND_NORMAL: u8 = 1;
const KIND_MEMBERSHIP: u8 = 2;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("a membership of {0} bytes is truncated")]
    Short(usize),
    #[error("{0} bytes follow the end of a membership")]
    Trailing(usize),
    #[error("membership format {0} is unknown (this build supports {MEMBERSHIP_FORMAT}); upgrade this node")]
    UnknownFormat(u8),
    #[error("log entry kind {0} is not known to this build; upgrade this node")]
    UnknownKind(u8),
    #[error("{field} is {value}, more than {max}")]
    TooLarge { field: &'static str, value: usize, max: usize },
    #[error("a name or address in a membership is not UTF-8")]
    Text,
    /// The bytes decode, but openraft rejects the membership.
    #[error("invalid membership: {0}")]
    Invalid(String),
    #[error(transparent)]
    Payload(#[from] PayloadError),
}

/// The kind byte and the body of an entry.
#[must_use]
pub fn encode_entry(payload: &EntryPayload) -> (u8, bytes::Bytes) {
    match payload {
        EntryPayload::Blank => (KIND_BLANK, bytes::Bytes::new()),
        EntryPayload::Normal(payload) => (KIND_NORMAL, payload.to_bytes()),
        EntryPayload::Membership(membership) => (KIND_MEMBERSHIP, encode_membership(membership).into()),
    }
}

/// Decodes an entry from its kind byte and body. Copies the body of a normal entry.
pub fn decode_entry(kind: u8, body: &[u8]) -> Result<EntryPayload, CodecError> {
    check_limit("the body of a log entry", body.len(), PAYLOAD_BYTES_MAX)?;
    match kind {
        KIND_BLANK if body.is_empty() => Ok(EntryPayload::Blank),
        KIND_BLANK => Err(CodecError::Trailing(body.len())),
        KIND_NORMAL => Ok(EntryPayload::Normal(Payload::from_slice(body)?)),
        KIND_MEMBERSHIP => Ok(EntryPayload::Membership(decode_membership(body)?)),
        kind => Err(CodecError::UnknownKind(kind)),
    }
}

/// Encodes the format byte, the voter configurations, and then the nodes with their names and addresses.
#[must_use]
pub fn encode_membership(membership: &Membership) -> Vec<u8> {
    let mut out = vec![MEMBERSHIP_FORMAT];
    let configs = membership.get_joint_config();
    put_count(&mut out, configs.len());
    for config in configs {
        put_count(&mut out, config.len());
        for id in config {
            out.extend_from_slice(&id.to_le_bytes());
        }
    }
    let nodes: Vec<_> = membership.nodes().collect();
    put_count(&mut out, nodes.len());
    for (id, node) in nodes {
        out.extend_from_slice(&id.to_le_bytes());
        for text in [&node.name, &node.peer_addr, &node.client_addr] {
            put_count(&mut out, text.len());
            out.extend_from_slice(text.as_bytes());
        }
    }
    out
}

pub fn decode_membership(bytes: &[u8]) -> Result<Membership, CodecError> {
    let mut decoder = MembershipDecoder { rest: bytes, len: bytes.len() };
    let membership = decoder.membership()?;
    decoder.expect_end()?;
    Ok(membership)
}

/// `has log ID u8 | term u64 | index u64 | membership`
#[must_use]
pub fn encode_stored_membership(stored: &StoredMembership) -> Vec<u8> {
    let mut out = Vec::new();
    put_log_id(&mut out, stored.log_id().as_ref());
    out.extend_from_slice(&encode_membership(stored.membership()));
    out
}

pub fn decode_stored_membership(bytes: &[u8]) -> Result<StoredMembership, CodecError> {
    let mut decoder = MembershipDecoder { rest: bytes, len: bytes.len() };
    let position = decoder.log_id()?;
    let membership = decoder.membership()?;
    decoder.expect_end()?;
    Ok(StoredMembership::new(position, membership))
}

fn put_log_id(out: &mut Vec<u8>, id: Option<&LogId>) {
    out.push(u8::from(id.is_some()));
    let (term, index) = id.map_or((0, 0), |id| (id.committed_leader_id().term, id.index()));
    out.extend_from_slice(&term.to_le_bytes());
    out.extend_from_slice(&index.to_le_bytes());
}

fn put_count(out: &mut Vec<u8>, count: usize) {
    // Inputs are validated earlier. If one is still too large, saturating makes the decoder reject it.
    out.extend_from_slice(&u16::try_from(count).unwrap_or(u16::MAX).to_le_bytes());
}

fn check_limit(field: &'static str, value: usize, max: usize) -> Result<(), CodecError> {
    if value > max { Err(CodecError::TooLarge { field, value, max }) } else { Ok(()) }
}

struct MembershipDecoder<'a> {
    rest: &'a [u8],
    len: usize,
}

impl MembershipDecoder<'_> {
    fn membership(&mut self) -> Result<Membership, CodecError> {
        let [format] = self.array()?;
        if format != MEMBERSHIP_FORMAT {
            return Err(CodecError::UnknownFormat(format));
        }
        let mut configs = Vec::new();
        for _ in 0..self.count("the number of configurations", CONFIGS_MAX)? {
            let mut voters = BTreeSet::new();
            for _ in 0..self.count("the number of voters", NODES_MAX)? {
                voters.insert(u64::from_le_bytes(self.array()?));
            }
            configs.push(voters);
        }
        let mut nodes = BTreeMap::new();
        for _ in 0..self.count("the number of nodes", NODES_MAX)? {
            let id = u64::from_le_bytes(self.array()?);
            let node = BerthNode { name: self.text()?, peer_addr: self.text()?, client_addr: self.text()? };
            nodes.insert(id, node);
        }
        if configs.is_empty() && nodes.is_empty() {
            // The snapshot of an empty state machine has an empty membership.
            return Ok(Membership::default());
        }
        Membership::new(configs, nodes).map_err(|error| CodecError::Invalid(error.to_string()))
    }

    fn log_id(&mut self) -> Result<Option<LogId>, CodecError> {
        let [present] = self.array()?;
        let term = u64::from_le_bytes(self.array()?);
        let index = u64::from_le_bytes(self.array()?);
        Ok((present != 0).then(|| log_id(term, index)))
    }

    fn text(&mut self) -> Result<String, CodecError> {
        let len = self.count("the length of a name or address", TEXT_BYTES_MAX)?;
        let bytes = self.take(len)?;
        std::str::from_utf8(bytes).map(str::to_owned).map_err(|_| CodecError::Text)
    }

    fn count(&mut self, field: &'static str, max: usize) -> Result<usize, CodecError> {
        let count = u16::from_le_bytes(self.array()?) as usize;
        check_limit(field, count, max)?;
        Ok(count)
    }

    fn take(&mut self, len: usize) -> Result<&[u8], CodecError> {
        let (taken, rest) = self.rest.split_at_checked(len).ok_or(CodecError::Short(self.len))?;
        self.rest = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], CodecError> {
        let mut out = [0; N];
        out.copy_from_slice(self.take(N)?);
        Ok(out)
    }

    fn expect_end(&self) -> Result<(), CodecError> {
        if self.rest.is_empty() { Ok(()) } else { Err(CodecError::Trailing(self.rest.len())) }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn node(name: String) -> BerthNode {
        BerthNode { peer_addr: format!("{name}:1"), client_addr: format!("{name}:2"), name }
    }

    proptest! {
        #[test]
        fn memberships_round_trip(voters in prop::collection::btree_set(any::<u64>(), 1..6), learners in prop::collection::btree_set(any::<u64>(), 0..6), joint: bool, position in prop::option::of((any::<u64>(), any::<u64>()))) {
            let nodes: BTreeMap<u64, BerthNode> = voters.iter().chain(&learners).map(|&id| (id, node(format!("n{id}")))).collect();
            let mut configs = vec![voters.clone()];
            if joint {
                configs.push(nodes.keys().copied().collect());
            }
            let membership = Membership::new(configs, nodes).unwrap();
            prop_assert_eq!(&decode_membership(&encode_membership(&membership)).unwrap(), &membership);
            let stored = StoredMembership::new(position.map(|(term, index)| log_id(term, index)), membership);
            prop_assert_eq!(decode_stored_membership(&encode_stored_membership(&stored)).unwrap(), stored);
        }

        #[test]
        fn arbitrary_bytes_never_panic(mut bytes in prop::collection::vec(any::<u8>(), 0..300), kind: u8) {
            let _ = decode_entry(kind % 4, &bytes);
            let _ = decode_stored_membership(&bytes);
            if let Some(first) = bytes.first_mut() {
                *first = MEMBERSHIP_FORMAT;
            }
            let _ = decode_membership(&bytes);
        }
    }

    #[test]
    fn empty_membership_round_trips() {
        let empty = StoredMembership::default();
        assert_eq!(decode_stored_membership(&encode_stored_membership(&empty)), Ok(empty));
    }

    #[test]
    fn entries_round_trip_and_unknown_kind_is_rejected() {
        let normal = EntryPayload::Normal(Payload::commands(1, &[bytes::Bytes::from_static(b"x")]).unwrap());
        for payload in [EntryPayload::Blank, normal] {
            let (kind, body) = encode_entry(&payload);
            assert_eq!(decode_entry(kind, &body).unwrap(), payload);
        }
        assert_eq!(decode_entry(9, &[]), Err(CodecError::UnknownKind(9)));
    }
}
