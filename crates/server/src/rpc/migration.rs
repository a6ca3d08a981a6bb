//! MigrationService: what people ask of migrations. What follows from it by itself is the driver's.

mod basis;
mod enrollments;
mod foresee;
mod hindrances;
mod members;
mod plan;
mod stage;
mod watch;

use berth_core::migration::{Members, MigrationSpec, Population, check_seats};
use berth_core::{
    Command, MigrationNo, MigrationStep, ObjectKind, Outcome, Proposal, Rejection, Verb, View, WaveNo,
};
use berth_proto::PlanToken;
use berth_proto::convert::{
    Consistency, evacuation_from, migration_message, migration_name, migration_no, migration_spec_from,
    phase_from, step_from,
};
use berth_proto::error::ApiError;
use berth_proto::v1;
use berth_proto::v1::migration_service_server::MigrationService;
use berth_store::machine::{Question, Snapshot};
use tonic::{Request, Response, Status, Streaming};

use super::Api;
use super::answer::{Asked, actor_of, misfit};
use super::import::chunk_request_id;
use crate::directory::data_loss;
use crate::edge::Movement;

/// Migrations of a page where the caller does not say.
const PAGE_SIZE_DEFAULT: u32 = 50;
/// Most migrations of a page: each has its history, and a message its bounds.
const PAGE_SIZE_MAX: u32 = 100;

/// Answers a verb that has no more fields than every verb has, besides those that it is read from.
macro_rules! answer {
    ($self:ident, $request:ident -> $response:ident: $verb:expr) => {{
        let actor = actor_of(&$request);
        let asked = $request.into_inner();
        let change = Asked::read(actor, &asked.request_id, &asked.reason, asked.validate_only)?;
        let verb = $verb(&asked);
        let (header, migration) = $self.take(&change, &asked.name, asked.expected_revision, verb).await?;
        Ok(Response::new(v1::$response { header: Some(header), migration }))
    }};
}

#[tonic::async_trait]
impl MigrationService for Api {
    type StageMigrationStream = stage::Answers;
    type WatchMigrationStream = watch::Answers;

    async fn plan_migration(
        &self,
        request: Request<Streaming<v1::PlanMigrationRequest>>,
    ) -> Result<Response<v1::PlanMigrationResponse>, Status> {
        Ok(Response::new(self.plan(request.into_inner()).await?))
    }

    async fn create_migration(
        &self,
        request: Request<v1::CreateMigrationRequest>,
    ) -> Result<Response<v1::CreateMigrationResponse>, Status> {
        let actor = actor_of(&request);
        let asked = request.into_inner();
        let mut change = Asked::read(actor.clone(), &asked.request_id, &asked.reason, asked.validate_only)?;
        let mut spec = migration_spec_from(&asked.display_name, asked.spec)?;
        self.unless_repeat(&change, self.check_traffic(&spec, "spec.traffic"))?;
        let plan = match asked.plan_token.as_str() {
            "" => None,
            token => {
                let read = PlanToken::decode(token);
                Some(read.map_err(|problem| ApiError::invalid("plan_token", problem))?)
            }
        };
        if !self.is_repeat(&change)? {
            self.unless_repeat(&change, self.check_creation(&change, &spec, plan.as_ref()).await)?;
            if !change.validate_only() {
                self.reconciler.learn_registrations().await;
            }
        }
        if let Some(plan) = plan {
            let reason = basis::as_planned(&asked.reason, &plan);
            change = Asked::read(actor, &asked.request_id, &reason, asked.validate_only)?;
            // Those that are listed are known when all of them are staged.
            let members = Members { members: plan.members, digest: plan.digest };
            spec.planned = Some(members).filter(|_| spec.population == Population::Listed);
        }
        let (header, migration) = self.create(&change, spec).await?;
        Ok(Response::new(v1::CreateMigrationResponse { header: Some(header), migration }))
    }

