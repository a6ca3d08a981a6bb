//! Balance plans and cost reports.

use berth_proto::v1;
use berth_proto::v1::fleet_service_client::FleetServiceClient;

use crate::call::Client;
use crate::channel::Channel;
use crate::error::Error;

/// Fits a cost report with one row for each label set.
const RESPONSE_BYTES_MAX: usize = 32 * 1024 * 1024;

fn service(channel: Channel) -> FleetServiceClient<Channel> {
    FleetServiceClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX)
}

impl Client {
    /// Plans moves that even out the hubs, or that empty a hub or stamp. Changes nothing.
    pub async fn plan_balance(
        &self,
        request: v1::PlanBalanceRequest,
    ) -> Result<v1::PlanBalanceResponse, Error> {
        // Unlike a read, this call gets more time after each timeout, which a large scan may need.
        self.call_leader(
            request,
            |channel, request| async move { service(channel).plan_balance(request).await },
        )
        .await
    }

    /// Makes a plan and stages one migration for each move. The call is safe to repeat after any error.
    pub async fn create_balance(
        &self,
        request: v1::CreateBalanceRequest,
    ) -> Result<v1::CreateBalanceResponse, Error> {
        self.admin_call(
            request,
            |channel, request| async move { service(channel).create_balance(request).await },
        )
        .await
    }

    /// Returns the monthly cost by stamp, hub or device label.
    pub async fn get_cost(&self, request: v1::GetCostRequest) -> Result<v1::GetCostResponse, Error> {
        self.call_leader(request, |channel, request| async move { service(channel).get_cost(request).await })
            .await
    }
}
