//! The result of a verification, and the error of every operation that involves DPS or a hub.

use std::time::Duration;

use berth_consensus::fence::FenceError;
use berth_core::member_check::{CheckFailure, CheckObservation};
use berth_core::reconcile::{Conclusion, Drift, NoHubReason, VerifyTrigger};
use berth_core::{DeviceId, ScopeNo};
use berth_proto::error::ApiError;

/// Default retry delay after a temporary failure.
pub const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum calls per node that wait for Azure or for the leader. The limit leaves capacity for ordinary lookups.
pub const WAITING_MAX: usize = 2_048;
const PROBLEM_BYTES_MAX: usize = 256;
pub(crate) const TOO_EARLY: &str = "the hub lacks the device, and DPS can show a new registration late";

/// The outcome of comparing a device with Azure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// Azure agrees with the directory.
    Confirmed,
    /// The mapping was repaired.
    Changed,
    /// Azure disagrees, and the mapping is unchanged.
    Drift(Drift),
    /// The device has no usable hub. `drift` is set if the directory says otherwise.
    Negative { kind: NoHubReason, drift: Option<Drift> },
    /// The query failed, and the mapping is unchanged.
    NotVerified { problem: String, cause: FailureCause },
    /// The device or the leader changed during the query. The caller should read the directory again.
    Superseded,
}

impl Finding {
    pub(crate) fn negative(kind: NoHubReason) -> Self {
        Self::Negative { kind, drift: None }
    }

