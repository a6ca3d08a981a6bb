//! `MigrationService`: operator commands for migrations. The automatic steps are in `berth_migrate`.

mod completion;
mod consent;
mod members;
mod moves;
mod stage;
mod watch;

use berth_consensus::directory::data_loss;
use berth_core::migration::{Members, MigrationSpec, Population, check_target_capacity};
use berth_core::{
    Command, MigrationAction, MigrationNo, MigrationStep, ObjectKind, Outcome, Proposal, Rejection, View,
    WaveNo,
};
use berth_edge::audit;
use berth_edge::listener::{Allowance, StreamActivity};
use berth_proto::convert::{
    Consistency, NEWEST_FIRST, evacuation_from, migration_message, migration_name, migration_no,
    migration_spec_from, phase_from, step_from,
};
use berth_proto::error::ApiError;
use berth_proto::internal::MigrationActivity;
use berth_proto::{PlanToken, v1};
use berth_store::machine::{Snapshot, ViewQuery};
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use tonic::{Request, Response, Status, Streaming};

use super::Api;
use super::common::{WriteContext, request_actor, unexpected_outcome};
use super::import::chunk_request_id;
use crate::plan::{basis, traffic};

const PAGE_SIZE_DEFAULT: u32 = 50;
/// Low, because each migration includes its history and the response size is limited.
const PAGE_SIZE_MAX: u32 = 100;

/// Implements a handler that proposes one migration step. `$to_action` builds the action from the request.
/// `$accept` names the request's field with the risks to accept, if it has one.
macro_rules! step_handler {
    ($self:ident, $request:ident -> $response:ident $(, $accept:ident)?: $to_action:expr) => {{
        let actor = request_actor(&$request);
        let request = $request.into_inner();
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let action = $to_action(&request);
        $(let action = $self.with_consent(&write, &request.name, action, &request.$accept).await?;)?
        let (header, migration) =
            $self.propose_step(&write, &request.name, request.expected_revision, action).await?;
        Ok(Response::new(v1::$response { header: Some(header), migration }))
    }};
}

/// The handlers of `MigrationService`.
impl Api {
    pub(super) async fn plan_migration(
        &self,
        request: Request<Streaming<v1::PlanMigrationRequest>>,
    ) -> Result<Response<v1::PlanMigrationResponse>, Status> {
        let allowance = Allowance::of(&request)?;
        Ok(Response::new(
            self.plan(allowance, request.into_inner().map(|message| Ok((message?, None))).boxed()).await?,
        ))
    }

    pub(super) async fn create_migration(
        &self,
        request: Request<v1::CreateMigrationRequest>,
    ) -> Result<Response<v1::CreateMigrationResponse>, Status> {
        let within = traffic::time_limit(request.metadata());
        let actor = request_actor(&request);
        let request = request.into_inner();
        let mut write =
            WriteContext::parse(actor.clone(), &request.request_id, &request.reason, request.validate_only)?;
        let mut spec = migration_spec_from(&request.display_name, request.spec)?;
        audit::note_object("migrations", audit::describe_spec(&spec));
        // The operator can still create an endpoint before a manual start.
        if spec.is_automatic || self.arm.is_none() {
            self.unless_repeat(&write, self.check_traffic(&spec, "spec.traffic", within).await.map(drop))?;
        }
        let plan = match request.plan_token.as_str() {
            "" => None,
            token => {
                let decoded = PlanToken::decode(token);
                Some(decoded.map_err(|problem| ApiError::invalid("plan_token", problem))?)
            }
        };
        if !self.is_repeat(&write)? {
            self.unless_repeat(&write, self.check_creation(&write, &spec, plan.as_ref()).await)?;
            if !write.validate_only() {
                self.reconciler.learn_registrations().await;
            }
        }
        if let Some(plan) = plan {
            let reason = basis::reason_with_plan(&request.reason, &plan);
            write = WriteContext::parse(actor, &request.request_id, &reason, request.validate_only)?;
            // A listed population can be compared with the plan only after staging.
            let members = Members { members: plan.members, digest: plan.digest };
            spec.planned = (spec.population == Population::Listed).then_some(members);
        }
        let (header, migration) = self.propose_creation(&write, spec).await?;
        Ok(Response::new(v1::CreateMigrationResponse { header: Some(header), migration }))
    }

