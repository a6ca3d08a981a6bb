//! The history of one operation, which travels in its token, and the limits that end it.

use std::time::{Duration, SystemTime};

use berth_core::Timestamp;
use berth_proto::error::ApiError;
use berth_proto::follow::{self, CALLS_MAX, DEFAULT_DELAY, Decision, Failure};
use berth_proto::v1::follow_response::Next;
use berth_proto::v1::report_response::Result as ReportResult;
use berth_proto::v1::{
    FollowResponse, FollowStop, HubObservation, LookupResult, Move, NegativeKind, OperationKind,
    ReportRequest, ReportResponse,
};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

/// An operation ends this long after its first failure.
const DURATION_MAX: Duration = Duration::from_secs(300);
/// The delays stop growing after this time, at eight seconds. The node does not know the caller's deadline.
const GROWTH_PERIOD: Duration = Duration::from_secs(40);
const CHECKSUM_BYTES: usize = 8;

/// A token grants nothing: it only selects a report, which its holder could also send. Other releases read it during an
/// upgrade, so each tag keeps its meaning. Times are in milliseconds since the Unix epoch.
#[derive(Message)]
pub(super) struct Operation {
    #[prost(fixed64, tag = "1")]
    subject: u64,
    /// The hub of the last call.
    #[prost(string, tag = "2")]
    hub: String,
    #[prost(uint64, tag = "3")]
    epoch: u64,
    #[prost(message, optional, tag = "4")]
    moving: Option<Move>,
    #[prost(uint32, tag = "5")]
    calls: u32,
    /// The result of the last call.
    #[prost(enumeration = "HubObservation", tag = "6")]
    observation: i32,
    /// The last step was a wait.
    #[prost(bool, tag = "7")]
    has_waited: bool,
    /// A report follows the wait, unless the mapping has changed.
    #[prost(bool, tag = "8")]
    repeats_report: bool,
    #[prost(bool, tag = "9")]
    retried_immediately: bool,
    #[prost(uint64, optional, tag = "10")]
    first_failure: Option<u64>,
    #[prost(uint64, tag = "11")]
    last_failure: u64,
    #[prost(uint64, optional, tag = "12")]
    offline_since: Option<u64>,
    #[prost(enumeration = "OperationKind", tag = "13")]
    kind: i32,
    #[prost(bool, tag = "14")]
    accept_loss: bool,
}

impl Operation {
    pub(super) fn new(subject: u64) -> Self {
        Self { subject, ..Self::default() }
    }

    pub(super) fn from_token(token: &[u8], subject: u64) -> Result<Self, ApiError> {
        let damaged =
            || ApiError::invalid("token", "is damaged; pass it exactly as `Follow` returned it, or omit it");
        let (body, checksum) = token.split_last_chunk::<CHECKSUM_BYTES>().ok_or_else(damaged)?;
        if xxh3_64(body).to_be_bytes() != *checksum {
            return Err(damaged());
        }
        let operation = Self::decode(body).map_err(|_| damaged())?;
        if operation.subject != subject {
            let problem = "belongs to another device or cluster; start each operation without a token";
            return Err(ApiError::invalid("token", problem));
        }
        Ok(operation)
    }

    pub(super) fn into_response(self, next: Next) -> FollowResponse {
        let mut response = FollowResponse::default();
        if !matches!(next, Next::Stop(_)) {
            let mut token = self.encode_to_vec();
            token.extend(xxh3_64(&token).to_be_bytes());
            response.token = token.into();
        }
        response.next = Some(next);
        response
    }

    /// Records the kind and the opt-in of a request. An omitted field keeps the value in the token.
    pub(super) fn state(&mut self, kind: OperationKind, accept_loss: bool) {
        if kind != OperationKind::Unspecified {
            self.set_kind(kind);
        }
        self.accept_loss |= accept_loss;
    }

    pub(super) fn is_guarded(&self) -> bool {
        follow::is_guarded(self.kind(), self.accept_loss)
    }

    pub(super) fn has_waited(&self) -> bool {
        self.has_waited
    }

