//! Lists DPS instances through Resource Manager. The DPS service API exposes neither the ID scope nor the linked hubs.

use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::client::{Client, HostClient, Request, path};
use crate::credential::Credential;
use crate::error::{AzureError, ResourceKind};
use crate::id::HostName;

const SUBSCRIPTIONS_API_VERSION: &str = "2022-12-01";
const DPS_API_VERSION: &str = "2022-12-12";

/// A read-only Resource Manager client. Listings contain only the resources that the credential may read.
#[derive(Debug, Clone)]
pub struct Service(HostClient);

/// One page of a listing.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ResourcePage<T> {
    pub value: Vec<T>,
    next_link: Option<String>,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Subscription {
    pub subscription_id: String,
}

#[derive(Debug, Deserialize)]
pub struct DpsResource {
    pub properties: DpsProperties,
}

/// The fields are absent while Azure creates the instance.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct DpsProperties {
    pub id_scope: Option<String>,
    pub service_operations_host_name: Option<HostName>,
    pub iot_hubs: Option<Vec<LinkedHub>>,
}

/// A hub link. Its connection string is deliberately not read.
#[derive(Debug, Deserialize)]
pub struct LinkedHub {
    pub name: HostName,
}

impl Service {
    pub fn new(client: Client, host: HostName, credential: Arc<Credential>) -> Self {
        Self(HostClient { client, host, credential })
    }

    pub async fn subscriptions(&self) -> Result<ResourcePage<Subscription>, AzureError> {
        self.list(path(&["subscriptions"], SUBSCRIPTIONS_API_VERSION)).await
    }

    pub async fn dps_instances(&self, subscription: &str) -> Result<ResourcePage<DpsResource>, AzureError> {
        let segments =
            ["subscriptions", subscription, "providers", "Microsoft.Devices", "provisioningServices"];
        self.list(path(&segments, DPS_API_VERSION)).await
    }

    /// Reads the page at a path from [`ResourcePage::next_path`].
    pub async fn list<T: DeserializeOwned>(&self, path: String) -> Result<ResourcePage<T>, AzureError> {
        self.0.send(Request::get("list resources", ResourceKind::Other, path)).await?.json("a resource list")
    }
}

impl<T> ResourcePage<T> {
    /// Returns the path of the next page. The link's host is ignored, so the token goes only to Resource Manager.
    pub fn next_path(&self) -> Option<String> {
        let (_, path) = self.next_link.as_ref()?.strip_prefix("https://")?.split_once('/')?;
        Some(format!("/{path}"))
    }
}
