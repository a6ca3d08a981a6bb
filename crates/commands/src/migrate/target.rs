//! Acts on the results of a plan's target check.

use berth_client::v1::{Check, CheckStatus};
use berth_proto::convert::{target_not_checked, target_warning};

use crate::failure::Failure;

/// Omits the note that the cluster has no credential for the check. Only a plan prints that.
pub(super) fn warnings(checks: &[Check]) -> Vec<String> {
    checks.iter().filter(|check| check.kind != "NOT_CONFIGURED").filter_map(target_warning).collect()
}

/// Returns true if the operator should be asked. With `--require-target`, fails instead.
pub(super) fn needs_consent(checks: &[Check], is_required: bool) -> Result<bool, Failure> {
    let absent = target_not_checked("the target has no active hub, or the node needs an upgrade");
    let worst = checks.first().unwrap_or(&absent);
    if is_required && matches!(worst.status(), CheckStatus::Problem | CheckStatus::Incomplete) {
        let cause = target_warning(worst).unwrap_or_default();
        return Err(Failure::refused(format!("--require-target failed, so nothing has changed: {cause}")));
    }
    Ok(worst.status() == CheckStatus::Problem)
}
