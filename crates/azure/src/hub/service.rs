//! The IoT Hub service client.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::Stream;
use http::{Method, Response};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::identity::Identity;
use super::method::{MethodCall, MethodResponse};
use super::twin::{Twin, TwinChange};
use super::{API_VERSION, Configuration};
use crate::client::{
    Client, EtagFormat, HostClient, IfMatch, Page, Query, Relay, RelayError, RelayedBody, Request,
    RetryPolicy, check_id, impl_call_options, pages, path,
};
use crate::credential::Credential;
use crate::error::{AzureError, ResourceKind};
use crate::id::{DeviceId, HostName};
use crate::secret::Secret;
use crate::transport::{AmqpStream, BODY_BYTES_MAX};

/// A client for one hub. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Service {
    host_client: HostClient,
}

impl_call_options!(Service);

#[derive(Serialize)]
struct QueryBody<'a> {
    query: &'a str,
}

impl Service {
    /// Creates a client for `host`, such as `contoso.azure-devices.net`.
    ///
    /// Calls go to the host name in the connection string, if there is one, subject to [`HostName::for_service_calls`].
    pub fn new(client: Client, host: HostName, credential: Arc<Credential>) -> Self {
        let host =
            credential.host().filter(|named| named.same_resource(&host)).unwrap_or(&host).for_service_calls();
        Self { host_client: HostClient { client, host, credential } }
    }

    /// Returns an identity with its keys, even if the device is disabled.
    pub async fn identity(&self, id: &DeviceId) -> Result<Identity, AzureError> {
        let request =
            Request::get("get identity", ResourceKind::Device, path(&["devices", id.as_str()], API_VERSION));
        self.host_client
            .send(request)
            .await?
            .json_checked("an identity", |returned: &Identity| check_id(id, &returned.device_id))
    }

    /// Counts the modules of a device in the registry.
    pub async fn count_modules(&self, id: &DeviceId) -> Result<usize, AzureError> {
        let path = path(&["devices", id.as_str(), "modules"], API_VERSION);
        let response =
            self.host_client.send(Request::get("list modules", ResourceKind::Device, path)).await?;
        Ok(response.json::<Vec<serde::de::IgnoredAny>>("a list of modules")?.len())
    }

    /// Creates or replaces an identity.
    ///
    /// A failed precondition returns [`AzureError::Conflict`] if the identity exists,
    /// [`AzureError::NotFound`] if it is absent, or [`AzureError::PreconditionFailed`] if the etag is stale.
    pub async fn put_identity(
        &self,
        identity: &Identity,
        if_match: &IfMatch,
    ) -> Result<Identity, AzureError> {
        let segments = ["devices", identity.device_id.as_str()];
        let request =
            Request::new("put identity", ResourceKind::Device, Method::PUT, path(&segments, API_VERSION))
                .if_match(if_match, EtagFormat::Quoted)?
                .json(identity)?;
        let check = |returned: &Identity| check_id(&identity.device_id, &returned.device_id);
        self.host_client.send(request).await?.json_checked("an identity", check)
    }

    /// Deletes an identity and its twin. [`IfMatch::Absent`] is invalid.
    pub async fn delete_identity(&self, id: &DeviceId, if_match: &IfMatch) -> Result<(), AzureError> {
        const OPERATION: &str = "delete identity";
        if *if_match == IfMatch::Absent {
            return Err(AzureError::invalid(
                OPERATION,
                "IfMatch::Absent is invalid for a delete; use IfMatch::Any",
            ));
        }
        let segments = ["devices", id.as_str()];
        let request =
            Request::new(OPERATION, ResourceKind::Device, Method::DELETE, path(&segments, API_VERSION))
                .if_match(if_match, EtagFormat::Quoted)?
                .success_statuses(&[204]);
        self.host_client.send(request).await.map(drop)
    }

    /// Runs a query, such as `SELECT * FROM devices`.
    ///
    /// The index is eventually consistent. A new device can be missing for seconds, and a deleted one can
    /// remain much longer.
    pub fn rows(&self, query: Query) -> impl Stream<Item = Result<Page<Value>, AzureError>> + Send + use<> {
        self.query(query, &["Raw", "Twin", "DeviceJob"], "rows")
    }

    pub async fn twin(&self, id: &DeviceId) -> Result<Twin, AzureError> {
        let request =
            Request::get("get twin", ResourceKind::Device, path(&["twins", id.as_str()], API_VERSION));
        self.host_client.send(request).await?.json_checked("a twin", |returned: &Twin| returned.check(id))
    }

