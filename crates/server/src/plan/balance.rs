//! Plans a balance from one snapshot.

mod create;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use berth_core::balance::{self, BalancePlan, BalanceSpec, Cohort, Fleet, Goal};
use berth_core::plan::{CostChange, PLAN_ENROLLMENTS_MAX, PLAN_PAIRS_MAX};
use berth_core::risk::{RiskKinds, Switch};
use berth_core::{HubName, LabelSetNo, Labels, Mapping, StampName};
use berth_edge::scan_pool;
use berth_migrate::name_groups;
use berth_proto::convert::{Consistency, duration_message, split_risks};
use berth_proto::error::ApiError;
use berth_proto::internal::forward_request::Call;
use berth_proto::internal::forward_response::Answer;
use berth_proto::v1::migration_place::Place;
use berth_proto::{internal as peer, v1};
use berth_reconcile::has_dps;
use berth_store::machine::Snapshot;

use super::consent::Consent;
use crate::rpc::walk::count_devices;
use crate::rpc::{Api, names};

/// Azure's throttles are rates per minute.
const WITHIN_MIN: Duration = Duration::from_secs(60);

impl Api {
    /// `switch` has the options of the migrations. The plan supplies its size.
    pub(crate) async fn balance_plan(
        &self,
        request: v1::PlanBalanceRequest,
        mut switch: Switch,
    ) -> Result<v1::PlanBalanceResponse, ApiError> {
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let message = request.spec.unwrap_or_default();
        let accepted =
            RiskKinds::parse(&message.accept).map_err(|problem| ApiError::invalid("spec.accept", problem))?;
        let (fresh, spec) =
            self.directory.find(consistency, |snapshot| parse_spec(snapshot, &message)).await?;
        let mut planned = self.run_planner(&fresh.snapshot, spec.clone()).await?;
        let header = Some(self.header(&fresh));
        let mut request = survey_request(&fresh.snapshot, &spec, &planned).await?;
        request.switches_first = switch.is_first;
        let topology = Arc::clone(&fresh.snapshot.meta().topology);
        drop(fresh);
        let group_check = self.check_groups(&mut planned, spec.goal, request.clone());
        let ((), inspection) = tokio::join!(biased; group_check, self.inspect(request));
        planned.estimate(&topology, &self.reconciler.quotas.0, inspection.mix());
        let mut plan = plan_message(&planned);
        if switch.is_first {
            switch.devices = plan.moves.iter().map(|planned| planned.devices).sum();
            switch.duration_ms = planned.duration_ms;
        }
        let mut assessment = self.assess(inspection, switch, Vec::new());
        let consent = Consent { unaccepted: RiskKinds::ALL - accepted, is_cut_over: switch.is_first };
        consent.apply(&mut assessment.findings, &assessment.survey);
        plan.target_checks = assessment.target_checks;
        (plan.risks, _) = split_risks(assessment.findings);
        Ok(v1::PlanBalanceResponse { header, plan: Some(plan) })
    }

    /// Withdraws the plan's goal if it needs the allocation hook. That is a note, because a problem changes the exit code.
    async fn check_groups(&self, plan: &mut BalancePlan, goal: Goal, survey: peer::SurveyMove) {
        if !self.directory.newest().topology().has_dps() {
            return;
        }
        let request = peer::FindSplitGroups {
            sample: survey.sample,
            population: survey.population,
            empties: goal != Goal::Even,
        };
        let names = if self.reconciler.raft.leading_term().is_some() {
            self.migrator.split_groups(request).await
        } else {
            match self.ask_leader(Call::FindSplitGroups(request)).await {
                Ok(Answer::SplitGroups(groups)) => groups.names,
                _ => return plan.notes.push("the leader has not checked the enrollment groups".to_owned()),
            }
        };
        if !names.is_empty() {
            plan.meets_goal = false;
            plan.notes.push(format!(
                "the goal needs the allocation hook for {}; a pointed group sends all its devices to one hub \
                 when they next register",
                name_groups(&names)
            ));
        }
    }

    async fn run_planner(&self, snapshot: &Snapshot, spec: BalanceSpec) -> Result<BalancePlan, ApiError> {
        let cohorts = count_devices(snapshot, classifier(snapshot, &spec)).await?;
        let snapshot = snapshot.clone();
        let quotas = self.reconciler.quotas.0.clone();
        let task = scan_pool::run_long(move || {
            let fleet = Fleet {
                topology: snapshot.topology(),
                quotas: &quotas,
                cohorts: &cohorts,
                hub_seats: &|hub| snapshot.hub_seats(hub),
                stamp_seats: &|stamp| snapshot.stamp_seats(stamp),
            };
            balance::plan(&fleet, &spec)
        });
        task.await
    }
}

