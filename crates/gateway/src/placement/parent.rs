//! Keeps a new IoT Edge child at the hub of its parent, because a scope is valid at one hub only.

use berth_azure::id::DeviceId;
use serde_json::{Map, Value};
use tokio::time::Instant;

use super::{mapping, placement_failed};
use crate::error::{GatewayError, HubErrorCode};
use crate::proxy::Proxy;

/// Returns the parent that an identity names. The `deviceScope` of an IoT Edge device names the device itself.
pub(crate) fn parent_of(device: &DeviceId, identity: &Map<String, Value>) -> Option<DeviceId> {
    ["deviceScope", "parentScopes"].into_iter().find_map(|name| {
        let (_, value) = identity.iter().find(|(key, _)| key.eq_ignore_ascii_case(name))?;
        let scope = value.get(0).unwrap_or(value).as_str()?;
        let (parent, _generation) = scope.strip_prefix("ms-azure-iot-edge://")?.rsplit_once('-')?;
        DeviceId::new(parent).ok().filter(|parent| parent != device)
    })
}

impl Proxy {
    /// Returns the parent's hub. Fails unless it has the identity.
    pub(super) async fn parent_hub(&self, parent: &str, deadline: Instant) -> Result<String, GatewayError> {
        let client = self.resolver.client().with_deadline(deadline.saturating_duration_since(Instant::now()));
        let found = match mapping(&client, parent).await.map_err(|error| placement_failed(self, &error))? {
            Some(at) if !at.hub.is_empty() => self.hubs_with_device(&[at.hub], parent, deadline).await?,
            _ => self.search_hubs(parent, deadline).await?,
        };
        <[String; 1]>::try_from(found).map(|[hub]| hub).map_err(|_| {
            let message = format!("cannot find the hub of parent `{parent}`; create or assign it first");
            GatewayError::new(HubErrorCode::InvalidOperation, message)
        })
    }

    /// Fails if the parent of a new device at `hub` is at another hub.
    pub(crate) async fn check_parent(
        &self,
        parent: Option<&DeviceId>,
        hub: &str,
        deadline: Instant,
    ) -> Result<(), GatewayError> {
        if let Some(parent) = parent
            && !self.has_device(hub, parent.as_str(), deadline).await?
            && let Some(other) = self.search_hubs(parent.as_str(), deadline).await?.first()
        {
            let message = format!(
                "parent `{parent}` is at {other}, but the child is mapped to {hub}; map the child to its \
                 parent's hub with `berth device assign`"
            );
            return Err(GatewayError::new(HubErrorCode::InvalidOperation, message));
        }
        Ok(())
    }
}
