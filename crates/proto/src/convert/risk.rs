//! Converts the findings of a plan.

use berth_core::risk::{Risk, RiskKind, Severity};

use crate::v1::{self, RiskSeverity};

pub fn risk_message(risk: Risk) -> v1::Risk {
    let severity = match risk.severity {
        Severity::Problem => RiskSeverity::Problem,
        Severity::Warning => RiskSeverity::Warning,
        Severity::Advice => RiskSeverity::Advice,
        Severity::Note => RiskSeverity::Note,
    };
    v1::Risk {
        kind: risk.kind.name().to_owned(),
        severity: severity.into(),
        devices: risk.devices,
        examples: risk.examples.iter().map(ToString::to_string).collect(),
        text: risk.text,
        found: risk.found,
        commands: risk.commands,
        undo_commands: risk.undo_commands,
        accept: risk.accept.names(),
    }
}

/// Divides findings into the fields `risks` and `advice`, each with the most severe first.
pub fn split_risks(mut findings: Vec<v1::Risk>) -> (Vec<v1::Risk>, Vec<v1::Risk>) {
    findings.sort_by_key(v1::Risk::severity);
    findings.into_iter().partition(|finding| finding.severity() <= RiskSeverity::Warning)
}

impl v1::Risk {
    #[doc(hidden)]
    pub fn is(&self, kind: RiskKind) -> bool {
        self.kind == kind.name()
    }
}

/// The conflicts of a plan that repeat a risk.
pub const CONFLICT_RISKS: [(v1::PlanConflictClass, RiskKind); 7] = [
    (v1::PlanConflictClass::Disabled, RiskKind::Revoked),
    (v1::PlanConflictClass::KeepsHub, RiskKind::KeepsHub),
    (v1::PlanConflictClass::OfGroup, RiskKind::OfGroup),
    (v1::PlanConflictClass::OtherWebhook, RiskKind::OtherWebhook),
    (v1::PlanConflictClass::IotEdge, RiskKind::IotEdge),
    (v1::PlanConflictClass::IotEdgeChild, RiskKind::IotEdgeChild),
    (v1::PlanConflictClass::EnrollmentDisabled, RiskKind::EnrollmentDisabled),
];