    pub(super) async fn evacuate(
        &self,
        request: Request<v1::EvacuateRequest>,
    ) -> Result<Response<v1::EvacuateResponse>, Status> {
        let within = traffic::time_limit(request.metadata());
        let actor = request_actor(&request);
        let request = request.into_inner();
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let spec = evacuation_from(&request)?;
        audit::note_object("migrations", audit::describe_spec(&spec));
        self.unless_repeat(&write, self.check_traffic(&spec, "traffic", within).await.map(drop))?;
        if !self.is_repeat(&write)? {
            self.unless_repeat(&write, self.check_capacity(&spec).await)?;
        }
        let (header, migration) = self.propose_creation(&write, spec).await?;
        Ok(Response::new(v1::EvacuateResponse { header: Some(header), migration }))
    }

    pub(super) async fn get_migration(
        &self,
        request: Request<v1::GetMigrationRequest>,
    ) -> Result<Response<v1::GetMigrationResponse>, Status> {
        let request = request.into_inner();
        let no = parse_migration_name(&request.name)?;
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let find =
            |snapshot: &Snapshot| snapshot.migrations().get(no).cloned().ok_or_else(|| unknown_migration(no));
        let (fresh, migration) = self.directory.find(consistency, find).await?;
        let (migration, activity) = self.describe_live(&fresh.snapshot, &migration).await?;
        let MigrationActivity { rollback_idle, awaited_quota, .. } = activity;
        let header = Some(self.header(&fresh));
        Ok(Response::new(v1::GetMigrationResponse {
            header,
            migration: Some(migration),
            rollback_idle,
            awaited_quota,
        }))
    }

    pub(super) async fn list_migrations(
        &self,
        request: Request<v1::ListMigrationsRequest>,
    ) -> Result<Response<v1::ListMigrationsResponse>, Status> {
        let request = request.into_inner();
        let count = match request.page_size {
            0 => PAGE_SIZE_DEFAULT,
            size @ 1..=PAGE_SIZE_MAX => size,
            size => {
                let problem = format!("{size} migrations; 1 to {PAGE_SIZE_MAX} are allowed");
                return Err(ApiError::invalid("page_size", problem).into());
            }
        };
        let is_descending = request.page_token.starts_with(NEWEST_FIRST);
        let prefix = if is_descending { NEWEST_FIRST } else { "" };
        let after = match &request.page_token[prefix.len()..] {
            "" => None,
            token => Some(migration_no(token).map_err(|problem| ApiError::invalid("page_token", problem))?),
        };
        let phase = phase_from(request.phase).map_err(|problem| ApiError::invalid("phase", problem))?;
        let consistency = Consistency::from_message(request.consistency.as_ref())?;
        let fresh = self.directory.read(consistency).await?;
        let mut page = Vec::from_iter(fresh.snapshot.migrations().iter().filter(|migration| {
            let head = &migration.head;
            after.is_none_or(|after| if is_descending { head.no < after } else { head.no > after })
                && phase.is_none_or(|phase| head.phase == phase)
                && !(request.open && head.phase.is_terminal())
        }));
        if is_descending {
            page.reverse();
        }
        let has_more = page.len() > count as usize;
        page.truncate(count as usize);
        let last = page.last().map(|migration| migration.head.no).filter(|_| has_more);
        // A silent leader delays the whole page only once.
        let reports =
            try_join_all(page.into_iter().map(|migration| self.describe_live(&fresh.snapshot, migration)))
                .await?;
        let migrations = reports.into_iter().map(|(migration, _)| migration).collect();
        Ok(Response::new(v1::ListMigrationsResponse {
            header: Some(self.header(&fresh)),
            migrations,
            next_page_token: last.map(|no| format!("{prefix}{}", migration_name(no))).unwrap_or_default(),
        }))
    }

    pub(super) async fn stage_migration(
        &self,
        request: Request<Streaming<v1::StageMigrationRequest>>,
    ) -> Result<Response<stage::StageStream>, Status> {
        let actor = request_actor(&request);
        let movement = request.extensions().get::<StreamActivity>().cloned().unwrap_or_default();
        Ok(Response::new(self.start_staging(actor, request.into_inner(), movement).await?))
    }

