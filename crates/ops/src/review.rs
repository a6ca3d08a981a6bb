//! The review that precedes every move. Each front end shows it, and asks a person or refuses the move if it needs consent.
//!
//! A failed plan blocks no move. The review then says that nothing was checked.

use std::fmt::Display;

use berth_core::{MigrationNo, Rejection};
use berth_json::format::each;
use berth_json::migration::{RollbackPlan, number};
use berth_json::plan::{ENROLLMENTS_MAX, Unreachable};
use berth_json::risk::{self, Risk, RiskKinds};
use berth_proto::convert::{target_not_checked, target_warning};
use berth_proto::error::ApiError;
use berth_proto::v1::{self, CheckStatus};
use schemars::JsonSchema;
use serde::Serialize;

/// Requests plans. It knows the devices of a listed migration.
pub trait Planner: Sync {
    type Error: Display;

    fn plan(
        &self,
        start: v1::PlanMigrationStart,
    ) -> impl Future<Output = Result<v1::PlanMigrationResponse, Self::Error>> + Send;
}

#[derive(Debug, Default, Serialize, JsonSchema)]
pub struct Review {
    /// The problems and warnings of the move, the most severe first. Use a dry run to see them first.
    pub risks: Vec<Risk>,
    /// The texts to show.
    pub warnings: Vec<String>,
    #[serde(skip)]
    pub unreachable: Option<Unreachable>,
    /// The most severe result of the target check.
    #[serde(skip)]
    target_check: Option<v1::Check>,
    /// The members for which a start needs `accept_no_lever`.
    #[serde(skip)]
    pub without_lever: u64,
}

/// The refusal of a move whose risks are not accepted.
#[derive(Debug)]
pub struct Unaccepted {
    kinds: RiskKinds,
    /// Names each kind with its devices.
    pub risks: String,
}

impl Display for Unaccepted {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { kinds, risks } = self;
        write!(
            f,
            "the move has risks that are not accepted, so nothing has changed: {risks}; remove the causes, or add --accept {kinds}"
        )
    }
}

fn name_with_devices(risk: &Risk) -> String {
    let examples = Vec::from_iter(risk.examples.iter().map(|device| format!("`{device}`"))).join(", ");
    match risk.devices {
        _ if examples.is_empty() => risk.kind.clone(),
        devices if devices > risk.examples.len() as u64 => {
            format!("{} (about {devices} devices, such as {examples})", risk.kind)
        }
        _ => format!("{} ({examples})", risk.kind),
    }
}

impl Review {
    pub fn of_plan(planned: &Result<v1::PlanMigrationResponse, impl Display>) -> Self {
        match planned.as_ref().map(|response| &response.plan) {
            Ok(Some(plan)) => Self {
                unreachable: plan.unreachable.as_ref().map(Unreachable::new),
                without_lever: plan
                    .advice
                    .iter()
                    .find(|advice| advice.is(risk::RiskKind::StartBlocked))
                    .map_or(0, |advice| advice.devices),
                ..Self::new(each(&plan.risks, Risk::new), &plan.target_checks)
            },
            Ok(None) => Self::failed(&"the plan is missing"),
            Err(error) => Self::failed(error),
        }
    }

    /// Reviews the members that a migration has staged. Azure may have changed since its creation.
    pub async fn of_staged(planner: &impl Planner, name: &str, accept: &[String]) -> Self {
        let start = v1::PlanMigrationStart {
            accept: accept.to_vec(),
            migration: name.to_owned(),
            enrollments_max: ENROLLMENTS_MAX,
            ..Default::default()
        };
        Self::of_plan(&planner.plan(start).await)
    }

    pub fn of_rollback(planned: &Result<RollbackPlan, impl Display>) -> Self {
        match planned {
            Ok(plan) => Self { warnings: plan.warnings.clone(), ..Self::new(plan.risks.clone(), &[]) },
            Err(error) => Self::failed(error),
        }
    }

    pub fn of_balance(plan: &v1::BalancePlan) -> Self {
        Self::new(each(&plan.risks, Risk::new), &plan.target_checks)
    }

    pub fn needs_consent(&self) -> bool {
        self.risks.iter().any(|risk| risk.has_severity(v1::RiskSeverity::Problem))
    }

    /// Returns the losses that the plan has found in members, and that are not accepted.
    pub fn losses(&self) -> RiskKinds {
        self.unaccepted() & RiskKinds::LOSSES
    }

    /// Like [`Self::losses`], for a move that starts now. A cut-over also needs consent to switch during an outage.
    pub fn before_start(&self) -> RiskKinds {
        self.unaccepted() & (RiskKinds::LOSSES | RiskKinds::OUTAGES)
    }

    fn unaccepted(&self) -> RiskKinds {
        self.risks.iter().map(Risk::unaccepted).collect()
    }

    /// Refuses the move unless `kinds` is empty. They come from [`Self::losses`] or [`Self::before_start`].
    pub fn refuse(&self, kinds: RiskKinds) -> Result<(), Unaccepted> {
        if kinds.is_empty() {
            return Ok(());
        }
        let risks = kinds.iter().filter_map(|kind| self.risks.iter().find(|risk| risk.is(kind)));
        Err(Unaccepted { kinds, risks: Vec::from_iter(risks.map(name_with_devices)).join(", ") })
    }

    /// Refuses a start that needs `accept_no_lever`. The node itself lets a cut-over start with members that have no scope.
    pub fn refuse_without_lever(&self, name: &str, is_accepted: bool) -> Result<(), ApiError> {
        if is_accepted || self.without_lever == 0 {
            return Ok(());
        }
        let migration = MigrationNo(number(name).parse().unwrap_or_default());
        Err(ApiError::Rejected(Rejection::NoLever { migration, members: self.without_lever }))
    }

    /// Returns the reason why the target is not known to serve the devices, if any.
    pub fn target_failure(&self) -> Option<String> {
        let absent = target_not_checked("the target has no active hub");
        let worst = self.target_check.as_ref().unwrap_or(&absent);
        let down = self.risks.iter().find(|risk| risk.is(risk::RiskKind::DestinationDown));
        match (worst.status(), down) {
            (CheckStatus::Problem, _) | (CheckStatus::Incomplete, None) => target_warning(worst),
            _ => down.map(|risk| risk.text.clone()),
        }
    }

    fn new(risks: Vec<Risk>, checks: &[v1::Check]) -> Self {
        Self {
            warnings: risk::texts(&risks),
            risks,
            unreachable: None,
            without_lever: 0,
            target_check: checks.first().cloned(),
        }
    }

    fn failed(error: &impl Display) -> Self {
        let risk = Risk::not_checked(format!("could not predict the effects of the move: {error}"));
        Self::new(vec![risk], &[target_not_checked(&error.to_string())])
    }
}
