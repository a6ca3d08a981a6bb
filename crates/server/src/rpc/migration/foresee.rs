//! What would become of a selected population, seen before anything is written: who chooses its members later finds no other
//! migration's among them, and seats for all.

use berth_core::migration::{Conflict, MigrationSpec, Plan, Planner, Population, no_other_hub};
use berth_core::{Rejection, View};
use berth_proto::PlanToken;
use berth_proto::error::ApiError;
use berth_store::machine::{Question, Snapshot};

use super::plan::{End, selected};
use crate::directory::data_loss;
use crate::rpc::Api;
use crate::rpc::answer::Asked;

impl Api {
    /// Refuses a migration that is not what was planned, and one that would go on by itself and could not be staged as a whole.
    pub(super) async fn check_creation(
        &self,
        change: &Asked,
        spec: &MigrationSpec,
        plan: Option<&PlanToken>,
    ) -> Result<(), ApiError> {
        if let Some(plan) = plan {
            self.check_plan(plan, spec).await?;
        }
        // An evacuation takes whoever is there.
        if spec.is_evacuation() {
            self.check_seats(spec).await?;
        }
        let goes_on = spec.is_automatic && !spec.is_evacuation();
        if spec.population == Population::Listed || (plan.is_none() && !goes_on) {
            return Ok(());
        }
        if !change.validate_only() {
            self.directory.check_writes()?;
        }
        let spec = &self.directory.barrier().await?.snapshot.topology().canonical_spec(spec);
        let (snapshot, foreseen) = self.foresee(Foreseen::New(spec)).await?;
        if let Some(plan) =
            plan.filter(|plan| (plan.members, plan.digest) != (foreseen.members, foreseen.digest))
        {
            return Err(ApiError::StalePlan { planned_at: plan.revision });
        }
        if goes_on { check(&snapshot, spec, &foreseen) } else { Ok(()) }
    }

    /// Refuses to choose the members of a migration where not all that it selects could be.
    pub(super) async fn check_staging(&self, spec: &MigrationSpec) -> Result<(), ApiError> {
        let (snapshot, foreseen) = self.foresee(Foreseen::Written(spec)).await?;
        check(&snapshot, spec, &foreseen)
    }

    async fn foresee(&self, asked: Foreseen<'_>) -> Result<(Snapshot, Plan), ApiError> {
        let snapshot = self.directory.barrier().await?.snapshot;
        let begun = snapshot.view(asked).map_err(|damage| data_loss(&damage))?;
        let planner = selected(&snapshot, begun?).await?;
        let plan = snapshot.view(End(planner)).map_err(|damage| data_loss(&damage))?;
        Ok((snapshot, plan))
    }
}

/// Refuses a population of which others have a part, that is none, or that has no seats.
fn check(snapshot: &Snapshot, spec: &MigrationSpec, plan: &Plan) -> Result<(), ApiError> {
    obstacles(snapshot, spec, plan)?.into_iter().next().map_or(Ok(()), Err)
}

/// Why a population could not be staged as a whole.
pub(super) fn obstacles(
    snapshot: &Snapshot,
    spec: &MigrationSpec,
    plan: &Plan,
) -> Result<Vec<ApiError>, ApiError> {
    let mut told = Vec::new();
    let is_selected = spec.population != Population::Listed;
    let taken = plan.conflicts.get(&Conflict::InMigration).and_then(|found| found.samples.first());
    if let Some(sample) = taken.filter(|_| is_selected && !spec.is_evacuation()) {
        let mapping = snapshot.device(&sample.device).map_err(|damage| data_loss(&damage))?;
        if let Some(member) = mapping.and_then(|mapping| mapping.member) {
            let (device, migration) = (sample.device.to_string(), member.migration);
            told.push(Rejection::InMigration { device, migration }.into());
        }
    }
    // Whoever has a place emptied means it to be closed also where nobody is there: then that is all, and it is done.
    let is_void = plan.asked == 0
        && (spec.cordons_source && spec.is_automatic)
        && (spec.routes.is_empty() && spec.traffic.is_empty());
    told.extend(plan.obstacles.iter().filter(|_| !is_void).map(|obstacle| in_words(spec, obstacle)));
    Ok(told)
}

pub(super) fn in_words(spec: &MigrationSpec, obstacle: &Rejection) -> ApiError {
    match obstacle {
        Rejection::Full { hard: u64::MAX, .. } => no_other_hub(spec).into(),
        obstacle => obstacle.clone().into(),
    }
}

/// A migration whose members are not chosen yet.
pub(super) enum Foreseen<'a> {
    /// It is about to be written down.
    New(&'a MigrationSpec),
    /// It is.
    Written(&'a MigrationSpec),
}

impl Question for Foreseen<'_> {
    type Answer = Result<Planner, Rejection>;

    fn ask(self, view: &impl View) -> Self::Answer {
        match self {
            Self::New(spec) => Planner::new(view, spec.clone()),
            Self::Written(spec) => Planner::of_written(view, spec.clone()),
        }
    }
}
