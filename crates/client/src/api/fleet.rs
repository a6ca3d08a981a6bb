//! Balance plans and cost reports.

use berth_proto::v1;

use crate::error::Error;
use crate::transport::call::Client;
use crate::transport::dispatch::calls;

calls! {
    /// Plans moves that even out the hubs, or that empty a hub or stamp. Changes nothing.
    pub plan_balance(PlanBalanceRequest) -> PlanBalanceResponse;
    /// Like [`Self::plan_balance`], with the risks of cut-overs instead of handovers.
    pub plan_balance_cut_over(PlanBalanceCutOverRequest) -> PlanBalanceCutOverResponse;
    /// Makes a plan and stages one migration for each move. The call is safe to repeat after any error.
    pub create_balance(CreateBalanceRequest) -> CreateBalanceResponse;
    /// Returns the monthly cost by stamp, hub or device label.
    pub get_cost(GetCostRequest) -> GetCostResponse;
}
