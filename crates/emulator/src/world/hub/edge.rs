//! IoT Edge deployments, and manifests for single devices (IoT Hub REST API, Apply On Edge Device).

use serde_json::{Value, json};

use super::super::error::{HubApiError, HubCode};
use super::super::fields::Object;
use super::super::identity::EDGE_AGENT;
use super::super::query::Query;
use super::twins::MODULES_MAX;
use super::{Hub, Identity, IdentityRef};
use crate::clock::{Randomness, Time};

impl Hub {
    /// Returns `configurations` for the twin of a device's `$edgeAgent`, or `None` if no deployment targets it.
    pub(super) fn applied_deployments(&self, id: &str, device: &Identity) -> Option<Value> {
        let applied = self.configurations.iter().filter_map(|deployment| {
            deployment["content"]["modulesContent"].get(EDGE_AGENT)?;
            let condition = deployment["targetCondition"].as_str()?;
            let is_target = condition == "*"
                || Query::parse(&format!("SELECT * FROM devices WHERE {condition}"))?
                    .accepts(IdentityRef { device: id, module: None }, device);
            is_target.then_some((deployment["id"].as_str()?.to_owned(), json!({ "status": "Applied" })))
        });
        Some(applied.collect::<Object>()).filter(|applied| !applied.is_empty()).map(Value::Object)
    }

    /// Replaces the desired properties of each module in the manifest, and creates missing modules. The
    /// device is unchanged on error.
    pub(crate) fn apply_configuration(
        &mut self,
        id: &str,
        content: &Object,
        random: &dyn Randomness,
        now: Time,
    ) -> Result<(), HubApiError> {
        let mut device = self.peek(id).ok_or_else(|| HubApiError::device_not_found(id))?.clone();
        if !device.iot_edge {
            return Err(HubApiError::argument(format!("Device {id} is not an IoT Edge device")));
        }
        let manifest = content.get("modulesContent").and_then(Value::as_object);
        let manifest = manifest.filter(|manifest| manifest.contains_key(EDGE_AGENT));
        let manifest =
            manifest.ok_or_else(|| HubApiError::argument("`modulesContent` must contain `$edgeAgent`"))?;
        let modules = device.modules.get_or_insert_default();
        for (name, content) in manifest {
            let desired = content.get("properties.desired").and_then(Value::as_object);
            let desired = desired.filter(|_| crate::world::is_device_id(name)).ok_or_else(|| {
                HubApiError::argument(format!("Module '{name}' needs a valid ID and `properties.desired`"))
            })?;
            let mut module = match modules.remove(name.as_str()) {
                Some(module) => module,
                None => Identity::parse(Object::new(), None, random, now)?,
            };
            let tags = module.twin.tags();
            module.twin.replace(tags.as_object(), Some(desired), now)?;
            modules.insert(name.as_str().into(), module);
        }
        if modules.len() > MODULES_MAX {
            return Err(HubApiError::new(
                HubCode::TooManyDevices,
                format!("A device may have {MODULES_MAX} modules"),
            ));
        }
        self.insert(id, device, now);
        Ok(())
    }
}