    /// Records the hub's answer. Fails if it does not fit the last step.
    pub(super) fn observe(&mut self, observation: HubObservation, now: Timestamp) -> Result<(), ApiError> {
        let invalid = |problem| Err(ApiError::invalid("observation", problem));
        match observation {
            HubObservation::Unspecified if self.has_waited => return Ok(()),
            _ if self.has_waited => return invalid("is not allowed after a wait; send only the token"),
            HubObservation::Unspecified | HubObservation::Ok => {
                return invalid(
                    "must be NOT_FOUND, OFFLINE or DISABLED after `call`; to start again, omit the token",
                );
            }
            HubObservation::Offline => self.offline_since = self.offline_since.or(Some(now.0)),
            HubObservation::NotFound | HubObservation::Disabled => self.offline_since = None,
        }
        self.set_observation(observation);
        self.first_failure.get_or_insert(now.0);
        self.last_failure = now.0;
        Ok(())
    }

    pub(super) fn report_request(&self, device: &str) -> ReportRequest {
        ReportRequest {
            device_id: device.to_owned(),
            hub: self.hub.clone(),
            epoch: self.epoch,
            observation: self.observation,
        }
    }

    pub(super) fn call(&mut self, found: LookupResult) -> Next {
        if found.hub != self.hub {
            self.hub.clone_from(&found.hub);
            self.offline_since = None;
        }
        self.epoch = found.epoch;
        self.moving.clone_from(&found.r#move);
        self.calls += 1;
        self.has_waited = false;
        Next::Call(found)
    }

    /// Returns the step after a wait, or `None` if the report must be repeated.
    pub(super) fn after_lookup(&mut self, found: LookupResult, now: Timestamp) -> Option<Next> {
        if self.repeats_report && found.hub == self.hub && found.epoch == self.epoch {
            return None;
        }
        Some(self.stop_at_limit(Duration::ZERO, now).unwrap_or_else(|| self.call(found)))
    }

    pub(super) fn after_no_hub(&mut self, kind: NegativeKind, now: Timestamp) -> Next {
        if kind == NegativeKind::Enrolling {
            return self.wait(DEFAULT_DELAY, now);
        }
        stop(false, follow::no_hub_reason(kind))
    }

    pub(super) fn after_report(&mut self, report: ReportResponse, now: Timestamp) -> Next {
        let failure = Failure {
            hub: &self.hub,
            moving: self.moving.as_ref(),
            age: elapsed(self.last_failure, now),
            offline_for: self.offline_since.map(|since| elapsed(since, now)),
            retried_immediately: self.retried_immediately,
        };
        let decision =
            follow::decide(&failure, &report, SystemTime::UNIX_EPOCH + Duration::from_millis(now.0));
        self.repeats_report = matches!(decision, Decision::ReportAfter(_));
        match (decision, report.result) {
            (Decision::CallNow, Some(ReportResult::Found(found))) => {
                self.retried_immediately |= found.hub == self.hub;
                self.stop_at_limit(Duration::ZERO, now).unwrap_or_else(|| self.call(found))
            }
            (Decision::CallNow, _) => self.wait(DEFAULT_DELAY, now),
            (Decision::CallAfter(delay) | Decision::ReportAfter(delay), _) => self.wait(delay, now),
            (Decision::Final(reason), _) => stop(false, reason),
            (Decision::Inconclusive(reason), _) => stop(true, reason),
        }
    }

    fn wait(&mut self, delay: Duration, now: Timestamp) -> Next {
        let delay = follow::scale_delay(delay, elapsed(self.first_failure(), now).min(GROWTH_PERIOD));
        self.has_waited = true;
        self.stop_at_limit(delay, now).unwrap_or(Next::WaitMs(delay.as_millis() as u32))
    }

    /// Returns a stop if no call may follow after `delay`.
    fn stop_at_limit(&self, delay: Duration, now: Timestamp) -> Option<Next> {
        if self.calls >= CALLS_MAX {
            return Some(stop(true, &format!("the device was not reached in {CALLS_MAX} calls")));
        }
        let is_late = elapsed(self.first_failure(), now) + delay >= DURATION_MAX;
        is_late.then(|| stop(true, "the device cannot be reached within five minutes"))
    }
}

fn stop(temporary: bool, reason: &str) -> Next {
    Next::Stop(FollowStop { temporary, reason: reason.to_owned() })
}

fn elapsed(since_ms: u64, now: Timestamp) -> Duration {
    Duration::from_millis(now.0.saturating_sub(since_ms))
}

#[cfg(test)]
mod tests;
