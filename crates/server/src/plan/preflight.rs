//! Checks a selected population before anything is written: no device may be in another migration, and the
//! target must have capacity for all of them.

use berth_consensus::directory::data_loss;
use berth_core::migration::{Conflict, MigrationSpec, Population, no_other_hub};
use berth_core::plan::{Plan, Planner};
use berth_core::{Rejection, View};
use berth_proto::PlanToken;
use berth_proto::error::ApiError;
use berth_store::machine::{Snapshot, ViewQuery};

use super::migration::{FinishPlan, add_selected};
use crate::rpc::Api;
use crate::rpc::common::WriteContext;

impl Api {
    /// Rejects a migration that no longer matches its plan, or an automatic migration that could not be
    /// staged completely.
    pub(crate) async fn check_creation(
        &self,
        write: &WriteContext,
        spec: &MigrationSpec,
        plan: Option<&PlanToken>,
    ) -> Result<(), ApiError> {
        if let Some(plan) = plan {
            self.check_plan(plan, spec).await?;
        }
        // An evacuation takes every device at its source, so only capacity matters.
        if spec.is_evacuation() {
            self.check_capacity(spec).await?;
        }
        let stages_automatically = spec.is_automatic && !spec.is_evacuation();
        if spec.population == Population::Listed || (plan.is_none() && !stages_automatically) {
            return Ok(());
        }
        if !write.validate_only() {
            self.directory.check_writes()?;
        }
        let spec = &self.directory.barrier().await?.snapshot.topology().canonical_spec(spec);
        let (snapshot, simulated) = self.simulate(StartPreflight::New(spec)).await?;
        if let Some(plan) =
            plan.filter(|plan| (plan.members, plan.digest) != (simulated.members, simulated.digest))
        {
            return Err(ApiError::StalePlan { planned_at: plan.revision });
        }
        if stages_automatically { check_obstacles(&snapshot, spec, &simulated) } else { Ok(()) }
    }

    /// Fails unless every selected device can be staged.
    pub(crate) async fn check_staging(&self, spec: &MigrationSpec) -> Result<(), ApiError> {
        let (snapshot, simulated) = self.simulate(StartPreflight::Existing(spec)).await?;
        check_obstacles(&snapshot, spec, &simulated)
    }

    async fn simulate(&self, query: StartPreflight<'_>) -> Result<(Snapshot, Plan), ApiError> {
        let snapshot = self.directory.barrier().await?.snapshot;
        let planner = snapshot.view(query).map_err(|damage| data_loss(&damage))?;
        let planner = add_selected(&snapshot, planner?).await?;
        let plan = snapshot.view(FinishPlan(planner)).map_err(|damage| data_loss(&damage))?;
        Ok((snapshot, plan))
    }
}

/// Fails if the population overlaps another migration, is empty, or exceeds the target's capacity.
fn check_obstacles(snapshot: &Snapshot, spec: &MigrationSpec, plan: &Plan) -> Result<(), ApiError> {
    obstacles(snapshot, spec, plan)?.into_iter().next().map_or(Ok(()), Err)
}

/// Returns all reasons that prevent staging the whole population.
pub(crate) fn obstacles(
    snapshot: &Snapshot,
    spec: &MigrationSpec,
    plan: &Plan,
) -> Result<Vec<ApiError>, ApiError> {
    let mut errors = Vec::new();
    let is_selected = spec.population != Population::Listed;
    let overlap = plan.conflicts.get(&Conflict::InMigration).and_then(|conflict| conflict.samples.first());
    if let Some(sample) = overlap.filter(|_| is_selected && !spec.is_evacuation()) {
        let mapping = snapshot.device(&sample.device).map_err(|damage| data_loss(&damage))?;
        if let Some(member) = mapping.and_then(|mapping| mapping.member) {
            let (device, migration) = (sample.device.to_string(), member.migration);
            errors.push(Rejection::InMigration { device, migration }.into());
        }
    }
    // Draining an empty source is valid: the migration cordons the source and completes.
    let only_cordons = plan.candidates == 0
        && (spec.cordons_source && spec.is_automatic)
        && (spec.routes.is_empty() && spec.traffic.is_empty());
    errors.extend(
        plan.obstacles.iter().filter(|_| !only_cordons).map(|obstacle| obstacle_error(spec, obstacle)),
    );
    Ok(errors)
}

pub(crate) fn obstacle_error(spec: &MigrationSpec, obstacle: &Rejection) -> ApiError {
    match obstacle {
        Rejection::Full { hard: u64::MAX, .. } => no_other_hub(spec).into(),
        obstacle => obstacle.clone().into(),
    }
}

/// Creates a planner for a migration whose members are not staged yet.
pub(crate) enum StartPreflight<'a> {
    /// The migration is about to be created.
    New(&'a MigrationSpec),
    Existing(&'a MigrationSpec),
}

impl ViewQuery for StartPreflight<'_> {
    type Output = Result<Planner, Rejection>;

    fn run(self, view: &impl View) -> Self::Output {
        match self {
            Self::New(spec) => Planner::new(view, spec.clone()),
            Self::Existing(spec) => Planner::for_existing(view, spec.clone()),
        }
    }
}
