//! Reads positions in the history, and words the errors of a watch.

use std::time::Duration;

use berth_client::{ApiError, Client, Error, v1};
use berth_json::history::HistoryPoint;
use berth_ops::position::{Position, Zone};
use tonic::Code;

use crate::failure::Failure;

/// Timeout of the status request that adds the valid range to an error.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// Parses a position. An error also names the valid range, if a node reports it in time.
pub(crate) async fn parse(client: &Client, text: &str) -> Result<Position, Failure> {
    let problem = match Position::parse(text, Zone::Local) {
        Ok(position) => return Ok(position),
        Err(error) => error.to_string(),
    };
    let status = client.with_deadline(STATUS_TIMEOUT).status(v1::StatusRequest {}).await.unwrap_or_default();
    let range = status.history.and_then(|history| history.start).zip(status.header).map(|(start, header)| {
        format!(
            "; the history covers {} to revision {}",
            describe(&HistoryPoint::new(start)),
            header.revision
        )
    });
    Err(Failure::usage(problem + &range.unwrap_or_default()))
}

/// Formats a revision with its local time.
pub(crate) fn describe(point: &HistoryPoint) -> String {
    format!("revision {} ({})", point.revision, Zone::Local.format(point.time.as_deref()).unwrap_or_default())
}

/// Converts the error of a watch.
pub(crate) fn failure(error: Error) -> Failure {
    match error.api_error() {
        Some(simple @ ApiError::Simple { code: Code::OutOfRange | Code::FailedPrecondition, .. }) => {
            Failure::refused(simple.to_string())
        }
        Some(ApiError::TokenBeforeRestore { .. }) => Failure::refused(
            "TOKEN_BEFORE_RESTORE: the cluster was restored from a backup after the token was issued",
        ),
        // The problem names the position, and the field is not a flag.
        Some(ApiError::Invalid(all))
            if all.first().is_some_and(|first| first.field.starts_with("after_")) =>
        {
            Failure::usage(&all[0].problem)
        }
        _ => error.into(),
    }
}

/// Like [`failure`], but also says how a typed time was read, because a node names times in UTC.
pub(crate) fn failure_at(error: Error, typed: &str, position: &Position) -> Failure {
    let is_range = matches!(error, Error::Refused { code: Code::OutOfRange | Code::InvalidArgument, .. });
    let mut failure = failure(error);
    if let Some(time) = position.time_text().filter(|_| is_range) {
        failure.message += &format!("; `{typed}` was read as {time}");
    }
    failure
}