    pub fn drift(&self) -> Option<&Drift> {
        match self {
            Self::Drift(drift) | Self::Negative { drift: Some(drift), .. } => Some(drift),
            _ => None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Verification {
    pub finding: Finding,
    /// The time until another verification is useful. Zero if none is needed or possible.
    pub retry_after: Duration,
    /// A cached finding has no proof.
    pub proof: Proof,
    /// What to tell the app whose call has found the device absent, with the `problem` for its response.
    pub conclusion: Option<(Conclusion, String)>,
    /// The device loses its hub if a second reading misses it too. The leader takes that soon after `retry_after`.
    pub awaits_proof: bool,
}

/// The evidence that a device is at its mapped hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Proof {
    None,
    /// This check has found no identity at the mapped hub, or only an unused copy of a retired device.
    ///
    /// That is one reading of one hub, and a moving device looks the same. It only starts the search for the device.
    /// [`Gone::is_proven`](berth_core::reconcile::Gone::is_proven) is about the manual's proof of absence instead: all
    /// required hubs and scopes lack the device, and Berth has read at least one. Each can hold without the other.
    Absent,
    /// The hub has the identity, but DPS names no hub. The device may use an identity at another hub.
    Registry,
    /// The hub has the identity, and DPS names that hub. Without DPS, the hubs show that the device uses it.
    Full,
}

impl Verification {
    pub fn new(finding: Finding, ttl_ms: u64) -> Self {
        let retry_after = Duration::from_millis(ttl_ms);
        Self { finding, retry_after, proof: Proof::None, conclusion: None, awaits_proof: false }
    }

    pub(crate) fn awaiting_proof(lag_left: Duration) -> Self {
        Self {
            retry_after: lag_left,
            proof: Proof::Absent,
            conclusion: Some((Conclusion::TooEarly, TOO_EARLY.to_owned())),
            awaits_proof: true,
            ..Self::new(Finding::negative(NoHubReason::Missing), 0)
        }
    }

    /// Turns a verification that awaits its proof into a temporary failure, which lasts until the leader has taken it.
    pub fn unless_awaiting_proof(self) -> Self {
        if !self.awaits_proof {
            return self;
        }
        QueryError::new(FailureCause::Unavailable, TOO_EARLY, self.retry_after + RETRY_DELAY).into()
    }

    pub(crate) fn superseded() -> Self {
        Self::new(Finding::Superseded, 0)
    }

    /// Returns false if a caller with `trigger` needs its own check, and cannot use this cached or shared result.
    ///
    /// An app's "not found" needs a conclusion, which a sweep's finding may lack. A sweep or an event must not reuse the
    /// absence that a report has found. A report retires nothing, so the deleted device would keep its hub.
    pub(crate) fn serves(&self, trigger: VerifyTrigger) -> bool {
        if trigger.follows_hub_miss() {
            return !self.lacks_conclusion();
        }
        !trigger.may_retire() || self.finding != Finding::negative(NoHubReason::Missing)
    }

    /// Returns true for an absence without a conclusion, which must not reach an app as "not found".
    ///
    /// A device that is registering or disabled needs none, because Azure has shown its state.
    fn lacks_conclusion(&self) -> bool {
        let Finding::Negative { kind, .. } = self.finding else { return false };
        self.conclusion.is_none() && !matches!(kind, NoHubReason::Enrolling | NoHubReason::Disabled)
    }

    /// Returns the kind and the text of the problem if a read of Azure has failed, or was not possible now.
    pub fn failed_read(&self) -> Option<(&'static str, &str)> {
        match (&self.conclusion, &self.finding) {
            (Some((Conclusion::Unread | Conclusion::Elsewhere { is_complete: false }, problem)), _) => {
                Some(("search_incomplete", problem))
            }
            (None, Finding::NotVerified { problem, cause }) => Some((cause.log_kind()?, problem)),
            _ => None,
        }
    }

    /// Returns the scope whose spent or throttled budget has refused the check.
    pub(crate) fn exhausted_scope(&self) -> Option<ScopeNo> {
        match self.finding {
            Finding::NotVerified {
                cause: FailureCause::Throttled { scope } | FailureCause::BudgetSpent { scope, .. },
                ..
            } => scope,
            _ => None,
        }
    }

    /// Turns `NotVerified` and `Superseded` into errors.
    pub fn into_result(self) -> QueryResult<Self> {
        match self.finding {
            Finding::NotVerified { problem, cause } => Err(QueryError::new(cause, problem, self.retry_after)),
            Finding::Superseded => Err(QueryError::superseded()),
            _ => Ok(self),
        }
    }
}

impl From<QueryError> for Verification {
    fn from(QueryError { cause, problem, retry_after, .. }: QueryError) -> Self {
        match cause {
            FailureCause::Superseded => Self::superseded(),
            _ => Self { retry_after, ..Self::new(Finding::NotVerified { problem, cause }, 0) },
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FailureCause {
    /// A temporary failure, such as an outage or a timeout.
    Unavailable,
    /// The check needs a hub that has failed. The leader repeats it, so a sweep need not wait and retry.
    Postponed,
    /// Azure rejected the request or returned an invalid response. A retry may fail in the same way.
    InvalidResponse,
    /// The hub does not find the device of a direct method.
    Undelivered,
    /// The device has answered a direct method with an error.
    MethodRejected,
    /// A direct method has found its device disconnected.
    DeviceOffline,
    /// The hub works, but the device has not answered a direct method.
    DeviceSilent,
    /// The DPS credential is missing or was rejected.
    NoDpsAccess,
    /// The hub credential, which is optional, is missing or was rejected.
    NoHubAccess,
    /// A hub has answered 403. The credential may be fine.
    HubRefused(HubRefusal),
    /// Azure has throttled Berth. `scope` is set if the call was not sent because its DPS is in back-off.
    Throttled { scope: Option<ScopeNo> },
    /// The budget of the scope or hub `service` is spent. `scope` is set if that blocks all calls to a DPS instance.
    BudgetSpent { service: String, per_minute: u64, scope: Option<ScopeNo> },
    /// Too many calls are waiting.
    Overloaded,
    /// The operation is impossible for this device.
    Permanent,
    /// The device, its enrollment or the leader has changed.
    Superseded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HubRefusal {
    /// The hub has spent its daily messages.
    OutOfMessages,
    /// The hub's tier lacks the feature. A Basic hub has no twins.
    NotInTier,
    Denied,
}

impl FailureCause {
    fn log_kind(&self) -> Option<&'static str> {
        Some(match self {
            Self::Unavailable | Self::Postponed | Self::InvalidResponse => "azure_unavailable",
            Self::NoDpsAccess => "dps_credential",
            Self::NoHubAccess | Self::HubRefused(_) => "hub_credential",
            Self::Throttled { .. } | Self::BudgetSpent { .. } | Self::Overloaded => "budget_spent",
            Self::Undelivered
            | Self::MethodRejected
            | Self::DeviceOffline
            | Self::DeviceSilent
            | Self::Permanent
            | Self::Superseded => return None,
        })
    }

    /// Returns true if a retry can succeed without an operator.
    pub fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Unavailable
                | Self::Postponed
                | Self::Throttled { .. }
                | Self::BudgetSpent { .. }
                | Self::Overloaded
        )
    }

    pub(crate) fn is_budget_spent(&self) -> bool {
        matches!(self, Self::BudgetSpent { .. })
    }

    /// Returns true if a hub is closed to this kind of call, so that an early retry cannot succeed.
    pub fn is_closed_hub(&self) -> bool {
        matches!(self, Self::NoHubAccess | Self::HubRefused(_))
    }

    /// Returns true if DPS does not let Berth read a listing, so that an early retry cannot succeed.
    pub fn is_closed_listing(&self) -> bool {
        matches!(self, Self::NoDpsAccess | Self::InvalidResponse)
    }

    /// Returns the error for an API call that cannot succeed without Azure.
    pub fn into_api_error(self, device: &DeviceId, problem: String, retry_after: Duration) -> ApiError {
        match self {
            Self::BudgetSpent { service, per_minute, .. } => {
                ApiError::BudgetSpent { place: service, per_minute, retry_after }
            }
            Self::Overloaded => overloaded_error(),
            _ => ApiError::Unverified { device: device.to_string(), problem, retry_after, is_held: false },
        }
    }
}

pub fn overloaded_error() -> ApiError {
    ApiError::Overloaded {
        what: "calls that wait for DPS".to_owned(),
        limit: WAITING_MAX as u64,
        retry_after: RETRY_DELAY,
    }
}

pub type QueryResult<T> = Result<T, QueryError>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QueryError {
    pub cause: FailureCause,
    pub problem: String,
    /// Zero if a retry cannot succeed.
    pub retry_after: Duration,
    /// True if a call to Azure failed. Only such errors are worth caching.
    pub is_from_azure: bool,
}

impl QueryError {
    pub fn new(cause: FailureCause, problem: impl ToString, retry_after: Duration) -> Self {
        let mut problem = problem.to_string();
        if problem.len() > PROBLEM_BYTES_MAX {
            problem.replace_range(problem.floor_char_boundary(PROBLEM_BYTES_MAX - "...".len()).., "...");
        }
        Self { cause, problem, retry_after, is_from_azure: false }
    }

    pub fn temporary(problem: impl ToString) -> Self {
        Self::new(FailureCause::Unavailable, problem, RETRY_DELAY)
    }

    pub fn permanent(problem: impl ToString) -> Self {
        Self::new(FailureCause::Permanent, problem, Duration::ZERO)
    }

    pub fn superseded() -> Self {
        Self::new(FailureCause::Superseded, "the device or the leader changed", Duration::ZERO)
    }

    pub fn overloaded() -> Self {
        Self::new(FailureCause::Overloaded, "too many calls are waiting for Azure", RETRY_DELAY)
    }

    pub fn timed_out() -> Self {
        Self::temporary("Azure has not answered yet")
    }
}

impl From<FenceError> for QueryError {
    fn from(error: FenceError) -> Self {
        let cause = match error {
            FenceError::OnHold(_) => FailureCause::Permanent,
            _ => FailureCause::Unavailable,
        };
        Self::new(cause, error, error.retry_after())
    }
}

impl From<QueryError> for CheckObservation {
    fn from(error: QueryError) -> Self {
        let failure = match error.cause {
            FailureCause::Superseded => return Self::Changed,
            FailureCause::Permanent => CheckFailure::Permanent,
            FailureCause::InvalidResponse => CheckFailure::Refused,
            FailureCause::NoDpsAccess => CheckFailure::Unauthorized,
            _ => CheckFailure::Unavailable,
        };
        Self::Failed { failure, problem: error.problem, retry_after: error.retry_after }
    }
}
