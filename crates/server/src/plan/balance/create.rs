//! Turns a balance plan into staged migrations.
//!
//! Each migration lists its devices, so the counts are exact and no device is in two moves. Later plans see the
//! staged members. That makes a repeated call safe without a request ID.

use std::collections::BTreeMap;

use berth_core::balance::{BalanceMove, BalanceSpec, Cohort, Goal};
use berth_core::migration::{
    MIGRATION_NAME_BYTES_MAX, MemberSource, Migration, MigrationSpec, OPEN_MIGRATIONS_MAX, Phase, Population,
};
use berth_core::{
    Command, DeviceId, HubPatch, MigrationAction, MigrationNo, MigrationStep, ObjectPatch,
    ObjectPrecondition, Outcome, PlaceState, Proposal, StampPatch, TopologyEdit,
};
use berth_migrate::{Stager, StagingError, StagingOrder};
use berth_proto::convert::{migration_name, migration_spec_from};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_store::machine::Snapshot;

use super::{classifier, parse_spec, plan_message, survey_request};
use crate::rpc::Api;
use crate::rpc::common::{WriteContext, unexpected_outcome};
use crate::rpc::walk::visit_devices;

/// Marks the migrations that a later call may finish after an interruption. Stored names contain it, so it must not
/// change.
const NAME_PREFIX: &str = "berth balance from ";
/// Device IDs to collect in one walk. The last move of a walk can exceed it.
const WALK_DEVICES: u64 = 500_000;

/// The devices of one move.
type MemberList = Vec<(DeviceId, MemberSource)>;

impl Api {
    pub(crate) async fn balance_create(
        &self,
        actor: String,
        request: v1::CreateBalanceRequest,
    ) -> Result<v1::CreateBalanceResponse, ApiError> {
        let write = WriteContext::parse(actor, "", &request.reason, false)?;
        // Concurrent calls would plan the same moves. The call's deadline bounds the wait.
        let _guard = self.balance_lock.lock().await;
        let snapshot = self.directory.barrier().await?.snapshot;
        let spec = parse_spec(&snapshot, &request.spec.clone().unwrap_or_default())?;
        let mut planned = self.run_planner(&snapshot, spec.clone()).await?;
        let survey = survey_request(&snapshot, &spec, &planned).await?;
        let has_room = planned.meets_goal;
        let interrupted: Vec<_> = snapshot.migrations().open().filter_map(interrupted).collect();
        drop(snapshot);
        self.check_groups(&mut planned, spec.goal, survey).await;
        let mut plan = plan_message(&planned);
        for no in interrupted {
            let result = if self.end_staging(&write, no).await? > 0 { "staged" } else { "cancelled" };
            plan.notes.push(format!("migration {no} of an interrupted run is now {result}"));
        }
        self.create_moves(&write, &request, &spec, &planned.moves, &mut plan).await?;
        if !plan.moves.is_empty() || plan.problems.is_empty() {
            plan.notes.extend(self.cordon_emptied(&write, spec.goal).await?);
        }
        // The source accepted new devices until it was cordoned.
        if !matches!(spec.goal, Goal::Even) && has_room && plan.problems.is_empty() {
            let rest = self.run_planner(&self.directory.barrier().await?.snapshot, spec).await?;
            if !rest.moves.is_empty() || !rest.meets_goal {
                plan.problems.push("devices arrived during staging; run this again".to_owned());
            }
        }
        plan.meets_goal &= plan.problems.is_empty();
        let header = self.write_header(self.directory.newest().revision());
        Ok(v1::CreateBalanceResponse { header: Some(header), plan: Some(plan) })
    }

    /// Creates a migration for each move, and records the results in `plan`.
    async fn create_moves(
        &self,
        write: &WriteContext,
        request: &v1::CreateBalanceRequest,
        spec: &BalanceSpec,
        moves: &[BalanceMove],
        plan: &mut v1::BalancePlan,
    ) -> Result<(), ApiError> {
        if !moves.is_empty() {
            self.reconciler.learn_registrations().await;
        }
        let mut lists = Vec::new().into_iter();
        for (index, (planned, message)) in moves.iter().zip(&mut plan.moves).enumerate() {
            if self.directory.newest().migrations().open().count() >= OPEN_MIGRATIONS_MAX {
                plan.problems.push(format!(
                    "{} moves have no migration, because {OPEN_MIGRATIONS_MAX} are open; end some and run this again",
                    moves.len() - index
                ));
                break;
            }
            if lists.as_slice().is_empty() {
                lists = pick_members(&self.directory.newest(), spec, &moves[index..], usize::MAX)
                    .await?
                    .into_iter();
            }
            let reason = if write.reason().is_empty() { planned.reason.as_str() } else { write.reason() };
            let command = Command::CreateMigration(Box::new(migration_spec(request, planned)?));
            let no = match self
                .directory
                .propose(Proposal { reason: reason.to_owned(), ..write.proposal(command) })
                .await?
            {
                Outcome::MigrationStepped { migration, .. } => migration,
                outcome => return Err(unexpected_outcome(&outcome)),
            };
            match self.stage_list(write, no, lists.next().unwrap_or_default()).await {
                Ok(()) | Err(StagingError::NoCapacity { .. }) => {}
                Err(StagingError::Refused(rejection)) => return Err(rejection.into()),
                Err(StagingError::Failed(error)) => return Err(error),
            }
            let members = self.end_staging(write, no).await?;
            message.migration = migration_name(no);
            if members < message.devices {
                plan.problems.push(format!(
                    "migration {no} has {members} of {} devices, because the directory changed; run this again",
                    message.devices
                ));
            }
        }
        Ok(())
    }

