//! Marks the findings of a plan that need consent, and withholds the commands that would escape it.

use berth_core::risk::{RiskKind, RiskKinds};
use berth_proto::{internal as peer, v1};

/// The consent that a planned move needs.
#[derive(Clone, Copy)]
pub(crate) struct Consent {
    /// Empty if the move needs no consent.
    pub(crate) unaccepted: RiskKinds,
    /// The move switches waves, which an outage stops. A rollback does not.
    pub(crate) is_cut_over: bool,
}

impl Consent {
    /// The survey has set `accept` for each loss that it found in a member.
    pub(crate) fn apply(self, findings: &mut [v1::Risk], survey: &peer::MoveSurveyed) {
        let outages = if self.is_cut_over { RiskKinds::OUTAGES } else { RiskKinds::NONE };
        let mut withholding = RiskKinds::NONE;
        for finding in findings.iter_mut() {
            let outage = RiskKinds::from_iter(outages.iter().filter(|kind| finding.is(*kind)));
            let losses = RiskKinds::known(&finding.accept) & self.unaccepted;
            finding.accept = (losses | (outage & self.unaccepted)).names();
            withholding |= losses;
            if finding.is(RiskKind::Revoked) && !survey.has_no_revoked_in_groups {
                withholding |= self.unaccepted & RiskKind::Revoked.into();
            }
        }
        if withholding.is_empty() {
            return;
        }
        for finding in findings.iter_mut().filter(|finding| !finding.commands.is_empty()) {
            finding.commands.clear();
            finding.undo_commands.clear();
            finding.accept = withholding.names();
            finding.text += &format!(
                "; Berth withholds the command, because it cannot hold the devices of a pointed group; remove the causes, \
                 or add --accept {withholding}"
            );
        }
    }
}
