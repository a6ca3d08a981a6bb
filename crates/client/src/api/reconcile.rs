//! Reconciliation calls: drift, sweeps and budgets. Only the leader serves them.

use berth_proto::v1;

use crate::error::Error;
use crate::transport::call::Client;
use crate::transport::dispatch::calls;

calls! {
    /// Checks one device against Azure now. Retries are safe. Fails with NOT_FOUND if neither the directory
    /// nor Azure knows the device.
    pub reconcile_device(ReconcileDeviceRequest) -> ReconcileDeviceResponse;
    /// Revokes one device in Azure and in the directory. Retries are safe. Allow two minutes with
    /// [`Client::with_deadline`].
    pub revoke_device(RevokeDeviceRequest) -> RevokeDeviceResponse;
    /// Lists a page of drift entries.
    pub list_drift(ListDriftRequest) -> ListDriftResponse;
    /// Resolves a drift entry. Fails with NOT_FOUND if there is none, and with FAILED_PRECONDITION if the
    /// requested resolution does not apply.
    pub resolve_drift(ResolveDriftRequest) -> ResolveDriftResponse;
    /// Starts a sweep or estimates its cost. Fails with FAILED_PRECONDITION if a sweep is running.
    pub start_sweep(StartSweepRequest) -> StartSweepResponse;
    /// Cancels the running sweep, which stops before its next Azure query. Retries are safe.
    pub cancel_sweep(CancelSweepRequest) -> CancelSweepResponse;
    /// Ends the hold on Azure writes that follows a restore. Retries are safe.
    pub resume_azure_writes(ResumeAzureWritesRequest) -> ResumeAzureWritesResponse;
    /// Returns what the leader has seen in Azure about the fleet or a migration.
    pub observations(GetObservationsRequest) -> GetObservationsResponse;
    /// Says whether calls can reach a device, and why not.
    pub explain_device(ExplainDeviceRequest) -> ExplainDeviceResponse;
    /// Returns the names under which a DPS instance links some hubs.
    pub links(GetLinksRequest) -> GetLinksResponse;
    /// Returns the Azure budgets.
    pub budget(GetBudgetRequest) -> GetBudgetResponse;
    /// Requests DPS operations from the cluster's budget, for use while the cluster is unavailable. Grants
    /// expire and cannot be returned.
    ///
    /// Fails with NOT_FOUND if the scope does not exist.
    pub grant_operations(GrantOperationsRequest) -> GrantOperationsResponse;
    get_sweep(GetSweepRequest) -> GetSweepResponse;
}

impl Client {
    /// Returns the sweep's progress.
    pub async fn sweep(&self) -> Result<v1::GetSweepResponse, Error> {
        self.get_sweep(v1::GetSweepRequest {}).await
    }
}
