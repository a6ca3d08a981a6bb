//! Reconciliation calls: drift, sweeps and budgets. Only the leader serves them.

use berth_proto::v1;
use berth_proto::v1::reconcile_service_client::ReconcileServiceClient;

use crate::call::Client;
use crate::error::Error;

impl Client {
    /// Checks one device against Azure now. Retries are safe. Fails with NOT_FOUND if neither the directory
    /// nor Azure knows the device.
    pub async fn reconcile_device(
        &self,
        request: v1::ReconcileDeviceRequest,
    ) -> Result<v1::ReconcileDeviceResponse, Error> {
        let call = |channel, request| async move {
            ReconcileServiceClient::new(channel).reconcile_device(request).await
        };
        self.call_leader(request, call).await
    }

    /// Lists a page of drift entries.
    pub async fn list_drift(&self, request: v1::ListDriftRequest) -> Result<v1::ListDriftResponse, Error> {
        let call =
            |channel, request| async move { ReconcileServiceClient::new(channel).list_drift(request).await };
        self.call_leader(request, call).await
    }

    /// Resolves a drift entry. Fails with NOT_FOUND if there is none, and with FAILED_PRECONDITION if the
    /// requested resolution does not apply.
    pub async fn resolve_drift(
        &self,
        request: v1::ResolveDriftRequest,
    ) -> Result<v1::ResolveDriftResponse, Error> {
        self.write(request, |channel, request| async move {
            ReconcileServiceClient::new(channel).resolve_drift(request).await
        })
        .await
    }

    /// Starts a sweep or estimates its cost. Fails with FAILED_PRECONDITION if a sweep is running.
    pub async fn start_sweep(&self, request: v1::StartSweepRequest) -> Result<v1::StartSweepResponse, Error> {
        self.write(request, |channel, request| async move {
            ReconcileServiceClient::new(channel).start_sweep(request).await
        })
        .await
    }

    /// Returns the sweep's progress.
    pub async fn sweep(&self) -> Result<v1::GetSweepResponse, Error> {
        let call =
            |channel, request| async move { ReconcileServiceClient::new(channel).get_sweep(request).await };
        self.call_leader(v1::GetSweepRequest {}, call).await
    }

    /// Cancels the running sweep, which stops before its next Azure query. Retries are safe.
    pub async fn cancel_sweep(
        &self,
        request: v1::CancelSweepRequest,
    ) -> Result<v1::CancelSweepResponse, Error> {
        let call = |channel, request| async move {
            ReconcileServiceClient::new(channel).cancel_sweep(request).await
        };
        self.call_leader(request, call).await
    }

    /// Ends the hold on Azure writes that follows a restore. Retries are safe.
    pub async fn resume_azure_writes(
        &self,
        request: v1::ResumeAzureWritesRequest,
    ) -> Result<v1::ResumeAzureWritesResponse, Error> {
        let call = |channel, request| async move {
            ReconcileServiceClient::new(channel).resume_azure_writes(request).await
        };
        self.call_leader(request, call).await
    }

    /// Returns the Azure budgets.
    pub async fn budget(&self, request: v1::GetBudgetRequest) -> Result<v1::GetBudgetResponse, Error> {
        let call =
            |channel, request| async move { ReconcileServiceClient::new(channel).get_budget(request).await };
        self.call_leader(request, call).await
    }
}