    async fn stage_list(
        &self,
        write: &WriteContext,
        no: MigrationNo,
        list: MemberList,
    ) -> Result<(), StagingError> {
        let author = (write.actor(), write.reason());
        let Some(mut stager) = Stager::new(&self.directory, no, author, StagingOrder::ByPage) else {
            return Ok(());
        };
        for (device, source) in list {
            stager.push(device, source, 0).await?;
        }
        stager.finish().await
    }

    /// Seals the migration, or cancels it if it has no members. Returns the number of members.
    async fn end_staging(&self, write: &WriteContext, no: MigrationNo) -> Result<u64, ApiError> {
        let members =
            self.directory.newest().migrations().get(no).map_or(0, |migration| migration.head.population);
        let action = if members > 0 { MigrationAction::Seal } else { MigrationAction::Cancel };
        self.execute(write, Command::Migration(MigrationStep { migration: no, expected: None, action }))
            .await?;
        Ok(members)
    }

    /// Cordons an active hub or stamp that is to be emptied, because the next plan would fill it again. Returns a
    /// note about the change.
    async fn cordon_emptied(&self, write: &WriteContext, goal: Goal) -> Result<Option<String>, ApiError> {
        let (snapshot, state) = (self.directory.newest(), Some(PlaceState::Cordoned));
        let place = match goal {
            Goal::Even => None,
            Goal::EmptyHub(no) => snapshot.topology().hub(no).map(|hub| {
                let patch = HubPatch { state, ..HubPatch::new(hub.name.clone()) };
                (hub.state, "hub", hub.name.to_string(), ObjectPatch::Hub(patch))
            }),
            Goal::EmptyStamp(no) => snapshot.topology().stamp(no).map(|stamp| {
                let patch = StampPatch { state, ..StampPatch::new(stamp.name.clone()) };
                (stamp.state, "stamp", stamp.name.to_string(), ObjectPatch::Stamp(patch))
            }),
        };
        let Some((PlaceState::Active, kind, name, patch)) = place else { return Ok(None) };
        let edit =
            TopologyEdit { patches: vec![(ObjectPrecondition::Present, patch)], ..TopologyEdit::default() };
        self.execute(write, Command::Topology(edit)).await?;
        Ok(Some(format!(
            "the {kind} is now cordoned; `berth {kind} uncordon {}` reopens it",
            berth_io::shell::operand(&name)
        )))
    }
}

/// Returns the number of a migration that an earlier call left unsealed.
fn interrupted(migration: &Migration) -> Option<MigrationNo> {
    let is_balance =
        migration.spec.name.starts_with(NAME_PREFIX) && migration.spec.population == Population::Listed;
    (is_balance && matches!(migration.head.phase, Phase::Planned | Phase::Staging))
        .then_some(migration.head.no)
}

fn migration_spec(
    request: &v1::CreateBalanceRequest,
    planned: &BalanceMove,
) -> Result<MigrationSpec, ApiError> {
    let name = format!("{NAME_PREFIX}{}", planned.source);
    let message = v1::MigrationSpec {
        mode: request.mode,
        population: Some(v1::migration_spec::Population::Listed(v1::ListedPopulation {})),
        target: Some(v1::MigrationPlace {
            place: Some(v1::migration_place::Place::Hub(planned.target.to_string())),
        }),
        automatic: request.automatic,
        ramp: request.ramp.clone(),
        accept: request.spec.as_ref().map(|spec| spec.accept.clone()).unwrap_or_default(),
        ..Default::default()
    };
    migration_spec_from(&name[..name.floor_char_boundary(MIGRATION_NAME_BYTES_MAX)], Some(message))
}

/// Picks the devices for as many of the first `moves` as one walk allows. Page order is hash order, so the choice is
/// unrelated to the IDs. Each list keeps its first `kept_max` devices.
pub(super) async fn pick_members(
    snapshot: &Snapshot,
    spec: &BalanceSpec,
    moves: &[BalanceMove],
    kept_max: usize,
) -> Result<Vec<MemberList>, ApiError> {
    let mut demands: BTreeMap<Cohort, Vec<(usize, u64)>> = BTreeMap::new();
    let (mut lists, mut total) = (Vec::new(), 0);
    for planned in moves {
        for (cohort, devices) in &planned.cohorts {
            demands.entry(*cohort).or_default().push((lists.len(), *devices));
        }
        lists.push(MemberList::new());
        total += planned.devices();
        if total >= WALK_DEVICES {
            break;
        }
    }
    let classify = classifier(snapshot, spec);
    visit_devices(snapshot, lists, move |lists, snapshot, id, mapping| {
        if let Some(demand) = classify(snapshot, &mapping).and_then(|cohort| demands.get_mut(&cohort))
            && let Some((list, missing)) = demand.last_mut()
            && let Some(member) = DeviceId::parse(id).ok().zip(MemberSource::from_mapping(&mapping))
        {
            if lists[*list].len() < kept_max {
                lists[*list].push(member);
            }
            *missing -= 1;
            if *missing == 0 {
                demand.pop();
            }
        }
    })
    .await
}
