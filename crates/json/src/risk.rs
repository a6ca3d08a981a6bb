//! The findings of the check that precedes every move.

pub use berth_core::risk::{RiskKind, RiskKinds};
use berth_proto::convert::risk_message;
use berth_proto::v1::{self, RiskSeverity};

use crate::names::Name;

documents! {
    /// One finding about a move.
    Risk(risk: &v1::Risk) {
        /// A stable identifier, such as `DESTINATION_DOWN`.
        kind: String = risk.kind.clone(),
        severity: Name<RiskSeverity> = Name::new(risk.severity),
        /// 0 if the finding does not concern particular devices.
        devices: u64 = risk.devices,
        /// IDs of affected devices, at most 10.
        examples: Vec<String> = risk.examples.clone(),
        /// The consequence and the next step. The wording may change.
        text: String = risk.text.clone(),
        /// Shell commands that an operator must run before the devices can move.
        commands: Vec<String> = risk.commands.clone(),
        /// Shell commands that restore the settings from before the move.
        undo_commands: Vec<String> = risk.undo_commands.clone(),
        /// The kinds that an operator has yet to accept because of this finding. Empty for an estimate.
        accept: Vec<String> = risk.accept.clone(),
    }
}

impl Risk {
    /// Says that a check has failed.
    pub fn not_checked(text: String) -> Self {
        Self::new(&risk_message(berth_core::risk::Risk::new(RiskKind::NotChecked, text)))
    }

    pub fn is(&self, kind: RiskKind) -> bool {
        self.kind == kind.name()
    }

    /// Returns the kinds in `accept`, without those of later releases.
    pub fn unaccepted(&self) -> RiskKinds {
        RiskKinds::known(&self.accept)
    }

    pub fn has_severity(&self, severity: RiskSeverity) -> bool {
        self.severity.number() == i32::from(severity)
    }
}

pub fn texts<'a>(risks: impl IntoIterator<Item = &'a Risk>) -> Vec<String> {
    risks.into_iter().map(|risk| risk.text.clone()).collect()
}