    async fn evacuate(
        &self,
        request: Request<v1::EvacuateRequest>,
    ) -> Result<Response<v1::EvacuateResponse>, Status> {
        let actor = actor_of(&request);
        let asked = request.into_inner();
        let change = Asked::read(actor, &asked.request_id, &asked.reason, asked.validate_only)?;
        let spec = evacuation_from(&asked)?;
        self.unless_repeat(&change, self.check_traffic(&spec, "traffic"))?;
        if !self.is_repeat(&change)? {
            self.unless_repeat(&change, self.check_seats(&spec).await)?;
        }
        let (header, migration) = self.create(&change, spec).await?;
        Ok(Response::new(v1::EvacuateResponse { header: Some(header), migration }))
    }

    async fn get_migration(
        &self,
        request: Request<v1::GetMigrationRequest>,
    ) -> Result<Response<v1::GetMigrationResponse>, Status> {
        let asked = request.into_inner();
        let no = named(&asked.name)?;
        let consistency = Consistency::from_message(asked.consistency.as_ref())?;
        let find = |snapshot: &Snapshot| told(snapshot, no).ok_or_else(|| unknown(no));
        let (fresh, migration) = self.directory.find(consistency, find).await?;
        let header = Some(self.header(&fresh));
        Ok(Response::new(v1::GetMigrationResponse { header, migration: Some(migration) }))
    }

    async fn list_migrations(
        &self,
        request: Request<v1::ListMigrationsRequest>,
    ) -> Result<Response<v1::ListMigrationsResponse>, Status> {
        let asked = request.into_inner();
        let count = match asked.page_size {
            0 => PAGE_SIZE_DEFAULT,
            size @ 1..=PAGE_SIZE_MAX => size,
            size => {
                let problem = format!("{size} migrations; 1 to {PAGE_SIZE_MAX} are allowed");
                return Err(ApiError::invalid("page_size", problem).into());
            }
        };
        let after = match asked.page_token.as_str() {
            "" => MigrationNo(0),
            token => migration_no(token).map_err(|problem| ApiError::invalid("page_token", problem))?,
        };
        let phase = phase_from(asked.phase).map_err(|problem| ApiError::invalid("phase", problem))?;
        let consistency = Consistency::from_message(asked.consistency.as_ref())?;
        let fresh = self.directory.read(consistency).await?;
        let topology = fresh.snapshot.topology();
        let mut fitting = fresh.snapshot.migrations().iter().filter(|migration| {
            let head = &migration.head;
            head.no > after
                && phase.is_none_or(|phase| head.phase == phase)
                && !(asked.open && head.phase.is_terminal())
        });
        let page: Vec<_> = fitting.by_ref().take(count as usize).collect();
        let last = page.last().map(|migration| migration.head.no).filter(|_| fitting.next().is_some());
        Ok(Response::new(v1::ListMigrationsResponse {
            header: Some(self.header(&fresh)),
            migrations: page.into_iter().map(|migration| migration_message(topology, migration)).collect(),
            next_page_token: last.map(migration_name).unwrap_or_default(),
        }))
    }

    async fn stage_migration(
        &self,
        request: Request<Streaming<v1::StageMigrationRequest>>,
    ) -> Result<Response<Self::StageMigrationStream>, Status> {
        let actor = actor_of(&request);
        let movement = request.extensions().get::<Movement>().cloned().unwrap_or_default();
        Ok(Response::new(self.start_staging(actor, request.into_inner(), movement).await?))
    }

    async fn seal_migration(
        &self,
        request: Request<v1::SealMigrationRequest>,
    ) -> Result<Response<v1::SealMigrationResponse>, Status> {
        let no = named(&request.get_ref().name)?;
        let fresh = self.directory.barrier().await?;
        let migration = fresh.snapshot.migrations().get(no);
        if migration.is_some_and(|found| matches!(found.spec.population, Population::Selected(_))) {
            let problem = "has a selected population, which is sealed when all of it is staged";
            return Err(ApiError::invalid("name", problem).into());
        }
        answer!(self, request -> SealMigrationResponse: |_: &_| Verb::Seal)
    }

