//! `MoveService`: nudges, and plans and rollbacks with options.

use berth_core::MigrationAction;
use berth_core::risk::Switch;
use berth_edge::listener::Allowance;
use berth_proto::nudge::{nudge_from, rollback_from};
use berth_proto::v1;
use futures_util::StreamExt;
use tonic::{Request, Response, Status, Streaming};

use super::consent::parse_kinds;
use super::parse_migration_name;
use crate::rpc::Api;
use crate::rpc::common::{WriteContext, request_actor};

/// The handlers of `MoveService`.
impl Api {
    pub(in crate::rpc) async fn set_nudge(
        &self,
        request: Request<v1::SetNudgeRequest>,
    ) -> Result<Response<v1::SetNudgeResponse>, Status> {
        let (actor, request) = (request_actor(&request), request.into_inner());
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let (action, mut response) =
            (MigrationAction::SetNudge(nudge_from(request.nudge)?), v1::SetNudgeResponse::default());
        let (header, migration) =
            self.propose_step(&write, &request.name, request.expected_revision, action).await?;
        (response.header, response.migration) = (Some(header), migration);
        Ok(Response::new(response))
    }

    pub(in crate::rpc) async fn start_rollback(
        &self,
        request: Request<v1::StartRollbackRequest>,
    ) -> Result<Response<v1::StartRollbackResponse>, Status> {
        let (actor, request) = (request_actor(&request), request.into_inner());
        let write = WriteContext::parse(actor, &request.request_id, &request.reason, request.validate_only)?;
        let accept = request.options.as_ref().map(|options| options.accept.clone()).unwrap_or_default();
        let action = match rollback_from(request.options)? {
            // Every feature level has this form.
            plain if !plain.follows && plain.nudge.is_none() => {
                MigrationAction::RollBack { at_once: plain.at_once }
            }
            rollback => MigrationAction::Return(rollback),
        };
        let action = self.with_consent(&write, &request.name, action, &accept).await?;
        let (header, migration) =
            self.propose_step(&write, &request.name, request.expected_revision, action).await?;
        Ok(Response::new(v1::StartRollbackResponse { header: Some(header), migration }))
    }

    pub(in crate::rpc) async fn plan_rollback(
        &self,
        request: Request<v1::PlanRollbackRequest>,
    ) -> Result<Response<v1::PlanRollbackResponse>, Status> {
        let request = request.into_inner();
        let no = parse_migration_name(&request.name)?;
        let options = request.options.unwrap_or_default();
        let accepts = parse_kinds(&options.accept)?;
        Ok(Response::new(self.rollback_plan(no, &rollback_from(Some(options))?, accepts).await?))
    }

    pub(in crate::rpc) async fn plan_balance_cut_over(
        &self,
        request: Request<v1::PlanBalanceCutOverRequest>,
    ) -> Result<Response<v1::PlanBalanceCutOverResponse>, Status> {
        let request = request.into_inner();
        let switch = Switch { is_first: true, has_nudge: request.has_nudge, ..Switch::default() };
        let planned = self
            .balance_plan(v1::PlanBalanceRequest { spec: request.spec, consistency: None }, switch)
            .await?;
        Ok(Response::new(v1::PlanBalanceCutOverResponse { header: planned.header, plan: planned.plan }))
    }

    pub(in crate::rpc) async fn plan_with_nudge(
        &self,
        request: Request<Streaming<v1::PlanWithNudgeRequest>>,
    ) -> Result<Response<v1::PlanMigrationResponse>, Status> {
        let allowance = Allowance::of(&request)?;
        let messages = request.into_inner().map(|message| {
            let message = message?;
            Ok((message.plan.unwrap_or_default(), nudge_from(message.nudge)?))
        });
        Ok(Response::new(self.plan(allowance, messages.boxed()).await?))
    }
}
