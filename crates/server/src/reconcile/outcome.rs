//! The result of a verification, and the error of every operation that involves DPS or a hub.

use std::time::Duration;

use berth_core::member_check::{CheckFailure, CheckObservation};
use berth_core::reconcile::{Absence, Drift};
use berth_core::{DeviceId, ScopeNo};
use berth_proto::error::ApiError;

use crate::fence::NoWrite;

/// Default retry delay after a temporary failure.
pub const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum calls per node that wait for Azure or for the leader. The limit leaves capacity for ordinary lookups.
pub const WAITING_MAX: usize = 2_048;
const PROBLEM_BYTES_MAX: usize = 256;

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
    Negative { kind: Absence, drift: Option<Drift> },
    /// The query failed, and the mapping is unchanged.
    NotVerified { problem: String, cause: Cause },
    /// The device or the leader changed during the query. The caller should read the directory again.
    Superseded,
}

impl Finding {
    pub(crate) fn negative(kind: Absence) -> Self {
        Self::Negative { kind, drift: None }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
// RENAME Found=Verification
pub struct Found {
    pub finding: Finding,
    /// The time until another verification is useful. Zero if none is needed or possible.
    // RENAME again_after=retry_after
    pub again_after: Duration,
}

impl Found {
    pub(crate) fn new(finding: Finding, ttl_ms: u64) -> Self {
        Self { finding, again_after: Duration::from_millis(ttl_ms) }
    }

    pub(crate) fn superseded() -> Self {
        Self::new(Finding::Superseded, 0)
    }

    /// Turns `NotVerified` and `Superseded` into errors.
    pub(crate) fn into_result(self) -> QueryResult<Self> {
        match self.finding {
            Finding::NotVerified { problem, cause } => Err(QueryError::new(cause, problem, self.again_after)),
            Finding::Superseded => Err(QueryError::superseded()),
            _ => Ok(self),
        }
    }
}

impl From<QueryError> for Found {
    fn from(QueryError { cause, problem, retry_after, .. }: QueryError) -> Self {
        match cause {
            Cause::Superseded => Self::superseded(),
            _ => Self { finding: Finding::NotVerified { problem, cause }, again_after: retry_after },
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
// RENAME Cause=FailureCause
pub enum Cause {
    /// A temporary failure, such as an outage or a timeout.
    // RENAME Away=Unavailable
    Away,
    /// Azure rejected the request or returned an invalid response. A retry may fail in the same way.
    InvalidResponse,
    /// The DPS credential is missing or was rejected.
    NoDpsAccess,
    /// The hub credential, which is optional, is missing or was rejected.
    NoHubAccess,
    /// Azure has throttled Berth. `scope` is set if the call was not sent because its DPS is in back-off.
    Throttled { scope: Option<ScopeNo> },
    /// The budget of the scope or hub `service` is spent. `scope` is set if that blocks all calls to a DPS instance.
    BudgetSpent { service: String, per_minute: u64, scope: Option<ScopeNo> },
    /// Too many calls are waiting.
    // RENAME Crowded=Overloaded
    Crowded,
    /// The operation is impossible for this device.
    Permanent,
    /// The device, its enrollment or the leader has changed.
    Superseded,
}

impl Cause {
    /// Returns the error for an API call that cannot succeed without Azure.
    // RENAME refusal=into_api_error
    pub fn refusal(self, device: &DeviceId, problem: String, retry_after: Duration) -> ApiError {
        match self {
            Self::BudgetSpent { service, per_minute, .. } => {
                ApiError::BudgetSpent { place: service, per_minute, retry_after }
            }
            Self::Crowded => overloaded_error(),
            _ => ApiError::Unverified { device: device.to_string(), problem, retry_after },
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
    pub cause: Cause,
    pub problem: String,
    /// Zero if a retry cannot succeed.
    pub retry_after: Duration,
    /// True if a call to Azure failed. Only such errors are worth caching.
    pub is_from_azure: bool,
}

impl QueryError {
    pub fn new(cause: Cause, problem: impl ToString, retry_after: Duration) -> Self {
        let mut problem = problem.to_string();
        problem.truncate(problem.floor_char_boundary(PROBLEM_BYTES_MAX));
        Self { cause, problem, retry_after, is_from_azure: false }
    }

    pub fn temporary(problem: impl ToString) -> Self {
        Self::new(Cause::Away, problem, RETRY_DELAY)
    }

    pub fn permanent(problem: impl ToString) -> Self {
        Self::new(Cause::Permanent, problem, Duration::ZERO)
    }

    pub fn superseded() -> Self {
        Self::new(Cause::Superseded, "the device or the leader changed", Duration::ZERO)
    }

    pub fn overloaded() -> Self {
        Self::new(Cause::Crowded, "too many calls wait for Azure", RETRY_DELAY)
    }

    pub fn timed_out() -> Self {
        Self::temporary("Azure has not answered yet")
    }
}

impl From<NoWrite> for QueryError {
    fn from(error: NoWrite) -> Self {
        Self::new(Cause::Away, error, error.retry_after())
    }
}

impl From<QueryError> for CheckObservation {
    fn from(error: QueryError) -> Self {
        let failure = match error.cause {
            Cause::Superseded => return Self::Changed,
            Cause::Permanent => CheckFailure::Permanent(error.problem),
            Cause::InvalidResponse => CheckFailure::InvalidResponse,
            Cause::NoDpsAccess => CheckFailure::Unauthorized,
            _ => CheckFailure::Unavailable,
        };
        Self::Failed { failure, retry_after: error.retry_after }
    }
}