    async fn start_migration(
        &self,
        request: Request<v1::StartMigrationRequest>,
    ) -> Result<Response<v1::StartMigrationResponse>, Status> {
        answer!(self, request -> StartMigrationResponse: |asked: &v1::StartMigrationRequest| {
            Verb::Start { accepts_no_lever: asked.accept_no_lever }
        })
    }

    async fn release_wave(
        &self,
        request: Request<v1::ReleaseWaveRequest>,
    ) -> Result<Response<v1::ReleaseWaveResponse>, Status> {
        answer!(self, request -> ReleaseWaveResponse: |asked: &v1::ReleaseWaveRequest| {
            // A number that is too large is no wave either.
            Verb::Release(WaveNo(u16::try_from(asked.wave).unwrap_or(u16::MAX)))
        })
    }

    async fn pause_migration(
        &self,
        request: Request<v1::PauseMigrationRequest>,
    ) -> Result<Response<v1::PauseMigrationResponse>, Status> {
        answer!(self, request -> PauseMigrationResponse: |_: &_| Verb::Pause)
    }

    async fn resume_migration(
        &self,
        request: Request<v1::ResumeMigrationRequest>,
    ) -> Result<Response<v1::ResumeMigrationResponse>, Status> {
        answer!(self, request -> ResumeMigrationResponse: |_: &_| Verb::Resume)
    }

    async fn cancel_migration(
        &self,
        request: Request<v1::CancelMigrationRequest>,
    ) -> Result<Response<v1::CancelMigrationResponse>, Status> {
        answer!(self, request -> CancelMigrationResponse: |_: &_| Verb::Cancel)
    }

    async fn roll_back_migration(
        &self,
        request: Request<v1::RollBackMigrationRequest>,
    ) -> Result<Response<v1::RollBackMigrationResponse>, Status> {
        answer!(self, request -> RollBackMigrationResponse: |asked: &v1::RollBackMigrationRequest| {
            Verb::RollBack { at_once: asked.at_once }
        })
    }

    async fn complete_migration(
        &self,
        request: Request<v1::CompleteMigrationRequest>,
    ) -> Result<Response<v1::CompleteMigrationResponse>, Status> {
        answer!(self, request -> CompleteMigrationResponse: |asked: &v1::CompleteMigrationRequest| {
            Verb::Complete { stragglers_max: asked.stragglers_max }
        })
    }

    async fn forget_migration(
        &self,
        request: Request<v1::ForgetMigrationRequest>,
    ) -> Result<Response<v1::ForgetMigrationResponse>, Status> {
        let actor = actor_of(&request);
        let asked = request.into_inner();
        let change = Asked::read(actor, &asked.request_id, &asked.reason, asked.validate_only)?;
        let no = named(&asked.name)?;
        let (mut header, _) = self.take(&change, &asked.name, asked.expected_revision, Verb::Forget).await?;
        if !change.validate_only()
            && let Some(last) = self.forget_rest(&change, no).await?
        {
            header = self.written_header(last.revision());
        }
        Ok(Response::new(v1::ForgetMigrationResponse { header: Some(header) }))
    }

    async fn watch_migration(
        &self,
        request: Request<v1::WatchMigrationRequest>,
    ) -> Result<Response<Self::WatchMigrationStream>, Status> {
        Ok(Response::new(self.start_watching(&request.into_inner()).await?))
    }

    async fn list_members(
        &self,
        request: Request<v1::ListMembersRequest>,
    ) -> Result<Response<v1::ListMembersResponse>, Status> {
        Ok(Response::new(self.members(request.into_inner()).await?))
    }
}

impl Api {
    /// Takes a migration a step further, and tells it as it is then.
    async fn take(
        &self,
        change: &Asked,
        name: &str,
        expected: u64,
        verb: Verb,
    ) -> Result<(v1::ResponseHeader, Option<v1::Migration>), ApiError> {
        let step = step_from(name, expected, verb)?;
        self.changed(change, Command::Migration(step)).await
    }

