//! Reads a Traffic Manager profile and updates its endpoints.

use std::sync::Arc;

use http::Method;
use serde::Serialize;

use super::API_VERSION;
use super::model::{Endpoint, EndpointChange, EndpointKind, Profile};
use crate::client::{Client, HostClient, Request, RetryPolicy, impl_call_options, path};
use crate::credential::Credential;
use crate::error::{AzureError, ResourceKind};
use crate::id::{ArmName, HostName};

/// The components of a profile's resource ID.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProfileName {
    pub subscription: ArmName,
    pub resource_group: ArmName,
    pub profile: ArmName,
}

/// A client for one profile. Cheap to clone. ARM accepts only bearer tokens; see [`crate::ARM_SCOPE`].
///
/// Writes have no etag, so a retry could overwrite another writer's change. The client retries only writes
/// that cannot have taken effect. Read the endpoint back if [`AzureError::outcome_unknown`] is `true`.
#[derive(Debug, Clone)]
pub struct Service {
    host_client: HostClient,
    name: ProfileName,
}

impl_call_options!(Service);

#[derive(Serialize)]
struct EndpointPatchBody<'a> {
    properties: &'a EndpointChange,
}

impl Service {
    /// Creates a client. `host` is the cloud's Resource Manager, such as [`super::ARM_HOST`].
    pub fn new(client: Client, host: HostName, credential: Arc<Credential>, name: ProfileName) -> Self {
        Self { host_client: HostClient { client, host, credential }, name }
    }

    pub async fn profile(&self) -> Result<Profile, AzureError> {
        let request = Request::get("get profile", ResourceKind::Profile, self.resource_path(&[]));
        self.host_client.send(request).await?.json("a profile")
    }

    pub async fn endpoint(&self, kind: &EndpointKind, name: &ArmName) -> Result<Endpoint, AzureError> {
        let request = Request::get(
            "get endpoint",
            ResourceKind::Endpoint,
            self.resource_path(&[kind.as_str(), name.as_str()]),
        );
        self.host_client.send(request).await?.json("an endpoint")
    }

    pub async fn patch_endpoint(
        &self,
        kind: &EndpointKind,
        name: &ArmName,
        change: &EndpointChange,
    ) -> Result<Endpoint, AzureError> {
        const OPERATION: &str = "patch endpoint";
        if let Some(problem) = change.validation_error() {
            return Err(AzureError::invalid(OPERATION, problem));
        }
        let path = self.resource_path(&[kind.as_str(), name.as_str()]);
        let request = Request::new(OPERATION, ResourceKind::Endpoint, Method::PATCH, path)
            .retry_policy(RetryPolicy::IfNotExecuted)
            .success_statuses(&[200, 201])
            .json(&EndpointPatchBody { properties: change })?;
        self.host_client.send(request).await?.json("an endpoint")
    }

    fn resource_path(&self, suffix: &[&str]) -> String {
        let ProfileName { subscription, resource_group, profile } = &self.name;
        let mut segments = vec![
            "subscriptions",
            subscription.as_str(),
            "resourceGroups",
            resource_group.as_str(),
            "providers",
            "Microsoft.Network",
            "trafficmanagerprofiles",
            profile.as_str(),
        ];
        segments.extend_from_slice(suffix);
        path(&segments, API_VERSION)
    }
}
