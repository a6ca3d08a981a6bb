//! Holds back the devices that a move would harm.
//!
//! The IoT Edge runtime removes all containers when its hub changes, and DPS moves neither modules nor parent
//! relationships. A device is safe to move only if deployments at its destination will rebuild it.

use berth_core::member_check::Hindrance;
use berth_core::{DeviceId, Hub, hindrances};
use berth_io::az;
use berth_reconcile::{Priority, QueryResult};

use super::Disconnects;
use super::registry::IdentityPair;

/// A hub allows 20 calls a minute for configurations.
const DEPLOYMENTS_TTL_MS: u64 = 60_000;

hindrances! {
    NO_KEYS = "it is not disconnected, because the hub returned its identity without keys; give the hub credential RegistryWrite";
    HAS_PARENT = "it is not disconnected, because it has an IoT Edge parent; move the hierarchy yourself";
    HAS_CHILDREN = "it is not disconnected, because it has IoT Edge children; move the hierarchy yourself";
    SET_BY_HAND = "it is not disconnected, because no deployment sets its IoT Edge modules, and a move would remove them; create a deployment at both hubs";
    NO_DEPLOYMENT = "it is not disconnected, because its destination lacks one of its IoT Edge deployments";
}

impl Disconnects {
    /// Returns the reason why the identity that was just read at `old` must not be disabled, if any.
    pub(super) async fn disconnect_obstacle(
        &self,
        identities: &IdentityPair<'_>,
        old: &Hub,
        new: &Hub,
    ) -> QueryResult<Option<Hindrance>> {
        let Some(identity) = identities.old().filter(|identity| identity.is_complete()) else {
            return Ok(Some(NO_KEYS));
        };
        let is_edge = identity.capabilities.as_ref().is_some_and(|capabilities| capabilities.iot_edge);
        let scope = identity.device_scope.as_ref().filter(|scope| !scope.is_empty());
        // The scope of a device that does not run IoT Edge is that of its parent.
        if identity.parent_scopes.iter().flatten().next().is_some() || !is_edge && scope.is_some() {
            return Ok(Some(HAS_PARENT));
        }
        if !is_edge {
            return Ok(None);
        }
        if let Some(scope) = scope {
            let condition = children_of(identities.device, scope);
            // The search for markers needs the rest of this budget.
            let children = self.query_devices(old, &condition, Priority::Spare).page_at(None).await?;
            if !children.rows.is_empty() || children.malformed > 0 || children.next.is_some() {
                return Ok(Some(HAS_CHILDREN));
            }
        }
        let twin = self.term.azure.edge_agent_twin(old, identities.device, Priority::Urgent).await?;
        let configurations = twin["configurations"].as_object().into_iter().flatten();
        let applied = Vec::from_iter(
            configurations.filter(|(_, entry)| entry["status"] == "Applied").map(|(id, _)| id),
        );
        if applied.is_empty() {
            return Ok(Some(SET_BY_HAND));
        }
        let deployments = self.deployments(new).await?;
        let fix = format!(
            "copy them with `{}`; {}",
            az::copy_configurations(old.name.as_str(), new.name.as_str()),
            az::COPY_CAUTION
        );
        Ok(applied.iter().any(|id| !deployments.contains(id)).then(|| NO_DEPLOYMENT.because(&fix)))
    }

    async fn deployments(&self, hub: &Hub) -> QueryResult<Vec<String>> {
        let now_ms = self.term.clock.now_ms();
        let cached = self.hub(hub.no).deployments.clone();
        if let Some((_, ids)) = cached.filter(|(at_ms, _)| now_ms.saturating_sub(*at_ms) < DEPLOYMENTS_TTL_MS)
        {
            return Ok(ids);
        }
        let configurations = self.term.azure.configurations(hub, Priority::Urgent).await?;
        let ids = Vec::from_iter(configurations.into_iter().map(|configuration| configuration.id));
        self.hub(hub.no).deployments = Some((now_ms, ids.clone()));
        Ok(ids)
    }
}

/// Returns the condition of a query for the children of a gateway.
pub fn children_of(gateway: &DeviceId, scope: &str) -> String {
    // An ID can contain a single quote, but no double quote.
    let listed = format!("array_contains(parentScopes, \"{scope}\")");
    // A child that a bulk call has created can have the scope only in `deviceScope`.
    let unlisted = format!("deviceScope = \"{scope}\" AND deviceId != \"{gateway}\"");
    format!("{listed} OR ({unlisted})")
}
