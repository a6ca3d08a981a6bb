//! The findings of the check that precedes every move.

pub use berth_core::risk::RiskKind;
use berth_core::risk::Severity;
use berth_proto::convert::{risk_message, target_warning};
use berth_proto::v1::{self, RiskSeverity};

use crate::names::Name;

/// Phrases in the warnings of nodes that send no kinds. They must match the released wording.
const RELEASED_PHRASES: [(&str, RiskKind); 11] = [
    ("twins that survived an outage", RiskKind::TwinOverwritten),
    ("above Azure's limit", RiskKind::HubLimit),
    ("unreachable", RiskKind::Unreachable),
    ("you must accept members with no lever", RiskKind::StartBlocked),
    ("nudge", RiskKind::NoNudge),
    ("still accepts new devices", RiskKind::SourceOpen),
    ("have no reprovisioning policy", RiskKind::NoPolicy),
    ("queued cloud-to-device messages", RiskKind::Assumption),
    ("the plan detects ", RiskKind::Assumption),
    ("the estimate ", RiskKind::Assumption),
    ("[NOT_CONFIGURED]", RiskKind::Assumption),
];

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

    pub fn has_severity(&self, severity: RiskSeverity) -> bool {
        self.severity.number() == i32::from(severity)
    }
}

pub fn texts<'a>(risks: impl IntoIterator<Item = &'a Risk>) -> Vec<String> {
    risks.into_iter().map(|risk| risk.text.clone()).collect()
}

/// Returns the fields `risks` and `advice`. If a node of an earlier release has sent neither, derives them from its text.
pub fn findings<'a>(
    [risks, advice]: [&[v1::Risk]; 2],
    warnings: impl IntoIterator<Item = &'a String>,
    checks: &[v1::Check],
) -> (Vec<Risk>, Vec<Risk>) {
    let mut all = [risks, advice].concat();
    if all.is_empty() {
        all.extend(warnings.into_iter().map(|text| classify(text, checks)));
    }
    all.iter().map(Risk::new).partition(|risk| risk.severity.number() <= RiskSeverity::Warning.into())
}

fn classify(text: &str, checks: &[v1::Check]) -> v1::Risk {
    let check = checks.iter().find(|check| target_warning(check).as_deref() == Some(text));
    let phrase = RELEASED_PHRASES.iter().find(|(phrase, _)| text.contains(phrase));
    let risk = |kind| berth_core::risk::Risk::new(kind, text);
    risk_message(match (check, phrase) {
        (Some(check), _) if check.status() == v1::CheckStatus::Problem => {
            risk(RiskKind::TargetCheck).with_severity(Severity::Problem)
        }
        (_, Some((_, kind))) => risk(*kind),
        (Some(_), None) => risk(RiskKind::TargetCheck),
        (None, None) => risk(RiskKind::Other),
    })
}
