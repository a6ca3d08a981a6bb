//! `CompleteMigration`: ends a migration or its rollback. Revoked members do not count against `stragglers_max`.

use berth_core::{MigrationAction, Rejection};
use berth_proto::error::ApiError;
use berth_proto::v1;
use tonic::{Request, Response, Status};

use crate::rpc::Api;
use crate::rpc::common::{WriteContext, request_actor};
use crate::rpc::import::chunk_request_id;

type Completed = (v1::ResponseHeader, Option<v1::Migration>);

impl Api {
    pub(in crate::rpc) async fn complete_migration(
        &self,
        request: Request<v1::CompleteMigrationRequest>,
    ) -> Result<Response<v1::CompleteMigrationResponse>, Status> {
        let actor = request_actor(&request);
        let request = request.into_inner();
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let (header, migration) = match self.complete(&write, &request, 0).await {
            Err(ApiError::Rejected(rejection)) => {
                self.complete_without_revoked(write, &request, rejection).await?
            }
            result => result?,
        };
        Ok(Response::new(v1::CompleteMigrationResponse { header: Some(header), migration }))
    }

    /// Repeats a completion that the stored counts have refused. They include the revoked members.
    async fn complete_without_revoked(
        &self,
        write: WriteContext,
        request: &v1::CompleteMigrationRequest,
        rejection: Rejection,
    ) -> Result<Completed, ApiError> {
        // A retry may count other revoked members. Under the caller's ID, it would be refused as another request.
        let id = write.request_id().map(|id| chunk_request_id(&id, 0));
        if let Some(id) = id
            && let Some(outcome) = self.directory.reply(id)?
        {
            return Ok((self.write_header(outcome.revision()), self.stepped_migration(&outcome).await?));
        }
        let Rejection::Stragglers { migration, .. } = rejection else { return Err(rejection.into()) };
        let revoked = self.migrator.recount_revoked(migration).await;
        if revoked == 0 {
            return Err(rejection.into());
        }
        match self.complete(&write.with_request_id(id), request, revoked).await {
            Err(ApiError::Rejected(Rejection::Stragglers { stragglers, .. })) => {
                let stragglers = stragglers.saturating_sub(revoked);
                Err(Rejection::Stragglers { migration, stragglers, max: request.stragglers_max }.into())
            }
            result => result,
        }
    }

    async fn complete(
        &self,
        write: &WriteContext,
        request: &v1::CompleteMigrationRequest,
        revoked: u64,
    ) -> Result<Completed, ApiError> {
        let action =
            MigrationAction::Complete { stragglers_max: request.stragglers_max.saturating_add(revoked) };
        self.propose_step(write, &request.name, request.expected_revision, action).await
    }
}
