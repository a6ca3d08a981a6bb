//! Opaque tokens that callers pass back: read tokens, snapshot tokens and plan tokens.

use berth_core::Revision;
use bytes::Bytes;
use data_encoding::{HEXLOWER, HEXLOWER_PERMISSIVE};
use uuid::Uuid;

const FORMAT: u8 = 1;
/// Layout: format, cluster, restore epoch, revision.
const READ_TOKEN_BYTES: usize = 1 + 16 + 4 + 8;
/// Layout: format, node, pin, revision, page, row, filter.
const SNAPSHOT_TOKEN_BYTES: usize = 1 + 8 + 8 + 8 + 4 + 4 + 8;

/// Layout: format, then the six fields of [`PlanToken`].
const PLAN_TOKEN_BYTES: usize = 1 + 6 * 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("is not a valid token for this version of Berth; pass it exactly as it was received, or omit it")]
pub struct TokenError;

/// Identifies the revision that a read observed or a write created. Tokens of one cluster are ordered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReadToken {
    pub cluster: Uuid,
    /// Number of times the cluster has been restored from a backup.
    pub restore_epoch: u32,
    pub revision: Revision,
}

impl ReadToken {
    /// Encodes the token. The bytes sort in the same order as the tokens.
    pub fn encode(&self) -> Bytes {
        let mut out = [0u8; READ_TOKEN_BYTES];
        let (format, rest) = out.split_at_mut(1);
        let (cluster, rest) = rest.split_at_mut(16);
        let (epoch, revision) = rest.split_at_mut(4);
        format.fill(FORMAT);
        cluster.copy_from_slice(self.cluster.as_bytes());
        epoch.copy_from_slice(&self.restore_epoch.to_be_bytes());
        revision.copy_from_slice(&self.revision.0.to_be_bytes());
        Bytes::copy_from_slice(&out)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, TokenError> {
        let ([FORMAT], rest) = bytes.split_first_chunk::<1>().ok_or(TokenError)? else {
            return Err(TokenError);
        };
        let (cluster, rest) = rest.split_first_chunk::<16>().ok_or(TokenError)?;
        let (epoch, rest) = rest.split_first_chunk::<4>().ok_or(TokenError)?;
        let revision: [u8; 8] = rest.try_into().map_err(|_| TokenError)?;
        Ok(Self {
            cluster: Uuid::from_bytes(*cluster),
            restore_epoch: u32::from_be_bytes(*epoch),
            revision: Revision(u64::from_be_bytes(revision)),
        })
    }

    /// Like [`Self::encode`], but in hexadecimal.
    pub fn to_text(&self) -> String {
        HEXLOWER.encode(&self.encode())
    }

    pub fn from_text(text: &str) -> Result<Self, TokenError> {
        Self::decode(&from_hex(text, READ_TOKEN_BYTES)?)
    }
}

/// Continues a listing, or reads another partition, at a revision that a node has pinned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct SnapshotToken {
    /// The node that holds the revision.
    pub node_id: u64,
    /// The pin's ID on that node. It distinguishes separate pins of the same revision.
    pub pin: u64,
    pub revision: u64,
    /// The device table page at which to resume.
    pub page: u32,
    /// The row within that page.
    pub row: u32,
    /// Hash of the filter, which must not change between pages.
    pub filter: u64,
}

impl SnapshotToken {
    /// Encodes the token in hexadecimal.
    pub fn encode(&self) -> String {
        let mut out = Vec::with_capacity(SNAPSHOT_TOKEN_BYTES);
        out.push(FORMAT);
        out.extend_from_slice(&self.node_id.to_be_bytes());
        out.extend_from_slice(&self.pin.to_be_bytes());
        out.extend_from_slice(&self.revision.to_be_bytes());
        out.extend_from_slice(&self.page.to_be_bytes());
        out.extend_from_slice(&self.row.to_be_bytes());
        out.extend_from_slice(&self.filter.to_be_bytes());
        HEXLOWER.encode(&out)
    }

    pub fn decode(text: &str) -> Result<Self, TokenError> {
        let bytes = from_hex(text, SNAPSHOT_TOKEN_BYTES)?;
        let (format, rest) = take::<1>(&bytes)?;
        let (node_id, rest) = take::<8>(rest)?;
        let (pin, rest) = take::<8>(rest)?;
        let (revision, rest) = take::<8>(rest)?;
        let (page, rest) = take::<4>(rest)?;
        let (row, rest) = take::<4>(rest)?;
        let (filter, _) = take::<8>(rest)?;
        if format != [FORMAT] {
            return Err(TokenError);
        }
        Ok(Self {
            node_id: u64::from_be_bytes(node_id),
            pin: u64::from_be_bytes(pin),
            revision: u64::from_be_bytes(revision),
            page: u32::from_be_bytes(page),
            row: u32::from_be_bytes(row),
            filter: u64::from_be_bytes(filter),
        })
    }
}

/// Summarizes a plan's inputs and results, so that a stale plan can be detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct PlanToken {
    /// The revision at which the plan was computed.
    pub revision: u64,
    /// Hash of the spec and of the topology objects that the plan depends on.
    pub inputs_hash: u64,
    /// Number of planned members.
    pub members: u64,
    /// Digest of the planned members.
    pub digest: u64,
    /// Estimated duration of the migration.
    pub duration_ms: u64,
    /// Number of requested devices, including those that cannot become members.
    pub candidates: u64,
}

impl PlanToken {
    /// Encodes the token in hexadecimal.
    pub fn encode(&self) -> String {
        let Self { revision, inputs_hash: basis, members, digest, duration_ms: takes_ms, candidates: asked } =
            *self;
        let numbers = [revision, basis, members, digest, takes_ms, asked].map(u64::to_be_bytes);
        HEXLOWER.encode(&[[FORMAT].as_slice(), numbers.as_flattened()].concat())
    }

    pub fn decode(text: &str) -> Result<Self, TokenError> {
        let bytes = from_hex(text, PLAN_TOKEN_BYTES)?;
        let (format, rest) = take::<1>(&bytes)?;
        let (revision, rest) = take::<8>(rest)?;
        let (basis, rest) = take::<8>(rest)?;
        let (members, rest) = take::<8>(rest)?;
        let (digest, rest) = take::<8>(rest)?;
        let (takes_ms, rest) = take::<8>(rest)?;
        let (asked, _) = take::<8>(rest)?;
        if format != [FORMAT] {
            return Err(TokenError);
        }
        let [revision, basis, members, digest, takes_ms, asked] =
            [revision, basis, members, digest, takes_ms, asked].map(u64::from_be_bytes);
        Ok(Self { revision, inputs_hash: basis, members, digest, duration_ms: takes_ms, candidates: asked })
    }
}

/// Decodes exactly `count` bytes.
fn from_hex(text: &str, count: usize) -> Result<Vec<u8>, TokenError> {
    HEXLOWER_PERMISSIVE.decode(text.as_bytes()).ok().filter(|bytes| bytes.len() == count).ok_or(TokenError)
}

fn take<const N: usize>(bytes: &[u8]) -> Result<([u8; N], &[u8]), TokenError> {
    bytes.split_first_chunk::<N>().map(|(head, rest)| (*head, rest)).ok_or(TokenError)
}
