//! A client for the DPS device API. `berth drill` and tests use it. It supports only symmetric keys.

use std::time::Duration;

use http::Method;
use serde::Serialize;
use serde_json::Value;

use super::DEVICE_API_VERSION;
use super::registration::{RegistrationOperation, RegistrationResult, RegistrationStatus};
use crate::client::{
    CallDeadline, Client, HostClient, RETRY_AFTER_MAX, Request, ServiceReply, impl_call_options, path,
};
use crate::credential::{Credential, DeviceKey};
use crate::error::{AzureError, ResourceKind, retry_after};
use crate::id::{HostName, IdScope, OperationId, RegistrationId};
use crate::secret::CredentialError;

/// Default and minimum poll interval, as in Azure's SDKs.
pub const POLL_WAIT: Duration = Duration::from_secs(2);
/// Poll limit of one registration: half an hour at DPS's usual interval of 3 s.
pub const POLLS_MAX: u32 = 600;

/// A device that registers with DPS. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Device {
    host_client: HostClient,
    scope: IdScope,
    registration: RegistrationId,
}

impl_call_options!(Device);

#[derive(Serialize)]
struct RegistrationRequest<'a> {
    #[serde(rename = "registrationId")]
    registration: &'a RegistrationId,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a Value>,
}

struct RegistrationProgress {
    operation: RegistrationOperation,
    poll_after: Option<Duration>,
}

impl Device {
    /// Reads and validates `key`. `host` is [`super::GLOBAL_HOST`] or the host of the DPS instance.
    pub fn new(
        client: Client,
        host: HostName,
        scope: IdScope,
        registration: RegistrationId,
        key: DeviceKey,
    ) -> Result<Self, CredentialError> {
        let credential = Credential::device(key, &scope, &registration)?;
        Ok(Self { host_client: HostClient { client, host, credential }, scope, registration })
    }

    pub fn registration_id(&self) -> &RegistrationId {
        &self.registration
    }

    /// Starts a registration without polling. DPS passes `payload` to the allocation hook.
    ///
    /// Returns [`AzureError::NotFound`] if no enrollment matches.
    pub async fn begin(&self, payload: Option<&Value>) -> Result<RegistrationOperation, AzureError> {
        self.start(payload, self.host_client.client.deadline()).await.map(|progress| progress.operation)
    }

    /// Registers and polls until DPS reports a final status. A `failed` or `disabled` status is returned as
    /// `Ok`.
    ///
    /// After [`AzureError::Deadline`], the registration may still complete in DPS.
    pub async fn register(&self, payload: Option<&Value>) -> Result<RegistrationOperation, AzureError> {
        let deadline = self.host_client.client.deadline();
        let mut progress = self.start(payload, deadline).await?;
        for polls in 0..POLLS_MAX {
            let is_pending = matches!(
                progress.operation.status,
                RegistrationStatus::Assigning | RegistrationStatus::Unassigned
            );
            if !is_pending {
                return Ok(progress.operation);
            }
            let wait = progress.poll_after.unwrap_or(POLL_WAIT).max(POLL_WAIT).min(RETRY_AFTER_MAX);
            if !self.host_client.pause(wait, deadline).await {
                let last = format!("still {} after {polls} polls", progress.operation.status);
                return Err(self.host_client.deadline_error("register device", deadline, polls + 1, last));
            }
            progress = match &progress.operation.operation_id {
                Some(id) => self.poll(id, deadline).await?,
                // Without an operation ID, start again as Azure's SDKs do.
                None => self.start(payload, deadline).await?,
            };
        }
        let last = format!("still {} after {POLLS_MAX} polls", progress.operation.status);
        Err(self.host_client.deadline_error("register device", deadline, POLLS_MAX + 1, last))
    }

    /// Returns the registration status without starting a registration.
    pub async fn status(&self, payload: Option<&Value>) -> Result<RegistrationResult, AzureError> {
        let segments = [self.scope.as_str(), "registrations", self.registration.as_str()];
        let url_path = path(&segments, DEVICE_API_VERSION);
        let request =
            Request::new("look up registration", ResourceKind::Registration, Method::POST, url_path)
                .read_only()
                .json(&RegistrationRequest { registration: &self.registration, payload })?;
        let reply = self.host_client.send(request).await?;
        reply.json_checked("a registration result", |body: &RegistrationResult| {
            body.state.check(&self.registration)
        })
    }

    async fn start(
        &self,
        payload: Option<&Value>,
        deadline: CallDeadline,
    ) -> Result<RegistrationProgress, AzureError> {
        let segments = [self.scope.as_str(), "registrations", self.registration.as_str(), "register"];
        // Safe to retry: DPS returns the registration that is already in progress.
        let request = Request::new(
            "register device",
            ResourceKind::EnrollmentGroup,
            Method::PUT,
            path(&segments, DEVICE_API_VERSION),
        )
        .success_statuses(&[200, 202])
        .json(&RegistrationRequest { registration: &self.registration, payload })?;
        self.parse_progress(&self.host_client.send_with_deadline(&request, deadline).await?)
    }

    async fn poll(
        &self,
        id: &OperationId,
        deadline: CallDeadline,
    ) -> Result<RegistrationProgress, AzureError> {
        let segments =
            [self.scope.as_str(), "registrations", self.registration.as_str(), "operations", id.as_str()];
        let request =
            Request::get("poll registration", ResourceKind::Operation, path(&segments, DEVICE_API_VERSION))
                .success_statuses(&[200, 202]);
        self.parse_progress(&self.host_client.send_with_deadline(&request, deadline).await?)
    }

    fn parse_progress(&self, reply: &ServiceReply) -> Result<RegistrationProgress, AzureError> {
        let operation: RegistrationOperation =
            reply.json_checked("a registration operation", |body: &RegistrationOperation| {
                match &body.registration_state {
                    Some(result) => result.state.check_with_status(&body.status, &self.registration),
                    None if body.status == RegistrationStatus::Assigned => {
                        Err(format!("registration `{}` is assigned to no hub", self.registration))
                    }
                    None => Ok(()),
                }
            })?;
        let now = self.host_client.client.clock().since_epoch();
        Ok(RegistrationProgress { operation, poll_after: retry_after(&reply.response.headers, now) })
    }
}
