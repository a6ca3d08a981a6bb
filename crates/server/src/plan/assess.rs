//! The one check that precedes every move. The plans of migrations, rollbacks and balances all call it.

use berth_core::plan::EnrollmentMix;
use berth_core::risk::{Outlook, Risk, RiskKind, Severity, Switch};
use berth_proto::convert::{risk_message, target_not_checked, target_warning};
use berth_proto::internal::forward_request::Call;
use berth_proto::internal::forward_response::Answer;
use berth_proto::kinds::CheckKind;
use berth_proto::{internal as peer, v1};

use crate::rpc::Api;

/// The risks that keep DPS from assigning a device to its destination.
const STUCK: [RiskKind; 6] = [
    RiskKind::NoLever,
    RiskKind::EnrollmentDisabled,
    RiskKind::KeepsHub,
    RiskKind::OfGroup,
    RiskKind::OtherWebhook,
    RiskKind::HubNotOffered,
];
const UNEXPECTED: &str = "unexpected response from the leader";

/// The facts about a move that were read from Azure.
pub(crate) struct Inspection {
    pub(crate) survey: peer::MoveSurveyed,
    target_checks: Vec<v1::Check>,
    is_origin_lost: bool,
}

impl Inspection {
    pub(crate) fn mix(&self) -> EnrollmentMix {
        EnrollmentMix {
            sampled: self.survey.enrollments.as_ref().map_or(0, |enrollments| enrollments.read),
            in_groups: self.survey.in_groups,
            without_keys: self.survey.without_keys,
        }
    }
}

pub(crate) struct Assessment {
    /// Findings of any severity.
    pub(crate) findings: Vec<v1::Risk>,
    pub(crate) target_checks: Vec<v1::Check>,
    /// Its risks have moved to `findings`.
    pub(crate) survey: peer::MoveSurveyed,
    /// Time until the last device that Berth can redirect has registered, if anything limits it.
    pub(crate) duration_ms: Option<u64>,
}

impl Api {
    /// Never fails: a fact that cannot be read becomes a finding.
    pub(crate) async fn inspect(&self, request: peer::SurveyMove) -> Inspection {
        let is_origin_lost = request.is_origin_lost;
        let targets = peer::CheckTargets {
            pairs: request.pairs.clone(),
            is_evacuation: request.is_urgent,
            is_origin_lost,
        };
        let (survey, target_checks) =
            tokio::join!(Box::pin(self.survey(request)), Box::pin(self.check_targets(targets)));
        Inspection { survey, target_checks, is_origin_lost }
    }

    /// `advice` has the findings from the directory.
    pub(crate) fn assess(&self, inspection: Inspection, switch: Switch, advice: Vec<Risk>) -> Assessment {
        let Inspection { mut survey, target_checks, is_origin_lost } = inspection;
        let mut findings = Vec::from_iter(advice.into_iter().map(risk_message));
        findings.append(&mut survey.risks);
        let stuck = findings
            .iter()
            .filter(|risk| risk.commands.is_empty() && STUCK.iter().any(|kind| risk.is(*kind)));
        let (mut risks, duration_ms) = switch.risks(&Outlook {
            stuck: stuck.map(|risk| risk.devices).sum(),
            awaits_command: findings.iter().any(|risk| !risk.commands.is_empty()),
            is_destination_down: findings.iter().any(|risk| risk.is(RiskKind::DestinationDown)),
            is_origin_down: findings.iter().any(|risk| risk.is(RiskKind::OriginDown)),
            is_dps_down: findings.iter().any(|risk| risk.is(RiskKind::DpsDown)),
            are_disconnected: is_origin_lost && survey.origins_up.is_empty(),
        });
        if is_origin_lost && !survey.origins_up.is_empty() {
            let text = format!(
                "the source still responds ({}); omit --source-lost to keep the twins",
                survey.origins_up.join(", ")
            );
            risks.push(Risk::new(RiskKind::SourceLost, text));
        }
        risks.extend(target_checks.iter().filter_map(|check| self.target_risk(check)));
        findings.extend(risks.into_iter().map(risk_message));
        Assessment { findings, target_checks, survey, duration_ms }
    }

    /// Asks the leader to learn missing registration IDs. The plan proceeds if that fails.
    pub(crate) async fn learn_registrations(&self) {
        if self.reconciler.raft.leading_term().is_some() {
            return self.reconciler.learn_registrations().await;
        }
        let _ = self.ask_leader(Call::ReadEnrollments(peer::ReadEnrollments {})).await;
    }

    async fn survey(&self, request: peer::SurveyMove) -> peer::MoveSurveyed {
        if self.reconciler.raft.leading_term().is_some() {
            return self.migrator.survey(request).await;
        }
        let cause = match self.ask_leader(Call::SurveyMove(request.clone())).await {
            Ok(Answer::MoveSurveyed(survey)) => return survey,
            Ok(_) => UNEXPECTED.to_owned(),
            Err(cause) => cause,
        };
        let mut survey = self.migrator.survey(request).await;
        survey.risks.retain(|risk| !risk.is(RiskKind::NotChecked));
        let text = format!("Berth could not check the hubs and devices in Azure: {cause}");
        survey.risks.push(risk_message(Risk::new(RiskKind::NotChecked, text)));
        if let Some(enrollments) = &mut survey.enrollments {
            enrollments.trouble = cause;
        }
        survey
    }

    async fn check_targets(&self, request: peer::CheckTargets) -> Vec<v1::Check> {
        if request.pairs.is_empty() {
            return Vec::new();
        }
        if self.arm.is_none() {
            let kind = CheckKind::NotConfigured.as_str().to_owned();
            let fix = "set it to an identity with the Reader role".to_owned();
            return vec![v1::Check { kind, fix, ..target_not_checked("azure.arm_credential is not set") }];
        }
        if self.reconciler.raft.leading_term().is_some() {
            return self.doctor.check_targets(request).await;
        }
        match self.ask_leader(Call::CheckTargets(request)).await {
            Ok(Answer::TargetsChecked(result)) => result.checks,
            Ok(_) => vec![target_not_checked(UNEXPECTED)],
            Err(cause) => vec![target_not_checked(&cause)],
        }
    }

    fn target_risk(&self, check: &v1::Check) -> Option<Risk> {
        let severity = match check.status() {
            // The credential is optional, so only a plan mentions that it is missing.
            _ if self.arm.is_none() => Severity::Note,
            v1::CheckStatus::Problem => Severity::Problem,
            _ => Severity::Warning,
        };
        Some(Risk::new(RiskKind::TargetCheck, target_warning(check)?).with_severity(severity))
    }

    pub(crate) async fn ask_leader(&self, call: Call) -> Result<Answer, String> {
        let response = self.reconciler.forward(peer::ForwardRequest { call: Some(call) }).await;
        response.map_err(|error| error.to_string())?.answer.ok_or_else(|| UNEXPECTED.to_owned())
    }
}
