//! Decides what follows a failed attempt. It reads no clock and no shared state.

use berth_proto::error::ApiError;

use super::{CallError, CallKind};
use crate::error::{AttemptError, ConnectFailures, Error, RetryClass};

/// Maximum leader hints followed without a delay. Two nodes that name each other must not cause a busy loop.
const HINTS_MAX: u32 = 4;
/// Maximum attempts while no node is reachable, which suggests wrong addresses or a stopped cluster.
const UNREACHABLE_ATTEMPTS_MAX: u32 = 24;

/// The failed attempts of one call.
pub(super) struct Retries<'a> {
    kind: CallKind<'a>,
    attempts_max: u32,
    pub(super) attempts: u32,
    /// True once an attempt has reached a node, or may have.
    has_reached_node: bool,
    /// True if an attempt of this write may have been applied.
    is_unknown: bool,
    /// The attempts since the last back-off.
    tried_in_round: usize,
    /// The leader hints since the last back-off.
    hints: u32,
    connect_failures: ConnectFailures,
    /// The most informative failure so far.
    pub(super) last: Option<AttemptError>,
}

/// The client's view of the cluster after a failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct ClusterFacts {
    pub(super) nodes: usize,
    /// Exceeds `nodes` if a name has several addresses.
    pub(super) addresses: usize,
    /// The failure has named a usable leader.
    pub(super) has_hint: bool,
    pub(super) lacks_quorum: bool,
}

#[derive(Debug)]
pub(super) enum Next {
    /// The failure decides the call.
    Stop(CallError),
    /// Another attempt would not help. [`Retries::error`] has the result.
    GiveUp,
    /// Try the named leader at once.
    FollowHint,
    /// Try another node, as soon as the retry budget allows.
    OtherNode,
    /// Try again after a delay.
    BackOff,
}

impl<'a> Retries<'a> {
    pub(super) fn new(kind: CallKind<'a>, attempts_max: u32) -> Self {
        Self {
            kind,
            attempts_max: if matches!(kind, CallKind::OnceAt(_)) { 1 } else { attempts_max.max(1) },
            attempts: 0,
            has_reached_node: false,
            is_unknown: false,
            tried_in_round: 0,
            hints: 0,
            connect_failures: ConnectFailures::default(),
            last: None,
        }
    }

    pub(super) fn after(&mut self, failure: AttemptError, cluster: ClusterFacts) -> Next {
        self.attempts += 1;
        self.has_reached_node |= !failure.unreachable || failure.retry == RetryClass::Unknown;
        let retry = failure.retry;
        match (retry, self.kind) {
            // These rejections do not show whether an earlier attempt was applied.
            (RetryClass::Final | RetryClass::RequestId, CallKind::Write(id))
                if self.is_unknown && !is_conclusive(&failure) =>
            {
                return Next::Stop(CallError::outcome_unknown(id, failure.cause()));
            }
            (RetryClass::Final, _) => return Next::Stop(CallError::Final(failure)),
            (RetryClass::RequestId, _) => return Next::Stop(CallError::RequestId(failure)),
            (RetryClass::Unknown, CallKind::Admin) => {
                return Next::Stop(CallError::Final(to_outcome_unknown(failure)));
            }
            // A write without an ID is safe to repeat.
            (RetryClass::Unknown, CallKind::Write(id)) => self.is_unknown |= !id.is_empty(),
            (RetryClass::Unknown | RetryClass::OtherNode | RetryClass::Later, _) => {}
        }
        self.connect_failures.record(&failure);
        self.last = Some(failure.or_earlier(self.last.take()));
        self.pace(retry, cluster)
    }

    /// Decides when to repeat a call that may be repeated.
    fn pace(&mut self, retry: RetryClass, cluster: ClusterFacts) -> Next {
        self.tried_in_round += 1;
        if !self.has_attempts_left() {
            return Next::GiveUp;
        }
        if cluster.has_hint && self.hints < HINTS_MAX {
            self.hints += 1;
            return Next::FollowHint;
        }
        let candidates = if self.kind.pinned_node().is_some() { 1 } else { cluster.nodes };
        let addresses = if self.kind.pinned_node().is_some() { 1 } else { cluster.addresses };
        let has_tried_all = self.tried_in_round >= candidates;
        let is_wrong_cluster =
            matches!(self.last, Some(AttemptError { reason: ApiError::WrongCluster { .. }, .. }));
        if (is_wrong_cluster && has_tried_all) || self.connect_failures.is_final(addresses) {
            return Next::GiveUp;
        }
        if retry != RetryClass::Later && !has_tried_all && !cluster.lacks_quorum {
            return Next::OtherNode;
        }
        self.tried_in_round = 0;
        self.hints = 0;
        Next::BackOff
    }

    fn has_attempts_left(&self) -> bool {
        self.attempts < self.attempts_max
            && (self.has_reached_node || self.attempts < UNREACHABLE_ATTEMPTS_MAX)
    }

    /// Returns the result of a call that `error` ends between two attempts.
    pub(super) fn interrupt(&self, error: Error) -> CallError {
        match self.kind {
            CallKind::Write(id) if self.is_unknown => CallError::outcome_unknown(id, error.to_string()),
            _ => CallError::Failed(error),
        }
    }