    /// Removes what the first `Forget` step left, one chunk per step. Returns the outcome of the last step, if any.
    ///
    /// Each step derives its request ID from the number of chunks left, so all attempts of a call share their steps.
    async fn forget_rest(&self, change: &Asked, no: MigrationNo) -> Result<Option<Outcome>, ApiError> {
        let step_id = |chunks: u32| change.request_id().map(|id| chunk_request_id(&id, chunks.into()));
        let steps = self.directory.newest().migrations().get(no).map_or(0, |found| found.head.chunks + 1);
        let mut last = None;
        for chunks in (0..steps).rev() {
            let step = MigrationStep { migration: no, expected: None, verb: Verb::Forget };
            let proposal =
                Proposal { request_id: step_id(chunks), ..change.proposal(Command::Migration(step)) };
            match self.directory.try_propose(proposal).await? {
                // Another call finished the job.
                Err(Rejection::Unknown { .. }) => break,
                outcome => last = Some(outcome?),
            }
        }
        step_id(0).map_or(Ok(last), |id| self.directory.reply(id))
    }

    async fn create(
        &self,
        change: &Asked,
        spec: MigrationSpec,
    ) -> Result<(v1::ResponseHeader, Option<v1::Migration>), ApiError> {
        self.changed(change, Command::CreateMigration(Box::new(spec))).await
    }

    async fn changed(
        &self,
        change: &Asked,
        command: Command,
    ) -> Result<(v1::ResponseHeader, Option<v1::Migration>), ApiError> {
        let (header, outcome) = self.change(change, command).await?;
        let Outcome::MigrationStepped { migration, .. } = &outcome else { return Err(misfit(&outcome)) };
        Ok((header, told(&self.directory.newest(), *migration)))
    }
}

impl Api {
    /// Whether a change was made before, and only its answer is asked for.
    fn is_repeat(&self, change: &Asked) -> Result<bool, ApiError> {
        self.directory.has_reply(change.request_id())
    }

    /// Ignores a failed check if the request has been applied. Its own first attempt may have caused the failure.
    fn unless_repeat(&self, change: &Asked, checked: Result<(), ApiError>) -> Result<(), ApiError> {
        if checked.is_err() && self.is_repeat(change)? { Ok(()) } else { checked }
    }

    /// Refuses what nobody could carry out: every node has the same configuration.
    fn check_traffic(&self, spec: &MigrationSpec, field: &str) -> Result<(), ApiError> {
        if spec.traffic.is_empty() || self.turns_traffic {
            return Ok(());
        }
        let problem = "needs a credential for Azure Resource Manager: set `arm_credential` in [azure] on every node, as \
                       file:PATH or env:NAME";
        Err(ApiError::invalid(field, problem))
    }

    /// Refuses a move for which its target has no room, with the figures, before anything is written.
    async fn check_seats(&self, spec: &MigrationSpec) -> Result<(), ApiError> {
        let fresh = self.directory.barrier().await?;
        let checked = fresh.snapshot.view(SeatsFor(spec)).map_err(|damage| data_loss(&damage))?;
        checked.map_err(ApiError::from)
    }
}

/// Whether the target of a migration has room for all that is at its source.
struct SeatsFor<'a>(&'a MigrationSpec);

impl Question for SeatsFor<'_> {
    type Answer = Result<(), Rejection>;

    fn ask(self, view: &impl View) -> Self::Answer {
        check_seats(view, &view.topology().canonical_spec(self.0))
    }
}

fn named(name: &str) -> Result<MigrationNo, ApiError> {
    migration_no(name).map_err(|problem| ApiError::invalid("name", problem))
}

fn told(snapshot: &Snapshot, no: MigrationNo) -> Option<v1::Migration> {
    snapshot.migrations().get(no).map(|migration| migration_message(snapshot.topology(), migration))
}

fn unknown(no: MigrationNo) -> ApiError {
    Rejection::Unknown { kind: ObjectKind::Migration, name: no.to_string() }.into()
}