    /// Merges `change` into a twin. [`IfMatch::Absent`] sends no precondition, because every device has a
    /// twin.
    pub async fn patch_twin(
        &self,
        id: &DeviceId,
        change: &TwinChange,
        if_match: &IfMatch,
    ) -> Result<Twin, AzureError> {
        const OPERATION: &str = "patch twin";
        if let Some(problem) = change.validation_error() {
            return Err(AzureError::invalid(OPERATION, problem));
        }
        let segments = ["twins", id.as_str()];
        let request =
            Request::new(OPERATION, ResourceKind::Device, Method::PATCH, path(&segments, API_VERSION))
                .if_match(if_match, EtagFormat::Quoted)?
                .json(&change.body())?;
        self.host_client.send(request).await?.json_checked("a twin", |twin: &Twin| twin.check(id))
    }

    /// Returns the hub's configurations and IoT Edge deployments. A hub has at most 100.
    pub async fn configurations(&self) -> Result<Vec<Configuration>, AzureError> {
        let url_path = path(&["configurations"], API_VERSION);
        let request = Request::get("list configurations", ResourceKind::Device, url_path);
        self.host_client.send(request.response_bytes_max(BODY_BYTES_MAX)).await?.json("configurations")
    }

    pub async fn configuration_ids(&self) -> Result<Vec<String>, AzureError> {
        Ok(self.configurations().await?.into_iter().map(|configuration| configuration.id).collect())
    }

    /// Invokes a direct method.
    ///
    /// The method was not executed if the device is offline ([`AzureError::NotOnline`]), absent or disabled
    /// ([`AzureError::NotFound`]). The client does not retry a call whose outcome is unknown.
    pub async fn invoke(&self, id: &DeviceId, call: &MethodCall) -> Result<MethodResponse, AzureError> {
        const OPERATION: &str = "invoke method";
        if let Some(problem) = call.validation_error() {
            return Err(AzureError::invalid(OPERATION, problem));
        }
        let segments = ["twins", id.as_str(), "methods"];
        let request =
            Request::new(OPERATION, ResourceKind::Device, Method::POST, path(&segments, API_VERSION))
                .retry_policy(RetryPolicy::IfNotExecuted)
                .attempt_timeout(call.attempt_timeout())
                .json(call)?;
        self.host_client.send(request).await?.json("a method response")
    }

    /// Forwards a request with this client's credential and streams the response. The timeout includes the
    /// body.
    ///
    /// Retries once if the hub rejects a cached credential. After an error, [`AzureError::outcome_unknown`]
    /// reports whether the request may have taken effect.
    pub async fn relay(
        &self,
        call: &Relay,
        within: Duration,
    ) -> Result<Response<RelayedBody>, Box<RelayError>> {
        self.host_client.relay(call, within).await
    }

    /// Connects to the hub's AMQP port, 5671. An address override with a custom port is used unchanged.
    pub async fn amqp_stream(&self) -> std::io::Result<AmqpStream> {
        self.host_client.amqp_stream().await
    }

    /// Returns the token for an AMQP connection. It changes [`crate::RENEW_BEFORE`] ahead of its expiry.
    pub async fn amqp_token(&self) -> Result<Secret, AzureError> {
        self.host_client.amqp_token().await
    }

    /// Removes a token that the hub refused from the cache, so that a rotated key takes effect.
    pub fn invalidate_token(&self, token: &Secret) {
        self.host_client.invalidate_token(token);
    }

    /// Reads a resource that has no method here. Errors call the response `expected`.
    pub async fn read<T: DeserializeOwned>(
        &self,
        operation: &'static str,
        segments: &[&str],
        expected: &'static str,
    ) -> Result<T, AzureError> {
        let request = Request::get(operation, ResourceKind::Device, path(segments, API_VERSION));
        self.host_client.send(request).await?.json(expected)
    }

    /// Like [`Service::rows`], but accepts only pages of `item_types`, and parses each row as `T`.
    pub fn query<T: DeserializeOwned + Send>(
        &self,
        query: Query,
        item_types: &'static [&'static str],
        expected: &'static str,
    ) -> impl Stream<Item = Result<Page<T>, AzureError>> + Send + use<T> {
        let text = query.text.clone();
        pages(self.host_client.clone(), query, item_types, expected, move || {
            let url_path = path(&["devices", "query"], API_VERSION);
            Request::new("query devices", ResourceKind::Other, Method::POST, url_path)
                .read_only()
                .json(&QueryBody { query: &text })
        })
    }
}
