//! Converts openraft messages to protobuf. The `from_*` functions convert back.

use berth_proto::internal as pb;
use berth_store::machine::StateSample;
use berth_store::raft::codec::{
    CodecError, decode_entry, decode_stored_membership, encode_entry, encode_stored_membership,
};
use berth_store::raft::{BerthConfig, Entry, LeaderId, LogId, SnapshotMeta, Vote, log_id};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, TransferLeaderError, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};

/// Format version of entries and snapshots on the wire.
pub const FORMAT: u32 = 1;

/// Failure to decode a peer's message.
#[derive(Debug, thiserror::Error)]
pub enum WireError {
    #[error("the peer's message has no {0}")]
    Missing(&'static str),
    #[error("the peer's message has format {0}, but this build supports {FORMAT}; upgrade this node")]
    Format(u32),
    #[error("the leader of term {term} sent a commit position of the later term {committed}")]
    LaterCommit { term: u64, committed: u64 },
    #[error("the leader sent entry {found} where entry {expected} must follow")]
    Gap { expected: u64, found: u64 },
    #[error(transparent)]
    Codec(#[from] CodecError),
}

pub fn position(id: &LogId) -> pb::LogPosition {
    pb::LogPosition { term: id.committed_leader_id().term, index: id.index() }
}

pub fn from_position(position: &pb::LogPosition) -> LogId {
    log_id(position.term, position.index)
}

pub fn sample(sample: &StateSample) -> pb::StateSample {
    pb::StateSample {
        at: Some(position(&sample.position)),
        stamp_ms: sample.stamp_ms,
        digest_high: (sample.digest >> 64) as u64,
        digest_low: sample.digest as u64,
    }
}

pub fn from_sample(sample: &pb::StateSample) -> Option<StateSample> {
    let digest = u128::from(sample.digest_high) << 64 | u128::from(sample.digest_low);
    Some(StateSample { position: from_position(&sample.at?), stamp_ms: sample.stamp_ms, digest })
}

pub fn vote(vote: &Vote) -> pb::VoteState {
    pb::VoteState { term: vote.leader_id.term, node: vote.leader_id.voted_for, committed: vote.committed }
}

pub fn from_vote(vote: Option<&pb::VoteState>) -> Result<Vote, WireError> {
    let vote = vote.ok_or(WireError::Missing("vote"))?;
    let leader_id = LeaderId { term: vote.term, voted_for: vote.node };
    Ok(Vote { leader_id, committed: vote.committed })
}

pub fn append_request(request: AppendEntriesRequest<BerthConfig>) -> pb::AppendRequest {
    pb::AppendRequest {
        format: FORMAT,
        vote: Some(vote(&request.vote)),
        previous: request.prev_log_id.as_ref().map(position),
        committed: request.leader_commit.as_ref().map(position),
        entries: request.entries.iter().map(entry).collect(),
        confirm_only: false,
    }
}

/// Builds a heartbeat without log positions.
pub fn confirmation_request(vote: Vote) -> pb::AppendRequest {
    let request = AppendEntriesRequest { vote, prev_log_id: None, leader_commit: None, entries: Vec::new() };
    pb::AppendRequest { confirm_only: true, ..append_request(request) }
}

pub fn from_append_request(
    request: pb::AppendRequest,
) -> Result<AppendEntriesRequest<BerthConfig>, WireError> {
    check_format(request.format)?;
    let vote = from_vote(request.vote.as_ref())?;
    check_append(&request, vote.leader_id.term)?;
    Ok(AppendEntriesRequest {
        vote,
        prev_log_id: request.previous.as_ref().map(from_position),
        leader_commit: request.committed.as_ref().map(from_position),
        entries: request.entries.iter().map(from_entry).collect::<Result<_, _>>()?,
    })
}

/// Refuses two kinds of invalid requests that openraft would accept.
fn check_append(request: &pb::AppendRequest, term: u64) -> Result<(), WireError> {
    // A stream can stall while its node loses and regains the leadership. Its entries may then never commit.
    if let Some(committed) = request.committed.filter(|committed| committed.term > term) {
        return Err(WireError::LaterCommit { term, committed: committed.term });
    }
    // A dropped stream can still read entries while they are being purged.
    let mut expected = request.previous.map_or(0, |previous| previous.index.saturating_add(1));
    for entry in &request.entries {
        if entry.index != expected {
            return Err(WireError::Gap { expected, found: entry.index });
        }
        expected = expected.saturating_add(1);
    }
    Ok(())
}

/// Encodes the response to a heartbeat. It has no log position, because the caller knows that from its request.
pub fn heartbeat_response(result: &AppendResult<BerthConfig>) -> pb::AppendResponse {
    use pb::append_response::Result as WireResult;
    let encoded = match result {
        Ok(_) => WireResult::Stored(pb::Empty {}),
        Err(AppendError::Conflict { .. }) => WireResult::Conflict(pb::Conflict { at: None }),
        Err(AppendError::HigherVote(higher)) => WireResult::HigherVote(vote(higher)),
    };
    pb::AppendResponse { result: Some(encoded) }
}

pub fn stream_response(result: &AppendResult<BerthConfig>) -> pb::AppendResponse {
    use pb::append_response::Result as WireResult;
    let encoded = match result {
        Ok(upto) => WireResult::Matched(matched(upto.as_ref())),
        Err(AppendError::Conflict { log_id, hint: _ }) => {
            WireResult::Conflict(pb::Conflict { at: Some(position(log_id)) })
        }
        Err(AppendError::HigherVote(higher)) => WireResult::HigherVote(vote(higher)),
    };
    pb::AppendResponse { result: Some(encoded) }
}

/// `heartbeat_at` is the position that a heartbeat named. It is `None` for a response on a stream.
pub fn from_append_response(
    response: pb::AppendResponse,
    heartbeat_at: Option<LogId>,
) -> Result<AppendResult<BerthConfig>, WireError> {
    use pb::append_response::Result as WireResult;
    Ok(match response.result.ok_or(WireError::Missing("result"))? {
        WireResult::Stored(_) => Ok(heartbeat_at),
        WireResult::Matched(matched) => Ok(matched.upto.as_ref().map(from_position)),
        WireResult::Conflict(conflict) => {
            let at = conflict.at.as_ref().map(from_position).or(heartbeat_at);
            let log_id = at.ok_or(WireError::Missing("position of the conflict"))?;
            Err(AppendError::Conflict { log_id, hint: None })
        }
        WireResult::HigherVote(higher) => Err(AppendError::HigherVote(from_vote(Some(&higher))?)),
    })
}

pub fn vote_request(request: &VoteRequest<BerthConfig>) -> pb::VoteRequest {
    pb::VoteRequest {
        vote: Some(vote(&request.vote)),
        last: request.last_log_id.as_ref().map(position),
        leadership_transfer: request.leadership_transfer_from.is_some(),
    }
}

/// `own` is the receiver's vote.
pub fn from_vote_request(
    request: &pb::VoteRequest,
    own: Vote,
) -> Result<VoteRequest<BerthConfig>, WireError> {
    let last = request.last.as_ref().map(from_position);
    let vote = from_vote(request.vote.as_ref())?;
    let mut decoded = VoteRequest::new(vote, last);
    // The message does not name the leader that began a transfer. Its target campaigns for the next term, and a term has
    // only one leader.
    let is_next_term = own.leader_id.term.checked_add(1) == Some(vote.leader_id.term);
    if request.leadership_transfer && is_next_term {
        decoded.leadership_transfer_from = Some(own);
    }
    Ok(decoded)
}

pub fn vote_response(response: &VoteResponse<BerthConfig>) -> pb::VoteResponse {
    pb::VoteResponse {
        vote: Some(vote(&response.vote)),
        granted: response.vote_granted,
        last: response.last_log_id.as_ref().map(position),
    }
}

pub fn from_vote_response(response: &pb::VoteResponse) -> Result<VoteResponse<BerthConfig>, WireError> {
    let last = response.last.as_ref().map(from_position);
    Ok(VoteResponse::new(from_vote(response.vote.as_ref())?, last, response.granted))
}

pub fn transfer_request(request: &TransferLeaderRequest<BerthConfig>) -> pb::TransferLeaderRequest {
    pb::TransferLeaderRequest {
        from: Some(vote(request.from_leader())),
        to: *request.to_node_id(),
        last: request.last_log_id().map(position),
    }
}

pub fn from_transfer_request(
    request: &pb::TransferLeaderRequest,
) -> Result<TransferLeaderRequest<BerthConfig>, WireError> {
    let last = request.last.as_ref().map(from_position);
    Ok(TransferLeaderRequest::new(from_vote(request.from.as_ref())?, request.to, last))
}

pub fn transfer_response(response: &TransferLeaderResponse<BerthConfig>) -> pb::TransferLeaderResponse {
    use pb::transfer_leader_response::Result as WireResult;
    let encoded = match response {
        Ok(()) => WireResult::Accepted(pb::Empty {}),
        Err(TransferLeaderError::VoteChanged { actual, .. }) => WireResult::VoteChanged(vote(actual)),
        Err(TransferLeaderError::LogNotFlushed { actual, .. }) => {
            WireResult::LogNotFlushed(matched(actual.as_ref()))
        }
    };
    pb::TransferLeaderResponse { result: Some(encoded) }
}

pub fn from_transfer_response(
    request: &TransferLeaderRequest<BerthConfig>,
    response: pb::TransferLeaderResponse,
) -> Result<TransferLeaderResponse<BerthConfig>, WireError> {
    use pb::transfer_leader_response::Result as WireResult;
    Ok(match response.result.ok_or(WireError::Missing("result"))? {
        WireResult::Accepted(_) => Ok(()),
        WireResult::VoteChanged(actual) => Err(TransferLeaderError::VoteChanged {
            expected: *request.from_leader(),
            actual: from_vote(Some(&actual))?,
        }),
        WireResult::LogNotFlushed(actual) => Err(TransferLeaderError::LogNotFlushed {
            expected: request.last_log_id().copied(),
            actual: actual.upto.as_ref().map(from_position),
        }),
    })
}

pub fn snapshot_head(leader: Option<&Vote>, meta: &SnapshotMeta) -> pb::SnapshotPart {
    let head = pb::SnapshotHead {
        format: FORMAT,
        vote: leader.map(vote),
        last: meta.last_log_id.as_ref().map(position),
        membership: encode_stored_membership(&meta.last_membership).into(),
    };
    pb::SnapshotPart { part: Some(pb::snapshot_part::Part::Head(head)) }
}

pub fn from_snapshot_head(head: &pb::SnapshotHead) -> Result<SnapshotMeta, WireError> {
    check_format(head.format)?;
    Ok(SnapshotMeta {
        last_log_id: head.last.as_ref().map(from_position),
        last_membership: decode_stored_membership(&head.membership)?,
    })
}

fn entry(entry: &Entry) -> pb::LogEntry {
    let (kind, body) = encode_entry(&entry.payload);
    let at = position(&entry.log_id);
    pb::LogEntry { term: at.term, index: at.index, kind: u32::from(kind), body }
}

fn from_entry(entry: &pb::LogEntry) -> Result<Entry, WireError> {
    let kind = u8::try_from(entry.kind).unwrap_or(u8::MAX);
    Ok(Entry { log_id: log_id(entry.term, entry.index), payload: decode_entry(kind, &entry.body)? })
}

fn matched(upto: Option<&LogId>) -> pb::Matched {
    pb::Matched { upto: upto.map(position) }
}

fn check_format(format: u32) -> Result<(), WireError> {
    if format == FORMAT { Ok(()) } else { Err(WireError::Format(format)) }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..300)) {
            if let Ok(message) = pb::AppendRequest::decode(bytes.as_slice()) {
                let _ = from_append_request(message);
            }
            if let Ok(message) = pb::AppendResponse::decode(bytes.as_slice()) {
                let _ = from_append_response(message, None);
            }
            if let Ok(message) = pb::SnapshotHead::decode(bytes.as_slice()) {
                let _ = from_snapshot_head(&message);
            }
            if let Ok(message) = pb::VoteRequest::decode(bytes.as_slice()) {
                let _ = from_vote_request(&message, Vote::new_committed(1, 1));
            }
        }

