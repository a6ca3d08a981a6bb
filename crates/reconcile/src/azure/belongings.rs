//! Reads what DPS would not move from a device's twin or identity. Neither shows its modules.

use berth_azure::hub::{ConnectionState, DeviceCapabilities, Identity, Twin};
use berth_core::hop::Belongings;

pub fn twin_belongings(twin: &Twin) -> Belongings {
    Belongings {
        queued_messages: twin.cloud_to_device_message_count.unwrap_or(0),
        is_connected: twin.connection_state == Some(ConnectionState::Connected),
        ..hierarchy(twin.capabilities.as_ref(), twin.device_scope.as_deref(), twin.parent_scopes.as_deref())
    }
}

pub(crate) fn identity_belongings(identity: &Identity) -> Belongings {
    let Identity { capabilities, device_scope, parent_scopes, .. } = identity;
    Belongings {
        queued_messages: identity.cloud_to_device_message_count.unwrap_or(0),
        is_connected: identity.connection_state == Some(ConnectionState::Connected),
        ..hierarchy(capabilities.as_ref(), device_scope.as_deref(), parent_scopes.as_deref())
    }
}

fn hierarchy(
    capabilities: Option<&DeviceCapabilities>,
    scope: Option<&str>,
    parents: Option<&[String]>,
) -> Belongings {
    let is_edge = capabilities.is_some_and(|capabilities| capabilities.iot_edge);
    // The scope of a device that does not run IoT Edge is that of its parent.
    let has_parent =
        !parents.unwrap_or_default().is_empty() || (!is_edge && !scope.unwrap_or_default().is_empty());
    Belongings { is_edge, has_parent, ..Belongings::default() }
}