/// Samples the devices that the moves would take.
async fn survey_request(
    snapshot: &Snapshot,
    spec: &BalanceSpec,
    plan: &BalancePlan,
) -> Result<peer::SurveyMove, ApiError> {
    let mut request = peer::SurveyMove::default();
    let mut lists = Vec::new();
    if !plan.moves.is_empty() && snapshot.topology().has_dps() {
        lists = create::pick_members(snapshot, spec, &plan.moves, PLAN_ENROLLMENTS_MAX).await?;
    }
    let mut lists = lists.into_iter();
    let total: u64 = plan.moves.iter().map(|planned| planned.devices()).sum();
    for planned in plan.moves.iter().take(PLAN_PAIRS_MAX) {
        let from = planned.source.to_string();
        let to = planned.target.to_string();
        let share = (planned.devices() * PLAN_ENROLLMENTS_MAX as u64).div_ceil(total.max(1));
        let members = lists.next().unwrap_or_default();
        for (device, _) in members.into_iter().take(share as usize) {
            if matches!(snapshot.device(&device), Ok(Some(mapping)) if has_dps(snapshot, &device, &mapping)) {
                request.sample.push(peer::SampledMember {
                    device_id: device.to_string(),
                    from: from.clone(),
                    to: to.clone(),
                });
            }
        }
        request.pairs.push(v1::PlannedPair { from, to, devices: planned.devices() });
    }
    request.sample.truncate(PLAN_ENROLLMENTS_MAX);
    request.population = total;
    Ok(request)
}

/// Returns a function that gives the cohort of a device in `snapshot`.
fn classifier(
    snapshot: &Snapshot,
    spec: &BalanceSpec,
) -> impl Fn(&Snapshot, &Mapping) -> Option<Cohort> + use<> {
    let no_labels = Labels::default();
    let sets = snapshot.label_sets().chain([(LabelSetNo::EMPTY, &no_labels)]);
    let excluded: BTreeSet<_> = sets.filter(|(_, labels)| !spec.selects(labels)).map(|(no, _)| no).collect();
    let goal = spec.goal;
    move |snapshot, mapping| {
        Cohort::of(mapping, snapshot.migrations(), goal, !excluded.contains(&mapping.labels))
    }
}

fn parse_spec(snapshot: &Snapshot, message: &v1::BalanceSpec) -> Result<BalanceSpec, ApiError> {
    let defaults = BalanceSpec::default();
    let tolerance_points = match message.tolerance_points {
        0 => defaults.tolerance_points,
        points @ 1..=100 => points,
        points => {
            return Err(ApiError::invalid(
                "spec.tolerance_points",
                format!("{points}; 1 to 100 are allowed"),
            ));
        }
    };
    let within_seconds = match message.within.map(Duration::try_from) {
        None => defaults.within_seconds,
        Some(Ok(within)) if within >= WITHIN_MIN => within.as_secs(),
        Some(_) => return Err(ApiError::invalid("spec.within", "must be at least one minute")),
    };
    let across: BTreeSet<String> = message.across.iter().cloned().collect();
    let is_used = |key: &str| snapshot.topology().stamps().any(|stamp| stamp.labels.get(key).is_some());
    if let Some(key) = across.iter().find(|key| !is_used(key)) {
        let problem = format!("no stamp has the label `{key:.63}`; check `berth stamp list`");
        return Err(ApiError::invalid("spec.across", problem));
    }
    let labels = Labels::parse(&message.labels).map_err(|error| ApiError::invalid("spec.labels", error))?;
    let goal = message.empty.as_ref().map_or(Ok(Goal::Even), |place| parse_goal(snapshot, place))?;
    Ok(BalanceSpec { goal, tolerance_points, across, labels, within_seconds })
}

fn parse_goal(snapshot: &Snapshot, empty: &v1::MigrationPlace) -> Result<Goal, ApiError> {
    let invalid = |error| ApiError::invalid("spec.empty", error);
    match &empty.place {
        Some(Place::Hub(name)) => {
            names::hub_no(snapshot, &HubName::parse(name).map_err(invalid)?).map(Goal::EmptyHub)
        }
        Some(Place::Stamp(name)) => {
            names::stamp_no(snapshot, &StampName::parse(name).map_err(invalid)?).map(Goal::EmptyStamp)
        }
        None => Err(ApiError::invalid("spec.empty", "names no place; set `hub` or `stamp`")),
    }
}

fn plan_message(plan: &BalancePlan) -> v1::BalancePlan {
    let time = |ms| Some(duration_message(Duration::from_millis(ms)));
    let cost = |cost: &CostChange| v1::PlannedCost {
        currency: cost.currency.clone(),
        micros_per_month: cost.micros,
    };
    let moves = plan.moves.iter().map(|planned| v1::BalanceMove {
        from: planned.source.to_string(),
        to: planned.target.to_string(),
        devices: planned.devices(),
        reason: planned.reason.clone(),
        takes: time(planned.duration_ms),
        costs: planned.costs.iter().map(cost).collect(),
        migration: String::new(),
    });
    let hubs = plan.hubs.iter().map(|usage| v1::BalanceHub {
        hub: usage.hub.to_string(),
        capacity: usage.capacity,
        devices_before: usage.before,
        devices_after: usage.after,
    });
    v1::BalancePlan {
        moves: moves.collect(),
        hubs: hubs.collect(),
        meets_goal: plan.meets_goal,
        takes: time(plan.duration_ms),
        costs: plan.costs.iter().map(cost).collect(),
        pending_devices: plan.pending,
        deferred_devices: plan.deferred,
        missing_seats: plan.missing_seats,
        problems: plan.problems.clone(),
        notes: plan.notes.clone(),
        target_checks: Vec::new(),
        risks: Vec::new(),
    }
}
