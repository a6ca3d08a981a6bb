//! Reads and changes of one profile.

use std::sync::Arc;

use http::Method;
use serde::Serialize;

use super::API_VERSION;
use super::model::{Endpoint, EndpointChange, EndpointKind, Profile};
use crate::client::{Client, Door, Repeat, Request, knobs, path};
use crate::credential::Credential;
use crate::error::{AzureError, Subject};
use crate::id::{ArmName, HostName};

/// Where a profile is in Azure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProfileName {
    /// The subscription's ID.
    pub subscription: ArmName,
    /// The resource group.
    pub resource_group: ArmName,
    /// The profile.
    pub profile: ArmName,
}

/// One Traffic Manager profile, over Azure Resource Manager. Cheap to clone. ARM takes bearer tokens only: see
/// [`crate::ARM_SCOPE`].
///
/// Writes carry no etag, so a repeat could undo what somebody else changed since: a write is made again only where it
/// cannot have been served. [`AzureError::outcome_unknown`] says when to read it back.
#[derive(Debug, Clone)]
pub struct Service {
    door: Door,
    name: ProfileName,
}

knobs!(Service);

#[derive(Serialize)]
struct Changed<'a> {
    properties: &'a EndpointChange,
}

impl Service {
    /// The profile of this name, at `host`: [`super::ARM_HOST`].
    pub fn new(client: Client, host: HostName, credential: Arc<Credential>, name: ProfileName) -> Self {
        Self { door: Door { client, host, credential }, name }
    }

    /// The profile with its endpoints (Traffic Manager REST API, profiles, get).
    pub async fn profile(&self) -> Result<Profile, AzureError> {
        let request = Request::get("get profile", Subject::Profile, self.at(&[]));
        self.door.send(request).await?.json("a profile")
    }

    /// An endpoint (Traffic Manager REST API, endpoints, get).
    pub async fn endpoint(&self, kind: &EndpointKind, name: &ArmName) -> Result<Endpoint, AzureError> {
        let request =
            Request::get("get endpoint", Subject::Endpoint, self.at(&[kind.as_str(), name.as_str()]));
        self.door.send(request).await?.json("an endpoint")
    }

    /// Changes what `change` names and leaves the rest (Traffic Manager REST API, endpoints, update).
    pub async fn patch_endpoint(
        &self,
        kind: &EndpointKind,
        name: &ArmName,
        change: &EndpointChange,
    ) -> Result<Endpoint, AzureError> {
        const OPERATION: &str = "patch endpoint";
        if let Some(problem) = change.problem() {
            return Err(AzureError::invalid(OPERATION, problem));
        }
        let path = self.at(&[kind.as_str(), name.as_str()]);
        let request = Request::new(OPERATION, Subject::Endpoint, Method::PATCH, path)
            .repeat(Repeat::IfNotServed)
            .yes(&[200, 201])
            .json(&Changed { properties: change })?;
        self.door.send(request).await?.json("an endpoint")
    }

    fn at(&self, below: &[&str]) -> String {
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
        segments.extend_from_slice(below);
        path(&segments, API_VERSION)
    }
}
