//! The results of a plan's target check.

use crate::kinds::CheckKind;
use crate::v1::{Check, CheckStatus};

pub fn target_not_checked(cause: &str) -> Check {
    Check {
        status: CheckStatus::Incomplete.into(),
        kind: CheckKind::NotChecked.as_str().to_owned(),
        subject: "target".to_owned(),
        message: format!("not checked: {cause}"),
        fix: "try again".to_owned(),
        ..Check::default()
    }
}

/// Formats a result for a list of warnings. Returns `None` if the check passed.
pub fn target_warning(check: &Check) -> Option<String> {
    let Check { subject, message, fix, kind, .. } = check;
    (check.status() != CheckStatus::Ok).then(|| format!("{subject}: {message} [{kind}]; fix: {fix}"))
}