    /// Returns the result of a call that ends now. `tried` lists the addresses.
    pub(super) fn error(&self, tried: impl FnOnce() -> String) -> CallError {
        let cause = self.last.as_ref().map_or_else(|| "no time left".to_owned(), AttemptError::cause);
        match (self.kind, &self.last) {
            (CallKind::Write(id), _) if self.is_unknown => CallError::outcome_unknown(id, cause),
            (_, Some(attempt)) if is_specific(attempt) => CallError::Final(attempt.clone()),
            _ => {
                CallError::Failed(Error::Unavailable { attempts: self.attempts, tried: tried(), last: cause })
            }
        }
    }
}

/// Returns true if the failure tells the caller more than [`Error::Unavailable`] would.
fn is_specific(attempt: &AttemptError) -> bool {
    !matches!(attempt.reason, ApiError::Foreign { .. })
}

/// Reports a broken admin call as an unknown outcome. The caller must check the state before retrying.
fn to_outcome_unknown(attempt: AttemptError) -> AttemptError {
    let timed_out = attempt.code == tonic::Code::DeadlineExceeded;
    let reason = match attempt.reason {
        ApiError::Foreign { message, .. } => {
            ApiError::OutcomeUnknown { request_id: None, cause: message, timed_out }
        }
        other => other,
    };
    AttemptError { reason, ..attempt }
}

/// Returns true if the rejection proves that no earlier attempt was applied. Either the request is invalid,
/// or the directory rejected it. The directory would have replayed the outcome of an applied request, unless it has
/// refused the request's ID.
fn is_conclusive(failure: &AttemptError) -> bool {
    failure.retry == RetryClass::Final
        && matches!(
            failure.reason,
            ApiError::Rejected(_) | ApiError::BatchRefused { .. } | ApiError::Invalid(_)
        )
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tonic::Code;

    use super::*;

    const CLUSTER: ClusterFacts =
        ClusterFacts { nodes: 3, addresses: 3, has_hint: false, lacks_quorum: false };
    const WRITE: CallKind<'static> = CallKind::Write("id");

    #[derive(Debug, Clone, Copy)]
    enum Failure {
        Refused,
        Broken,
        Overloaded,
        Invalid,
        Denied,
        IdExpired,
    }

    fn attempt(failure: Failure) -> AttemptError {
        let foreign = |code| ApiError::Foreign { code, message: "failed".to_owned() };
        let (retry, unreachable, reason) = match failure {
            Failure::Refused => (RetryClass::OtherNode, true, foreign(Code::Unavailable)),
            Failure::Broken => (RetryClass::Unknown, true, foreign(Code::Unavailable)),
            Failure::Overloaded => (RetryClass::Later, false, foreign(Code::ResourceExhausted)),
            Failure::Invalid => (RetryClass::Final, false, ApiError::invalid("hub", "is empty")),
            Failure::Denied => (RetryClass::Final, false, foreign(Code::PermissionDenied)),
            Failure::IdExpired => (RetryClass::RequestId, false, ApiError::invalid("request_id", "is old")),
        };
        AttemptError { code: Code::Unavailable, reason, retry, unreachable, timed_out: false, doubt: None }
    }

    /// Returns true if a call that ends after `failures` reports an unknown outcome.
    fn ends_unknown(kind: CallKind<'_>, failures: &[Failure]) -> bool {
        let mut retries = Retries::new(kind, 10);
        let stop = failures.iter().find_map(|failure| match retries.after(attempt(*failure), CLUSTER) {
            Next::Stop(error) => Some(error),
            _ => None,
        });
        match stop.unwrap_or_else(|| retries.error(String::new)) {
            CallError::Failed(error) => matches!(error, Error::OutcomeUnknown { .. }),
            CallError::Final(attempt) => matches!(attempt.reason, ApiError::OutcomeUnknown { .. }),
            CallError::RequestId(_) => false,
        }
    }

    #[test]
    fn outcome_is_unknown_only_if_a_write_may_have_been_applied() {
        use Failure::{Broken, Denied, IdExpired, Invalid, Overloaded, Refused};
        let table: [(CallKind<'_>, &[Failure], bool); 13] = [
            (WRITE, &[], false),
            (WRITE, &[Refused, Overloaded], false),
            (WRITE, &[Denied], false),
            (WRITE, &[IdExpired], false),
            (WRITE, &[Broken], true),
            (WRITE, &[Broken, Refused, Overloaded], true),
            (WRITE, &[Broken, Denied], true),
            (WRITE, &[Broken, IdExpired], true),
            (WRITE, &[Broken, Invalid], false),
            (CallKind::Write(""), &[Broken], false),
            (CallKind::Admin, &[Refused], false),
            (CallKind::Admin, &[Refused, Broken], true),
            (CallKind::Read, &[Broken], false),
        ];
        for (kind, failures, expected) in table {
            assert_eq!(ends_unknown(kind, failures), expected, "{kind:?} after {failures:?}");
        }
    }

    #[test]
    fn call_backs_off_after_it_has_tried_each_node() {
        let mut retries = Retries::new(CallKind::Read, 10);
        let steps = [(); 4].map(|()| retries.after(attempt(Failure::Refused), CLUSTER));
        assert_matches!(steps, [Next::OtherNode, Next::OtherNode, Next::BackOff, Next::OtherNode]);
    }

    #[test]
    fn nodes_that_name_each_other_cause_a_back_off() {
        let mut retries = Retries::new(WRITE, 10);
        let hinted = ClusterFacts { has_hint: true, ..CLUSTER };
        let steps = [(); 5].map(|()| retries.after(attempt(Failure::Refused), hinted));
        assert_matches!(steps, [.., Next::FollowHint, Next::BackOff]);
    }
}
