//! Converts the resolver's errors to those of a node's HTTP API.

use berth_client::{ApiError, Error, NoHub, ResolveError};
use berth_proto::v1::ErrorReason;
use berth_web::parts::Problem;
use http::StatusCode;
use tonic::{Code, Status};

/// Every outage becomes `UNAVAILABLE`, so that the app knows that a retry can help.
pub(crate) fn status(error: Error) -> Status {
    let (is_unavailable, is_denied) = (error.is_unavailable(), error.is_access_denied());
    match error {
        Error::Refused { reason, code } if is_denied && reason.reason() == "UNSPECIFIED" => {
            ApiError::with_reason(code, ErrorReason::Unauthenticated, reason).into()
        }
        Error::Refused { reason, code }
            if !is_unavailable || matches!(code, Code::Unavailable | Code::ResourceExhausted) =>
        {
            (*reason).into()
        }
        _ if is_unavailable => Status::unavailable(format!("the cluster is down or has no quorum: {error}")),
        _ => Status::internal(error.to_string()),
    }
}

pub(crate) fn for_resolution(error: ResolveError) -> Problem {
    match error {
        ResolveError::Failed(error) => status(error).into(),
        ResolveError::NoHub(NoHub { device_id, kind, epoch, remember_for, confirmed: true }) => {
            Status::from(ApiError::NoHub { device: device_id, kind, epoch, remember_for }).into()
        }
        // A stale replica cannot prove that a device is gone.
        ResolveError::NoHub(no_hub) => {
            let detail =
                format!("the cluster has no quorum, or too little time, to confirm that {no_hub}; try again");
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, "NO_QUORUM", detail)
        }
    }
}

/// A node's advice names a setting that the agent does not have.
pub(crate) fn for_origin(problem: Problem) -> Problem {
    if problem.reason() != "HOST_NOT_ALLOWED" {
        return problem;
    }
    let detail = "the Host header does not name this machine; use 127.0.0.1 or localhost";
    Problem::new(StatusCode::FORBIDDEN, "HOST_NOT_ALLOWED", detail)
}

/// Returns the problem's reason if this release knows it, because a node's text must not create kinds.
pub(crate) fn log_kind(problem: &Problem) -> &'static str {
    const PREFIX: &str = "ERROR_REASON_";
    let reason = ErrorReason::from_str_name(&format!("{PREFIX}{}", problem.reason()));
    reason.map_or("UNAVAILABLE", |reason| reason.as_str_name().trim_start_matches(PREFIX))
}