    pub(super) async fn seal_migration(
        &self,
        request: Request<v1::SealMigrationRequest>,
    ) -> Result<Response<v1::SealMigrationResponse>, Status> {
        let no = parse_migration_name(&request.get_ref().name)?;
        let fresh = self.directory.barrier().await?;
        let migration = fresh.snapshot.migrations().get(no);
        if migration.is_some_and(|migration| matches!(migration.spec.population, Population::Selected(_))) {
            let problem = "has a selected population, which is sealed automatically after staging";
            return Err(ApiError::invalid("name", problem).into());
        }
        step_handler!(self, request -> SealMigrationResponse: |_: &_| MigrationAction::Seal)
    }

    pub(super) async fn start_migration(
        &self,
        request: Request<v1::StartMigrationRequest>,
    ) -> Result<Response<v1::StartMigrationResponse>, Status> {
        step_handler!(self, request -> StartMigrationResponse, accept: |request: &v1::StartMigrationRequest| {
            MigrationAction::Start { accepts_no_lever: request.accept_no_lever }
        })
    }

    pub(super) async fn release_wave(
        &self,
        request: Request<v1::ReleaseWaveRequest>,
    ) -> Result<Response<v1::ReleaseWaveResponse>, Status> {
        step_handler!(self, request -> ReleaseWaveResponse, accept: |request: &v1::ReleaseWaveRequest| {
            // An out-of-range number is rejected as an unknown wave.
            MigrationAction::Release(WaveNo(u16::try_from(request.wave).unwrap_or(u16::MAX)))
        })
    }

    pub(super) async fn pause_migration(
        &self,
        request: Request<v1::PauseMigrationRequest>,
    ) -> Result<Response<v1::PauseMigrationResponse>, Status> {
        step_handler!(self, request -> PauseMigrationResponse: |_: &_| MigrationAction::Pause)
    }

    pub(super) async fn resume_migration(
        &self,
        request: Request<v1::ResumeMigrationRequest>,
    ) -> Result<Response<v1::ResumeMigrationResponse>, Status> {
        step_handler!(self, request -> ResumeMigrationResponse, accept: |_: &_| MigrationAction::Resume)
    }

    pub(super) async fn cancel_migration(
        &self,
        request: Request<v1::CancelMigrationRequest>,
    ) -> Result<Response<v1::CancelMigrationResponse>, Status> {
        step_handler!(self, request -> CancelMigrationResponse: |_: &_| MigrationAction::Cancel)
    }

    pub(super) async fn roll_back_migration(
        &self,
        request: Request<v1::RollBackMigrationRequest>,
    ) -> Result<Response<v1::RollBackMigrationResponse>, Status> {
        step_handler!(self, request -> RollBackMigrationResponse, accept: |request: &v1::RollBackMigrationRequest| {
            MigrationAction::RollBack { at_once: request.at_once }
        })
    }

    pub(super) async fn forget_migration(
        &self,
        request: Request<v1::ForgetMigrationRequest>,
    ) -> Result<Response<v1::ForgetMigrationResponse>, Status> {
        let actor = request_actor(&request);
        let request = request.into_inner();
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let no = parse_migration_name(&request.name)?;
        self.unless_repeat(&write, self.check_forgetting(no, &request.accept).await)?;
        let (mut header, _) = self
            .propose_step(&write, &request.name, request.expected_revision, MigrationAction::Forget)
            .await?;
        if !write.validate_only()
            && let Some(last) = self.forget_rest(&write, no).await?
        {
            header = self.write_header(last.revision());
        }
        Ok(Response::new(v1::ForgetMigrationResponse { header: Some(header) }))
    }

    pub(super) async fn watch_migration(
        &self,
        request: Request<v1::WatchMigrationRequest>,
    ) -> Result<Response<watch::WatchStream>, Status> {
        Ok(Response::new(self.start_watching(&request.into_inner()).await?))
    }

    pub(super) async fn list_members(
        &self,
        request: Request<v1::ListMembersRequest>,
    ) -> Result<Response<v1::ListMembersResponse>, Status> {
        Ok(Response::new(self.member_page(Allowance::of(&request)?.holder, request.into_inner()).await?))
    }
}

impl Api {
    /// Proposes one step and returns the updated migration.
    async fn propose_step(
        &self,
        write: &WriteContext,
        name: &str,
        expected: u64,
        action: MigrationAction,
    ) -> Result<(v1::ResponseHeader, Option<v1::Migration>), ApiError> {
        let step = step_from(name, expected, action)?;
        self.write_migration(write, Command::Migration(step)).await
    }