        #[test]
        fn append_messages_round_trip(terms in prop::collection::vec((1u64..9, prop::collection::vec(any::<u8>(), 0..40)), 0..6), higher: bool) {
            let leader = Vote { leader_id: LeaderId { term: 9, voted_for: 2 }, committed: true };
            let entries: Vec<Entry> = terms.iter().zip(0..).map(|((term, bytes), index)| Entry {
                log_id: log_id(*term, index),
                payload: berth_store::raft::EntryPayload::Normal(berth_store::raft::Payload::from_slice(bytes).unwrap()),
            }).collect();
            let request = AppendEntriesRequest { vote: leader, prev_log_id: None, entries: entries.clone(), leader_commit: Some(log_id(3, 4)) };
            let bytes = append_request(request).encode_to_vec();
            let decoded = from_append_request(pb::AppendRequest::decode(bytes.as_slice()).unwrap()).unwrap();
            prop_assert_eq!(decoded.entries, entries);
            prop_assert_eq!((decoded.vote, decoded.leader_commit), (leader, Some(log_id(3, 4))));
            let result = if higher { Err(AppendError::HigherVote(leader)) } else { Ok(Some(log_id(1, 2))) };
            prop_assert_eq!(from_append_response(stream_response(&result), None).unwrap(), result);
        }
    }

    #[test]
    fn heartbeat_response_refers_to_the_position_of_its_request() {
        let at = log_id(2, 7);
        for result in [Ok(Some(at)), Err(AppendError::Conflict { log_id: at, hint: None })] {
            assert_eq!(from_append_response(heartbeat_response(&result), Some(at)).unwrap(), result);
        }
    }

    #[test]
    fn transfer_overrides_only_the_lease_of_its_leader() {
        let leader = Vote::new_committed(5, 1);
        let mut request = VoteRequest::new(Vote::new(6, 2), None);
        let decode = |request: &_, own| from_vote_request(&vote_request(request), own).unwrap();
        assert_eq!(decode(&request, leader), request);
        request.leadership_transfer_from = Some(leader);
        assert_eq!(decode(&request, leader), request);
        assert_eq!(decode(&request, Vote::new_committed(4, 3)).leadership_transfer_from, None);
    }

    fn decode(previous: Option<u64>, indexes: &[u64], committed_term: u64) -> Result<(), WireError> {
        let blank = |index: &u64| Entry {
            log_id: log_id(5, *index),
            payload: berth_store::raft::EntryPayload::Blank,
        };
        let request = AppendEntriesRequest {
            vote: Vote::new_committed(5, 1),
            prev_log_id: previous.map(|index| log_id(4, index)),
            entries: indexes.iter().map(blank).collect(),
            leader_commit: Some(log_id(committed_term, 1)),
        };
        from_append_request(append_request(request)).map(drop)
    }

    #[test]
    fn commit_position_of_later_term_is_refused() {
        assert!(decode(Some(7), &[], 5).is_ok());
        assert_matches!(decode(Some(7), &[], 6), Err(WireError::LaterCommit { term: 5, committed: 6 }));
    }

    #[test]
    fn entries_must_follow_without_a_gap() {
        assert!(decode(None, &[0, 1], 5).is_ok() && decode(Some(7), &[8, 9], 5).is_ok());
        for (previous, indexes) in [(None, [1, 2]), (Some(7), [9, 10]), (Some(7), [7, 8]), (Some(7), [8, 10])]
        {
            assert_matches!(decode(previous, &indexes, 5), Err(WireError::Gap { .. }), "{indexes:?}");
        }
    }

    #[test]
    fn unknown_format_error_suggests_upgrade() {
        let request = pb::AppendRequest { format: 2, ..pb::AppendRequest::default() };
        assert!(from_append_request(request).unwrap_err().to_string().contains("upgrade"));
    }
}
