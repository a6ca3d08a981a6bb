//! `FleetService`: plans and reports that cover all devices.

use berth_core::risk::Switch;
use berth_proto::v1;
use tonic::{Request, Response, Status};

use super::Api;
use super::common::request_actor;

/// The handlers of `FleetService`.
impl Api {
    pub(super) async fn plan_balance(
        &self,
        request: Request<v1::PlanBalanceRequest>,
    ) -> Result<Response<v1::PlanBalanceResponse>, Status> {
        Ok(Response::new(self.balance_plan(request.into_inner(), Switch::default()).await?))
    }

    pub(super) async fn create_balance(
        &self,
        request: Request<v1::CreateBalanceRequest>,
    ) -> Result<Response<v1::CreateBalanceResponse>, Status> {
        let actor = request_actor(&request);
        Ok(Response::new(Box::pin(self.balance_create(actor, request.into_inner())).await?))
    }

    pub(super) async fn get_cost(
        &self,
        request: Request<v1::GetCostRequest>,
    ) -> Result<Response<v1::GetCostResponse>, Status> {
        Ok(Response::new(self.cost(request.into_inner()).await?))
    }
}