    /// Removes what the first `Forget` step left, one chunk per step. Returns the outcome of the last step, if any.
    ///
    /// Each step derives its request ID from the number of chunks left, so all attempts of a call share their steps.
    async fn forget_rest(&self, write: &WriteContext, no: MigrationNo) -> Result<Option<Outcome>, ApiError> {
        let step_id = |chunks: u32| write.request_id().map(|id| chunk_request_id(&id, chunks.into()));
        let steps =
            self.directory.newest().migrations().get(no).map_or(0, |migration| migration.head.chunks + 1);
        let mut last = None;
        for chunks in (0..steps).rev() {
            let step = MigrationStep { migration: no, expected: None, action: MigrationAction::Forget };
            let proposal =
                Proposal { request_id: step_id(chunks), ..write.proposal(Command::Migration(step)) };
            match self.directory.try_propose(proposal).await? {
                // Another call finished the job.
                Err(Rejection::Unknown { .. }) => break,
                outcome => last = Some(outcome?),
            }
        }
        step_id(0).map_or(Ok(last), |id| self.directory.reply(id))
    }

    async fn propose_creation(
        &self,
        write: &WriteContext,
        spec: MigrationSpec,
    ) -> Result<(v1::ResponseHeader, Option<v1::Migration>), ApiError> {
        self.write_migration(write, Command::CreateMigration(Box::new(spec))).await
    }

    async fn write_migration(
        &self,
        write: &WriteContext,
        command: Command,
    ) -> Result<(v1::ResponseHeader, Option<v1::Migration>), ApiError> {
        let (header, outcome) = self.execute(write, command).await?;
        Ok((header, self.stepped_migration(&outcome).await?))
    }

    async fn stepped_migration(&self, outcome: &Outcome) -> Result<Option<v1::Migration>, ApiError> {
        let Outcome::MigrationStepped { migration, .. } = outcome else {
            return Err(unexpected_outcome(outcome));
        };
        let snapshot = self.directory.newest();
        match snapshot.migrations().get(*migration) {
            Some(migration) => Ok(Some(self.describe_live(&snapshot, migration).await?.0)),
            None => Ok(None),
        }
    }

    /// True if the request has already been applied.
    fn is_repeat(&self, write: &WriteContext) -> Result<bool, ApiError> {
        self.directory.has_reply(write.request_id())
    }

    /// Ignores a failed check if the request has been applied. Its own first attempt may have caused the failure.
    fn unless_repeat(&self, write: &WriteContext, checked: Result<(), ApiError>) -> Result<(), ApiError> {
        if checked.is_err() && self.is_repeat(write)? { Ok(()) } else { checked }
    }

    /// Rejects a migration whose target lacks capacity, before anything is written.
    pub(crate) async fn check_capacity(&self, spec: &MigrationSpec) -> Result<(), ApiError> {
        let fresh = self.directory.barrier().await?;
        let checked = fresh.snapshot.view(TargetCapacityCheck(spec)).map_err(|damage| data_loss(&damage))?;
        checked.map_err(ApiError::from)
    }
}

/// Checks that a migration's target has capacity for all devices at its source.
struct TargetCapacityCheck<'a>(&'a MigrationSpec);

impl ViewQuery for TargetCapacityCheck<'_> {
    type Output = Result<(), Rejection>;

    fn run(self, view: &impl View) -> Self::Output {
        check_target_capacity(view, &view.topology().canonical_spec(self.0))
    }
}

pub(crate) fn parse_migration_name(name: &str) -> Result<MigrationNo, ApiError> {
    let no = migration_no(name).map_err(|problem| ApiError::invalid("name", problem))?;
    audit::note_object(migration_name(no), serde_json::Value::Null);
    Ok(no)
}

/// Omits what [`Api::describe`] adds, so it suits only a migration that has not started.
fn find_migration(snapshot: &Snapshot, no: MigrationNo) -> Option<v1::Migration> {
    snapshot.migrations().get(no).map(|migration| migration_message(snapshot.topology(), migration))
}

pub(crate) fn unknown_migration(no: MigrationNo) -> ApiError {
    Rejection::Unknown { kind: ObjectKind::Migration, name: no.to_string() }.into()
}
