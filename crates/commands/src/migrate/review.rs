//! Shows the review of a move, and converts the errors of its start.

use berth_client::Error;
use berth_core::risk::RiskKinds;
use berth_ops::review::Review;
use berth_ops::start::StartError;
use serde_json::json;

use crate::failure::Failure;
use crate::screen::Screen;

/// Prints the warnings and adds the review to the JSON result.
pub(super) fn report(review: &Review, screen: &mut Screen) {
    for warning in &review.warnings {
        screen.print_diagnostic(&format!("warning: {warning}"));
    }
    screen.close_with(&review.risks);
    screen.attach("warnings", json!(review.warnings));
    screen.attach("risks", json!(review.risks));
}

/// Fails unless `kinds` is empty, and then shows the review first.
pub(super) fn refuse(review: &Review, kinds: RiskKinds, screen: &mut Screen) -> Result<(), Failure> {
    Ok(review.refuse(kinds).inspect_err(|_| report(review, screen))?)
}

/// Applies `--require-target`.
pub(super) fn require_target(review: &Review) -> Result<(), Failure> {
    match review.target_failure() {
        Some(cause) => {
            Err(Failure::refused(format!("--require-target failed, so nothing has changed: {cause}")))
        }
        None => Ok(()),
    }
}

impl From<StartError<Error>> for Failure {
    fn from(error: StartError<Error>) -> Self {
        match error {
            StartError::Call(error) => error.into(),
            StartError::Refused(problem) => Self::refused(problem),
        }
    }
}
